//! Tracks the longest time between two successful operations on each shard.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// For each shard: the time of its last successful operation, and the longest gap between two.
#[derive(Debug, Default)]
pub(crate) struct Gaps(Mutex<BTreeMap<u32, (Instant, Duration)>>);

impl Gaps {
    pub(crate) fn note(&self, shard: u32, now: Instant) {
        let mut shards = self.0.lock();
        let (last, longest) = shards.entry(shard).or_insert((now, Duration::ZERO));
        (*last, *longest) = (now, (now - *last).max(*longest));
    }

    /// How many shards have had a successful operation since `then`.
    pub(crate) fn moved_since(&self, then: Instant) -> usize {
        self.0
            .lock()
            .values()
            .filter(|(last, _)| *last > then)
            .count()
    }

    pub(crate) fn longest(&self) -> Duration {
        self.0
            .lock()
            .values()
            .map(|(_, longest)| *longest)
            .max()
            .unwrap_or_default()
    }
}
