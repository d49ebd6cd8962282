//! Small publishes that arrive together share a forward or an append; each keeps its own answer.

use std::collections::BTreeMap;

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{PublishOutcome, RetryClass};
use felix_uring::wire::internal::ErrorCode;

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{Client, Stream, code_and_class, publish_frame};
use crate::support::owner::ScriptedOwner;

/// Sends the publishes in one write, so that the small ones share a packet. Their request ids count from 0.
async fn send_together(stream: &mut Stream, publishes: &[(&str, Vec<String>)]) {
    let frames = (0..).zip(publishes);
    let frames = frames.map(|(id, (to, records))| publish_frame(id, to, records));
    stream.send(frames.flatten().collect::<Vec<u8>>()).await;
}

async fn outcomes(stream: &mut Stream, count: usize) -> Vec<PublishOutcome> {
    let mut by_id = BTreeMap::new();
    for _ in 0..count {
        let ack = stream.answers.ack().await;
        assert_eq!(by_id.insert(ack.request_id, ack.outcome), None);
    }
    by_id.into_values().collect()
}

fn records(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|it| it.to_string()).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn merged_publishes_get_their_own_offsets_in_order() {
    let brokers = Brokers::start(2);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let large = "x".repeat(40_000);
    let batches: [&[&str]; 6] = [&["a"], &[], &["b", "c"], &["d"], &[&large], &["e"]];
    let publishes: Vec<_> = batches
        .iter()
        .flat_map(|batch| [FIRST, SECOND, "missing"].map(|to| (to, records(batch))))
        .collect();
    send_together(&mut stream, &publishes).await;

    let told = outcomes(&mut stream, publishes.len()).await;
    let offsets = [Some(0), None, Some(1), Some(3), Some(4), Some(5)];
    for (told, offset) in told.chunks(3).zip(offsets) {
        let stored = PublishOutcome::Accepted { offset };
        assert_eq!(told[..2], [stored.clone(), stored]);
        assert!(matches!(told[2], PublishOutcome::Failed(_)), "{told:?}");
    }
    for (node, name) in [FIRST, SECOND].into_iter().enumerate() {
        let owner = Client::connect(&brokers, node).await;
        let mut events = owner.subscribe(&token, name, StartAt::Earliest).await;
        let stored: Vec<_> = events.take(6).await.into_iter().map(|it| it.1).collect();
        assert_eq!(stored, batches.concat());
    }
    assert!(brokers.metric(0, "felix_publishes_joined_total") >= 6.0);
    brokers.wait_metric(0, "felix_published_records_total", 12.0);
    assert_eq!(brokers.metric(0, "felix_publishes_in_flight"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishes_of_one_forward_are_retried_and_fail_together() {
    let mut brokers = Brokers::prepare_with(2, |_| {});
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    send_together(
        &mut stream,
        &["a", "b", "c"].map(|it| (SECOND, records(&[it]))),
    )
    .await;

    for code in [ErrorCode::Overload, ErrorCode::StorageFailed] {
        let request = owner.next().await;
        let sent: Vec<&[u8]> = request.publish.payloads.iter().collect();
        assert_eq!(sent, [b"a", b"b", b"c"]);
        request.refuse(code).await;
    }
    for outcome in outcomes(&mut stream, 3).await {
        let PublishOutcome::Failed(refusal) = outcome else {
            panic!("{outcome:?}");
        };
        assert_eq!(code_and_class(&refusal).1, RetryClass::OutcomeUnknown);
    }
    brokers.wait_metric(0, "felix_publishes_unknown_total", 3.0);
    brokers.wait_metric(0, "felix_forwards_sent_total", 6.0);
}
