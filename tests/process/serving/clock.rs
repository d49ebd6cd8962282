//! Retention and TTLs must not delete data early when a wall clock is wrong or brokers' retention defaults differ.
//! A broker whose wall clock is outvoted must accept good tokens, and gets no leaders.

use std::time::{Duration, Instant};

use felix_uring_server::local_cluster::ShardedSpec;
use storage_uring::LogKind;

use crate::etcd::harness::prepare_with_default_limits;
use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::faults::WallClock;
use crate::support::replica_set::{
    Log, assign, client, replicated, status_of, wait_level, wait_open, wait_open_at,
};
use crate::support::{PATIENCE, eventually};

const KEPT: Log = Log::of(LogKind::Stream, "kept");
const WRONG_S: i64 = 2700;
/// Twice the life of the tests' tokens.
const PAST_EXPIRY_S: i64 = 7200;

fn uncached(clock: &WallClock) -> impl Iterator<Item = (String, String)> + use<> {
    let uncached = ("FAKETIME_NO_CACHE".into(), "1".into());
    clock.env().into_iter().chain([uncached])
}

/// Three brokers with a `quorum` stream and these default retention ages, and a fake wall clock for the second broker.
fn three(ages_s: [u64; 3], clock: Option<&WallClock>) -> Brokers {
    let mut brokers = Brokers::prepare_with(3, |spec| {
        spec.streams.push(replicated(KEPT.name, 3, "quorum"));
    });
    for (at, age_s) in ages_s.into_iter().enumerate() {
        let command = brokers.cluster.node_mut(at).command_mut();
        command
            .args
            .push(format!("--retention-age-s={age_s}").into());
        command
            .env
            .extend(clock.filter(|_| at == 1).into_iter().flat_map(uncached));
    }
    (0..3).for_each(|at| brokers.cluster.node_mut(at).start().unwrap());
    (0..3).for_each(|at| brokers.cluster.node_mut(at).wait_ready().unwrap());
    brokers
}

async fn publish(brokers: &Brokers, node: usize, count: usize) {
    let (_client, mut stream) = client(brokers, node).await;
    for _ in 0..count {
        stream.publish_until_taken(KEPT.name).await;
    }
}

/// A replica's base after several retention sweeps.
async fn base_later(brokers: &Brokers, node: usize) -> u64 {
    // A restarted follower lists a log in its `/status` only after the leader has sent it a request.
    eventually("the log is listed", || {
        !status_of(brokers, node, KEPT).is_null()
    });
    brokers.wait_fresh_status(node).await;
    brokers.wait_fresh_status(node).await;
    status_of(brokers, node, KEPT)["base_offset"]
        .as_u64()
        .unwrap()
}

async fn wait_base(brokers: &Brokers, node: usize, base: u64, limit: Duration) {
    let deadline = Instant::now() + limit;
    while status_of(brokers, node, KEPT)["base_offset"] != base {
        assert!(
            Instant::now() < deadline,
            "{}",
            status_of(brokers, node, KEPT)
        );
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

#[test_host::needs(faketime)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn steps_of_the_clock_change_no_ttl_and_delete_no_young_record() {
    let clock = WallClock::start();
    let brokers = Brokers::start_with(1, |spec| {
        spec.caches = vec![ShardedSpec::new(CACHE, 1)];
        spec.streams.push(ShardedSpec::new(KEPT.name, 1));
        spec.extra_args.push("--retention-age-s=1800".into());
        spec.extra_args.push("--retention-grace-s=0".into());
        spec.env.extend(uncached(&clock));
    });
    let mut cache = CacheClient::connect(&brokers, 0).await;
    let (_client, mut stream) = client(&brokers, 0).await;
    cache.put_for("lock", b"v", Some(600_000)).await.unwrap();
    cache.put_for("before", b"v", Some(1_000)).await.unwrap();
    stream.must_publish(KEPT.name, "early").await;
    clock.set_offset(-WRONG_S);
    cache.put_for("after", b"v", Some(1_000)).await.unwrap();
    stream.must_publish(KEPT.name, "late").await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(base_later(&brokers, 0).await, 0);
    assert_eq!(cache.get("before").await, None);
    assert_eq!(cache.get("after").await, None);
    clock.set_offset(WRONG_S);
    assert_eq!(base_later(&brokers, 0).await, 0);
    assert!(cache.get("lock").await.is_some());
    brokers.wait_metric(0, "felix_wrong_clocks", 1.0);
    assert_eq!(
        brokers
            .wait_log(0, "has stepped")
            .matches("a wall clock has stepped")
            .count(),
        1
    );
}

#[test_host::needs(faketime)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_starts_with_its_clock_ahead_deletes_nothing_as_follower_or_leader() {
    let clock = WallClock::start();
    let mut brokers = three([1800; 3], Some(&clock));
    wait_open(&brokers, 0, KEPT).await;
    publish(&brokers, 0, 3).await;
    wait_level(&brokers, 0, KEPT, 3).await;
    brokers.kill(1);
    clock.set_offset(WRONG_S);
    brokers.start_node(1);
    assert_eq!(base_later(&brokers, 1).await, 0);
    (0..3).for_each(|node| brokers.wait_metric(node, "felix_wrong_clocks", 1.0));
    assign(&brokers, "stream", KEPT.name, 5, &[1, 0, 2]);
    wait_open_at(&brokers, 1, KEPT, 5).await;
    assert_eq!(base_later(&brokers, 1).await, 0);
}

#[test_host::needs(faketime)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_leader_whose_clock_steps_keeps_its_streams_and_accepts_good_tokens() {
    let clock = WallClock::start();
    let brokers = three([1800; 3], Some(&clock));
    assign(&brokers, "stream", KEPT.name, 5, &[1, 0, 2]);
    wait_open_at(&brokers, 1, KEPT, 5).await;
    let (_client, mut open) = client(&brokers, 1).await;
    open.publish_until_taken(KEPT.name).await;
    // After a period of the survey, the brokers have compared their clocks.
    brokers.wait_fresh_status(1).await;
    brokers.wait_fresh_status(1).await;
    clock.set_offset(PAST_EXPIRY_S);
    brokers.wait_metric(1, "felix_wrong_clocks", 1.0);
    open.must_publish(KEPT.name, "on an open stream").await;
    publish(&brokers, 1, 1).await;
    publish(&brokers, 0, 1).await;
}

#[test_host::needs(etcd, faketime)]
#[test]
fn a_broker_gets_its_leaders_back_only_once_its_clock_is_right() {
    let clock = WallClock::start();
    let mut brokers = prepare_with_default_limits(3, |_| {});
    let command = brokers.cluster.node_mut(2).command_mut();
    command.env.extend(uncached(&clock));
    brokers.start_all();
    brokers.stop(2);
    clock.set_offset(PAST_EXPIRY_S);
    brokers.start_node(2);
    brokers.wait_in_sync();
    // A broker that returns later gets its leader back, so the one with the wrong clock has waited long enough.
    brokers.stop(1);
    brokers.start_node(1);
    eventually("a leader returns", || brokers.shard("s1").leader == 1);
    assert_ne!(brokers.shard("s2").leader, 2);
    clock.set_offset(0);
    eventually("the other returns", || brokers.shard("s2").leader == 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_that_one_broker_alone_has_deletes_nothing_and_is_reported() {
    let brokers = three([0, 1, 0], None);
    wait_open(&brokers, 0, KEPT).await;
    publish(&brokers, 0, 3).await;
    wait_level(&brokers, 0, KEPT, 3).await;
    // Wait until the records are older than the second broker's default retention age.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert_eq!(base_later(&brokers, 1).await, 0);
    assign(&brokers, "stream", KEPT.name, 5, &[1, 0, 2]);
    wait_open_at(&brokers, 1, KEPT, 5).await;
    assert_eq!(base_later(&brokers, 1).await, 0);
    brokers.wait_metric(1, "felix_retention_defaults_differing", 2.0);
    brokers.wait_log(1, "other retention defaults");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_replica_trims_after_its_leader_and_logs_it() {
    let brokers = three([1; 3], None);
    wait_open(&brokers, 0, KEPT).await;
    publish(&brokers, 0, 3).await;
    for node in 0..3 {
        wait_base(&brokers, node, 3, PATIENCE).await;
        let role = if node == 0 { "leader" } else { "follower" };
        let is_it =
            |line: &str| ["has deleted", "below=3", "age", role].map(|it| line.contains(it));
        let deadline = Instant::now() + PATIENCE;
        while !brokers.log(node).lines().any(|it| is_it(it) == [true; 4]) {
            assert!(Instant::now() < deadline, "{}", brokers.log(node));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}
