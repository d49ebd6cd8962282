//! Tests brokers while etcd is unreachable, full or compacted.

use felix_uring_server::local_cluster::ShardedSpec;

use super::harness::{prepare, sleep_s, start};
use super::load::Load;
use crate::support::brokers::Brokers;
use crate::support::eventually;

fn stop_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().members[0].kill();
    (0..3).for_each(|node| brokers.wait_trouble(node, "does not answer"));
}

fn start_etcd(brokers: &mut Brokers) {
    brokers.etcd_mut().start_all().unwrap();
    (0..3).for_each(|node| brokers.wait_following(node));
}

#[test_host::needs(etcd)]
#[test]
fn a_restarted_leader_takes_no_writes_until_etcd_returns() {
    let mut brokers = start(3, |_| {});
    let load = Load::start(&brokers);
    let before = brokers.leaderships();
    stop_etcd(&mut brokers);
    brokers.kill_and_restart(0);
    let acked = load.acked(0);
    sleep_s(2);
    assert_eq!(load.acked(0), acked);
    start_etcd(&mut brokers);
    load.wait_progress();
    assert_eq!(brokers.leaderships(), before);
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_new_broker_waits_for_etcd_and_can_be_stopped_meanwhile() {
    let mut brokers = prepare(1, |_| {});
    brokers.etcd_mut().members[0].kill();
    brokers.cluster.node_mut(0).start().unwrap();
    brokers.wait_trouble(0, "does not answer");
    assert_eq!(brokers.metric(0, "felix_ready"), 0.0);
    assert!(brokers.stop(0).is_clean());
    brokers.cluster.node_mut(0).start().unwrap();
    brokers.etcd_mut().start_all().unwrap();
    brokers.start_all();
}

#[test_host::needs(etcd)]
#[test]
fn a_broker_reloads_the_catalog_when_its_watch_was_compacted() {
    // etcd lists the catalog in pages. The stream `many` pushes the tested streams' shards onto the second page.
    let mut brokers = start(3, |spec| {
        spec.extra_args.push("--suspect-after-ms=3000".into());
        spec.streams.push(ShardedSpec::new("many", 1100));
    });
    let load = Load::start(&brokers);
    brokers.cluster.node_mut(0).sigstop().unwrap();
    brokers.etcd_mut().members[0].kill();
    brokers.etcd_mut().start_all().unwrap();
    load.wait_progress();
    assert_ne!(brokers.shard("s0").leader, 0);
    brokers.compact();
    let revision = brokers.revision();
    let streams = brokers.catalog_status(1)["streams"].clone();
    brokers.cluster.node_mut(0).sigcont().unwrap();
    eventually("the new catalog", || {
        let status = brokers.catalog_status(0);
        assert_eq!(status["streams"], streams);
        status["revision"].as_u64() > Some(revision)
    });
    assert_ne!(brokers.shard("s0").leader, 0);
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_full_etcd_is_reported_and_stops_no_publish() {
    let quota = "--quota-backend-bytes=1048576".into();
    let mut brokers = start(3, |spec| spec.etcd.as_mut().unwrap().extra_args.push(quota));
    let load = Load::start(&brokers);
    let junk = "x".repeat(100_000);
    eventually("a full etcd", || {
        brokers.try_etcdctl(&["put", "junk", &junk]).code() != 0
    });
    (0..3).for_each(|node| brokers.wait_trouble(node, "alarm disarm"));
    load.wait_progress();
    brokers.etcdctl("del junk");
    brokers.etcdctl(&format!("compact --physical {}", brokers.revision()));
    brokers.etcdctl("defrag");
    brokers.etcdctl("alarm disarm");
    load.verify(&mut brokers);
}
