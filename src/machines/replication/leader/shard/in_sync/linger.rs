//! Lets new records *linger* before they go to the followers outside the in-sync set, so that those store several with
//! one commit.
//!
//! The machine decides whether records may linger. The driver ends the linger by time and by size, with one timer for
//! all shards of a core, so that their batches share frames.
//!
//! Invariant I97: nothing waits for a record that lingers, and the time for which it does counts against no follower.

use super::super::{FollowerIdx, ShardLeader};
use super::{Follower, InSync};
use crate::MonoTime;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Linger {
    is_allowed: bool,
    /// The main log below this offset is due to every follower.
    due_end: u64,
}

impl InSync {
    /// Whether a steady shard has a follower that nothing waits for. Steadiness rules out planned changes, a choice of
    /// other in-sync replicas, a follower that lags, and requests other than the main log's batches.
    #[inline]
    fn may_linger(&self, now: MonoTime) -> bool {
        let is_needed =
            |follower: &Follower| follower.facts.is_joining || follower.facts.is_always_wanted;
        // On a steady shard the deadline is when an outrun in-sync replica will count as stalled. Its replacement should
        // hold everything by then. So should a follower whose probation ends.
        let may_stall = self
            .deadline
            .is_some_and(|stalls_at| stalls_at <= now + self.spec.patience / 2);
        !may_stall
            && !self.followers.iter().any(is_needed)
            && self.followers.iter().any(|follower| !follower.is_named)
    }
}

impl ShardLeader {
    /// Lets records linger from now on. The driver must call [`Self::end_linger`] within the patience of each.
    pub fn allow_linger(&mut self) {
        if let Some(set) = &mut self.in_sync {
            set.linger.is_allowed = true;
        }
    }

    /// The offset of the main log from which on records linger, if any do.
    #[inline]
    pub fn lingers_from(&self) -> Option<u64> {
        let linger = &self.in_sync.as_deref()?.linger;
        let has_records = linger.is_allowed && linger.due_end < self.logs[0].synced;
        has_records.then_some(linger.due_end)
    }

    /// How many records of the main log the follower lacks only because they linger. While there are any, the driver
    /// sends it nothing, and they are no lag.
    #[inline]
    pub fn lingering(&self, follower: FollowerIdx) -> u64 {
        let Some(from) = self.lingers_from().filter(|_| !self.is_named(follower)) else {
            return 0;
        };
        let main = &self.logs[0];
        let next = main.cursors[usize::from(follower.0)].next;
        // A batch of earlier records takes the lingering ones along.
        if next < from {
            return 0;
        }
        main.synced.saturating_sub(next)
    }

    /// Makes all synced records due to every follower.
    pub fn end_linger(&mut self, now: MonoTime) {
        let Some((from, set)) = self.lingers_from().zip(self.in_sync.as_deref_mut()) else {
            return;
        };
        set.linger.due_end = self.logs[0].synced;
        for follower in &mut set.followers {
            if follower.is_named {
                follower.progress.note_head_start(from, now);
            } else {
                follower.progress.restart_round(from, now);
            }
        }
    }

    /// Call it after a review that took the short path.
    #[inline]
    pub(super) fn review_linger(&mut self, now: MonoTime) {
        let set = self.lingers_from().and(self.in_sync.as_deref());
        if set.is_some_and(|set| !set.may_linger(now)) {
            self.end_linger(now);
        }
    }
}
