//! Spreads replicas, bytes and leaderships over the brokers and their cores. A broker's *share* of each is proportional
//! to its weight.
//!
//! A broker that is *away* (gone, draining, stopping or with a stalled disk) is expected back. It neither gives nor
//! takes replicas, and keeps its share of the preferred leaders, for which the planner spreads stand-ins meanwhile.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::balance::{Balancer, Stream};
use super::shard::Goal;
use super::store::Step;
use super::values::{Intent, Live};
use super::view::View;

/// A broker may exceed its share by this many bytes without counting as overloaded.
const SLACK_BYTES: u64 = 4 << 20;
/// How often slots and leaders are fitted to each other. Each choice changes what is best for the other.
const SLOT_ROUNDS: usize = 4;

/// Disk usage, as reported by the brokers.
#[derive(Debug, Default)]
pub struct Sizes {
    /// The bytes of each shard's largest replica.
    pub shards: BTreeMap<ShardId, u64>,
    /// Each broker's used plus free bytes. A broker without an entry has no limit.
    pub capacities: BTreeMap<NodeId, u64>,
}

/// The changes that make a cluster even.
#[derive(Debug, Default)]
pub struct Rebalance {
    pub goals: Vec<(ShardId, Goal)>,
    /// The writes that give shards other slots.
    pub slot_steps: Vec<Step>,
    /// The shards that these writes give another core when their brokers next start.
    pub changed_cores: usize,
}

impl View {
    /// The moves that give every broker its share of the replicas and leaders of each stream and cache, and of all
    /// together, as far as zones and racks allow. What is even already stays where it is, and so do the replicas of a
    /// broker that is gone or drained.
    pub fn rebalance(&self) -> Vec<(ShardId, Goal)> {
        let (balancer, streams) = self.balance_brokers(&Sizes::default());
        self.goals(&balancer, &streams)
    }

    /// [`Self::rebalance`] that also evens out each broker's cores, and moves large shards off brokers with over 110 %
    /// of their share of the bytes, or over nine tenths of their capacity.
    pub fn rebalance_with(&self, sizes: &Sizes) -> Rebalance {
        let (mut balancer, mut streams) = self.balance_brokers(sizes);
        for round in 1..=SLOT_ROUNDS {
            let before = balancer.moves;
            balancer.spread_slots(&mut streams);
            if balancer.moves == before || round == SLOT_ROUNDS {
                break;
            }
            self.spread_leaders(&mut balancer, &mut streams);
        }
        let mut rebalance = Rebalance {
            goals: self.goals(&balancer, &streams),
            ..Rebalance::default()
        };
        for stream in &streams {
            let shards = stream.shards.iter();
            let slots =
                shards.filter_map(|shard| Some((shard.id.shard, balancer.changed_slot(shard)?)));
            let slots = Vec::from_iter(slots);
            if !slots.is_empty() {
                let name = Name::of(&stream.shards[0].id);
                rebalance.slot_steps.extend(self.move_slots(&name, &slots));
                rebalance.changed_cores += slots.len();
            }
        }
        rebalance
    }

    /// Whether the broker is gone, draining, stopping or has a stalled disk, but is not being decommissioned.
    pub fn is_away(&self, node: &NodeId) -> bool {
        let is_stalled = |live: &Live| !live.disks.stalled_cores.is_empty();
        self.stays(node)
            && (!self.is_active(node) || self.live.get(node).is_some_and(|live| is_stalled(live)))
    }

    /// Whether the shard has a majority without the brokers that are away, which every step of a move needs.
    /// A full disk cannot make up for such a broker, since it does not catch up. Full disks alone stop no move, which is
    /// their remedy.
    pub fn can_move<'n>(
        &self,
        id: &ShardId,
        replicas: impl ExactSizeIterator<Item = &'n NodeId> + Clone,
    ) -> bool {
        let unable = replicas
            .clone()
            .filter(|node| self.is_away(node) || self.is_full(node, id));
        !replicas.clone().any(|node| self.is_away(node)) || 2 * unable.count() < replicas.len()
    }

    fn stays(&self, node: &NodeId) -> bool {
        let node = self.nodes.get(node);
        node.is_some_and(|node| node.intent != Intent::Leaving)
    }

    fn balance_brokers(&self, sizes: &Sizes) -> (Balancer<'_>, Vec<Stream>) {
        let mut balancer = Balancer::new(self);
        let mut by_name: BTreeMap<Name, Vec<_>> = BTreeMap::new();
        let spreads_stand_ins = self.spreads_stand_ins();
        for (id, state) in self.served_shards() {
            let staying = state.target().iter().filter(|it| self.stays(it));
            let mut replicas = self.place(id, staying.cloned().collect(), state.target().len());
            if replicas.len() < state.target().len() {
                continue;
            }
            if !spreads_stand_ins
                && self.is_away(&replicas[0])
                && self.can_move(id, state.replicas.iter())
            {
                replicas.sort_by_key(|node| (self.is_away(node), *node != state.leader.node));
            }
            let shards = by_name.entry(Name::of(id)).or_default();
            shards.push((id.clone(), replicas));
        }
        let mut streams = Vec::from_iter(by_name.into_values().map(|it| balancer.stream(it)));
        // Zones and racks rank above bytes, and bytes above counts. No step harms what ranks above it, so this ends.
        let mut before = None;
        while before.replace(balancer.moves) != Some(balancer.moves) {
            streams
                .iter_mut()
                .for_each(|it| separate(&mut balancer, it));
            let mut bytes = Stored::new(&balancer, &streams, sizes);
            balancer.spread_replicas(&mut streams, |id, from, to| {
                bytes.move_if_room(id, from, to)
            });
            bytes.even_out(&mut balancer, &mut streams);
        }
        self.spread_leaders(&mut balancer, &mut streams);
        (balancer, streams)
    }

    /// Chooses the preferred leaders. If the planner spreads no stand-ins, brokers that are away get none.
    fn spread_leaders(&self, balancer: &mut Balancer, streams: &mut [Stream]) {
        let shards = streams.iter().flat_map(|stream| &stream.shards);
        let stuck = shards.filter(|shard| !balancer.can_move(shard));
        let stuck = BTreeSet::from_iter(stuck.map(|shard| shard.id.clone()));
        let is_away = balancer.is_away.clone();
        let spreads_stand_ins = self.spreads_stand_ins();
        balancer.spread_leaders(streams, &|id, to| {
            !stuck.contains(id) && (spreads_stand_ins || !is_away[to])
        });
    }

    fn goals(&self, balancer: &Balancer, streams: &[Stream]) -> Vec<(ShardId, Goal)> {
        let shards = streams.iter().flat_map(|it| &it.shards);
        shards
            .filter_map(|shard| {
                let (state, replicas) = (&self.shards[&shard.id], balancer.names(shard));
                let first_leads = !balancer.is_away[shard.replicas[0]] && balancer.can_move(shard);
                let is_same_set = replicas.iter().all(|node| state.target().contains(node));
                let is_same_leader = replicas[0] == state.target()[0]
                    && (replicas[0] == state.leader.node || !first_leads);
                let goal = Goal {
                    replicas,
                    first_leads,
                };
                (!is_same_set || !is_same_leader).then(|| (shard.id.clone(), goal))
            })
            .collect()
    }
}

/// Moves replicas that share a zone or rack apart, followers first.
fn separate(balancer: &mut Balancer, stream: &mut Stream) {
    for at in 0..stream.shards.len() {
        for from in stream.shards[at].replicas.clone().into_iter().rev() {
            let shard = &stream.shards[at];
            let crowding = |to| balancer.crowding(shard, from, to);
            let score = |to: usize| Reverse(balancer.view.score(&shard.id, balancer.nodes[to]));
            let better = (0..balancer.nodes.len())
                .filter(|to| balancer.fits(shard, from, *to) && crowding(*to) < crowding(from));
            if let Some(to) = better.min_by_key(|to| (crowding(*to), score(*to))) {
                balancer.exchange(stream, at, from, to);
            }
        }
    }
}

/// A broker's bytes in thousandths of its two limits. The space limit comes first, since running out of space is worse
/// than any imbalance.
type Pressure = [u128; 2];
const AT_LIMITS: Pressure = [1000; 2];

/// The bytes that each broker would store.
struct Stored<'a> {
    sizes: &'a Sizes,
    bytes: Vec<u64>,
    /// Each broker's space limit (90 % of its capacity) and balance limit (110 % of its share, plus `SLACK_BYTES`).
    limits: Vec<[u64; 2]>,
}

impl Sizes {
    fn of(&self, shard: &ShardId) -> u64 {
        self.shards.get(shard).copied().unwrap_or(0)
    }
}

impl<'a> Stored<'a> {
    fn new(balancer: &Balancer, streams: &[Stream], sizes: &'a Sizes) -> Self {
        let mut bytes = vec![0; balancer.nodes.len()];
        for shard in streams.iter().flat_map(|it| &it.shards) {
            shard
                .replicas
                .iter()
                .for_each(|it| bytes[*it] += sizes.of(&shard.id));
        }
        let weight = |node: &&NodeId| u64::from(balancer.view.weight(node));
        let share =
            bytes.iter().sum::<u64>() / balancer.nodes.iter().map(weight).sum::<u64>().max(1);
        let limits = balancer.nodes.iter().map(|node| {
            let room = sizes
                .capacities
                .get(*node)
                .map_or(u64::MAX, |it| it / 10 * 9);
            [room, share * weight(node) / 10 * 11 + SLACK_BYTES]
        });
        Self {
            sizes,
            bytes,
            limits: limits.collect(),
        }
    }

    fn pressure(&self, broker: usize, more: u64) -> Pressure {
        let bytes = u128::from(self.bytes[broker] + more);
        let [space, balance] = self.limits[broker].map(|it| bytes * 1000 / u128::from(it.max(1)));
        // All brokers within the space limit tie on it.
        [space.max(1000), balance]
    }

    fn shift(&mut self, size: u64, from: usize, to: usize) {
        self.bytes[from] -= size;
        self.bytes[to] += size;
    }

    /// Counts the move of a replica, unless it would take `to` beyond its limits.
    fn move_if_room(&mut self, shard: &ShardId, from: usize, to: usize) -> bool {
        let size = self.sizes.of(shard);
        let has_room = size == 0 || self.pressure(to, size) <= AT_LIMITS;
        if has_room {
            self.shift(size, from, to);
        }
        has_room
    }

    /// Relieves the brokers beyond their limits, largest shards first. A shard moves only if its new broker ends up
    /// less loaded than its old one was.
    fn even_out(&mut self, balancer: &mut Balancer, streams: &mut [Stream]) {
        let mut by_size = Vec::new();
        for (stream, it) in streams.iter().enumerate() {
            let shards = it.shards.iter().enumerate();
            by_size.extend(shards.map(|(at, it)| (self.sizes.of(&it.id), stream, at)));
        }
        by_size.sort_by_key(|it| Reverse(it.0));
        for (size, stream, at) in by_size.into_iter().take_while(|it| it.0 > 0) {
            let stream = &mut streams[stream];
            for from in stream.shards[at].replicas.clone().into_iter().rev() {
                let before = self.pressure(from, 0);
                if before <= AT_LIMITS {
                    continue;
                }
                let fitting =
                    (0..self.bytes.len()).filter(|to| balancer.fits(&stream.shards[at], from, *to));
                let best = fitting.map(|to| (self.pressure(to, size), to)).min();
                if let Some((_, to)) = best.filter(|it| it.0 < before) {
                    balancer.exchange(stream, at, from, to);
                    self.shift(size, from, to);
                }
            }
        }
    }
}
