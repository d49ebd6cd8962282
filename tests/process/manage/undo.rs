//! The removal of a stream, cache or tenant can be undone, with all its data, until its grace period ends.

use felix_uring::wire::client::PublishOutcome;
use felix_uring_server::local_cluster::ShardedSpec;
use tokio::runtime::Runtime;

use super::{Operator, S0};
use crate::etcd::harness::{prepare, start};
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::command::{felix, run};
use crate::support::faults::small_disk;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, read_all, replicated};
use crate::support::{PATIENCE, eventually};

const S1: &str = "stream/t1/default/s1";

/// Publishes through node 0, and returns the offset if the record is acknowledged.
pub(super) fn try_publish(brokers: &Brokers, stream: &str, record: &str) -> Option<u64> {
    let work = async { client(brokers, 0).await.1.publish(stream, record).await };
    match Runtime::new().unwrap().block_on(work) {
        PublishOutcome::Accepted { offset } => offset,
        PublishOutcome::Failed(_) => None,
    }
}

pub(super) fn publish(brokers: &Brokers, stream: &str, record: &str) -> u64 {
    let work = async {
        client(brokers, 0)
            .await
            .1
            .must_publish(stream, record)
            .await
    };
    Runtime::new().unwrap().block_on(work)
}

/// Asserts that a stream holds exactly `records`. It appends one more, whose offset shows that there are no others.
#[track_caller]
pub(super) fn assert_holds(brokers: &Brokers, stream: &str, records: &[&str]) {
    assert_eq!(publish(brokers, stream, "end"), records.len() as u64);
    let read = read_all(
        brokers,
        brokers.shard(stream).leader,
        stream,
        records.len() + 1,
    );
    let read = Runtime::new().unwrap().block_on(read);
    assert_eq!(
        Vec::from_iter(read.into_iter().map(|it| it.1)),
        [records, &["end"]].concat()
    );
}

#[test_host::needs(etcd)]
#[test]
fn a_tenant_comes_back_whole_after_a_crash_and_the_loss_of_etcd() {
    let mut brokers = start(3, |spec| {
        spec.caches = vec![replicated(CACHE, 3, "quorum")];
        // More shards than fit one etcd transaction.
        spec.streams[2].shards = 120;
    });
    let (operator, runtime) = (Operator::of(&brokers), Runtime::new().unwrap());
    for record in ["r0", "r1"] {
        publish(&brokers, "s0", record);
    }
    runtime.block_on(async {
        CacheClient::connect(&brokers, 0)
            .await
            .put("key", b"value")
            .await;
        let mut group = GroupClient::connect(&brokers, 0, "s0").await;
        assert_eq!(group.poll(1, 30_000).await[0].0, 0);
        group.ack(0).await.unwrap();
    });
    let said = operator.json(&format!("remove {S0} --dry-run")).to_string();
    assert!(
        said.contains("holds 2 records in") && !said.contains(" 0 B"),
        "{said}"
    );

    operator.change(&format!("remove {S0}"));
    assert_eq!(try_publish(&brokers, "s0", "refused"), None);
    assert_eq!(operator.json("list")["removed"][0]["name"], S0);
    operator.change(&format!("remove {S0} --undo"));
    assert_holds(&brokers, "s0", &["r0", "r1"]);

    for declared in operator.json("status")["declared"].as_array().unwrap() {
        operator.change(&format!("remove {}", declared["name"].as_str().unwrap()));
    }
    operator.change("remove tenant/t1");
    operator.change("drain node-1");
    brokers.cluster.kill();
    brokers.start_all();
    brokers.etcdctl("del --prefix /felix-uring/");
    operator.change(&format!(
        "recover --admin {}",
        brokers.cluster.node(0).admin_addr()
    ));
    operator.wait_healthy();
    operator.is_refused(&format!("remove {S0} --undo --yes"), 2, "removed too");
    operator.change("remove tenant/t1 --undo");
    assert_holds(&brokers, "s0", &["r0", "r1", "end"]);
    let leader = brokers.shard("s0").leader;
    runtime.block_on(async {
        let value = CacheClient::connect(&brokers, 0).await.get("key").await;
        assert_eq!(value.as_deref(), Some(&b"value"[..]));
        let mut group = GroupClient::connect(&brokers, leader, "s0").await;
        assert_eq!(group.poll(1, 30_000).await[0].0, 1);
    });
    operator.wait_healthy();
}

#[test_host::needs(etcd)]
#[test]
fn the_logs_of_a_removed_stream_are_forgotten_also_by_a_broker_that_was_away() {
    let mut brokers = start(3, |_| {});
    const NAME: &str = "stream/t1/default/wide";
    const SHARDS: u32 = 100;
    let operator = Operator::of(&brokers);
    let create = format!("create {NAME} --shards {SHARDS} --replicas 3 --consistency quorum");
    let holds_its_logs =
        |brokers: &Brokers, node| brokers.metric(node, "felix_storage_logs") >= f64::from(SHARDS);
    let wait_closed = |brokers: &Brokers, node| {
        eventually("closed logs", || {
            brokers.metric(node, "felix_storage_logs") > 0.0 && !holds_its_logs(brokers, node)
        });
    };
    operator.change(&create);
    publish(&brokers, "wide", "old");
    operator.wait_healthy();
    eventually("open logs", || holds_its_logs(&brokers, 2));
    operator.change("drain node-3");
    brokers.stop(2);
    operator.change(&format!("remove {NAME} --now"));
    brokers.start_node(2);
    for node in 0..3 {
        wait_closed(&brokers, node);
    }

    operator.change(&create);
    let first = publish(&brokers, "wide", "new");
    brokers.cluster.kill();
    brokers.start_all();
    operator.wait_healthy();
    assert_eq!(first, 100_000_000_000_000);
    assert_eq!(publish(&brokers, "wide", "newer"), first + 1);

    operator.change(&format!("remove {NAME} --now"));
    operator.change(&format!("create {NAME} --shards 1 --replicas 3"));
    brokers.cluster.kill();
    brokers.start_all();
    // The leaders have told where the second use ended, so the third takes a small step.
    assert_eq!(publish(&brokers, "wide", "narrow"), first + first / 10);
    for node in 0..3 {
        wait_closed(&brokers, node);
    }
}

#[test_host::needs(etcd)]
#[test]
fn the_records_go_when_the_grace_period_is_ended_or_impossible() {
    let brokers = start(1, |_| {});
    let operator = Operator::of(&brokers);
    let (remove, create) = (format!("remove {S0}"), format!("create {S0}"));
    let (now, undo) = (format!("{remove} --now"), format!("{remove} --undo --yes"));
    let deletes = |lines: &[&str]| {
        publish(&brokers, "s0", "record");
        lines.iter().for_each(|line| operator.change(line));
        eventually("an empty log", || brokers.durable_offset(0, "s0") == 0);
        operator.is_refused(&undo, 2, "grace period has ended");
        operator.change(&create);
    };
    deletes(&[&now]);
    deletes(&[&remove, &now]);
    deletes(&["set cluster --removal-grace 1s", &remove]);

    operator.change("set cluster --removal-grace 1h");
    operator.change(&remove);
    operator.is_refused(&format!("{create} --yes"), 2, "can still be undone");
    operator.change(&now);
    operator.change(&create);
    operator.is_refused(&undo, 2, "grace period has ended");
}

#[test_host::needs(etcd, mounts)]
#[test]
fn a_disk_that_fills_up_ends_the_grace_period() {
    let disk = small_disk(100 << 20);
    let mut brokers = prepare(1, |spec| {
        spec.streams.push(ShardedSpec::new("s1", 1));
    });
    let dir = brokers.cluster.node(0).data_dir();
    std::fs::remove_dir_all(dir).unwrap();
    std::os::unix::fs::symlink(&disk.at, dir).unwrap();
    brokers.start_all();
    let (operator, record) = (Operator::of(&brokers), "x".repeat(1 << 20));
    publish(&brokers, "s0", &record);
    operator.change(&format!("remove {S0}"));
    assert_eq!(brokers.durable_offset(0, "s0"), 1);
    eventually("an empty log", || {
        while try_publish(&brokers, "s1", &record).is_some() {}
        brokers.durable_offset(0, "s0") == 0
    });
    operator.is_refused(&format!("remove {S0} --undo --yes"), 2, "has ended");
}

#[test_host::needs(etcd)]
#[test]
fn the_default_retention_does_not_trim_a_removed_stream() {
    let brokers = start(1, |spec| {
        spec.streams = vec![ShardedSpec::new("s0", 1), ShardedSpec::new("s1", 1)];
        let flags = ["--retention-age-s=1", "--retention-grace-s=0"];
        spec.extra_args.extend(flags.map(String::from));
    });
    let operator = Operator::of(&brokers);
    operator.change(&format!("set {S0} --retention-age 0s"));
    publish(&brokers, "s0", "a");
    operator.change(&format!("remove {S0}"));
    let base = |name| {
        operator.json(&format!("status --shard {name}/0"))["logs"][0]["log"]["base_offset"].take()
    };
    let await_trim = || {
        let offset = publish(&brokers, "s1", "newer");
        eventually("a trim by the default", || base(S1) == offset + 1);
    };
    await_trim();
    operator.change(&format!("remove {S0} --undo"));
    await_trim();
    assert_eq!(base(S0), 0);
    assert_holds(&brokers, "s0", &["a"]);
}

#[test_host::needs(etcd)]
#[test]
fn an_undo_never_hides_that_a_replica_was_lost_meanwhile() {
    let mut brokers = start(3, |spec| {
        spec.streams[1] = replicated("s1", 1, "leader").led_by(&[0]);
    });
    let operator = Operator::of(&brokers);
    for stream in ["s0", "s1"] {
        publish(&brokers, stream, "a");
    }
    for name in [S0, S1] {
        operator.change(&format!("remove {name}"));
    }
    let dir = brokers.cluster.node(0).data_dir().to_owned();
    let undo = format!("remove {S1} --undo --yes");
    brokers.stop(0);
    let mut delete = felix(&["log", "delete", "--stream", "t1/default/s1", "--yes"]);
    assert_eq!(run(delete.arg(&dir), PATIENCE).code(), 0);
    brokers.start_node(0);
    operator.is_refused(&undo, 7, "node-1 has deleted its log");

    brokers.stop(0);
    std::fs::remove_dir_all(dir).unwrap();
    brokers.start_node(0);
    operator.is_refused(&undo, 7, "node-1 has another data directory");
    operator.change(&format!("remove {S0} --undo"));
    assert_holds(&brokers, "s0", &["a"]);

    operator.change(&format!("remove {S1} --undo --accept-loss"));
    assert_eq!(try_publish(&brokers, "s1", "refused"), None);
    operator.change(&format!("promote {S1} --accept-loss"));
    assert_holds(&brokers, "s1", &[]);
}
