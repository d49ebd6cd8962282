//! Keeps the cores of each broker even while replicas and leaders move.
//!
//! A shard's slot fixes its core on every broker, so the only choice is which shards move.

use std::collections::{BTreeMap, BTreeSet};

use super::{hand_overs, Balancer, Role, Stream};
use crate::ids::ShardId;

/// What a move does for its two cores, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CoreFit {
    HelpsBoth,
    RelievesGiver,
    HarmsNeither,
    TakerHasRoom,
    Any,
}

/// Costs in the order of their rank: for the stream's and then all leaders over brokers, and the same over cores.
type Cost = [i64; 4];

impl Balancer<'_> {
    /// The fits to try, one after another.
    pub(super) fn core_fits(&self) -> &'static [CoreFit] {
        use CoreFit::*;
        match self.has_cores() {
            true => &[HelpsBoth, RelievesGiver, HarmsNeither, TakerHasRoom, Any],
            false => &[Any],
        }
    }

    fn has_cores(&self) -> bool {
        self.empty.sizes.iter().any(|it| it.cores > 1)
    }

    /// The shard's core on each broker.
    pub(super) fn cores_of(&self, shard: &ShardId) -> Vec<u16> {
        let mut known = BTreeMap::from([(1, 0)]);
        let cores = self.empty.sizes.iter().map(|it| it.cores);
        cores
            .map(|cores| {
                *known
                    .entry(cores)
                    .or_insert_with(|| self.view.core_of(shard, cores))
            })
            .collect()
    }

    /// The costs of a move for the giver's core and for the taker's, each within the stream and in all.
    fn core_costs(
        &self,
        stream: &Stream,
        role: Role,
        shard: usize,
        from: usize,
        to: usize,
    ) -> [[i64; 2]; 2] {
        let cores = &stream.shards[shard].cores;
        [(from, -1), (to, 1)].map(|(broker, step)| {
            [&stream.tallies, &self.totals]
                .map(|it| it[role as usize].core_cost(broker, cores[broker], step))
        })
    }

    pub(super) fn core_fit(
        &self,
        stream: &Stream,
        role: Role,
        shard: usize,
        from: usize,
        to: usize,
    ) -> CoreFit {
        use std::cmp::Ordering::*;
        match self
            .core_costs(stream, role, shard, from, to)
            .map(|it| it.cmp(&[0, 0]))
        {
            [_, Greater] => CoreFit::Any,
            [Less, Less] => CoreFit::HelpsBoth,
            [Less, Equal] => CoreFit::RelievesGiver,
            [Equal, _] => CoreFit::HarmsNeither,
            [Greater, _] => CoreFit::TakerHasRoom,
        }
    }

    /// `None` unless `from` leads the shard.
    fn hand_over_cost(
        &self,
        stream: &Stream,
        shard: usize,
        from: usize,
        to: usize,
    ) -> Option<Cost> {
        (stream.shards[shard].replicas[0] == from).then(|| {
            let [own, all] = [&stream.tallies, &self.totals]
                .map(|it| it[Role::Leader as usize].cost_of_move(from, to));
            let [giver, taker] = self.core_costs(stream, Role::Leader, shard, from, to);
            [own, all, giver[0] + taker[0], giver[1] + taker[1]]
        })
    }

    /// Hands leaders over where that helps cores. If it harms the brokers, another shard is handed back.
    pub(super) fn trade_leaders(
        &mut self,
        streams: &mut [Stream],
        may_lead: &impl Fn(&ShardId, usize) -> bool,
    ) {
        if !self.has_cores() {
            return;
        }
        // Streams of one shard trade with each other, and larger ones within themselves.
        let mut offers: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for (at, stream) in streams.iter().enumerate() {
            let group = (stream.shards.len() > 1).then_some(at);
            for (from, to, shard) in hand_overs(stream, may_lead) {
                offers
                    .entry((group, from, to))
                    .or_default()
                    .push((at, shard));
            }
        }
        for (&(group, from, to), shards) in &offers {
            let returns = offers
                .get(&(group, to, from))
                .map_or(&[][..], Vec::as_slice);
            // Shards on the same cores fare alike, which keeps the search from being quadratic.
            let mut hopeless = BTreeSet::new();
            for &(at, shard) in shards {
                let cores = [from, to].map(|it| streams[at].shards[shard].cores[it]);
                let cost = self.hand_over_cost(&streams[at], shard, from, to);
                let Some(cost) =
                    cost.filter(|it| [it[2], it[3]] < [0, 0] && !hopeless.contains(&cores))
                else {
                    continue;
                };
                self.exchange(&mut streams[at], shard, from, to);
                if cost < [0; 4] {
                    continue;
                }
                let pays =
                    |back: Cost| std::array::from_fn(|rank| cost[rank] + back[rank]) < [0; 4];
                let back = returns.iter().find(|it| {
                    self.hand_over_cost(&streams[it.0], it.1, to, from)
                        .is_some_and(pays)
                });
                let &(at, shard) = back.unwrap_or(&(at, shard));
                self.exchange(&mut streams[at], shard, to, from);
                if back.is_none() {
                    self.moves -= 2;
                    hopeless.insert(cores);
                }
            }
        }
    }
}
