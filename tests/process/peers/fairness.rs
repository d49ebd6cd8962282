//! Tests that slow or flooding peers and large requests do not delay other requests, and that closed connections leak
//! no resources.
//!
//! `FELIX_RECONNECTS` (120) sets how many connections the leak test makes.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use felix_uring::wire::client::PublishOutcome;
use felix_uring::wire::internal::{ErrorCode, Message};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::Client;
use crate::support::dialler::{PeerClient, forward, frame, shard};
use crate::support::owner::ScriptedOwner;
use crate::support::{PATIENCE, eventually};

const MIB: usize = 1 << 20;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn small_forwards_pass_large_ones_on_the_same_link() {
    // More large publishes than the link has QUIC streams, so that the small one cannot get an idle stream by chance.
    const LARGE: usize = 8;
    // A timeout of one of them would shrink the link's window.
    let mut brokers = Brokers::prepare_with(2, |spec| {
        let flags = [
            "--peer-request-timeout-ms=300000",
            "--publish-answer-timeout-ms=600000",
        ];
        spec.extra_args.extend(flags.map(String::from));
    });
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let (mut clients, mut unanswered) = (Vec::new(), Vec::new());
    for _ in 0..LARGE {
        let client = Client::connect(&brokers, 0).await;
        let mut large = client.stream(&token).await;
        large.start_publish(SECOND, &[vec![7u8; MIB]]).await;
        unanswered.push(owner.next().await);
        clients.push((client, large));
    }
    let client = Client::connect(&brokers, 0).await;
    let mut small = client.stream(&token).await;
    small.start_publish(SECOND, &[b"small"]).await;
    let passing = owner.next().await;
    assert!(
        unanswered
            .iter()
            .all(|large| large.stream != passing.stream)
    );
    passing.stored_at(0).await;
    let ack = small.answers.ack().await;
    assert!(
        matches!(ack.outcome, PublishOutcome::Accepted { .. }),
        "{ack:?}"
    );
}

/// Large and small forwards must use separate QUIC streams even when retried. That needs its own test, because
/// different code chooses the stream for a retry than for a first attempt.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_and_small_forwards_that_are_retried_share_no_stream() {
    let brokers = Brokers::one_of_two(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut used = [BTreeSet::new(), BTreeSet::new()];
    for (bytes, used) in [100 << 10, 5].into_iter().zip(&mut used) {
        for _ in 0..12 {
            let mut stream = client.stream(&token).await;
            stream.start_publish(SECOND, &[vec![7u8; bytes]]).await;
            owner.next().await.refuse(ErrorCode::Overload).await;
            let retry = owner.next().await;
            used.insert(retry.stream);
            retry.stored_at(0).await;
            stream.answers.ack().await;
        }
    }
    let [large, small] = used;
    assert!(large.is_disjoint(&small), "{large:?} and {small:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_peer_slows_only_what_goes_to_it() {
    let mut brokers = Brokers::start_with(3, |spec| {
        let third = felix_uring_server::local_cluster::ShardedSpec::new("third", 1).led_by(&[2]);
        spec.streams.push(third);
        spec.extra_args.push("--peer-idle-timeout-ms=600000".into());
    });
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut to_frozen = client.stream(&token).await;
    let mut others = client.stream(&token).await;
    to_frozen.must_publish(SECOND, b"warm").await;
    others.must_publish("third", b"warm").await;
    let frozen = brokers.cluster.node_mut(1).sigstop();
    frozen.unwrap_or_else(|e| panic!("{e}"));
    for _ in 0..200 {
        to_frozen.start_publish(SECOND, &[[1u8; 4096]]).await;
    }
    // Other requests are served while the link to the suspended peer is up and full.
    for _ in 0..20 {
        others.must_publish("third", b"served").await;
        others.must_publish(FIRST, b"served").await;
    }
    let thawed = brokers.cluster.node_mut(1).sigcont();
    thawed.unwrap_or_else(|e| panic!("{e}"));
    for _ in 0..200 {
        let outcome = to_frozen.answers.ack().await.outcome;
        assert!(
            matches!(outcome, PublishOutcome::Accepted { .. }),
            "{outcome:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_opens_every_stream_it_can_starves_nobody() {
    let mut brokers = Brokers::one_of_two(&[]);
    let token = brokers.token();
    let flood = PeerClient::connect(&brokers, 1, 0).await;
    drop(flood.greeted("node-2").await);
    let half = frame(&forward(1, shard(FIRST, 1), Some(&token)));
    let half = &half[..half.len() / 2];
    let mut streams = Vec::new();
    // Open streams until the broker allows no more.
    while let Ok(opened) =
        tokio::time::timeout(Duration::from_millis(500), flood.conn.open_bi()).await
    {
        let (mut send, recv) = opened.expect("the connection lives");
        send.write_all(half).await.expect("the stream lives");
        streams.push((send, recv));
        assert!(
            streams.len() < 2000,
            "the broker grants streams without end"
        );
    }
    assert!(!streams.is_empty());
    let served = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = served.greeted("node-2").await;
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&token).await;
    for nth in 0..20 {
        let answer = stream
            .ask(&forward(nth, shard(FIRST, 1), Some(&token)))
            .await;
        assert!(
            matches!(answer, Message::ForwardPublishOk { .. }),
            "{answer:?}"
        );
        publisher.must_publish(FIRST, b"served").await;
    }
    // Closing the flooding connection frees its streams.
    flood.conn.close(0u32.into(), b"done");
    drop(streams);
    held_falls_to(&brokers, "peer_streams", 2).await;
    brokers.assert_alive(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_sends_a_byte_at_a_time_is_served_and_disturbs_nobody() {
    let brokers = Brokers::one_of_two(&[]);
    let token = brokers.token();
    let slow = PeerClient::connect(&brokers, 1, 0).await;
    let mut trickle = slow.greeted("node-2").await;
    let other = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = other.greeted("node-2").await;
    let bytes = frame(&forward(1, shard(FIRST, 1), Some(&token)));
    for (nth, byte) in bytes.iter().enumerate() {
        trickle.send([*byte]).await;
        // Pause, so that each byte gets a packet of its own.
        tokio::time::sleep(Duration::from_millis(1)).await;
        if nth % 64 == 0 {
            let request = forward(nth as u64, shard(FIRST, 1), Some(&token));
            let answer = stream.ask(&request).await;
            assert!(
                matches!(answer, Message::ForwardPublishOk { .. }),
                "{answer:?}"
            );
        }
    }
    let answer = trickle.message().await;
    assert!(
        matches!(answer, Message::ForwardPublishOk { .. }),
        "{answer:?}"
    );
}

fn held(brokers: &Brokers, what: &str) -> u64 {
    let status = brokers.status(0);
    let cores = status["cores"].as_array().expect("cores").iter();
    cores
        .map(|core| core["held"][what].as_u64().expect("a number"))
        .sum()
}

/// Waits until `/status`, which can be a second old, counts at most `most` of the resource `what`.
async fn held_falls_to(brokers: &Brokers, what: &str, most: u64) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let now = held(brokers, what);
        if now <= most {
            return;
        }
        assert!(Instant::now() < deadline, "{now} {what} are still held");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn descriptors(brokers: &Brokers) -> usize {
    let pid = brokers.cluster.node(0).pid().expect("it runs");
    let listed = std::fs::read_dir(format!("/proc/{pid}/fd")).expect("a process of ours");
    // Do not count segment files, which are preallocated in the background regardless of connections.
    let targets = listed
        .flatten()
        .filter_map(|fd| std::fs::read_link(fd.path()).ok());
    targets
        .filter(|target| !target.to_string_lossy().contains("core-log"))
        .count()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_leave_nothing_behind() {
    let set = std::env::var("FELIX_RECONNECTS").ok();
    let reconnects: usize = set.map_or(120, |n| n.parse().expect("a number"));
    // A connection's timers last until their timeouts, and the test waits for that.
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args
            .push("--peer-connect-timeout-ms=5000".into())
    });
    brokers.start_node(0);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let answering = async { owner.next().await.stored_at(0).await };
    tokio::join!(stream.publish_until_taken(SECOND), answering);
    // Publish before counting descriptors, since the first record opens the log's file.
    stream.must_publish(FIRST, b"warm").await;
    held_falls_to(&brokers, "connections", 2).await;
    let before = descriptors(&brokers);
    // First churn incoming connections: the test dials the broker, and closes each connection again.
    for nth in 0..reconnects {
        let peer = PeerClient::connect(&brokers, 1, 0).await;
        let mut peer_stream = peer.greeted("node-2").await;
        let request = forward(nth as u64, shard(FIRST, 1), Some(&token));
        match nth % 3 {
            // Close after an answer, with a request in flight, or in the middle of a frame.
            0 => drop(peer_stream.ask(&request).await),
            1 => peer_stream.send(frame(&request)).await,
            _ => peer_stream.send(&frame(&request)[..20]).await,
        }
        peer.conn.close(0u32.into(), b"again");
    }
    // Then churn the broker's outgoing link. Fewer times, because the broker backs off before each redial.
    for nth in 0..(reconnects / 20).clamp(3, 20) {
        owner.close_connections();
        let answering = async { owner.next().await.stored_at(nth as u64).await };
        tokio::join!(stream.publish_until_taken(SECOND), answering);
    }
    held_falls_to(&brokers, "connections", 2).await;
    held_falls_to(&brokers, "peer_streams", 1).await;
    held_falls_to(&brokers, "peer_requests", 0).await;
    held_falls_to(&brokers, "forwards", 0).await;
    held_falls_to(&brokers, "appends", 0).await;
    // Some timers may remain: the broker does not cancel a timeout when its request or connection ends.
    held_falls_to(&brokers, "timers", 40).await;
    // Poll, because a connection to the admin port may briefly hold a descriptor.
    eventually("closed descriptors", || descriptors(&brokers) <= before);
}

/// A large batch is split into several appends, so that other shards' appends can overtake it. Within its shard its
/// records stay consecutive, and later batches follow it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_of_a_large_batch_are_consecutive_whatever_else_is_published() {
    const LARGE: usize = 3;
    const RECORDS: usize = 9;
    let brokers = Brokers::start_with(2, |spec| {
        spec.env
            .push(("FELIX_SEGMENT_BYTES".into(), "67108864".into()));
    });
    let token = brokers.token();
    let owner = Client::connect(&brokers, 1).await;
    let ingress = Client::connect(&brokers, 0).await;
    let mut publishing = tokio::task::JoinSet::new();
    // Large and small batches go to one shard, both directly and through a forwarding broker.
    for (who, client) in [("owner", &owner), ("ingress", &ingress)] {
        let mut large = client.stream(&token).await;
        publishing.spawn(async move {
            let mut acked = Vec::new();
            for nth in 0..LARGE {
                let name = format!("{who} {nth}");
                let records: Vec<_> = (0..RECORDS)
                    .map(|record| large_record(&name, record))
                    .collect();
                let id = large.start_publish(SECOND, &records).await;
                acked.push((id, name, RECORDS));
            }
            offsets_of(&mut large, acked).await
        });
        let mut small = client.stream(&token).await;
        publishing.spawn(async move {
            let mut acked = Vec::new();
            for nth in 0..60 {
                let name = format!("small {who} {nth}");
                let id = small.start_publish(SECOND, &[large_record(&name, 0)]).await;
                acked.push((id, name, 1));
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            offsets_of(&mut small, acked).await
        });
    }
    let mut expected = std::collections::BTreeMap::new();
    while let Some(acked) = publishing.join_next().await {
        let mut before = None;
        for (offset, name, records) in acked.expect("one ends well") {
            // Each client stream's batches are stored in order.
            assert!(
                before < Some(offset),
                "{name} at {offset}, behind {before:?}"
            );
            before = Some(offset);
            for record in 0..records {
                let taken = expected.insert(offset + record as u64, (name.clone(), record));
                assert_eq!(taken, None, "two records at one offset");
            }
        }
    }
    let start = felix_uring::wire::client::messages::StartAt::Earliest;
    let mut events = owner.subscribe(&token, SECOND, start).await;
    for (offset, record) in events.take(expected.len()).await {
        let (name, nth) = &expected[&offset];
        let head = large_record(name, *nth);
        assert_eq!(record.len(), head.len(), "{name} {nth} at {offset}");
        assert!(
            record == head[..],
            "{name} {nth} at {offset} holds something else"
        );
    }
}

/// A record that begins with its batch's `name` and its index `nth`. In a large batch it is padded to half a MiB.
fn large_record(name: &str, nth: usize) -> Vec<u8> {
    let mut record = format!("{name}/{nth}/").into_bytes();
    if !name.starts_with("small") {
        record.resize(MIB / 2, nth as u8);
    }
    record
}

/// Waits until every batch in `sent` is acknowledged, and returns `sent` with each request id replaced by the batch's
/// first offset.
async fn offsets_of(
    stream: &mut crate::support::client::Stream,
    sent: Vec<(u64, String, usize)>,
) -> Vec<(u64, String, usize)> {
    let mut offsets = std::collections::HashMap::new();
    for _ in 0..sent.len() {
        let ack = stream.answers.ack().await;
        match ack.outcome {
            PublishOutcome::Accepted { offset } => {
                offsets.insert(ack.request_id, offset.expect("an offset"));
            }
            PublishOutcome::Failed(refusal) => panic!("{refusal:?}"),
        }
    }
    let at = |id| offsets.get(&id).copied().expect("an answer");
    sent.into_iter()
        .map(|(id, name, records)| (at(id), name, records))
        .collect()
}
