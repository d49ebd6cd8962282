//! What `quorum` and consumer groups promise while an operator changes a shard on etcd.

use super::script::{Setup, STREAM};
use crate::proto::group::GroupOp;
use crate::sim::consumers::GroupAt;
use crate::sim::core::CoreInput;
use crate::sim::disk::SimLog::Stream;
use crate::sim::world::World;

scenarios! {
    quorum_waits_for_a_second_replica: Setup { replicas: 1, ..Setup::etcd(3) },
    acks_are_stored_before_a_hand_over: Setup::etcd(3),
    a_group_goes_on_while_replicas_change: Setup::etcd(4),
}

fn begin(w: &mut World, records: usize) {
    (0..w.nodes.len()).for_each(|node| w.boot(node));
    w.pass(13_000);
    assert_eq!(w.publish(0, records), records as u64);
}

fn counted(w: &World, what: &str) -> u64 {
    w.env.judge.readings.counts.get(what).map_or(0, |it| *it)
}

/// Lets no time pass, so the group has no reason of its own to store the ack yet.
fn ack_now(w: &mut World, offset: u64) {
    let (shard, group, op) = (STREAM, 0, GroupOp::Ack { offset });
    let (at, ticket) = (GroupAt { shard, group }, offset);
    w.env.judge.on_group_ask(w.nodes[0][0].at, at, ticket, &op);
    w.input(0, CoreInput::Group { at, ticket, op });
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

fn acks_are_stored_before_a_hand_over(w: &mut World) {
    begin(w, 3);
    assert_eq!((0..3).map(|_| w.poll(1)).sum::<u64>(), 3);
    let next = crate::sim::catalog::node_index(&w.env.state(STREAM).in_sync[0].node);
    w.env.set_goal(STREAM, &[next, 0, 3 - next], true);
    w.until(|w| w.env.state(STREAM).successor.is_some());
    // Catalogs reach a core 50 ms apart, so this is just before the leader hears of its successor.
    w.pass(35);
    ack_now(w, 1);
    w.until(|w| w.leader(STREAM) == next && w.leads_openly(STREAM));
    w.pass(200);
    let acked = counted(w, "group_requests_settled");
    let again: u64 = (0..3).map(|_| w.poll(1)).sum();
    assert_eq!(again, 3 - acked, "I45: an acked record is delivered again");
}

fn a_group_goes_on_while_replicas_change(w: &mut World) {
    begin(w, 5);
    assert_eq!((0..5).map(|_| w.poll(1)).sum::<u64>(), 5);
    let generation = w.env.state(STREAM).generation;
    w.env.set_replicas(STREAM, 4);
    w.until(|w| w.env.state(STREAM).generation > generation);
    // Each moves the position, so some wait for a write while the shard opens again.
    for offset in 0..5 {
        ack_now(w, offset);
        w.pass(1);
    }
    w.until(|w| w.env.state(STREAM).replicas.len() == 4 && w.leads_openly(STREAM));
    w.pass(200);
    assert_eq!(w.poll(1), 0);
    let facts = ["group_requests_settled", "groups_made"].map(|it| counted(w, it));
    assert_eq!(
        facts,
        [5, 1],
        "I45: the group has ended with its generation"
    );
}
