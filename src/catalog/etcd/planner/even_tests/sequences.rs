//! Random sequences of changes to a cluster, after each of which it must be even.
//!
//! `FELIX_PLANNER_SEEDS=FROM..TO` runs other seeds.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::ids::NodeId;
use rand::rngs::ChaCha8Rng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::model::{Model, Origin, name, node};
use crate::etcd::shard::ShardState;

const CHANGES: usize = 14;
const CORES: [u16; 6] = [1, 2, 4, 6, 8, 12];
const MAX_BROKERS: usize = 9;
const MAX_SHARDS: usize = 100;
/// Long enough for the planner to forget that a broker has failed.
const QUIET_S: u64 = 3 * 3600;

#[derive(Debug, Clone, Copy)]
enum Change {
    Declare(Origin),
    Remove,
    Kill,
    Drain,
    Stop,
    HangDisk,
    Decommission,
    Add,
    BringBack,
    SetCores,
    Rebalance,
}

const ALL_CHANGES: [Change; 15] = {
    use Change::*;
    [
        Declare(Origin::Created),
        Declare(Origin::Created),
        Declare(Origin::Restored),
        Declare(Origin::Hashed),
        Remove,
        Kill,
        Kill,
        Drain,
        Stop,
        HangDisk,
        Decommission,
        Add,
        BringBack,
        SetCores,
        Rebalance,
    ]
};

/// The most that one of `parts` may have of `total`: 1.25 times the mean, plus one.
fn bound(total: usize, parts: usize) -> usize {
    total * 5 / (parts * 4) + 1
}

struct Run {
    model: Model,
    random: ChaCha8Rng,
    cores: u16,
    brokers_started: usize,
    /// The seed and the changes so far, for the message of a failure.
    history: String,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut random = ChaCha8Rng::seed_from_u64(seed);
        let brokers = 3 + seed as usize % (MAX_BROKERS - 2);
        let cores = *CORES.choose(&mut random).unwrap();
        Self {
            model: Model::of(brokers, cores),
            random,
            cores,
            brokers_started: brokers,
            history: format!("seed {seed}, {brokers} brokers of {cores} cores"),
        }
    }

    fn serving(&self) -> Vec<NodeId> {
        let view = &self.model.view;
        let active = view.active().filter(|node| !view.is_away(node));
        active.cloned().collect()
    }

    /// A broker without which every replicated shard still has a majority.
    fn dispensable(&mut self) -> Option<NodeId> {
        let serving = self.serving();
        let node = serving.choose(&mut self.random)?;
        let keeps_majority = |state: &ShardState| {
            let replicas = state.replicas.iter();
            let left = replicas.filter(|other| *other != node && serving.contains(other));
            state.replicas.len() == 1 || 2 * left.count() > state.replicas.len()
        };
        let mut states = self.model.view.shards.values();
        (serving.len() > 2 && states.all(|state| keeps_majority(state))).then(|| node.clone())
    }

    /// `None` if the cluster does not allow the change.
    fn make(&mut self, change: Change) -> Option<()> {
        match change {
            Change::Declare(origin) => self.declare(origin),
            Change::Remove => {
                let names = Vec::from_iter(self.model.view.specs.keys());
                let removal =
                    (self.model.view).removal(names.choose(&mut self.random)?, false, None, None);
                self.model.apply(removal);
            }
            Change::Kill => self.lose_broker(Model::kill)?,
            Change::Drain => self.lose_broker(Model::drain)?,
            Change::Stop => self.lose_broker(Model::stop)?,
            Change::HangDisk => self.lose_broker(Model::hang_disk)?,
            Change::Decommission => {
                self.bring_back();
                let widest = self.model.view.specs.values().map(|spec| spec.replicas);
                if self.serving().len() > widest.fold(3, u16::max).into() {
                    self.lose_broker(Model::decommission)?;
                }
            }
            Change::Add if self.model.view.nodes.len() == MAX_BROKERS => return None,
            Change::Add => {
                self.model.start(&node(self.brokers_started), self.cores);
                self.brokers_started += 1;
            }
            Change::BringBack => self.bring_back(),
            Change::SetCores => {
                self.cores = *CORES.choose(&mut self.random)?;
                let is_for_all = self.random.random_bool(0.7);
                for node in self.serving() {
                    if is_for_all || self.random.random() {
                        self.model.start(&node, self.cores);
                    }
                }
            }
            Change::Rebalance => self.rebalance(),
        }
        Some(())
    }

    fn declare(&mut self, origin: Origin) {
        let (streams, shards) = match self.random.random_range(0..4) {
            0 => (8, 1),
            1 => (2, self.random.random_range(2..8)),
            _ => (1, self.random.random_range(8..50)),
        };
        let replicas = *[1, 3, 3, 3, 3, 5].choose(&mut self.random).unwrap();
        let is_possible = replicas <= self.serving().len();
        for _ in 0..streams {
            // Names are used again.
            let name = name(self.random.random_range(0..40));
            let view = &self.model.view;
            if is_possible && view.shards.len() < MAX_SHARDS && !view.specs.contains_key(&name) {
                self.model.declare(&name, shards, replicas, origin);
            }
        }
    }

    fn lose_broker(&mut self, lose: fn(&mut Model, &NodeId)) -> Option<()> {
        let node = self.dispensable()?;
        self.history += &format!(" {node}");
        lose(&mut self.model, &node);
        self.model.settle();
        if self.model.view.is_away(&node) {
            self.check_leaders();
        } else {
            self.check_leaders_of_whole_cluster();
        }
        Some(())
    }

    fn bring_back(&mut self) {
        let view = &self.model.view;
        let away = Vec::from_iter(view.nodes.keys().filter(|node| view.is_away(node)).cloned());
        away.iter().for_each(|node| self.model.restart(node));
        self.model.wait(6);
        for (id, state) in &self.model.view.shards {
            let history = &self.history;
            assert_eq!(state.leader.node, state.replicas[0], "{id}: {history}");
        }
    }

    fn rebalance(&mut self) {
        self.model.rebalance();
        self.check_leaders();
        assert_eq!(self.model.view.uneven_stand_ins(), 0, "{}", self.history);
        self.bring_back();
        for node in self.serving() {
            let [held, led] = self.model.cores(&node);
            // Shards that share a broker pairwise can outnumber the cores, although no broker holds a shard for each
            // core. All replicas of a shard have one slot, so two of them then share a core.
            for (counts, least) in [(held, 2), (led, 1)] {
                let most = bound(counts.iter().sum(), counts.len()).max(least);
                let is_even = counts.iter().all(|count| *count <= most);
                assert!(is_even, "{node} has {counts:?}: {}", self.history);
            }
        }
    }

    fn shards_led_by(&self, brokers: &[NodeId]) -> Vec<&ShardState> {
        let states = self.model.view.shards.values().map(|state| &**state);
        states
            .filter(|state| brokers.contains(&state.leader.node))
            .collect()
    }

    /// The busiest broker leads no more than the bound, or else as few as any choice among the replicas allows.
    fn check_leaders(&self) {
        let serving = self.serving();
        let states = self.shards_led_by(&serving);
        let counts = serving
            .chunks(1)
            .map(|broker| self.shards_led_by(broker).len());
        let most = counts.max().unwrap();
        if most <= bound(states.len(), serving.len()) {
            return;
        }
        let choices = states.iter().map(|state| {
            Vec::from_iter(state.replicas.iter().filter(|node| serving.contains(node)))
        });
        let limits = serving.iter().map(|node| (node, most - 1)).collect();
        assert!(
            !can_assign(&Vec::from_iter(choices), &limits),
            "leaders {:?}: {}",
            self.model.leads(),
            self.history
        );
    }

    /// After a decommission no broker is away, so preferred leaders keep their shards. A broker with more of those than
    /// the bound must get no others.
    fn check_leaders_of_whole_cluster(&self) {
        let serving = self.serving();
        let states = self.shards_led_by(&serving);
        let mut limits = BTreeMap::new();
        for node in &serving {
            let preferring = states.iter().filter(|state| state.replicas[0] == *node);
            limits.insert(
                node,
                bound(states.len(), serving.len()).max(preferring.count()),
            );
        }
        let choices = states.iter().map(|state| {
            let is_fixed = serving.contains(&state.replicas[0]);
            let able = state.replicas.iter().filter(|node| serving.contains(node));
            Vec::from_iter(able.take(if is_fixed { 1 } else { usize::MAX }))
        });
        let is_within_limits = limits.iter().all(|(node, limit)| {
            let led = states.iter().filter(|state| state.leader.node == **node);
            led.count() <= *limit
        });
        assert!(
            is_within_limits || !can_assign(&Vec::from_iter(choices), &limits),
            "leaders {:?}: {}",
            self.model.leads(),
            self.history
        );
    }
}

/// Whether each shard can get one of its choices within the limits. By Hall's theorem it can, unless some set of
/// brokers has less room than there are shards that have no choice outside it.
fn can_assign(choices: &[Vec<&NodeId>], limits: &BTreeMap<&NodeId, usize>) -> bool {
    (0..1u32 << limits.len()).all(|bits| {
        let members = (0..)
            .zip(limits.keys())
            .filter(|(at, _)| bits >> at & 1 == 1);
        let set = BTreeSet::from_iter(members.map(|(_, node)| *node));
        let is_confined = |nodes: &&Vec<&NodeId>| nodes.iter().all(|node| set.contains(node));
        choices.iter().filter(is_confined).count() <= set.iter().map(|node| limits[node]).sum()
    })
}

#[test]
fn leaders_and_cores_stay_even_through_random_changes() {
    let seeds = std::env::var("FELIX_PLANNER_SEEDS").unwrap_or("0..14".into());
    let (from, to) = seeds.split_once("..").expect("FROM..TO");
    for seed in from.parse().unwrap()..to.parse().unwrap() {
        let mut run = Run::new(seed);
        run.declare(Origin::Created);
        let drawn = (0..CHANGES).map(|_| *ALL_CHANGES.choose(&mut run.random).unwrap());
        for change in Vec::from_iter(drawn.chain([Change::Rebalance])) {
            run.history += &format!(", {change:?}");
            run.make(change);
            run.model.wait(QUIET_S);
        }
    }
}
