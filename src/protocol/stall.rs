//! Decides whether a disk is slow or stalled, from how long it leaves a writer without any completion.
//!
//! A write's age counts from the end of the write before it. The time in the writer's own queue says how much load there
//! is, and nothing about the device.
//!
//! Writers only count the writes that they begin and end. Another thread samples the counts, so a stall is noticed even
//! if it blocks the writer's thread.

use std::time::Duration;

use crate::time::MonoTime;

/// A longer gap between two samples counts as this long: the process was paused, which says nothing about the disk.
const LONGEST_GAP: Duration = Duration::from_millis(500);
/// How long a disk stays slow after its first, second, third and any further stall, in multiples of the limit. The time
/// grows so that disks which stall in turn do not pass their shards around forever.
const PROBATIONS: [u32; 4] = [1, 3, 9, 27];
/// Stalls are forgotten after this long without a slow write, in multiples of the limit.
const FORGOTTEN_AFTER: u32 = 120;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskPace {
    #[default]
    Normal,
    /// A write has lately taken half the limit. When all disks slow down together, each is therefore known to be slow
    /// before the first one stalls.
    Slow,
    /// A write has taken the whole limit, and none has been quick since.
    Stalled,
}

/// The unfinished writes of one writer.
#[derive(Debug, Default)]
struct Backlog {
    ended: u64,
    /// Since when the oldest of them has been the oldest. `None` if there is none.
    waits_since: Option<MonoTime>,
}

impl Backlog {
    /// If a write has ended since the last call, returns since when the writer had been waiting for that.
    fn advance(&mut self, begun: u64, ended: u64, now: MonoTime) -> Option<MonoTime> {
        let waited_since = self.waits_since.unwrap_or(now);
        let has_advanced = self.ended < ended;
        self.ended = ended;
        self.waits_since = if begun <= ended {
            None
        } else if has_advanced {
            Some(now)
        } else {
            Some(waited_since)
        };
        has_advanced.then_some(waited_since)
    }
}

/// Watches one disk.
#[derive(Debug, Default)]
pub struct StallDetector {
    limit: Duration,
    writers: Vec<Backlog>,
    sampled_at: MonoTime,
    /// The time without pauses of the process. All other times are on this clock.
    clock: MonoTime,
    slow_at: Option<MonoTime>,
    is_stalled: bool,
    stalls: usize,
}

impl StallDetector {
    pub fn new(limit: Duration) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// How often an otherwise idle disk needs a write for the detector to judge it by.
    pub fn probe_period(&self) -> Duration {
        self.limit / 5
    }

    /// The age of the oldest unfinished write at the last sample; zero if there was none.
    pub fn oldest_write(&self) -> Duration {
        let oldest = self
            .writers
            .iter()
            .filter_map(|writer| writer.waits_since)
            .min();
        oldest.map_or(Duration::ZERO, |since| self.clock.since(since))
    }

    /// Takes each writer's counts of begun and ended writes, always in the same order. Call it several times a second.
    pub fn sample(&mut self, counts: &[(u64, u64)], now: MonoTime) -> DiskPace {
        self.clock = self.clock + now.since(self.sampled_at).min(LONGEST_GAP);
        self.sampled_at = now;

        let has_quick_write = self.advance_writers(counts);
        let age = self.oldest_write();
        let is_slow = age >= self.slow_limit();
        if age >= self.limit && !self.is_stalled {
            self.stalls += 1;
            self.is_stalled = true;
        } else if has_quick_write && !is_slow {
            self.is_stalled = false;
        }
        if self.is_stalled || is_slow {
            self.slow_at = Some(self.clock);
        }
        if self.time_since_slow() >= self.limit * FORGOTTEN_AFTER {
            self.stalls = 0;
        }
        self.pace()
    }

    /// Returns whether a write has ended that was not slow.
    fn advance_writers(&mut self, counts: &[(u64, u64)]) -> bool {
        self.writers.resize_with(counts.len(), Backlog::default);
        let slow_limit = self.slow_limit();
        let mut has_quick_write = false;
        for (writer, &(begun, ended)) in self.writers.iter_mut().zip(counts) {
            if let Some(began) = writer.advance(begun, ended, self.clock) {
                has_quick_write |= self.clock.since(began) < slow_limit;
            }
        }
        has_quick_write
    }

    fn slow_limit(&self) -> Duration {
        self.limit / 2
    }

    fn time_since_slow(&self) -> Duration {
        self.slow_at
            .map_or(Duration::MAX, |at| self.clock.since(at))
    }

    fn pace(&self) -> DiskPace {
        let probation = self.limit * PROBATIONS[self.stalls.clamp(1, PROBATIONS.len()) - 1];
        if self.is_stalled {
            DiskPace::Stalled
        } else if self.time_since_slow() < probation {
            DiskPace::Slow
        } else {
            DiskPace::Normal
        }
    }
}

#[cfg(test)]
mod tests {
    use super::DiskPace::{Normal, Slow, Stalled};
    use super::*;

    fn detector() -> StallDetector {
        StallDetector::new(Duration::from_secs(5))
    }

    /// Samples the same counts every 100 ms, and returns the last verdict.
    fn after(ms: u64, disk: &mut StallDetector, counts: &[(u64, u64)]) -> DiskPace {
        let step = Duration::from_millis(100);
        (0..ms / 100).fold(Normal, |_, _| disk.sample(counts, disk.sampled_at + step))
    }

    #[test]
    fn a_stall_lasts_until_a_write_is_quick() {
        let disk = &mut detector();
        assert_eq!(after(2_400, disk, &[(1, 0)]), Normal);
        assert_eq!(after(2_400, disk, &[(1, 0)]), Slow);
        assert_eq!(after(400, disk, &[(1, 0)]), Stalled);
        assert_eq!(after(60_000, disk, &[(1, 1)]), Stalled);
        assert_eq!(after(4_000, disk, &[(2, 2)]), Slow);
        assert_eq!(after(1_100, disk, &[(2, 2)]), Normal);
    }

    #[test]
    fn a_growing_queue_is_no_stall() {
        let disk = &mut detector();
        for n in 1..200 {
            assert_eq!(after(1_000, disk, &[(5 * n, n)]), Normal);
        }
    }

    #[test]
    fn a_writer_without_completions_is_not_hidden_by_another() {
        let disk = &mut detector();
        for n in 1..100 {
            let pace = after(100, disk, &[(n, 0), (n, n)]);
            assert_eq!(pace == Stalled, n > 50, "{n}");
        }
    }

    #[test]
    fn a_refused_write_is_not_waited_for() {
        let disk = &mut detector();
        after(100, disk, &[(1, 0)]);
        assert_eq!(after(9_000, disk, &[(0, 0)]), Normal);
    }

    #[test]
    fn a_pause_of_the_process_is_no_stall() {
        let disk = &mut detector();
        after(100, disk, &[(1, 0)]);
        let resumed = disk.sampled_at + Duration::from_secs(60);
        assert_eq!(disk.sample(&[(1, 0)], resumed), Normal);
    }

    #[test]
    fn repeated_stalls_lengthen_the_probation_until_they_are_forgotten() {
        let disk = &mut detector();
        let rounds = [(5, 2), (15, 2), (45, 2), (135, 2), (135, 600), (5, 2)];
        for (n, (probation_s, rest_s)) in (0..).step_by(2).zip(rounds) {
            assert_eq!(after(6_000, disk, &[(n + 1, n)]), Stalled);
            assert_eq!(after(100, disk, &[(n + 1, n + 1)]), Stalled);
            let idle = [(n + 2, n + 2)];
            assert_eq!(after((probation_s - 1) * 1000, disk, &idle), Slow);
            assert_eq!(after(rest_s * 1000, disk, &idle), Normal);
        }
    }
}
