//! Tests brokers while etcd is unreachable, full or compacted, and that a stable cluster writes nothing to etcd.

use std::time::Duration;

use felix_uring::cluster::{ClusterSpec, ShardedSpec};

use super::harness::{eventually, prepare, sleep_s, start};
use super::load::Load;
use crate::support::brokers::Brokers;
use crate::support::faults::number;

fn stop_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().members[0].kill();
    (0..3).for_each(|node| brokers.wait_trouble(node, "does not answer"));
}

fn start_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().start_all().unwrap();
    (0..3).for_each(|node| brokers.wait_following(node));
}

/// Lengthens the timeouts, so that a busy test machine is not mistaken for a failure.
fn patient(spec: &mut ClusterSpec) {
    spec.extra_args
        .extend(["--in-sync-patience-ms=5000", "--suspect-after-ms=5000"].map(String::from));
}

#[test]
fn nothing_is_written_while_nothing_changes() {
    let Some(brokers) = start(3, patient) else {
        return;
    };
    sleep_s(2);
    let sent = |node| brokers.metric(node, "felix_etcd_writes_total");
    let writes = || (brokers.revision(), [0, 1, 2].map(sent));
    let before = writes();
    sleep_s(6);
    let _load = Load::start(&brokers);
    sleep_s(5);
    assert_eq!(writes(), before);
}

/// `FELIX_ETCD_AWAY_SECONDS` sets the length of the outage.
#[test]
#[ignore = "long; run with --include-ignored"]
fn an_etcd_outage_fails_no_publish_and_moves_no_leader() {
    let Some(mut brokers) = start(3, |_| {}) else {
        return;
    };
    let load = Load::start(&brokers);
    let before = brokers.leaderships();
    stop_etcd(&mut brokers);
    let seconds = number("FELIX_ETCD_AWAY_SECONDS", 12);
    sleep_s(seconds);
    assert_eq!(brokers.metric(0, "felix_ready"), 1.0);
    start_etcd(&mut brokers);
    // Wait until an etcd lease could have expired and the planner could have changed a leader.
    sleep_s(14);
    assert_eq!(brokers.leaderships(), before);
    assert_eq!(load.failures(), Default::default());
    let pause = load.take_longest_pause();
    assert!(pause < Duration::from_secs(5), "{pause:?}");
    let acked = load.verify(&mut brokers);
    println!(
        "etcd away for {seconds} s: {acked} acknowledged, none lost, longest pause {pause:.1?}"
    );
}

#[test]
fn commits_resume_when_a_follower_restarts_without_etcd() {
    let Some(mut brokers) = start(3, patient) else {
        return;
    };
    let load = Load::start(&brokers);
    let follower = brokers.shard("s0").in_sync[0];
    stop_etcd(&mut brokers);
    brokers.kill(follower);
    let acked = load.acked(0);
    sleep_s(1);
    assert!(load.acked(0) <= acked + 3, "more than was in flight");
    brokers.start_node(follower);
    eventually("commits", || load.acked(0) > acked + 20);
    start_etcd(&mut brokers);
    load.verify(&mut brokers);
}

#[test]
fn a_restarted_leader_takes_no_writes_until_etcd_returns() {
    let Some(mut brokers) = start(3, |_| {}) else {
        return;
    };
    let load = Load::start(&brokers);
    let before = brokers.leaderships();
    stop_etcd(&mut brokers);
    brokers.kill(0);
    brokers.start_node(0);
    let acked = load.acked(0);
    sleep_s(4);
    assert_eq!(load.acked(0), acked);
    start_etcd(&mut brokers);
    load.wait_progress();
    assert_eq!(brokers.leaderships(), before);
    load.verify(&mut brokers);
}

#[test]
fn a_new_broker_waits_for_etcd_and_can_be_stopped_meanwhile() {
    let Some(mut brokers) = prepare(1, |_| {}) else {
        return;
    };
    brokers.etcd_mut().members[0].kill();
    brokers.cluster.node_mut(0).start().unwrap();
    brokers.wait_trouble(0, "does not answer");
    assert_eq!(brokers.metric(0, "felix_ready"), 0.0);
    assert!(brokers.cluster.node_mut(0).stop().unwrap().is_clean());
    brokers.cluster.node_mut(0).start().unwrap();
    brokers.etcd_mut().start_all().unwrap();
    brokers.start_all();
}

#[test]
fn a_broker_reloads_the_catalog_when_its_watch_was_compacted() {
    // etcd lists the catalog in pages. The stream `many` pushes the tested streams' shards onto the second page.
    let Some(mut brokers) = start(3, |spec| spec.streams.push(ShardedSpec::new("many", 1100)))
    else {
        return;
    };
    let load = Load::start(&brokers);
    brokers.cluster.node_mut(0).sigstop().unwrap();
    brokers.etcd_mut().members[0].kill();
    brokers.etcd_mut().start_all().unwrap();
    load.wait_progress();
    let moved = brokers.leaderships();
    assert_ne!(moved[0].0, 0);
    brokers.compact();
    let revision = brokers.revision();
    let streams = brokers.catalog_status(1)["streams"].clone();
    brokers.cluster.node_mut(0).sigcont().unwrap();
    eventually("the new catalog", || {
        let status = brokers.catalog_status(0);
        assert_eq!(status["streams"], streams);
        status["revision"].as_u64() > Some(revision)
    });
    assert_eq!(brokers.leaderships(), moved);
    load.verify(&mut brokers);
}

#[test]
fn a_full_etcd_is_reported_and_freezes_the_in_sync_replicas() {
    let quota = "--quota-backend-bytes=1048576".into();
    let Some(mut brokers) = start(3, |spec| spec.etcd.as_mut().unwrap().extra_args.push(quota))
    else {
        return;
    };
    let load = Load::start(&brokers);
    let junk = "x".repeat(100_000);
    eventually("a full etcd", || {
        brokers.try_etcdctl(&["put", "junk", &junk]).code() != 0
    });
    (0..3).for_each(|node| brokers.wait_trouble(node, "alarm disarm"));
    load.wait_progress();
    let before = brokers.shard("s0");
    brokers.kill(before.in_sync[0]);
    sleep_s(3);
    assert_eq!(brokers.shard("s0"), before);
    brokers.etcdctl("del junk");
    brokers.etcdctl(&format!("compact --physical {}", brokers.revision()));
    brokers.etcdctl("defrag");
    brokers.etcdctl("alarm disarm");
    load.wait_progress();
    assert_ne!(brokers.shard("s0").in_sync, before.in_sync);
    brokers.start_all();
    load.verify(&mut brokers);
}
