//! Creating streams, draining brokers, and growing and shrinking a cluster.

use std::time::Duration;

use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::ShardedSpec;
use tokio::runtime::Runtime;

use super::{Operator, S0, node};
use crate::etcd::harness::{prepare, start};
use crate::etcd::load::Load;
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

/// A cluster under load in which node 0 leads 100 shards, one with a counter and one with a consumer group.
fn busy() -> (Brokers, Load) {
    let brokers = start(3, |spec| {
        spec.caches = vec![replicated(CACHE, 3, "quorum").led_by(&[0])];
        spec.streams
            .push(replicated("jobs", 3, "quorum").led_by(&[0]));
        spec.streams.push(ShardedSpec {
            shards: 97,
            ..replicated("many", 3, "quorum").led_by(&[0])
        });
    });
    let load = Load::paced(&brokers, Duration::from_millis(10));
    load.runtime.block_on(async {
        let mut cache = CacheClient::connect(&brokers, 1).await;
        let mut group = GroupClient::connect(&brokers, 0, "jobs").await;
        let (_client, mut jobs) = client(&brokers, 0).await;
        for offset in 0..6 {
            jobs.must_publish("jobs", format!("r{offset}")).await;
        }
        for offset in 0..5 {
            assert_eq!(group.poll(1, 10_000).await, [(offset, 1)]);
            group.ack(offset).await.unwrap();
            cache.add("sum", 3).await;
        }
    });
    (brokers, load)
}

fn assert_counter_and_group_are_whole(brokers: &Brokers, load: &Load) {
    let leader = brokers.shard("jobs").leader;
    load.runtime.block_on(async {
        assert_eq!(
            CacheClient::connect(brokers, 1).await.sum("sum").await,
            Some(15)
        );
        let mut group = GroupClient::connect(brokers, leader, "jobs").await;
        assert_eq!(group.poll(1, 10_000).await, [(5, 1)]);
    });
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn a_drain_under_load_loses_nothing() {
    let (mut brokers, load) = busy();
    let operator = Operator::of(&brokers);
    operator.is_refused("drain node-1", 2, "--yes");
    operator.is_refused("drain node-9 --yes", 2, "node-1, node-2, node-3");
    assert_eq!(
        operator.json("drain node-1 --dry-run")["outcome"],
        "dry_run"
    );
    assert_eq!(operator.json("status")["brokers"][0]["state"], "live");
    assert!(operator.column("leads")[0] >= 100);
    let failures = load.failures();
    operator.change("drain node-1");
    assert_eq!(operator.column("leads")[0], 0);
    load.wait_progress();
    assert_eq!(load.failures(), failures, "the drain has failed publishes");
    assert_counter_and_group_are_whole(&brokers, &load);

    operator.change("undrain node-1");
    operator.change("set cluster --return-after 1s");
    eventually("the return of the leaderships", || {
        operator.column("leads")[0] >= 100
    });
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn replicas_are_moved_added_dropped_and_replaced_under_load() {
    let mut brokers = start(5, |_| {});
    let (operator, load) = (
        Operator::of(&brokers),
        Load::paced(&brokers, Duration::from_millis(100)),
    );
    let held = brokers.shard("s0").replicas;
    let free = (0..5).find(|node| !held.contains(node)).unwrap();
    operator.is_refused(
        &format!("move {S0}/0 --leader {} --yes", node(free)),
        2,
        "not among",
    );
    operator.change(&format!("move {S0}/0 --from node-1 --to {}", node(free)));
    let moved = brokers.shard("s0");
    assert_eq!(
        (moved.leader, moved.replicas),
        (free, vec![free, held[1], held[2]])
    );
    for replicas in [5, 1, 3] {
        operator.change(&format!("set {S0} --replicas {replicas}"));
        assert_eq!(brokers.shard("s0").replicas.len(), replicas);
        load.wait_progress();
    }
    operator.change("drain node-2 --remove");
    assert_eq!(operator.column("holds")[1], 0);
    brokers.stop(1);
    operator.wait_healthy();
    brokers.kill(2);
    operator.change("replace node-3");
    operator.wait_healthy();
    assert_eq!(operator.column("holds"), [7, 7, 7]);
    operator.is_refused("drain node-1 --remove --yes", 1, "start another broker");
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_new_cluster_is_declared_and_grows() {
    let mut brokers = prepare(4, |_| {});
    let operator = Operator(format!("etcd://{}/another", brokers.etcd().endpoints()));
    operator.is_refused("status", 2, "cluster init");
    operator.change("init --name prod");
    operator.is_refused("init --yes", 2, "already");
    for node in brokers.cluster.nodes_mut() {
        node.set_flag("--catalog", &operator.0);
    }
    (0..3).for_each(|node| brokers.start_node(node));
    operator.is_refused(&format!("create {S0} --yes"), 2, "tenant/t1");
    let keys = brokers.cluster.signing_key().with_extension("jwks.json");
    operator.change(&format!("create tenant/t1 --jwks-file {}", keys.display()));
    operator.is_refused(&format!("create {S0} --replicas 4 --yes"), 2, "3 brokers");
    operator.change(&format!(
        "create {S0} --shards 12 --replicas 3 --consistency quorum"
    ));
    operator.is_refused("remove tenant/t1 --yes", 2, S0);
    assert_eq!(publish(&brokers, "before"), (0, "before".into()));

    brokers.start_node(3);
    assert_eq!(operator.column("holds"), [12, 12, 12, 0]);
    operator.change("rebalance");
    assert_eq!(
        (operator.column("holds"), operator.column("leads")),
        (vec![9; 4], vec![3; 4])
    );
    assert_eq!(
        operator.json("rebalance --dry-run")["details"],
        serde_json::json!([])
    );
    assert_eq!(publish(&brokers, "after"), (1, "before".into()));

    brokers.etcd_mut().members[0].kill();
    operator.is_refused("status", 3, "does not answer");
}

/// Publishes to `s0`; returns the offset, and the shard's first record.
fn publish(brokers: &Brokers, record: &str) -> (u64, bytes::Bytes) {
    let operator = Operator(
        brokers.catalog_status(0)["path"]
            .as_str()
            .unwrap()
            .to_owned(),
    );
    let shard = operator.json(&format!("status --shard {S0}/0"));
    let leader = (0..5)
        .find(|index| shard["state"]["leader"]["node"] == node(*index))
        .unwrap();
    let work = async {
        let (client, mut stream) = client(brokers, leader).await;
        let offset = stream.must_publish("s0", record).await;
        let mut events = client
            .subscribe(&brokers.token(), "s0", StartAt::Earliest)
            .await;
        (
            offset,
            tokio::time::timeout(PATIENCE, events.take(1))
                .await
                .unwrap()
                .remove(0)
                .1,
        )
    };
    Runtime::new().unwrap().block_on(work)
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn a_stream_is_removed_and_declared_again() {
    let mut brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    let (mut last, _) = publish(&brokers, "old");
    for (record, replicas) in [("a", 3), ("b", 1), ("c", 1), ("d", 3)] {
        let before = brokers.shard("s0").generation;
        operator.change(&format!("remove {S0} --now"));
        operator.change(&format!(
            "create {S0} --replicas {replicas} --consistency quorum"
        ));
        assert!(brokers.shard("s0").generation > before);
        let (first, oldest) = publish(&brokers, record);
        assert!(first > last + 1 && oldest == record, "{first} {oldest:?}");
        last = first + 1;
        brokers.cluster.kill();
        brokers.start_all();
        assert_eq!(publish(&brokers, "old"), (last, record.into()));
    }
    operator.change(&format!("remove {S0} --now"));
    eventually("empty logs", || {
        (0..3).all(|node| brokers.durable_offset(node, "s0") == 0)
    });
}
