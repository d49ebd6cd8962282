//! Three real brokers replicate one stream. Followers and leaders die, the operator replaces a leader, and no record
//! acknowledged at `quorum` is lost.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring::wire::client::messages::StartAt;
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::acked::keep_publishing;
use crate::support::brokers::Brokers;
use crate::support::client::Stream;
use crate::support::replica_set::{
    Log, assert_replicas_equal, assign, client, replicated, tail_of, wait_level,
};

/// A stream of one shard with three replicas, led by node 0 at first.
const COPIED: &str = "copied";

const LOG: Log = Log::of(LogKind::Stream, COPIED);

fn start(consistency: &str) -> Brokers {
    let brokers = Brokers::start_with(3, |spec| {
        spec.streams.push(replicated(COPIED, 3, consistency));
    });
    brokers.wait_metric(0, "felix_replicated_shards_open", 1.0);
    brokers
}

/// Publishes `count` records that must be acknowledged.
async fn publish(stream: &mut Stream, prefix: &str, count: usize) {
    for nth in 0..count {
        stream.must_publish(COPIED, format!("{prefix}-{nth}")).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_follower_stops_no_publish_and_catches_up() {
    let mut brokers = start("quorum");
    let (_client, mut stream) = client(&brokers, 0).await;
    publish(&mut stream, "all", 30).await;
    brokers.kill(2);
    publish(&mut stream, "without", 60).await;
    brokers.start_node(2);
    publish(&mut stream, "again", 30).await;
    wait_level(&brokers, 0, LOG, 120).await;
    let records = assert_replicas_equal(&mut brokers, &[0, 1, 2], LOG).records;
    assert_eq!(records.len(), 120);
    assert_eq!(records[30], "without-0");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_is_replaced_and_no_acknowledged_record_is_missing() {
    let mut brokers = start("quorum");
    // Forwarded publishes: node 1 does not own the shard.
    let (_client, stream) = client(&brokers, 1).await;
    let (stop, stopped) = tokio::sync::watch::channel(false);
    let publisher = tokio::spawn(keep_publishing(stream, COPIED, "before", stopped));
    brokers.wait_metric(1, "felix_publishes_acked_total", 100.0);
    brokers.kill(0);
    tokio::time::sleep(Duration::from_millis(300)).await;
    stop.send(true).expect("it runs");
    let acked = publisher.await.expect("no panic");
    assert!(acked.len() >= 100, "{}", acked.len());

    // Choose the replica with the highest tail as the new leader, as an operator would.
    let deadline = Instant::now() + PATIENCE;
    let mut before = None;
    let furthest = loop {
        let (b, c) = (tail_of(&brokers, 1, LOG), tail_of(&brokers, 2, LOG));
        // Wait until both tails read the same twice. A stale `/status` could make the test promote the shorter replica,
        // which would refuse to open the shard.
        let is_final = before.replace((b, c)) == Some((b, c));
        if is_final && Some(b.max(c)) > acked.keys().next_back().copied() {
            break if c > b { 2 } else { 1 };
        }
        assert!(Instant::now() < deadline, "{b} {c} {}", acked.len());
        tokio::time::sleep(Duration::from_millis(1500)).await;
    };
    let others = [0, 1, 2].into_iter().filter(|node| *node != furthest);
    let nodes: Vec<usize> = std::iter::once(furthest).chain(others).collect();
    assign(&brokers, "stream", COPIED, 2, &nodes);
    brokers.wait_metric(furthest, "felix_replicated_shards_open", 1.0);

    let (reader, mut stream) = client(&brokers, furthest).await;
    publish(&mut stream, "after", 20).await;
    let token = brokers.token();
    let mut events = reader.subscribe(&token, COPIED, StartAt::Earliest).await;
    let needed = acked.len() + 20;
    let mut seen: BTreeMap<u64, Bytes> = BTreeMap::new();
    while seen.len() < needed || !acked.keys().all(|offset| seen.contains_key(offset)) {
        seen.extend(events.take(1).await);
    }
    for (offset, record) in &acked {
        assert_eq!(
            seen.get(offset).map(|b| &b[..]),
            Some(record.as_bytes()),
            "at {offset}"
        );
    }

    // The old leader returns as a follower and truncates its unreplicated records, so the replicas are equal.
    brokers.start_node(0);
    wait_level(&brokers, furthest, LOG, needed as u64).await;
    let records = assert_replicas_equal(&mut brokers, &[0, 1, 2], LOG).records;
    for (offset, record) in &acked {
        assert_eq!(records[*offset as usize], record.as_str());
    }
    assert_eq!(
        records
            .iter()
            .filter(|record| record.starts_with(b"after"))
            .count(),
        20
    );
}
