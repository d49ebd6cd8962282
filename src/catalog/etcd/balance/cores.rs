//! Keeps the cores of each broker even while replicas and leaders move.
//!
//! A shard's slot fixes its core on every running broker, so the only choice here is which shards move.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Add;

use felix_uring_protocol::ids::ShardId;

use super::{Balancer, Role, Stream, hand_overs};

/// What a move does for its two cores, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CoreFit {
    HelpsBoth,
    RelievesGiver,
    HarmsNeither,
    TakerHasRoom,
    Any,
}

/// How much a move adds to the unevenness; negative if it helps. The earlier field decides.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub in_stream: i64,
    pub overall: i64,
}

impl Add for Cost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            in_stream: self.in_stream + other.in_stream,
            overall: self.overall + other.overall,
        }
    }
}

/// What a move costs the core that gives a shard, and the one that takes it.
struct CoreCosts {
    giver: Cost,
    taker: Cost,
}

/// What a change of leader costs. Even brokers matter more than even cores.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct HandOverCost {
    overload: i64,
    brokers: Cost,
    cores: Cost,
}

impl HandOverCost {
    fn helps_cores(self) -> bool {
        self.cores < Cost::default()
    }

    fn pays(self) -> bool {
        self < Self::default()
    }

    fn pays_with(self, other: Self) -> bool {
        let both = Self {
            overload: self.overload + other.overload,
            brokers: self.brokers + other.brokers,
            cores: self.cores + other.cores,
        };
        both.pays()
    }
}

/// Hand-overs from one broker to another that can be traded for those in the opposite direction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Direction {
    /// Shards trade within their stream. `None` for the streams of one shard, which trade with each other.
    stream: Option<usize>,
    from: usize,
    to: usize,
}

/// A shard whose leader could be handed over, by its indexes.
#[derive(Clone, Copy)]
struct Offer {
    stream: usize,
    shard: usize,
}

impl Balancer<'_> {
    /// The fits to try, one after another.
    pub(super) fn core_fits(&self) -> &'static [CoreFit] {
        use CoreFit::*;
        if self.has_cores() {
            &[HelpsBoth, RelievesGiver, HarmsNeither, TakerHasRoom, Any]
        } else {
            &[Any]
        }
    }

    pub(super) fn has_cores(&self) -> bool {
        self.empty.sizes.iter().any(|size| size.cores > 1)
    }

    /// The shard's core on each broker.
    pub(super) fn cores_of(&self, shard: &ShardId) -> Vec<u16> {
        let mut known = BTreeMap::from([(1, 0)]);
        let cores = self.empty.sizes.iter().map(|size| size.cores);
        cores
            .map(|cores| {
                *known
                    .entry(cores)
                    .or_insert_with(|| self.view.core_of(shard, cores))
            })
            .collect()
    }

    fn core_costs(
        &self,
        stream: &Stream,
        role: Role,
        shard: usize,
        from: usize,
        to: usize,
    ) -> CoreCosts {
        let cores = &stream.shards[shard].cores;
        let cost = |broker: usize, step| Cost {
            in_stream: stream.tallies[role as usize].core_cost(broker, cores[broker], step),
            overall: self.totals[role as usize].core_cost(broker, cores[broker], step),
        };
        CoreCosts {
            giver: cost(from, -1),
            taker: cost(to, 1),
        }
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
        let CoreCosts { giver, taker } = self.core_costs(stream, role, shard, from, to);
        match (giver.cmp(&Cost::default()), taker.cmp(&Cost::default())) {
            (_, Greater) => CoreFit::Any,
            (Less, Less) => CoreFit::HelpsBoth,
            (Less, Equal) => CoreFit::RelievesGiver,
            (Equal, _) => CoreFit::HarmsNeither,
            (Greater, _) => CoreFit::TakerHasRoom,
        }
    }

    /// `None` unless `from` leads the shard.
    fn hand_over_cost(
        &self,
        stream: &Stream,
        shard: usize,
        from: usize,
        to: usize,
    ) -> Option<HandOverCost> {
        if stream.shards[shard].replicas[0] != from {
            return None;
        }
        let brokers = Cost {
            in_stream: stream.tallies[Role::Leader as usize].cost_of_move(from, to),
            overall: self.totals[Role::Leader as usize].cost_of_move(from, to),
        };
        let CoreCosts { giver, taker } = self.core_costs(stream, Role::Leader, shard, from, to);
        Some(HandOverCost {
            overload: self.overload_of_hand_over(from, to),
            brokers,
            cores: giver + taker,
        })
    }

    /// Hands leaders over where that helps cores. If it harms the brokers, another shard is handed back.
    pub(super) fn trade_leaders(
        &mut self,
        streams: &mut [Stream],
        may_lead: &dyn Fn(&ShardId, usize) -> bool,
    ) {
        if !self.has_cores() {
            return;
        }
        let mut by_direction: BTreeMap<Direction, Vec<Offer>> = BTreeMap::new();
        for (index, stream) in streams.iter().enumerate() {
            for (from, to, shard) in hand_overs(stream, may_lead) {
                let direction = Direction {
                    stream: (stream.shards.len() > 1).then_some(index),
                    from,
                    to,
                };
                by_direction.entry(direction).or_default().push(Offer {
                    stream: index,
                    shard,
                });
            }
        }
        for (&direction, offers) in &by_direction {
            let opposite = Direction {
                from: direction.to,
                to: direction.from,
                ..direction
            };
            let returns = by_direction.get(&opposite).map_or(&[][..], Vec::as_slice);
            self.trade(streams, direction, offers, returns);
        }
    }

    fn trade(
        &mut self,
        streams: &mut [Stream],
        Direction { from, to, .. }: Direction,
        offers: &[Offer],
        returns: &[Offer],
    ) {
        // Shards on the same cores fare alike, which keeps the search from being quadratic.
        let mut hopeless = BTreeSet::new();
        for offer in offers {
            let stream = &mut streams[offer.stream];
            let cores = &stream.shards[offer.shard].cores;
            let core_pair = (cores[from], cores[to]);
            let Some(cost) = self.hand_over_cost(stream, offer.shard, from, to) else {
                continue;
            };
            if !cost.helps_cores() || hopeless.contains(&core_pair) {
                continue;
            }
            self.exchange(stream, offer.shard, from, to);
            if cost.pays() {
                continue;
            }
            let in_return = returns.iter().find(|other| {
                self.hand_over_cost(&streams[other.stream], other.shard, to, from)
                    .is_some_and(|other_cost| cost.pays_with(other_cost))
            });
            if let Some(other) = in_return {
                self.exchange(&mut streams[other.stream], other.shard, to, from);
            } else {
                // Undo the hand-over. Neither exchange counts as a move.
                self.exchange(&mut streams[offer.stream], offer.shard, to, from);
                self.moves -= 2;
                hopeless.insert(core_pair);
            }
        }
    }
}
