//! Failover and hand-over with a catalog in etcd, as brokers are killed, stopped and restarted under load.

use felix_uring_server::local_cluster::EtcdSpec;

use super::harness::{fails_over, prepare, sleep_s, start};
use super::load::Load;
use crate::support::eventually;
use crate::support::faults::WallClock;

#[test_host::needs(etcd)]
#[test]
fn a_killed_leader_is_replaced_before_its_registration_expires() {
    let mut brokers = start(3, |spec| {
        fails_over(spec);
        spec.extra_args.push("--catalog-lease-s=60".into())
    });
    let load = Load::start(&brokers);
    let before = brokers.wait_replaceable("stream", "s0");
    let registration = format!("get /felix-uring/live/node-{}", before.leader + 1);
    let lease = brokers.etcdctl(&registration)["kvs"][0]["lease"]
        .as_i64()
        .unwrap();
    brokers.kill(before.leader);
    // The test renews the dead leader's lease, so only its peers can notice its death.
    eventually("another leader", || {
        brokers.try_etcdctl(&["lease", "keep-alive", "--once", &format!("{lease:x}")]);
        brokers.shard("s0").leader != before.leader
    });
    load.wait_progress();
    brokers.start_all();
    assert!(brokers.shard("s0").generation > before.generation);
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_broker_hands_over_before_it_stops() {
    let mut brokers = start(3, |spec| {
        spec.extra_args.push("--suspect-after-ms=60000".into())
    });
    let load = Load::start(&brokers);
    assert!(brokers.stop(0).is_clean());
    assert_ne!(brokers.shard("s0").leader, 0);
    assert!(brokers.etcdctl("get /felix-uring/live/node-1")["kvs"].is_null());
    assert!(!brokers.log(0).contains("not every shard was handed over"));
    load.wait_progress();
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn failover_works_while_etcd_elects_a_leader() {
    let mut brokers = start(3, |spec| {
        fails_over(spec);
        spec.etcd = Some(EtcdSpec::new(3));
    });
    let load = Load::start(&brokers);
    let leader = brokers.etcd_leader();
    // A false suspicion may just have given the first broker a shard.
    brokers.wait_in_sync();
    brokers.etcd_mut().members[leader].kill();
    brokers.kill(0);
    load.wait_progress();
    assert_ne!(brokers.shard("s0").leader, 0);
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test_host::needs(etcd, faketime)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn a_clock_step_of_a_day_changes_no_lease_and_no_leader() {
    let mut brokers = prepare(3, |_| {});
    let clock = WallClock::start();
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
