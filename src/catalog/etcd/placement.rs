//! Chooses the brokers for a shard's replicas: by rendezvous hashing as with a catalog file, but weighted, spread
//! over zones and racks, and evened out for each new stream or cache.

use std::cmp::Reverse;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::balance::Balancer;
use super::shard::ShardState;
use super::view::View;
use crate::placement::weighted_score;

impl View {
    pub(super) fn weight(&self, node: &NodeId) -> u8 {
        self.nodes
            .get(node)
            .map_or(1, |node| node.weight.clamp(1, 16))
    }

    pub(super) fn score(&self, shard: &ShardId, node: &NodeId) -> u64 {
        weighted_score(shard, node, self.weight(node))
    }

    /// How many of `others` share the broker's zone, and how many its rack. Lower is better.
    pub fn crowding<'a>(
        &self,
        node: &NodeId,
        others: impl IntoIterator<Item = &'a NodeId>,
    ) -> (usize, usize) {
        let Some(node) = self.nodes.get(node) else {
            return (0, 0);
        };
        let others = others.into_iter().filter_map(|other| self.nodes.get(other));
        others
            .filter(|other| other.zone == node.zone)
            .fold((0, 0), |(zone, rack), other| {
                let is_same_rack = node.rack.is_some() && other.rack == node.rack;
                (
                    zone + usize::from(node.zone.is_some()),
                    rack + usize::from(is_same_rack),
                )
            })
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &NodeId> {
        self.live.keys().filter(|node| self.is_active(node))
    }

    /// The best *active* broker (registered, and not stopping or being drained) outside `held`. The criteria, in order:
    /// its disk is not full, it is in another zone and rack, it has ample disk space, and its hash score. A broker
    /// whose disk is stalled is never chosen.
    pub(crate) fn next_replica(&self, shard: &ShardId, held: &[NodeId]) -> Option<NodeId> {
        self.next_replica_among(shard, held, |_| true)
    }

    pub(super) fn next_replica_among(
        &self,
        shard: &ShardId,
        held: &[NodeId],
        may_take: impl Fn(&NodeId) -> bool,
    ) -> Option<NodeId> {
        let free = self.active().filter(|node| !held.contains(node));
        let free = free.filter(|node| may_take(node) && !self.is_stalled(node, shard));
        let rank = |node: &&NodeId| {
            let (crowding, score) = (self.crowding(node, held), self.score(shard, node));
            (
                self.is_full(node, shard),
                crowding,
                self.is_tight(node),
                Reverse(score),
            )
        };
        free.min_by_key(rank).cloned()
    }

    /// Adds brokers to `held` until it has `count` or no broker is left.
    pub fn place(&self, shard: &ShardId, mut held: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        while held.len() < count {
            match self.next_replica(shard, &held) {
                Some(node) => held.push(node),
                None => break,
            }
        }
        held
    }

    /// `target` with each unwanted broker replaced by another. Unwanted brokers stay if there are too few others.
    pub fn replaced(
        &self,
        shard: &ShardId,
        target: &[NodeId],
        is_unwanted: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let (unwanted, kept): (Vec<_>, Vec<_>) = target.iter().cloned().partition(is_unwanted);
        let kept_count = kept.len();
        let mut next = self.place(shard, kept, target.len());
        if next.len() == kept_count {
            return target.to_vec();
        }
        next.extend(unwanted);
        next.truncate(target.len());
        next
    }

    /// The `count` replicas to keep: the leader, and then by preference those that are undamaged, on active brokers, in
    /// other zones and racks, and in sync.
    pub fn narrowed(&self, shard: &ShardId, state: &ShardState, count: usize) -> Vec<NodeId> {
        let mut kept = vec![state.leader.node.clone()];
        for _ in 1..count {
            let rest = state.replicas.iter().filter(|node| !kept.contains(node));
            let best = rest.min_by_key(|node| {
                (
                    self.is_damaged(node, shard),
                    !self.takes(node, shard),
                    self.crowding(node, &kept),
                    !state.is_in_sync(node),
                    Reverse(self.score(shard, node)),
                )
            });
            kept.extend(best.cloned());
        }
        kept
    }

    /// If a majority of `replicas` shares a zone or a rack, replaces one follower with a broker that passes `may_take`
    /// and improves the spread. The leader is never replaced.
    pub fn better_spread(
        &self,
        shard: &ShardId,
        replicas: &[NodeId],
        leader: &NodeId,
        may_take: impl Fn(&NodeId) -> bool,
    ) -> Option<Vec<NodeId>> {
        let improved = |at: usize| {
            let others = || replicas.iter().filter(|node| **node != replicas[at]);
            let (zone, rack) = self.crowding(&replicas[at], others());
            let is_majority = |shared: usize| shared > 0 && 2 * (shared + 1) > replicas.len();
            if !is_majority(zone) && !is_majority(rack) {
                return None;
            }
            // A broker without a zone or rack label is no improvement, because it may be in the same failure domain.
            let better = self.nodes.iter().filter_map(|(id, node)| {
                let there = self.crowding(id, others());
                let helps = (is_majority(zone) && node.zone.is_some() && there.0 < zone)
                    || (is_majority(rack)
                        && node.rack.is_some()
                        && there.0 <= zone
                        && there.1 < rack);
                (helps && !replicas.contains(id) && may_take(id))
                    .then(|| (there, Reverse(self.score(shard, id)), id))
            });
            let mut next = replicas.to_vec();
            next[at] = better.min()?.2.clone();
            Some(next)
        };
        let movable = (0..replicas.len())
            .rev()
            .filter(|at| replicas[*at] != *leader);
        movable.into_iter().find_map(improved)
    }
}

/// Places new streams and caches, one after another.
pub struct Placer<'a>(Balancer<'a>);

impl<'a> Placer<'a> {
    pub fn new(view: &'a View) -> Self {
        let mut balancer = Balancer::ignoring_cores(view);
        for (name, spec) in view.specs.iter().filter(|it| !view.is_dormant(it.0)) {
            // A name that is partly created is left out, so that its other shards are placed as they were planned.
            if view.shards_of(name).count() >= spec.shards as usize {
                view.shards_of(name)
                    .for_each(|(id, it)| drop(balancer.count(id.clone(), it.target())));
            }
        }
        Self(balancer)
    }

    /// The replicas of each shard, leader first; fewer than `replicas` if there are too few brokers.
    pub fn place(&mut self, name: &Name, shards: u32, replicas: usize) -> Vec<Vec<NodeId>> {
        let (view, nodes) = (self.0.view, self.0.nodes.clone());
        let ids = (0..shards).map(|shard| name.shard(shard));
        let hashed = ids.map(|id| (id.clone(), view.place(&id, Vec::new(), replicas)));
        let mut stream = [self.0.stream(hashed)];
        let trouble = |id: &ShardId, node| {
            (
                view.is_stalled(node, id),
                view.is_full(node, id),
                view.is_tight(node),
            )
        };
        self.0.spread_replicas(&mut stream, |id, from, to| {
            trouble(id, nodes[to]) <= trouble(id, nodes[from])
        });
        self.0
            .spread_leaders(&mut stream, &|id, to| !view.is_full(nodes[to], id));
        stream[0].shards.iter().map(|it| self.0.names(it)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::etcd::key::Key;
    use crate::etcd::store::Entry;
    use crate::etcd::values::{Id, Live, Node, encode};
    use crate::rank_nodes;
    use felix_uring_protocol::ids::Generation;

    fn put(view: &mut View, key: Key, value: &impl serde::Serialize) {
        view.revision += 1;
        view.apply(&Entry {
            key: key.to_string(),
            value: Some(encode(value)),
            revision: view.revision,
        });
    }

    /// Adds brokers to the view. A name of the form `ZONE-RACK-N` sets the broker's zone and rack.
    fn join(view: &mut View, names: &[&str], weight: u8) {
        for name in names {
            let (id, mut place) = (
                NodeId::new(name).unwrap(),
                name.rsplit('-').skip(1).map(str::to_owned),
            );
            let node = Node {
                internal: "h:1".into(),
                rack: place.next(),
                zone: place.next(),
                weight,
                ..Node::default()
            };
            put(view, Key::Node(id.clone()), &node);
            let live = Live {
                storage: Id(1),
                process: Id(1),
                started_s: 0,
                stopping: false,
                suspects: Default::default(),
                rejects: None,
                disks: Default::default(),
            };
            put(view, Key::Live(id), &live);
        }
    }

    fn shards() -> impl Iterator<Item = ShardId> {
        (0..600).map(|shard| Name::parse("stream/t/n/s").unwrap().shard(shard))
    }

    fn assign(view: &mut View, id: ShardId, replicas: Vec<NodeId>) {
        let state = ShardState::new(Generation(1), view.replica(&replicas[0]), replicas);
        put(view, Key::Shard(id), &state);
    }

    #[test]
    fn plain_brokers_rank_as_in_a_file_and_weight_is_a_share() {
        let mut view = View::default();
        join(&mut view, &["a", "b", "c", "d"], 1);
        let nodes: Vec<_> = view.nodes.keys().cloned().collect();
        for id in shards() {
            let ranked = rank_nodes(&id, &nodes, 3)
                .into_iter()
                .map(|at| &nodes[usize::from(at.0)]);
            assert!(ranked.eq(&view.place(&id, Vec::new(), 3)));
        }
        join(&mut view, &["big"], 4);
        let won = shards()
            .filter(|id| view.place(id, Vec::new(), 1)[0].as_str() == "big")
            .count();
        assert!((260..340).contains(&won), "{won}");
    }

    #[test]
    fn a_rebalance_keeps_zones_and_racks_apart_and_ends() {
        let mut view = View::default();
        join(&mut view, &["a-x-1", "a-x-2", "a-y-1", "b-x-1", "b-y-1"], 1);
        for id in shards() {
            let replicas = view.place(&id, Vec::new(), 3);
            assign(&mut view, id, replicas);
        }
        join(&mut view, &["b-y-2"], 1);
        for (id, goal) in view.rebalance() {
            assign(&mut view, id, goal.replicas);
        }
        assert_eq!(view.rebalance(), []);
        for state in view.shards.values() {
            let distinct = |len| {
                state
                    .replicas
                    .iter()
                    .map(|node| &node.as_str()[..len])
                    .collect::<std::collections::BTreeSet<_>>()
                    .len()
            };
            assert_eq!((distinct(1), distinct(3)), (2, 3), "{:?}", state.replicas);
        }
        for node in view.nodes.keys() {
            let holds = view
                .shards
                .values()
                .filter(|state| state.replicas.contains(node))
                .count();
            let leads = view
                .shards
                .values()
                .filter(|state| state.leader.node == *node)
                .count();
            assert!(holds <= 330 && leads <= 110, "{node}: {holds}, {leads}");
        }
    }

    fn named(names: &[&str]) -> Vec<NodeId> {
        names.iter().map(|it| NodeId::new(it).unwrap()).collect()
    }

    #[test]
    fn new_replicas_avoid_full_and_nearly_full_brokers() {
        let mut view = View::default();
        join(&mut view, &["full", "tight", "a", "b"], 1);
        let nodes = named(&["full", "tight"]);
        let mut live = Live::clone(&view.live[&nodes[0]]);
        live.disks.used_percent = 85;
        put(&mut view, Key::Live(nodes[1].clone()), &live);
        (live.disks.cores, live.disks.full_cores) = (1, [0].into());
        put(&mut view, Key::Live(nodes[0].clone()), &live);
        for id in shards() {
            assert_eq!(
                view.place(&id, Vec::new(), 4)[2..],
                named(&["tight", "full"])
            );
        }
    }

    #[test]
    fn a_majority_leaves_its_zone_or_rack_where_that_is_possible() {
        let mut view = View::default();
        join(&mut view, &["a-x-1", "a-x-2", "a-y-1", "b-x-1", "plain"], 1);
        let id = shards().next().unwrap();
        let spread = |view: &View, from: &[&str]| {
            let replicas = named(from);
            view.better_spread(&id, &replicas, &replicas[0], |_| true)
        };
        let racks_apart = ["a-x-1", "a-y-1", "b-x-1"];
        assert_eq!(
            spread(&view, &["a-x-1", "a-x-2", "b-x-1"]),
            Some(named(&racks_apart))
        );
        // With only two zones, two of three replicas must share one.
        assert_eq!(spread(&view, &racks_apart), None);
        join(&mut view, &["c-x-1"], 1);
        assert_eq!(
            spread(&view, &racks_apart),
            Some(named(&["a-x-1", "c-x-1", "b-x-1"]))
        );
        assert_eq!(spread(&view, &["a-x-1", "c-x-1", "b-x-1"]), None);
    }

    #[test]
    fn a_rebalance_evens_out_bytes_within_capacities_and_ends() {
        use crate::etcd::rebalance::Sizes;
        const GB: u64 = 1 << 30;
        let mut view = View::default();
        join(&mut view, &["a", "b", "c", "d"], 1);
        let (nodes, mut sizes) = (named(&["a", "b", "c", "d"]), Sizes::default());
        for id in shards() {
            let replicas = view.place(&id, Vec::new(), 1);
            // Make every shard that is placed on broker `a` large, and all other shards tiny.
            sizes
                .shards
                .insert(id.clone(), if replicas[0] == nodes[0] { GB } else { 1 });
            assign(&mut view, id, replicas);
        }
        sizes.capacities.insert(nodes[3].clone(), 10 * GB);
        for (id, goal) in view.rebalance_with(&sizes).goals {
            assign(&mut view, id, goal.replicas);
        }
        assert_eq!(view.rebalance_with(&sizes).goals, []);
        let stored = |node: &NodeId| -> u64 {
            let held = view
                .shards
                .iter()
                .filter(|(_, it)| it.replicas.contains(node));
            held.map(|(id, _)| sizes.shards[id]).sum()
        };
        let total: u64 = nodes.iter().map(stored).sum();
        assert!(stored(&nodes[3]) <= 10 * GB);
        assert!(nodes.iter().all(|node| stored(node) <= total * 2 / 5));
    }

    /// Brokers `n0`, `n1` and so on.
    fn cluster(brokers: usize) -> View {
        let mut view = View::default();
        (0..brokers).for_each(|it| join(&mut view, &[&format!("n{it}")], 1));
        view
    }

    fn name(number: usize) -> Name {
        Name::parse(&format!("stream/t/n/s{number}")).unwrap()
    }

    /// The difference between the busiest and the idlest broker, in replicas and in leaders.
    fn unevenness(view: &View, shards: &[Vec<NodeId>]) -> [usize; 2] {
        [usize::MAX, 1].map(|places| {
            let held = || shards.iter().flat_map(|it| it.iter().take(places));
            let counts = view
                .nodes
                .keys()
                .map(|node| held().filter(|it| *it == node).count());
            counts.clone().max().unwrap() - counts.min().unwrap()
        })
    }

    const WIDTHS: [u32; 18] = [12, 3, 3, 3, 6, 6, 64, 7, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1];
    /// Brokers and replicas.
    const CLUSTERS: [(usize, usize); 7] = [(3, 1), (3, 3), (4, 2), (5, 3), (6, 2), (7, 1), (12, 3)];

    fn assert_even(view: &View, streams: &[Vec<Vec<NodeId>>], in_all: usize) {
        for (shards, most) in streams
            .iter()
            .map(|it| (it, 1))
            .chain([(&streams.concat(), in_all)])
        {
            let found = unevenness(view, shards);
            assert!(
                found.iter().all(|it| *it <= most),
                "{found:?}: {} shards, {} brokers",
                shards.len(),
                view.nodes.len()
            );
        }
    }

    #[test]
    fn new_streams_are_even_each_and_together() {
        for (brokers, replicas) in CLUSTERS {
            let view = cluster(brokers);
            let mut placer = Placer::new(&view);
            let streams = (0..)
                .zip(WIDTHS)
                .map(|(at, width)| placer.place(&name(at), width, replicas));
            // A shard's replicas are chosen first, and need not include the broker that leads least.
            assert_even(&view, &Vec::from_iter(streams), 2);
        }
    }

    #[test]
    fn a_rebalance_evens_out_each_stream_and_all_together() {
        for (brokers, replicas) in CLUSTERS {
            let mut view = cluster(brokers);
            for id in (0..)
                .zip(WIDTHS)
                .flat_map(|(at, width)| (0..width).map(move |it| name(at).shard(it)))
            {
                let hashed = view.place(&id, Vec::new(), replicas);
                assign(&mut view, id, hashed);
            }
            for (id, goal) in view.rebalance() {
                assign(&mut view, id, goal.replicas);
            }
            assert_eq!(view.rebalance(), []);
            let stream = |at| {
                view.shards_of(&name(at))
                    .map(|it| it.1.replicas.clone())
                    .collect()
            };
            assert_even(&view, &Vec::from_iter((0..WIDTHS.len()).map(stream)), 1);
        }
    }

    #[test]
    fn a_new_broker_gets_its_share_and_little_else_is_copied() {
        let mut view = cluster(4);
        for (id, replicas) in shards().zip(Placer::new(&view).place(&name(0), 60, 3)) {
            assign(&mut view, id, replicas);
        }
        assert_eq!(view.rebalance(), []);
        join(&mut view, &["big"], 2);
        let mut copies = Vec::new();
        for (id, goal) in view.rebalance() {
            copies.extend(
                goal.replicas
                    .into_iter()
                    .filter(|it| !view.shards[&id].replicas.contains(it)),
            );
        }
        assert_eq!(copies.iter().filter(|it| it.as_str() == "big").count(), 60);
        // Its share is one replica of every shard, so the last donor cannot choose what it gives.
        assert!(copies.len() <= 66, "{copies:?}");
    }

    #[test]
    fn evenness_yields_to_zones_and_to_nearly_full_disks() {
        let mut view = View::default();
        join(&mut view, &["a-x-1", "b-x-1", "b-x-2", "b-x-3"], 1);
        let nodes = named(&["a-x-1", "b-x-3"]);
        let mut live = Live::clone(&view.live[&nodes[1]]);
        live.disks.used_percent = 85;
        put(&mut view, Key::Live(nodes[1].clone()), &live);
        for replicas in Placer::new(&view).place(&name(0), 24, 2) {
            assert!(
                replicas.contains(&nodes[0]) && !replicas.contains(&nodes[1]),
                "{replicas:?}"
            );
        }
    }
}
