//! Failover and hand-over with a catalog in etcd, as brokers are killed, stopped and restarted under load.

use std::time::Duration;

use felix_uring::cluster::EtcdSpec;

use super::harness::{eventually, prepare, sleep_s, start};
use super::load::Load;
use crate::support::faults::WallClock;

#[test]
fn a_killed_leader_is_replaced_before_its_registration_expires() {
    // Publishes must resume within 12 s, long before the 60 s etcd lease expires, so the other brokers must notice the
    // leader's death themselves.
    let Some(mut brokers) = start(3, |spec| {
        spec.extra_args.push("--catalog-lease-s=60".into())
    }) else {
        return;
    };
    let load = Load::start(&brokers);
    brokers.kill(0);
    let before = brokers.shard("s0");
    load.wait_progress();
    let pause = load.take_longest_pause();
    assert!(pause < Duration::from_secs(12), "{pause:?}");
    brokers.start_all();
    let after = brokers.shard("s0");
    assert!(
        before.in_sync.contains(&after.leader),
        "{before:?} {after:?}"
    );
    assert_eq!(after.generation, before.generation + 1);
    load.verify(&mut brokers);
}

#[test]
fn a_broker_hands_over_before_it_stops() {
    let Some(mut brokers) = start(3, |spec| {
        spec.extra_args.push("--suspect-after-ms=60000".into())
    }) else {
        return;
    };
    let load = Load::start(&brokers);
    assert!(brokers.cluster.node_mut(0).stop().unwrap().is_clean());
    assert_ne!(brokers.shard("s0").leader, 0);
    assert!(brokers.etcdctl("get /felix-uring/live/node-1")["kvs"].is_null());
    assert!(!brokers.log(0).contains("not every shard was handed over"));
    load.wait_progress();
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test]
fn failover_works_while_etcd_elects_a_leader() {
    let Some(mut brokers) = start(3, |spec| spec.etcd = Some(EtcdSpec::new(3))) else {
        return;
    };
    let load = Load::start(&brokers);
    let leader = brokers.etcd_leader();
    brokers.etcd_mut().members[leader].kill();
    brokers.kill(0);
    load.wait_progress();
    let pause = load.take_longest_pause();
    assert!(pause < Duration::from_secs(22), "{pause:?}");
    assert_eq!(brokers.leaderships()[1..], [(1, 1), (2, 1)]);
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test]
#[ignore = "long; run with --include-ignored"]
fn a_clock_step_of_a_day_changes_no_lease_and_no_leader() {
    let Some((mut brokers, clock)) = prepare(3, |_| {}).zip(WallClock::or_skip()) else {
        return;
    };
    brokers
        .cluster
        .node_mut(0)
        .command_mut()
        .env
        .extend(clock.env());
    brokers.start_all();
    let load = Load::start(&brokers);
    let lease = || {
        brokers.etcdctl("get /felix-uring/live/node-1")["kvs"][0]["lease"]
            .as_i64()
            .unwrap()
    };
    let before = (lease(), brokers.leaderships());
    for (days, seconds) in [(1, 3), (-1, 13)] {
        clock.set_offset(days * 86_400);
        sleep_s(seconds);
        load.wait_progress();
    }
    assert_eq!((lease(), brokers.leaderships()), before);
    clock.set_offset(400 * 86_400);
    eventually("the warning", || {
        brokers
            .log(0)
            .contains("the internal certificate has expired")
    });
    clock.set_offset(0);
    load.verify(&mut brokers);
}
