//! A tenant's quotas apply to its total over all brokers and cores. Metrics and `/usage` report its usage.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{Answer, PublishOutcome, RetryClass};
use felix_uring_server::local_cluster::{ShardedSpec, TENANT};
use serde_json::Value;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::support::PATIENCE;
use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::client::{Client, refusal};
use crate::support::group_client::GroupClient;

/// So low that any host reaches it. The simulator checks how closely a rate is held.
const RATE: u64 = 200_000;
const RECORD: [u8; 8000] = [7; 8000];

/// Three brokers with two cores each.
fn cluster() -> Brokers {
    Brokers::start_with(3, |spec| {
        spec.cores_per_node = 2;
        spec.caches = vec![ShardedSpec::new(CACHE, 1).led_by(&[0])];
    })
}

/// Sets one of the tenant's quotas; 0 means no limit.
fn set_quota(brokers: &Brokers, key: &str, value: u64) {
    let nodes = 0..brokers.cluster.nodes().len();
    let reloads = Vec::from_iter(nodes.map(|it| brokers.metric(it, "felix_catalog_reloads_total")));
    brokers.edit_catalog(|catalog| {
        let tenant = catalog["tenant"][0].as_table_mut().unwrap();
        tenant.insert(key.into(), (value as i64).into());
    });
    for (node, before) in reloads.into_iter().enumerate() {
        brokers.wait_reloads(node, before + 1.0);
    }
}

/// Client tasks that send or read as fast as the broker allows. A task ends on any error, which fails the test.
#[derive(Default)]
struct Load {
    tasks: JoinSet<()>,
    bytes: Arc<AtomicU64>,
}

impl Load {
    async fn publish(&mut self, brokers: &Brokers, node: usize, stream: &'static str) {
        let (client, bytes) = (Client::connect(brokers, node).await, self.bytes.clone());
        let mut publisher = client.stream(&brokers.token()).await;
        self.tasks.spawn(async move {
            let _connection = client;
            for _ in 0..16 {
                publisher.start_publish(stream, &[RECORD]).await;
            }
            loop {
                let outcome = publisher.answers.ack().await.outcome;
                assert!(
                    matches!(outcome, PublishOutcome::Accepted { .. }),
                    "{outcome:?}"
                );
                bytes.fetch_add(RECORD.len() as u64, Ordering::Relaxed);
                publisher.start_publish(stream, &[RECORD]).await;
            }
        });
    }

    /// Waits until a broker has throttled the tenant, and the clients have then moved another half second's quota.
    async fn assert_throttled_and_served(&mut self, brokers: &Brokers) {
        let deadline = Instant::now() + PATIENCE;
        let is_throttled = |node| brokers.metric(node, "felix_tenant_throttled_total") > 0.0;
        let mut goal = None;
        while goal.is_none_or(|goal| self.bytes.load(Ordering::Relaxed) < goal) {
            assert!(self.tasks.try_join_next().is_none(), "a client has failed");
            assert!(Instant::now() < deadline, "throttled until {goal:?} bytes");
            if goal.is_none() && (0..3).any(is_throttled) {
                goal = Some(self.bytes.load(Ordering::Relaxed) + RATE / 2);
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    async fn get(&mut self, brokers: &Brokers, node: usize) {
        let (mut cache, bytes) = (
            CacheClient::connect(brokers, node).await,
            self.bytes.clone(),
        );
        self.tasks.spawn(async move {
            loop {
                let value = cache.get("key").await.expect("the value");
                // The `out_bytes_per_s` quota counts bytes on the wire, where the value is in base64.
                bytes.fetch_add(value.len() as u64 * 4 / 3, Ordering::Relaxed);
            }
        });
    }

    async fn replay(&mut self, brokers: &Brokers, node: usize, stream: &str) {
        let (client, bytes) = (Client::connect(brokers, node).await, self.bytes.clone());
        let token = brokers.token();
        let mut events = client.subscribe(&token, stream, StartAt::Earliest).await;
        self.tasks.spawn(async move {
            let (_connection, mut next) = (client, 0);
            loop {
                for (offset, record) in events.take(1).await {
                    assert_eq!(offset, next);
                    next += 1;
                    bytes.fetch_add(record.len() as u64, Ordering::Relaxed);
                }
            }
        });
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn publishers_over_the_rate_are_throttled_and_not_refused() {
    let brokers = cluster();
    set_quota(&brokers, "in_bytes_per_s", RATE);
    let mut load = Load::default();
    for (node, stream) in [(0, FIRST), (2, SECOND)] {
        load.publish(&brokers, node, stream).await;
    }
    load.assert_throttled_and_served(&brokers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_over_the_rate_are_throttled_and_miss_nothing() {
    let brokers = cluster();
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&brokers.token()).await;
    for _ in 0..5 {
        publisher.start_publish(SECOND, &[RECORD; 100]).await;
        publisher.answers.ack().await;
    }
    CacheClient::connect(&brokers, 0)
        .await
        .put("key", &RECORD)
        .await;
    set_quota(&brokers, "out_bytes_per_s", RATE);
    let mut load = Load::default();
    for node in 0..3 {
        load.replay(&brokers, 1, SECOND).await;
        load.get(&brokers, node).await;
    }
    load.assert_throttled_and_served(&brokers).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_small_answer_passes_large_ones_that_wait_for_the_rate() {
    const LARGE: usize = 24;
    let brokers = Brokers::start_with(1, |spec| spec.caches = vec![ShardedSpec::new(CACHE, 1)]);
    let mut cache = CacheClient::connect(&brokers, 0).await;
    cache.put("small", b"1").await;
    cache.put("large", &vec![7; RATE as usize]).await;
    let mut clients = Vec::new();
    for _ in 0..LARGE {
        clients.push(CacheClient::connect(&brokers, 0).await);
    }
    set_quota(&brokers, "out_bytes_per_s", RATE);
    // A core applies a quota in its next housekeeping.
    while brokers.metric(0, "felix_tenant_throttled_total") == 0.0 {
        clients[0].get("large").await;
    }
    let mut gets = JoinSet::new();
    for mut client in clients {
        gets.spawn(async move { client.get("large").await });
    }
    gets.join_next().await;
    assert!(cache.get("small").await.is_some());
    let before = std::iter::from_fn(|| gets.try_join_next()).count();
    assert!(before < LARGE - 4, "{before} more large answers came first");
}

/// One broker, whose tenant may move a byte a second. The first message spends the credit for minutes.
async fn start_with_tiny_rate(key: &str) -> Brokers {
    let brokers = Brokers::start_with(1, |spec| spec.caches = vec![ShardedSpec::new(CACHE, 1)]);
    set_quota(&brokers, key, 1);
    brokers.wait_fresh_status(0).await;
    brokers
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn answers_that_never_wait_do_not_use_up_the_rate_out() {
    let brokers = start_with_tiny_rate("out_bytes_per_s").await;
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&brokers.token()).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    for _ in 0..20 {
        publisher.must_publish(FIRST, "r0").await;
        cache.put("lock", b"holder").await;
        cache.delete("lock").await;
        member.describe().await;
    }
    assert_eq!(member.poll(1, 0).await, [(0, 1)]);
    assert_eq!(brokers.metric(0, "felix_tenant_throttled_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_that_never_wait_do_not_use_up_the_rate_in() {
    let brokers = start_with_tiny_rate("in_bytes_per_s").await;
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    for _ in 0..20 {
        assert_eq!(member.poll(1, 0).await, []);
    }
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&brokers.token()).await;
    publisher.must_publish(FIRST, b"job").await;
    assert_eq!(brokers.metric(0, "felix_tenant_throttled_total"), 0.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn at_its_stored_bytes_a_tenant_can_only_read_and_delete() {
    let brokers = cluster();
    set_quota(&brokers, "stored_bytes", 1_000_000);
    let mut cache = CacheClient::connect(&brokers, 2).await;
    cache.put("key", b"value").await;
    let mut clients = Vec::new();
    // Store 600,000 bytes on each of two leaders, so that only the cluster's total exceeds the quota.
    for (node, stream) in [(0, FIRST), (2, SECOND)] {
        let client = Client::connect(&brokers, node).await;
        let mut publisher = client.stream(&brokers.token()).await;
        publisher.must_publish(stream, vec![7; 600_000]).await;
        clients.push((client, publisher));
    }
    let (overloaded, began) = (
        ("overloaded".to_owned(), RetryClass::RetryAfter),
        Instant::now(),
    );
    for (_, publisher) in &mut clients {
        let outcome = loop {
            match publisher.publish(FIRST, b"more").await {
                PublishOutcome::Accepted { .. } => assert!(began.elapsed() < PATIENCE),
                refused => break refused,
            }
            sleep(Duration::from_millis(50)).await;
        };
        assert!(format!("{outcome:?}").contains("quota of 1000000 stored bytes"));
        assert_eq!(refusal(outcome), overloaded);
    }
    brokers.wait_fresh_status(2).await;
    assert_eq!(cache.put_for("key", b"other", None).await, Err(overloaded));
    assert_eq!(cache.get("key").await.unwrap(), b"value");
    assert_eq!(cache.delete("key").await.unwrap(), b"value");
    set_quota(&brokers, "stored_bytes", 2_000_000);
    clients[1].1.publish_until_taken(FIRST).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_counts_only_up_to_its_retention() {
    let brokers = Brokers::start_with(1, |spec| spec.streams[0].retention_bytes = Some(800_000));
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&brokers.token()).await;
    set_quota(&brokers, "stored_bytes", 1_000_000);
    // This stays in the newest segment, which retention does not trim.
    publisher.must_publish(FIRST, vec![7; 1_200_000]).await;
    brokers.wait_metric(0, "felix_tenant_stored_bytes", 800_000.0);
    assert_eq!(brokers.metric(0, "felix_tenant_stored_bytes"), 800_000.0);
    publisher.must_publish(FIRST, b"more").await;
    // A stream without a limit counts whole.
    publisher.must_publish(SECOND, vec![7; 900_000]).await;
    brokers.wait_metric(0, "felix_tenant_stored_bytes", 1_700_000.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaced_values_do_not_count_even_after_a_restart() {
    let mut brokers = cluster();
    let mut cache = CacheClient::connect(&brokers, 0).await;
    // The log stays below the size at which it is compacted.
    for _ in 0..8 {
        cache.put("key", &[7; 100_000]).await;
    }
    set_quota(&brokers, "stored_bytes", 500_000);
    brokers.kill_and_restart(0);
    let began = Instant::now();
    while !(100_000.0..200_000.0).contains(&brokers.metric(0, "felix_tenant_stored_bytes")) {
        assert!(began.elapsed() < PATIENCE, "replaced values still count");
        sleep(Duration::from_millis(50)).await;
    }
    // Each core renews its allowance in its own round.
    brokers.wait_fresh_status(0).await;
    let mut cache = CacheClient::connect(&brokers, 0).await;
    cache.put("key", b"value").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_count_over_all_brokers_and_streams_do_not() {
    let brokers = cluster();
    set_quota(&brokers, "connections", 3);
    let (token, mut clients) = (brokers.token(), Vec::new());
    let is_refused = async |node| {
        let client = Client::connect(&brokers, node).await;
        let answer = client.stream_of(TENANT, &token).await.err();
        client.conn.close(0u32.into(), b"");
        answer.inspect(|it: &Answer| assert!(format!("{it:?}").contains("quota of 3 connections")))
    };
    for _ in 0..3 {
        let client = Client::connect(&brokers, 0).await;
        for _ in 0..5 {
            client.stream(&token).await;
        }
        clients.push(client);
    }
    assert!(is_refused(0).await.is_some(), "at once on the same broker");
    let began = Instant::now();
    while is_refused(1).await.is_none() {
        assert!(began.elapsed() < PATIENCE, "another broker still admits");
        sleep(Duration::from_millis(200)).await;
    }
    clients[0].conn.close(0u32.into(), b"");
    while is_refused(1).await.is_some() {
        assert!(
            began.elapsed() < PATIENCE,
            "a closed connection still counts"
        );
        sleep(Duration::from_millis(200)).await;
    }
}

async fn usage(brokers: &Brokers, node: usize) -> Value {
    let (addr, began) = (brokers.cluster.node(node).admin_addr(), Instant::now());
    loop {
        let answer = felix_uring_server::admin::get(addr, "/usage", PATIENCE).unwrap();
        if answer.status == 200 {
            return serde_json::from_str(&answer.body).unwrap();
        }
        assert!(
            answer.status == 202 && began.elapsed() < PATIENCE,
            "{}",
            answer.body
        );
        sleep(Duration::from_millis(200)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn use_is_shown_by_tenant_and_by_stream() {
    let brokers = cluster();
    // The quota keeps the load light.
    set_quota(&brokers, "in_bytes_per_s", RATE);
    let mut load = Load::default();
    load.publish(&brokers, 2, FIRST).await;
    load.replay(&brokers, 0, FIRST).await;
    let of_tenant = |name: &str| format!("felix_tenant_{name}{{tenant=\"{TENANT}\"}}");
    for (node, name) in [
        (2, "received_bytes_total"),
        (0, "sent_bytes_total"),
        (0, "stored_bytes"),
    ] {
        brokers.wait_metric(node, &of_tenant(name), 100_000.0);
    }
    let connections = [0, 1, 2].map(|node| brokers.metric(node, "felix_tenant_connections"));
    assert_eq!(connections, [1.0, 0.0, 1.0]);
    for (node, expected) in [(2, [true, false, false]), (0, [false, true, true])] {
        let usage = usage(&brokers, node).await;
        let row = &usage["streams"][0];
        assert_eq!(row["name"], format!("stream/{TENANT}/default/{FIRST}"));
        let of = |key| row[key].as_u64().unwrap();
        let (bytes_in, bytes_out) = (of("in_bytes_per_s"), of("out_bytes_per_s"));
        let is_large = [
            bytes_in > bytes_out,
            bytes_out > bytes_in,
            of("stored_bytes") > 100_000,
        ];
        assert_eq!(
            (is_large, &row["connections"]),
            (expected, &1.into()),
            "{usage}"
        );
        assert_eq!(usage["tenants"][0]["tenant"], TENANT);
    }
}
