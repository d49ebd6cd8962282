//! The planner's deadlines, against brokers that do nothing of what they are asked.

use felix_uring_protocol::stall::DiskPace;
use felix_uring_protocol::wire::routing::Routing;
use serde_json::json;

use super::*;
use crate::etcd::disks::{Disks, MAX_DAMAGED};
use crate::etcd::shard::{Goal, Phase};
use crate::etcd::store::{Change, Entry};
use crate::etcd::values::{Cluster, ClusterState, Id, Live, Node, encode};

/// Five brokers, and one shard of three replicas.
#[derive(Default)]
struct Rig {
    view: View,
    presence: Presence,
    planner: Planner,
    now: MonoTime,
}

fn shard() -> ShardId {
    Name::parse_shard("stream/t/n/s/0").unwrap()
}

impl Rig {
    /// Returns the replicas too. The first leads, and has not opened the shard.
    fn new() -> (Self, Vec<NodeId>) {
        let mut rig = Self::default();
        let mut cluster = Cluster::new(Id(1), None, ClusterState::Running);
        (cluster.limits.move_timeout_s, cluster.limits.return_after_s) = (100, 0);
        rig.put(&Key::Cluster, &cluster);
        for node in ["a", "b", "c", "d", "e"].map(|it| NodeId::new(it).unwrap()) {
            rig.set_intent(&node, Intent::Active);
            rig.set_pace(&node, DiskPace::Normal);
        }
        let spec = json!({
            "shards": 1, "replicas": 3, "routing": Routing::JumpHash, "consistency": Consistency::Quorum,
            "all_in_sync": false, "first_generation": 0,
        });
        rig.put(&Key::Spec(Name::of(&shard())), &spec);
        let replicas = rig.after(1).replicas;
        (rig, replicas)
    }

    fn store(&mut self, key: String, value: std::sync::Arc<str>) {
        self.view.revision += 1;
        let (value, revision) = (Some(value), self.view.revision);
        self.view.apply(&Entry {
            key,
            value,
            revision,
        });
        assert_eq!(self.view.unreadable.first_key_value(), None);
    }

    fn put(&mut self, key: &Key, value: &impl serde::Serialize) {
        self.store(key.to_string(), encode(value));
    }

    fn set_intent(&mut self, id: &NodeId, intent: Intent) {
        let node = Node {
            internal: "host:1".into(),
            storage: Some(Id(1)),
            intent,
            ..Node::default()
        };
        self.put(&Key::Node(id.clone()), &node);
    }

    fn set_pace(&mut self, id: &NodeId, pace: DiskPace) {
        let live = json!({
            "storage": Id(1), "process": Id(1), "started_s": 0, "stopping": false, "suspects": {},
            "disks": Disks::default().at_paces(&[pace]),
        });
        self.put(&Key::Live(id.clone()), &live);
    }

    fn set_damaged(&mut self, id: &NodeId, shards: impl IntoIterator<Item = String>) {
        let mut live = Live::clone(&self.view.live[id]);
        live.disks.damaged = shards.into_iter().collect();
        self.put(&Key::Live(id.clone()), &live);
    }

    fn edit(&mut self, edit: impl FnOnce(&mut ShardState)) {
        let mut state = self.after(0);
        edit(&mut state);
        self.put(&Key::Shard(shard()), &state);
    }

    fn open(&mut self) -> &mut Self {
        self.edit(|it| it.phase = Phase::Open);
        self
    }

    /// Plans once a second, and returns the shard's state.
    fn after(&mut self, seconds: u64) -> ShardState {
        for _ in 0..seconds {
            self.now = self.now + Duration::from_secs(1);
            self.presence.observe(&self.view, self.now);
            let steps = self.planner.plan(&self.view, &self.presence, self.now);
            for change in steps.into_iter().flat_map(|it| it.changes) {
                if let Change::Put { key, value, .. } = change {
                    self.store(key, value);
                }
            }
        }
        ShardState::clone(&self.view.shards[&shard()])
    }
}

#[test]
fn each_replica_gets_one_turn_to_open_a_shard() {
    let (mut rig, replicas) = Rig::new();
    for (seconds, leader) in [(9, 0), (3, 1), (12, 2), (500, 2)] {
        assert_eq!(rig.after(seconds).leader.node, replicas[leader]);
    }
    assert_eq!(rig.after(0).generation, Generation(3));
    assert!(rig.after(120).generation > Generation(3), "for ten minutes");
}

#[test]
fn after_the_loss_of_many_brokers_replicas_are_replaced_ten_minutes_late() {
    let (mut rig, replicas) = Rig::new();
    let mut cluster = Cluster::new(Id(1), None, ClusterState::Running);
    cluster.limits.replace_after_s = 60;
    rig.open().put(&Key::Cluster, &cluster);
    let outsider = rig.view.nodes.keys().find(|node| !replicas.contains(node));
    for node in [outsider.unwrap().clone(), replicas[2].clone()] {
        rig.view.revision += 1;
        rig.view.apply(&Entry {
            key: Key::Live(node).to_string(),
            value: None,
            revision: rig.view.revision,
        });
    }
    assert_eq!(rig.after(590).goal, None);
    let state = rig.after(20);
    assert!(!state.target().contains(&replicas[2]), "{state:?}");
}

#[test]
fn no_replica_is_dropped_while_the_one_that_stays_may_need_it_for_a_repair() {
    let listed = vec![shard().to_string()];
    let cut_short = Vec::from_iter((0..MAX_DAMAGED).map(|at| format!("stream/t/n/other/{at}")));
    for damaged in [listed, cut_short] {
        let (mut rig, replicas) = Rig::new();
        rig.open().set_damaged(&replicas[0], damaged);
        rig.edit(|state| {
            state.goal = Some(Goal {
                replicas: replicas[..1].to_vec(),
                first_leads: false,
            });
        });
        let state = rig.after(500);
        assert_eq!(state.replicas, replicas);
        let awaited = rig.view.awaited(&shard(), &state).unwrap();
        assert!(awaited.starts_with("the repair of"), "{awaited}");
        rig.set_damaged(&replicas[0], []);
        assert_eq!(rig.after(1).replicas, replicas[..1]);
    }
}

#[test]
fn fewer_replicas_keep_an_undamaged_follower() {
    for (damaged, sound) in [(1, 2), (2, 1)] {
        let (mut rig, replicas) = Rig::new();
        rig.set_damaged(&replicas[damaged], [shard().to_string()]);
        let state = rig.after(0);
        assert_eq!(rig.view.narrowed(&shard(), &state, 2)[1], replicas[sound]);
    }
}

#[test]
fn a_slow_replica_replaces_only_a_leader_that_stays_stalled() {
    let (mut rig, replicas) = Rig::new();
    replicas
        .iter()
        .for_each(|it| rig.set_pace(it, DiskPace::Stalled));
    assert_eq!(rig.open().after(100).generation, Generation(1));
    replicas[1..]
        .iter()
        .for_each(|it| rig.set_pace(it, DiskPace::Slow));
    assert_eq!(rig.after(14).leader.node, replicas[0]);
    assert_eq!(rig.after(3).leader.node, replicas[1]);
    assert!(
        !rig.view
            .place(&shard(), Vec::new(), 5)
            .contains(&replicas[0])
    );
}

#[test]
fn a_hand_over_that_times_out_goes_to_the_next_replica() {
    let (mut rig, replicas) = Rig::new();
    rig.open().set_intent(&replicas[0], Intent::Draining);
    for (seconds, successor) in [(1, 1), (13, 2), (23, 1)] {
        assert_eq!(
            rig.after(seconds).successor.as_ref(),
            Some(&replicas[successor])
        );
    }
}

#[test]
fn a_copy_that_times_out_or_stalls_goes_to_the_next_broker() {
    for (pace, timeout_s) in [(DiskPace::Normal, 100), (DiskPace::Stalled, 30)] {
        let (mut rig, replicas) = Rig::new();
        rig.open().set_intent(&replicas[2], Intent::Leaving);
        let first = rig.after(2).joining.remove(0);
        rig.open().set_pace(&first, pace);
        assert!(rig.after(timeout_s - 1).joining.contains(&first));
        assert_eq!(rig.after(3).joining, []);
        assert_ne!(rig.open().after(2).joining[0], first);
    }
}

#[test]
fn a_move_ends_although_its_target_never_joins_or_leads() {
    for joins in [true, false] {
        let (mut rig, before) = Rig::new();
        let other = rig.view.next_replica(&shard(), &before).unwrap();
        rig.open().set_intent(&other, Intent::Draining);
        let first = if joins { other } else { before[2].clone() };
        let goal = Goal {
            replicas: [&[first], &before[..2]].concat(),
            first_leads: true,
        };
        rig.edit(|it| it.goal = Some(goal));
        assert!(rig.after(90).goal.is_some());
        assert_eq!(rig.after(60).goal, None);
    }
}

#[test]
fn streams_of_one_shard_are_led_by_each_broker_in_turn() {
    let (mut rig, _) = Rig::new();
    let spec = Spec {
        replicas: 5,
        ..Spec::clone(&rig.view.specs[&Name::of(&shard())])
    };
    for number in 1..20 {
        let name = Name::parse(&format!("stream/t/n/s{number}")).unwrap();
        rig.put(&Key::Spec(name), &spec);
        // Several are created in one round.
        rig.after(u64::from(number % 3 == 1));
    }
    for node in rig.view.nodes.keys() {
        let shards = rig.view.shards.values();
        assert_eq!(shards.filter(|it| it.leader.node == *node).count(), 4);
    }
}

#[test]
fn the_only_in_sync_replica_cannot_leave() {
    let (mut rig, replicas) = Rig::new();
    let mut state = rig.after(0);
    state.in_sync = vec![rig.view.replica(&replicas[1])];
    let keeping =
        |at: usize| state.held_by(vec![replicas[0].clone(), replicas[at].clone()], Vec::new());
    assert!(keeping(1).is_some());
    assert!(keeping(2).is_none());
}
