//! The end of a publish: its answer and its counters.

use bytes::BytesMut;

use super::requests::forwarded;
use super::stream::{client_code, send_frames, Stream};
use super::Clients;
use crate::driver::core::context::{ClientBatch, Context, Failure, StreamReply};
use crate::driver::core::host::Host;
use crate::ids::Offset;
use crate::metrics::{AckOutcome, ClientCode, CoreMetrics, UnackedDrop};
use crate::proto::client_code::of_refused_batch;
use crate::proto::client_session::{OwedId, RefusedFrame, Written};
use crate::proto::convert::PeerReply;
use crate::proto::forward::ForwardOp;
use crate::proto::outcome::{Appended, Outcome};
use crate::wire::client::messages::RefusedReason;
use crate::wire::client::{ErrorCode, Refusal, RetryClass, ShardOwner};

/// Enough for most acks that name an owner.
const ACK_BYTES: usize = 80;

impl Clients {
    /// The reply of this broker's own log.
    pub fn handle_appended(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        result: Result<Appended, Failure>,
    ) {
        let result = result.map_err(|failure| failure.to_client(true));
        let result = result.map(|at| Written {
            first_offset: at.first_written(),
            owner: None,
        });
        self.settle_batch(cx, batch, AckOutcome::Local, result);
    }

    /// The reply to batches of a producer, each of which has an outcome of its own.
    pub fn handle_produced(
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
            let (mut acks, mut frames) = (BytesMut::with_capacity(outcomes.len() * ACK_BYTES), 0);
            for (publish, outcome) in batch.publishes().zip(outcomes) {
                match outcome {
                    Ok(offset) => {
                        let at = (offset.map(Offset), None);
                        frames += u64::from(stream.state.session.settle_into(
                            publish.owed,
                            at,
                            &mut acks,
                        ));
                    }
                    Err(reason) => stream.refuse_batch(publish.owed, reason),
                }
            }
            stream.send_acks(acks, frames);
        });
    }

    pub(super) fn publish_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        outcome: Outcome<PeerReply>,
    ) {
        let result = forwarded(ForwardOp::Publish, outcome, |reply, owner| {
            let PeerReply::Appended(at) = reply else {
                return None;
            };
            let node = cx.routes.node_by_id(owner.node.as_str());
            Some(Written {
                first_offset: at.first_written(),
                owner: Some(ShardOwner {
                    node_id: owner.node.to_string(),
                    addr: node.map(|node| cx.routes.node(node).client_addr.to_string()),
                    generation: owner.generation.0,
                }),
            })
        });
        self.settle_batch(cx, batch, AckOutcome::Forwarded, result);
    }

    fn settle_batch(
        &mut self,
        cx: &mut Context<impl Host>,
        batch: ClientBatch,
        path: AckOutcome,
        result: Result<Written, Refusal>,
    ) {
        let (m, publishes) = (&cx.metrics, 1 + batch.rest.len() as u64);
        count_settled(cx, &batch);
        match &result {
            Ok(_) => {
                let records = batch.publishes().map(|it| u64::from(it.records));
                m.publishes_acked.add(path, publishes);
                m.published_records.add(records.sum());
                m.published_bytes.add(batch.bytes as u64);
            }
            Err(refusal) => batch
                .publishes()
                .for_each(|it| count_failed(m, it.is_acked, refusal)),
        }
        self.respond(cx, batch.origin, batch.bytes, |stream| match result {
            Ok(written) => stream.acknowledge(&batch, &written),
            Err(refusal) => batch
                .publishes()
                .for_each(|it| stream.state.session.settle(it.owed, Err(refusal.clone()))),
        });
    }
}

impl<H: Host> Stream<'_, H> {
    /// Tells each publish of a stored batch its own offset.
    fn acknowledge(&mut self, batch: &ClientBatch, written: &Written) {
        let acked = batch.publishes().filter(|it| it.is_acked).count();
        let (mut acks, mut frames) = (BytesMut::with_capacity(acked * ACK_BYTES), 0);
        let mut next = written.first_offset;
        for publish in batch.publishes() {
            let at = (next.filter(|_| publish.records > 0), written.owner.as_ref());
            next = next.map(|it| Offset(it.0.saturating_add(publish.records.into())));
            let session = &mut self.state.session;
            frames += u64::from(session.settle_into(publish.owed, at, &mut acks));
        }
        self.send_acks(acks, frames);
    }

    fn send_acks(&mut self, acks: BytesMut, frames: u64) {
        if frames > 0 {
            send_frames(self.cx, self.id, acks.freeze(), frames);
        }
    }

    pub(super) fn refuse_batch(&mut self, owed: OwedId, reason: RefusedReason) {
        count_failed(&self.cx.metrics, true, &of_refused_batch(&reason));
        self.state.session.settle_refused(owed, reason);
    }
}

fn count_settled(cx: &Context<impl Host>, batch: &ClientBatch) {
    let (m, publishes) = (&cx.metrics, 1 + batch.rest.len() as u64);
    m.publishes_in_flight.sub(publishes);
    m.publish_in_flight_bytes.sub(batch.bytes as u64);
    m.publish_ack_us
        .record_many_us(cx.elapsed_us(batch.taken_at), publishes);
}

pub(super) fn count_failed(m: &CoreMetrics, is_acked: bool, refusal: &Refusal) {
    let is_unknown = refusal.class() == Some(RetryClass::OutcomeUnknown);
    match (is_acked, is_unknown, client_code(refusal)) {
        (false, true, _) => m.publishes_dropped.inc(UnackedDrop::OutcomeUnknown),
        (false, false, code) => m.publishes_dropped.inc(drop_reason_of(code)),
        (true, true, _) => m.publishes_unknown.inc(),
        (true, false, Some(code)) => m.publishes_refused.inc(code),
        (true, false, None) => {}
    }
}

/// Counts what a stream's machine refused by itself.
pub(super) fn count_refused_frame(m: &CoreMetrics, what: RefusedFrame, code: ErrorCode) {
    let code = ClientCode::from_number(code.number());
    match (what, code) {
        (RefusedFrame::SilentPublish, code) => {
            m.publishes_unacked.inc();
            m.publishes_dropped.inc(drop_reason_of(code));
        }
        (RefusedFrame::Publish, Some(code)) => m.publishes_refused.inc(code),
        (RefusedFrame::Request, Some(code)) => m.requests_refused.inc(code),
        (RefusedFrame::Publish | RefusedFrame::Request, None) => {
            m.internal_faults.inc();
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
