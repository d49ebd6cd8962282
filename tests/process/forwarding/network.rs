//! Forwarding over networks that misbehave: every request is answered once, nothing is stored twice, and
//! the link comes back when the network does.
//!
//! `FELIX_NETWORK_BATCHES` (default 24) sets how many batches are sent under each network condition.

use std::time::{Duration, Instant};

use felix_uring::wire::client::{PublishOutcome, RetryClass};

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, SECOND};
use crate::support::client::{Client, Stream};
use crate::support::udp_relay::{Path, UdpRelay};

const RECORD_BYTES: usize = 8 << 10;
const RECORDS: usize = 4;
const LINKS_OPENED: &str = "felix_connections_opened_total{role=\"peer_dialler\"}";

fn batches() -> usize {
    let set = std::env::var("FELIX_NETWORK_BATCHES").ok();
    set.map_or(24, |n| n.parse().expect("a number"))
}

/// Starts two brokers. The first reaches the second through a UDP relay that can drop, delay or duplicate packets.
fn with_relay(seed: u64) -> (Brokers, UdpRelay) {
    with_relay_and_flags(seed, &[])
}

fn with_relay_and_flags(seed: u64, flags: &[&str]) -> (Brokers, UdpRelay) {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.extra_args
            .extend(flags.iter().map(|flag| flag.to_string()));
    });
    let relay = UdpRelay::start(brokers.cluster.node(1).internal_addr(), seed);
    brokers.set_internal_addr("node-2", relay.addr());
    brokers.start_node(1);
    brokers.start_node(0);
    (brokers, relay)
}

/// Pipelines `batches()` publishes, and returns their acknowledged offsets in the order of sending.
async fn publish_all(stream: &mut Stream, what: &str) -> Vec<u64> {
    let payloads = vec![vec![0x5au8; RECORD_BYTES]; RECORDS];
    let mut sent = Vec::new();
    for _ in 0..batches() {
        sent.push(stream.start_publish(SECOND, &payloads).await);
    }
    let mut offsets = vec![None; sent.len()];
    for _ in 0..sent.len() {
        let ack = stream.answers.ack().await;
        let at = sent.iter().position(|id| *id == ack.request_id);
        let at = at.unwrap_or_else(|| panic!("{what}: {ack:?} answers nothing"));
        match ack.outcome {
            PublishOutcome::Accepted { offset } => offsets[at] = offset,
            PublishOutcome::Failed(refusal) => panic!("{what}: {refusal:?}"),
        }
    }
    offsets.into_iter().map(|o| o.expect("an offset")).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forwards_survive_loss_delay_reordering_and_doubles() {
    let (brokers, relay) = with_relay(7);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let millis = Duration::from_millis;
    let paths = [
        ("as it is", Path::default()),
        (
            "0.1 % lost",
            Path {
                loss_per_mille: 1,
                ..Path::default()
            },
        ),
        (
            "1 % lost",
            Path {
                loss_per_mille: 10,
                delay: millis(2),
                ..Path::default()
            },
        ),
        (
            "5 % lost",
            Path {
                loss_per_mille: 50,
                delay: millis(1),
                ..Path::default()
            },
        ),
        (
            "20 ms away",
            Path {
                delay: millis(10),
                ..Path::default()
            },
        ),
        (
            "a third late and doubled",
            Path {
                late_per_mille: 333,
                doubled_per_mille: 333,
                ..Path::default()
            },
        ),
        (
            "everything at once",
            Path {
                loss_per_mille: 20,
                late_per_mille: 100,
                doubled_per_mille: 100,
                delay: millis(2),
                ..Path::default()
            },
        ),
    ];
    let mut next = 0;
    for (what, path) in paths {
        relay.set(path);
        let offsets = publish_all(&mut stream, what).await;
        // The log holds each batch once, in the order sent, with no other record in between.
        let expected: Vec<u64> = (0..offsets.len())
            .map(|nth| next + (nth * RECORDS) as u64)
            .collect();
        assert_eq!(offsets, expected, "{what}");
        next += (offsets.len() * RECORDS) as u64;
    }
    let (_, dropped) = relay.counts();
    assert!(dropped > 0, "the relay lost nothing");
    brokers.wait_metric(0, "felix_peer_lost_packets_total", 1.0);
    brokers.wait_metric(0, "felix_peer_congested_seconds_total", 0.1);
    brokers.wait_metric(0, "felix_peer_round_trip_microseconds", 2000.0);
    // Ordinary packet loss neither lowered the MTU nor closed the link.
    let path = path_of(&brokers, 0);
    assert!(
        path["mtu_bytes"].as_u64().expect("a size") > 1400,
        "packets shrank: {path}"
    );
    assert_eq!(brokers.metric(0, LINKS_OPENED), 1.0);
}

/// The current path statistics of a broker's only link.
fn path_of(brokers: &Brokers, node: usize) -> serde_json::Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let status = brokers.status(node);
        let path = &status["peers"][0]["path"];
        if path.is_object() {
            return path.clone();
        }
        assert!(Instant::now() < deadline, "no path in {status}");
        std::thread::sleep(Duration::from_millis(100));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_path_that_shrinks_carries_on_with_smaller_packets() {
    let (brokers, relay) = with_relay(8);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    // Publish until MTU discovery has raised the packet size above 1400 bytes.
    let deadline = Instant::now() + PATIENCE;
    while relay.take_largest() <= 1400 {
        publish_all(&mut stream, "wide").await;
        assert!(Instant::now() < deadline, "no packet over 1400 bytes");
    }
    relay.set(Path {
        max_bytes: Some(1280),
        ..Path::default()
    });
    publish_all(&mut stream, "narrow").await;
    relay.take_largest();
    publish_all(&mut stream, "still narrow").await;
    let largest = relay.take_largest();
    assert!((1..=1280).contains(&largest), "{largest}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_changed_source_port_keeps_the_link() {
    let (brokers, relay) = with_relay(9);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for round in 0..5 {
        publish_all(&mut stream, &format!("round {round}")).await;
        relay.change_ports();
    }
    publish_all(&mut stream, "after the last change").await;
    let opened = brokers.metric(0, LINKS_OPENED);
    assert_eq!(opened, 1.0, "the link was made again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_link_whose_flow_is_dropped_comes_back_from_another_port() {
    let (brokers, relay) = with_relay_and_flags(11, &["--peer-connect-timeout-ms=1000"]);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    stream.publish_until_taken(SECOND).await;
    // The second time, the port that mended the first is dropped too.
    for _ in 0..2 {
        relay.cut_flows();
        stream.publish_until_taken(SECOND).await;
    }
    brokers.wait_metric(0, LINKS_OPENED, 3.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cut_in_either_direction_ends_in_unknown_and_heals() {
    let (brokers, relay) = with_relay(10);
    let token = brokers.token();
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    for (what, forth, back) in [("forth", true, false), ("back", false, true)] {
        stream.publish_until_taken(SECOND).await;
        relay.set(Path {
            cut_forth: forth,
            cut_back: back,
            ..Path::default()
        });
        let mut sent = Vec::new();
        for _ in 0..5 {
            sent.push(stream.start_publish(SECOND, &[what]).await);
        }
        for _ in 0..5 {
            let ack = stream.answers.ack().await;
            assert!(sent.contains(&ack.request_id), "{ack:?}");
            sent.retain(|id| *id != ack.request_id);
            match ack.outcome {
                PublishOutcome::Failed(refusal) => {
                    assert_eq!(refusal.class(), Some(RetryClass::OutcomeUnknown), "{what}");
                }
                PublishOutcome::Accepted { .. } => panic!("{what}: answered through a cut"),
            }
        }
        relay.set(Path::default());
    }
    stream.publish_until_taken(SECOND).await;
    // The publishes failed at the link's idle timeout, not at the request timeout.
    let lost = "felix_forwards_unknown_total{cause=\"connection_lost\"}";
    brokers.wait_metric(0, lost, 10.0);
    // This metric is the time from declaring a link lost to having answered all its pending forwards.
    brokers.wait_metric(0, "felix_link_loss_release_seconds_count", 2.0);
}
