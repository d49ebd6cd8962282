//! A leader's disk is full or fails: what it ships to scripted followers, and what it acknowledges afterwards.

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{PublishOutcome, RetryClass};

use crate::support::brokers::Brokers;
use crate::support::client::{Stream, refusal};
use crate::support::follower::{RECORDS, ScriptedFollower};
use crate::support::replica_set::{client, replicated};

const COPIED: &str = "copied";

/// Starts node 0 with this disk fault. Nodes 1 and 2 are scripted followers, empty and caught up.
async fn opened(fault: &str) -> (Brokers, ScriptedFollower, ScriptedFollower) {
    let mut brokers = Brokers::prepare_with(3, |spec| {
        spec.streams.push(replicated(COPIED, 3, "quorum"));
        let rules = format!("rules = [{fault}]");
        spec.env.push(("FELIX_STORAGE_FAULTS".into(), rules));
    });
    let mut b = ScriptedFollower::start(&brokers, 1);
    let mut c = ScriptedFollower::start(&brokers, 2);
    brokers.start_node(0);
    for follower in [&mut b, &mut c] {
        let probe = follower.next_of(RECORDS).await;
        assert_eq!((probe.offset, probe.payloads.len()), (0, 0), "a probe");
        probe.ok(0).await;
    }
    brokers.wait_metric(0, "felix_replicated_shards_open", 1.0);
    (brokers, b, c)
}

/// Publishes one record that a follower confirms.
async fn confirmed(stream: &mut Stream, follower: &mut ScriptedFollower, at: u64, record: &str) {
    stream.start_publish(COPIED, &[record]).await;
    let shipped = follower.next_of(RECORDS).await;
    assert_eq!(shipped.offset, at);
    assert_eq!(shipped.payloads, [record.as_bytes()]);
    shipped.ok(at + 1).await;
    match stream.answers.ack().await.outcome {
        PublishOutcome::Accepted { offset } => assert_eq!(offset, Some(at)),
        PublishOutcome::Failed(refusal) => panic!("{refusal:?}"),
    }
}

/// A record that did not fit on the disk reaches no follower or subscriber, and its offset is reused.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_of_a_leader_ships_and_shows_nothing() {
    // Fail the third disk write with ENOSPC. The first stores the generation, and the second the record "kept".
    let full = "{ op = \"write\", nth = 3, count = 1, effect = { error = 28 } }";
    let (brokers, mut b, _c) = opened(full).await;
    let (reader, mut stream) = client(&brokers, 0).await;
    confirmed(&mut stream, &mut b, 0, "kept").await;
    let (code, class) = refusal(stream.publish(COPIED, b"undone").await);
    assert_eq!(
        (code.as_str(), class),
        ("overloaded", RetryClass::RetryAfter),
        "undone by the storage, so it may be sent again"
    );
    // The follower never sees the refused record: the next batch holds the next publish, at the same offset.
    confirmed(&mut stream, &mut b, 1, "next").await;
    let mut events = reader
        .subscribe(&brokers.token(), COPIED, StartAt::Earliest)
        .await;
    let seen = events.take(2).await;
    assert_eq!(seen[0].1, "kept");
    assert_eq!(seen[1], (1, "next".into()));
}

/// The leader is restarted so that it must read the records to ship from disk. The records are so large that each is
/// shipped in its own batch.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn batches_from_the_disk_do_not_wait_for_the_answers_to_earlier_ones() {
    let (mut brokers, mut b, mut c) = opened("").await;
    let (_client, mut stream) = client(&brokers, 0).await;
    for at in 0..9 {
        confirmed(&mut stream, &mut b, at, &"x".repeat(530_000)).await;
    }
    let _ = brokers.cluster.node_mut(0).kill();
    c.close_connections();
    brokers.start_node(0);
    // Follower `b` stays silent. At `c`, skip the batches from before the restart, up to the leader's probe.
    let mut shipped = c.next_of(RECORDS).await;
    while !shipped.payloads.is_empty() {
        shipped = c.next_of(RECORDS).await;
    }
    shipped.ok(0).await;
    let first = c.next_of(RECORDS).await;
    assert_eq!((first.offset, first.payloads.len()), (0, 1));
    first.ok(1).await;
    // The remaining batches must arrive although follower `c` answers none of them.
    for at in 1..9 {
        let mut shipped = c.next().await;
        while shipped.kind != RECORDS {
            shipped = c.next().await;
        }
        assert_eq!(shipped.offset, at);
    }
}

/// After one failed flush, a leader acknowledges no publish until it restarts, even if later flushes would succeed.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_flush_of_a_leader_ends_its_acknowledgements() {
    let failed = "{ op = \"flush\", nth = 3, count = 1, effect = { error = 5 } }";
    let (mut brokers, mut b, mut c) = opened(failed).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    confirmed(&mut stream, &mut b, 0, "kept").await;
    let shipped = c.next_of(RECORDS).await;
    assert_eq!(shipped.payloads, [b"kept"]);
    shipped.ok(1).await;
    for record in ["failed", "later"] {
        let (code, _) = refusal(stream.publish(COPIED, record).await);
        assert_ne!(code, "quorum_timeout", "it does not even wait: {code}");
    }
    // Neither failed record was shipped to a follower or acknowledged.
    for follower in [&mut b, &mut c] {
        while let Some(shipped) = follower.try_next() {
            assert!(shipped.payloads.is_empty(), "{:?}", shipped.payloads);
        }
    }
    assert_eq!(brokers.metric(0, "felix_publishes_acked_total"), 1.0);

    // After a restart, the leader continues from the records that are on its disk.
    let _ = brokers.cluster.node_mut(0).kill();
    brokers.start_node(0);
    let probe = b.next_of(RECORDS).await;
    assert!(probe.payloads.is_empty());
    probe.ok(1).await;
    brokers.wait_metric(0, "felix_replicated_shards_open", 1.0);
}
