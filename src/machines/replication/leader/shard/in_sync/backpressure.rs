//! Slows a shard's writers while a stop, a drain or a move waits for a follower that lags.
//!
//! Under a load that the links do not carry, such a follower would never catch up. This module decides which followers
//! are *awaited*, and a [`LagLimit`] how much may be written meanwhile. A stop has a deadline, so there nothing may.

use std::cmp::Reverse;
use std::ops::Range;

use felix_uring_catalog::etcd::planned::PlannedChange;
use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::super::{FollowerIdx, ShardLeader};
use super::lag_limit::{LagLimit, Position};
use super::progress::{NEAR, Offsets};
use super::{Follower, InSync};
use crate::MonoTime;

/// What the planned changes of a shard mean for one follower.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Role {
    is_next_leader: bool,
    pub is_departing: bool,
    /// Its broker is stopping, like the leader's.
    pub stops_too: bool,
    /// A planned change cannot go on until this follower is nearly caught up.
    pub is_awaited: bool,
}

impl Follower {
    fn can_catch_up(&self) -> bool {
        let Self {
            facts, progress, ..
        } = self;
        let is_down = facts.is_absent || facts.is_unreachable || progress.is_failing;
        progress.held.is_some() && !is_down && !facts.is_full
    }

    fn stays(&self) -> bool {
        !self.role.is_departing && !self.facts.is_joining && self.can_catch_up()
    }
}

impl InSync {
    /// Whether the leader has to give the shard up, or evens out the cluster with a successor that is not far behind.
    fn is_handing_over(&self, is_quorum: bool, now: MonoTime) -> bool {
        let is_next = |follower: &Follower| {
            // `quorum` writers wait for an in-sync replica anyway.
            let is_cheap =
                follower.progress.is_within_reach(now) || (is_quorum && follower.is_named);
            follower.can_catch_up()
                && (follower.role.is_next_leader || (follower.facts.is_successor && is_cheap))
        };
        (self.change.leader_leaves && self.followers.iter().any(Follower::stays))
            || self.followers.iter().any(is_next)
    }

    /// The followers that have to catch up so that a majority of the in-sync replicas stays.
    fn replacements(&self) -> Vec<usize> {
        let is_planned_start = self.spec.continues || self.change.is_clean_start;
        if !(self.change.needs_majority() || (self.is_starting && is_planned_start)) {
            return Vec::new();
        }
        let staying = self.named().filter(|follower| follower.stays()).count();
        let mut others = Vec::from_iter(0..self.followers.len());
        others.retain(|place| self.followers[*place].stays() && !self.followers[*place].is_named);
        // Among equals the choice is kept, because each new one starts the limit over.
        others.sort_by_key(|place| {
            let follower = &self.followers[*place];
            let progress = &follower.progress;
            Reverse((
                progress.is_complete,
                follower.role.is_awaited,
                progress.held,
            ))
        });
        others.truncate(self.minimum.saturating_sub(staying));
        others
    }

    /// Marks the followers that are awaited. Returns whether they are others than before.
    fn find_awaited(
        &mut self,
        is_quorum: bool,
        now: MonoTime,
        is_filling: impl Fn(usize) -> bool,
    ) -> bool {
        // A follower that returns later is no part of the planned change.
        let is_there = |it: &Follower| !it.facts.is_absent && !it.facts.is_unreachable;
        self.is_starting = self.is_starting && self.followers.iter().any(is_there);
        let is_handing_over = self.is_handing_over(is_quorum, now);
        let replacements = self.replacements();
        // `leader` shards that ran ahead during a drain would take the links from those that it waits for, and leave the
        // next drain of a rolling restart an ever longer backlog. `quorum` writers cannot run ahead.
        let is_drained = |it: &Follower| it.role.is_departing && !it.facts.is_absent;
        let keeps_pace = !is_quorum && self.followers.iter().any(is_drained);
        let mut has_changed = false;
        for (place, follower) in self.followers.iter_mut().enumerate() {
            let is_needed = if follower.facts.is_joining {
                // Until it has the records that it began without, its rate is that of moves, not that of its link.
                !follower.is_caught_up
                    && !is_filling(place)
                    && (self.change.is_moving || follower.progress.is_within_reach(now))
            } else if follower.is_named {
                is_handing_over || self.change.is_stop || (keeps_pace && follower.stays())
            } else {
                let takes_over = follower.facts.is_successor || follower.role.is_next_leader;
                (is_handing_over && takes_over) || replacements.contains(&place)
            };
            let is_awaited = is_needed && follower.can_catch_up();
            has_changed |= follower.role.is_awaited != is_awaited;
            follower.role.is_awaited = is_awaited;
        }
        has_changed
    }

    fn awaited(&self) -> impl Iterator<Item = &Follower> {
        self.followers.iter().filter(|it| it.role.is_awaited)
    }

    fn review_backpressure(&mut self, synced: Offsets, has_changed: bool, now: MonoTime) {
        let positions = self.awaited().filter_map(|follower| follower.progress.held);
        let slowest = positions.reduce(|a, b| std::array::from_fn(|at| a[at].min(b[at])));
        let earlier = self.lag_limit.take();
        let Some(held) = slowest else {
            return;
        };
        let is_near = self.awaited().all(|follower| follower.progress.is_near);
        let position = Position {
            held,
            synced,
            is_near,
        };
        let Some(mut limit) = earlier.or_else(|| (!is_near).then(|| LagLimit::new(position, now)))
        else {
            // A stop cannot wait for the next input to show that a follower has fallen behind.
            let rounds = self.awaited().filter_map(|it| it.progress.round_began());
            if let Some(began) = rounds.min().filter(|_| self.change.is_stop) {
                self.is_due(began + NEAR, now);
            }
            return;
        };
        if has_changed {
            limit.start_over(position, now);
        }
        let next_step = limit.advance(position, now);
        // The writes that a stop has paused go to the next leader.
        if limit.is_needless(now) && !self.change.is_stop {
            return;
        }
        if let Some(next_step) = next_step {
            self.is_due(next_step, now);
        }
        self.lag_limit = Some(limit);
    }
}

impl ShardLeader {
    /// Call it when the machine begins, and with each catalog.
    pub fn on_planned_change(&mut self, change: PlannedChange) {
        let Some(set) = self.in_sync.as_mut().filter(|set| set.change != change) else {
            return;
        };
        for (follower, node) in set.followers.iter_mut().zip(&self.spec.followers) {
            follower.role.is_next_leader = change.next_leader.as_ref() == Some(node);
            follower.role.is_departing = change.departing.contains(node);
            follower.role.stops_too = change.is_stop && change.stopping.contains(node);
        }
        set.change = change;
        // This makes the next review a full one.
        set.is_choice_settled = false;
    }

    pub(super) fn review_backpressure(&self, set: &mut InSync, now: MonoTime) {
        let is_filling = |place| self.lacks_first_records(place);
        let has_changed = set.find_awaited(self.spec.is_quorum, now, is_filling);
        set.review_backpressure(self.offsets(|log| log.synced), has_changed, now);
    }

    /// While writers wait for a follower: the offset of the main log at which their writes have to stop for now.
    #[inline]
    pub fn write_end(&self) -> Option<u64> {
        let set = self.in_sync.as_deref()?;
        let limit = set.lag_limit.as_ref()?;
        if set.change.is_stop {
            Some(0)
        } else {
            limit.write_end()
        }
    }

    /// The followers for which writers are being slowed.
    pub fn slows_writers_for(&self) -> impl Iterator<Item = &NodeId> {
        let set = self.write_end().and(self.in_sync.as_deref());
        let followers = set.into_iter().flat_map(|set| &set.followers);
        followers
            .zip(&self.spec.followers)
            .filter(|(follower, _)| follower.role.is_awaited)
            .map(|(_, node)| node)
    }

    /// Whether writers may be slowed for this follower, whose backlog therefore must not give way to them.
    pub fn awaits(&self, follower: FollowerIdx) -> bool {
        self.in_sync.as_ref().is_some_and(|set| {
            set.lag_limit.is_some() && set.followers[usize::from(follower.0)].role.is_awaited
        })
    }

    /// The records that may have been acknowledged, and that an in-sync replica lacks. Without any such replica, those
    /// that no follower has, if one could still take them.
    pub fn unreplicated(&self) -> impl Iterator<Item = (ReplicaLog, Range<u64>)> + '_ {
        let set = self.in_sync.as_deref();
        let set = set.filter(|_| self.is_open() && !self.spec.is_quorum);
        self.logs.iter().enumerate().filter_map(move |(at, log)| {
            let set = set?;
            let position = |place: usize| log.cursors[place].position.unwrap_or(0);
            let followers = || set.followers.iter().enumerate();
            let named = followers().filter(|(_, it)| it.is_named && !it.is_lost);
            let first = match named.map(|(place, _)| position(place)).min() {
                Some(held) => {
                    let committed = set.committed.map_or(0, |committed| committed[at]);
                    held.max(committed).max(log.inherited())
                }
                None => {
                    let staying = followers().filter(|(_, it)| it.stays());
                    staying.map(|(place, _)| position(place)).max()?
                }
            };
            let first = first.max(log.base);
            (first < log.synced).then_some((log.log, first..log.synced))
        })
    }
}
