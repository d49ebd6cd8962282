//! Head trims at the moments that a failover or a restart makes hard (I84). `histories` has them under random faults.

use felix_uring_protocol::wire::client::{Answer, ToClient};
use serde_json::{Value, json};

use super::script::{STREAM, Setup};
use crate::disk::SimLog::Stream;
use crate::world::World;

scenarios! {
    a_trim_outlives_its_leader: Setup::etcd(3),
    a_trim_outlives_a_power_cut: Setup::etcd(3) => power_cut,
    a_trim_on_a_file_outlives_a_power_cut: Setup::quorum(3) => power_cut,
    a_truncated_trim_hides_nothing: Setup::etcd(3),
    a_replica_is_rebuilt_after_a_trim: Setup::etcd(3),
}

/// The leader's answer, if one comes within `ms`.
fn ask(w: &mut World, mut request: Value, ms: u64) -> Option<Answer> {
    let (at, conn) = w.connect(w.leader(STREAM))?;
    (request["shard"], request["request_id"]) = (0.into(), 0.into());
    w.nodes[at.node][0].send_json(&mut w.env, conn, STREAM, request);
    let answer = (0..ms).find_map(|_| {
        w.pass(1);
        w.take_unclaimed_frames()
            .into_iter()
            .find_map(|frame| match frame {
                (to, ToClient::Answer(answer)) if to == conn => Some(answer),
                _ => None,
            })
    });
    w.disconnect(Some((at, conn)));
    answer
}

fn begin(w: &mut World) {
    w.env.has_checkpoints = true;
    if w.env.etcd.is_on {
        w.boot_all();
    }
    w.until_open();
    assert_eq!(w.publish(0, 6), 6);
}

/// Whether the trim is acknowledged.
fn trim(w: &mut World, before: u64) -> bool {
    let request = json!({"type": "trim_before", "before": before, "expected_offset": w.log(0, Stream).tail()});
    ask(w, request, 2_500).is_some_and(|it| it.type_name() == "trim_ok")
}

/// Checks the first answer that a reader gets.
fn expect_oldest(w: &mut World, expected: u64) {
    let oldest = (0..4_000).find_map(|_| {
        w.pass(10);
        match ask(w, json!({"type": "stream_read", "from": 0}), 3_000)? {
            Answer::SubscribeCursorError(it) => Some(it.available),
            Answer::StreamRecords(it) => Some(it.records.first()?.offset),
            _ => None,
        }
    });
    assert_eq!(
        oldest,
        Some(expected),
        "I84: readers start elsewhere than at the committed floor"
    );
}

fn expect_deleted(w: &mut World, below: u64) {
    let is_deleted = w.within(60_000, |w| {
        (0..3).all(|node| w.log(node, Stream).base == below)
    });
    assert!(is_deleted, "I84: a replica keeps trimmed records");
}

/// One follower misses the trim, and the leader dies right after acknowledging it.
fn a_trim_outlives_its_leader(w: &mut World) {
    begin(w);
    let spare = 3 - crate::catalog::node_index(&w.env.state(STREAM).in_sync[0].node);
    w.starve(spare, Stream);
    assert!(trim(w, 4));
    w.kill(0);
    w.stop_tampering();
    expect_oldest(w, 4);
    w.boot(0);
    expect_deleted(w, 4);
}

/// On etcd, a checkpoint lies between the trim record and the end of the log.
fn power_cut(w: &mut World) {
    begin(w);
    assert!(trim(w, 4));
    for sequence in 0..if w.env.etcd.is_on { 20u64 } else { 0 } {
        let payload =
            felix_uring_protocol::wire::client::Blob(sequence.to_be_bytes().to_vec().into());
        let batch = json!({"type": "publish_idempotent", "producer_id": 1, "sequence": sequence, "payloads": [payload]});
        assert!(matches!(ask(w, batch, 3_000), Some(Answer::PublishOk(_))));
    }
    (0..3).for_each(|node| w.kill(node));
    (0..3).for_each(|node| w.boot(node));
    expect_oldest(w, 4);
    expect_deleted(w, 4);
}

/// The leader alone has the trim record, loses it to its successor's records, and then leads again.
fn a_truncated_trim_hides_nothing(w: &mut World) {
    begin(w);
    (1..3).for_each(|node| w.starve(node, Stream));
    assert!(!trim(w, 4));
    expect_oldest(w, 0);
    w.pause(0, 10_000_000);
    w.until(|w| w.leader(STREAM) != 0 && w.leads_openly(STREAM));
    w.stop_tampering();
    w.pass(3_000);
    w.publish(w.leader(STREAM), 3);
    w.pass(20_000);
    w.env.set_goal(STREAM, &[0, 1, 2], true);
    w.until(|w| w.leader(STREAM) == 0 && w.leads_openly(STREAM));
    w.pass(3_000);
    expect_oldest(w, 0);
}

/// The replica ends below the floor when it returns, and then leads.
fn a_replica_is_rebuilt_after_a_trim(w: &mut World) {
    begin(w);
    w.kill(2);
    w.pass(8_000);
    assert_eq!(w.publish(0, 3), 3);
    assert!(trim(w, 9));
    w.until(|w| w.log(0, Stream).base == 9);
    w.boot(2);
    expect_deleted(w, 9);
    w.pass(5_000);
    w.env.set_goal(STREAM, &[2, 0, 1], true);
    w.until(|w| w.leader(STREAM) == 2);
    expect_oldest(w, 9);
}
