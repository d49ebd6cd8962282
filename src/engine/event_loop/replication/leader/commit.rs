//! The steps of every write by a leader: check, append, completion, acknowledgement once committed.
//! And what readers may see.
//!
//! Invariants:
//! * INV-3, INV-6: nothing is appended unless this broker leads the shard, and has opened it, at
//!   exactly the generation the request was admitted at.
//! * INV-7: a write to a `Quorum` shard is acknowledged only once the commit offset has passed it;
//!   the outcome of a write that was in flight when leadership was lost is unknown.
//! * I64: on etcd, whatever the consistency, neither a conditional write or commit nor a read that saw
//!   one is answered before every replica that may be promoted holds it.

use std::ops::{Deref, DerefMut, Range};
use std::sync::Arc;

use felix_uring_catalog::etcd::shard::min_in_sync;
use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::leader::{
    HeldBackBy, OpeningPhase, QuorumWaits, Readable, ShownCommit,
};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::{AppendError, CommitError, Completion, LogRef};

use super::shard_state::state_of;
use super::{Leader, LedShard};
use crate::event_loop::context::{Context, Failure, Response, StreamReply, Ticket, Writer};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::CoreMetrics;

/// A shard's queues of replies: one for each of its logs, and these two for I64. Plain writes to a `leader`
/// shard never wait behind them.
pub(super) const QUEUES: usize = 5;
const CONDITIONAL_WRITES: usize = 3;
const CONDITIONAL_READS: usize = 4;

/// The context as the parts above replication get it: with the leader's rules for their logs.
pub(crate) struct Leading<'a, H: Host> {
    cx: &'a mut Context<H>,
    leader: &'a mut Leader,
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
    pub(crate) fn check_leads(
        &self,
        shard: &ShardId,
        generation: Generation,
    ) -> Result<(), Failure> {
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
    pub(crate) fn open_generation(&self, shard: &ShardId) -> Option<Generation> {
        let route = self.routes.shard(shard)?;
        (route.is_local && self.leader.is_open(route)).then_some(route.generation)
    }

    /// A number that changes whenever a replicated shard opens.
    pub(crate) fn openings(&self) -> u64 {
        self.leader.openings
    }

    /// Queues records at a generation that one of the two calls above has confirmed.
    pub(crate) fn append<'a>(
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
    pub(crate) fn check_settled(&self, log: LogRef) -> Result<(), Failure> {
        match self.leader.lost.contains(log) {
            true => Err(Failure::NotReady),
            false => Ok(()),
        }
    }

    /// An offset from which on this process has appended all records itself. Asked again, it is the tail.
    pub(crate) fn take_inherited_end(&mut self, log: LogRef, generation: Generation) -> u64 {
        let begun = self.leader.begun_at(log, generation);
        let begun = begun.map_or(u64::MAX, |at| std::mem::replace(at, u64::MAX));
        begun.min(self.storage.tail(log))
    }

    /// Whether a follower of the log is known to be unable to store marks.
    pub(crate) fn has_old_follower(&self, log: LogRef) -> bool {
        let led = self.leader.shard_of(log);
        led.and_then(|led| led.machine.as_ref())
            .is_some_and(|it| it.has_old_follower())
    }

    /// Whether a completed append is durable, and in a log that is still led here.
    pub(crate) fn check_stored(&self, done: &Completion) -> Result<(), Failure> {
        match done.result {
            Ok(()) if self.leader.lost.contains(done.log) => Err(Failure::LeadershipLost),
            Ok(()) => Ok(()),
            // Undone by the storage: the next start finds the log without these records.
            Err(CommitError::DiskFull) => Err(Failure::DiskFull),
            Err(CommitError::StorageFailed) => Err(Failure::StorageFailed),
        }
    }

    /// Replies once the log, which is durable here up to `end`, is committed that far.
    pub(crate) fn acknowledge(
        &mut self,
        log: LogRef,
        end: u64,
        ticket: Ticket,
        response: Response,
        is_write: bool,
    ) {
        let is_conditional = matches!(&response, Response::Stream(it) if !matches!(it, StreamReply::Produced { .. }));
        let conditional_end = if is_conditional { end } else { 0 };
        self.acknowledge_conditional(log, end, conditional_end, ticket, response, is_write);
    }

    /// [`Self::acknowledge`] for a reply that rests on the conditional writes below `conditional_end`.
    pub(crate) fn acknowledge_conditional(
        &mut self,
        log: LogRef,
        end: u64,
        conditional_end: u64,
        ticket: Ticket,
        response: Response,
        is_write: bool,
    ) {
        let Self { cx, leader } = self;
        let is_conditional = conditional_end > 0 && cx.is_on_etcd();
        let reply = Uncommitted {
            ticket,
            response,
            is_write,
        };
        let id = leader.by_log.get(&log).map(|(id, _)| *id);
        let Some((id, led)) = id.and_then(|id| Some((id, leader.shards.get_mut(id)?))) else {
            // A shard this broker has refused to lead since has no commit offset to wait for.
            let needs_others = |it: &Arc<ShardId>| {
                cx.is_quorum(it) || (is_conditional && leader.refused.contains_key(it))
            };
            if !leader.refused.is_empty() && cx.shard_of(log).is_some_and(needs_others) {
                return reply.fail(cx, Failure::LeadershipLost, Failure::NotReady);
            }
            return cx.reply(ticket, Ok(reply.response));
        };
        if led.is_in(OpeningPhase::Fenced) && !led.awaits_catalog(cx) {
            // Another leader may have written since: even a read would be stale.
            return reply.fail(cx, Failure::LeadershipLost, Failure::NotReady);
        }
        let at = led.logs.iter().position(|it| it.1 == log).unwrap_or(0);
        let must_wait = match (cx.is_on_etcd(), is_write) {
            (false, _) => {
                led.assignment.is_quorum && (at == 0 || led.logs[at].0 == ReplicaLog::Counters)
            }
            // Without the lease, a `leader` write too is safe once it is committed.
            (true, true) => led.assignment.is_quorum || !led.has_lease(cx.lease_time()),
            (true, false) if led.has_lease(cx.exact_lease_time()) => led.assignment.is_quorum,
            (true, false) => return cx.reply(ticket, Err(Failure::NotReady)),
        };
        let (queue, end, must_wait) = match (is_conditional, is_write) {
            (true, true) => (CONDITIONAL_WRITES, end, true),
            (true, false) if !must_wait => (CONDITIONAL_READS, conditional_end, true),
            _ => (at, end, must_wait),
        };
        if !must_wait || led.has_reached(queue, end) {
            return cx.reply(ticket, Ok(reply.response));
        }
        let deadline = cx.mono + cx.settings.quorum_timeout;
        led.waits[queue].push(end, deadline, reply);
        led.wake_at(cx, id, Some(deadline));
    }

    /// The shards that are handed over in this turn if nothing more is written to them.
    pub(crate) fn handing_over(&self) -> impl Iterator<Item = &Arc<ShardId>> {
        let ids = self.leader.draining.iter();
        ids.filter_map(|id| Some(&self.leader.shards.get(*id)?.shard))
    }

    pub(crate) fn readable(&self, log: LogRef) -> Readable {
        self.leader.readable(self.cx, log)
    }

    /// The generations of a stream that may have begun below records that groups had been given, with their first offsets.
    ///
    /// At `quorum` that takes an accepted loss. Later generations are left out there, because a replica of an earlier
    /// release may list one too early, and finished records would be delivered again.
    pub(crate) fn lossy_generations(&self, log: LogRef) -> Vec<(Generation, u64)> {
        let history = self.storage.state(log).history;
        let starts = history
            .iter()
            .map(|entry| (Generation(entry.generation), entry.start));
        let Some(led) = self.leader.quorum_shard(log) else {
            return starts.collect();
        };
        let state = state_of(&self.routes, &led.shard);
        let Some(loss) = state.and_then(|state| state.accepted_loss) else {
            return Vec::new();
        };
        // If the generation of the loss wrote nothing, only the next one shows where it began.
        let before_loss = history.partition_point(|entry| entry.generation < loss.0);
        starts
            .take(before_loss + 1)
            .map(|(generation, start)| (generation.min(loss), start))
            .collect()
    }

    /// Whether the log can have no commit offset until something is written under this generation.
    pub(crate) fn lacks_own_record(&self, log: LogRef) -> bool {
        let led = self.leader.quorum_shard(log).filter(|_| !self.is_on_etcd());
        let machine = led.and_then(|led| led.machine.as_ref());
        machine.is_some_and(|machine| machine.floor() == self.storage.tail(log))
    }

    /// How far writes to a group's log may have been acknowledged.
    pub(crate) fn acknowledged_end(&self, log: LogRef) -> u64 {
        let needs_majority = |led: &&LedShard| self.is_on_etcd() && led.assignment.is_quorum;
        let Some(led) = self.leader.shard_of(log).filter(needs_majority) else {
            return self.storage.durable_tail(log);
        };
        let at = led.logs.iter().position(|(_, held)| *held == log);
        let machine = led.machine.as_ref().zip(at);
        let committed = machine.and_then(|(machine, at)| machine.commit_offset_of(at));
        committed.unwrap_or(0)
    }

    /// Whether a follower is known to lack one of the records from `offset` on that this broker shows.
    pub(crate) fn follower_lacks(&self, log: LogRef, offset: u64) -> bool {
        let led = self.leader.shard_of(log);
        let machine = led.and_then(|led| led.machine.as_ref());
        let offset = offset.max(self.oldest(log));
        machine.is_some_and(|machine| machine.latest_start_above(offset).is_some())
    }

    /// A follower of whose log this broker does not know where it begins.
    pub(crate) fn unheard_follower(&self, log: LogRef) -> Option<NodeId> {
        let machine = self.leader.shard_of(log)?.machine.as_ref()?;
        machine.unheard_follower().cloned()
    }

    /// How far whoever may lead next is known to hold a log; without followers, its durable tail.
    pub(crate) fn replicated_end(&self, log: LogRef) -> u64 {
        let Some(&(id, kind)) = self.leader.by_log.get(&log) else {
            return self.storage.durable_tail(log);
        };
        let led = self.leader.shards.get(id);
        let machine = led.and_then(|led| led.machine.as_ref());
        machine.map_or(0, |machine| machine.replicated_offset(kind))
    }
}

impl LedShard {
    fn needs_quorum(&self, log: LogRef) -> bool {
        self.assignment.is_quorum && log == self.main_log()
    }

    fn has_lease(&self, now: MonoTime) -> bool {
        self.machine.as_ref().is_some_and(|it| it.has_lease(now))
    }

    /// How far the replies of a queue may go: by this generation, not by what an earlier one has shown.
    fn reached(&mut self, queue: usize) -> Option<u64> {
        let machine = self.machine.as_mut()?;
        match queue {
            CONDITIONAL_WRITES if !machine.may_go_on_alone() => machine.commit_offset_of(0),
            CONDITIONAL_WRITES | CONDITIONAL_READS => Some(machine.promise()),
            at => machine.commit_offset_of(at),
        }
    }

    fn has_reached(&mut self, queue: usize, end: u64) -> bool {
        self.reached(queue).is_some_and(|reached| reached >= end)
    }

    /// Releases the replies that no event announces: those of companion logs, and `leader` writes that wait for the lease.
    pub(super) fn review_waits<H: Host>(&mut self, cx: &mut Context<H>) {
        for queue in 0..QUEUES {
            if self.waits[queue].is_empty() {
                continue;
            }
            let is_plain = queue < CONDITIONAL_WRITES && !self.assignment.is_quorum;
            let is_free = is_plain && self.has_lease(cx.lease_time());
            if let Some(end) = is_free.then_some(u64::MAX).or_else(|| self.reached(queue)) {
                self.release_queue(cx, queue, end);
            }
        }
    }

    /// The shard's log at that index is committed up to `commit`.
    pub(super) fn release_waits<H: Host>(&mut self, cx: &mut Context<H>, at: usize, commit: u64) {
        self.release_queue(cx, at, commit);
        if at == 0 {
            self.release_queue(cx, CONDITIONAL_WRITES, commit);
            self.release_queue(cx, CONDITIONAL_READS, commit);
        }
    }

    #[inline]
    fn release_queue<H: Host>(&mut self, cx: &mut Context<H>, queue: usize, end: u64) {
        while let Some(reply) = self.waits[queue].pop_released(end) {
            cx.reply(reply.ticket, Ok(reply.response));
        }
    }

    pub(super) fn expire_waits<H: Host>(&mut self, cx: &mut Context<H>) {
        while let Some(reply) = self.waits.iter_mut().find_map(|it| it.pop_expired(cx.mono)) {
            cx.metrics.quorum_timeouts.inc();
            reply.fail(cx, Failure::QuorumTimeout, Failure::NotReady);
        }
    }

    pub(super) fn fail_waits<H: Host>(&mut self, cx: &mut Context<H>) {
        while let Some(reply) = self.waits.iter_mut().find_map(QuorumWaits::pop_any) {
            cx.metrics.quorum_leadership_lost.inc();
            reply.fail(cx, Failure::LeadershipLost, Failure::Moved);
        }
    }
}

impl Leader {
    pub(crate) fn with<'a, H: Host>(&'a mut self, cx: &'a mut Context<H>) -> Leading<'a, H> {
        Leading { cx, leader: self }
    }

    /// For a stop: answers the requests of the shards that have too few followers left for a majority, as their
    /// timeouts would.
    pub(crate) fn end_waits_without_majority<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        is_connected: impl Fn(&NodeId) -> bool,
    ) {
        for id in self.shards.tokens() {
            let Some(led) = self.shards.get_mut(id) else {
                continue;
            };
            let followers = &led.assignment.followers;
            let joining = state_of(&cx.routes, &led.shard).map_or(&[][..], |state| &state.joining);
            let counted = followers.iter().filter(|node| !joining.contains(node));
            let needed = min_in_sync(1 + counted.clone().count());
            let left =
                counted.filter(|node| is_connected(node) && !self.unreachable.contains(*node));
            if left.count() >= needed {
                continue;
            }
            while let Some(reply) = led.waits.iter_mut().find_map(QuorumWaits::pop_any) {
                cx.metrics.quorum_timeouts.inc();
                reply.fail(cx, Failure::QuorumTimeout, Failure::NotReady);
            }
            for queue in &mut led.held {
                self.held.refuse(cx, queue);
            }
        }
    }

    /// What readers of a log may see.
    pub(crate) fn readable<H: Host>(&self, cx: &Context<H>, log: LogRef) -> Readable {
        let is_quorum = || cx.shard_of(log).is_some_and(|shard| cx.is_quorum(shard));
        let held_back = match self.quorum_shard(log) {
            Some(led) => HeldBackBy::Commit(led.shown),
            // A replica this broker may not lead with has no commit offset.
            None if self.has_quorum_shards && is_quorum() => {
                HeldBackBy::Commit(ShownCommit::default())
            }
            None => HeldBackBy::Durability,
        };
        Readable::of(held_back, cx.storage.durable_tail(log))
    }

    fn quorum_shard(&self, log: LogRef) -> Option<&LedShard> {
        self.shard_of(log).filter(|led| led.needs_quorum(log))
    }

    fn shard_of(&self, log: LogRef) -> Option<&LedShard> {
        self.shards.get(self.by_log.get(&log)?.0)
    }
}

pub(crate) fn refusal(metrics: &CoreMetrics, error: &AppendError) -> Failure {
    match error {
        AppendError::Overloaded => Failure::Overloaded,
        AppendError::DiskFull => Failure::DiskFull,
        AppendError::Failed | AppendError::Damaged => Failure::LogFailed,
        AppendError::TooLarge { .. } => Failure::TooLarge,
        AppendError::OutOfRange | AppendError::StaleGeneration { .. } => {
            internal_fault(
                metrics,
                format_args!("the storage has refused a leader's append: {error}"),
            );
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
