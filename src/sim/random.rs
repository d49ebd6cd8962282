//! Seeded randomness, with an independent stream of random numbers for each part of the simulation.
//!
//! Separate streams keep a seed's run similar when the code changes: one more draw by the disk does not shift what the
//! network does.

use rand::rngs::ChaCha8Rng;
use rand::{Rng, SeedableRng};

/// One stream of random numbers, determined by a seed and a stream number.
#[derive(Debug)]
pub(crate) struct Choices(ChaCha8Rng);

impl Clone for Choices {
    fn clone(&self) -> Self {
        Self(ChaCha8Rng::deserialize_state(&self.0.serialize_state()))
    }
}

impl Choices {
    /// Stream `number` of `seed`.
    pub(crate) fn new(seed: u64, number: u64) -> Self {
        let mut rng = ChaCha8Rng::seed_from_u64(seed);
        rng.set_stream(number);
        Self(rng)
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// A number below `bound`; 0 when `bound` is 0.
    pub(crate) fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.0.next_u64()) * u128::from(bound)) >> 64) as u64
    }

    /// A number in `low ..= high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// A number in `low ..= high`, where `low` is above 0. Both ends are likely, and so is each order of magnitude.
    pub(crate) fn across(&mut self, low: u64, high: u64) -> u64 {
        match self.below(4) {
            0 => low,
            1 => high,
            _ => {
                let floor = low << self.below(u64::from((high / low).ilog2()) + 1);
                self.between(floor, high.min(2 * floor))
            }
        }
    }

    /// A random index below `len`. `len` must not be 0.
    pub(crate) fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// True in `per_mille` of 1000 cases.
    pub(crate) fn chance(&mut self, per_mille: u64) -> bool {
        self.below(1000) < per_mille
    }

    /// A random element of `from`, which must not be empty.
    pub(crate) fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        &from[self.index(from.len())]
    }
}

/// The random number streams of one run.
#[derive(Debug)]
pub(crate) struct Random {
    pub network: Choices,
    pub disk: Choices,
    pub schedule: Choices,
    pub workload: Choices,
    pub faults: Choices,
    /// For consumer groups, and for choosing the runs in which the cache gets extra requests and leader changes.
    pub upkeep: Choices,
    /// For faults that are injected during a compaction.
    pub heirs: Choices,
    /// For invalid catalog files.
    pub mistakes: Choices,
    pub subscribers: Choices,
}

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            network: Choices::new(seed, 1),
            disk: Choices::new(seed, 2),
            schedule: Choices::new(seed, 3),
            workload: Choices::new(seed, 4),
            faults: Choices::new(seed, 5),
            upkeep: Choices::new(seed, 6),
            heirs: Choices::new(seed, 7),
            mistakes: Choices::new(seed, 25),
            subscribers: Choices::new(seed, 9),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn streams_of_one_seed_differ_and_repeat() {
        let draw = |seed, number| -> Vec<u64> {
            let mut choices = Choices::new(seed, number);
            (0..8).map(|_| choices.number()).collect()
        };
        assert_eq!(draw(1, 1), draw(1, 1));
        assert_ne!(draw(1, 1), draw(1, 2));
        assert_ne!(draw(1, 1), draw(2, 1));
    }

    /// Seeds that were saved for regressions reproduce their failures only while the generator's output is unchanged.
    #[test]
    fn the_sequence_is_the_recorded_one() {
        let mut choices = Choices::new(7, 3);
        let drawn: Vec<u64> = (0..4).map(|_| choices.below(1000)).collect();
        assert_eq!(drawn, RECORDED);
    }

    const RECORDED: [u64; 4] = [181, 92, 979, 334];

    #[test]
    fn bounds_hold_and_are_reached() {
        let mut choices = Choices::new(3, 3);
        let drawn: Vec<u64> = (0..2000).map(|_| choices.between(5, 8)).collect();
        assert_eq!(drawn.iter().min(), Some(&5));
        assert_eq!(drawn.iter().max(), Some(&8));
        assert_eq!(choices.below(0), 0);
    }
}
