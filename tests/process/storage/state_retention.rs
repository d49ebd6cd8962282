//! A stream's key-value state and its idempotent producers' sequences survive retention: before trimming, the leader
//! appends them again as *copy records*, which no reader sees.

use std::time::{Duration, Instant};

use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};
use storage_uring::LogKind;

use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::client::{Client, Stream, blob, call};
use crate::support::follower::ScriptedFollower;
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{Log, assign, client, replicated, wait_level, wait_open};

pub(super) const KEPT: &str = "kept";
const LOG: Log = Log::of(LogKind::Stream, KEPT);
const COPIED: &str = "felix_stream_copied_bytes_total";

/// Prepares three brokers with a retention age of one second, but does not start them.
fn prepare() -> Brokers {
    Brokers::prepare_with(3, |spec| {
        spec.extra_args.push("--retention-age-s=1".into());
        spec.streams.push(replicated(KEPT, 3, "quorum"));
    })
}

pub(super) async fn start(brokers: &mut Brokers, nodes: usize) -> (Client, Stream) {
    (0..nodes).for_each(|node| brokers.start_node(node));
    wait_open(brokers, 0, LOG).await;
    client(brokers, 0).await
}

pub(super) async fn ask(stream: &mut Stream, request: Value) -> Value {
    call(stream, KEPT, request).await
}

/// Repeats `request` until its answer `is_wanted`. Each try uses a new QUIC stream, since a refusal may end one.
pub(super) async fn ask_until(
    brokers: &Brokers,
    node: usize,
    request: Value,
    is_wanted: impl Fn(&Value) -> bool,
) -> Value {
    let (client, deadline) = (
        Client::connect(brokers, node).await,
        Instant::now() + PATIENCE,
    );
    loop {
        let answer = ask(&mut client.stream(&brokers.token()).await, request.clone()).await;
        if is_wanted(&answer) {
            return answer;
        }
        assert!(Instant::now() < deadline, "{request}: {answer}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

fn read(from: u64) -> Value {
    json!({"type": "stream_read", "shard": 0, "from": from})
}

async fn wait_trimmed(brokers: &Brokers, node: usize, offset: u64) {
    ask_until(brokers, node, read(offset), |it| it["reason"] == "too_old").await;
}

pub(super) async fn get(brokers: &Brokers, node: usize, key: &str) -> (Value, Value) {
    let request = json!({"type": "state_get", "entity_key": "", "key": key});
    let found = ask_until(brokers, node, request, |it| it["type"] == "state_value").await;
    (found["value"].clone(), found["version"].clone())
}

pub(super) fn commit(key: &str, value: Option<&str>) -> Value {
    let change = match value {
        Some(value) => json!({"op": "put", "key": key, "value": blob(value)}),
        None => json!({"op": "delete", "key": key}),
    };
    json!({"type": "commit", "entity_key": "", "event": blob("event"), "changes": [change]})
}

/// Kills the leader and promotes node 1, which has to restore the state and the producers from its own log.
pub(super) async fn fail_over(brokers: &mut Brokers) {
    wait_level(brokers, 0, LOG, 0).await;
    brokers.kill(0);
    assign(brokers, "stream", KEPT, 5, &[1, 0, 2]);
    wait_open(brokers, 1, LOG).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_and_versions_outlive_their_commits_and_readers_see_only_events() {
    let mut brokers = prepare();
    let (reader, mut s) = start(&mut brokers, 3).await;
    let mut events = reader
        .subscribe(&brokers.token(), KEPT, StartAt::Earliest)
        .await;
    for (key, value) in [
        ("gone", Some("1")),
        ("balance", Some("100")),
        ("gone", None),
    ] {
        assert_eq!(ask(&mut s, commit(key, value)).await["type"], "commit_ok");
    }
    wait_trimmed(&brokers, 0, 2).await;
    assert_eq!(get(&brokers, 0, "balance").await, (blob("100"), json!(1)));
    let page = ask(&mut s, read(3)).await;
    assert_eq!(
        (&page["records"], &page["next_offset"]),
        (&json!([]), &json!(4))
    );
    let mut group = GroupClient::connect(&brokers, 0, KEPT).await;
    assert_eq!(group.poll(10, 0).await, []);

    // A commit that expects offset 3 succeeds, although a copy record has taken that offset.
    let mut next = commit("other", Some("2"));
    next["expected_offset"] = 3.into();
    assert_eq!(ask(&mut s, next.clone()).await["offset"], 4);
    assert_eq!(ask(&mut s, next).await["type"], "publish_refused");
    let offsets = events.take(4).await.into_iter().map(|(offset, _)| offset);
    assert_eq!(offsets.collect::<Vec<_>>(), [0, 1, 2, 4]);

    wait_trimmed(&brokers, 0, 4).await;
    fail_over(&mut brokers).await;
    assert_eq!(get(&brokers, 1, "balance").await, (blob("100"), json!(1)));
    assert_eq!(get(&brokers, 1, "other").await, (blob("2"), json!(4)));
    assert_eq!(get(&brokers, 1, "gone").await, (Value::Null, Value::Null));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_producer_outlives_its_batches_and_their_leader() {
    let batch = |sequence: u64| json!({"type": "publish_idempotent", "producer_id": 7, "sequence": sequence, "payloads": [blob("a")]});
    let mut brokers = prepare();
    let (_client, mut s) = start(&mut brokers, 3).await;
    for sequence in 0..2 {
        assert_eq!(ask(&mut s, batch(sequence)).await["type"], "publish_ok");
    }
    wait_trimmed(&brokers, 0, 1).await;
    fail_over(&mut brokers).await;
    let (_client, mut s) = client(&brokers, 1).await;
    // A new leader may have no commit offset yet, and needs one to acknowledge the resent batch 0. Committing a new
    // batch first gives it one.
    assert_eq!(ask(&mut s, batch(2)).await["type"], "publish_ok");
    assert_eq!(ask(&mut s, batch(0)).await["offset"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_state_larger_than_the_byte_limit_stays_and_leaves_the_limit_to_events() {
    const MIB: usize = 1 << 20;
    let mut brokers = Brokers::start_with(1, |spec| {
        spec.streams.push(ShardedSpec {
            retention_bytes: Some(2 * MIB as u64),
            ..ShardedSpec::new(KEPT, 1)
        });
    });
    let (_client, mut s) = client(&brokers, 0).await;
    // More state than fits a segment, so that the oldest segment holds only copy records.
    let value = "v".repeat(MIB);
    // Record each commit's offset, which is its key's version: copy records may take offsets in between.
    let mut versions = Vec::new();
    for key in 0..16 {
        if key == 15 {
            wait_trimmed(&brokers, 0, 0).await;
        }
        let committed = ask(&mut s, commit(&key.to_string(), Some(&value))).await;
        versions.push(committed["offset"].as_u64().expect("an offset"));
    }
    assert!(versions[15] > 15, "{versions:?}");
    let mut first_event = versions[15];
    for _ in 0..2 {
        let mut offsets = Vec::new();
        for _ in 0..28 {
            offsets.push(s.must_publish(KEPT, vec![0; MIB]).await);
        }
        wait_trimmed(&brokers, 0, first_event).await;
        let kept = ask(&mut s, read(offsets[26])).await;
        assert_eq!(kept["records"][0]["offset"], offsets[26]);
        first_event = offsets[27];
    }
    brokers.wait_metric(0, "felix_storage_segments_freed_total", 3.0);
    assert!(brokers.metric(0, COPIED) < (72 * MIB) as f64);

    brokers.kill_and_restart(0);
    for key in [0, 15] {
        let (found, version) = get(&brokers, 0, &key.to_string()).await;
        assert_eq!(version, versions[key], "the version of key {key}");
        assert!(found == blob(&value), "the value of key {key}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_follower_holds_retention_back_until_it_is_gone() {
    let mut brokers = prepare();
    let (_client, mut s) = start(&mut brokers, 2).await;
    assert_eq!(ask(&mut s, commit("key", Some("1"))).await["offset"], 0);
    let old = ScriptedFollower::start(&brokers, 2);
    let is_refused = |it: &Value| it.to_string().contains("upgrade every broker");
    ask_until(&brokers, 0, commit("probe", None), is_refused).await;
    let event = s.must_publish(KEPT, "event").await;
    let deadline = Instant::now() + PATIENCE;
    let mut is_held = false;
    while !is_held {
        assert!(Instant::now() < deadline, "{}", brokers.log(0));
        brokers.wait_fresh_status(0).await;
        is_held = brokers
            .log(0)
            .contains("retention is held back: a follower");
        let page = ask(&mut s, read(event)).await;
        assert_eq!(page["records"][0]["offset"], event, "{page}");
    }
    brokers.wait_metric(0, "felix_retention_held_shards", 1.0);

    old.close_connections();
    drop(old);
    assign(&brokers, "stream", KEPT, 5, &[0, 1]);
    wait_trimmed(&brokers, 0, event).await;
    assert_eq!(get(&brokers, 0, "key").await, (blob("1"), json!(0)));
}
