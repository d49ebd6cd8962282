//! With a catalog on etcd, requests wait briefly for a shard that is opening, is being handed over
//! or lacks its lease. One that is refused here has not been applied.
//!
//! Bounds: [`MAX_HELD`] and [`MAX_HELD_BYTES`] for a core, and [`MAX_WAIT`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use super::shard_state::state_of;
use super::{Leader, LedShard};
use crate::driver::core::context::{
    Context, Failure, ReadRequest, Request, StreamOp, Ticket, Work,
};
use crate::driver::core::host::Host;
use crate::ids::ShardId;
use crate::proto::replication::leader::{takeover_wait, OpeningPhase};
use crate::proto::MonoTime;

const MAX_HELD: usize = 65_536;
const MAX_HELD_BYTES: usize = 64 << 20;
/// Longer than a hand-over may take, and shorter than a peer waits for its answer.
const MAX_WAIT: Duration = Duration::from_millis(2500);

/// What a request needs of its shard. Each has a queue, in which requests keep their order.
#[derive(Clone, Copy, PartialEq)]
enum Need {
    Open,
    CommitOffset,
    /// Also a commit offset. No other broker may be serving such requests.
    Lease,
}

impl Need {
    const ALL: [Self; 3] = [Self::Open, Self::CommitOffset, Self::Lease];

    fn of(work: &Work, is_quorum: bool) -> Option<Self> {
        match work {
            Work::Append(..) | Work::Stream(StreamOp::Produce(_), _) if is_quorum => {
                Some(Self::Open)
            }
            Work::Read(ReadRequest::Bounds | ReadRequest::Range { .. }) => Some(Self::CommitOffset),
            // Cache writes and commits too: an earlier leader may still answer with the old value.
            Work::Append(..)
            | Work::Stream(..)
            | Work::Cache(_)
            | Work::Group { .. }
            | Work::Read(ReadRequest::Latest) => Some(Self::Lease),
            Work::Read(_)
            | Work::Watch(_)
            | Work::Inspect(_)
            | Work::GroupWrite(..)
            | Work::Replicate { .. }
            | Work::Cancel => None,
        }
    }
}

/// The requests of one shard with one [`Need`].
#[derive(Default)]
pub(super) struct HeldQueue {
    requests: Vec<(Ticket, Request)>,
    /// All are refused together then, so that none overtakes a refused one.
    pub until: Option<MonoTime>,
}

/// The held requests of a core.
#[derive(Default)]
pub(super) struct Held {
    count: usize,
    bytes: usize,
    released: VecDeque<(Ticket, Request)>,
}

impl Held {
    fn take(&mut self, queue: &mut HeldQueue) -> Vec<(Ticket, Request)> {
        let requests = std::mem::take(queue).requests;
        self.count -= requests.len();
        self.bytes -= requests
            .iter()
            .map(|(_, it)| it.work.held_bytes())
            .sum::<usize>();
        requests
    }

    /// The requests start over, at the shard's present generation.
    pub fn release(&mut self, cx: &Context<impl Host>, queue: &mut HeldQueue) {
        for (ticket, mut request) in self.take(queue) {
            if let Some(route) = cx.routes.shard(&request.shard) {
                request.generation = route.generation;
            }
            self.released.push_back((ticket, request));
        }
    }
}

impl<H: Host> LedShard<H> {
    fn meets(&self, cx: &Context<H>, need: Need) -> bool {
        let Some(machine) = &self.machine else {
            return false;
        };
        let is_readable = || !self.assignment.is_quorum || self.shown.get().is_some();
        match need {
            Need::Open => machine.takes_requests(),
            Need::CommitOffset => is_readable(),
            Need::Lease => {
                machine.takes_requests()
                    && is_readable()
                    && cx.mono >= self.serves_from
                    && machine.has_lease(cx.lease_time())
            }
        }
    }

    /// Lets held requests go on, or refuses them.
    pub(super) fn review_held(&mut self, cx: &mut Context<H>, held: &mut Held) {
        for need in Need::ALL {
            let Some(until) = self.held[need as usize].until else {
                continue;
            };
            if self.meets(cx, need) {
                held.release(cx, &mut self.held[need as usize]);
            } else if cx.mono >= until
                || self.dispute().is_some()
                || self.is_in(OpeningPhase::Failed)
            {
                for (ticket, _) in held.take(&mut self.held[need as usize]) {
                    cx.reply(ticket, Err(Failure::NotReady));
                }
            } else if let (Need::Lease, Some(machine)) = (need, &mut self.machine) {
                machine.renew_lease(cx.lease_time());
            }
        }
    }
}

impl<H: Host> Leader<H> {
    /// Returns the request if it may be served now. Otherwise it is held, or has been refused.
    pub fn admit(
        &mut self,
        cx: &mut Context<H>,
        ticket: Ticket,
        request: Request,
    ) -> Option<Request> {
        if matches!(
            request.work,
            Work::Replicate { .. } | Work::Watch(_) | Work::Read(ReadRequest::Records { .. })
        ) {
            return Some(request);
        }
        let Some(&id) = self.by_shard.get(&request.shard) else {
            // It may have become the sole holder right after its promotion.
            let must_wait = self.followed_at.contains_key(&request.shard)
                && Need::of(&request.work, false) == Some(Need::Lease)
                && cx.is_leader(&request.shard)
                && cx.mono < self.serves_from(cx, &request.shard);
            if must_wait {
                cx.reply(ticket, Err(Failure::NotReady));
            }
            return (!must_wait).then_some(request);
        };
        let led = self.shards.get_mut(id)?;
        let Some(need) = Need::of(&request.work, led.assignment.is_quorum) else {
            if matches!(request.work, Work::Cancel) {
                for HeldQueue { requests, .. } in &mut led.held {
                    let before = requests.len();
                    requests.retain(|(held, _)| *held != ticket);
                    self.held.count -= before - requests.len();
                }
            }
            return Some(request);
        };
        let is_current = request.generation == led.assignment.generation;
        if is_current && led.held[need as usize].until.is_none() && led.meets(cx, need) {
            let leased = led.machine.as_mut().filter(|_| need == Need::Lease);
            if leased.is_some_and(|machine| machine.renew_lease(cx.lease_time())) {
                self.run(cx, id);
            }
            return Some(request);
        }
        let bytes = self.held.bytes + request.work.held_bytes();
        if !(led.since..=led.assignment.generation).contains(&request.generation) {
            cx.reply(ticket, Err(Failure::Moved));
        } else if self.held.count >= MAX_HELD || bytes > MAX_HELD_BYTES {
            cx.reply(ticket, Err(Failure::NotReady));
        } else {
            (self.held.count, self.held.bytes) = (self.held.count + 1, bytes);
            let queue = &mut led.held[need as usize];
            queue.requests.push((ticket, request));
            queue.until.get_or_insert(cx.mono + MAX_WAIT);
            self.run(cx, id);
        }
        None
    }

    /// The next request that was held and starts over.
    pub fn poll_released(&mut self) -> Option<(Ticket, Request)> {
        self.held.released.pop_front()
    }

    pub fn held_requests(&self) -> usize {
        self.held.count
    }

    /// Shards this broker no longer follows, and when it last heard from their leaders.
    pub fn note_followed(&mut self, shards: impl Iterator<Item = (Arc<ShardId>, MonoTime)>) {
        self.followed_at.extend(shards);
    }

    /// When all leases have ended that this process, or the one before it, may have granted.
    pub(super) fn serves_from(&self, cx: &Context<H>, shard: &ShardId) -> MonoTime {
        if state_of(&cx.routes, shard).is_none_or(|state| state.clean_start) {
            return MonoTime::ZERO;
        }
        self.followed_at.get(shard).copied().unwrap_or_default() + takeover_wait(cx.limits.lease)
    }
}
