//! The log start offsets of a stream's followers. The leader tells them how far they may trim. It rebuilds a follower
//! that has trimmed records that retention must keep, or whose group positions lie past dead letters that it lacks.

use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{ShardLeader, ShippedLog};
use crate::MonoTime;
use crate::replication::leader::answers::{Context, Effects};
use crate::replication::leader::cursor::{Cursor, Want};
use crate::replication::leader::halt::HaltReason;

impl ShippedLog {
    /// The request that lets a follower trim to the leader's base. It is due once the follower holds the copy records
    /// that replace the trimmed ones.
    pub(super) fn want_release(&self, cursor: &Cursor, committed: Option<u64>) -> Option<Want> {
        let exchange = &cursor.exchange;
        let known = cursor.told_base.max(exchange.status()?.base);
        let owed = exchange.owed_base.filter(|(base, _)| known < *base);
        let (base, needed) = owed.unwrap_or((self.base, self.restated));
        let is_owed = self.log == ReplicaLog::Stream
            && known < base
            && cursor.counted() >= Some(needed)
            && committed.is_none_or(|committed| base <= committed);
        let is_free = cursor.pause.is_none() && cursor.fetching.is_none() && !exchange.must_ask;
        (is_owed && is_free && !cursor.must_offer).then_some(Want::Release { base })
    }

    /// The follower's base, if it is above the leader's and above `allowed`.
    fn late_start(&self, cursor: &Cursor, allowed: u64) -> Option<u64> {
        let exchange = &cursor.exchange;
        let start = exchange.status().filter(|_| !exchange.must_ask)?.base;
        let is_late =
            start > self.base.max(allowed).max(exchange.insisted_start) && start <= self.synced;
        (self.log == ReplicaLog::Stream && is_late && cursor.counted().is_some()).then_some(start)
    }
}

impl ShardLeader {
    /// Says that the stream is a work queue whose groups can ask for the records from `start` on, or that it is none. A
    /// follower that lacks such a record is not handed the shard.
    pub fn set_queue_start(&mut self, start: Option<u64>) {
        self.queue_start = start;
    }

    /// A follower's base above the leader's. The driver must decide whether a replica may lack the records below it, and
    /// pass its answer to [`Self::on_start_judged`]. For a work queue the question returns until the follower has all that
    /// the groups can ask for.
    pub fn start_to_judge(&self) -> Option<u64> {
        let main = self.logs.first().filter(|_| self.is_open())?;
        let late = main
            .cursors
            .iter()
            .enumerate()
            .filter_map(|(place, cursor)| {
                let allowed = self.queue_start.unwrap_or(cursor.exchange.allowed_start);
                let start = main.late_start(cursor, allowed)?;
                let is_tolerated =
                    start <= cursor.exchange.tolerated_start && !self.can_spare(place);
                (!is_tolerated || self.queue_start.is_some()).then_some((is_tolerated, start))
            });
        // What a halted or unreachable follower lacks can still be hidden from the groups.
        let of_absent = self
            .queue_start
            .and_then(|start| self.latest_start_above(start));
        late.min().map(|(_, start)| start).or(of_absent)
    }

    /// The highest base that a follower has last reported, if it lies above `offset` and the leader's base.
    pub fn latest_start_above(&self, offset: u64) -> Option<u64> {
        let main = &self.logs[0];
        let statuses = main
            .cursors
            .iter()
            .filter_map(|cursor| cursor.exchange.status());
        let starts = statuses.map(|status| status.base);
        starts
            .filter(|start| *start > offset.max(main.base) && *start <= main.synced)
            .max()
    }

    /// A follower that has not answered this leader, which therefore does not know where that log begins.
    pub fn unheard_follower(&self) -> Option<&NodeId> {
        let mut cursors = self.logs[0].cursors.iter();
        let place = cursors.position(|cursor| cursor.exchange.heard.is_none())?;
        self.spec.followers.get(place)
    }

    /// Whether a follower lacks records from `queue_start` on, and has had no verdict yet.
    pub fn has_unjudged_start(&self, queue_start: u64) -> bool {
        let main = &self.logs[0];
        main.cursors.iter().any(|cursor| {
            let judged = queue_start.max(cursor.exchange.tolerated_start);
            main.late_start(cursor, judged).is_some()
        })
    }

    pub(super) fn lacks_kept_records(&self, place: usize) -> bool {
        let main = &self.logs[0];
        let late_start = |start| main.late_start(&main.cursors[place], start);
        self.queue_start.and_then(late_start).is_some()
    }

    /// Takes the driver's decision on whether a replica may lack the records below `start`. If not, followers that start
    /// there are rebuilt.
    pub fn on_start_judged(&mut self, start: u64, is_allowed: bool, now: MonoTime) {
        for place in 0..self.spec.followers.len() {
            let main = &self.logs[0];
            if main.late_start(&main.cursors[place], 0) != Some(start) {
                continue;
            }
            if is_allowed {
                self.logs[0].cursors[place].exchange.allowed_start = start;
            } else if self.can_spare(place) {
                self.halt_for_rebuild(0, place, now);
            } else {
                self.logs[0].cursors[place].exchange.tolerated_start = start;
            }
        }
    }

    /// Rebuilds a follower's group-position log if it holds an earlier leader's positions that this leader lacks, and
    /// the follower's dead-letter log may be truncated to match this leader's. Each log is truncated only when this
    /// leader writes to it, so the positions could outlive the dead letters, and a group would skip those records for
    /// good.
    pub(super) fn on_follower_status(&mut self, place: usize) {
        let reported = |log| {
            let shipped = self.logs.iter().find(|it| it.log == log)?;
            let exchange = &shipped.cursors[place].exchange;
            Some((shipped, exchange.status().filter(|_| !exchange.must_ask)?))
        };
        let (Some((own_letters, letters)), Some((own_positions, positions))) = (
            reported(ReplicaLog::GroupDeadLetters),
            reported(ReplicaLog::GroupCursors),
        ) else {
            return;
        };
        let has_own_positions = positions.generation < Some(self.spec.generation)
            && positions.tail > own_positions.began;
        // If the follower's dead-letter log reports a newer generation than its position log, that generation's leader
        // may already have truncated the dead letters.
        let keeps_letters =
            own_letters.own.contains(&letters) && letters.generation <= positions.generation;
        if has_own_positions && !keeps_letters {
            self.rebuild_positions(place);
        }
    }

    /// A follower has discarded its dead-letter log. If it holds group positions that the leader lacks, they may lie
    /// past discarded dead letters, so its position log is rebuilt too.
    pub(super) fn on_letters_discarded(&mut self, place: usize) {
        let has_own_positions = |it: &ShippedLog| {
            let tail = it.cursors[place].exchange.status().map(|it| it.tail);
            it.log == ReplicaLog::GroupCursors && tail > Some(it.synced)
        };
        if self.logs.iter().any(has_own_positions) {
            self.rebuild_positions(place);
        }
    }

    fn rebuild_positions(&mut self, place: usize) {
        let is_shipped = |it: &ShippedLog| {
            let cursor = &it.cursors[place];
            it.log == ReplicaLog::GroupCursors && cursor.is_shipped_to() && !cursor.holds_slot
        };
        if let Some(at) = self.logs.iter().position(is_shipped) {
            self.halt_for_rebuild(at, place, MonoTime::ZERO);
        }
    }

    fn halt_for_rebuild(&mut self, at: usize, place: usize, now: MonoTime) {
        let mut context = Context {
            log: &self.view(at),
            generation: self.spec.generation,
            limits: &self.spec.limits,
            now,
            random: &mut self.random,
            effects: Effects::default(),
        };
        self.logs[at].cursors[place].halt_for(HaltReason::NeedsBootstrap, &mut context);
        self.note_halt(at, place, HaltReason::NeedsBootstrap);
    }

    /// Whether a majority would still hold the committed records if this follower were rebuilt. If not, its replica is
    /// kept even though it has trimmed more than retention allows.
    fn can_spare(&self, place: usize) -> bool {
        let cursors = &self.logs[0].cursors;
        let position = cursors[place].position;
        let needed = position.min(self.commit_offset.get());
        // `holders` includes this follower, which loses the records, and omits the leader, which keeps them. The two
        // cancel out.
        let holders = cursors.iter().filter(|it| it.counted() >= needed).count();
        let is_empty = cursors[place].exchange.status().map(|it| it.base) == position;
        // Without `quorum` no majority was promised, but a work queue has promised its jobs.
        let needs_no_majority = !self.spec.is_quorum && self.queue_start.is_some();
        needed.is_some()
            && (is_empty || needs_no_majority || holders >= self.commit_offset.majority())
    }
}
