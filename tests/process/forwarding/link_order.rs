//! Forwarded publishes keep their order when they have to wait for the link to reconnect.

use std::collections::{HashMap, HashSet};

use crate::support::brokers::{Brokers, SECOND};
use crate::support::client::Client;
use crate::support::owner::ScriptedOwner;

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
        let mut travelled: HashMap<String, HashSet<quinn::StreamId>> = HashMap::new();
        let mut came: HashMap<String, Vec<String>> = HashMap::new();
        // Answer only when all have arrived: a client stream with no forward in flight may switch to another peer
        // stream.
        let mut unanswered = Vec::new();
        for _ in 0..STREAMS * WAITING {
            let request = owner.next().await;
            let record = request.publish.payloads.iter().next().expect("a record");
            let record = String::from_utf8(record.to_vec()).expect("text");
            let (whose, nth) = record.split_once(' ').expect("two words");
            travelled
                .entry(whose.to_string())
                .or_default()
                .insert(request.stream);
            came.entry(whose.to_string())
                .or_default()
                .push(nth.trim_end().to_string());
            unanswered.push(request);
        }
        for (at, request) in unanswered.iter().enumerate() {
            request.stored_at(at as u64).await;
        }
        for (whose, on) in &travelled {
            assert_eq!(on.len(), 1, "round {round}: stream {whose} used {on:?}");
            assert!(came[whose].is_sorted(), "round {round}: {whose}: {came:?}");
        }
        for stream in &mut streams {
            for _ in 0..WAITING {
                stream.answers.ack().await;
            }
        }
    }
}
