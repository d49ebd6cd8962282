//! In a catalog file, three replicas are `quorum` unless the file says otherwise, for counters too.

use felix_uring::wire::client::PublishOutcome;
use felix_uring_server::local_cluster::ShardedSpec;
use storage_uring::LogKind;

use crate::support::brokers::{Brokers, FIRST};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::replica_set::{Log, assign, client, wait_open, wait_open_at};
use crate::support::{PATIENCE, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_acknowledge_neither_records_nor_counters_from_one_disk() {
    let three = |name| ShardedSpec {
        replicas: 3,
        ..ShardedSpec::new(name, 1).led_by(&[0])
    };
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![three(FIRST)];
        spec.caches = vec![three(CACHE)];
        spec.extra_args.push("--quorum-timeout-ms=500".into());
    });
    wait_open(&brokers, 0, Log::of(LogKind::Stream, FIRST)).await;
    wait_open(&brokers, 0, Log::of(LogKind::Cache, CACHE)).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    assert_eq!(cache.sum("n").await, None);
    (1..3).for_each(|node| brokers.kill(node));
    let (_client, mut stream) = client(&brokers, 0).await;
    let outcome = stream.publish(FIRST, b"alone").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");
    let added = cache.try_add("n", 1).await;
    assert!(added.is_err(), "{added:?}");
    let sum = cache.try_sum("n").await;
    assert!(sum.is_err(), "a sum that only the leader holds: {sum:?}");

    // A get needs no add before it, also after a restart with one follower dead.
    brokers.start_node(1);
    brokers.kill_and_restart(0);
    wait_open(&brokers, 0, Log::of(LogKind::Cache, CACHE)).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    let sum = within(PATIENCE, "the sum", async {
        loop {
            if let Ok(sum) = cache.try_sum("n").await {
                return sum;
            }
        }
    });
    assert_eq!(sum.await, Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_gets_three_replicas_is_quorum_once_they_are_filled() {
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.extra_args.push("--quorum-timeout-ms=500".into());
    });
    let (_client, mut stream) = client(&brokers, 0).await;
    stream.must_publish(FIRST, "before").await;
    assign(&brokers, "stream", FIRST, 2, &[0, 1, 2]);
    wait_open_at(&brokers, 0, Log::of(LogKind::Stream, FIRST), 2).await;
    brokers.wait_log(0, "until its new replicas have caught up");
    brokers.wait_log(0, "now wait for a majority");
    let is_well = |status: &serde_json::Value| status["catalog"]["error"].is_null();
    brokers
        .wait_status(0, "the end of the filling", is_well)
        .await;
    brokers.wait_fresh_status(0).await;
    (1..3).for_each(|node| brokers.kill(node));
    let outcome = stream.publish(FIRST, b"alone").await;
    assert!(matches!(outcome, PublishOutcome::Failed(_)), "{outcome:?}");
}
