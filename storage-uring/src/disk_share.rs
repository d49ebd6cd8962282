//! How a core's commits and reads (the *foreground*) share its disk with upkeep: zeroing, rewriting, freeing, scrubbing.
//!
//! The parties run on different threads. Each keeps a [`FairQueue`] of its own and charges it with the other's running
//! total, so no thread takes a lock. Costs are bytes, so a thread that gets little CPU time does not lose its share.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use crate::fair_queue::{FairQueue, LATENCY_GOAL, Rate};
use crate::format::ALIGN;

/// The weight of the foreground. That of upkeep is between 1 and the square of this.
pub(crate) const FOREGROUND_WEIGHT: u32 = 16;
pub(crate) const MAX_WEIGHT: u32 = FOREGROUND_WEIGHT * FOREGROUND_WEIGHT;
/// What a commit or a read costs beyond its bytes: about what a device transfers during one flush.
pub(crate) const OPERATION_BYTES: u64 = 128 << 10;

/// The bounds of one read or write of a rewrite.
const MIN_TRANSFER_BYTES: usize = 32 << 10;
pub(crate) const MAX_TRANSFER_BYTES: usize = 256 << 10;

const OWN: usize = 0;
const OTHER: usize = 1;

/// Doubles with every half segment that upkeep owes, and so equals the foreground's weight at two segments.
pub(crate) fn upkeep_weight(owed_bytes: u64, segment_bytes: u64) -> u32 {
    1 << (owed_bytes / (segment_bytes / 2)).min(MAX_WEIGHT.ilog2().into())
}

/// Sums over a core's commits.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Commits {
    pub count: u64,
    pub bytes: u64,
    pub time_us: u64,
}

impl Commits {
    pub(crate) fn since(self, earlier: Self) -> Self {
        Self {
            count: self.count - earlier.count,
            bytes: self.bytes - earlier.bytes,
            time_us: self.time_us - earlier.time_us,
        }
    }

    /// 0 without commits.
    pub(crate) fn mean_bytes(self) -> u64 {
        self.bytes / self.count.max(1)
    }

    /// The most that a rewrite should read or write at once beside such commits.
    ///
    /// A commit may wait at the device behind one transfer, so that should be shorter than the commit. But where commits
    /// are slow, each operation is costly, and short transfers would only starve the rewrite.
    pub(crate) fn transfer_bytes(self) -> usize {
        let mean_us = self.time_us.checked_div(self.count);
        if mean_us.is_none_or(|mean_us| Duration::from_micros(mean_us) >= LATENCY_GOAL) {
            return MAX_TRANSFER_BYTES;
        }
        let bytes = self.mean_bytes() as usize * 7 / 8;
        (bytes / ALIGN * ALIGN).clamp(MIN_TRANSFER_BYTES, MAX_TRANSFER_BYTES)
    }
}

/// What a party has used of the disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Usage {
    pub total_cost: u64,
    pub is_busy: bool,
}

/// The foreground's [`Usage`], which the core publishes to its threads.
#[derive(Debug, Default)]
pub(crate) struct Foreground {
    pub total_cost: AtomicU64,
    pub is_busy: AtomicBool,
}

impl Foreground {
    pub(crate) fn usage(&self) -> Usage {
        Usage {
            total_cost: self.total_cost.load(Ordering::Relaxed),
            is_busy: self.is_busy.load(Ordering::Relaxed),
        }
    }
}

/// One party's view of the disk during one job. A party saves nothing up between its jobs.
#[derive(Debug, Default)]
pub(crate) struct DiskShare {
    queue: FairQueue,
    other_cost: u64,
    /// Until then the other party counts as busy: the gap between two of its operations is no idle time.
    other_busy_until: Duration,
}

impl DiskShare {
    pub(crate) fn new(other: Usage) -> Self {
        Self {
            other_cost: other.total_cost,
            ..Self::default()
        }
    }

    pub(crate) fn set_weights(&mut self, own: u32, other: u32) {
        self.queue.set_weight(OWN, own);
        self.queue.set_weight(OTHER, other);
    }

    /// Limits this party even on an idle disk.
    pub(crate) fn set_rate(&mut self, rate: Option<Rate>) {
        self.queue.set_rate(OWN, rate);
    }

    pub(crate) fn charge(&mut self, cost: u64, now: Duration) {
        self.queue.charge(OWN, cost, now);
    }

    /// `None` if this party may use the disk now, else how long it should wait before it calls again.
    pub(crate) fn poll_wait(&mut self, other: Usage, now: Duration) -> Option<Duration> {
        let cost = other.total_cost - std::mem::replace(&mut self.other_cost, other.total_cost);
        self.queue.charge(OTHER, cost, now);
        if cost > 0 {
            self.other_busy_until = now + LATENCY_GOAL;
        }
        let is_contended = other.is_busy || now < self.other_busy_until;
        let with_work = std::iter::once(OWN).chain(is_contended.then_some(OTHER));
        let is_next = self.queue.next(with_work, now) == Some(OWN);
        (!is_next).then(|| self.queue.wait(OWN, now).max(LATENCY_GOAL))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes that upkeep gets in 1,600 rounds, of up to 300 in each. The foreground uses one in every `period`th.
    fn served(owed_segments: u64, period: u64) -> u64 {
        let usage = |round: u64| Usage {
            total_cost: round / period,
            is_busy: false,
        };
        let (mut share, mut served) = (DiskShare::new(usage(0)), 0);
        share.set_weights(upkeep_weight(owed_segments * 2, 2), FOREGROUND_WEIGHT);
        for round in 1..=1600 {
            let now = LATENCY_GOAL * round as u32;
            for _ in 0..300 {
                if share.poll_wait(usage(round), now).is_none() {
                    share.charge(1, now);
                    served += 1;
                }
            }
        }
        served
    }

    #[test]
    fn the_share_of_upkeep_rises_with_its_debt_and_has_bounds() {
        let served = [0, 1, 2, 4, 1000].map(|owed| served(owed, 1) - 1);
        assert_eq!(served, [100, 400, 1600, 25_600, 25_600]);
    }

    #[test]
    fn transfers_are_short_only_beside_small_and_fast_commits() {
        let beside = |bytes, time_us| {
            let commits = Commits {
                count: 1,
                bytes,
                time_us,
            };
            commits.transfer_bytes()
        };
        assert_eq!(beside(4096, 50), MIN_TRANSFER_BYTES);
        assert_eq!(beside(132 << 10, 200), 112 << 10);
        assert_eq!(beside(1 << 20, 500), MAX_TRANSFER_BYTES);
        assert_eq!(beside(4096, 2000), MAX_TRANSFER_BYTES);
        assert_eq!(Commits::default().transfer_bytes(), MAX_TRANSFER_BYTES);
    }

    #[test]
    fn upkeep_gets_all_the_time_that_the_foreground_leaves() {
        assert_eq!(served(0, u64::MAX), 1600 * 300);
        assert!(served(0, 4) >= 1200 * 300);
    }
}
