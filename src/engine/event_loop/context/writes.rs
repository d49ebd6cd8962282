//! The [`Admission`] of writes to the shards that this core leads, and the limit on how long a request may wait.
//!
//! Bounds: a write waits as long as [`Context::is_overdue`] allows; a standing queue holds `max-queued-bytes`.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_machines::MonoTime;
use felix_uring_machines::admission::{Admission, EXPIRY_PERIOD, Path, Permit};
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::limits::Limit;

use super::{Alarm, Context, Failure, Request, Ticket, Timer};
use crate::event_loop::host::{Decision, Host, Storage};

pub(crate) struct Writes {
    pub admission: Admission<(Ticket, Request)>,
    permits: NameMap<Ticket, Permit>,
    /// Until then a forward may be among the requests that wait.
    has_forwards_until: MonoTime,
    alarm: Alarm,
}

impl Writes {
    pub(super) fn new(first_window_bytes: usize) -> Self {
        Self {
            admission: Admission::new(first_window_bytes),
            permits: NameMap::default(),
            has_forwards_until: MonoTime::ZERO,
            alarm: Alarm::default(),
        }
    }

    #[inline]
    pub(super) fn on_reply(&mut self, ticket: Ticket, has_succeeded: bool, now: MonoTime) {
        if let Some(permit) = self.permits.remove(&ticket) {
            self.admission.release(permit, has_succeeded, now);
        }
    }
}

impl<H: Host> Context<H> {
    /// Notes that a request has to wait, and returns when it first had to.
    pub(crate) fn start_waiting(&mut self, request: &mut Request) -> MonoTime {
        if request.is_forwarded {
            self.writes.has_forwards_until = self.mono + self.settings.max_client_wait();
        }
        *request.waits_since.get_or_insert(self.mono)
    }

    /// Beside forwards, all requests get the time of a forward, which could otherwise never reach the head of a queue.
    fn max_wait(&self) -> Duration {
        if self.mono < self.writes.has_forwards_until {
            self.settings.max_forward_wait()
        } else {
            self.settings.max_client_wait()
        }
    }

    /// Whether the request has waited so long that its answer might come too late.
    #[inline]
    pub(crate) fn is_overdue(&self, request: &Request) -> bool {
        let is_late = |since| self.mono >= since + self.max_wait();
        request.waits_since.is_some_and(is_late) && request.work.has_timeout()
    }

    pub(crate) fn refuse_overdue(&mut self, ticket: Ticket) {
        self.reply(ticket, Err(Failure::Full(Limit::WaitingTime)));
    }

    /// Counts a write until its reply. False if its window is full.
    #[inline]
    pub(crate) fn admit_write(
        &mut self,
        ticket: Ticket,
        shard: &Arc<ShardId>,
        bytes: usize,
    ) -> bool {
        if self.writes.admission.try_pass(bytes) {
            return true;
        }
        if self.writes.admission.needs_path(shard) {
            self.writes.admission.set_path(shard, self.path_of(shard));
        }
        // A write to a shard that has moved goes on, to be refused at once.
        let is_admitted = self.writes.admission.has_room(shard) || !self.is_leader(shard);
        if is_admitted {
            self.count_write(ticket, shard, bytes);
        }
        is_admitted
    }

    /// Counts a write for which there is room.
    pub(crate) fn count_write(&mut self, ticket: Ticket, shard: &Arc<ShardId>, bytes: usize) {
        let permit = self.writes.admission.admit(shard, bytes, self.mono);
        self.writes.permits.insert(ticket, permit);
    }

    /// How long an admitted write to the shard should take at its leader. Followers write only after the leader.
    pub(crate) fn write_goal_of(&self, shard: &ShardId) -> Duration {
        let steps = if self.is_quorum(shard) { 2 } else { 1 };
        self.settings.write_goal() * steps
    }

    fn path_of(&self, shard: &ShardId) -> Path {
        let mut path = Path {
            tenant: self.tenant(&shard.tenant),
            brokers: Vec::new(),
            goal: self.write_goal_of(shard),
            first_windows: 1,
        };
        if let Some(route) = self.routes.shard(shard).filter(|_| self.is_quorum(shard)) {
            for node in route.replicas.iter() {
                path.brokers
                    .push(self.node_ids[usize::from(node.0)].clone());
            }
            path.brokers.sort();
        }
        path
    }

    /// Queues or refuses a write that was not admitted, or whose shard has writes that wait.
    pub(crate) fn defer_write(&mut self, ticket: Ticket, mut request: Request) {
        let since = self.start_waiting(&mut request);
        let shard = Arc::clone(&request.shard);
        let cap = self.cap(self.storage.max_queued_bytes());
        if self.writes.admission.is_full(&shard, cap, self.mono) {
            return self.reply(ticket, Err(Failure::Overloaded));
        }
        self.host.observe(Decision::Deferred { is_write: true });
        let bytes = request.work.held_bytes();
        self.writes
            .admission
            .push(shard, (ticket, request), bytes, since);
        self.arm_expiry();
    }

    /// Puts an admitted write back at the head of its shard's queue, and pauses that queue.
    #[cold]
    pub(crate) fn pause_writes(&mut self, ticket: Ticket, request: Request) {
        let shard = Arc::clone(&request.shard);
        self.writes.on_reply(ticket, false, self.mono);
        let later = self.writes.admission.take(&shard);
        self.writes.admission.set_path(&shard, self.path_of(&shard));
        for (ticket, request) in [(ticket, request)].into_iter().chain(later) {
            self.defer_write(ticket, request);
        }
        self.writes.admission.pause(&shard);
    }

    /// The next write that has waited and for which there is room and time now.
    pub(crate) fn poll_waiting_write(&mut self) -> Option<(Ticket, Request)> {
        if self.writes.admission.waiting() == 0 {
            return None;
        }
        let mut admission = std::mem::replace(&mut self.writes.admission, Admission::new(0));
        let next = admission.pop_ready(|tenant| self.start_serving(tenant));
        self.writes.admission = admission;
        next
    }

    pub(crate) fn expire_writes(&mut self) {
        for (ticket, _) in self
            .writes
            .admission
            .take_overdue(self.max_wait(), self.mono)
        {
            self.refuse_overdue(ticket);
        }
        if self.writes.alarm.take_due(self.mono) {
            self.arm_expiry();
        }
    }

    fn arm_expiry(&mut self) {
        let due = (self.writes.admission.waiting() > 0).then(|| self.mono + EXPIRY_PERIOD);
        self.timers
            .arm(&mut self.writes.alarm, due, || Timer::WaitingWrites);
    }
}
