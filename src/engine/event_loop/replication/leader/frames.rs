//! The frames in flight to followers: which requests share one, their encoding, and their answers.
//!
//! The small batches that a commit holds for one broker travel in one frame, with one timeout and one answer. That
//! answer waits for the slowest of them, so a shard shares frames only while its follower accepts its requests.
//!
//! Invariant INV-8: a request is sent only while the machine that made it lives and is not fenced.

use bytes::{Bytes, BytesMut};
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::machines::convert::PeerReply;
use felix_uring_protocol::machines::correlation::Family;
use felix_uring_protocol::machines::outcome::SendResult;
use felix_uring_protocol::machines::replication::frames::RequestFrame;
use felix_uring_protocol::machines::replication::leader::{Answered, OpeningPhase};
use felix_uring_protocol::machines::replication::types::is_main;
use felix_uring_protocol::machines::shares::Tenant;
use felix_uring_protocol::wire::internal::{
    BatchAnswer, EncodeError, Extension, ExtensionKind, MAX_SHARED_BATCHES,
};

use super::report::outcome_label;
use super::ship::{Origin, Prepared};
use super::{Leader, LedShard};
use crate::event_loop::context::{Context, Slots};
use crate::event_loop::host::{Decision, Host};

/// A larger batch gains too little to be worth a copy, and travels alone.
const MAX_SHARED_BATCH_BYTES: u64 = 8 << 10;
/// A frame ends at this size, so that the follower can begin while the rest is in flight.
const FULL_BYTES: u64 = 96 << 10;
/// What a frame counts for in the window beyond its requests. It bounds the number of frames in flight.
pub(crate) const FRAME_COST_BYTES: u64 = 4 << 10;
const SCRATCH_BYTES: usize = 16 << 10;

/// A frame for a link, which calls [`Leader::encode`] when it can send it.
pub(crate) struct Outgoing {
    pub id: u64,
    pub tenant: Tenant,
    pub family: Family,
    pub bytes: u32,
}

/// Requests of one tenant to one broker; at least one.
struct Frame {
    requests: Vec<Prepared>,
    bytes: u64,
}

#[derive(Default)]
pub(super) struct Frames {
    in_flight: Slots<Frame>,
    /// While a broker's queue is served: each tenant's frame that can still grow.
    open: Vec<Frame>,
    /// A request that travels alone, behind the frame that it has ended.
    alone: Option<Prepared>,
    /// One allocation serves many small frames.
    scratch: BytesMut,
}

impl Leader {
    /// The next frame to a broker whose link is up. Call it until it returns `None`. `may_share` says whether that
    /// broker reads frames of several batches.
    pub(crate) fn poll_frame<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        node: &NodeId,
        may_share: bool,
    ) -> Option<Outgoing> {
        if let Some(request) = self.frames.alone.take() {
            return Some(self.frame_alone(request));
        }
        let broker = self.shipping.broker(node);
        while let Some(request) = self.poll_request(cx, broker) {
            let is_shared = may_share && self.may_share(&request);
            let open = &mut self.frames.open;
            let at = open
                .iter()
                .position(|it| it.requests[0].origin.tenant == request.origin.tenant);
            match (at, is_shared) {
                (None, false) => return Some(self.frame_alone(request)),
                (None, true) => {
                    let waiting = self.shipping.brokers[broker].queue.len();
                    open.push(Frame::of(request, waiting.min(MAX_SHARED_BATCHES - 1)));
                }
                (Some(at), false) => {
                    let frame = open.swap_remove(at);
                    self.frames.alone = Some(request);
                    return Some(self.start_frame(frame));
                }
                (Some(at), true) => {
                    open[at].bytes += request.bytes;
                    open[at].requests.push(request);
                    if open[at].bytes >= FULL_BYTES || open[at].requests.len() == MAX_SHARED_BATCHES
                    {
                        let frame = open.swap_remove(at);
                        return Some(self.start_frame(frame));
                    }
                }
            }
        }
        let frame = self.frames.open.pop()?;
        Some(self.start_frame(frame))
    }

    fn may_share(
        &self,
        Prepared {
            origin,
            body,
            bytes,
            ..
        }: &Prepared,
    ) -> bool {
        *bytes <= MAX_SHARED_BATCH_BYTES
            && body.as_ref().is_some_and(|it| it.can_be_shared())
            && self
                .shards
                .get(origin.led)
                .is_some_and(|it| it.followers[usize::from(origin.follower.0)].has_accepted)
    }

    pub(super) fn frame_alone(&mut self, request: Prepared) -> Outgoing {
        self.start_frame(Frame::of(request, 0))
    }

    fn start_frame(&mut self, mut frame: Frame) -> Outgoing {
        // A frame that has ended early must not hold more memory than its place in the window stands for.
        frame.requests.shrink_to(2 * frame.requests.len());
        let Prepared { origin, body, .. } = &frame.requests[0];
        self.shipping.brokers[origin.broker]
            .queue
            .sent(origin.tenant, FRAME_COST_BYTES);
        Outgoing {
            tenant: origin.tenant,
            family: body
                .as_ref()
                .map_or(Family::ReplicateRecords, |it| it.family()),
            bytes: u32::try_from(frame.bytes).unwrap_or(u32::MAX),
            id: self.frames.in_flight.insert(frame),
        }
    }

    /// The bytes of a frame, without the requests that may not be sent any more (INV-8). `None` if none is left.
    pub(crate) fn encode<H: Host>(
        &mut self,
        cx: &Context<H>,
        id: u64,
        correlation: CorrelationId,
    ) -> Option<[Bytes; 3]> {
        let (frame, scratch) = (self.frames.in_flight.get_mut(id)?, &mut self.frames.scratch);
        let parts = frame
            .encode(&self.shards, correlation, scratch)?
            .inspect_err(|error| {
                cx.metrics.internal_faults.inc();
                tracing::error!(%error, "a request to a follower does not fit a frame");
            });
        cx.metrics.ship_frames.inc();
        parts.ok()
    }

    /// A follower's response to a frame, or the reason why there is none.
    pub(crate) fn handle_response<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        result: SendResult<PeerReply>,
    ) {
        let Some(Frame { requests, bytes }) = self.frames.in_flight.remove(id) else {
            return;
        };
        let first = &requests[0].origin;
        let bytes = bytes + FRAME_COST_BYTES;
        let done_bytes = if matches!(result, SendResult::Ok(_)) {
            bytes as usize
        } else {
            0
        };
        let broker = self.shipping.wake(first.broker);
        let in_flight_bytes = broker.queue.in_flight_bytes();
        broker
            .window(cx)
            .on_end(first.start, done_bytes, in_flight_bytes, cx.mono);
        broker.queue.ended(first.tenant, bytes);
        let sent = requests.iter().filter(|it| it.body.is_none()).count();
        let mut answers = batch_answers(&result)
            .filter(|it| it.len() == sent)
            .into_iter()
            .flatten();
        for Prepared { origin, body, .. } in requests.iter() {
            let answer = match body.is_none().then(|| answers.next()) {
                None => Answered::NotSent,
                Some(Some(BatchAnswer {
                    refusal: None,
                    offset,
                })) => Answered::Ok { durable: offset },
                Some(Some(BatchAnswer {
                    refusal: Some(code),
                    offset,
                })) => Answered::Refused {
                    code,
                    expected: offset,
                },
                // One offset or refusal says nothing about several logs.
                Some(None) if requests.len() > 1 => Answered::Unknown,
                Some(None) => Answered::of(&result),
            };
            self.handle_answer(cx, origin, answer);
        }
    }

    fn handle_answer<H: Host>(&mut self, cx: &mut Context<H>, to: &Origin, answer: Answered) {
        let is_accepted = matches!(answer, Answered::Ok { .. } | Answered::Status(_));
        if is_accepted {
            self.shipping.brokers[to.broker].heard_at = cx.mono;
        }
        cx.metrics.ship_batches.inc(outcome_label(answer));
        let Some(led) = self.shards.get_mut(to.led) else {
            return;
        };
        if let Some(machine) = led.machine.as_mut().filter(|_| led.epoch == to.epoch) {
            cx.host.observe(Decision::FollowerAnswered {
                shard: &led.shard,
                generation: led.assignment.generation,
                answer,
            });
            led.followers[usize::from(to.follower.0)].has_accepted = is_accepted;
            if is_main(to.log) && is_accepted {
                machine.on_granted(to.follower, to.asked_at);
            }
            let rebuilds = &*cx.settings.rebuilds;
            machine.on_answer(to.follower, to.log, to.id, answer, cx.mono, rebuilds);
            self.run(cx, to.led);
        }
    }
}

impl Frame {
    /// A frame that begins with `request`, and has room for `more` requests.
    fn of(request: Prepared, more: usize) -> Self {
        let bytes = request.bytes;
        let mut requests = Vec::with_capacity(1 + more);
        requests.push(request);
        Self { requests, bytes }
    }

    fn encode(
        &mut self,
        shards: &Slots<LedShard>,
        correlation: CorrelationId,
        scratch: &mut BytesMut,
    ) -> Option<Result<[Bytes; 3], EncodeError>> {
        let count = self.requests.len();
        let needed = if count > 1 {
            self.bytes as usize
        } else {
            SCRATCH_BYTES / 16
        };
        if scratch.capacity() < needed {
            scratch.reserve(needed.max(SCRATCH_BYTES));
        }
        let mut sendable =
            self.requests
                .iter_mut()
                .filter_map(|Prepared { origin, body, .. }| {
                    let led = shards.get(origin.led)?;
                    if led.epoch != origin.epoch
                        || led.machine.is_none()
                        || led.is_in(OpeningPhase::Fenced)
                    {
                        return None;
                    }
                    Some((led, origin.log, body.take()?))
                });
        if count == 1 {
            let (led, log, body) = sendable.next()?;
            let shard = led.shard_ref.clone();
            return Some(
                RequestFrame {
                    correlation,
                    shard,
                    log,
                    body,
                }
                .into_parts_in(scratch),
            );
        }
        let (mut batches, mut last) = (Vec::with_capacity(count), None);
        for (led, log, body) in sendable {
            let names = (&led.shard.tenant, &led.shard.namespace, &led.shard.name);
            batches.extend(body.into_shared(
                &led.shard_ref,
                log,
                last.replace(names) != Some(names),
            ));
        }
        last.map(|_| Extension::MultiRecords(correlation, batches).parts_in(scratch))
    }
}

/// `None` unless this is the answer to a frame of several batches.
pub(crate) fn batch_answers(result: &SendResult<PeerReply>) -> Option<Vec<BatchAnswer>> {
    let SendResult::Ok(PeerReply::Cached(Some(body))) = result else {
        return None;
    };
    match Extension::decode(ExtensionKind::MultiRecordsOk, body.clone()) {
        Ok(Extension::MultiRecordsOk(_, answers)) => Some(answers),
        _ => None,
    }
}
