//! What a client of Felix 0.8 insists on: its baseline of features, subscriptions with an end, and `ack_durability`.

use std::time::UNIX_EPOCH;

use felix_uring::auth::LEEWAY_S;
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{Answer, ToClient};
use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Answers, Client, End, Stream, json_request};
use crate::support::{PATIENCE, within};

const FEATURES: u32 = 0xFB77_FFFF;
const SUBSCRIPTION_LAGGED: u32 = 0x20_0000;

/// It also offers record headers, which the broker does not serve.
fn offer(brokers: &Brokers) -> Value {
    let token = brokers.token_of(|request| {
        request
            .perms
            .extend(["stream.subscribe:*".into(), "stream.trim:*".into()]);
    });
    json!({
        "type": "auth", "token": token, "client_flags": 0x9FFF, "client_flags_ext": 1,
        "client_features": FEATURES, "client_features_hi": 0x1FF,
    })
}

async fn message(answers: &mut Answers) -> Value {
    let body = within(PATIENCE, "a message", answers.undecoded()).await;
    serde_json::from_slice(&body).expect("JSON")
}

async fn ask(stream: &mut Stream, name: &str, request: Value) -> Value {
    stream.send(json_request(name, request)).await;
    message(&mut stream.answers).await
}

async fn open(client: &Client, offer: &Value) -> Stream {
    let mut stream = client.open().await;
    assert_eq!(
        ask(&mut stream, FIRST, offer.clone()).await["type"],
        "auth_ok"
    );
    stream
}

async fn trim(stream: &mut Stream, before: u64, tail: u64) {
    let request = json!({"type": "trim_before", "shard": 0, "before": before, "expected_offset": tail, "request_id": 1});
    assert_eq!(ask(stream, FIRST, request).await["type"], "trim_ok");
}

struct Range {
    events: Answers,
    last_message: Value,
}

impl Range {
    async fn subscribe(client: &Client, offer: &Value, start: u64, end: u64) -> Self {
        let request = json!({"type": "subscribe", "start": {"offset": start}, "end": end, "queue_capacity": 1});
        let answer = ask(&mut open(client, offer).await, FIRST, request).await;
        assert_eq!(answer["start_offset"], start, "{answer}");
        let accepted = within(PATIENCE, "an event stream", client.conn.accept_uni()).await;
        let mut events = Answers::new(accepted.unwrap());
        assert_eq!(message(&mut events).await["type"], "event_stream_hello");
        let id = &answer["subscription_id"];
        Self {
            events,
            last_message: json!({"type": "subscription_ended", "subscription_id": id, "end": end}),
        }
    }

    async fn assert_completes_with(mut self, expected: &[u64]) {
        let mut offsets = Vec::new();
        while offsets.len() < expected.len() {
            match within(PATIENCE, "events", self.events.next()).await {
                Ok(ToClient::Events(batch)) => {
                    offsets.extend((batch.base_offset.unwrap()..).take(batch.payloads.len()))
                }
                other => panic!("{other:?} after {offsets:?}"),
            }
        }
        assert_eq!(offsets, expected);
        assert_eq!(message(&mut self.events).await, self.last_message);
        assert_eq!(self.events.read_to_end().await, (vec![], End::Finished));
    }
}

#[tokio::test]
async fn the_baseline_is_advertised_and_no_unserved_draft() {
    let brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    let answer = ask(&mut client.open().await, FIRST, offer(&brokers)).await;
    assert_eq!(answer["server_flags"], 0x7FFF);
    assert_eq!(answer["server_features"], u32::MAX);
    assert_eq!(answer["server_features_hi"], 0x19F);
    assert_eq!(answer.get("server_flags_ext"), None);
}

#[tokio::test]
async fn a_range_delivers_exactly_its_events_and_says_so() {
    let brokers = Brokers::start_with(1, |spec| spec.cores_per_node = 2);
    let client = Client::connect(&brokers, 0).await;
    let mut offer = offer(&brokers);
    offer["client_flags"] = 0x7FFF.into();
    let mut writer = open(&client, &offer).await;

    // These two wait for the same batch, and share its read.
    let waiting = Range::subscribe(&client, &offer, 0, 3).await;
    let mut endless = client
        .subscribe(&brokers.token(), FIRST, StartAt::Earliest)
        .await;
    writer.start_publish(FIRST, &[b"x"; 5]).await;
    writer.answers.ack().await;
    waiting.assert_completes_with(&[0, 1, 2]).await;
    assert_eq!(endless.take(5).await.len(), 5);

    // Offsets 5 and 6 are trim records, and no event follows them yet.
    trim(&mut writer, 1, 5).await;
    trim(&mut writer, 2, 6).await;
    for (start, end, expected) in [
        (2, 4, &[2, 3][..]),
        (4, 5, &[4]),
        (4, 6, &[4]),
        (5, 7, &[]),
        (3, 3, &[]),
        (7, 0, &[]),
    ] {
        let range = Range::subscribe(&client, &offer, start, end).await;
        range.assert_completes_with(expected).await;
    }
    let across = Range::subscribe(&client, &offer, 4, 8).await;
    writer.must_publish(FIRST, b"x").await;
    across.assert_completes_with(&[4, 7]).await;
}

#[tokio::test]
async fn a_range_that_a_trim_overtakes_ends_as_lagged() {
    // More than flow control lets through to a client that does not read.
    const RECORDS: u64 = 48;
    let brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    let mut offer = offer(&brokers);
    offer["client_features"] = (FEATURES & !SUBSCRIPTION_LAGGED).into();
    let mut writer = open(&client, &offer).await;
    let reader = Client::connect(&brokers, 0).await;
    let mut range = Range::subscribe(&reader, &offer, 0, RECORDS).await;
    for _ in 0..RECORDS {
        writer.must_publish(FIRST, vec![0; 512 << 10]).await;
    }
    trim(&mut writer, RECORDS, RECORDS).await;
    match range.events.read_to_end().await.0.pop() {
        Some(ToClient::Answer(Answer::SubscriptionLagged(lagged))) => {
            assert_eq!(lagged.resume_from, RECORDS)
        }
        Some(ToClient::Answer(other)) => panic!("{other:?}"),
        _ => panic!("no last message"),
    }
}

#[tokio::test]
async fn a_range_needs_offsets_a_number_the_permission_and_the_leader() {
    let brokers = Brokers::start(2);
    let client = Client::connect(&brokers, 0).await;
    let full = offer(&brokers);
    let mut without_offsets = full.clone();
    without_offsets["client_flags"] = 0x1FDF.into();
    let mut publisher = full.clone();
    publisher["token"] = brokers
        .token_of(|request| request.perms = vec!["stream.publish:*".into()])
        .into();
    for (offer, name, end, field, expected) in [
        (&without_offsets, FIRST, 1, "code", "invalid_request"),
        (&full, FIRST, -1, "code", "invalid_request"),
        (&publisher, FIRST, 1, "code", "forbidden"),
        (&full, SECOND, 1, "type", "not_leader"),
    ] {
        let request = json!({"type": "subscribe", "end": end});
        let answer = ask(&mut open(&client, offer).await, name, request).await;
        assert_eq!(answer[field], expected, "{answer}");
    }
}

#[tokio::test]
async fn acknowledgements_are_called_quorum_only_with_a_second_replica() {
    let streams = [
        ("safe", 2, "quorum", "quorum"),
        ("alone", 1, "quorum", "leader"),
        ("quick", 2, "leader", "leader"),
    ];
    let brokers = Brokers::start_with(2, |spec| {
        spec.streams
            .extend(streams.map(|(name, replicas, consistency, _)| ShardedSpec {
                replicas,
                consistency: Some(consistency.into()),
                ..ShardedSpec::new(name, 2)
            }));
    });
    let client = Client::connect(&brokers, 0).await;
    let request = || json!({"type": "stream_shards", "request_id": 1});
    let mut newer = open(&client, &offer(&brokers)).await;
    for (name, _, _, copies) in streams {
        let expected = json!({
            "type": "stream_shards_view", "shards": 2, "request_id": 1,
            "ack_durability": {"ack_at": "write", "copies": copies, "fsync": "on_commit"},
        });
        assert_eq!(ask(&mut newer, name, request()).await, expected);
    }
    let mut older = client.stream(&brokers.token()).await;
    for (stream, name) in [(&mut newer, "unknown"), (&mut older, "safe")] {
        assert_eq!(
            ask(stream, name, request()).await.get("ack_durability"),
            None
        );
    }
}

#[tokio::test]
async fn an_expired_token_ends_streams_as_revoked() {
    // The streams must be opened within this time.
    const LIFE_S: u64 = 8;
    let brokers = Brokers::start(1);
    let client = Client::connect(&brokers, 0).await;
    let mut offer = offer(&brokers);
    let token = brokers.token_of(|request| {
        request.perms = vec!["stream.subscribe:*".into()];
        request.exp = UNIX_EPOCH.elapsed().unwrap().as_secs() + LIFE_S - LEEWAY_S;
    });
    offer["token"] = token.into();
    let mut stream = open(&client, &offer).await;
    let mut range = Range::subscribe(&client, &offer, 0, 1).await;
    assert_eq!(message(&mut stream.answers).await["code"], "revoked");
    assert_eq!(message(&mut range.events).await["type"], "shard_moved");
    assert_eq!(message(&mut range.events).await["code"], "revoked");
}
