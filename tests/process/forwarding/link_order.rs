//! Forwarded publishes keep their order when they have to wait for the link to reconnect.

use std::collections::HashMap;
use std::time::Duration;

use crate::support::brokers::{Brokers, SECOND};
use crate::support::client::Client;
use crate::support::owner::{Request, ScriptedOwner};

/// Up to `most` forwards, as many as the ingress sends without an answer. On a slow host its window may not hold all.
async fn next_requests(owner: &mut ScriptedOwner, most: usize) -> Vec<Request> {
    let mut requests = vec![owner.next().await];
    while requests.len() < most
        && let Ok(request) = tokio::time::timeout(Duration::from_secs(1), owner.next()).await
    {
        requests.push(request);
    }
    requests
}

/// QUIC streams are not ordered among each other, so the publishes of one client QUIC stream must be forwarded on one
/// QUIC stream of the link (a *peer stream*), even if they all waited for a reconnect.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_stream_keeps_to_one_stream_over_a_reconnect() {
    const STREAMS: usize = 8;
    const WAITING: usize = 3;
    let mut brokers = Brokers::prepare_with(2, |spec| {
        // These timeouts keep all forwards pending until the link may be dialled again.
        let flags = [
            "--peer-backoff-min-ms=600",
            "--forward-budget-ms=60000",
            "--forward-attempts=20",
        ];
        spec.extra_args.extend(flags.map(String::from));
    });
    brokers.start_node(0);
    let mut owner = ScriptedOwner::start(&brokers, 1);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut streams = Vec::new();
    for nth in 0..STREAMS {
        let mut stream = client.stream(&token).await;
        stream.start_publish(SECOND, &[format!("{nth} warm")]).await;
        owner.next().await.stored_at(0).await;
        stream.answers.ack().await;
        streams.push(stream);
    }
    for round in 0..3 {
        owner.close_connections();
        brokers.wait_metric(
            0,
            "felix_connections_closed_total{reason=\"peer_closed\"}",
            f64::from(round + 1),
        );
        for (nth, stream) in streams.iter_mut().enumerate() {
            for waiting in 0..WAITING {
                // Pad the record to 20 kB, so that the ingress does not merge these publishes into one forward.
                let record = format!("{nth} {waiting:<20000}");
                stream.start_publish(SECOND, &[record]).await;
            }
        }
        let mut came: HashMap<String, Vec<String>> = HashMap::new();
        let mut missing = STREAMS * WAITING;
        while missing > 0 {
            // A client stream with no forward in flight may switch to another peer stream, so answers are held back.
            let unanswered = next_requests(&mut owner, missing).await;
            missing -= unanswered.len();
            let mut travelled = HashMap::new();
            for request in &unanswered {
                let record = request.publish.payloads.iter().next().expect("a record");
                let record = str::from_utf8(record).expect("text");
                let (whose, nth) = record.trim_end().split_once(' ').expect("two words");
                let first = travelled.entry(whose.to_owned()).or_insert(request.stream);
                assert_eq!(*first, request.stream, "round {round}: stream {whose}");
                came.entry(whose.into()).or_default().push(nth.into());
            }
            for (at, request) in unanswered.iter().enumerate() {
                request.stored_at(at as u64).await;
            }
        }
        assert!(came.values().all(|nths| nths.is_sorted()), "{came:?}");
        for stream in &mut streams {
            for _ in 0..WAITING {
                stream.answers.ack().await;
            }
        }
    }
}
