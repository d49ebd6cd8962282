//! The leader of one shard at one generation: opens the shard, ships its logs to the followers and advances
//! the commit offset.

mod commit_offset;
mod counters;
mod discards;
mod in_sync;
mod invariants;
mod matching;
mod next_request;
mod starts;
mod streaming;
mod types;
mod verifying;
mod views;

use std::collections::VecDeque;

use felix_uring_protocol::wire::internal::ReplicaLog;

use super::answers::{Answered, Context, Effects, RebuildStep};
use super::commit_offset::CommitOffset;
use super::cursor::{Cursor, Fetched, NumberedRequest, RequestId, Want};
use super::halt::HaltReason;
use super::opening::{LeadRefusal, LogStart, Opening, OpeningPhase};
use super::verify::{Dispute, OwnLog};
use crate::MonoTime;
use crate::replication::types::{ReplicateBody, is_a_state};
use crate::replication::violation::Violation;
use crate::rewind::Rewind;

pub use discards::Stuck;
pub use in_sync::{FollowerFacts, InSyncSpec, takeover_wait};
pub use types::{FollowerIdx, HaltedReplica, RebuildSlots, ShardEvent, ShardSpec};

struct ShippedLog {
    log: ReplicaLog,
    base: u64,
    synced: u64,
    /// The log's tail when its base last rose. Before a trim, the values that are still needed are appended again, and
    /// those copies all lie below this offset.
    restated: u64,
    /// The offset at which this generation begins in the log.
    began: u64,
    /// The generation history as followers are sent it.
    generations: Vec<(u64, u64)>,
    own: OwnLog,
    /// Until when all its records count as readable; `None` if the driver does not check that.
    readable_until: Option<MonoTime>,
    /// Each follower's progress in this log, in the order of `ShardSpec::followers`.
    cursors: Vec<Cursor>,
}

/// The state of one shard that this broker leads, at one generation. The first log is the main log. The others are its
/// companion logs; a follower's lag in them does not hold back the main log's commit offset.
pub struct ShardLeader {
    spec: ShardSpec,
    logs: streaming::Logs,
    opening: Opening,
    commit_offset: CommitOffset,
    /// The offset at which this generation begins in the main log.
    floor: u64,
    committed: u64,
    verifying: Option<verifying::Verifying>,
    dispute: Option<Dispute>,
    violation: Option<Violation>,
    /// With etcd: the in-sync replicas, which decide the commit offset. `None` with a catalog file.
    in_sync: Option<Box<in_sync::InSync>>,
    /// With a catalog file, for a `quorum` cache: the commit offset of its counters.
    counter_quorum: Option<Box<counters::CounterQuorum>>,
    /// For a work queue: the first record that its groups can ask for.
    queue_start: Option<u64>,
    random: u64,
    events: VecDeque<ShardEvent>,
}

impl ShardLeader {
    /// Starts leading. `logs` is the on-disk state of the shard's logs: the main log first, then the
    /// companion logs in shipping order. Fails if a log has accepted a newer generation, or had another
    /// leader at this one.
    ///
    /// The logs may be incomplete, so the leader first requests its followers' statuses, and stays closed while they show
    /// that it lacks committed records.
    pub fn begin(spec: ShardSpec, logs: &[LogStart]) -> Result<Self, LeadRefusal> {
        let mut shipped = Vec::with_capacity(logs.len());
        let mut events = VecDeque::new();
        let mut floor = 0;
        let mut run_start = 0;
        for (at, start) in logs.iter().enumerate() {
            let own = start.may_lead(&spec.me, spec.generation)?;
            if at == 0 {
                (floor, run_start) = (own.generation_start, own.run_start);
            }
            // The offset from which a follower's records are compared with the leader's. For a companion log it is the
            // base, because other implementations of the protocol keep no generation history for such logs.
            let from = match at {
                0 => own.generation_start.saturating_sub(1).max(start.state.base),
                _ => start.state.base,
            };
            if !own.is_recorded || start.state.accepted < spec.generation {
                events.push_back(ShardEvent::Record { log: start.log });
            }
            let cursor = |_| {
                let mut cursor = Cursor::new(from);
                cursor.shipped = start.state.durable_tail;
                cursor
            };
            shipped.push(ShippedLog {
                log: start.log,
                base: start.state.base,
                synced: start.state.durable_tail,
                readable_until: None,
                restated: start.state.durable_tail,
                began: own.generation_start,
                generations: matching::generations(
                    &start.state.history,
                    spec.generation,
                    own.generation_start,
                ),
                own: OwnLog::of(&start.state, &spec.me),
                cursors: spec.followers.iter().map(cursor).collect(),
            });
        }
        let followers = spec.followers.len();
        let mut leader = Self {
            opening: Opening::new(followers, events.len()),
            commit_offset: CommitOffset::new(followers + 1, run_start),
            floor,
            // Count the base as committed, since only committed records are trimmed. Otherwise a follower's bootstrap
            // would wait for the commit offset to reach the base, and the commit offset would wait for that follower.
            committed: logs
                .first()
                .map_or(0, |log| log.state.commit.max(log.state.base)),
            in_sync: None,
            counter_quorum: None,
            queue_start: None,
            verifying: None,
            dispute: None,
            violation: None,
            random: spec.seed,
            logs: streaming::Logs::new(shipped),
            events,
            spec,
        };
        if followers > 0 {
            leader.start_verifying(logs);
        }
        leader.after_opening_step(OpeningPhase::Recording);
        Ok(leader)
    }

    /// The next event for the driver. Call until `None` after every input.
    pub fn poll_event(&mut self) -> Option<ShardEvent> {
        self.events.rewind();
        self.events.pop_front()
    }

    /// Completes one [`ShardEvent::Record`]: the generation is durable in that log, or the write failed.
    pub fn on_recorded(&mut self, is_durable: bool) {
        let before = self.opening.phase();
        self.opening.on_recorded(is_durable);
        self.after_opening_step(before);
    }

    /// The synced tail or the base of a log moved.
    pub fn on_log(&mut self, log: ReplicaLog, base: u64, synced: u64) {
        let Some(at) = self.logs.iter().position(|shipped| shipped.log == log) else {
            return;
        };
        let shipped = &mut self.logs[at];
        if base > shipped.base {
            shipped.restated = synced;
            for cursor in &mut shipped.cursors {
                cursor.exchange.owed_base.get_or_insert((base, synced));
            }
        }
        (shipped.base, shipped.synced) = (base, synced);
        if at == 0 {
            self.advance_commit_offset();
            self.note_idle_companions();
        }
        self.advance_counters();
    }

    /// Whether [`Self::next_request`] may have a request for that follower.
    #[inline]
    pub fn wants(&self, follower: FollowerIdx, now: MonoTime) -> bool {
        self.find_want(follower, now).is_some()
    }

    /// The next request for that follower. The driver reads any records that it needs and calls [`Self::on_fetched`],
    /// then sends it and calls [`Self::on_answer`]. All requests to one follower must travel on one ordered stream, in
    /// the order in which they were returned and their records read.
    pub fn next_request(
        &mut self,
        follower: FollowerIdx,
        now: MonoTime,
        slots: &dyn RebuildSlots,
    ) -> Option<(ReplicaLog, NumberedRequest)> {
        let (at, want) = self.find_want(follower, now)?;
        if !self.passes(self.check_request(at, follower, want)) {
            return None;
        }
        if want == Want::Rebuild {
            self.free_slot_for_counters(at, usize::from(follower.0), slots);
        }
        let may_rebuild = want == Want::Rebuild
            && self.can_refill(at, usize::from(follower.0), now)
            && self.may_be_filled(at, follower, now)
            && self.may_discard(at, usize::from(follower.0));
        let view = self.view(at);
        let mut limits = self.spec.limits;
        if let (0, Want::Fetch { from }) = (at, want) {
            let sendable_end = self.sendable_end(usize::from(follower.0));
            let sendable = u32::try_from(sendable_end.saturating_sub(from)).unwrap_or(u32::MAX);
            // The one record with which a comparison begins is sent in any case.
            limits.batch_records = limits.batch_records.min(sendable.max(1));
        }
        let shipped = &mut self.logs[at];
        let log = shipped.log;
        if let (ReplicaLog::GroupCursors, Want::Fetch { from }) = (log, want) {
            // A follower must get a record's dead letter before any group position beyond that record. `find_want`
            // ensured this only for the positions synced so far, so end the batch after those.
            let known = shipped.synced.saturating_sub(from).max(1);
            limits.batch_records = limits
                .batch_records
                .min(known.try_into().unwrap_or(u32::MAX));
        }
        let cursor = &mut shipped.cursors[usize::from(follower.0)];
        cursor.on_time(now);
        if want == Want::Rebuild {
            if !may_rebuild || !slots.try_take() {
                if let Some(halt) = &mut cursor.halt {
                    halt.retry_at = now + limits.slot_poll;
                }
                return None;
            }
            cursor.holds_slot = true;
        }
        if want == Want::Bootstrap && self.in_sync.is_some() {
            // Forget the offset that the follower acknowledged: if retention has emptied its log, the bootstrap may
            // restart that log at a lower offset.
            cursor.position = None;
            // If compaction emptied the leader's log, no record is left to compare with the follower's, so a follower
            // that is merely told to trim could count as in sync while holding deleted values. Send a bootstrap
            // instead: a follower that refuses it is rebuilt.
            cursor.exchange.trim_refused |= view.restated == Some(view.base);
        }
        let asked = cursor.ask(want, &view, &limits)?;
        Some((log, asked))
    }

    /// Adds the commit offset to a batch that is about to be sent, if the follower supports that.
    pub fn with_commit(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        body: ReplicateBody,
    ) -> ReplicateBody {
        let main = self.logs.main_mut().filter(|main| main.log == log);
        let cursor = main.and_then(|main| main.cursors.get_mut(usize::from(follower.0)));
        let commit = cursor
            .zip(body.batch())
            .and_then(|(cursor, (first, _, payloads))| {
                let end = first + payloads.len() as u64;
                cursor.exchange.take_commit(self.commit_offset.get()?, end)
            });
        body.with_commit(commit)
    }

    /// Whether the next batch to `follower` is sent with its records' labels and timestamps.
    pub fn takes_marks(&mut self, follower: FollowerIdx, log: ReplicaLog) -> bool {
        let main = self.logs.main_mut().filter(|main| main.log == log);
        let cursor = main.and_then(|main| main.cursors.get_mut(usize::from(follower.0)));
        cursor.is_some_and(|cursor| cursor.exchange.take_marks())
    }

    /// Whether a follower is known to run an older release that cannot store records' labels.
    pub fn has_old_follower(&self) -> bool {
        let mut cursors = self.logs.first().into_iter().flat_map(|main| &main.cursors);
        cursors.any(|cursor| cursor.exchange.lacks_marks())
    }

    /// Reports the result of reading the leader's log for an [`Request::Fetch`](super::Request::Fetch). Returns true if the
    /// records are to be sent now, as request `id`.
    pub fn on_fetched(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        fetched: Fetched,
        now: MonoTime,
    ) -> bool {
        let limits = self.spec.limits;
        let is_superseded = self.opening.phase() == OpeningPhase::Fenced;
        let Some(shipped) = self.logs.find_mut(log) else {
            return false;
        };
        let Some(cursor) = shipped.cursors.get_mut(usize::from(follower.0)) else {
            return false;
        };
        let is_awaited = cursor.awaits(id);
        let is_wanted = cursor.on_fetched(id, fetched, &limits, now, &mut self.random);
        if is_awaited && fetched == Fetched::Trimmed && is_a_state(log) {
            cursor.ask_before_offer();
        }
        is_wanted && !is_superseded
    }

    /// Reports a follower's answer to request `id`, or that none will come.
    pub fn on_answer(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        answer: Answered,
        now: MonoTime,
        slots: &dyn RebuildSlots,
    ) {
        let is_taken = matches!(answer, Answered::Ok { durable } if self.on_batch_stored(follower, log, id, durable, now).is_some());
        if !is_taken {
            self.on_any_answer(follower, log, id, answer, now, slots);
        }
        self.advance_counters();
        if self.violation.is_some() {
            self.give_slots_back(slots);
        }
    }

    #[inline(never)]
    fn on_any_answer(
        &mut self,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: RequestId,
        answer: Answered,
        now: MonoTime,
        slots: &dyn RebuildSlots,
    ) {
        let Some(at) = self.logs.iter().position(|shipped| shipped.log == log) else {
            return;
        };
        let view = self.view(at);
        let limits = self.spec.limits;
        let place = usize::from(follower.0);
        let shipped = &mut self.logs[at];
        let holds_lost_records =
            matches!(&answer, Answered::Status(status) if shipped.holds_lost_records(status));
        let Some(cursor) = shipped.cursors.get_mut(place) else {
            return;
        };
        let mut context = Context {
            log: &view,
            generation: self.spec.generation,
            limits: &limits,
            now,
            random: &mut self.random,
            effects: Effects::default(),
        };
        let had_answered = cursor.position.is_some();
        cursor.on_answer(id, answer, &mut context);
        let is_unplaced = cursor.position.is_none() && context.effects.moved;
        let mut has_shrunk = false;
        if is_unplaced && matches!(answer, Answered::Status(_)) {
            if holds_lost_records {
                context.effects.ahead = None;
                cursor.halt_for(HaltReason::Diverged, &mut context);
            }
            has_shrunk = had_answered;
        }
        let effects = context.effects;
        if has_shrunk {
            self.on_shrunk(place);
        }
        self.place_first_probe(place);
        self.apply_effects(at, follower, effects, slots);
        if at > 0 && matches!(answer, Answered::Status(_)) {
            self.on_follower_status(place);
        }
        self.verify(now);
    }

    fn apply_effects(
        &mut self,
        at: usize,
        follower: FollowerIdx,
        effects: Effects,
        slots: &dyn RebuildSlots,
    ) {
        let place = usize::from(follower.0);
        let log = self.logs[at].log;
        if effects.duplicate || (effects.ahead.is_some() && !self.is_verifying()) {
            return self.close(place, at, effects.ahead, slots);
        }
        if let Some(reason) = effects.halted {
            self.note_halt(at, place, reason);
            self.free_slot_of_waiting(log, place, slots);
        }
        if let Some(cause) = effects.paused {
            self.events.push_back(ShardEvent::Paused {
                follower,
                log,
                cause,
            });
        }
        if let Some(rebuild) = effects.rebuild {
            self.on_rebuild_step(at, follower, rebuild, slots);
            if (rebuild, log) == (RebuildStep::Started, ReplicaLog::GroupDeadLetters) {
                self.on_letters_discarded(place);
            }
        }
        if effects.superseded {
            return self.on_superseded(slots);
        }
        if at == 0 {
            if effects.is_fencing && self.in_sync.is_none() {
                let before = self.opening.phase();
                self.opening.on_fenced_follower(place);
                self.after_opening_step(before);
            }
            if effects.moved {
                self.advance_commit_offset();
            }
        }
    }

    /// Frees the rebuild slot (one of the broker's few concurrent rebuilds) of a follower's group-position log when its
    /// dead-letter log halts. Positions are shipped only after dead letters, whose rebuild may need that slot.
    fn free_slot_of_waiting(&mut self, halted: ReplicaLog, place: usize, slots: &dyn RebuildSlots) {
        if halted != ReplicaLog::GroupDeadLetters {
            return;
        }
        let cursors = self
            .logs
            .iter_mut()
            .find(|shipped| shipped.log == ReplicaLog::GroupCursors);
        let waiting = cursors.and_then(|shipped| shipped.cursors.get_mut(place));
        if waiting.is_some_and(|cursor| cursor.release_slot()) {
            slots.give_back();
        }
    }

    fn on_rebuild_step(
        &mut self,
        at: usize,
        follower: FollowerIdx,
        rebuild: RebuildStep,
        slots: &dyn RebuildSlots,
    ) {
        let shipped = &mut self.logs[at];
        let log = shipped.log;
        let cursor = &mut shipped.cursors[usize::from(follower.0)];
        let is_over = match rebuild {
            RebuildStep::Started => {
                self.events
                    .push_back(ShardEvent::RebuildStarted { follower, log });
                // If the leader's log is empty, the rebuilt replica is caught up at once.
                cursor.position.is_some_and(|at| at >= shipped.synced)
            }
            RebuildStep::Refused => {
                self.events
                    .push_back(ShardEvent::RebuildRefused { follower, log });
                true
            }
            RebuildStep::Completed | RebuildStep::Interrupted => true,
        };
        if is_over && cursor.release_slot() {
            slots.give_back();
            if matches!(rebuild, RebuildStep::Completed | RebuildStep::Started) {
                self.events
                    .push_back(ShardEvent::RebuildCompleted { follower, log });
            }
        }
    }

    /// Stops sending, committing and acknowledging at this generation, as when a newer generation exists (I28).
    pub(crate) fn on_superseded(&mut self, slots: &dyn RebuildSlots) {
        if self.opening.phase() == OpeningPhase::Fenced {
            return;
        }
        self.opening.on_superseded();
        self.give_slots_back(slots);
        self.events.push_back(ShardEvent::Superseded);
    }

    /// Stops leading at this generation, and gives the slots of its unfinished rebuilds back to `slots`.
    pub fn retire(mut self, slots: &dyn RebuildSlots) {
        self.give_slots_back(slots);
    }

    fn note_halt(&mut self, at: usize, place: usize, reason: HaltReason) {
        self.events.push_back(ShardEvent::Halted {
            follower: FollowerIdx(place as u16),
            log: self.logs[at].log,
            reason,
        });
    }

    fn give_slots_back(&mut self, slots: &dyn RebuildSlots) {
        for cursor in self.logs.iter_mut().flat_map(|log| &mut log.cursors) {
            if cursor.release_slot() {
                slots.give_back();
            }
        }
    }

    /// The connection to that follower has been established again.
    pub fn on_peer_up(&mut self, follower: FollowerIdx) {
        let (place, logs) = (usize::from(follower.0), self.logs.iter_mut());
        logs.filter_map(|log| log.cursors.get_mut(place))
            .for_each(Cursor::on_peer_up);
        self.ask_again(place);
        // If reconnecting ended the follower's halt, its offset counts again and may raise the commit offset.
        self.advance_commit_offset();
        self.advance_counters();
    }

    /// The catalog was reloaded, and this shard's assignment is unchanged.
    pub fn on_view(&mut self) {
        for cursor in self.logs.iter_mut().flat_map(|log| &mut log.cursors) {
            cursor.on_view();
            // A reloaded catalog file suggests that an operator repaired something, so request halted replicas'
            // statuses again.
            if self.in_sync.is_none() {
                cursor.look_again();
            }
        }
        self.advance_commit_offset();
        self.advance_counters();
    }

    /// When [`Self::on_time`] is next due; `None` if no timer is running, as on an idle shard.
    #[inline(always)]
    pub fn next_deadline(&self) -> Option<MonoTime> {
        if !self.may_ship() {
            return None;
        }
        let mut next = self
            .verifying
            .as_ref()
            .and_then(|verifying| verifying.until);
        for log in self.logs.active() {
            // No rebuild can start before the shard is open, so its deadline would stay in the past and hide all later
            // deadlines.
            for cursor in log
                .cursors
                .iter()
                .filter(|cursor| self.is_open() || cursor.halt.is_none_or(|halt| halt.is_refusal()))
            {
                next = MonoTime::earliest(next, cursor.next_deadline());
            }
        }
        next
    }

    /// Handles the timers that have expired by `now`, such as retry delays and the wait for followers' statuses.
    pub fn on_time(&mut self, now: MonoTime) {
        let mut has_resumed = false;
        // An idle companion log has no timers.
        for cursor in self
            .logs
            .active_mut()
            .iter_mut()
            .flat_map(|log| &mut log.cursors)
        {
            cursor.on_time(now);
            has_resumed |= cursor.retry_refused(now);
        }
        if has_resumed {
            self.advance_commit_offset();
            self.advance_counters();
        }
        self.verify(now);
    }
}

impl std::fmt::Debug for ShardLeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ShardLeader")
            .field("generation", &self.spec.generation)
            .field("opening", &self.opening.phase())
            .field("mark", &self.commit_offset.get())
            .finish_non_exhaustive()
    }
}
