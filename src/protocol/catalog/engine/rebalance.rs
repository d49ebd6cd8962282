//! Spreads replicas, bytes and leaderships over the *active* brokers: those that are registered, and not draining,
//! stopping or being decommissioned. A broker's *share* of each is proportional to its weight.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::shard::Goal;
use super::view::View;
use crate::ids::{NodeId, ShardId};

/// A broker may exceed its share by this many bytes without counting as overloaded.
const SLACK_BYTES: u64 = 4 << 20;

/// Disk usage, as reported by the brokers.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct Sizes {
    /// The bytes of each shard's largest replica.
    pub shards: BTreeMap<ShardId, u64>,
    /// Each broker's used plus free bytes. A broker without an entry has no limit.
    pub capacities: BTreeMap<NodeId, u64>,
}

type Placed<'a> = (&'a ShardId, Vec<NodeId>);

impl View {
    /// The moves that put every shard on the active brokers that rendezvous hashing ranks highest for it, with no
    /// broker above 110 % of its share of replicas or leaderships, as far as zones and racks allow.
    pub fn rebalance(&self) -> Vec<(ShardId, Goal)> {
        self.rebalance_with(&Sizes::default())
    }

    /// [`Self::rebalance`] that then moves large shards off brokers with over 110 % of their share of the bytes, or
    /// over nine tenths of their capacity.
    #[doc(hidden)]
    pub fn rebalance_with(&self, sizes: &Sizes) -> Vec<(ShardId, Goal)> {
        let mut placed: Vec<Placed> = Vec::new();
        for (id, state) in self.served_shards() {
            // Choose brokers regardless of how full their disks are, since the moves will change that.
            let mut replicas = Vec::new();
            for _ in state.target() {
                let free = self.active().filter(|node| !replicas.contains(*node));
                let rank = |node: &&NodeId| {
                    (
                        self.crowding(node, &replicas),
                        Reverse(self.score(id, node)),
                    )
                };
                replicas.extend(free.min_by_key(rank).cloned());
            }
            if replicas.len() == state.target().len() {
                placed.push((id, replicas));
            }
        }
        self.even_out(&mut placed, usize::MAX, |replicas, at, to| {
            self.exchange(replicas, at, to)
        });
        self.even_out_bytes(&mut placed, sizes);
        self.even_out(&mut placed, 1, |replicas, at, to| {
            let found = replicas.iter().position(|node| node == to);
            found.map(|other| replicas.swap(at, other)).is_some()
        });
        placed.retain(|(id, replicas)| {
            let state = &self.shards[*id];
            let is_same_set = replicas.iter().all(|node| state.target().contains(node));
            !is_same_set || replicas[0] != state.target()[0] || replicas[0] != state.leader.node
        });
        let goal = |replicas| Goal {
            replicas,
            first_leads: true,
        };
        placed
            .into_iter()
            .map(|(id, replicas)| (id.clone(), goal(replicas)))
            .collect()
    }

    /// Balances how often each broker is among a shard's first `places` replicas; with 1, that balances leaders. An
    /// overloaded broker first loses the shards for which its rendezvous hash score is lowest. `give(replicas, at, to)`
    /// tries to put broker `to` at index `at`.
    fn even_out(
        &self,
        placed: &mut [Placed],
        places: usize,
        give: impl Fn(&mut [NodeId], usize, &NodeId) -> bool,
    ) {
        let mut load: BTreeMap<NodeId, usize> =
            self.active().map(|node| (node.clone(), 0)).collect();
        let mut held = Vec::new();
        for (index, (id, replicas)) in placed.iter().enumerate() {
            for (at, node) in replicas.iter().enumerate().take(places) {
                *load.entry(node.clone()).or_default() += 1;
                held.push((self.score(id, node), index, at));
            }
        }
        held.sort_unstable();
        let weight = |node: &NodeId| usize::from(self.weight(node));
        let total: usize = load.keys().map(weight).sum();
        let limit = |node: &NodeId| {
            let share = held.len() * weight(node);
            (share * 11 / (total * 10)).max(share.div_ceil(total))
        };
        for &(_, index, at) in &held {
            let replicas = &mut placed[index].1;
            let from = replicas[at].clone();
            if load[&from] <= limit(&from) {
                continue;
            }
            let mut free: Vec<_> = self
                .active()
                .filter(|node| load[*node] < limit(node))
                .collect();
            free.sort_by_key(|node| load[*node] * 16 / weight(node));
            if let Some(to) = free.into_iter().find(|to| give(replicas, at, to)) {
                *load.entry(from).or_default() -= 1;
                *load.entry(to.clone()).or_default() += 1;
            }
        }
    }

    /// Moves the replica at index `at` to broker `to`, unless that worsens the spread over zones and racks.
    fn exchange(&self, replicas: &mut [NodeId], at: usize, to: &NodeId) -> bool {
        let others = || replicas.iter().filter(|node| **node != replicas[at]);
        let fits = !replicas.contains(to)
            && self.crowding(to, others()) <= self.crowding(&replicas[at], others());
        if fits {
            replicas[at] = to.clone();
        }
        fits
    }

    /// Balances stored bytes, largest shards first. A shard moves only if its new broker ends up less loaded than
    /// its old one was.
    fn even_out_bytes(&self, placed: &mut [Placed], sizes: &Sizes) {
        let size = |id: &ShardId| sizes.shards.get(id).copied().unwrap_or(0);
        let mut load: BTreeMap<NodeId, u64> = self.active().map(|node| (node.clone(), 0)).collect();
        for (id, replicas) in &*placed {
            for node in replicas {
                *load.entry(node.clone()).or_default() += size(id);
            }
        }
        let weights: u64 = load.keys().map(|node| u64::from(self.weight(node))).sum();
        let share = load.values().sum::<u64>() / weights.max(1);
        // A broker's load if it held `bytes`, as a pair: in thousandths of its space limit (90 % of its capacity), and
        // in thousandths of its balance limit (110 % of its share, plus `SLACK_BYTES`).
        let pressure = |node: &NodeId, bytes: u64| {
            let fair = share * u64::from(self.weight(node)) / 10 * 11 + SLACK_BYTES;
            let room = sizes
                .capacities
                .get(node)
                .map_or(u64::MAX, |it| it / 10 * 9);
            // The space limit comes first in the pair, since running out of space is worse than any imbalance.
            // `max(1000)` makes all brokers within that limit tie on it.
            let of = |limit: u64| u128::from(bytes) * 1000 / u128::from(limit.max(1));
            (of(room).max(1000), of(fair))
        };
        let mut by_size: Vec<_> = placed.iter_mut().filter(|(id, _)| size(id) > 0).collect();
        by_size.sort_by_key(|(id, _)| Reverse(size(id)));
        for (id, replicas) in by_size {
            for at in (0..replicas.len()).rev() {
                let (from, bytes) = (replicas[at].clone(), size(id));
                let before = pressure(&from, load[&from]);
                if before <= (1000, 1000) {
                    continue;
                }
                let after = |node| (pressure(node, load[node] + bytes), node);
                let mut free: Vec<_> = self
                    .active()
                    .map(after)
                    .filter(|it| it.0 < before)
                    .collect();
                free.sort_unstable();
                if let Some((_, to)) = free
                    .into_iter()
                    .find(|(_, to)| self.exchange(replicas, at, to))
                {
                    *load.entry(from).or_default() -= bytes;
                    *load.entry(to.clone()).or_default() += bytes;
                }
            }
        }
    }
}
