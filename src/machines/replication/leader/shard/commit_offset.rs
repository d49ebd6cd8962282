//! Advances the commit offset when the catalog is not in etcd: it rises to the offset that a majority holds.

use super::{ShardEvent, ShardLeader};
use crate::replication::leader::cursor::Cursor;
use crate::replication::leader::opening::OpeningPhase;

impl ShardLeader {
    /// The offset that a majority holds now, if it is above the commit offset.
    fn candidate(&mut self) -> Option<u64> {
        let main = self.logs.first()?;
        let answered = main.cursors.iter().filter_map(Cursor::counted);
        self.mark.candidate(main.synced, answered)
    }

    pub(super) fn advance_mark(&mut self) {
        let is_leading = self.opening.is_leading();
        if !is_leading || self.in_sync.is_some() {
            return;
        }
        if self.mark.awaits_own_record() && self.is_inheritance_safe() {
            self.mark.admit_inherited();
        }
        if let Some(candidate) = self.candidate() {
            self.release(candidate);
        }
    }

    pub(super) fn release(&mut self, mark: u64) {
        self.release_on(mark, self.mark.majority() - 1);
    }

    /// Raises the commit offset to `mark`, for which a majority needs that many `followers`.
    pub(super) fn release_on(&mut self, mark: u64, followers: usize) {
        if self.opening.phase() != OpeningPhase::Fenced && self.mark.get() < Some(mark) {
            if !self.passes(self.check_commit(mark, followers)) {
                return;
            }
            self.mark.release(mark);
            self.events.push_back(ShardEvent::Marked { mark });
        }
    }

    pub(super) fn after_opening_step(&mut self, before: OpeningPhase) {
        if before != OpeningPhase::Open && self.opening.is_open() {
            self.events.push_back(ShardEvent::Opened);
            self.advance_mark();
            self.advance_counters();
        }
    }
}
