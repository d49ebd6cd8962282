//! Advances the commit offset when the catalog is not in etcd: it rises to the offset that a majority holds.

use super::{ShardEvent, ShardLeader};
use crate::replication::leader::cursor::Cursor;
use crate::replication::leader::opening::OpeningPhase;

impl ShardLeader {
    /// The offset that a majority holds now, if it is above the commit offset.
    fn candidate(&mut self) -> Option<u64> {
        let main = self.logs.first()?;
        let answered = main.cursors.iter().filter_map(Cursor::counted);
        self.commit_offset.candidate(main.synced, answered)
    }

    pub(super) fn advance_commit_offset(&mut self) {
        let is_leading = self.opening.is_leading();
        if !is_leading || self.in_sync.is_some() {
            return;
        }
        if self.commit_offset.awaits_own_record() && self.is_inheritance_safe() {
            self.commit_offset.admit_inherited();
        }
        if let Some(candidate) = self.candidate() {
            self.release(candidate);
        }
    }

    pub(super) fn release(&mut self, commit_offset: u64) {
        self.release_on(commit_offset, self.commit_offset.majority() - 1);
    }

    /// Raises the commit offset to `commit_offset`, for which a majority needs that many `followers`.
    pub(super) fn release_on(&mut self, commit_offset: u64, followers: usize) {
        if self.opening.phase() != OpeningPhase::Fenced
            && self.commit_offset.get() < Some(commit_offset)
        {
            if !self.passes(self.check_commit(commit_offset, followers)) {
                return;
            }
            self.commit_offset.release(commit_offset);
            self.events
                .push_back(ShardEvent::Committed { commit_offset });
        }
    }

    pub(super) fn after_opening_step(&mut self, before: OpeningPhase) {
        if before != OpeningPhase::Open && self.opening.is_open() {
            self.events.push_back(ShardEvent::Opened);
            self.advance_commit_offset();
            self.advance_counters();
        }
    }
}
