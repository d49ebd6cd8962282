//! The end of a publish: its answer and its counters.

use std::sync::Arc;

use bytes::BytesMut;
use felix_uring_protocol::catalog::{NameMap, RouteTable};
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::machines::client_code::of_refused_batch;
use felix_uring_protocol::machines::client_session::{OwedId, RefusedFrame};
use felix_uring_protocol::machines::convert::PeerReply;
use felix_uring_protocol::machines::forward::ForwardOp;
use felix_uring_protocol::machines::outcome::{Appended, Target};
use felix_uring_protocol::wire::client::messages::RefusedReason;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass, ShardOwner};

use super::requests::forwarded;
use super::stream::{client_code, Stream};
use super::Clients;
use crate::event_loop::context::{ClientBatch, Context, Failure, StreamReply};
use crate::event_loop::forwarding::{ForwardEnd, Stored};
use crate::event_loop::host::{Host, Network};
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::{AckOutcome, ClientCode, CoreMetrics, UnackedDrop};

/// Buffers that all acks of a core are made in.
#[derive(Default)]
pub(super) struct AckScratch {
    frames: BytesMut,
    owners: Owners,
}

/// The owners that acks have named under the present routes.
#[derive(Default)]
struct Owners {
    routes_version: u64,
    by_target: NameMap<Target, Arc<ShardOwner>>,
    /// The next ack mostly names the same.
    last: Option<(Target, Arc<ShardOwner>)>,
}

impl Owners {
    fn of(&mut self, cx: &Context<impl Host>, target: &Target) -> &Arc<ShardOwner> {
        if std::mem::replace(&mut self.routes_version, cx.routes_version) != cx.routes_version {
            self.by_target.clear();
            self.last = None;
        }
        self.last.take_if(|(last, _)| last != target);
        let (_, owner) = self.last.get_or_insert_with(|| {
            let known = self.by_target.entry(target.clone());
            let owner = known.or_insert_with(|| Arc::new(owner_of(&cx.routes, target)));
            (target.clone(), Arc::clone(owner))
        });
        owner
    }
}

fn owner_of(routes: &RouteTable, target: &Target) -> ShardOwner {
    let node = routes.node_by_id(target.node.as_str());
    ShardOwner {
        node_id: target.node.to_string(),
        addr: node.map(|node| routes.node(node).client_addr.to_string()),
        generation: target.generation.0,
    }
}

impl Clients {
    /// The reply of this broker's own log.
    pub(crate) fn handle_appended(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        result: Result<Appended, Failure>,
    ) {
        let result = result.map_err(|failure| failure.to_client(true));
        self.settle_batch(cx, batch, result.map(|at| (at.first_written(), None)));
    }

    /// The reply to batches of a producer, each of which has an outcome of its own.
    pub(crate) fn handle_produced(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        result: Result<StreamReply, Failure>,
    ) {
        let outcomes = match result {
            Ok(StreamReply::Produced(outcomes)) => outcomes,
            Ok(_) => return self.handle_appended(cx, batch, Err(Failure::StorageFailed)),
            Err(failure) => return self.handle_appended(cx, batch, Err(failure)),
        };
        count_settled(cx, &batch);
        let stored = batch
            .publishes()
            .zip(&outcomes)
            .filter(|(_, it)| it.is_ok());
        let (count, records) = stored.fold((0, 0), |(count, sum), (it, _)| {
            (count + 1, sum + u64::from(it.records))
        });
        cx.metrics.publishes_acked.add(AckOutcome::Local, count);
        cx.metrics.published_records.add(records);
        cx.metrics
            .published_bytes
            .add(batch.bytes as u64 * count / outcomes.len().max(1) as u64);
        self.respond(cx, batch.origin, batch.bytes, |stream| {
            let mut frames = 0;
            for (publish, outcome) in batch.publishes().zip(outcomes) {
                match outcome {
                    Ok(offset) => {
                        let acks = &mut stream.shared.acks.frames;
                        let session = &mut stream.state.session;
                        frames +=
                            session.settle_stored(publish.owed, offset.map(Offset), None, acks);
                    }
                    Err(reason) => stream.refuse_batch(publish.owed, reason),
                }
            }
            stream.send_acks(frames);
        });
    }

    /// Acknowledges forwarded batches. Those of one stream that are next to each other are answered together.
    pub(crate) fn handle_stored(&mut self, cx: &mut Context<impl Host>, stored: &[Stored]) {
        for of_stream in stored.chunk_by(|a, b| a.batch.origin == b.batch.origin) {
            let mut bytes = 0;
            for Stored { batch, .. } in of_stream {
                count_settled(cx, batch);
                count_stored(&cx.metrics, batch, AckOutcome::Forwarded);
                bytes += batch.bytes;
            }
            self.respond(cx, of_stream[0].batch.origin, bytes, |stream| {
                let mut count = 0;
                for Stored {
                    batch,
                    first_offset,
                    owner,
                } in of_stream
                {
                    count += stream.acknowledge(batch, *first_offset, Some(owner));
                }
                stream.send_acks(count);
            });
        }
    }

    pub(super) fn publish_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        end: ForwardEnd,
    ) {
        let result = forwarded(ForwardOp::Publish, end, |reply, owner| match reply {
            PeerReply::Appended(at) => Some((at.first_written(), Some(owner))),
            _ => None,
        });
        self.settle_batch(cx, batch, result);
    }

    /// A stored batch has its first offset, and the broker that stored it if it was forwarded.
    fn settle_batch(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        result: Result<(Option<Offset>, Option<Target>), Refusal>,
    ) {
        let metrics = &cx.metrics;
        count_settled(cx, &batch);
        match &result {
            Ok((_, None)) => count_stored(metrics, &batch, AckOutcome::Local),
            Ok((_, Some(_))) => count_stored(metrics, &batch, AckOutcome::Forwarded),
            Err(refusal) => batch
                .publishes()
                .for_each(|it| count_failed(metrics, it.is_acked, refusal)),
        }
        self.respond(cx, batch.origin, batch.bytes, |stream| match result {
            Ok((first, owner)) => {
                let count = stream.acknowledge(&batch, first, owner.as_ref());
                stream.send_acks(count);
            }
            Err(refusal) => batch
                .publishes()
                .for_each(|it| stream.state.session.settle(it.owed, Err(refusal.clone()))),
        });
    }
}

impl<H: Host> Stream<'_, H> {
    /// Tells each publish of a stored batch its own offset. Returns how many acks it has added for [`Self::send_acks`].
    fn acknowledge(
        &mut self,
        batch: &ClientBatch,
        mut next: Option<Offset>,
        owner: Option<&Target>,
    ) -> u64 {
        let AckScratch { frames, owners } = &mut self.shared.acks;
        let owner = owner.map(|target| owners.of(self.cx, target));
        let mut count = 0;
        for publish in batch.publishes() {
            let first = next.filter(|_| publish.records > 0);
            next = next.map(|it| Offset(it.0.saturating_add(publish.records.into())));
            count += self
                .state
                .session
                .settle_stored(publish.owed, first, owner, frames);
        }
        count
    }

    fn send_acks(&mut self, count: u64) {
        let frames = &mut self.shared.acks.frames;
        let metrics = &self.cx.metrics;
        if count > 0 {
            metrics.client_frames_out.add(count);
            metrics.client_bytes_out.add(frames.len() as u64);
            // A stream or connection that is gone takes its answers with it.
            let _ = self.cx.pump.send_copy(self.id.0, self.id.1, frames);
            frames.clear();
        }
    }

    pub(super) fn refuse_batch(&mut self, owed: OwedId, reason: RefusedReason) {
        count_failed(&self.cx.metrics, true, &of_refused_batch(&reason));
        self.state.session.settle_refused(owed, reason);
    }
}

#[inline]
fn count_stored(metrics: &CoreMetrics, batch: &ClientBatch, path: AckOutcome) {
    let records = batch.publishes().map(|publish| u64::from(publish.records));
    metrics
        .publishes_acked
        .add(path, 1 + batch.rest.len() as u64);
    metrics.published_records.add(records.sum());
    metrics.published_bytes.add(batch.bytes as u64);
}

#[inline]
fn count_settled(cx: &Context<impl Host>, batch: &ClientBatch) {
    let metrics = &cx.metrics;
    let publishes = 1 + batch.rest.len() as u64;
    metrics.publishes_in_flight.sub(publishes);
    metrics.publish_in_flight_bytes.sub(batch.bytes as u64);
    metrics
        .publish_ack_us
        .record_many_us(cx.micros_since(batch.taken_at), publishes);
}

pub(super) fn count_failed(metrics: &CoreMetrics, is_acked: bool, refusal: &Refusal) {
    let is_unknown = refusal.class() == Some(RetryClass::OutcomeUnknown);
    match (is_acked, is_unknown, client_code(refusal)) {
        (false, true, _) => metrics.publishes_dropped.inc(UnackedDrop::OutcomeUnknown),
        (false, false, code) => metrics.publishes_dropped.inc(drop_reason_of(code)),
        (true, true, _) => metrics.publishes_unknown.inc(),
        (true, false, Some(code)) => metrics.publishes_refused.inc(code),
        (true, false, None) => {}
    }
}

/// Counts what a stream's machine refused by itself.
pub(super) fn count_refused_frame(metrics: &CoreMetrics, what: RefusedFrame, code: ErrorCode) {
    let code = ClientCode::from_number(code.number());
    match (what, code) {
        (RefusedFrame::SilentPublish, code) => {
            metrics.publishes_unacked.inc();
            metrics.publishes_dropped.inc(drop_reason_of(code));
        }
        (RefusedFrame::Publish, Some(code)) => metrics.publishes_refused.inc(code),
        (RefusedFrame::Request, Some(code)) => metrics.requests_refused.inc(code),
        (RefusedFrame::Publish | RefusedFrame::Request, None) => {
            internal_fault(metrics, "a refusal has a code that no metric counts");
        }
    }
}

/// Why a publish that wanted no answer came to nothing.
fn drop_reason_of(code: Option<ClientCode>) -> UnackedDrop {
    match code {
        Some(ClientCode::NotFound) => UnackedDrop::NotFound,
        Some(ClientCode::Forbidden | ClientCode::Unauthenticated) => UnackedDrop::Forbidden,
        Some(ClientCode::InvalidRequest) => UnackedDrop::Malformed,
        Some(ClientCode::LimitExceeded) => UnackedDrop::TooLarge,
        Some(ClientCode::Overloaded) => UnackedDrop::Overloaded,
        Some(ClientCode::Draining) => UnackedDrop::Draining,
        Some(ClientCode::Storage) => UnackedDrop::Storage,
        Some(_) | None => UnackedDrop::ShardUnavailable,
    }
}
