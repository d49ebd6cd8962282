//! A client gets one answer to a failed forward: the owner refused it, it was not sent, or its outcome is unknown.
//!
//! The owner is played by the test.

use std::time::{Duration, Instant};

use felix_uring::wire::client::{PublishAck, PublishOutcome, RetryClass};
use felix_uring::wire::internal::ErrorCode;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, code_and_class, refusal};
use crate::support::dialler::raw_frame;
use crate::support::owner::ScriptedOwner;

const BOUND: usize = 8;

fn ingress(flags: &[&str]) -> Brokers {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args.push(format!("--peer-in-flight={BOUND}"));
        spec.extra_args
            .extend(flags.iter().map(ToString::to_string));
    });
    brokers.start_node(0);
    brokers
}

fn class_of(ack: &PublishAck) -> Option<(String, RetryClass)> {
    match &ack.outcome {
        PublishOutcome::Accepted { .. } => None,
        PublishOutcome::Failed(refusal) => Some(code_and_class(refusal)),
    }
}

fn unknown(code: &str) -> (String, RetryClass) {
    (code.to_string(), RetryClass::OutcomeUnknown)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_forward_carries_the_token_and_its_ack_the_owners_offset() {
    let brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;

    let id = stream.start_publish(SECOND, &[b"a", b"b"]).await;
    let request = owner.next().await;
    assert_eq!(
        request.publish.credential.as_ref().map(|c| c.as_str()),
        Some(token.as_str())
    );
    assert_eq!(request.publish.shard.generation.0, 1);
    let payloads: Vec<&[u8]> = request.publish.payloads.iter().collect();
    assert_eq!(payloads, [b"a", b"b"]);
    request.stored_at(41).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.request_id, id);
    assert_eq!(ack.outcome, PublishOutcome::Accepted { offset: Some(41) });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_or_late_answer_is_unknown_once() {
    let brokers = ingress(&["--peer-request-timeout-ms=3000"]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    let (started, mut unanswered) = (Instant::now(), Vec::new());
    for _ in 0..2 {
        stream.start_publish(SECOND, &[b"late"]).await;
        unanswered.push(owner.next().await);
    }
    for _ in 0..2 {
        let ack = stream.answers.ack().await;
        assert_eq!(class_of(&ack), Some(unknown("unacknowledged")));
    }
    assert!(started.elapsed() >= Duration::from_secs(3));

    // The owner answers both forwards after their timeout, one of them twice. The ingress ignores all three answers.
    for nth in [1, 0, 1] {
        unanswered[nth].stored_at(nth as u64).await;
    }
    let late = "felix_frames_refused_total{reason=\"peer_late_answer\"}";
    brokers.wait_metric(0, late, 3.0);
    stream.send.finish().expect("an open stream");
    assert!(stream.answers.read_to_end().await.0.is_empty());
    assert!(owner.try_next().is_none(), "a forward was sent twice");
    brokers.wait_metric(0, "felix_forwards_unknown_total{cause=\"timeout\"}", 2.0);
    assert_eq!(brokers.metric(0, "felix_publishes_unknown_total"), 2.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_code_of_the_owner_reaches_the_client_as_what_it_means() {
    let brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let retry = RetryClass::Retry;
    let wait = RetryClass::RetryAfter;
    let fatal = RetryClass::Fatal;
    let lost = RetryClass::OutcomeUnknown;
    // Each case is the owner's error code, the error that the client gets, and whether the ingress retries first.
    let cases = [
        (ErrorCode::StaleRoute, "shard_unavailable", retry, true),
        (ErrorCode::Unavailable, "shard_unavailable", retry, true),
        (ErrorCode::Overload, "overloaded", wait, true),
        (ErrorCode::Unauthorized, "forbidden", fatal, false),
        (ErrorCode::Malformed, "invalid_request", fatal, false),
        (ErrorCode::StorageFailed, "storage", lost, false),
        // Error codes that an owner should never return for a publish.
        (ErrorCode::ProtocolVersion, "internal", fatal, false),
        (ErrorCode::LogGap, "internal", lost, false),
        (ErrorCode::LogConflict, "internal", lost, false),
        (ErrorCode::FencedEpoch, "internal", lost, false),
    ];
    for (code, said, class, is_retried) in cases {
        stream.start_publish(SECOND, &[format!("{code:?}")]).await;
        let refusing = async {
            let mut asked = 0;
            loop {
                let request = owner.next().await;
                asked += 1;
                request.refuse(code).await;
                if asked > 20 {
                    panic!("{code:?}: asked again and again");
                }
                if !is_retried {
                    std::future::pending::<()>().await;
                }
            }
        };
        let ack = tokio::select! {
            ack = stream.answers.ack() => ack,
            () = refusing => unreachable!("it never ends"),
        };
        assert_eq!(class_of(&ack), Some((said.to_string(), class)), "{code:?}");
        assert!(
            owner.try_next().is_none(),
            "{code:?}: sent after its answer"
        );
    }

    // Owners of all releases give these details with the code for an unknown outcome.
    for (detail, said) in [
        (
            "no majority of the replicas held it in time",
            "quorum_timeout",
        ),
        (
            "the leader of the shard changed meanwhile",
            "leadership_lost",
        ),
    ] {
        stream.start_publish(SECOND, &[said]).await;
        let request = owner.next().await;
        request
            .refuse_saying(ErrorCode::StorageFailed, detail)
            .await;
        let ack = stream.answers.ack().await;
        assert_eq!(class_of(&ack), Some((said.to_string(), lost)));
    }

    // If the owner does not support forwards that carry a token (kind 22), the ingress retries once without the token
    // (kind 1).
    stream.start_publish(SECOND, &[b"old"]).await;
    owner.next().await.refuse(ErrorCode::UnsupportedKind).await;
    let legacy = owner.next().await;
    assert_eq!(legacy.publish.credential, None);
    legacy.refuse(ErrorCode::UnsupportedKind).await;
    let ack = stream.answers.ack().await;
    assert_eq!(class_of(&ack), Some(("internal".to_string(), fatal)));
    brokers.wait_metric(0, "felix_forwards_fell_back_total", 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirects_are_followed_but_not_in_circles() {
    let brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let (here, there) = (brokers.cluster.node(0), brokers.cluster.node(1));

    // The owner redirects to itself at the forward's own generation. The ingress does not follow, since that would
    // loop.
    stream.start_publish(SECOND, &[b"loop"]).await;
    owner
        .next()
        .await
        .redirect(there.node_id(), there.internal_addr(), 1)
        .await;
    let ack = stream.answers.ack().await;
    assert_eq!(
        class_of(&ack),
        Some(("shard_unavailable".to_string(), RetryClass::Retry))
    );
    assert!(owner.try_next().is_none());

    // The owner redirects to itself at a newer generation, so the ingress resends the forward with that generation.
    stream.start_publish(SECOND, &[b"newer"]).await;
    owner
        .next()
        .await
        .redirect(there.node_id(), there.internal_addr(), 2)
        .await;
    let again = owner.next().await;
    assert_eq!(again.publish.shard.generation.0, 2);
    again.stored_at(5).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.outcome, PublishOutcome::Accepted { offset: Some(5) });

    // A redirect to the ingress itself, which does not lead the shard, is refused and writes nothing.
    stream.start_publish(SECOND, &[b"to us"]).await;
    owner
        .next()
        .await
        .redirect(here.node_id(), here.internal_addr(), 2)
        .await;
    let ack = stream.answers.ack().await;
    let (_, class) = class_of(&ack).expect("a refusal");
    assert_eq!(class, RetryClass::Retry);
    // A redirect to a node that is not in the catalog gives the client a retryable refusal.
    stream.start_publish(SECOND, &[b"to a stranger"]).await;
    owner
        .next()
        .await
        .redirect("node-77", there.internal_addr(), 3)
        .await;
    let ack = stream.answers.ack().await;
    let (_, class) = class_of(&ack).expect("a refusal");
    assert_eq!(class, RetryClass::Retry);
    assert_eq!(brokers.metric(0, "felix_storage_records_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_link_answers_everything_in_flight_at_once() {
    let brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut sent = Vec::new();
    for _ in 0..5 {
        sent.push(stream.start_publish(SECOND, &[b"in flight"]).await);
        owner.next().await;
    }
    owner.close_connections();
    for _ in 0..5 {
        let ack = stream.answers.ack().await;
        assert!(sent.contains(&ack.request_id));
        sent.retain(|id| *id != ack.request_id);
        assert_eq!(class_of(&ack), Some(unknown("unacknowledged")));
    }
    brokers.wait_metric(
        0,
        "felix_forwards_unknown_total{cause=\"connection_lost\"}",
        5.0,
    );
    // The next publish reconnects.
    let answering = async { owner.next().await.stored_at(9).await };
    tokio::join!(stream.publish_until_taken(SECOND), answering);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn past_the_in_flight_bound_requests_are_shed() {
    let brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream_without_window(&token).await;
    let mut held = Vec::new();
    for _ in 0..BOUND {
        stream.start_publish(SECOND, &[b"held"]).await;
        held.push(owner.next().await);
    }
    let extra = stream.start_publish(SECOND, &[b"one too many"]).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.request_id, extra);
    assert_eq!(
        class_of(&ack),
        Some(("overloaded".to_string(), RetryClass::RetryAfter))
    );
    assert!(owner.try_next().is_none(), "a shed request was sent");
    // The link's in-flight limit does not block a publish to a shard that the ingress itself leads.
    stream.must_publish(FIRST, b"local").await;
    for (at, request) in held.iter().enumerate() {
        request.stored_at(at as u64).await;
    }
    let mut answered = 0;
    for _ in 0..BOUND {
        let ack = stream.answers.ack().await;
        answered += usize::from(class_of(&ack).is_none());
    }
    assert_eq!(answered, BOUND);
    assert!(brokers.metric(0, "felix_forwards_shed_total") >= 1.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_answer_that_cannot_be_read_is_unknown_and_ends_the_link() {
    let mut brokers = ingress(&[]);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    type Answer = fn(u64) -> Vec<u8>;
    let cases: [(&str, Answer); 5] = [
        ("wrong magic", |c| {
            raw_frame(
                b"FLX1",
                1,
                2,
                24,
                &[&c.to_be_bytes()[..], &[0; 16]].concat(),
            )
        }),
        ("an unknown code", |c| {
            raw_frame(
                b"FLXI",
                1,
                3,
                14,
                &[&c.to_be_bytes()[..], &[0, 12, 0, 0, 0, 0]].concat(),
            )
        }),
        ("an unknown kind", |c| {
            raw_frame(b"FLXI", 1, 40, 8, &c.to_be_bytes())
        }),
        ("a request", |c| {
            raw_frame(b"FLXI", 1, 5, 12, &[&c.to_be_bytes()[..], &[0; 4]].concat())
        }),
        ("another family", |c| {
            raw_frame(b"FLXI", 1, 8, 16, &[&c.to_be_bytes()[..], &[0; 8]].concat())
        }),
    ];
    for (what, bytes) in cases {
        let ack = loop {
            stream.start_publish(SECOND, &[what]).await;
            let answered = async {
                let request = owner.next().await;
                request.write(bytes(request.correlation().0)).await;
                std::future::pending::<()>().await;
            };
            let ack = tokio::select! {
                ack = stream.answers.ack() => ack,
                () = answered => unreachable!("it never ends"),
            };
            // Retry if the link was still in its reconnect backoff, in which case nothing was sent.
            match class_of(&ack) {
                Some((_, RetryClass::Retry)) => tokio::time::sleep(Duration::from_millis(50)).await,
                _ => break ack,
            }
        };
        assert_eq!(class_of(&ack), Some(unknown("internal")), "{what}");
    }
    // An answer with an unknown correlation id is dropped, and the link stays up.
    tokio::join!(stream.publish_until_taken(SECOND), async {
        let request = owner.next().await;
        request
            .write(raw_frame(b"FLXI", 1, 2, 24, &[0xEE; 24]))
            .await;
        request.stored_at(0).await;
    });

    brokers.assert_alive(0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_nobody_can_reach_is_not_sent_to() {
    let brokers = ingress(&["--peer-connect-timeout-ms=300"]);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    // Nothing listens at the owner's address.
    let said = refusal(stream.publish(SECOND, b"x").await);
    assert_eq!(said, ("shard_unavailable".to_string(), RetryClass::Retry));
    // A publish during the reconnect backoff gets the same refusal.
    let said = refusal(stream.publish(SECOND, b"x").await);
    assert_eq!(said, ("shard_unavailable".to_string(), RetryClass::Retry));
    brokers.wait_metric(0, "felix_forwards_unreachable_total", 2.0);
}

/// Tests the ingress's retries after redirects between two brokers, repeated `Overload`, and `UnsupportedKind`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn redirects_budget_and_old_peers_are_as_the_table_says() {
    let mut brokers = Brokers::prepare_with(3, |_| {});
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let mut other = ScriptedOwner::start(&brokers, 2);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let addr_of = |index: usize| brokers.cluster.node(index).internal_addr();

    // A redirect to an untried broker is followed even at the same generation, and that forward carries the token too.
    stream.start_publish(SECOND, &[b"elsewhere"]).await;
    let request = owner.next().await;
    request.redirect("node-3", addr_of(2), 1).await;
    let again = other.next().await;
    assert_eq!(again.publish.shard.generation.0, 1);
    assert_eq!(
        again.publish.credential.as_ref().map(|c| c.as_str()),
        Some(token.as_str())
    );
    again.stored_at(3).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.outcome, PublishOutcome::Accepted { offset: Some(3) });

    // Two owners that point at each other: each is asked once.
    stream.start_publish(SECOND, &[b"circle"]).await;
    owner.next().await.redirect("node-3", addr_of(2), 1).await;
    other.next().await.redirect("node-2", addr_of(1), 1).await;
    let ack = stream.answers.ack().await;
    let (_, class) = class_of(&ack).expect("a refusal");
    assert_eq!(class, RetryClass::Retry);

    // A redirect to an older generation means that the owner's view lags, so the same owner is tried again.
    stream.start_publish(SECOND, &[b"older"]).await;
    owner.next().await.redirect("node-3", addr_of(2), 0).await;
    let again = owner.next().await;
    assert_eq!(again.publish.shard.generation.0, 1);
    again.stored_at(4).await;
    let ack = stream.answers.ack().await;
    assert_eq!(ack.outcome, PublishOutcome::Accepted { offset: Some(4) });

    // An owner that always answers "overload" is tried at most five times.
    stream.start_publish(SECOND, &[b"shed"]).await;
    let mut asked = 0;
    let ack = loop {
        tokio::select! {
            ack = stream.answers.ack() => break ack,
            request = owner.next() => {
                asked += 1;
                request.refuse(ErrorCode::Overload).await;
            }
        }
    };
    assert!((2..=5).contains(&asked), "asked {asked} times");
    let told = ("overloaded".to_string(), RetryClass::RetryAfter);
    assert_eq!(class_of(&ack), Some(told));

    // After `UnsupportedKind`, the ingress forwards without the client's token, but only until it reconnects.
    for (round, expected) in [(0, [true, false]), (1, [true, false])] {
        for (nth, is_authorized) in expected.into_iter().enumerate() {
            stream.start_publish(SECOND, &[b"old peer"]).await;
            let mut request = owner.next().await;
            let what = format!("round {round}, publish {nth}");
            assert_eq!(
                request.publish.credential.is_some(),
                is_authorized,
                "{what}"
            );
            if is_authorized {
                request.refuse(ErrorCode::UnsupportedKind).await;
                request = owner.next().await;
                assert!(request.publish.credential.is_none(), "{what}");
            }
            request.stored_at(9).await;
            let ack = stream.answers.ack().await;
            assert_eq!(class_of(&ack), None, "{what}");
        }
        owner.close_connections();
        // Publish until a forward reaches the owner, which shows that the link has reconnected.
        let deadline = Instant::now() + PATIENCE;
        loop {
            stream.start_publish(SECOND, &[b"probe"]).await;
            let ack = tokio::select! {
                ack = stream.answers.ack() => ack,
                request = owner.next() => {
                    request.refuse(ErrorCode::Unauthorized).await;
                    stream.answers.ack().await
                }
            };
            match class_of(&ack) {
                Some((_, RetryClass::Fatal)) => break,
                _ => assert!(Instant::now() < deadline, "the link stays down"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert!(owner.try_next().is_none() && other.try_next().is_none());
}

/// The publishes of one client QUIC stream are applied in the order sent, even if the owner refuses some at first.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_batch_is_never_applied_behind_a_later_one() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;

    // The owner refuses the first of two batches and writes the second. Resending the first would reorder them, so the
    // client gets the refusal.
    let first = stream.start_publish(SECOND, &[b"first"]).await;
    let request = owner.next().await;
    let second = stream.start_publish(SECOND, &[b"second"]).await;
    let later = owner.next().await;
    request.refuse(ErrorCode::Overload).await;
    later.stored_at(1).await;
    let mut told = std::collections::HashMap::new();
    for _ in 0..2 {
        let ack = stream.answers.ack().await;
        told.insert(ack.request_id, class_of(&ack));
    }
    let refused = ("overloaded".to_string(), RetryClass::RetryAfter);
    assert_eq!(told[&first], Some(refused));
    assert_eq!(told[&second], None);
    assert!(owner.try_next().is_none(), "it was sent again");

    // If all batches are refused, they are resent in order, ahead of newer ones.
    let names: [&[u8]; 3] = [b"a", b"b", b"c"];
    let mut sent = Vec::new();
    let mut requests = Vec::new();
    for name in names {
        sent.push(stream.start_publish(SECOND, &[name]).await);
        requests.push(owner.next().await);
    }
    requests[0].refuse(ErrorCode::StaleRoute).await;
    // Wait until the ingress holds back the first batch's retry, pending the answers to the two later batches.
    brokers.wait_metric(0, "felix_forwards_held_total", 1.0);
    sent.push(stream.start_publish(SECOND, &[b"d"]).await);
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert!(
        owner.try_next().is_none(),
        "something was sent past the first"
    );
    for request in &requests[1..] {
        request.refuse(ErrorCode::StaleRoute).await;
    }
    for (nth, name) in [b"a", b"b", b"c", b"d"].into_iter().enumerate() {
        let request = owner.next().await;
        let payloads: Vec<&[u8]> = request.publish.payloads.iter().collect();
        assert_eq!(payloads, [&name[..]]);
        request.stored_at(10 + nth as u64).await;
    }
    for _ in 0..4 {
        let ack = stream.answers.ack().await;
        assert!(sent.contains(&ack.request_id));
        assert_eq!(class_of(&ack), None);
    }
    assert!(brokers.metric(0, "felix_forwards_held_total") >= 1.0);
}
