//! Scenarios for `quorum`, conditional writes and consumer groups while a shard on etcd changes replicas or leader.

use felix_uring_machines::group::GroupOp;
use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::script::{CACHE, STREAM, Setup};
use crate::disk::SimLog::{Cache, GroupCursors, Stream};
use crate::world::World;

scenarios! {
    quorum_waits_for_a_second_replica: Setup { replicas: 1, ..Setup::etcd(3) },
    a_follower_returns_while_locks_are_granted: Setup { replicas: 2, is_on_etcd: true, ..Setup::leader(2) },
    a_lock_is_granted_and_denied_only_once_it_is_replicated: Setup { is_on_etcd: true, ..Setup::leader(3) },
    a_get_waits_only_for_writes_to_its_own_key: Setup::etcd(3),
    a_batch_is_resent_before_its_commit_and_after_a_failover: Setup::etcd(3),
    an_ack_waits_until_its_position_is_replicated: Setup::etcd(3),
    acks_are_stored_before_a_hand_over: Setup::etcd(3),
    a_group_goes_on_while_replicas_change: Setup::etcd(4),
}

fn begin(w: &mut World, records: usize) {
    w.boot_all();
    assert_eq!(w.publish(0, records), records as u64);
}

fn quorum_waits_for_a_second_replica(w: &mut World) {
    begin(w, 3);
    (1..3).for_each(|node| w.starve(node, Stream));
    w.env.set_replicas(STREAM, 3);
    w.pass(20);
    for _ in 0..12 {
        w.publish(0, 1);
        w.pass(500);
    }
    let stored = (w.env.judge.acked_records, w.log(0, Stream).tail());
    assert_eq!(stored, (3, 3), "I26: one disk takes `quorum` writes");
    w.stop_tampering();
    w.until(|w| w.env.state(STREAM).replicas.len() == 3 && w.env.is_redundant(STREAM));
    w.pass(3_000);
    assert_eq!(w.publish(0, 1), 1);
}

/// The leader grants locks (conditional puts) without an in-sync replica. Its follower returns on a slow link, so it
/// always lags a little.
fn a_follower_returns_while_locks_are_granted(w: &mut World) {
    begin(w, 1);
    let is_in_sync = |w: &World| !w.env.state(CACHE).in_sync.is_empty();
    w.kill(1);
    w.until(|w| !is_in_sync(w));
    w.env.slow_factor[1] = 100;
    w.boot(1);
    let (_, conn) = w.connect(0).expect("the leader is up");
    let mut granted = None;
    for key in 0..2_000 {
        let lock = json!({"type": "cache_put_if", "key": key.to_string(), "value": "", "condition": "absent",
            "request_id": key});
        w.nodes[0][0].send_json(&mut w.env, conn, CACHE, lock);
        w.pass(10);
        for (_, frame) in w.take_unclaimed_frames() {
            if let ToClient::Answer(Answer::CacheConditionResult(it)) = frame {
                granted = granted.max(it.version);
            }
        }
        if is_in_sync(w) {
            break;
        }
    }
    assert!(is_in_sync(w), "I40: the follower stays out of sync");
    let (granted, held) = (granted.expect("a lock"), w.log(1, Cache).tail());
    assert!(
        granted < held,
        "I53: a follower that holds {held} records is in sync, and lock {granted} is granted"
    );
}

fn acks_are_stored_before_a_hand_over(w: &mut World) {
    begin(w, 3);
    assert_eq!((0..3).map(|_| w.poll(1)).sum::<u64>(), 3);
    let next = crate::catalog::node_index(&w.env.state(STREAM).in_sync[0].node);
    w.env.set_goal(STREAM, &[next, 0, 3 - next], true);
    w.until(|w| w.env.state(STREAM).successor.is_some());
    // The leader's core learns of the hand-over from a catalog update, which it gets at most every 50 ms. Wait less, so
    // that the ack arrives just before that update.
    w.pass(35);
    // Send the ack without advancing time, so that the timer that stores the group's acks has not yet run.
    w.send_to_group(0, 1, GroupOp::Ack { offset: 1 });
    w.until(|w| w.leader(STREAM) == next && w.leads_openly(STREAM));
    w.pass(200);
    let acked = w.counted("group_requests_settled");
    assert_eq!(w.poll(1), 0, "I117: a claim has ended in a hand-over");
    w.pass(31_000);
    let again: u64 = (0..3).map(|_| w.poll(1)).sum();
    assert_eq!(again, 3 - acked, "I45: an acked record is delivered again");
}

fn a_group_goes_on_while_replicas_change(w: &mut World) {
    begin(w, 5);
    assert_eq!((0..5).map(|_| w.poll(1)).sum::<u64>(), 5);
    let generation = w.env.state(STREAM).generation;
    w.env.set_replicas(STREAM, 4);
    w.until(|w| w.env.state(STREAM).generation > generation);
    // Each ack causes a write of the group's position. Some of those writes are still pending when the leader reopens
    // the shard at the new generation.
    for offset in 0..5 {
        w.send_to_group(0, offset, GroupOp::Ack { offset });
        w.pass(1);
    }
    w.until(|w| w.env.state(STREAM).replicas.len() == 4 && w.leads_openly(STREAM));
    w.pass(200);
    assert_eq!(w.poll(1), 0);
    let facts = ["group_requests_settled", "groups_made"].map(|it| w.counted(it));
    assert_eq!(
        facts,
        [5, 1],
        "I45: the group has ended with its generation"
    );
}

/// Sends a request to the shard's leader on a new connection, and leaves time for that broker's own sync.
fn send(world: &mut World, shard: usize, request: &Value) {
    let (at, conn) = world
        .connect(world.leader(shard))
        .expect("the leader is up");
    world.nodes[at.node][0].send_json(&mut world.env, conn, shard, request.clone());
    world.pass(20);
}

/// Sends a request twice while the followers' disks hang, for less time than it takes to drop an in-sync replica.
fn expect_answers_after_replication(world: &mut World, shard: usize, request: &Value) {
    (1..3).for_each(|node| world.hang(node, shard));
    (0..2).for_each(|_| send(world, shard, request));
    assert!(
        !world.has_unclaimed_frames(),
        "I64: an answer rests on one disk"
    );
    (1..3).for_each(|node| world.thaw(node));
    world.pass(500);
    assert_eq!(world.take_unclaimed_frames().len(), 2);
}

fn a_lock_is_granted_and_denied_only_once_it_is_replicated(world: &mut World) {
    begin(world, 1);
    let lock = json!({"type": "cache_put_if", "key": "k", "value": "", "condition": "absent", "request_id": 0});
    expect_answers_after_replication(world, CACHE, &lock);
}

fn a_get_waits_only_for_writes_to_its_own_key(world: &mut World) {
    begin(world, 1);
    let put = |key| json!({"type": "cache_put", "key": key, "value": "", "request_id": 0});
    let keyed = |kind, key| json!({"type": kind, "key": key, "request_id": 0});
    for key in ["old", "replaced", "deleted"] {
        send(world, CACHE, &put(key));
    }
    world.pass(500);
    assert_eq!(world.take_unclaimed_frames().len(), 3);

    (1..3).for_each(|node| world.hang(node, CACHE));
    send(world, CACHE, &put("replaced"));
    send(world, CACHE, &keyed("cache_delete", "deleted"));
    send(world, CACHE, &keyed("cache_get", "replaced"));
    send(world, CACHE, &keyed("cache_get", "deleted"));
    assert!(
        !world.has_unclaimed_frames(),
        "I64: an answer rests on one disk"
    );
    send(world, CACHE, &keyed("cache_get", "old"));
    let answers = world.take_unclaimed_frames();
    assert!(
        matches!(&answers[..], [(_, ToClient::Answer(Answer::CacheValue(_)))]),
        "I40: the get of a committed value is answered {answers:?}"
    );
    (1..3).for_each(|node| world.thaw(node));
    world.pass(500);
    assert_eq!(world.take_unclaimed_frames().len(), 4);
}

fn a_batch_is_resent_before_its_commit_and_after_a_failover(world: &mut World) {
    begin(world, 1);
    let batch = json!({"type": "publish_idempotent", "shard": 0, "producer_id": 1, "sequence": 0,
        "payloads": ["dg=="], "request_id": 0});
    expect_answers_after_replication(world, STREAM, &batch);
    world.kill(0);
    world.until_open();
    world.pass(5_000);
    send(world, STREAM, &batch);
    world.until(World::has_unclaimed_frames);
    let (_, answer) = world.take_unclaimed_frames().remove(0);
    assert!(
        matches!(&answer, ToClient::Answer(Answer::PublishOk(it)) if it.offset == Some(1)),
        "I64: a resent batch is answered {answer:?}"
    );
}

fn an_ack_waits_until_its_position_is_replicated(world: &mut World) {
    begin(world, 1);
    assert_eq!(world.poll(1), 1);
    (1..3).for_each(|node| world.starve(node, GroupCursors));
    world.group(GroupOp::Ack { offset: 0 });
    let is_settled = |it: &World| it.counted("group_requests_settled") == 1;
    assert!(!is_settled(world), "I49: an ack rests on one disk");
    world.stop_tampering();
    world.until(is_settled);
}
