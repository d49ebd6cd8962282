//! Failures that need an operator: all in-sync replicas lost, etcd restored or emptied.

use std::process::Command;

use serde_json::{Value, json};
use storage_uring::LogKind;
use tokio::runtime::Runtime;

use super::{Operator, S0, node};
use crate::etcd::harness::start;
use crate::etcd::load::Load;
use crate::support::brokers::Brokers;
use crate::support::replica_set::{Log, client, equal_replicas, tail_of};
use crate::support::{PATIENCE, eventually};

#[test_host::needs(etcd)]
#[test]
fn a_shard_waits_for_its_leader_or_an_in_sync_replica_to_return() {
    let mut brokers = start(3, |spec| {
        spec.extra_args
            .extend(["--catalog-lease-s=5", "--in-sync-patience-ms=5000"].map(String::from))
    });
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    let before = brokers.shard("s0");
    let (in_sync, other) = (before.in_sync[0], 3 - before.in_sync[0]);
    brokers.kill(0);
    brokers.kill(in_sync);
    let attention = || operator.json(&format!("status --shard {S0}/0"))["attention"].take();
    eventually("a shard without a leader", || {
        attention()["cause"] == "no_live_in_sync_replica"
    });
    // If the leader's lease ends first, the dead replica is promoted, and the two change places.
    let before = brokers.shard("s0");
    let dead = [before.leader, before.in_sync[0]];
    assert!(dead.contains(&0) && dead.contains(&in_sync), "{before:?}");
    assert_eq!(attention()["last_leader"], node(before.leader));
    assert_eq!(attention()["in_sync"], json!([node(before.in_sync[0])]));
    operator.is_refused(
        "status --check",
        1,
        &format!("start {}", dead.map(node).join(" or ")),
    );
    operator.is_refused(
        &format!("promote {S0}/0 --to {} --yes", node(other)),
        7,
        "holds offsets 0 to",
    );
    assert_eq!(brokers.shard("s0"), before);
    brokers.start_node(in_sync);
    eventually("the promotion", || brokers.shard("s0").leader == in_sync);
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn an_accepted_loss_opens_the_shard_and_fences_replicas_that_return() {
    let mut brokers = start(3, |spec| spec.extra_args.push("--catalog-lease-s=5".into()));
    let (operator, runtime, log) = (
        Operator::of(&brokers),
        Runtime::new().unwrap(),
        Log::of(LogKind::Stream, "s0"),
    );
    let publish = |brokers: &Brokers, node, record: &str| {
        runtime.block_on(async {
            client(brokers, node)
                .await
                .1
                .must_publish("s0", record)
                .await
        })
    };
    publish(&brokers, 0, "kept");
    eventually("the copy", || tail_of(&brokers, 2, log) == 1);
    brokers.stop(2);
    for _ in 0..3 {
        publish(&brokers, 0, "lost");
    }
    brokers.cluster.kill();
    brokers.start_node(2);
    eventually("the end of the lease", || {
        (0..2).all(|node| operator.json("status")["brokers"][node]["state"] == "gone")
    });
    operator.json(&format!("promote {S0}/0 --to node-3 --accept-loss --yes"));
    brokers.start_all();
    assert_eq!(publish(&brokers, 2, "new"), 1);
    eventually("the rebuilds", || {
        (0..3).all(|node| tail_of(&brokers, node, log) == 2)
    });
    brokers.cluster.kill();
    assert_eq!(
        equal_replicas(&brokers, &[0, 1, 2], log).records,
        ["kept", "new"]
    );
}

/// The view that the admin endpoint `/catalog` returns must not lag behind the logs' accepted generations: `cluster
/// recover` reads it, and refuses to run if a log has accepted a generation that is in no broker's view.
#[test_host::needs(etcd)]
#[test]
fn a_broker_reports_the_catalog_that_its_cores_follow() {
    let brokers = start(3, |_| {});
    let key = format!("shard/{S0}/00000");
    let copy = |index| -> Value {
        let admin = brokers.cluster.node(index).admin_addr();
        let answer = felix_uring_server::admin::get(admin, "/catalog", PATIENCE).unwrap();
        answer.body.parse().unwrap()
    };
    for leader in [1, 2, 0, 1] {
        let before = brokers.shard("s0").generation;
        Operator::of(&brokers).json(&format!("move {S0}/0 --leader {} --yes", node(leader)));
        let mut accepted = 0;
        eventually("the new leader's generation", || {
            accepted = copy(leader)["accepted"][&key].as_u64().unwrap_or(0);
            accepted > before
        });
        let known = (0..3).map(|index| generation_in(&copy(index)["snapshot"], &key));
        assert!(known.max() >= Some(accepted), "{}", copy(leader));
        eventually("the move", || brokers.shard("s0").leader == leader);
        Operator::of(&brokers).wait_healthy();
    }
}

fn generation_in(snapshot: &Value, key: &str) -> u64 {
    let mut entries = snapshot["entries"].as_array().unwrap().iter();
    let state = &entries.find(|entry| entry["key"] == key).unwrap()["value"];
    let state: Value = state.as_str().unwrap().parse().unwrap();
    state["generation"].as_u64().unwrap()
}

#[test_host::needs(etcd)]
#[test]
fn a_cluster_recovers_from_a_restored_or_emptied_etcd() {
    let mut brokers = start(3, |_| {});
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    let backup = brokers.file(0, "etcd.db");
    let bumped = ["--bump-revision=1000000", "--mark-compacted"];
    for (leader, restore) in [(1, Some(&[][..])), (2, Some(&bumped[..])), (0, None)] {
        brokers.etcdctl(&format!("snapshot save {}", backup.display()));
        operator.change(&format!("move {S0}/0 --leader {}", node(leader)));
        let before = brokers.leaderships();
        let member = &mut brokers.etcd_mut().members[0];
        member.kill();
        std::fs::remove_dir_all(&member.data_dir).unwrap();
        if let Some(flags) = restore {
            let identity = member.command.args.iter().filter(|arg| {
                ["--name", "--initial"]
                    .iter()
                    .any(|flag| arg.to_string_lossy().starts_with(flag))
            });
            let mut command = Command::new("etcdctl");
            command
                .args(["snapshot", "restore", "--data-dir"])
                .args([&member.data_dir, &backup])
                .args(identity)
                .args(flags);
            assert!(command.output().unwrap().status.success());
        }
        brokers.etcd_mut().start_all().unwrap();
        let restored = brokers.etcd().keys().unwrap();
        (0..3).for_each(|node| brokers.wait_trouble(node, "went back"));
        load.wait_progress();
        if restore.is_some() {
            operator.is_refused("status --check", 1, "went back");
            // In one round, also test without a planner: delete its key, as etcd would once the lease restored from the
            // snapshot expires.
            if leader == 2 {
                brokers.etcdctl("del /felix-uring/planner");
            }
            operator.is_refused("drain node-1 --yes", 1, "went back");
        }
        let recover = format!("recover --admin {}", brokers.cluster.node(0).admin_addr());
        operator.json(&format!("{recover} --dry-run"));
        let mut unchanged = brokers.etcd().keys().unwrap();
        unchanged.extend(
            restored
                .get_key_value("planner")
                .map(|(key, it)| (key.clone(), it.clone())),
        );
        assert_eq!(unchanged, restored);
        operator.change(&recover);
        operator.wait_healthy();
        for (old, new) in before.into_iter().zip(brokers.leaderships()) {
            assert!(old.0 == new.0 && old.1 < new.1, "{old:?} {new:?}");
        }
    }
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_shard_outlives_two_of_its_three_brokers() {
    let mut brokers = start(5, |spec| {
        spec.extra_args
            .extend(["--catalog-lease-s=5", "--in-sync-patience-ms=5000"].map(String::from))
    });
    let (operator, runtime) = (Operator::of(&brokers), Runtime::new().unwrap());
    let publish = |brokers: &Brokers, node| {
        runtime.block_on(async {
            client(brokers, node)
                .await
                .1
                .must_publish("s0", "record")
                .await
        })
    };
    publish(&brokers, 0);
    let before = brokers.shard("s0");
    let lost = [0, before.in_sync[0]];
    let survivor = *before
        .replicas
        .iter()
        .find(|node| !lost.contains(node))
        .unwrap();
    let empty = (0..5).find(|node| !before.replicas.contains(node)).unwrap();
    eventually("the copy", || brokers.durable_offset(survivor, "s0") == 1);
    lost.into_iter().for_each(|node| brokers.kill(node));
    for index in lost {
        eventually("the end of the lease", || {
            operator.json("status")["brokers"][index]["state"] == "gone"
        });
        operator.json(&format!("replace {} --yes", node(index)));
    }
    let promote = |index| format!("promote {S0}/0 --to {} --accept-loss --yes", node(index));
    operator.is_refused(&promote(empty), 7, &format!("promote {}", node(survivor)));
    operator.json(&promote(survivor));
    eventually("three replicas", || brokers.shard("s0").replicas.len() == 3);
    assert_eq!(publish(&brokers, survivor), 1);
}
