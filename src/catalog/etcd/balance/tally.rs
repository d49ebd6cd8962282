//! Counts replicas or leaders, and prices their distance from an even spread.
//!
//! A broker's *share* is proportional to its weight, and its cores have equal parts of it. Both may be rounded either
//! way. A *cost* is how much the squared distance from a share grows.

use std::collections::BTreeMap;
use std::rc::Rc;

#[derive(Clone, Copy)]
pub(super) struct BrokerSize {
    pub weight: i64,
    pub cores: u16,
}

/// How many replicas, or how many leaders, each broker and each core has. Brokers are named by their index.
#[derive(Clone)]
pub(super) struct Tally {
    pub sizes: Rc<[BrokerSize]>,
    total_weight: i64,
    pub counts: Vec<i64>,
    /// Only of brokers with several cores.
    of_cores: BTreeMap<(usize, u16), i64>,
    sum: i64,
}

impl Tally {
    pub(super) fn new(sizes: Rc<[BrokerSize]>) -> Self {
        Self {
            total_weight: sizes.iter().map(|it| it.weight).sum(),
            counts: vec![0; sizes.len()],
            sizes,
            of_cores: BTreeMap::new(),
            sum: 0,
        }
    }

    pub(super) fn add(&mut self, broker: usize, core: u16, step: i64) {
        self.counts[broker] += step;
        self.sum += step;
        if self.sizes[broker].cores > 1 {
            *self.of_cores.entry((broker, core)).or_default() += step;
        }
    }

    /// The cost of changing the broker's count by `step`.
    pub(super) fn cost(&self, broker: usize, step: i64) -> i64 {
        self.cost_of_part(broker, 1, self.counts[broker], step)
    }

    pub(super) fn cost_of_move(&self, from: usize, to: usize) -> i64 {
        self.cost(from, -1) + self.cost(to, 1)
    }

    /// Like [`Self::cost`], but only for what exceeds the broker's share by more than a quarter.
    pub(super) fn overload(&self, broker: usize, step: i64) -> i64 {
        let share = self.sum * self.sizes[broker].weight;
        let rounded_up = (share + self.total_weight - 1) / self.total_weight;
        let limit = rounded_up.max(share * 5 / (self.total_weight * 4));
        cost_above(limit, self.counts[broker], step)
    }

    /// Whether the broker's count exceeds its share by more than a quarter and one.
    pub(super) fn needs_relief(&self, broker: usize) -> bool {
        let share = self.sum * self.sizes[broker].weight;
        self.counts[broker] > share * 5 / (self.total_weight * 4) + 1
    }

    /// Like [`Self::core_cost`], but only for what exceeds the mean of the broker's cores by a quarter and one.
    pub(super) fn core_overload(&self, broker: usize, core: u16, step: i64) -> i64 {
        let count = self.of_cores.get(&(broker, core)).copied().unwrap_or(0);
        let cores = i64::from(self.sizes[broker].cores);
        cost_above(self.counts[broker] * 5 / (cores * 4) + 1, count, step)
    }

    /// The cost of changing the count of one of the broker's cores by `step`.
    pub(super) fn core_cost(&self, broker: usize, core: u16, step: i64) -> i64 {
        let count = self.of_cores.get(&(broker, core)).copied().unwrap_or(0);
        match self.sizes[broker].cores {
            1 => 0,
            cores => self.cost_of_part(broker, cores.into(), count, step),
        }
    }

    fn cost_of_part(&self, broker: usize, parts: i64, count: i64, step: i64) -> i64 {
        let (share, divisor) = (
            self.sum * self.sizes[broker].weight,
            self.total_weight * parts,
        );
        let least = share / divisor;
        let most = least + i64::from(share % divisor > 0);
        let distance = |count: i64| (count - count.clamp(least, most)).pow(2);
        distance(count + step) - distance(count)
    }
}

fn cost_above(limit: i64, count: i64, step: i64) -> i64 {
    let excess = |count: i64| (count - limit).max(0).pow(2);
    excess(count + step) - excess(count)
}
