//! Shards whose idle logs are in doubt after a power cut, while one broker stays dead.

use tokio::runtime::Runtime;

use super::{Operator, S0};
use crate::etcd::harness::start;
use crate::replication::damaged_replica::zero;
use crate::support::brokers::Brokers;
use crate::support::eventually;
use crate::support::replica_set::{Log, client, read_all, replicated, wait_open};

const RECORDS: usize = 10;

/// Fills `s0` on all three brokers, so that records 1, 4 and 9 lie in different commits.
fn fill(brokers: &Brokers) {
    Runtime::new().unwrap().block_on(async {
        let (_client, mut stream) = client(brokers, 0).await;
        for number in 0..RECORDS {
            stream
                .must_publish("s0", format!("<record {number}>"))
                .await;
            if [1, 4, RECORDS - 1].contains(&number) {
                eventually("the record on all replicas", || {
                    (0..3).all(|node| brokers.durable_offset(node, "s0") > number as u64)
                });
            }
        }
    });
}

/// Kills all brokers, destroys the header of another commit on each of `damaged`, and starts all but `dead`.
fn cut_power(brokers: &mut Brokers, damaged: &[usize], dead: usize) {
    (0..3).for_each(|node| brokers.kill(node));
    for (node, record) in damaged.iter().zip(["<record 1>", "<record 4>"]) {
        zero(brokers, *node, record, 4096);
    }
    for node in (0..3).filter(|node| *node != dead) {
        brokers.cluster.node_mut(node).start().unwrap();
    }
}

fn start_filled() -> Brokers {
    let brokers = start(3, |spec| spec.streams.truncate(1));
    fill(&brokers);
    brokers
}

/// What is wrong with `s0`. The cluster's default stream and cache may close later, or not at all.
fn attention(brokers: &Brokers) -> serde_json::Value {
    Operator::of(brokers).json(&format!("status --shard {S0}/0"))["attention"].take()
}

fn wait_closed(brokers: &Brokers) {
    eventually("a leader that names the damage", || {
        let found = attention(brokers);
        found["cause"] == "no_live_in_sync_replica"
            && found["detail"].as_str().unwrap().contains("lost its end")
    });
    let open = Operator::of(brokers).json("status")["shards"]["open"].as_u64();
    assert!(open.unwrap() < 3);
}

fn assert_served(brokers: &Brokers) {
    eventually("a repaired and open shard", || attention(brokers).is_null());
    let leader = brokers.shard("s0").leader;
    let read = Runtime::new()
        .unwrap()
        .block_on(read_all(brokers, leader, "s0", RECORDS));
    assert_eq!(read.len(), RECORDS);
}

#[test_host::needs(etcd)]
#[test]
fn a_shard_that_awaits_a_dead_broker_counts_as_closed_until_that_returns() {
    let mut brokers = start_filled();
    let in_sync = brokers.shard("s0").in_sync[0];
    cut_power(&mut brokers, &[0], in_sync);
    wait_closed(&brokers);
    brokers.start_all();
    assert_served(&brokers);
}

#[test_host::needs(etcd)]
#[test]
fn promote_opens_a_shard_whose_running_replicas_are_all_in_doubt() {
    let mut brokers = start_filled();
    let in_sync = brokers.shard("s0").in_sync[0];
    cut_power(&mut brokers, &[0, in_sync], 3 - in_sync);
    wait_closed(&brokers);
    let operator = Operator::of(&brokers);
    operator.wait_attention("broker_gone");
    assert_ne!(operator.run("promote --all --yes").code(), 0);
    operator.change("promote --all --accept-loss");
    assert_served(&brokers);
}

#[test]
fn with_a_file_a_sound_leader_opens_with_a_follower_whose_empty_log_is_in_doubt() {
    let names = ["s0", "empty"];
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = names.map(|name| replicated(name, 3, "quorum")).into();
    });
    let runtime = Runtime::new().unwrap();
    let wait_all_open = |brokers: &Brokers| {
        for name in names {
            let log = Log::of(storage_uring::LogKind::Stream, name);
            runtime.block_on(wait_open(brokers, 0, log));
        }
    };
    wait_all_open(&brokers);
    fill(&brokers);
    cut_power(&mut brokers, &[1], 2);
    brokers.start_node(0);
    wait_all_open(&brokers);
}
