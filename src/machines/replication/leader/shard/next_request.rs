//! Chooses the next request for a follower among the logs of a shard.

use felix_uring_protocol::wire::internal::ReplicaLog;

use super::ShippedLog;
use super::{FollowerIdx, ShardLeader};
use crate::MonoTime;
use crate::replication::leader::cursor::{Cursor, LogView, Want};
use crate::replication::leader::halt::HaltReason;
use crate::replication::leader::opening::OpeningPhase;
use crate::replication::types::is_a_state;

impl ShardLeader {
    pub(super) fn may_ship(&self) -> bool {
        matches!(self.opening(), OpeningPhase::Probing | OpeningPhase::Open)
    }

    pub(super) fn view(&self, at: usize) -> LogView {
        let shipped = &self.logs[at];
        let is_bounded = at == 0 && self.spec.is_quorum;
        LogView {
            base: shipped.base,
            synced: shipped.synced,
            committed: is_bounded
                .then(|| self.committed.max(self.commit_offset.get().unwrap_or(0))),
            // A follower whose base is above this offset may have trimmed records that this leader never had. A leader
            // is chosen for having the most complete main log, so there the bound is this generation's first offset.
            // Its companion logs may lag, so there the bound is its own base.
            heads_end: if at == 0 { shipped.began } else { shipped.base },
            is_probing: !self.opening.is_open(),
            restated: is_a_state(shipped.log).then_some(shipped.restated),
        }
    }

    /// The next request to send to the follower, and the index of the log that it concerns. Earlier logs take priority.
    #[inline(always)]
    pub(super) fn find_want(&self, follower: FollowerIdx, now: MonoTime) -> Option<(usize, Want)> {
        match self.want_of_streaming(follower) {
            Some(Want::Nothing) => None,
            Some(want) => Some((0, want)),
            None => self.search_logs(self.logs.active().len(), follower, now),
        }
    }

    /// The full rule of [`Self::find_want`], applied to the first `count` logs.
    #[inline(never)]
    pub(super) fn search_logs(
        &self,
        count: usize,
        follower: FollowerIdx,
        now: MonoTime,
    ) -> Option<(usize, Want)> {
        if !self.may_ship() {
            return None;
        }
        for at in 0..count {
            let cursor = self.logs[at].cursors.get(usize::from(follower.0))?;
            let mut want = cursor.want(&self.view(at), &self.spec.limits, now);
            if at == 0 && self.is_open() {
                if matches!(want, Want::Nothing | Want::Fetch { .. }) {
                    let release = self.logs[0].want_release(cursor, self.view(0).committed);
                    want = release.unwrap_or(want);
                }
                want = cursor.want_of_open(want, self.floor, self.commit_offset.get().unwrap_or(0));
            }
            if want == Want::Nothing {
                want = self
                    .want_truncation(at, usize::from(follower.0))
                    .unwrap_or(want);
            }
            let may = match want {
                Want::Nothing => false,
                Want::Status { .. } => true,
                Want::Probe { .. } if self.in_sync.is_some() => !self.is_verifying(),
                Want::Fetch { .. } if self.in_sync.is_some() && !self.is_open() => false,
                Want::Bootstrap | Want::Rebuild if self.is_named(follower) => false,
                // Send only status requests while the leader checks that it lacks no committed record. Ship no
                // companion log until the shard is open.
                _ if self.is_verifying() || (at > 0 && !self.is_open()) => false,
                Want::Probe { .. } | Want::Truncation { .. } => true,
                Want::Fetch { from } if at == 0 && self.is_open() && cursor.is_started => {
                    from < self.sendable_end(usize::from(follower.0))
                }
                Want::Fetch { from } if self.would_orphan_positions(at, follower, from) => false,
                Want::Fetch { .. } => {
                    (self.opening.is_open() || cursor.probe_refused || !cursor.is_started)
                        && self.is_in_turn(at, follower)
                }
                Want::Bootstrap | Want::Base | Want::Release { .. } | Want::Rebuild => {
                    self.opening.is_open()
                }
            };
            if may {
                return Some((at, want));
            }
        }
        None
    }

    /// Whether log `at` may be shipped now. Group positions wait until the follower holds every synced dead letter: if
    /// a replica had a position past a record but not that record's dead letter, the group would lose the record. The
    /// leader syncs a dead letter before the position that passes it. Delaying positions costs only redeliveries.
    pub(super) fn is_in_turn(&self, at: usize, follower: FollowerIdx) -> bool {
        if self.logs[at].log != ReplicaLog::GroupCursors {
            return true;
        }
        let Some((synced, letters)) = self.letters_of(follower) else {
            return true;
        };
        letters
            .position()
            .map_or(synced == 0, |held| held >= synced)
    }

    /// Whether the follower's replica of log `at` could be refilled at once if a rebuild discarded it. Group positions
    /// are shipped only after dead letters, so their log must not take a rebuild slot that a lagging or halted
    /// dead-letter log may need. A halted one needs a rebuild before its next append, even if it lacks no record now.
    pub(super) fn may_be_filled(&self, at: usize, follower: FollowerIdx, now: MonoTime) -> bool {
        if self.logs[at].log != ReplicaLog::GroupCursors {
            return true;
        }
        let letters = self.letters_of(follower);
        let is_halted = letters.is_some_and(|(_, letters)| letters.halted().is_some());
        // Dead letters that wait for this very rebuild must not hold it up.
        let letters_wait = (0..self.logs.len()).any(|log| {
            let cursor = &self.logs[log].cursors[usize::from(follower.0)];
            let want = cursor.want(&self.view(log), &self.spec.limits, now);
            cursor.in_flight() == 0
                && matches!(want, Want::Fetch { from } if self.would_orphan_positions(log, follower, from))
        });
        (self.is_in_turn(at, follower) || letters_wait) && !is_halted
    }

    /// Whether records of log `at` from the offset `from` on would replace dead letters of an earlier leader, while the
    /// follower still has group positions that may lie past those. The positions must be discarded first.
    fn would_orphan_positions(&self, at: usize, follower: FollowerIdx, from: u64) -> bool {
        let place = usize::from(follower.0);
        let awaits_rebuild = |shipped: &ShippedLog| {
            shipped.log == ReplicaLog::GroupCursors
                && shipped.cursors[place].halted() == Some(HaltReason::NeedsBootstrap)
        };
        self.logs[at].log == ReplicaLog::GroupDeadLetters
            && from >= self.logs[at].began
            && self.has_surplus(at, place)
            && self.logs.iter().any(awaits_rebuild)
    }

    /// The synced tail of the leader's dead-letter log, and the follower's progress in that log.
    fn letters_of(&self, follower: FollowerIdx) -> Option<(u64, &Cursor)> {
        let mut logs = self.logs.iter();
        let letters = logs.find(|shipped| shipped.log == ReplicaLog::GroupDeadLetters)?;
        let cursor = letters.cursors.get(usize::from(follower.0))?;
        Some((letters.synced, cursor))
    }
}
