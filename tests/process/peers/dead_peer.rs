//! A peer that dies without closing its connections.
//!
//! The documented bound: a peer not heard from for `peer-idle-timeout-ms` (4 s) counts as dead, and the clients'
//! requests that were forwarded to it then fail.

use std::time::{Duration, Instant};

use felix_uring::wire::client::{PublishOutcome, RetryClass};

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, SECOND, small};
use crate::support::client::{Client, Stream, refusal};
use crate::support::command::{felix, run};

const IN_FLIGHT: usize = 10;

/// Reads the answers to the publishes in `sent`, and returns the retry class of each refusal.
async fn answers_of(stream: &mut Stream, sent: &[u64]) -> Vec<Option<RetryClass>> {
    let mut classes = vec![None; sent.len()];
    for _ in sent {
        let ack = stream.answers.ack().await;
        let at = sent.iter().position(|id| *id == ack.request_id);
        let at = at.unwrap_or_else(|| panic!("{ack:?} answers nothing"));
        if let PublishOutcome::Failed(refusal) = ack.outcome {
            classes[at] = refusal.class();
        }
    }
    classes
}

async fn send(stream: &mut Stream) -> Vec<u64> {
    let mut sent = Vec::new();
    for i in 0..IN_FLIGHT {
        sent.push(
            stream
                .start_publish(SECOND, &[format!("in flight {i}")])
                .await,
        );
    }
    sent
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_owner_is_noticed_and_its_requests_are_unknown() {
    // Without a budget for retries, a publish is refused after one failed dial.
    let mut brokers = Brokers::start_with(2, |spec| {
        spec.extra_args.push("--forward-budget-ms=1".into())
    });
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let mut local = client.stream(&token).await;
    stream.must_publish(SECOND, b"warm").await;
    brokers
        .cluster
        .node_mut(1)
        .sigstop()
        .unwrap_or_else(|e| panic!("{e}"));
    let sent = send(&mut stream).await;
    // Publishes to a shard that the ingress leads still succeed.
    local.must_publish(FIRST, b"local").await;
    let classes = answers_of(&mut stream, &sent).await;
    let lost = "felix_forwards_unknown_total{cause=\"connection_lost\"}";
    brokers.wait_metric(0, lost, IN_FLIGHT as f64);
    assert_eq!(classes, vec![Some(RetryClass::OutcomeUnknown); IN_FLIGHT]);
    // Now that the link is down, new publishes are not sent, and so get a retryable refusal.
    assert_eq!(
        refusal(stream.publish(SECOND, b"later").await).1,
        RetryClass::Retry
    );
    // Once resumed, the peer is used again. Records of unknown outcome are stored at most once.
    brokers
        .cluster
        .node_mut(1)
        .sigcont()
        .unwrap_or_else(|e| panic!("{e}"));
    stream.publish_until_taken(SECOND).await;
    let owner = Client::connect(&brokers, 1).await;
    let start = felix_uring::wire::client::messages::StartAt::Earliest;
    let mut events = owner.subscribe(&token, SECOND, start).await;
    let last = owner
        .stream(&token)
        .await
        .must_publish(SECOND, b"last")
        .await;
    let records = events.take(last as usize + 1).await;
    for i in 0..IN_FLIGHT {
        let text = format!("in flight {i}");
        let times = records.iter().filter(|(_, r)| r == text.as_bytes()).count();
        assert!(times <= 1, "{text} is there {times} times");
    }
    assert!(
        !records.iter().any(|(_, r)| &r[..] == b"later"),
        "a refused publish was written"
    );
}

/// When a peer is removed from the catalog, the broker closes its link to that peer and drops it from `/status`.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_peer_that_is_removed_from_the_catalog_is_disconnected() {
    let brokers = Brokers::start(2);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    stream.must_publish(SECOND, b"forwarded").await;
    let peers = || {
        let status = brokers.status(0);
        status["peers"].as_array().cloned().unwrap_or_default()
    };
    let removed = "felix_connections_closed_total{reason=\"peer_removed\"}";
    assert_eq!(brokers.metric(0, removed), 0.0);
    brokers.edit_catalog(|catalog| {
        let tables = |value: &mut toml::Value| -> Vec<toml::Table> {
            let list = value.as_array().cloned().unwrap_or_default();
            list.into_iter()
                .filter_map(|one| one.as_table().cloned())
                .collect()
        };
        // Remove `node-2`, and assign every shard to `node-1` at a higher generation.
        catalog.insert("generation".into(), 2.into());
        let nodes = catalog.get_mut("node").expect("nodes");
        let mut left = tables(nodes);
        left.retain(|node| node["id"].as_str() == Some("node-1"));
        *nodes = left.into();
        let assignments = catalog.get_mut("assignment").expect("assignments");
        let moved = tables(assignments).into_iter().map(|mut one| {
            let generation = one.get("generation").and_then(toml::Value::as_integer);
            one.insert("leader".into(), "node-1".into());
            one.insert("generation".into(), (generation.unwrap_or(1) + 1).into());
            one
        });
        *assignments = moved.collect::<Vec<_>>().into();
    });
    crate::lifecycle::identity::force_catalog(&brokers, 0);
    brokers.wait_metric(0, removed, 1.0);
    let deadline = Instant::now() + PATIENCE;
    while !peers().is_empty() {
        assert!(Instant::now() < deadline, "{:?}", peers());
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    // The remaining broker now leads the stream `SECOND`, which the removed broker led.
    stream.publish_until_taken(SECOND).await;
}

#[test]
fn a_keep_alive_that_cannot_keep_anything_alive_is_refused() {
    let brokers = Brokers::prepare_with(1, |_| {});
    let node = brokers.cluster.node(0);
    let mut args: Vec<String> = ["serve", "--node-id", "node-1"].map(String::from).to_vec();
    args.extend(small());
    args.push(format!("--data-dir={}", node.data_dir().display()));
    args.push(format!("--catalog={}", brokers.cluster.catalog().display()));
    args.extend(["--peer-keep-alive-ms=10000", "--peer-idle-timeout-ms=15000"].map(String::from));
    let ran = run(&mut felix(&args), PATIENCE);
    assert_eq!(ran.code(), 2, "{ran:?}");
    assert!(ran.stderr.contains("peer-keep-alive-ms"), "{ran:?}");
    assert!(ran.stderr.contains("peer-idle-timeout-ms"), "{ran:?}");
}
