//! The steps of every write by a leader: check, append, completion, acknowledgement once committed.
//! And what readers may see.
//!
//! Invariants:
//! * INV-3, INV-6: nothing is appended unless this broker leads the shard, and has opened it, at
//!   exactly the generation the request was admitted at.
//! * INV-7: a write to a `Quorum` shard is acknowledged only once the commit offset has passed it;
//!   the outcome of a write that was in flight when leadership was lost is unknown.

use std::ops::{Deref, DerefMut, Range};

use storage_uring::{AppendError, CommitError, Completion, LogRef};

use super::{Leader, LedShard};
use crate::driver::core::context::{Context, Failure, Response, Ticket, Writer};
use crate::driver::core::host::{Host, Storage};
use crate::ids::{Generation, ShardId};
use crate::metrics::CoreMetrics;
use crate::proto::replication::leader::{
    HeldBackBy, OpeningPhase, QuorumWaits, Readable, ShownMark,
};
use crate::proto::MonoTime;

/// The context as the parts above replication get it: with the leader's rules for their logs.
pub(crate) struct Leading<'a, H: Host> {
    cx: &'a mut Context<H>,
    leader: &'a mut Leader<H>,
}

/// A reply that waits for the commit offset.
pub(super) struct Uncommitted {
    ticket: Ticket,
    response: Response,
    is_write: bool,
}

impl Uncommitted {
    /// A write may still be committed. A read changed nothing and may be repeated.
    fn fail(self, cx: &mut Context<impl Host>, write: Failure, read: Failure) {
        cx.reply(self.ticket, Err(if self.is_write { write } else { read }));
    }
}

impl<H: Host> Leading<'_, H> {
    pub fn check_leads(&self, shard: &ShardId, generation: Generation) -> Result<(), Failure> {
        if self.leader.takes_writes(shard, generation) {
            return Ok(());
        }
        let route = self.routes.shard(shard);
        match route.filter(|route| route.is_local && route.generation == generation) {
            Some(route) if self.leader.is_open(route) => Ok(()),
            Some(_) => Err(Failure::NotReady),
            None => Err(Failure::Moved),
        }
    }

    /// The generation at which the shard takes writes here, if it does.
    pub fn open_generation(&self, shard: &ShardId) -> Option<Generation> {
        let route = self.routes.shard(shard)?;
        (route.is_local && self.leader.is_open(route)).then_some(route.generation)
    }

    /// Queues records at a generation that one of the two calls above has confirmed.
    pub fn append<'a>(
        &mut self,
        log: LogRef,
        generation: Generation,
        records: impl ExactSizeIterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
        writer: Writer,
    ) -> Result<Range<u64>, Failure> {
        self.check_settled(log)?;
        self.leader.begin(self.cx, log, generation)?;
        let queued = self.cx.write(log, generation, records, labels, writer);
        queued.map_err(|error| refusal(&self.metrics, &error))
    }

    /// A shard that was regained waits for its earlier writes: with new ones it would never settle.
    pub fn check_settled(&self, log: LogRef) -> Result<(), Failure> {
        match self.leader.lost.contains(log) {
            true => Err(Failure::NotReady),
            false => Ok(()),
        }
    }

    /// An offset from which on this process has appended all records itself. Asked again, it is the tail.
    pub fn take_inherited_end(&mut self, log: LogRef, generation: Generation) -> u64 {
        let begun = self.leader.begun_at(log, generation);
        let begun = begun.map_or(u64::MAX, |at| std::mem::replace(at, u64::MAX));
        begun.min(self.storage.tail(log))
    }

    /// Whether a follower of the log is known to be unable to store marks.
    pub fn has_old_follower(&self, log: LogRef) -> bool {
        let led = self
            .leader
            .by_log
            .get(&log)
            .and_then(|(id, _)| self.leader.shards.get(*id));
        led.and_then(|led| led.machine.as_ref())
            .is_some_and(|it| it.has_old_follower())
    }

    /// Whether a completed append is durable, and in a log that is still led here.
    pub fn check_stored(&self, done: &Completion) -> Result<(), Failure> {
        match done.result {
            Ok(()) if self.leader.lost.contains(done.log) => Err(Failure::LeadershipLost),
            Ok(()) => Ok(()),
            // Undone by the storage: the next start finds the log without these records.
            Err(CommitError::DiskFull) => Err(Failure::DiskFull),
            Err(CommitError::StorageFailed) => Err(Failure::StorageFailed),
        }
    }

    /// Replies once the log, which is durable here up to `end`, is committed that far.
    pub fn acknowledge(
        &mut self,
        log: LogRef,
        end: u64,
        ticket: Ticket,
        response: Response,
        is_write: bool,
    ) {
        let Self { cx, leader } = self;
        let reply = Uncommitted {
            ticket,
            response,
            is_write,
        };
        let id = leader.by_log.get(&log).map(|(id, _)| *id);
        let Some((id, led)) = id.and_then(|id| Some((id, leader.shards.get_mut(id)?))) else {
            // A shard this broker has refused to lead since has no commit offset to wait for.
            if !leader.refused.is_empty() && cx.shard_of(log).is_some_and(|it| cx.is_quorum(it)) {
                return reply.fail(cx, Failure::LeadershipLost, Failure::NotReady);
            }
            return cx.reply(ticket, Ok(reply.response));
        };
        if led.is_in(OpeningPhase::Fenced) && !led.awaits_catalog(cx) {
            // Another leader may have written since: even a read would be stale.
            return reply.fail(cx, Failure::LeadershipLost, Failure::NotReady);
        }
        let (at, machine) = (
            led.logs.iter().position(|it| it.1 == log).unwrap_or(0),
            led.machine.as_ref(),
        );
        let must_wait = match (cx.is_on_etcd(), is_write) {
            (false, _) => led.needs_quorum(log),
            // Without the lease, a `leader` write too is safe once it is committed.
            (true, true) => led.assignment.is_quorum || !led.has_lease(cx.lease_time()),
            (true, false) if led.has_lease(cx.exact_lease_time()) => led.assignment.is_quorum,
            (true, false) => return cx.reply(ticket, Err(Failure::NotReady)),
        };
        // The commit offset of this generation, not what an earlier one has shown.
        let commit = machine.and_then(|machine| machine.commit_offset(at));
        if !must_wait || commit.is_some_and(|commit| commit >= end) {
            return cx.reply(ticket, Ok(reply.response));
        }
        let deadline = cx.mono + cx.settings.quorum_timeout;
        led.waits[at].push(end, deadline, reply);
        led.arm_timer(cx, id);
    }

    pub fn readable(&self, log: LogRef) -> Readable {
        self.leader.readable(self.cx, log)
    }

    pub fn needs_quorum(&self, log: LogRef) -> bool {
        self.leader.quorum_shard(log).is_some()
    }

    /// Whether the log can have no commit offset until something is written under this generation.
    pub fn lacks_own_record(&self, log: LogRef) -> bool {
        let led = self.leader.quorum_shard(log).filter(|_| !self.is_on_etcd());
        let machine = led.and_then(|led| led.machine.as_ref());
        machine.is_some_and(|machine| machine.floor() == self.storage.tail(log))
    }

    /// How far whoever may lead next is known to hold a log; without followers, its durable tail.
    pub fn replicated_end(&self, log: LogRef) -> u64 {
        let Some(&(id, kind)) = self.leader.by_log.get(&log) else {
            return self.storage.durable_tail(log);
        };
        let led = self.leader.shards.get(id);
        let machine = led.and_then(|led| led.machine.as_ref());
        machine.map_or(0, |machine| machine.held_by_heirs(kind))
    }
}

impl<H: Host> LedShard<H> {
    fn needs_quorum(&self, log: LogRef) -> bool {
        self.assignment.is_quorum && log == self.main_log()
    }

    fn has_lease(&self, now: MonoTime) -> bool {
        self.machine.as_ref().is_some_and(|it| it.has_lease(now))
    }

    /// On etcd every log has a commit offset, and `leader` writes may wait for the lease.
    pub(super) fn review_waits(&mut self, cx: &mut Context<H>) {
        for at in 0..self.logs.len() {
            if self.waits[at].is_empty() {
                continue;
            }
            let is_free = !self.assignment.is_quorum && self.has_lease(cx.lease_time());
            let commit = self.machine.as_ref().and_then(|it| it.commit_offset(at));
            if let Some(end) = is_free.then_some(u64::MAX).or(commit) {
                self.release_waits(cx, at, end);
            }
        }
    }

    pub(super) fn release_waits(&mut self, cx: &mut Context<H>, at: usize, commit: u64) {
        while let Some(reply) = self.waits[at].pop_released(commit) {
            cx.reply(reply.ticket, Ok(reply.response));
        }
    }

    pub(super) fn expire_waits(&mut self, cx: &mut Context<H>) {
        while let Some(reply) = self.waits.iter_mut().find_map(|it| it.pop_expired(cx.mono)) {
            cx.metrics.quorum_timeouts.inc();
            reply.fail(cx, Failure::QuorumTimeout, Failure::NotReady);
        }
    }

    pub(super) fn fail_waits(&mut self, cx: &mut Context<H>) {
        while let Some(reply) = self.waits.iter_mut().find_map(QuorumWaits::pop_any) {
            cx.metrics.quorum_leadership_lost.inc();
            reply.fail(cx, Failure::LeadershipLost, Failure::Moved);
        }
    }
}

impl<H: Host> Leader<H> {
    pub fn with<'a>(&'a mut self, cx: &'a mut Context<H>) -> Leading<'a, H> {
        Leading { cx, leader: self }
    }

    /// What readers of a log may see.
    pub fn readable(&self, cx: &Context<H>, log: LogRef) -> Readable {
        let is_quorum = || cx.shard_of(log).is_some_and(|shard| cx.is_quorum(shard));
        let held_back = match self.quorum_shard(log) {
            Some(led) => HeldBackBy::Mark(led.shown),
            // A replica this broker may not lead with has no commit offset.
            None if self.has_quorum_shards && is_quorum() => HeldBackBy::Mark(ShownMark::default()),
            None => HeldBackBy::Durability,
        };
        Readable::of(held_back, cx.storage.durable_tail(log))
    }

    fn quorum_shard(&self, log: LogRef) -> Option<&LedShard<H>> {
        let (id, _) = self.by_log.get(&log)?;
        self.shards.get(*id).filter(|led| led.needs_quorum(log))
    }
}

pub(super) fn refusal(metrics: &CoreMetrics, error: &AppendError) -> Failure {
    match error {
        AppendError::Overloaded => Failure::Overloaded,
        AppendError::DiskFull => Failure::DiskFull,
        AppendError::Failed | AppendError::Damaged => Failure::LogFailed,
        AppendError::TooLarge { .. } => Failure::TooLarge,
        AppendError::OutOfRange | AppendError::StaleGeneration { .. } => {
            metrics.internal_faults.inc();
            Failure::LogFailed
        }
    }
}

impl<H: Host> Deref for Leading<'_, H> {
    type Target = Context<H>;

    fn deref(&self) -> &Context<H> {
        self.cx
    }
}

impl<H: Host> DerefMut for Leading<'_, H> {
    fn deref_mut(&mut self) -> &mut Context<H> {
        self.cx
    }
}
