//! A queue with more waiting retries than a group may have claims: across leaders, in a backup, and in a replay.

use serde_json::{Value, json};

use super::Backups;
use crate::etcd::harness::{self, STREAMS};
use crate::manage::{Operator, node};
use crate::support::client::{Stream, call, json_request};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, within};

const QUEUE: &str = STREAMS[0];
const QUEUE_PATH: &str = "stream/t1/default/s0";
const JOBS: u64 = 21_000;
const BATCH: u64 = 500;

fn of_group(request: &str, offset: u64) -> Value {
    json!({"type": request, "shard": 0, "group": "g", "offset": offset, "request_id": offset + 1})
}

/// The offsets and attempts that one poll gets, once the shard is served.
async fn poll(stream: &mut Stream, name: &str, max_records: u64) -> Vec<(u64, u64)> {
    let poll = json!({"type": "group_poll", "shard": 0, "group": "g", "max_records": max_records, "visibility_ms": 600_000});
    let answer = within(PATIENCE, "an answered poll", async {
        loop {
            let answer = call(stream, name, poll.clone()).await;
            if answer["type"] == "group_records" {
                return answer;
            }
        }
    });
    let answer = answer.await;
    let number = |record: &Value, field| record[field].as_u64().unwrap();
    let records = answer["records"].as_array().into_iter().flatten();
    Vec::from_iter(records.map(|record| (number(record, "offset"), number(record, "attempts"))))
}

async fn settle(stream: &mut Stream, name: &str, requests: Vec<Value>) {
    for request in &requests {
        stream.send(json_request(name, request.clone())).await;
    }
    for _ in requests {
        let answer = stream.answers.json().await;
        assert_ne!(answer["type"], "error", "{answer}");
    }
}

/// Checks that a new job, and nothing else, is delivered.
async fn assert_only_new_job_runs(stream: &mut Stream) {
    stream.publish_until_taken(QUEUE).await;
    let jobs = poll(stream, QUEUE, BATCH).await;
    assert!(matches!(jobs[..], [(JOBS.., 1)]), "{:?}", jobs.first());
    settle(stream, QUEUE, vec![of_group("group_ack", jobs[0].0)]).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scattered_retries_outlast_their_leader_and_are_restored_and_replayed() {
    let mut brokers = harness::start(3, |spec| spec.streams.truncate(1));
    let operator = Operator::of(&brokers);
    operator.change(&format!("set {QUEUE_PATH} --group-retry-delays 1h"));
    let (_client, mut s) = client(&brokers, 0).await;
    for _ in 0..JOBS / BATCH {
        s.start_publish(QUEUE, &["job"; BATCH as usize]).await;
        s.answers.ack().await;
        let jobs = poll(&mut s, QUEUE, BATCH).await;
        assert_eq!(jobs.len() as u64, BATCH);
        let request = |offset| of_group(["group_nack", "group_ack"][offset as usize % 2], offset);
        settle(
            &mut s,
            QUEUE,
            jobs.iter().map(|job| request(job.0)).collect(),
        )
        .await;
    }
    assert_only_new_job_runs(&mut s).await;

    operator.change(&format!("move {QUEUE_PATH}/0 --leader {}", node(1)));
    let (_client, mut s) = client(&brokers, 1).await;
    assert_only_new_job_runs(&mut s).await;
    brokers.stop(1);
    let (_client, mut s) = client(&brokers, brokers.shard(QUEUE).leader).await;
    assert_only_new_job_runs(&mut s).await;

    // These are stored as updates.
    operator.change(&format!("set {QUEUE_PATH} --group-retry-delays 0s"));
    within(PATIENCE, "the end of the delays", async {
        while poll(&mut s, QUEUE, 4).await.is_empty() {}
    })
    .await;
    for (request, offset) in [
        ("group_dead_letter", 2),
        ("group_dead_letter", 4),
        ("group_discard", 4),
        ("group_ack", 0),
    ] {
        settle(&mut s, QUEUE, vec![of_group(request, offset)]).await;
    }
    brokers.start_node(1);
    let backups = Backups::of(&brokers);
    backups.create("");
    let report = backups.run("restore @s0 --as @again");
    let shift = report["names"][0]["offset_shift"].as_u64().unwrap();
    let (_client, mut s) = client(&brokers, brokers.shard("again").leader).await;
    let retries = (3..3 + BATCH).map(|n| (shift + 2 * n, 2));
    assert_eq!(poll(&mut s, "again", BATCH).await, Vec::from_iter(retries));

    let seek = json!({"type": "group_seek", "shard": 0, "group": "g", "start": "earliest"});
    assert_eq!(call(&mut s, "again", seek).await["offset"], shift);
    let replayed = [0, 1, 2, 3, 5].map(|offset| (shift + offset, 1));
    assert_eq!(poll(&mut s, "again", 5).await, replayed);
}
