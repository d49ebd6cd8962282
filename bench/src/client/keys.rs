//! Draws the shard of each batch, as the keys of independent publishers would.
//!
//! Connections that walk the shards in order meet on them, and share commits and replicated batches that real keys do not.

use clap::Args;
use rand::distr::weighted::WeightedIndex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

const MAX_SKEW: f64 = 4.0;

#[derive(Debug, Clone, Copy, Default, Args)]
pub(crate) struct KeyArgs {
    /// Favour the first shards: the Nth gets batches in proportion to 1 / N^EXPONENT. From 0, which is even, to 4
    #[arg(long, value_name = "EXPONENT", default_value_t = 0.0, value_parser = parse_skew)]
    pub skew: f64,
}

fn parse_skew(text: &str) -> Result<f64, String> {
    let skew = text
        .parse()
        .ok()
        .filter(|skew| (0.0..=MAX_SKEW).contains(skew));
    skew.ok_or_else(|| format!("give a number from 0 to {MAX_SKEW}"))
}

pub(crate) struct ShardDraw {
    random: SmallRng,
    shard_count: usize,
    /// `None` if all shards are equally likely.
    weights: Option<WeightedIndex<f64>>,
}

impl ShardDraw {
    /// `shards` must not be empty. Equal seeds give equal draws.
    pub(crate) fn new(shards: &[u32], keys: KeyArgs, seed: u64) -> Self {
        let weights = shards
            .iter()
            .map(|shard| f64::from(shard + 1).powf(-keys.skew));
        Self {
            random: SmallRng::seed_from_u64(seed),
            shard_count: shards.len(),
            weights: WeightedIndex::new(weights).ok().filter(|_| keys.skew > 0.0),
        }
    }

    /// An index into the shards.
    pub(crate) fn draw(&mut self) -> usize {
        match &self.weights {
            Some(weights) => self.random.sample(weights),
            None => self.random.random_range(0..self.shard_count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn draws(skew: f64, seed: u64) -> Vec<usize> {
        let mut shards = ShardDraw::new(&[0, 1, 2, 3], KeyArgs { skew }, seed);
        (0..10_000).map(|_| shards.draw()).collect()
    }

    #[test]
    fn shards_get_the_shares_that_the_skew_gives_them() {
        for (skew, shares) in [(0.0, [2_500; 4]), (1.0, [4_800, 2_400, 1_600, 1_200])] {
            let drawn = draws(skew, 1);
            for (shard, share) in shares.into_iter().enumerate() {
                let count = drawn.iter().filter(|index| **index == shard).count();
                assert!(count.abs_diff(share) < 200, "{skew}: {count} for {shard}");
            }
        }
    }

    #[test]
    fn a_seed_repeats_and_a_draw_says_nothing_of_the_next() {
        let drawn = draws(0.0, 1);
        assert_eq!(drawn, draws(0.0, 1));
        assert_ne!(drawn, draws(0.0, 2));
        let in_order = drawn.windows(2).filter(|pair| pair[1] == (pair[0] + 1) % 4);
        assert!(in_order.count().abs_diff(2_500) < 200);
    }
}
