//! How well each follower keeps up.
//!
//! Under load no follower is ever fully caught up, so lag is measured in rounds. A round lasts
//! until the follower holds what the leader had synced when the round began.

use std::time::Duration;

use felix_uring_protocol::ids::NodeId;

use super::super::{ShardLeader, ShippedLog};
use super::InSync;
use super::probation::Probation;
use crate::MonoTime;
use crate::replication::types::is_a_state;

/// A follower whose rounds are shorter than this is nearly caught up.
pub(super) const NEAR: Duration = Duration::from_millis(500);
/// A follower whose rounds are longer than this is far behind.
const FAR: Duration = Duration::from_secs(2);
/// Multiplies the stall timeout (`InSyncSpec::patience`) for a follower whose broker still answers for other shards:
/// such a follower is busy, not stalled.
const BUSY_FACTOR: u32 = 20;

/// One offset for each log of a shard.
pub(super) type Offsets = [u64; 3];

#[inline]
fn reaches(held: Option<Offsets>, target: Offsets) -> bool {
    matches!(held, Some([a, b, c]) if a >= target[0] && b >= target[1] && c >= target[2])
}

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Progress {
    /// The follower's acknowledged offset in each log. `None` if, for any log, it has not answered, is halted, or needs
    /// a bootstrap or rebuild.
    pub held: Option<Offsets>,
    /// The follower holds all committed and inherited records and all acknowledged conditional writes, and no
    /// former leader's surplus, so it may join the in-sync set.
    pub is_complete: bool,
    pub is_near: bool,
    /// The last round that ended was shorter than `FAR`.
    was_within_reach: bool,
    /// Shipping to the follower is halted, or its disk is full.
    pub is_failing: bool,
    /// Another follower has been ahead of this one for longer than `InSyncSpec::patience`.
    pub is_slow: bool,
    round: Option<(MonoTime, Offsets)>,
    /// When another follower was first seen to hold all that the leader had synced at the start of this follower's
    /// round, less `head_start`.
    outrun_at: Option<MonoTime>,
    /// How long the records of this round lingered for the other followers.
    head_start: Duration,
    pub probation: Probation,
    /// While `is_slow`: when the follower counts as stuck, unless it takes a record before.
    stuck_at: MonoTime,
}

impl ShippedLog {
    /// To be in sync, a follower needs every record that the leader started with: any of them may be committed.
    #[inline]
    pub(super) fn inherited(&self) -> u64 {
        if is_a_state(self.log) {
            self.restated
        } else {
            self.own.tail
        }
    }
}

impl Progress {
    /// Since when the follower has been outrun, if its round would end at `furthest` in the main log.
    #[inline]
    pub(super) fn outrun_since(&mut self, furthest: u64, now: MonoTime) -> Option<MonoTime> {
        let (_, target) = self.round.as_ref()?;
        (furthest >= target[0]).then(|| self.on_outrun(now))
    }

    /// Returns when the follower would first have been outrun if no record had lingered, so that a linger puts off no
    /// replacement of a stalled follower.
    #[inline]
    fn on_outrun(&mut self, now: MonoTime) -> MonoTime {
        let head_start_us = self.head_start.as_micros() as u64;
        let at = MonoTime::from_micros(now.as_micros().saturating_sub(head_start_us));
        *self.outrun_at.get_or_insert(at)
    }

    /// For an in-sync replica: the records from `from` on become due to the other followers only now.
    pub(super) fn note_head_start(&mut self, from: u64, now: MonoTime) {
        if let Some((began, _)) = self.round.filter(|(_, target)| target[0] > from) {
            self.head_start = now.since(began);
        }
    }

    /// For any other follower: the records from `from` on become due to it only now.
    pub(super) fn restart_round(&mut self, from: u64, now: MonoTime) {
        if let Some((began, _)) = self.round.as_mut().filter(|(_, target)| target[0] > from) {
            *began = now;
        }
    }

    #[inline]
    fn end_round(&mut self) {
        self.round = None;
        self.outrun_at = None;
        self.head_start = Duration::ZERO;
    }

    pub(super) fn round_began(&self) -> Option<MonoTime> {
        self.round.map(|(began, _)| began)
    }

    /// Whether the follower would catch up within moments if the writers paused.
    pub(super) fn is_within_reach(&self, now: MonoTime) -> bool {
        self.was_within_reach && self.round_began().is_none_or(|began| now < began + FAR)
    }

    #[inline(always)]
    pub(super) fn advance(&mut self, synced: Offsets, now: MonoTime) {
        if reaches(self.held, synced) {
            self.end_round();
            (self.is_near, self.is_slow) = (true, false);
            self.was_within_reach = true;
            return;
        }
        let (began, target) = *self.round.get_or_insert((now, synced));
        let is_quick = now < began + NEAR;
        if reaches(self.held, target) {
            self.end_round();
            self.round = Some((now, synced));
            self.is_near = is_quick;
            self.was_within_reach = now < began + FAR;
            self.is_slow &= !is_quick;
        }
        self.is_near &= is_quick && self.held.is_some();
    }
}

impl ShardLeader {
    /// With etcd: the followers that are not nearly caught up. Also checks the current round's length against `now`,
    /// because `is_near` may be out of date.
    pub fn behind(&self, now: MonoTime) -> impl Iterator<Item = &NodeId> {
        let followers = self.in_sync.iter().flat_map(|set| &set.followers);
        followers
            .zip(&self.spec.followers)
            .filter_map(move |(it, node)| {
                let is_late = it
                    .progress
                    .round
                    .is_some_and(|(began, _)| now >= began + NEAR);
                (is_late || !it.progress.is_near).then_some(node)
            })
    }

    pub(super) fn offsets(&self, of: impl Fn(&ShippedLog) -> u64) -> Offsets {
        std::array::from_fn(|at| self.logs.get(at).map_or(0, &of))
    }

    pub(super) fn track_progress(
        &self,
        set: &mut InSync,
        now: MonoTime,
        heard_at: impl Fn(&NodeId) -> MonoTime,
    ) {
        let synced = self.offsets(|log| log.synced);
        let inherited = self.offsets(ShippedLog::inherited);
        let mut committed = set.committed.unwrap_or_default();
        committed[0] = committed[0].max(set.promised);
        let active = self.logs.active();
        for (place, follower) in set.followers.iter_mut().enumerate() {
            let (mut has_answered, mut is_failing, mut needs_refill) = (true, false, false);
            // Followers hold all of an idle companion log.
            let mut held = synced;
            for (log, held) in active.iter().zip(&mut held) {
                let cursor = &log.cursors[place];
                *held = cursor.position.unwrap_or(0);
                has_answered &= cursor.counted().is_some();
                is_failing |= cursor.halt.is_some() || cursor.storage_failed;
                needs_refill |= cursor.must_offer
                    || cursor.halt.is_some_and(|halt| halt.reason.is_rebuildable())
                    || (cursor.is_started && cursor.next < log.base && !is_a_state(log.log));
            }
            follower.is_lost |= follower.is_named && needs_refill;
            let progress = &mut follower.progress;
            let held = (has_answered && !needs_refill).then_some(held);
            if progress.is_slow && held > progress.held {
                progress.stuck_at = now + set.spec.patience * BUSY_FACTOR;
            }
            progress.held = held;
            progress.is_failing = is_failing;
            progress.is_complete = reaches(progress.held, inherited)
                && reaches(progress.held, committed)
                && !(0..active.len()).any(|at| self.has_surplus(at, place));
            progress.advance(synced, now);
        }
        for (place, node) in self.spec.followers.iter().enumerate() {
            set.watch_for_stall(place, now, || heard_at(node));
        }
    }
}

impl InSync {
    /// Whether a slow follower takes no records at all.
    pub(super) fn has_stuck_follower(&mut self, now: MonoTime) -> bool {
        let slow = self.followers.iter().filter(|it| it.progress.is_slow);
        let first = slow.map(|follower| follower.progress.stuck_at).min();
        first.is_some_and(|at| self.is_due(at, now))
    }

    fn watch_for_stall(&mut self, place: usize, now: MonoTime, heard_at: impl Fn() -> MonoTime) {
        let follower = &self.followers[place];
        let is_watched = follower.is_named && !follower.progress.is_slow;
        let Some((_, target)) = follower.progress.round.filter(|_| is_watched) else {
            return;
        };
        let mut counted = self.followers.iter().filter(|it| !it.facts.is_joining);
        if !counted.any(|other| reaches(other.progress.held, target)) {
            return;
        }
        let since = self.followers[place].progress.on_outrun(now);
        let patience = self.spec.patience;
        let limit = || (heard_at() + patience).min(since + patience * BUSY_FACTOR);
        if self.is_due(since + patience, now) && self.is_due(limit(), now) {
            let progress = &mut self.followers[place].progress;
            progress.is_slow = true;
            // A distant follower falls silent at every write. It must not bring a drained broker back each time.
            let is_silent = now >= heard_at() + patience;
            progress.stuck_at = if is_silent && !progress.probation.has_stalled_lately(now) {
                now
            } else {
                now + patience * BUSY_FACTOR
            };
            progress.probation.on_stall(now);
        }
    }
}
