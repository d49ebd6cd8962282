//! Records that linger for the follower outside the in-sync set (I97). Broker 0 leads.

use std::time::Duration;

use felix_uring_catalog::etcd::values::{Intent, Spec};
use felix_uring_machines::replication::leader::{CursorPhase, FollowerIdx};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::script::{CACHE, STREAM, Setup};
use super::traffic::{Ask, Traffic};
use crate::catalog::node_index;
use crate::core::MAX_LINGER;
use crate::disk::SimLog::{Cache, Stream};
use crate::world::World;

scenarios! {
    the_third_replica_gets_its_records_together: Setup::etcd(3),
    the_third_replica_of_a_leader_shard_gets_its_records_together: Setup { is_on_etcd: true, ..Setup::leader(3) }
        => the_third_replica_gets_its_records_together,
    a_linger_of_zero_holds_nothing_back: Setup::etcd(3),
    a_large_batch_does_not_linger: Setup::etcd(3),
    nothing_lingers_that_retention_may_trim: Setup::etcd(3),
    a_compaction_overtakes_no_lingering_record: Setup::etcd(3),
    a_drain_ends_the_linger: Setup::etcd(3),
    a_stop_ends_the_linger: Setup::etcd(3),
    a_linger_prolongs_no_stall: Setup::etcd(3),
    lingering_records_outlive_their_leader: Setup::etcd(3),
}

/// Enough for a commit on the leader and one on a follower, and well below the largest linger.
const AT_ONCE_MS: u64 = 40;

struct Followers {
    in_sync: usize,
    third: usize,
}

/// Starts the cluster, and returns the followers of the stream once all of them hold its three records.
fn begin(world: &mut World, linger: Duration) -> Followers {
    world.env.replica_linger = linger;
    world.env.tenancy.has_wide_limits = true;
    world.boot_all();
    assert_eq!(world.publish(0, 3), 3);
    world.pass(1_000);
    let in_sync = node_index(&world.env.state(STREAM).in_sync[0].node);
    Followers {
        in_sync,
        third: 3 - in_sync,
    }
}

fn tail(world: &World, node: usize) -> u64 {
    world.log(node, Stream).tail()
}

/// Publishes the fourth record, and returns while only the in-sync replica has stored it.
fn publish_lingering(world: &mut World, followers: &Followers) {
    world.send_publish(0);
    let is_stored = world.within(AT_ONCE_MS, |world| tail(world, followers.in_sync) == 4);
    assert!(is_stored, "I97: a commit waits for a linger");
    world.pass(10);
    assert_eq!(tail(world, followers.third), 3, "I97: nothing lingers");
}

#[track_caller]
fn expect_at_once(world: &mut World, node: usize, end: u64) {
    let has_arrived = world.within(AT_ONCE_MS, |world| tail(world, node) == end);
    assert!(has_arrived, "I97: records linger that must not");
}

fn the_third_replica_gets_its_records_together(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    // The second round shows that the timer is set again.
    for end in [6, 9] {
        assert_eq!(world.publish(0, 3), 3, "I97: a commit waits for a linger");
        assert_eq!(tail(world, followers.in_sync), end);
        assert_eq!(
            tail(world, followers.third),
            end - 3,
            "I97: nothing lingers"
        );
        assert_eq!(world.nodes[0][0].lag(STREAM), Some(0), "I97: it is no lag");
        let requests = world.env.wiretap.requests;
        expect_at_once(world, followers.third, end);
        assert_eq!(world.env.wiretap.requests, requests + 1, "I97: one batch");
        world.pass(1_000);
    }
}

fn a_linger_of_zero_holds_nothing_back(world: &mut World) {
    begin(world, Duration::ZERO);
    let requests = world.env.wiretap.requests;
    world.send_publish(0);
    world.until(|world| tail(world, 1) == 4 || tail(world, 2) == 4);
    let sent = world.env.wiretap.requests - requests;
    assert_eq!(sent, 2, "I97: records linger that must not");
}

/// Publishes so many records of 1 KiB, and returns as soon as all are acknowledged.
fn publish_kib(world: &mut World, records: u64) {
    let mut traffic = Traffic::new(world);
    traffic.record_bytes = Some(1 << 10);
    let publisher = traffic.add(0, STREAM, Ask::Publish, records as usize);
    traffic.run(1);
    traffic.pause(publisher);
    for _ in 0..AT_ONCE_MS {
        if traffic.tally(&[publisher]).served == records {
            return;
        }
        traffic.run(1);
    }
    panic!("I97: a commit waits for a linger");
}

fn a_large_batch_does_not_linger(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    publish_kib(world, 6);
    world.pass(10);
    assert_eq!(tail(world, followers.third), 3, "I97: nothing lingers");
    publish_kib(world, 1);
    expect_at_once(world, followers.third, 10);
}

fn nothing_lingers_that_retention_may_trim(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    let set_limit = |spec: &mut Spec| spec.retention_bytes = Some(1 << 10);
    world.env.edit_spec(STREAM, set_limit);
    world.pass(3_000);
    // The first record after a new catalog meets a full review, which ends any linger.
    assert_eq!(world.publish(0, 2), 2);
    assert_eq!(tail(world, followers.third), 4, "I97: nothing lingers");
    publish_kib(world, 1);
    expect_at_once(world, followers.third, 6);
}

fn a_compaction_overtakes_no_lingering_record(world: &mut World) {
    begin(world, MAX_LINGER);
    let is_overtaken = |world: &World| {
        let leader = world.nodes[0][0].leader(CACHE).expect("broker 0 leads");
        let mut cursors = (0..2).filter_map(|at| leader.cursor(FollowerIdx(at), ReplicaLog::Cache));
        cursors.any(|cursor| cursor.phase() != CursorPhase::Shipping)
    };
    let mut traffic = Traffic::new(world);
    traffic.add_paced(0, CACHE, Ask::Put, 10_000);
    for _ in 0..1_000 {
        traffic.run(1);
        let is_rebuilt = is_overtaken(traffic.world);
        assert!(!is_rebuilt, "I97: a trim has overtaken a follower");
    }
    assert!(world.log(0, Cache).base > 50, "the cache is compacted");
}

fn a_drain_ends_the_linger(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    publish_lingering(world, &followers);
    world.env.set_intent(followers.in_sync, Intent::Draining);
    expect_at_once(world, followers.third, 4);
}

fn a_stop_ends_the_linger(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    publish_lingering(world, &followers);
    world.env.begin_hand_over(0);
    expect_at_once(world, followers.third, 4);
}

/// The patience is 100 ms, like the linger.
fn a_linger_prolongs_no_stall(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    world.pause(followers.in_sync, 5_000_000);
    world.send_publish(0);
    let is_committed = |world: &World| world.nodes[0][0].commit_offset(STREAM) == Some(4);
    let is_in_time = world.within(100 + AT_ONCE_MS, is_committed);
    assert!(is_in_time, "I97: a linger has put off a replacement");
}

fn lingering_records_outlive_their_leader(world: &mut World) {
    let followers = begin(world, MAX_LINGER);
    publish_lingering(world, &followers);
    world.until(|world| world.env.judge.acked_records == 4);
    world.kill(0);
    world.until(|world| world.leader(STREAM) == followers.in_sync && world.leads_openly(STREAM));
    expect_at_once(world, followers.third, 4);
    assert!(world.write_for(STREAM, 1_000));
}
