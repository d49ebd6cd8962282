//! Chooses which followers are in the in-sync set.

use std::time::Duration;

use super::{Follower, InSync};
use crate::MonoTime;

/// Commits pause for at most `HOLD` to let a follower reach the commit offset. Pauses start at least `HOLD_PERIOD`
/// apart.
const HOLD: Duration = Duration::from_millis(500);
const HOLD_PERIOD: Duration = Duration::from_secs(3);

/// A follower's rank for the in-sync set. Lower is better, and an earlier field outweighs all later
/// ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    is_down: bool,
    is_slow: bool,
    is_absent: bool,
    is_not_successor: bool,
    is_full: bool,
    is_leaving: bool,
    is_inactive: bool,
    is_on_probation: bool,
    crowding: (usize, usize),
    faster_followers: usize,
    is_new: bool,
    is_incomplete: bool,
    place: usize,
}

impl Rank {
    fn is_healthy(&self) -> bool {
        !(self.is_down
            || self.is_slow
            || self.is_absent
            || self.is_full
            || self.is_leaving
            || self.is_inactive)
    }
}

impl Follower {
    /// While this holds for all followers, their progress changes nothing in a settled choice.
    #[inline]
    pub(super) fn keeps_up(&self) -> bool {
        let progress = &self.progress;
        progress.is_near && !progress.is_failing && !progress.is_slow && !self.is_lost
    }

    /// `None` if the follower must not be in the in-sync set, even if the set is then too small for a majority.
    fn rank(
        &self,
        place: usize,
        is_quorum: bool,
        is_any_stuck: bool,
        now: MonoTime,
    ) -> Option<Rank> {
        let Self {
            facts, progress, ..
        } = self;
        let is_new = self.listed.is_none();
        let is_down = facts.is_unreachable || progress.is_failing;
        // With `leader` consistency, writes go on without followers, so the commit offset may lag far behind the tail.
        // Reaching the commit offset (`is_complete`) is then not enough to join the set: a follower must also keep up
        // with the tail (`is_near`).
        // A follower that stops together with its leader may never get the last records, so it must not be promoted.
        let is_left_behind = self.role.stops_too && !progress.is_near;
        let is_dropped = !is_quorum && (facts.is_absent || progress.is_failing || is_left_behind);
        let is_candidate = !is_down && (progress.is_near || (is_quorum && progress.is_complete));
        let is_barred = facts.is_joining || self.is_lost || is_dropped;
        (!is_barred && (!is_new || is_candidate)).then_some(Rank {
            is_down,
            // A drain would never end if its broker took the place of a follower that is only slow.
            is_slow: progress.is_slow || (self.role.is_departing && !is_any_stuck),
            is_absent: facts.is_absent,
            is_not_successor: !facts.is_successor,
            is_full: facts.is_full,
            is_leaving: facts.is_leaving,
            is_inactive: facts.is_inactive,
            is_on_probation: is_new && progress.probation.end(now).is_some(),
            crowding: facts.crowding,
            faster_followers: self.faster_followers,
            is_new,
            is_incomplete: is_new && !progress.is_complete,
            place,
        })
    }
}

impl InSync {
    /// Puts the best-ranked followers into the in-sync set. Returns true if commits must pause for a chosen follower:
    /// it can join only by reaching the commit offset, which under load it might otherwise never do.
    #[inline]
    pub(super) fn choose(&mut self, is_quorum: bool, now: MonoTime) -> bool {
        let awaits_better = !self.keeps_choice(now) && self.choose_anew(is_quorum, now);
        self.deadline = MonoTime::earliest(self.deadline, self.probation_ends);
        awaits_better
    }

    /// Whether the last ranking still stands, as long as all followers keep up.
    #[inline]
    pub(super) fn is_choice_current(&self, now: MonoTime) -> bool {
        self.is_choice_settled && self.probation_ends.is_none_or(|end| now < end)
    }

    #[inline]
    fn keeps_choice(&self, now: MonoTime) -> bool {
        self.is_choice_current(now) && self.followers.iter().all(Follower::keeps_up)
    }

    /// Checks I92: a choice that is kept is the one that a new ranking would make.
    pub(in super::super) fn is_kept_choice_right(&self, is_quorum: bool, now: MonoTime) -> bool {
        if !self.keeps_choice(now) {
            return true;
        }
        let mut anew = self.clone();
        (anew.must_report, anew.deadline) = (false, None);
        !anew.choose_anew(is_quorum, now) && !anew.must_report && anew.deadline.is_none()
    }

    fn choose_anew(&mut self, is_quorum: bool, now: MonoTime) -> bool {
        let probations = self
            .followers
            .iter()
            .map(|follower| follower.progress.probation);
        self.probation_ends = probations.filter_map(|probation| probation.end(now)).min();
        // Commits wait for the old set and the new one until etcd has stored a change. So a change that cannot be
        // stored would gain nothing, and make the shard depend on more followers.
        if self.is_catalog_away {
            self.is_choice_settled = false;
            return false;
        }
        self.ranking.clear();
        let is_any_stuck = !self.change.departing.is_empty() && self.has_stuck_follower(now);
        for place in 0..self.followers.len() {
            let follower = &mut self.followers[place];
            match follower.rank(place, is_quorum, is_any_stuck, now) {
                Some(rank) => self.ranking.push(rank),
                None => self.must_report |= follower.listed.take().is_some(),
            }
            let Follower {
                facts, progress, ..
            } = &*follower;
            let is_caught_up = facts.is_joining
                && (progress.is_near || (follower.is_caught_up && progress.held.is_some()));
            self.must_report |= follower.is_caught_up != is_caught_up;
            follower.is_caught_up = is_caught_up;
        }
        self.ranking.sort_unstable();
        self.is_choice_settled = self.followers.iter().all(Follower::keeps_up);
        let (mut count, mut awaits_better) = (0, false);
        for rank in &self.ranking {
            let follower = &mut self.followers[rank.place];
            let is_wanted =
                count < self.minimum || (follower.facts.is_always_wanted && rank.is_healthy());
            let listed = match (is_wanted, follower.progress.is_complete) {
                (true, true) => Some(follower.facts.storage),
                (true, false) => follower.listed,
                (false, _) => None,
            };
            self.is_choice_settled &= !is_wanted || follower.progress.is_complete;
            // A change of the set changes the ranks too.
            self.is_choice_settled &= follower.listed == listed;
            awaits_better |= is_wanted && listed.is_none();
            count += usize::from(listed.is_some());
            self.must_report |= follower.listed != listed;
            follower.listed = listed;
            follower.is_named |= listed.is_some();
        }
        if !awaits_better {
            return false;
        }
        self.held_at.take_if(|at| now >= *at + HOLD_PERIOD);
        let until = *self.held_at.get_or_insert(now) + HOLD;
        !self.is_due(until, now)
    }
}
