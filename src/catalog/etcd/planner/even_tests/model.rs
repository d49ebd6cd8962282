//! A cluster whose brokers do at once what the planner asks of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::stall::DiskPace;
use felix_uring_protocol::time::MonoTime;
use serde_json::json;

use crate::RouteTable;
use crate::etcd::disks::Disks;
use crate::etcd::key::Key;
use crate::etcd::placement::Placer;
use crate::etcd::planner::{Planner, Presence};
use crate::etcd::rebalance::Sizes;
use crate::etcd::shard::{Goal, Phase, ShardState, min_in_sync};
use crate::etcd::store::{Change, Entry, Step};
use crate::etcd::values::{Cluster, ClusterState, Id, Intent, Live, Node, PlannerLimits};
use crate::etcd::view::View;

/// The time that a round of planning and the brokers' answers take.
const ROUND: Duration = Duration::from_millis(10);

#[derive(Default)]
pub(super) struct Model {
    pub view: View,
    presence: Presence,
    planner: Planner,
    now: MonoTime,
    /// Brokers that have not caught up, and so join no in-sync set.
    pub lagging: BTreeSet<NodeId>,
    pub hand_overs: usize,
    /// The most hand-overs that one leader was asked for at once.
    pub most_at_once: usize,
}

/// The ways in which a shard comes to exist.
#[derive(Debug, Clone, Copy)]
pub(super) enum Origin {
    Created,
    /// Placed without regard to other streams, and without slots.
    Restored,
    /// Placed by hashes alone, as an import and older releases do.
    Hashed,
}

pub(super) fn node(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

pub(super) fn name(number: usize) -> Name {
    Name::parse(&format!("stream/t/n/s{number}")).unwrap()
}

impl Model {
    pub(super) fn of(brokers: usize, cores: u16) -> Self {
        let mut model = Self::default();
        let mut cluster = Cluster::new(Id(1), None, ClusterState::Running);
        cluster.limits.replace_after_s = 0;
        model.put(Key::Cluster, &cluster);
        (0..brokers).for_each(|number| model.start(&node(number), cores));
        model.wait(60);
        model
    }

    pub(super) fn put(&mut self, key: Key, value: &impl serde::Serialize) {
        self.apply(Step::put(&key, 0, value));
    }

    pub(super) fn apply(&mut self, step: Step) {
        self.view.revision += 1;
        for change in step.changes {
            match change {
                Change::Put { key, value, .. } => self.store(key, Some(value)),
                Change::Delete(key) => self.store(key, None),
                Change::DeletePrefix(prefix) => {
                    let keys = self.view.shards.keys().cloned().map(Key::Shard);
                    let keys = Vec::from_iter(keys.map(|key| key.to_string()));
                    for key in keys.into_iter().filter(|key| key.starts_with(&prefix)) {
                        self.store(key, None);
                    }
                }
            }
        }
        assert_eq!(self.view.unreadable.first_key_value(), None);
        self.presence.observe(&self.view, self.now);
    }

    fn store(&mut self, key: String, value: Option<Arc<str>>) {
        let revision = self.view.revision;
        self.view.apply(&Entry {
            key,
            value,
            revision,
        });
    }

    pub(super) fn set_limits(&mut self, edit: impl FnOnce(&mut PlannerLimits)) {
        let mut cluster = Cluster::clone(self.view.cluster.as_ref().unwrap());
        edit(&mut cluster.limits);
        self.put(Key::Cluster, &cluster);
    }

    pub(super) fn edit_node(&mut self, id: &NodeId, edit: impl FnOnce(&mut Node)) {
        let mut node = Node::clone(&self.view.nodes[id]);
        edit(&mut node);
        self.put(Key::Node(id.clone()), &node);
    }

    pub(super) fn edit_live(&mut self, id: &NodeId, edit: impl FnOnce(&mut Live)) {
        let mut live = Live::clone(&self.view.live[id]);
        edit(&mut live);
        self.put(Key::Live(id.clone()), &live);
    }

    pub(super) fn start(&mut self, id: &NodeId, cores: u16) {
        let node = Node {
            internal: "host:1".into(),
            storage: Some(Id(1)),
            cores: Some(cores),
            ..Node::default()
        };
        self.put(Key::Node(id.clone()), &node);
        let live = json!({
            "storage": Id(1), "process": Id(self.view.revision), "started_s": 0, "stopping": false, "suspects": {},
        });
        self.put(Key::Live(id.clone()), &live);
    }

    pub(super) fn restart(&mut self, id: &NodeId) {
        self.start(id, self.view.core_count(id));
    }

    pub(super) fn kill(&mut self, id: &NodeId) {
        self.apply(Step::delete(&Key::Live(id.clone()), 0));
    }

    pub(super) fn drain(&mut self, id: &NodeId) {
        self.edit_node(id, |node| node.intent = Intent::Draining);
    }

    pub(super) fn stop(&mut self, id: &NodeId) {
        self.edit_live(id, |live| live.stopping = true);
        self.settle();
        self.kill(id);
    }

    pub(super) fn hang_disk(&mut self, id: &NodeId) {
        let paces = vec![DiskPace::Stalled; self.view.core_count(id).into()];
        self.edit_live(id, |live| live.disks = Disks::default().at_paces(&paces));
    }

    /// Its replicas fall behind from now on.
    pub(super) fn fill_disk(&mut self, id: &NodeId) {
        let cores = self.view.core_count(id);
        self.edit_live(id, |live| {
            live.disks.cores = cores;
            live.disks.full_cores = (0..cores).collect();
        });
        self.lagging.insert(id.clone());
    }

    pub(super) fn decommission(&mut self, id: &NodeId) {
        self.edit_node(id, |node| node.intent = Intent::Leaving);
        self.settle();
        self.kill(id);
    }

    pub(super) fn declare(&mut self, name: &Name, shards: u32, replicas: usize, origin: Origin) {
        let brokers = View {
            nodes: self.view.nodes.clone(),
            live: self.view.live.clone(),
            ..View::default()
        };
        let placement = match origin {
            Origin::Created => Vec::new(),
            Origin::Restored => Placer::new(&brokers).place(name, shards, replicas),
            Origin::Hashed => (0..shards)
                .map(|shard| brokers.place(&name.shard(shard), Vec::new(), replicas))
                .collect(),
        };
        for (shard, replicas) in (0..).zip(placement) {
            let state = ShardState::new(Generation(1), brokers.replica(&replicas[0]), replicas);
            self.put(Key::Shard(name.shard(shard)), &state);
        }
        let spec = json!({
            "shards": shards, "replicas": replicas, "routing": "modulo", "consistency": "quorum",
            "all_in_sync": false, "first_generation": 0,
        });
        self.put(Key::Spec(name.clone()), &spec);
        self.settle();
    }

    pub(super) fn aim(&mut self, id: &ShardId, goal: Goal) {
        let mut state = ShardState::clone(&self.view.shards[id]);
        state.goal = Some(goal);
        self.put(Key::Shard(id.clone()), &state);
    }

    /// Returns how many shards it has changed.
    pub(super) fn rebalance(&mut self) -> usize {
        let rebalance = self.view.rebalance_with(&Sizes::default());
        let changes = rebalance.goals.len() + rebalance.changed_cores;
        for (id, goal) in rebalance.goals {
            self.aim(&id, goal);
        }
        for step in rebalance.slot_steps {
            self.apply(step);
        }
        self.settle();
        changes
    }

    pub(super) fn wait(&mut self, seconds: u64) {
        self.now = self.now + Duration::from_secs(seconds);
        self.settle();
    }

    /// Plans until nothing is written any more.
    pub(super) fn settle(&mut self) {
        for _ in 0..1000 {
            let before = self.view.revision;
            self.now = self.now + ROUND;
            for step in self.planner.plan(&self.view, &self.presence, self.now) {
                self.apply(step);
            }
            self.let_leaders_act();
            if self.view.revision == before {
                return;
            }
        }
        panic!("the planner does not come to rest");
    }

    fn let_leaders_act(&mut self) {
        let mut requests: BTreeMap<NodeId, usize> = BTreeMap::new();
        for (id, state) in self.view.shards.clone() {
            let leader = &state.leader.node;
            if !self.view.is_present(&state.leader) || self.view.is_stalled(leader, &id) {
                continue;
            }
            let mut next = self.reported(&id, &state);
            if let Some(successor) = &state.successor {
                *requests.entry(leader.clone()).or_default() += 1;
                if next.is_in_sync(successor) {
                    next = next.led_by(self.view.replica(successor), true);
                    self.hand_overs += 1;
                }
            }
            if next != *state {
                self.put(Key::Shard(id), &next);
            }
        }
        self.most_at_once = requests.into_values().fold(self.most_at_once, usize::max);
    }

    /// The state once its leader has chosen the in-sync replicas. Like a real leader, it takes the lowest node ids
    /// among equals, so that one broker is promoted for nearly all shards of another.
    fn reported(&self, id: &ShardId, state: &ShardState) -> ShardState {
        let view = &self.view;
        let followers = state.replicas.iter().filter(|node| {
            **node != state.leader.node
                && view.live.contains_key(*node)
                && !view.is_stalled(node, id)
                && !self.lagging.contains(*node)
        });
        let mut followers = Vec::from_iter(followers);
        followers.sort_by_key(|node| {
            (
                state.successor.as_ref() != Some(*node),
                !state.target().contains(node),
                !view.is_active(node),
                !state.is_in_sync(node),
                *node,
            )
        });
        followers.truncate(min_in_sync(state.replicas.len()));
        followers.sort();
        ShardState {
            phase: Phase::Open,
            in_sync: followers.iter().map(|node| view.replica(node)).collect(),
            caught_up: state.joining.clone(),
            ..state.clone()
        }
    }

    /// The shards that each broker leads, in the order of the brokers.
    pub(super) fn leads(&self) -> Vec<usize> {
        let leads = |node: &NodeId| {
            let states = self.view.shards.values();
            states.filter(|state| state.leader.node == *node).count()
        };
        self.view.nodes.keys().map(leads).collect()
    }

    /// The routes of the broker if it started now.
    pub(super) fn routes(&self, node: &NodeId) -> RouteTable {
        let catalog = Arc::new(self.view.catalog("etcd".into()));
        RouteTable::build(&catalog, node, self.view.core_count(node))
    }

    /// The replicas and the leaders on each core of the broker, if it started now.
    pub(super) fn cores(&self, node: &NodeId) -> [Vec<usize>; 2] {
        let routes = self.routes(node);
        [false, true].map(|only_led| {
            let count = |core| {
                let held = routes.shards_on(core);
                held.filter(|route| route.is_local || !only_led).count()
            };
            (0..routes.cores()).map(count).collect()
        })
    }
}
