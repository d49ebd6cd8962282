//! With a catalog on etcd, requests wait briefly for a shard that is opening, is being handed over
//! or lacks its lease. Writes also wait for a follower that a stop, drain or move needs, and for a `quorum`
//! shard that is still on one disk. One that is refused here has not been applied.
//!
//! Bounds: [`MAX_HELD`] and [`MAX_HELD_BYTES`] for a core, which tenants share, and [`MAX_WAIT`].

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::{NameMap, RouteTable};
use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::Operation;
use felix_uring_machines::replication::leader::{OpeningPhase, takeover_wait};
use felix_uring_machines::shares::{Pool, Tenant};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::BackupOp;

use super::shard_state::state_of;
use super::{Leader, LedShard};
use crate::event_loop::context::{Context, Failure, ReadRequest, Request, StreamOp, Ticket, Work};
use crate::event_loop::host::{Host, Storage};

const MAX_HELD: usize = 65_536;
const MAX_HELD_BYTES: usize = 64 << 20;
/// Longer than a hand-over may take, and shorter than a peer waits for its answer.
const MAX_WAIT: Duration = Duration::from_millis(2500);
/// At most so much of that counts towards a request's limit on waiting, which a change of leader would use up otherwise.
const MAX_COUNTED_WAIT: Duration = Duration::from_secs(1);

/// What a request needs of its shard. Each has a queue, in which requests keep their order.
#[derive(Clone, Copy, PartialEq)]
enum Need {
    Open,
    CommitOffset,
    /// Also a commit offset. No other broker may be serving such requests.
    Lease,
    /// For the rest of a request in progress, which a hand-over waits for.
    Writable,
}

pub(super) const NEEDS: usize = 4;

impl Need {
    const ALL: [Self; NEEDS] = [Self::Writable, Self::Open, Self::CommitOffset, Self::Lease];

    #[inline]
    fn of_publish(is_quorum: bool) -> Self {
        if is_quorum { Self::Open } else { Self::Lease }
    }

    fn of(work: &Work, is_quorum: bool) -> Option<Self> {
        match work {
            Work::Append(..) | Work::Stream(StreamOp::Produce(_), _) => {
                Some(Self::of_publish(is_quorum))
            }
            Work::Read(
                ReadRequest::Bounds | ReadRequest::Range { .. } | ReadRequest::Value { .. },
            ) => Some(Self::CommitOffset),
            // Cache writes and commits too: an earlier leader may still answer with the old value.
            Work::Stream(..)
            | Work::Cache(..)
            | Work::Group { .. }
            | Work::ListGroups(_)
            | Work::Read(ReadRequest::Latest) => Some(Self::Lease),
            Work::Backup(it) if it.op == BackupOp::Bounds => Some(Self::Lease),
            Work::GroupWrite(..) => Some(Self::Writable),
            Work::Run(_)
            | Work::Read(_)
            | Work::Watch(_)
            | Work::Inspect(_)
            | Work::Replicate { .. }
            | Work::ReplicateAll(_)
            | Work::Fence
            | Work::Backup(_)
            | Work::Fetch(_)
            | Work::Cancel => None,
        }
    }
}

/// Whether it may store something. A poll counts: its records could not be acknowledged.
fn is_write(work: &Work) -> bool {
    match work {
        Work::Append(..) | Work::Group { .. } => true,
        Work::Stream(op, _) => !matches!(op, StreamOp::State { .. }),
        Work::Cache(op, _) => op.forward_op().is_write(),
        _ => false,
    }
}

/// Whether a full disk refuses it.
fn takes_space(work: &Work) -> bool {
    match work {
        Work::Stream(StreamOp::Trim(_), _) => false,
        Work::Append(..) | Work::Stream(..) => is_write(work),
        Work::Cache(op, _) => matches!(
            op.operation,
            Operation::Put { .. } | Operation::PutIf { .. } | Operation::CounterAdd { .. }
        ),
        _ => false,
    }
}

fn is_conditional_write(work: &Work) -> bool {
    match work {
        Work::Stream(op, _) => matches!(op, StreamOp::Append { .. } | StreamOp::Trim(_)),
        Work::Cache(op, _) => op.condition().is_some(),
        _ => false,
    }
}

/// The requests of one shard with one [`Need`].
#[derive(Default)]
pub(super) struct HeldQueue {
    requests: Vec<(Ticket, Request)>,
    tenant: Tenant,
    /// Some of the requests are no writes, and so do not wait for a follower to catch up.
    has_others: bool,
    /// All are refused together then, so that none overtakes a refused one.
    pub until: Option<MonoTime>,
}

/// The held requests of a core.
#[derive(Default)]
pub(super) struct Held {
    count: Pool,
    bytes: Pool,
    released: VecDeque<(Ticket, Request)>,
    /// The `quorum` shards led here that wait for their second replica, and their writes.
    on_one_disk: NameMap<Arc<ShardId>, HeldQueue>,
}

impl HeldQueue {
    /// Returns how many requests were removed.
    fn cancel(&mut self, ticket: Ticket) -> usize {
        let before = self.requests.len();
        self.requests.retain(|(held, _)| *held != ticket);
        before - self.requests.len()
    }
}

impl Held {
    fn push(
        &mut self,
        cx: &mut Context<impl Host>,
        queue: &mut HeldQueue,
        ticket: Ticket,
        mut request: Request,
    ) {
        let (tenant, bytes) = (cx.tenant(&request.shard.tenant), request.work.held_bytes());
        if !self.count.has_room(tenant, cx.cap(MAX_HELD))
            || !self.bytes.fits(tenant, bytes, cx.cap(MAX_HELD_BYTES))
        {
            return cx.reply(ticket, Err(Failure::NotReady));
        }
        self.count.take(tenant, 1);
        self.bytes.take(tenant, bytes);
        queue.tenant = tenant;
        queue.has_others |= !request.work.is_client_write();
        cx.start_waiting(&mut request);
        queue.requests.push((ticket, request));
        queue.until.get_or_insert(cx.mono + MAX_WAIT);
    }

    pub(super) fn refuse(&mut self, cx: &mut Context<impl Host>, queue: &mut HeldQueue) {
        for (ticket, _) in self.take(queue) {
            cx.reply(ticket, Err(Failure::NotReady));
        }
    }

    /// Returns the request unless it is a write that one disk would acknowledge as `quorum`.
    fn wait_for_replica(
        &mut self,
        cx: &mut Context<impl Host>,
        ticket: Ticket,
        request: Request,
    ) -> Option<Request> {
        let Some((shard, mut queue)) = self.on_one_disk.remove_entry(&request.shard) else {
            return Some(request);
        };
        let mut passed = None;
        if is_write(&request.work) {
            match cx.routes.shard(&shard).map(|route| route.generation) == Some(request.generation)
            {
                true => self.push(cx, &mut queue, ticket, request),
                false => cx.reply(ticket, Err(Failure::Moved)),
            }
        } else {
            if matches!(request.work, Work::Cancel) {
                self.count.release(queue.tenant, queue.cancel(ticket));
            }
            passed = Some(request);
        }
        self.on_one_disk.insert(shard, queue);
        passed
    }

    fn take(&mut self, queue: &mut HeldQueue) -> Vec<(Ticket, Request)> {
        let HeldQueue {
            requests, tenant, ..
        } = std::mem::take(queue);
        self.count.release(tenant, requests.len());
        let bytes = requests.iter().map(|(_, it)| it.work.held_bytes());
        self.bytes.release(tenant, bytes.sum());
        requests
    }

    /// The requests start over, at the shard's present generation.
    pub(super) fn release(&mut self, cx: &Context<impl Host>, queue: &mut HeldQueue) {
        let held_for = queue
            .until
            .map_or(Duration::ZERO, |until| (cx.mono + MAX_WAIT).since(until));
        let uncounted = held_for.saturating_sub(MAX_COUNTED_WAIT);
        for (ticket, mut request) in self.take(queue) {
            request.waits_since = request
                .waits_since
                .map(|since| cx.mono.min(since + uncounted));
            if let Some(route) = cx.routes.shard(&request.shard) {
                request.generation = route.generation;
            }
            self.released.push_back((ticket, request));
        }
    }
}

impl LedShard {
    fn meets<H: Host>(&self, cx: &Context<H>, need: Need) -> bool {
        let Some(machine) = &self.machine else {
            return false;
        };
        let is_readable = || !self.assignment.is_quorum || self.shown.get().is_some();
        match need {
            Need::Open => machine.takes_requests(),
            Need::Writable => machine.takes_writes(),
            Need::CommitOffset => is_readable(),
            Need::Lease => {
                machine.takes_requests()
                    && is_readable()
                    && cx.mono >= self.serves_from
                    // With a margin, so that the lease outlasts a read from the disk.
                    && machine.has_lease(cx.lease_time() + cx.limits.lease / 8)
            }
        }
    }

    /// Whether writers have to wait for a follower that a planned change needs.
    #[inline]
    fn holds_writes<H: Host>(&self, cx: &Context<H>) -> bool {
        let end = self.machine.as_ref().and_then(|it| it.write_end());
        end.is_some_and(|end| cx.storage.tail(self.main_log()) >= end)
    }

    /// Whether a request has to queue even if its shard meets its need.
    #[inline]
    fn must_queue<H: Host>(&self, cx: &Context<H>, need: Need, is_write: bool) -> bool {
        let queue = &self.held[need as usize];
        if self.holds_writes(cx) {
            // Reads and consumers pass the writes that wait for a follower.
            is_write || queue.has_others
        } else {
            queue.until.is_some()
        }
    }

    /// Has the lease renewed in time for further requests with this need. True if the machine has to run for that.
    #[inline]
    fn renews_lease<H: Host>(&mut self, cx: &Context<H>, need: Need) -> bool {
        let leased = self.machine.as_mut().filter(|_| need == Need::Lease);
        leased.is_some_and(|machine| machine.renew_lease(cx.lease_time()))
    }

    /// Lets held requests go on, or refuses them.
    pub(super) fn review_held<H: Host>(&mut self, cx: &mut Context<H>, held: &mut Held) {
        let released_before = held.released.len();
        for need in Need::ALL {
            let Some(until) = self.held[need as usize].until else {
                continue;
            };
            // Writes that are released together with other requests queue again, in their order.
            let can_go_on = !self.holds_writes(cx) || self.held[need as usize].has_others;
            if can_go_on && self.meets(cx, need) {
                held.release(cx, &mut self.held[need as usize]);
            } else if cx.mono >= until
                || self.dispute().is_some()
                || self.is_in(OpeningPhase::Failed)
            {
                held.refuse(cx, &mut self.held[need as usize]);
            } else if let (Need::Lease, Some(machine)) = (need, &mut self.machine) {
                machine.renew_lease(cx.lease_time());
            }
        }
        // These may have queued again after an earlier release, and must stay ahead of the rest of that.
        if released_before > 0 {
            held.released.rotate_left(released_before);
        }
    }
}

impl Leader {
    /// Returns the request if it may be served now. Otherwise it is held, or has been refused.
    pub(crate) fn admit<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        ticket: Ticket,
        mut request: Request,
    ) -> Option<Request> {
        if matches!(
            request.work,
            Work::Watch(_) | Work::Read(ReadRequest::Records { .. })
        ) {
            return Some(request);
        }
        if !self.held.on_one_disk.is_empty() {
            request = self.held.wait_for_replica(cx, ticket, request)?;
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
                for queue in &mut led.held {
                    self.held.count.release(queue.tenant, queue.cancel(ticket));
                }
            }
            return Some(request);
        };
        if !(led.since..=led.assignment.generation).contains(&request.generation) {
            cx.reply(ticket, Err(Failure::Moved));
            return None;
        }
        // Held only for its generation, it would be overtaken by requests that have the present one.
        request.generation = led.assignment.generation;
        let is_write = request.work.is_client_write();
        if !led.must_queue(cx, need, is_write) && led.meets(cx, need) {
            // Written, it would end in a timeout and yet hold its key against everybody.
            if is_conditional_write(&request.work)
                && led.machine.as_ref().is_some_and(|it| it.lacks_majority())
            {
                cx.reply(ticket, Err(Failure::NotReady));
                return None;
            }
            if led.machine.as_ref().is_some_and(|it| it.lacks_room()) && takes_space(&request.work)
            {
                cx.reply(ticket, Err(Failure::DiskFull));
                return None;
            }
            if led.renews_lease(cx, need) {
                self.carry_out(cx, id);
            }
            return Some(request);
        }
        self.held
            .push(cx, &mut led.held[need as usize], ticket, request);
        self.carry_out(cx, id);
        None
    }

    /// Whether [`Self::admit`] would return a publish at once and unchanged. If not, nothing has happened, and it decides.
    #[inline]
    pub(crate) fn passes_append<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        shard: &ShardId,
        generation: Generation,
    ) -> bool {
        if self.held.on_one_disk.contains_key(shard) {
            return false;
        }
        let Some(&id) = self.by_shard.get(shard) else {
            return !self.followed_at.contains_key(shard);
        };
        let Some(led) = self.shards.get_mut(id) else {
            return false;
        };
        let need = Need::of_publish(led.assignment.is_quorum);
        let passes = generation == led.assignment.generation
            && !led.must_queue(cx, need, true)
            && led.meets(cx, need)
            && !led
                .machine
                .as_ref()
                .is_some_and(|machine| machine.lacks_room());
        if passes && led.renews_lease(cx, need) {
            self.carry_out(cx, id);
        }
        passes
    }

    /// Finds the shards whose writes wait for a second replica under a new catalog.
    pub(super) fn find_shards_on_one_disk<H: Host>(
        &mut self,
        cx: &Context<H>,
        earlier: &RouteTable,
    ) {
        let Some(view) = cx.routes.catalog().view() else {
            return;
        };
        let (mut before, mut new) = (std::mem::take(&mut self.held.on_one_disk), Vec::new());
        let unchanged = before.extract_if(|shard, _| cx.routes.is_unchanged(earlier, shard));
        self.held.on_one_disk.extend(unchanged);
        for route in cx.routes.changed_on(cx.index, Some(earlier)) {
            let shard = &route.shard_id;
            if route.is_local && view.awaits_second_replica(shard) {
                let queue = before.remove(shard).unwrap_or_else(|| {
                    new.push(shard);
                    HeldQueue::default()
                });
                self.held.on_one_disk.insert(Arc::clone(shard), queue);
            }
        }
        for queue in before.values_mut() {
            self.held.release(cx, queue);
        }
        // What is held for another reason starts over, so that later writes do not overtake it.
        for id in new.iter().filter_map(|shard| self.by_shard.get(*shard)) {
            for queue in self
                .shards
                .get_mut(*id)
                .into_iter()
                .flat_map(|led| &mut led.held)
            {
                self.held.release(cx, queue);
            }
        }
        if let Some(first) = new.first() {
            tracing::warn!(shards = new.len(), %first, "writes wait until these `quorum` shards have a second replica; see `felix-uring cluster plan`, or set their consistency to `leader` meanwhile");
        }
    }

    /// Refuses the writes that cannot wait for a second replica until the next round of housekeeping.
    pub(super) fn expire_writes_to_one_disk<H: Host>(&mut self, cx: &mut Context<H>) {
        let next_round = cx.mono + cx.limits.housekeeping_period;
        let mut queues = std::mem::take(&mut self.held.on_one_disk);
        for queue in queues.values_mut() {
            if queue.until.is_some_and(|until| until <= next_round) {
                self.held.refuse(cx, queue);
            }
        }
        self.held.on_one_disk = queues;
    }

    /// The next request that was held and starts over.
    #[inline]
    pub(crate) fn poll_released(&mut self) -> Option<(Ticket, Request)> {
        self.held.released.pop_front()
    }

    pub(crate) fn held_requests(&self) -> usize {
        self.held.count.total()
    }

    /// Shards this broker no longer follows, and when it last heard from their leaders.
    pub(crate) fn note_followed(&mut self, shards: impl Iterator<Item = (Arc<ShardId>, MonoTime)>) {
        self.followed_at.extend(shards);
    }

    /// When all leases have ended that this process, or the one before it, may have granted.
    pub(super) fn serves_from<H: Host>(&self, cx: &Context<H>, shard: &ShardId) -> MonoTime {
        if state_of(&cx.routes, shard).is_none_or(|state| state.clean_start) {
            return MonoTime::ZERO;
        }
        self.followed_at.get(shard).copied().unwrap_or_default() + takeover_wait(cx.limits.lease)
    }
}
