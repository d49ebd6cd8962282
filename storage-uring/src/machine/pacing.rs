//! Keeps small commits an interval apart, so that the appends in between share one.
//!
//! A commit writes at least one block, so a record that joins a group below that size costs the disk nothing. The interval
//! counts from the start of the previous commit: an append to an idle log never waits, and none waits for longer.

use super::CommitMachine;
use crate::format::ALIGN;

/// A group waits only if an interval brings at least so many appends. With fewer, it would mostly wait for nothing.
const MIN_APPENDS_PER_INTERVAL: u64 = 2;
/// The mean time between appends is taken over about so many commits.
const SMOOTHING_COMMITS: u64 = 8;

#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// 0 turns pacing off.
    interval_us: u64,
    last_commit_us: u64,
    /// The mean time between appends, times [`SMOOTHING_COMMITS`].
    scaled_gap_us: u64,
}

impl Pacing {
    /// Call it when a commit with so many appends starts.
    pub(super) fn on_commit(&mut self, appends: usize, now_us: u64) {
        // A long idle time counts as a short one, or the first commits of a burst would not be shared.
        let elapsed_us = now_us.saturating_sub(self.last_commit_us);
        let gap_us = elapsed_us.min(2 * self.interval_us) / appends.max(1) as u64;
        self.scaled_gap_us -= self.scaled_gap_us / SMOOTHING_COMMITS;
        self.scaled_gap_us += gap_us;
        self.last_commit_us = now_us;
    }

    fn next_commit_us(&self) -> Option<u64> {
        let gap_us = self.scaled_gap_us / SMOOTHING_COMMITS;
        let gathers = gap_us * MIN_APPENDS_PER_INTERVAL < self.interval_us;
        gathers.then(|| self.last_commit_us + self.interval_us)
    }
}

impl CommitMachine {
    /// Sets the least time between the start of a commit and that of a following one of under 4 KiB, in microseconds. It
    /// applies only while at least two appends arrive in that time, and only if `commit_max_delay_us` is 0. The default, 0,
    /// turns it off.
    pub fn set_commit_interval_us(&mut self, interval_us: u32) {
        self.pacing.interval_us = interval_us.into();
    }

    /// The time until which the commit interval holds the open group back, if it does. That time may have passed.
    pub fn paced_until_us(&self) -> Option<u64> {
        let due_us = self.pacing.next_commit_us()?;
        let open = self.open.as_ref()?;
        // The end of an append that began in an earlier group follows at once.
        let first_group = open.lists.waiters.first()?.first_group;
        let is_whole = first_group.is_none_or(|first| first == (open.ordinal, open.position));
        let is_next = self.queue.is_empty() && !self.close_requested;
        (is_whole && is_next && open.used < ALIGN).then_some(due_us)
    }
}
