//! The short path of a review, for a shard whose followers all stream and whose in-sync set stays as it is.
//!
//! Invariant I92: it leaves the state that the full review would leave.

use felix_uring_protocol::ids::Generation;

use super::super::{ShardLeader, ShippedLog};
use super::InSync;
use crate::MonoTime;

impl InSync {
    /// Follows the main log and its cursors, and returns the offset to commit. With `None` the full review must follow;
    /// it may repeat what was done here.
    #[inline]
    fn review_steady(
        &mut self,
        main: &ShippedLog,
        generation: Generation,
        now: MonoTime,
    ) -> Option<u64> {
        let mut synced = self.idle_tails?;
        synced[0] = main.synced;
        let is_steady = self.is_choice_current(now)
            && !self.must_report
            && !self.is_short
            && self.fault.is_none()
            && self.hand_over.is_idle()
            && self.lag_limit.is_none()
            && !self.change.needs_majority();
        let committed = self.committed.as_mut().filter(|_| is_steady)?;
        let needed = committed[0].max(self.promised).max(main.inherited());
        let mut reached = main.synced;
        let mut furthest = 0;
        for (follower, cursor) in self.followers.iter_mut().zip(&main.cursors) {
            let is_streaming = cursor.is_streaming(main, generation) && !cursor.storage_failed;
            let position = cursor.position.filter(|_| is_streaming)?;
            let progress = &mut follower.progress;
            progress.held = Some([position, synced[1], synced[2]]);
            progress.is_complete = position >= needed;
            progress.advance(synced, now);
            if !follower.keeps_up() || follower.facts.is_successor || follower.role.is_awaited {
                return None;
            }
            if follower.is_named {
                reached = reached.min(position);
            }
            if !follower.facts.is_joining {
                furthest = furthest.max(position);
            }
        }
        let mut deadline = self.probation_ends;
        for follower in self
            .followers
            .iter_mut()
            .filter(|follower| follower.is_named)
        {
            if let Some(since) = follower.progress.outrun_since(furthest, now) {
                let stalls_at = Some(since + self.spec.patience).filter(|at| now < *at)?;
                deadline = MonoTime::earliest(deadline, Some(stalls_at));
            }
        }
        self.deadline = deadline;
        *committed = [
            reached.max(committed[0]),
            synced[1].max(committed[1]),
            synced[2].max(committed[2]),
        ];
        Some(reached)
    }
}

impl ShardLeader {
    /// [`Self::review`] on its short path. `None` if the full review must follow.
    #[inline]
    pub(super) fn review_steady(&mut self, now: MonoTime) -> Option<()> {
        let main = self.logs.only_main().filter(|_| self.opening.is_open())?;
        let set = self.in_sync.as_deref_mut()?;
        let commit = set.review_steady(main, self.spec.generation, now)?;
        let followers = set.minimum;
        if self.commit_offset.get() < Some(commit) {
            self.release_on(commit, followers);
        }
        Some(())
    }

    /// Checks I92: where the short path applies, a full review would change nothing else.
    pub(in super::super) fn is_steady_review_right(&self, now: MonoTime) -> bool {
        let main = self.logs.only_main().filter(|_| self.is_open());
        let Some((main, set)) = main.zip(self.in_sync.as_deref()) else {
            return true;
        };
        let mut short = set.clone();
        let Some(commit) = short.review_steady(main, self.spec.generation, now) else {
            return true;
        };
        let mut full = set.clone();
        full.deadline = None;
        self.track_progress(&mut full, now, |_| MonoTime::ZERO);
        self.review_backpressure(&mut full, now);
        full.review_hand_over(true, now);
        full.is_held = full.choose(self.spec.is_quorum, now);
        full.commit(self.offsets(|log| log.synced)) == Some(commit)
            && !full.must_report
            && full.fault.is_none()
            && full == short
    }
}
