//! The end of a publish: its answer and its counters.

use std::sync::Arc;

use bytes::BytesMut;
use felix_uring_catalog::{NameMap, RouteTable};
use felix_uring_machines::MonoTime;
use felix_uring_machines::client_code::of_refused_batch;
use felix_uring_machines::client_session::{OwedId, RefusedFrame};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::outcome::Target;
use felix_uring_protocol::ids::{Generation, NodeId, Offset};
use felix_uring_protocol::wire::client::messages::RefusedReason;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass, ShardOwner};

use super::Clients;
use super::requests::forwarded;
use super::stream::{Stream, client_code};
use crate::event_loop::context::{ClientBatch, Context, Failure, StoredBatch, StreamReply};
use crate::event_loop::forwarding::ForwardEnd;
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
    #[inline]
    fn of(
        &mut self,
        cx: &Context<impl Host>,
        node: &NodeId,
        generation: Generation,
    ) -> &Arc<ShardOwner> {
        if std::mem::replace(&mut self.routes_version, cx.routes_version) != cx.routes_version {
            self.by_target.clear();
            self.last = None;
        }
        self.last
            .take_if(|(last, _)| last.generation != generation || last.node != *node);
        let (_, owner) = self.last.get_or_insert_with(|| {
            let node = node.clone();
            let target = Target { node, generation };
            let known = self.by_target.entry(target.clone());
            let owner = known.or_insert_with(|| Arc::new(owner_of(&cx.routes, &target)));
            (target, Arc::clone(owner))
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
    /// The reply to batches of a producer, each of which has an outcome of its own.
    pub(crate) fn handle_produced(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        result: Result<StreamReply, Failure>,
    ) {
        let (outcomes, refusal) = match result {
            Ok(StreamReply::Produced { outcomes, refusal }) => (outcomes, refusal),
            other => {
                let failure = other.err().unwrap_or(Failure::StorageFailed);
                return self.handle_failed(cx, &batch, &failure.to_client(true));
            }
        };
        count_settled(cx, batch.taken_at, batch.count(), batch.bytes);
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
            .add(batch.bytes as u64 * count / batch.count());
        self.respond(cx, batch.origin, batch.bytes, |stream| {
            let mut frames = 0;
            let refused = batch.publishes().skip(outcomes.len());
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
            if let Some(refusal) = refusal.map(|failure| failure.to_client(true)) {
                for publish in refused {
                    count_failed(&stream.cx.metrics, publish.is_acked, &refusal);
                    let session = &mut stream.state.session;
                    session.settle(publish.owed, Err(refusal.clone()));
                }
            }
        });
    }

    /// Acknowledges batches, with one write for those of each read. `owner` has stored them, if they were forwarded.
    pub(crate) fn handle_stored(
        &mut self,
        cx: &mut Context<impl Host>,
        owner: Option<&NodeId>,
        stored: &[StoredBatch],
    ) {
        let read_of = |stored: &StoredBatch| (stored.batch.origin, stored.batch.taken_at);
        for of_one_read in stored.chunk_by(|a, b| read_of(a) == read_of(b)) {
            self.acknowledge_read(cx, owner, of_one_read);
        }
    }

    fn acknowledge_read(
        &mut self,
        cx: &mut Context<impl Host>,
        owner: Option<&NodeId>,
        stored: &[StoredBatch],
    ) {
        let first = &stored[0].batch;
        let batches = stored.iter().map(|stored| &stored.batch);
        let publishes = batches.clone().map(ClientBatch::count).sum();
        let bytes = batches.clone().map(|batch| batch.bytes).sum();
        let records = batches
            .flat_map(ClientBatch::publishes)
            .map(|publish| u64::from(publish.records));
        let path = owner.map_or(AckOutcome::Local, |_| AckOutcome::Forwarded);
        count_settled(cx, first.taken_at, publishes, bytes);
        cx.metrics.publishes_acked.add(path, publishes);
        cx.metrics.published_records.add(records.sum());
        cx.metrics.published_bytes.add(bytes as u64);
        self.respond(cx, first.origin, bytes, |stream| {
            let acks = stored
                .iter()
                .map(|stored| stream.acknowledge(stored, owner))
                .sum();
            stream.send_acks(acks);
        });
    }

    pub(crate) fn handle_failed(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: &ClientBatch,
        refusal: &Refusal,
    ) {
        count_settled(cx, batch.taken_at, batch.count(), batch.bytes);
        for publish in batch.publishes() {
            count_failed(&cx.metrics, publish.is_acked, refusal);
        }
        self.respond(cx, batch.origin, batch.bytes, |stream| {
            for publish in batch.publishes() {
                stream
                    .state
                    .session
                    .settle(publish.owed, Err(refusal.clone()));
            }
        });
    }

    /// The end of a batch that was forwarded alone.
    pub(super) fn publish_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        end: ForwardEnd,
    ) {
        let result = forwarded(ForwardOp::Publish, end, |reply, owner| match reply {
            PeerReply::Appended(offsets) => Some((offsets.first_written(), owner)),
            _ => None,
        });
        match result {
            Ok((first_offset, owner)) => {
                let stored = StoredBatch {
                    batch,
                    first_offset,
                    generation: owner.generation,
                };
                self.handle_stored(cx, Some(&owner.node), &[stored]);
            }
            Err(refusal) => self.handle_failed(cx, &batch, &refusal),
        }
    }
}

impl<H: Host> Stream<'_, H> {
    /// Tells each publish of a stored batch its own offset. Returns how many acks it has added for [`Self::send_acks`].
    #[inline]
    fn acknowledge(&mut self, stored: &StoredBatch, owner: Option<&NodeId>) -> u64 {
        let AckScratch { frames, owners } = &mut self.shared.acks;
        let owner = owner.map(|node| owners.of(self.cx, node, stored.generation));
        let mut next = stored.first_offset;
        let mut count = 0;
        for publish in stored.batch.publishes() {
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

/// Counts publishes that were read at `taken_at` as answered.
fn count_settled(cx: &Context<impl Host>, taken_at: MonoTime, publishes: u64, bytes: usize) {
    let metrics = &cx.metrics;
    metrics.publishes_in_flight.sub(publishes);
    metrics.publish_in_flight_bytes.sub(bytes as u64);
    metrics
        .publish_ack_us
        .record_many_us(cx.micros_since(taken_at), publishes);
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
