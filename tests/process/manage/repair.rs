//! Tests faults that the cluster repairs itself: replicas left behind by a move, full disks, damaged records, reused
//! node ids, and a majority of a shard's replicas in one zone.

use std::time::{Duration, Instant};

use felix_uring::wire::client::PublishOutcome;
use tokio::runtime::Runtime;

use super::{Operator, S0, node};
use crate::backup::peer_settings;
use crate::etcd::harness::{fails_over, prepare, start};
use crate::etcd::load::Load;
use crate::replication::damaged_replica::zero;
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::client::code_and_class;
use crate::support::command::{felix, run};
use crate::support::faults::small_disk;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, read_all, replicated};
use crate::support::{PATIENCE, eventually};
use crate::verify::command;

async fn publish_all(brokers: &Brokers, node: usize, records: impl Iterator<Item = Vec<u8>>) {
    let (_client, mut stream) = client(brokers, node).await;
    for record in records {
        let outcome = stream.publish("s0", record).await;
        assert!(
            matches!(outcome, PublishOutcome::Accepted { .. }),
            "{outcome:?}"
        );
    }
}

#[test_host::needs(etcd)]
#[test]
fn a_replica_that_has_moved_is_deleted_and_can_come_back() {
    let mut brokers = start(4, |_| {});
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    let replicas = brokers.shard("s0").replicas;
    let (old, new) = (
        replicas[2],
        (0..4).find(|it| !replicas.contains(it)).unwrap(),
    );
    eventually("records on the follower", || {
        brokers.durable_offset(old, "s0") > 0
    });
    operator.change(&format!(
        "move {S0}/0 --from {} --to {}",
        node(old),
        node(new)
    ));
    eventually("the deletion", || brokers.durable_offset(old, "s0") == 0);
    operator.change(&format!(
        "move {S0}/0 --from {} --to {}",
        node(new),
        node(old)
    ));
    load.verify(&mut brokers);
}

#[test]
fn with_a_file_a_moved_replica_is_deleted_only_by_a_setting() {
    let mut brokers =
        Brokers::prepare_with(3, |spec| spec.streams = vec![replicated("s0", 3, "quorum")]);
    let grace = "--delete-unassigned-after-s=2";
    brokers
        .cluster
        .node_mut(2)
        .command_mut()
        .args
        .push(grace.into());
    (0..3).for_each(|node| brokers.start_node(node));
    let runtime = Runtime::new().unwrap();
    let log = crate::support::replica_set::Log::of(storage_uring::LogKind::Stream, "s0");
    runtime.block_on(crate::support::replica_set::wait_open(&brokers, 0, log));
    runtime.block_on(publish_all(&brokers, 0, [b"x".to_vec()].into_iter()));
    eventually("both copies", || {
        (1..3).all(|it| brokers.durable_offset(it, "s0") == 1)
    });
    let began = Instant::now();
    crate::support::replica_set::assign(&brokers, "stream", "s0", 9, &[0]);
    eventually("the deletion", || brokers.durable_offset(2, "s0") == 0);
    assert!(began.elapsed() >= Duration::from_secs(2));
    assert_eq!([0, 1].map(|it| brokers.durable_offset(it, "s0")), [1, 1]);
}

#[test_host::needs(etcd)]
#[test]
fn deleting_one_log_by_hand_leaves_the_other_shards_alone() {
    let mut brokers = start(3, |spec| {
        spec.streams.push(replicated("alone", 1, "leader"))
    });
    let load = Load::start(&brokers);
    brokers.kill(0);
    let delete = ["log", "delete", "--stream", "t1/default/s0", "--yes"];
    let ran = run(
        felix(&delete).arg(brokers.cluster.node(0).data_dir()),
        PATIENCE,
    );
    assert_eq!(ran.code(), 0, "{}", ran.text());
    brokers.start_all();
    // The only replica of the stream `alone` shares a data directory with the deleted log, and must be unaffected.
    Operator::of(&brokers).wait_healthy();
    assert_eq!(brokers.shard("alone").leader, 0);
    assert!(
        !brokers
            .cluster
            .node(0)
            .data_dir()
            .join("disowned-shards")
            .exists()
    );
    load.verify(&mut brokers);
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_full_cluster_refuses_only_publishes_and_puts_and_can_be_emptied() {
    let disks = Vec::from_iter((0..3).map(|_| small_disk(128 << 20)));
    let mut brokers = prepare(3, |spec| {
        spec.caches = vec![replicated(CACHE, 3, "quorum")];
        spec.extra_args
            .retain(|it| !it.starts_with("--reserve-bytes"));
        spec.extra_args
            .extend(["--reserve-bytes=24MiB", "--retention-grace-s=0"].map(String::from));
    });
    for (node, disk) in brokers.cluster.nodes_mut().iter_mut().zip(&disks) {
        std::fs::remove_dir_all(node.data_dir()).unwrap();
        std::os::unix::fs::symlink(&disk.at, node.data_dir()).unwrap();
    }
    brokers.start_all();
    let (operator, runtime) = (Operator::of(&brokers), Runtime::new().unwrap());
    let publish = |brokers: &Brokers, name: &str, bytes: usize| {
        runtime.block_on(async {
            client(brokers, 2)
                .await
                .1
                .publish(name, vec![0; bytes])
                .await
        })
    };
    // Enough records that, once the disk is full, storing a consumer group's acks for them takes more space than is
    // left in the last segment.
    const JOBS: u64 = 700;
    runtime.block_on(async {
        let (_client, mut stream) = client(&brokers, 0).await;
        let records = Vec::from_iter((0..JOBS).map(|it| format!("r{it}")));
        stream.start_publish("s0", &records).await;
        let outcome = stream.answers.ack().await.outcome;
        assert_eq!(outcome, PublishOutcome::Accepted { offset: Some(0) });
        CacheClient::connect(&brokers, 0)
            .await
            .put("key", b"value")
            .await;
    });
    runtime.block_on(async {
        let (_client, mut stream) = client(&brokers, 2).await;
        let deadline = Instant::now() + PATIENCE;
        for bytes in [1 << 20, 128 << 10, 16 << 10] {
            let mut refusals = 0;
            while refusals < 3 {
                assert!(Instant::now() < deadline, "the disks are never full");
                if let PublishOutcome::Failed(it) = stream.publish("s1", vec![0; bytes]).await {
                    refusals += usize::from(code_and_class(&it).0 == "overloaded");
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
            }
        }
    });
    operator.wait_attention("disk_full");
    // A full leader may be handing over just now.
    let dead = brokers.wait_replaceable("stream", "s0").leader;
    brokers.kill(dead);
    eventually("another leader", || {
        let shard = brokers.shard("s0");
        shard.leader != dead && shard.in_sync.iter().any(|it| *it != dead)
    });
    brokers.start_all();
    runtime.block_on(async {
        let leader = brokers.shard("s0").leader;
        assert_eq!(
            read_all(&brokers, leader, "s0", JOBS as usize).await.len() as u64,
            JOBS
        );
        let mut group = GroupClient::connect(&brokers, leader, "s0").await;
        let mut next = 0;
        while next < JOBS {
            for (offset, _) in group.poll(50, 30_000).await {
                assert_eq!(offset, next);
                group.ack(offset).await.unwrap();
                next += 1;
            }
        }
        let mut cache = CacheClient::connect(&brokers, leader).await;
        assert_eq!(cache.delete("key").await.as_deref(), Some(&b"value"[..]));
        assert_eq!(cache.get("key").await, None);
    });
    assert!(matches!(
        publish(&brokers, "s1", 1 << 20),
        PublishOutcome::Failed(_)
    ));
    operator.change("remove stream/t1/default/s1");
    operator.wait_healthy();
    assert!(matches!(
        publish(&brokers, "s0", 1 << 20),
        PublishOutcome::Accepted { .. }
    ));
}

#[test_host::needs(etcd)]
#[test]
fn zeroed_blocks_on_every_replica_are_repaired_and_close_no_new_shard() {
    let mut brokers = start(3, |spec| spec.extra_args.push("--recent-bytes=0".into()));
    let record = |number: usize| {
        let mut bytes = format!("<record {number:03}>").into_bytes();
        bytes.resize(256 << 10, b'.');
        bytes
    };
    let runtime = Runtime::new().unwrap();
    runtime.block_on(publish_all(&brokers, 0, (0..60).map(record)));
    let (operator, verify) = (Operator::of(&brokers), "cluster verify --rate 0");
    command(&brokers, verify, 0);
    for node in 0..3 {
        zero(&brokers, node, &format!("<record 0{node}8>"), 4096);
    }
    let meet_damage = || {
        run(
            felix(&Vec::from_iter(verify.split(' '))).envs(peer_settings(&brokers)),
            PATIENCE,
        )
    };
    eventually("whole replicas", || meet_damage().code() == 0);
    assert_eq!(brokers.shard("s0").leader, 0);
    assert!(brokers.metric(0, "felix_repaired_records_total") < 5.0);
    let read = runtime.block_on(read_all(&brokers, 0, "s0", 60));
    assert!(
        read.iter()
            .all(|(offset, bytes)| *bytes == record(*offset as usize))
    );
    // The damage does not reappear after a restart.
    brokers.kill(0);
    brokers.start_all();
    operator.change("create stream/t1/default/new --replicas 3 --shards 6");
    operator.wait_healthy();
}

#[test_host::needs(etcd)]
#[test]
fn a_broker_that_joins_under_a_forgotten_name_is_not_suspected() {
    let mut brokers = start(4, fails_over);
    let operator = Operator::of(&brokers);
    brokers.kill(3);
    operator.wait_attention("broker_gone");
    operator.change(&format!("replace {}", node(3)));
    eventually("three brokers", || operator.column("holds").len() == 3);
    std::fs::remove_dir_all(brokers.cluster.node(3).data_dir()).unwrap();
    brokers.start_all();
    // Give the peers time to report the new broker as unreachable, should they mistake it for the dead broker that had
    // the same node id.
    crate::etcd::harness::sleep_s(3);
    operator.wait_healthy();
}

#[test_host::needs(etcd)]
#[test]
fn the_planner_moves_a_majority_out_of_one_zone() {
    let mut brokers = start(4, |_| {});
    let (operator, before) = (Operator::of(&brokers), brokers.shard("s0"));
    let spare = (0..4).find(|it| !before.replicas.contains(it)).unwrap();
    for index in 0..4 {
        let zone = if before.replicas[1..].contains(&index) {
            9
        } else {
            index
        };
        let broker = brokers.cluster.node_mut(index);
        broker.stop().unwrap();
        broker
            .command_mut()
            .args
            .push(format!("--zone=z{zone}").into());
        brokers.start_all();
    }
    operator.wait_healthy();
    assert!(brokers.shard("s0").replicas.contains(&spare));
}

#[test_host::needs(etcd)]
#[test]
fn long_names_do_not_stop_the_planner() {
    let brokers = start(1, |_| {});
    let (operator, long) = (Operator::of(&brokers), "%E6%95%B0".repeat(170));
    let keys = &brokers.etcd().keys().unwrap()["tenant/t1"];
    brokers.etcdctl(&format!("put /felix-uring/tenant/{long} {keys}"));
    operator.change(&format!("create stream/{long}/{long}/{long} --shards 200"));
}
