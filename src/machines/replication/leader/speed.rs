//! Finds out which brokers answer a leader clearly sooner than others, so that commits wait for the nearest majority.
//!
//! A core compares brokers, not the followers of single shards: all its shards then supply the evidence, and a shard that
//! is rarely written or has just opened profits from it.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::MonoTime;

/// Mean answer times are compared once in this time.
const PERIOD: Duration = Duration::from_secs(1);
/// One broker is clearly faster than another if that takes this many times as long, and also `MIN_GAIN` longer.
const MIN_RATIO: u32 = 2;
const MIN_GAIN: Duration = Duration::from_millis(5);
/// A verdict changes after so many periods in a row against it.
const PERIODS: u32 = 4;
/// Each time that a broker has been found faster than another, finding that again takes twice as many periods, so that
/// two brokers that are slow in turns do not keep changing places. This is the most doublings.
const MAX_DOUBLINGS: u32 = 6;
/// The doublings are forgotten after this long without a change.
const CALM: Duration = Duration::from_secs(900);

/// The answer times of the brokers that follow one core. The caller numbers those brokers from 0.
#[derive(Debug, Default)]
pub struct Speeds {
    samples: Vec<Sample>,
    period_ends: MonoTime,
    /// By (faster, slower).
    verdicts: BTreeMap<(usize, usize), Verdict>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Sample {
    total_us: u64,
    answers: u64,
}

#[derive(Debug, Default)]
struct Verdict {
    is_faster: bool,
    /// The periods in a row that have contradicted `is_faster`.
    contradictions: u32,
    doublings: u32,
    changed_at: MonoTime,
}

impl Verdict {
    /// Returns whether the verdict has changed.
    fn observe(&mut self, is_faster: bool, now: MonoTime) -> bool {
        if now.since(self.changed_at) >= CALM {
            self.doublings = 0;
        }
        if is_faster == self.is_faster {
            self.contradictions = 0;
            return false;
        }
        self.contradictions += 1;
        let doublings = if is_faster { self.doublings } else { 0 };
        if self.contradictions < PERIODS << doublings {
            return false;
        }
        *self = Self {
            is_faster,
            contradictions: 0,
            doublings: (self.doublings + u32::from(is_faster)).min(MAX_DOUBLINGS),
            changed_at: now,
        };
        true
    }
}

impl Speeds {
    /// The broker has answered a request that was sent at `sent_at`.
    #[inline]
    pub fn on_answer(&mut self, broker: usize, sent_at: MonoTime, now: MonoTime) {
        if self.samples.len() <= broker {
            self.samples.resize(broker + 1, Sample::default());
        }
        let sample = &mut self.samples[broker];
        sample.total_us += now.as_micros().saturating_sub(sent_at.as_micros());
        sample.answers += 1;
    }

    /// Ends the period if that is due. Returns the verdicts that have changed, as (faster, slower).
    pub fn on_time(&mut self, now: MonoTime) -> Vec<(usize, usize)> {
        let mut changed = Vec::new();
        if now < self.period_ends {
            return changed;
        }
        // The caller's timer is coarse, so the periods keep to their grid where they can.
        self.period_ends = (self.period_ends + PERIOD).max(now + PERIOD / 2);
        // A period says nothing about a broker that has not answered in it.
        let samples = self.samples.iter_mut().map(std::mem::take).enumerate();
        let means = Vec::from_iter(samples.filter_map(|(broker, sample)| {
            let mean_us = sample.total_us.checked_div(sample.answers)?;
            Some((broker, Duration::from_micros(mean_us)))
        }));
        for &(one, mean) in &means {
            for &(other, others_mean) in means.iter().filter(|(other, _)| *other != one) {
                let is_faster = others_mean >= (mean * MIN_RATIO).max(mean + MIN_GAIN);
                let verdict = self.verdicts.entry((one, other)).or_default();
                if verdict.observe(is_faster, now) {
                    changed.push((one, other));
                }
            }
        }
        changed
    }

    /// Whether broker `one` has answered clearly sooner than `other` for some seconds.
    pub fn is_faster(&self, one: usize, other: usize) -> bool {
        let verdict = self.verdicts.get(&(one, other));
        verdict.is_some_and(|verdict| verdict.is_faster)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Feeds two brokers' answer times in ms, one pair a second. Returns the seconds at which one became the faster.
    fn changes(seconds: u64, times_ms: impl Fn(u64) -> [u64; 2]) -> Vec<u64> {
        let mut speeds = Speeds::default();
        let mut changes = Vec::new();
        for second in 1..=seconds {
            let now = MonoTime::from_micros(second * 1_000_000);
            for (broker, ms) in times_ms(second).into_iter().enumerate() {
                let sent_at = MonoTime::from_micros(now.as_micros() - ms * 1000);
                speeds.on_answer(broker, sent_at, now);
            }
            let changed = speeds.on_time(now);
            if changed.iter().any(|&(a, b)| speeds.is_faster(a, b)) {
                changes.push(second);
            }
        }
        changes
    }

    #[test]
    fn only_a_large_and_lasting_difference_counts() {
        assert_eq!(changes(600, |_| [5, 65]), [4]);
        assert!(changes(600, |_| [1, 5]).is_empty());
        assert!(changes(600, |_| [100, 190]).is_empty());
        let hiccups = |second| [5, if second % 4 == 0 { 5 } else { 900 }];
        assert!(changes(600, hiccups).is_empty());
    }

    #[test]
    fn brokers_that_are_slow_in_turns_stop_changing_places() {
        let in_turns = |second: u64| [[5, 65], [65, 5]][second as usize / 10 % 2];
        assert_eq!(changes(600, in_turns), [4, 13, 27, 37]);
    }
}
