//! Which brokers should hold a shard: the file's ranking, weighted, and spread over zones and racks.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::shard::{Goal, ShardState};
use super::view::View;
use crate::catalog::placement::weighted_score;
use crate::ids::{NodeId, ShardId};

impl View {
    fn weight(&self, node: &NodeId) -> u8 {
        self.nodes
            .get(node)
            .map_or(1, |node| node.weight.clamp(1, 16))
    }

    fn score(&self, shard: &ShardId, node: &NodeId) -> u64 {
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

    fn active(&self) -> impl Iterator<Item = &NodeId> {
        self.live.keys().filter(|node| self.is_active(node))
    }

    /// The best active broker that is not among `held`.
    pub fn next_replica(&self, shard: &ShardId, held: &[NodeId]) -> Option<NodeId> {
        let free = self.active().filter(|node| !held.contains(node));
        free.min_by_key(|node| (self.crowding(node, held), Reverse(self.score(shard, node))))
            .cloned()
    }

    /// Adds to `held` until there are `count` or no broker is left.
    pub fn place(&self, shard: &ShardId, mut held: Vec<NodeId>, count: usize) -> Vec<NodeId> {
        while held.len() < count {
            match self.next_replica(shard, &held) {
                Some(node) => held.push(node),
                None => break,
            }
        }
        held
    }

    /// `target` with each unwanted broker exchanged, as far as others are free to take its place.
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

    /// The `count` replicas to keep: the leader, then active, spread and in-sync ones.
    pub fn narrowed(&self, shard: &ShardId, state: &ShardState, count: usize) -> Vec<NodeId> {
        let mut kept = vec![state.leader.node.clone()];
        for _ in 1..count {
            let rest = state.replicas.iter().filter(|node| !kept.contains(node));
            let best = rest.min_by_key(|node| {
                (
                    !self.is_active(node),
                    self.crowding(node, &kept),
                    !state.is_in_sync(node),
                    Reverse(self.score(shard, node)),
                )
            });
            kept.extend(best.cloned());
        }
        kept
    }

    /// The moves that put every shard where the ranking of the active brokers wants it, with no broker
    /// above 110 % of its share of replicas or leaderships, as far as zones and racks allow.
    pub fn rebalance(&self) -> Vec<(ShardId, Goal)> {
        let mut placed: Vec<(&ShardId, Vec<NodeId>)> = Vec::new();
        for (id, state) in &self.shards {
            let replicas = self.place(id, Vec::new(), state.target().len());
            if replicas.len() == state.target().len() {
                placed.push((id, replicas));
            }
        }
        self.even_out(&mut placed, usize::MAX, |replicas, at, to| {
            let others = || replicas.iter().filter(|node| **node != replicas[at]);
            let fits = !replicas.contains(to)
                && self.crowding(to, others()) <= self.crowding(&replicas[at], others());
            if fits {
                replicas[at] = to.clone();
            }
            fits
        });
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

    /// Counts the first `places` of each list. Overloaded brokers `give` away where they rank lowest.
    fn even_out(
        &self,
        placed: &mut [(&ShardId, Vec<NodeId>)],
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
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::engine::key::{Key, Name};
    use crate::catalog::engine::store::Entry;
    use crate::catalog::engine::values::{encode, Id, Live, Node};
    use crate::catalog::rank_nodes;
    use crate::ids::Generation;

    fn put(view: &mut View, key: Key, value: &impl serde::Serialize) {
        view.revision += 1;
        view.apply(&Entry {
            key: key.to_string(),
            value: Some(encode(value)),
            revision: view.revision,
        });
    }

    /// Brokers named `ZONE-RACK-N`, or without either.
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
                suspects: BTreeMap::new(),
                rejects: None,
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
}
