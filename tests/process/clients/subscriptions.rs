//! Tests fast and slow subscribers, back pressure, limits on subscriptions and buffered bytes, and the refusal of
//! publishes from a client that assumes a wrong shard count.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use felix_uring::wire::client::messages::{ErrorAnswer, PublishWidth, StartAt};
use felix_uring::wire::client::{
    AckGranularity, AckRequest, Answer, Payloads, PublishBatch, PublishOutcome, RetryClass,
    ToClient, encode_message,
};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};

use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Client, End, Stream, publish_frame, refusal, subscribe_frame};
use crate::support::{PATIENCE, within};

const MIB: usize = 1 << 20;

/// A unique record of `bytes` bytes.
fn record(number: u64, bytes: usize) -> Vec<u8> {
    let mut record = vec![number as u8; bytes];
    record[..8].copy_from_slice(&number.to_be_bytes());
    record
}

/// Asserts that these are the first `count` records, each at its own offset.
fn assert_all(records: &[(u64, Bytes)], count: u64, bytes: usize) {
    assert_eq!(records.len() as u64, count);
    for (expected, (offset, payload)) in (0..).zip(records) {
        assert_eq!(*offset, expected);
        assert!(payload[..] == record(expected, bytes)[..], "{expected}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn everybody_gets_every_record_whatever_their_pace() {
    let brokers = Brokers::start_with(1, |spec| spec.cores_per_node = 2);
    let token = brokers.token();
    let publisher = Client::connect(&brokers, 0).await;
    let mut stream = publisher.stream(&token).await;
    let slow_client = Client::connect(&brokers, 0).await;
    let mut slow = slow_client.subscribe(&token, FIRST, StartAt::Latest).await;
    // Nine fast subscriptions share three connections, each of which may land on either core.
    let mut clients = Vec::new();
    for _ in 0..3 {
        clients.push(Client::connect(&brokers, 0).await);
    }
    let mut quick = Vec::new();
    for n in 0..9 {
        let client = &clients[n % clients.len()];
        quick.push(client.subscribe(&token, FIRST, StartAt::Latest).await);
    }
    // Publish more than fits the slow subscriber's flow-control window, send buffer and queue together.
    let count = 30u64;
    let publishing = async {
        for number in 0..count {
            let offset = stream.must_publish(FIRST, record(number, MIB)).await;
            assert_eq!(offset, number);
        }
    };
    let reading = async {
        let mut got = Vec::new();
        for events in &mut quick {
            got.push(events.take(count as usize).await);
        }
        got
    };
    let ((), got) = tokio::join!(publishing, reading);
    got.iter()
        .for_each(|records| assert_all(records, count, MIB));
    // The slow subscriber is blocked, and has not delayed the others.
    brokers.wait_metric(0, "felix_subscriptions_waiting", 1.0);
    assert_all(&slow.take(count as usize).await, count, MIB);
    let last = stream.must_publish(FIRST, record(count, 8)).await;
    assert_eq!(slow.take(1).await[0].0, last);
    brokers.wait_metric(0, "felix_delivered_records_total", 10.0 * count as f64);
    assert_eq!(brokers.metric(0, "felix_internal_faults_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_budget_holds_for_all_slow_clients_and_none_of_them_loses_a_record() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--client-queued-bytes=1048576".into());
    });
    let token = brokers.token();
    let mut subscribers = Vec::new();
    for _ in 0..4 {
        let client = Client::connect(&brokers, 0).await;
        let events = client.subscribe(&token, FIRST, StartAt::Latest).await;
        subscribers.push((client, events));
    }
    let publisher = Client::connect(&brokers, 0).await;
    let mut stream = publisher.stream(&token).await;
    let count = 24u64;
    for number in 0..count {
        stream.must_publish(FIRST, record(number, MIB)).await;
    }
    brokers.wait_metric(0, "felix_subscriptions_waiting", 4.0);
    // Without the broker-wide `--client-queued-bytes`, 3 to 4 MiB would be queued for each subscriber. With that limit,
    // each subscriber may still have one record queued.
    let queued = brokers.metric(0, "felix_client_queued_bytes");
    assert!(queued < 6.0 * MIB as f64, "{queued}");
    // Read one subscription at a time, to check that the unread subscriptions do not block the one being read.
    for (_, events) in &mut subscribers {
        assert_all(&events.take(count as usize).await, count, MIB);
    }
    assert_eq!(brokers.metric(0, "felix_internal_faults_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_that_reads_gets_large_records_while_another_holds_the_whole_budget() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--client-queued-bytes=1048576".into());
    });
    // Publish more than the stalled client's 16 MiB receive window, so that the rest queues in the broker.
    let (token, count, size) = (brokers.token(), 6, 4 * MIB);
    let stalled = Client::connect(&brokers, 0).await;
    let _unread = stalled.subscribe(&token, FIRST, StartAt::Latest).await;
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for number in 0..count {
        stream.must_publish(FIRST, record(number, size)).await;
    }
    brokers.wait_metric(0, "felix_client_queued_bytes", 2.0 * MIB as f64);
    let mut events = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    assert_all(&events.take(count as usize).await, count, size);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_on_subscriptions_and_connections_are_reported_to_clients() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--max-subscriptions=2".into());
        spec.extra_args.push("--max-connections=2".into());
    });
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let first = client.subscribe(&token, FIRST, StartAt::Latest).await;
    let mut second = client.subscribe(&token, FIRST, StartAt::Latest).await;
    let mut third = client.stream(&token).await;
    third.send(subscribe_frame(FIRST, StartAt::Latest)).await;
    match third.answers.answer().await {
        Answer::ErrorAnswer(error) => {
            assert_eq!(code_of(&error), "limit_exceeded");
            assert_eq!(error.retry, Some(RetryClass::Fatal));
        }
        other => panic!("{other:?}"),
    }
    // A cancelled subscription counts towards the limit until the broker notices, on sending it the next event.
    drop(first);
    let mut stream = client.stream(&token).await;
    stream.must_publish(FIRST, b"an event").await;
    brokers.wait_metric(
        0,
        "felix_subscriptions_ended_total{reason=\"stopped_by_client\"}",
        1.0,
    );
    let mut fourth = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    assert_eq!(fourth.take(1).await[0].1, "an event");
    assert_eq!(second.take(1).await[0].1, "an event");

    let other = Client::connect(&brokers, 0).await;
    let addr = brokers.cluster.node(0).client_addr();
    let refused = Client::dial(addr, brokers.cluster.ca(), None).await;
    assert!(refused.is_err(), "a third connection came up");
    brokers.wait_metric(
        0,
        "felix_handshakes_failed_total{reason=\"client_limit\"}",
        1.0,
    );
    other.conn.close(0u32.into(), b"done");
    brokers.wait_metric(
        0,
        "felix_connections_closed_total{reason=\"client_closed\"}",
        1.0,
    );
    let deadline = std::time::Instant::now() + PATIENCE;
    // The closed connection counts towards `--max-connections` until QUIC's draining period ends.
    while Client::dial(addr, brokers.cluster.ca(), None)
        .await
        .is_err()
    {
        assert!(
            std::time::Instant::now() < deadline,
            "there is no room again"
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// A publish frame of one record, split after `sent_bytes`.
fn unfinished(record_bytes: usize, sent_bytes: usize) -> (Bytes, Bytes) {
    let mut frame = publish_frame(7, FIRST, &[record(1, record_bytes)]);
    let start = frame.split_to(sent_bytes);
    (start, frame)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_held_of_unfinished_frames_is_bounded_by_connection_and_by_broker() {
    let mut brokers = Brokers::start_with(1, |spec| {
        spec.extra_args
            .push("--client-buffered-bytes=41943040".into());
    });
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let (start, rest) = unfinished(10 * MIB, 9 * MIB);
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut stream = client.stream(&token).await;
        stream.send(&start).await;
        held.push(stream);
    }
    brokers.wait_metric(0, "felix_client_buffered_bytes", 26.9 * MIB as f64);
    // One connection may buffer 32 MiB of incomplete frames.
    let mut fourth = client.stream(&token).await;
    fourth.send(&start).await;
    assert_eq!(overloaded(&mut fourth).await, "overloaded");
    // On another connection, one more incomplete frame fits. The next exceeds the broker's limit of 40 MiB.
    let other = Client::connect(&brokers, 0).await;
    let mut fifth = other.stream(&token).await;
    fifth.send(&start).await;
    brokers.wait_metric(0, "felix_client_buffered_bytes", 35.9 * MIB as f64);
    let mut sixth = other.stream(&token).await;
    sixth.send(&start).await;
    assert_eq!(overloaded(&mut sixth).await, "overloaded");
    // Small frames are still accepted. Completing the partial frames then frees the buffer space for a new large one.
    other
        .stream(&token)
        .await
        .must_publish(FIRST, b"small")
        .await;
    held.push(fifth);
    for stream in &mut held {
        stream.send(&rest).await;
        let ack = stream.answers.ack().await;
        assert!(
            matches!(ack.outcome, PublishOutcome::Accepted { .. }),
            "{ack:?}"
        );
    }
    let mut seventh = other.stream(&token).await;
    seventh.send(&start).await;
    seventh.send(&rest).await;
    seventh.answers.ack().await;
    brokers.assert_alive(0);
    assert_eq!(brokers.metric(0, "felix_internal_faults_total"), 0.0);
}

fn code_of(error: &ErrorAnswer) -> String {
    error
        .code
        .as_ref()
        .map_or("none", |code| code.name())
        .to_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unauthenticated_client_may_buffer_one_mebibyte_in_all() {
    let mut brokers = Brokers::start(1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    // Each stream sends 60,000 bytes of its first message and never completes it.
    let mut start = b"FLX1\x00\x01\x00\x00".to_vec();
    start.extend(60_000u32.to_be_bytes());
    start.resize(60_000, b' ');
    let mut streams = Vec::new();
    for _ in 0..20 {
        let mut stream = client.open().await;
        stream.send(&start).await;
        streams.push(stream);
    }
    brokers.wait_metric(
        0,
        "felix_client_requests_refused_total{code=\"overloaded\"}",
        3.0,
    );
    let held = brokers.metric(0, "felix_client_buffered_bytes");
    assert!(held <= MIB as f64, "{held}");
    // Once one of its streams has authenticated, the connection may buffer more than 1 MiB.
    let mut known = client.stream(&token).await;
    known.must_publish(FIRST, b"known").await;
    let mut more = client.open().await;
    more.send(&start).await;
    let mut stream = client.stream(&token).await;
    stream.must_publish(FIRST, b"goes on").await;
    brokers.wait_metric(0, "felix_client_buffered_bytes", held + 50_000.0);
    brokers.assert_alive(0);
}

/// The error code with which the broker ended a stream.
async fn overloaded(stream: &mut Stream) -> String {
    let (frames, end) = stream.answers.read_to_end().await;
    assert_eq!(end, End::Finished);
    match frames.as_slice() {
        [ToClient::Answer(Answer::ErrorAnswer(error))] => code_of(error),
        other => panic!("{other:?}"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn subscribers_are_notified_of_a_deleted_stream() {
    let brokers = Brokers::start(1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut events = client.subscribe(&token, FIRST, StartAt::Latest).await;
    brokers.edit_catalog(|catalog| {
        let generation = catalog.get("generation").and_then(toml::Value::as_integer);
        let next = generation.unwrap_or(0) + 1;
        catalog.insert("generation".into(), next.into());
        for table in ["stream", "assignment"] {
            let entries = catalog.get_mut(table).and_then(toml::Value::as_array_mut);
            let entries = entries.unwrap_or_else(|| panic!("no {table}"));
            entries.retain(|entry| entry.get("name").and_then(toml::Value::as_str) != Some(FIRST));
        }
    });
    match within(PATIENCE, "the end", events.last_words()).await {
        Ok(Answer::StreamDeleted(_)) => {}
        other => panic!("{other:?}"),
    }
    assert_eq!(events.last_words().await.unwrap_err(), End::Finished);
    let ended = "felix_subscriptions_ended_total{reason=\"stream_deleted\"}";
    brokers.wait_metric(0, ended, 1.0);
}

const WIDE: &str = "wide";

/// A publish by key; acked when it has a request id.
fn keyed(request_id: Option<u64>, payload: &[u8]) -> Bytes {
    PublishBatch {
        ack: request_id.map(|request_id| AckRequest {
            request_id,
            granularity: AckGranularity::PerBatch,
        }),
        producer: None,
        key: Some(Bytes::from_static(b"key")),
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: WIDE.into(),
        payloads: Payloads::from_slices([payload]).expect("payloads"),
    }
    .encode()
    .expect("a frame")
}

fn width(shards: u32) -> Bytes {
    encode_message(&PublishWidth {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        stream: WIDE.into(),
        shards,
        routing: None,
    })
    .expect("a frame")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keyed_publishes_are_refused_until_the_right_shard_count_is_declared() {
    let brokers = Brokers::start_with(2, |spec| {
        // A client declares, with `PublishWidth`, the shard count that it assumes. Node 0, the ingress, checks that
        // count even for the shards that it forwards to node 1.
        spec.streams.push(ShardedSpec::new(WIDE, 4).led_by(&[0, 1]));
    });
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut frames = BytesMut::new();
    for frame in [
        keyed(Some(1), b"undeclared"),
        width(3),
        keyed(Some(2), b"stale"),
        keyed(None, b"stale and silent"),
        publish_frame(3, WIDE, &[b"no key"]),
        width(4),
        keyed(Some(4), b"declared"),
    ] {
        frames.extend_from_slice(&frame);
    }
    stream.send(&frames).await;
    let mut outcomes = Vec::new();
    for _ in 0..4 {
        let ack = stream.answers.ack().await;
        outcomes.push((ack.request_id, ack.outcome));
    }
    outcomes.sort_by_key(|(request_id, _)| *request_id);
    for (request_id, outcome) in outcomes {
        match request_id {
            2 => {
                let said = refusal(outcome);
                assert_eq!(said, ("stale_width".to_string(), RetryClass::Retry));
            }
            _ => assert!(
                matches!(outcome, PublishOutcome::Accepted { .. }),
                "{outcome:?}"
            ),
        }
    }
    // A declared shard count applies to one QUIC stream. A new stream has none, so its publish is accepted.
    let mut other = client.stream(&token).await;
    other.send(keyed(Some(9), b"undeclared")).await;
    assert!(matches!(
        other.answers.ack().await.outcome,
        PublishOutcome::Accepted { .. }
    ));
    brokers.wait_metric(0, "felix_publishes_dropped_total", 1.0);
}
