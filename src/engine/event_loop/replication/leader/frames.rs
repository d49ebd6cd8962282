//! The frames in flight to followers: which requests share one, their encoding, and their answers.
//!
//! The small batches that a commit holds for one broker travel in one frame, with one timeout and one answer. That
//! answer waits for the slowest of them, so a shard shares frames only while its follower accepts its requests.
//!
//! Invariant INV-8: a request is sent only while the machine that made it lives and is not fenced.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::correlation::Family;
use felix_uring_machines::outcome::SendResult;
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_machines::replication::frames::RequestFrame;
use felix_uring_machines::replication::leader::{Answered, OpeningPhase};
use felix_uring_machines::replication::types::is_main;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::{CorrelationId, NodeId, ShardId};
use felix_uring_protocol::wire::internal::{BatchAnswer, MAX_SHARED_BATCHES, MultiRecordsWriter};

use super::Leader;
use super::report::outcome_label;
use super::ship::{Origin, Prepared};
use crate::event_loop::context::{Context, Slots};
use crate::event_loop::host::{Decision, Host};
use crate::event_loop::internal_fault::internal_fault;

/// A larger batch gains too little to be worth a copy, and travels alone.
pub(super) const MAX_SHARED_BATCH_BYTES: u64 = 8 << 10;
/// A frame ends at this size, so that the follower can begin while the rest is in flight.
const FULL_BYTES: u64 = 96 << 10;
/// What a frame counts for in the window beyond its requests. It bounds the number of frames in flight.
pub(crate) const FRAME_COST_BYTES: u64 = 4 << 10;
/// A frame of larger batches grows.
const LIKELY_BATCH_BYTES: usize = 320;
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
    origins: Vec<Origin>,
    bytes: u64,
    is_shared: bool,
    /// `None` once it has been sent.
    content: Option<Content>,
}

enum Content {
    Alone(ReplicateBody),
    Shared(MultiRecordsWriter),
}

/// A shared frame that can still grow.
pub(super) struct OpenFrame {
    tenant: Tenant,
    origins: Vec<Origin>,
    bytes: u64,
    /// The shard whose names were written last.
    named: Option<Arc<ShardId>>,
    pub writer: MultiRecordsWriter,
}

#[derive(Default)]
pub(super) struct Frames {
    in_flight: Slots<Frame>,
    /// While a broker's queue is served: one for each tenant at most.
    open: Vec<OpenFrame>,
    /// A request that travels alone, behind the frame that it has ended.
    alone: Option<Prepared>,
    /// One allocation serves many small frames.
    scratch: BytesMut,
}

impl OpenFrame {
    /// Counts a batch that is about to be written. Returns whether it needs its names.
    #[inline]
    pub(super) fn add(&mut self, origin: Origin, bytes: u64, shard: &Arc<ShardId>) -> bool {
        self.origins.push(origin);
        self.bytes += bytes;
        let has_names = |named: &Arc<ShardId>| {
            named.name == shard.name
                && named.namespace == shard.namespace
                && named.tenant == shard.tenant
        };
        let needs_names = !self.named.as_ref().is_some_and(has_names);
        if needs_names {
            self.named = Some(Arc::clone(shard));
        }
        needs_names
    }

    fn is_full(&self) -> bool {
        self.bytes >= FULL_BYTES || self.origins.len() == MAX_SHARED_BATCHES
    }
}

impl Frames {
    fn index_of(&self, tenant: Tenant) -> Option<usize> {
        self.open.iter().position(|frame| frame.tenant == tenant)
    }

    /// The tenant's open frame and its index. A new one has room for the requests that are `waiting`.
    #[inline]
    pub(super) fn open_for(&mut self, tenant: Tenant, waiting: usize) -> (usize, &mut OpenFrame) {
        let index = self.index_of(tenant).unwrap_or_else(|| {
            let likely = (1 + waiting).min(MAX_SHARED_BATCHES);
            self.open.push(OpenFrame {
                tenant,
                origins: Vec::with_capacity(likely),
                bytes: 0,
                named: None,
                writer: MultiRecordsWriter::with_capacity(likely * LIKELY_BATCH_BYTES),
            });
            self.open.len() - 1
        });
        (index, &mut self.open[index])
    }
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
        let max_bytes = self.max_streamed_bytes(cx, broker);
        while let Some(entry) = self.poll_ready(cx, broker) {
            let is_shared = may_share && self.has_company(broker);
            let streamed = is_shared.then(|| self.try_stream(cx, broker, entry, max_bytes));
            let index = match streamed.flatten() {
                Some(index) => index,
                None => match self.next_request(cx, broker, entry) {
                    None => continue,
                    Some(request) if may_share && self.may_share(&request) => {
                        self.share(request)?
                    }
                    Some(request) => return Some(self.send_alone(request)),
                },
            };
            if self.frames.open[index].is_full() {
                return Some(self.end_frame(index));
            }
        }
        let last = self.frames.open.len().checked_sub(1)?;
        Some(self.end_frame(last))
    }

    /// Whether another request to the broker is likely to leave in this turn.
    fn has_company(&self, broker: usize) -> bool {
        !self.frames.open.is_empty() || self.shipping.brokers[broker].queue.len() > 0
    }

    fn may_share(
        &self,
        Prepared {
            origin,
            body,
            bytes,
        }: &Prepared,
    ) -> bool {
        let led = self.shards.get(origin.led);
        *bytes <= MAX_SHARED_BATCH_BYTES
            && body.can_be_shared()
            && self.has_company(origin.broker)
            && led.is_some_and(|led| led.followers[usize::from(origin.follower.0)].has_accepted)
    }

    /// Adds a request that [`Self::may_share`] to its tenant's open frame, and returns that frame's index.
    fn share(
        &mut self,
        Prepared {
            origin,
            body,
            bytes,
        }: Prepared,
    ) -> Option<usize> {
        let led = self.shards.get(origin.led)?;
        let waiting = self.shipping.brokers[origin.broker].queue.len();
        let (index, frame) = self.frames.open_for(origin.tenant, waiting);
        let log = origin.log;
        let needs_names = frame.add(origin, bytes, &led.shard);
        frame
            .writer
            .push(&body.into_shared(&led.shard_ref, log, needs_names)?);
        Some(index)
    }

    /// The request's own frame, or first the open frame that it must not overtake.
    fn send_alone(&mut self, request: Prepared) -> Outgoing {
        let Some(index) = self.frames.index_of(request.origin.tenant) else {
            return self.frame_alone(request);
        };
        self.frames.alone = Some(request);
        self.end_frame(index)
    }

    pub(super) fn frame_alone(
        &mut self,
        Prepared {
            origin,
            body,
            bytes,
        }: Prepared,
    ) -> Outgoing {
        let family = body.family();
        let frame = Frame {
            origins: vec![origin],
            bytes,
            is_shared: false,
            content: Some(Content::Alone(body)),
        };
        self.start_frame(frame, family)
    }

    fn end_frame(&mut self, index: usize) -> Outgoing {
        let OpenFrame {
            mut origins,
            bytes,
            writer,
            ..
        } = self.frames.open.swap_remove(index);
        // A frame that has ended early must not hold more memory than its place in the window stands for.
        origins.shrink_to(2 * origins.len());
        let frame = Frame {
            origins,
            bytes,
            is_shared: true,
            content: Some(Content::Shared(writer)),
        };
        self.start_frame(frame, Family::ReplicateRecords)
    }

    fn start_frame(&mut self, frame: Frame, family: Family) -> Outgoing {
        let Origin { tenant, broker, .. } = frame.origins[0];
        self.shipping.brokers[broker]
            .queue
            .sent(tenant, FRAME_COST_BYTES);
        Outgoing {
            tenant,
            family,
            bytes: u32::try_from(frame.bytes).unwrap_or(u32::MAX),
            id: self.frames.in_flight.insert(frame),
        }
    }

    /// The bytes of a frame. `None` if one of its requests may not be sent any more (INV-8); the others are then made
    /// again. That is rare, because a frame is encoded in the turn in which it was made unless its link is down.
    pub(crate) fn encode<H: Host>(
        &mut self,
        cx: &Context<H>,
        id: u64,
        correlation: CorrelationId,
    ) -> Option<[Bytes; 3]> {
        let frame = self.frames.in_flight.get_mut(id)?;
        let may_be_sent = |origin: &Origin| {
            self.shards.get(origin.led).is_some_and(|led| {
                led.epoch == origin.epoch
                    && led.machine.is_some()
                    && !led.is_in(OpeningPhase::Fenced)
            })
        };
        if !frame.origins.iter().all(may_be_sent) {
            return None;
        }
        cx.metrics.ship_frames.inc();
        let body = match frame.content.take()? {
            Content::Shared(shared) => {
                return Some([shared.finish(correlation), Bytes::new(), Bytes::new()]);
            }
            Content::Alone(body) => body,
        };
        let scratch = &mut self.frames.scratch;
        if scratch.capacity() < SCRATCH_BYTES / 16 {
            scratch.reserve(SCRATCH_BYTES);
        }
        let request = RequestFrame {
            correlation,
            shard: self.shards.get(frame.origins[0].led)?.shard_ref.clone(),
            log: frame.origins[0].log,
            body,
        };
        let parts = request.into_parts_in(scratch).inspect_err(|error| {
            internal_fault(
                &cx.metrics,
                format_args!("a request to a follower does not fit a frame: {error}"),
            );
        });
        parts.ok()
    }

    /// A follower's response to a frame, or the reason why there is none.
    pub(crate) fn handle_response<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        result: SendResult<PeerReply>,
    ) {
        let Some(frame) = self.frames.in_flight.remove(id) else {
            return;
        };
        let first = &frame.origins[0];
        let bytes = frame.bytes + FRAME_COST_BYTES;
        let done_bytes = if matches!(result, SendResult::Ok(_)) {
            bytes as usize
        } else {
            0
        };
        if done_bytes > 0 {
            self.speeds
                .on_answer(first.broker, first.start.at(), cx.mono);
        }
        let broker = self.shipping.wake(first.broker);
        let in_flight_bytes = broker.queue.in_flight_bytes();
        broker
            .window(cx)
            .on_end(first.start, done_bytes, in_flight_bytes, cx.mono);
        broker.queue.ended(first.tenant, bytes);
        if let Some(catch_up) = &mut broker.catch_up {
            catch_up.on_end(id, frame.bytes as usize, done_bytes > 0, cx.mono);
        }
        let of_all = match frame.content {
            Some(_) => Answered::NotSent,
            // One offset or refusal says nothing about several logs.
            None if frame.is_shared => Answered::Unknown,
            None => Answered::of(&result),
        };
        let answers = batch_answers(&result)
            .filter(|all| frame.is_shared && all.len() == frame.origins.len());
        let answers = answers.unwrap_or_default();
        for (index, origin) in frame.origins.iter().enumerate() {
            let answer = answers
                .get(index)
                .map_or(of_all, |answer| match answer.refusal {
                    None => Answered::Ok {
                        durable: answer.offset,
                    },
                    Some(code) => Answered::Refused {
                        code,
                        expected: answer.offset,
                    },
                });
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
            self.carry_out(cx, to.led);
        }
    }
}

/// `None` unless this is the answer to a frame of several batches.
fn batch_answers(result: &SendResult<PeerReply>) -> Option<&[BatchAnswer]> {
    match result {
        SendResult::Ok(PeerReply::Batches(answers)) => Some(answers),
        _ => None,
    }
}
