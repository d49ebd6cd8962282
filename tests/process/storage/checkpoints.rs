//! What a new leader reads before it serves state, producers and caches does not grow with its log.

use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};
use storage_uring::LogKind;

use super::state_retention::{KEPT, ask, ask_until, commit, fail_over, get, start};
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::client::blob;
use crate::support::replica_set::{Log, assign, client, replicated, wait_level, wait_open};

const READ: &str = "felix_stream_index_records_total";
/// Records and batches have 64 KiB.
const RECORDS: u64 = 400;
const BATCHES: u64 = 240;

fn prepare() -> Brokers {
    Brokers::prepare_with(3, |spec| spec.streams.push(replicated(KEPT, 3, "leader")))
}

fn batch(producer: u64, sequence: u64, payload: &Value) -> Value {
    json!({"type": "publish_idempotent", "producer_id": producer, "sequence": sequence, "payloads": [payload]})
}

async fn assert_reads_at_most(brokers: &Brokers, node: usize, records: u64) {
    assert_eq!(get(brokers, node, "absent").await.0, Value::Null);
    brokers.wait_fresh_status(node).await;
    let read = brokers.metric(node, READ);
    assert!(0.0 < read && read <= records as f64, "{read}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plain_records_are_skipped_after_a_kill_and_by_a_promoted_follower() {
    let mut brokers = prepare();
    let (_client, mut s) = start(&mut brokers, 3).await;
    assert_eq!(ask(&mut s, commit("key", Some("1"))).await["offset"], 0);
    for offset in 1..RECORDS {
        assert_eq!(s.must_publish(KEPT, vec![0; 64 << 10]).await, offset);
    }
    brokers.kill_and_restart(0);
    assert_reads_at_most(&brokers, 0, RECORDS / 4).await;
    fail_over(&mut brokers).await;
    assert_reads_at_most(&brokers, 1, RECORDS / 4).await;
    assert_eq!(get(&brokers, 1, "key").await, (blob("1"), json!(0)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promoted_follower_finds_state_and_producers_in_a_checkpoint() {
    let mut brokers = prepare();
    let (_client, mut s) = start(&mut brokers, 3).await;
    assert_eq!(ask(&mut s, commit("key", Some("1"))).await["offset"], 0);
    assert_eq!(ask(&mut s, batch(1, 0, &blob("a"))).await["offset"], 1);
    let (large, mut last) = (blob(&"x".repeat(64 << 10)), 0);
    for sequence in 0..BATCHES {
        let stored = ask(&mut s, batch(2, sequence, &large)).await;
        last = stored["offset"].as_u64().expect("an offset");
        if sequence == BATCHES / 3 {
            // The first checkpoint waits until the followers have said that they store copies.
            brokers.wait_metric(0, "felix_stream_copied_bytes_total", 1.0);
        }
    }
    wait_level(&brokers, 0, Log::of(LogKind::Stream, KEPT), last + 1).await;
    fail_over(&mut brokers).await;
    assert_reads_at_most(&brokers, 1, BATCHES / 2).await;
    assert_eq!(get(&brokers, 1, "key").await, (blob("1"), json!(0)));
    let is_stored = |it: &Value| it["type"] == "publish_ok";
    ask_until(&brokers, 1, batch(3, 0, &blob("new")), is_stored).await;
    let (_client, mut s) = client(&brokers, 1).await;
    assert_eq!(ask(&mut s, batch(1, 0, &blob("a"))).await["offset"], 1);
    assert_eq!(
        ask(&mut s, batch(2, BATCHES - 1, &large)).await["offset"],
        last
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cache_is_loaded_without_a_request_after_a_restart_and_a_failover() {
    const NAME: &str = "warm";
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.caches = vec![
            ShardedSpec::new(CACHE, 1).led_by(&[0]),
            replicated(NAME, 3, "leader"),
        ]
    });
    let log = Log::of(LogKind::Cache, NAME);
    wait_open(&brokers, 0, log).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    for name in [CACHE, NAME] {
        cache.cache = name;
        cache.put("key", b"value").await;
    }
    wait_level(&brokers, 0, log, 1).await;
    brokers.kill(0);
    assign(&brokers, "cache", NAME, 5, &[1, 0, 2]);
    brokers.wait_metric(1, "felix_cache_keys", 1.0);
    brokers.start_node(0);
    brokers.wait_metric(0, "felix_cache_keys", 1.0);
}
