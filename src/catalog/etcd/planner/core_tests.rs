//! The cores of the shards that the planner creates, as brokers route them.

use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::etcd::disks::Disks;
use crate::etcd::store::{Change, Entry};
use crate::etcd::values::{Cluster, ClusterState, Id, Node};
use crate::{CorePins, RouteBuilder, RouteTable};

const CORES: u16 = 16;

struct Store(View);

fn node(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).unwrap()
}

fn name(text: &str) -> Name {
    Name::of(&Name::parse_shard(&format!("stream/t/n/{text}/0")).unwrap())
}

impl Store {
    fn of(brokers: usize) -> Self {
        let mut store = Self(View::default());
        store.apply(Step::put(
            &Key::Cluster,
            0,
            &Cluster::new(Id(1), None, ClusterState::Running),
        ));
        (0..brokers).for_each(|it| store.register(it, Disks::default()));
        store
    }

    fn register(&mut self, number: usize, disks: Disks) {
        let value = Node {
            internal: "host:1".into(),
            storage: Some(Id(1)),
            cores: Some(CORES),
            ..Node::default()
        };
        self.apply(Step::put(&Key::Node(node(number)), 0, &value));
        let live = json!({
            "storage": Id(1), "process": Id(1), "started_s": 0, "stopping": false, "suspects": {}, "disks": disks,
        });
        self.apply(Step::put(&Key::Live(node(number)), 0, &live));
    }

    fn apply(&mut self, step: Step) {
        self.0.revision += 1;
        for change in step.changes {
            let entries = match change {
                Change::Put { key, value, .. } => vec![(key, Some(value))],
                Change::Delete(key) => vec![(key, None)],
                Change::DeletePrefix(prefix) => {
                    let keys = self
                        .0
                        .snapshot()
                        .entries
                        .into_iter()
                        .map(|it| (it.key, None));
                    keys.filter(|it| it.0.starts_with(&prefix)).collect()
                }
            };
            for (key, value) in entries {
                self.0.apply(&Entry {
                    key,
                    value,
                    revision: self.0.revision,
                });
            }
        }
    }

    /// Stores only some of each round's writes, as a member does.
    fn create(&mut self, text: &str, shards: usize, replicas: u16) {
        let spec = json!({
            "shards": shards, "replicas": replicas, "routing": "modulo", "consistency": "leader",
            "all_in_sync": false, "first_generation": 0,
        });
        self.apply(Step::put(&Key::Spec(name(text)), 0, &spec));
        for _ in 0..shards.div_ceil(50) {
            let steps = Planner::default().plan(&self.0, &Presence::default(), MonoTime::ZERO);
            steps.into_iter().take(50).for_each(|it| self.apply(it));
        }
        assert_eq!(self.0.shards_of(&name(text)).count(), shards);
    }

    /// Completes the moves of a rebalance. Returns how many replicas they copy.
    fn rebalance(&mut self) -> usize {
        let mut copies = 0;
        for (id, goal) in self.0.rebalance() {
            let mut state = ShardState::clone(&self.0.shards[&id]);
            copies += goal
                .replicas
                .iter()
                .filter(|it| !state.replicas.contains(it))
                .count();
            state.leader = self.0.replica(&goal.replicas[0]);
            state.in_sync.clear();
            state.replicas = goal.replicas;
            self.apply(Step::put(&Key::Shard(id), 0, &state));
        }
        copies
    }

    /// The routes of a broker that has just started.
    fn routes(&self, broker: usize, cores: u16) -> RouteTable {
        RouteTable::build(
            &Arc::new(self.0.catalog("etcd".into())),
            &node(broker),
            cores,
        )
    }

    /// The replicas and the leaders of the broker's fullest core, above those of an even spread.
    fn excess(&self, broker: usize, cores: u16) -> [usize; 2] {
        let routes = self.routes(broker, cores);
        [false, true].map(|leads| {
            let counts = (0..cores).map(|core| {
                routes
                    .shards_on(core)
                    .filter(|it| it.is_local || !leads)
                    .count()
            });
            counts.clone().max().unwrap() - counts.sum::<usize>().div_ceil(cores.into())
        })
    }
}

#[test]
fn the_shards_of_one_broker_are_even_with_any_number_of_cores() {
    for (streams, shards) in [(1, 16), (1, 64), (48, 1), (16, 3)] {
        let mut store = Store::of(1);
        (0..streams).for_each(|it| store.create(&format!("s{it}"), shards, 1));
        for cores in [CORES, 4, 6, 24, 64] {
            assert_eq!(
                store.excess(0, cores),
                [0, 0],
                "{streams} x {shards} on {cores}"
            );
        }
    }
}

#[test]
fn replicas_and_leaders_are_even_on_each_of_five_brokers() {
    for text in ["events", "orders", "clicks"] {
        let mut store = Store::of(5);
        store.create(text, 256, 3);
        let excess = Vec::from_iter((0..5).map(|it| store.excess(it, CORES)));
        assert!(excess.iter().flatten().all(|it| *it <= 1), "{excess:?}");
    }
}

#[test]
fn a_name_that_is_used_again_keeps_its_cores() {
    let mut store = Store::of(3);
    let cores = |store: &Store| {
        Vec::from_iter((0..20).map(|it| store.0.core_of(&name("s").shard(it), CORES)))
    };
    store.create("s", 20, 2);
    let first = cores(&store);
    for shards in [5, 30] {
        store.apply(store.0.removal(&name("s"), false, None, None));
        assert_eq!(cores(&store), first);
        store.create(&format!("other-{shards}"), 7, 2);
        store.create("s", shards, 2);
        assert_eq!(cores(&store), first);
    }
}

#[test]
fn a_stalled_core_concerns_only_its_shards() {
    let mut store = Store::of(2);
    store.create("s", 64, 2);
    let disks = Disks {
        cores: CORES,
        stalled_cores: [3].into(),
        ..Disks::default()
    };
    store.register(0, disks);
    for route in store.routes(0, CORES).shards() {
        let stalled = [0, 1].map(|it| store.0.is_stalled(&node(it), &route.shard_id));
        assert_eq!(stalled, [route.core.0 == 3, false]);
    }
}

#[test]
fn a_new_stream_changes_only_its_own_routes_and_a_new_broker_all() {
    let (mut store, mut builder, pins) =
        (Store::of(1), RouteBuilder::default(), CorePins::default());
    let mut last = None;
    let mut changed = |store: &Store| {
        let routes = builder.build(
            &Arc::new(store.0.catalog("etcd".into())),
            &node(0),
            CORES,
            &pins,
        );
        let earlier = last.replace(routes.clone());
        (0..CORES)
            .flat_map(|it| routes.changed_on(it, earlier.as_ref()))
            .count()
    };
    store.create("large", 100, 1);
    assert_eq!(changed(&store), 100);
    store.create("small", 1, 1);
    assert_eq!(changed(&store), 1);
    store.register(1, Disks::default());
    assert_eq!(changed(&store), 101);
}

#[test]
fn a_rebalance_onto_new_brokers_keeps_the_cores_even() {
    for (before, after, streams, shards, replicas, slack) in [
        (1, 2, 1, 32, 1, 0),
        (2, 4, 1, 64, 1, 0),
        (3, 4, 1, 64, 3, 0),
        (3, 5, 1, 256, 3, 0),
        (5, 8, 2, 256, 3, 3),
        (3, 4, 128, 1, 3, 0),
    ] {
        let mut store = Store::of(before);
        (0..streams).for_each(|it| store.create(&format!("s{it}"), shards, replicas));
        (before..after).for_each(|it| store.register(it, Disks::default()));
        let copies = store.rebalance();
        let excess = Vec::from_iter((0..after).map(|it| store.excess(it, CORES)));
        let case = format!("{streams} x {shards} onto {after}: {excess:?}, {copies} copies");

        assert!(excess.iter().flatten().all(|it| *it <= slack), "{case}");
        let share = (streams * shards * usize::from(replicas)).div_ceil(after);
        assert!(copies <= share * (after - before), "{case}");
        assert_eq!(store.0.rebalance(), [], "{case}");
    }
}

#[test]
fn the_planner_keeps_releases_before_0_8_out_for_good() {
    let mut store = Store::of(1);
    assert!(store.0.require_floor().is_none());
    let mut cluster = Cluster::new(Id(1), None, ClusterState::Running);
    cluster.needs = vec!["in-sync-replicas".into()];
    store.apply(Step::put(&Key::Cluster, 0, &cluster));
    store.create("s", 1, 1);
    let needs = &store.0.cluster.as_ref().unwrap().needs;
    assert_eq!(*needs, ["in-sync-replicas", "deferred-quorum"]);
}
