//! Tests of the *shared frames* (kinds 0x4611 and 0x4614), in which brokers before 0.6.0 forward several small publishes.

use std::time::Duration;

use felix_uring::auth::LEEWAY_S;
use felix_uring::ids::{CorrelationId, Generation};
use felix_uring::wire::client::PublishOutcome;
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::internal::{Credential, ErrorCode, Message, Payloads};
use felix_uring_protocol::wire::internal::HandlePublishWriter;
use felix_uring_server::local_cluster::{NAMESPACE, TENANT};

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::Client;
use crate::support::dialler::{PeerClient, PeerStream, raw_frame};
use crate::support::now_s;
use crate::support::owner::ScriptedOwner;

/// Encodes a shared frame's body, with a one-record publish for each (correlation id, shard, generation).
fn body(token: &str, publishes: &[(u64, u32, u64)]) -> Vec<u8> {
    let prefixed = |text: &str| [&(text.len() as u32).to_be_bytes(), text.as_bytes()].concat();
    let mut body = Vec::new();
    for (at, (correlation, shard, generation)) in publishes.iter().enumerate() {
        body.extend(correlation.to_be_bytes());
        if at == 0 {
            body.extend([TENANT, NAMESPACE, FIRST, token].map(prefixed).concat());
        }
        body.extend(shard.to_be_bytes());
        body.extend(generation.to_be_bytes());
        body.extend(1u32.to_be_bytes());
        body.extend(prefixed(&format!("record {correlation}")));
    }
    body
}

fn frame(body: &[u8]) -> Vec<u8> {
    raw_frame(b"FLXI", 1, 0x4611, body.len() as u32, body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_publish_is_checked_and_answered_by_itself() {
    // The frame has more publishes than the owner works on at once.
    let brokers = Brokers::start_with(2, |spec| {
        spec.extra_args.push("--peer-inbound-in-flight=1".into());
    });
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.greeted("node-2").await;
    let read_only = brokers.token_of(|claims| {
        claims.perms = vec![format!("stream.subscribe:stream:{TENANT}/*")];
    });
    let publishes = [(1, 0, 1), (2, 0, 0), (3, 7, 1), (4, 0, 2), (5, 0, 1)];
    for (token, ends) in [
        (read_only, ["unauthorized"; 2]),
        (brokers.token(), ["at 0", "at 1"]),
    ] {
        stream.send(frame(&body(&token, &publishes))).await;
        let mut answers = Vec::new();
        for _ in publishes {
            let answer = stream.message().await;
            let told = match (&answer, answer.error_code()) {
                (Message::ForwardPublishOk { first_offset, .. }, _) => format!("at {first_offset}"),
                (Message::NotLeader(_), _) => "moved".into(),
                (_, Some(ErrorCode::StaleRoute)) => "stale".into(),
                (_, Some(ErrorCode::Unauthorized)) => "unauthorized".into(),
                other => panic!("{other:?}"),
            };
            answers.push((answer.correlation().0, told));
        }
        answers.sort();
        let expected = (1..).zip([ends[0], "moved", "stale", "stale", ends[1]].map(String::from));
        assert_eq!(answers, expected.collect::<Vec<_>>());
    }

    // The publishes in a damaged frame cannot be identified, so none can be answered.
    let whole = body(&brokers.token(), &[(6, 0, 1), (7, 0, 1)]);
    stream.send(frame(&whole[..whole.len() - 1])).await;
    assert!(stream.next().await.is_err(), "the connection is closed");
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    assert_eq!(stream.must_publish(FIRST, "next").await, 2);
}

/// Sends one publish with each token in one frame of kind 0x4614, and returns which of them were stored.
async fn publish_by_handles(
    stream: &mut PeerStream,
    writer: &mut HandlePublishWriter,
    tokens: &[String],
) -> Vec<bool> {
    let payloads = Payloads::from_slices(["record"]).unwrap();
    for (id, token) in (0..).zip(tokens) {
        let credential = Credential::new(token).unwrap();
        writer.push(
            [TENANT, NAMESPACE, FIRST],
            &credential,
            CorrelationId(id),
            0,
            Generation(1),
            &payloads,
        );
    }
    stream.send(writer.take().unwrap()).await;
    let mut stored = vec![false; tokens.len()];
    for _ in tokens {
        let answer = stream.message().await;
        assert!(
            matches!(answer.error_code(), None | Some(ErrorCode::Unauthorized)),
            "{answer:?}"
        );
        stored[answer.correlation().0 as usize] = answer.error_code().is_none();
    }
    stored
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_credential_behind_a_handle_is_judged_at_every_publish() {
    const LIFE: Duration = Duration::from_secs(8);
    let brokers = Brokers::start(2);
    let peer = PeerClient::connect(&brokers, 1, 0).await;
    let mut stream = peer.greeted("node-2").await;
    let tokens = [
        brokers.token(),
        brokers.token_of(|claims| claims.perms = vec!["stream.subscribe:*".into()]),
        brokers.token_of(|claims| claims.sub = "thief".into()),
        brokers.token_of(|claims| claims.exp = now_s() + LIFE.as_secs() - LEEWAY_S),
    ];
    let mut writer = HandlePublishWriter::default();
    let stored = publish_by_handles(&mut stream, &mut writer, &tokens).await;
    assert_eq!(stored, [true, false, true, true]);

    let issued_before = now_s() as i64 + 1;
    brokers.edit_catalog(|catalog| {
        let revoked = vec![toml::toml! { sub = "thief" issued_before = issued_before }];
        let tenant = catalog["tenant"][0].as_table_mut().unwrap();
        tenant.insert("revoked".into(), revoked.into());
    });
    brokers.wait_log(0, "tokens of \"thief\" issued before");
    tokio::time::sleep(LIFE + Duration::from_secs(2)).await;
    let stored = publish_by_handles(&mut stream, &mut writer, &tokens).await;
    assert_eq!(stored, [true, false, false, false]);

    // The handles of one stream mean nothing on another.
    let credential = Credential::new(&tokens[0]).unwrap();
    let names = [TENANT, NAMESPACE, FIRST];
    writer.push(
        names,
        &credential,
        CorrelationId(9),
        0,
        Generation(1),
        &Payloads::empty(),
    );
    let mut other = peer.open().await;
    other.send(writer.take().unwrap()).await;
    assert!(other.next().await.is_err(), "the connection is closed");
}

/// Each client QUIC stream keeps its order, although tokens differ and some publishes are too large to share a frame.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_keep_their_order() {
    const STREAMS: usize = 12;
    const EACH: usize = 40;
    let brokers = Brokers::start(2);
    let client = Client::connect(&brokers, 0).await;
    let mut streams = Vec::new();
    for nth in 0..STREAMS {
        let token = brokers.token_of(|claims| claims.sub = format!("client-{}", nth / 4));
        streams.push(client.stream(&token).await);
    }
    for round in 0..EACH {
        // The ingress sends shared frames only after the owner has confirmed that it supports them. Pause, so that this
        // confirmation arrives while most publishes are still to be sent.
        tokio::time::sleep(Duration::from_millis(10)).await;
        for (nth, stream) in streams.iter_mut().enumerate() {
            let width = if round % 5 == 4 { 40_000 } else { 1 };
            let record = format!("{nth} {round:<width$}");
            stream.start_publish(SECOND, &[record]).await;
        }
    }
    for stream in &mut streams {
        for _ in 0..EACH {
            let outcome = stream.answers.ack().await.outcome;
            assert!(
                matches!(outcome, PublishOutcome::Accepted { .. }),
                "{outcome:?}"
            );
        }
    }
    let owner = Client::connect(&brokers, 1).await;
    let token = brokers.token();
    let mut events = owner.subscribe(&token, SECOND, StartAt::Earliest).await;
    let mut next = [0; STREAMS];
    for (_, record) in events.take(STREAMS * EACH).await {
        let text = std::str::from_utf8(&record).expect("text");
        let mut numbers = text
            .split_whitespace()
            .map(|it| it.parse().expect("a number"));
        let nth: usize = numbers.next().expect("a stream");
        assert_eq!(numbers.next(), Some(next[nth]), "stream {nth}");
        next[nth] += 1;
    }
    brokers.wait_metric(0, "felix_forwards_shared_total", 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_that_refuses_the_kind_gets_each_publish_with_its_credential() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    // Leave the forwards unanswered: once eight are in flight, the ingress asks whether the owner supports shared
    // frames.
    let mut requests = Vec::new();
    for nth in 0..30 {
        stream.start_publish(SECOND, &[format!("{nth}")]).await;
        requests.push(owner.next().await);
    }
    for (offset, request) in (0..).zip(requests) {
        assert!(request.publish.credential.is_some());
        request.stored_at(offset).await;
        let offset = Some(offset);
        let outcome = stream.answers.ack().await.outcome;
        assert_eq!(outcome, PublishOutcome::Accepted { offset });
    }
}
