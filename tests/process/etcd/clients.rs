//! What a broker tells clients when it is *cut off* (reaches neither etcd nor peers) or stops, or a cache has moved.

use std::time::Duration;

use felix_uring::wire::client::RetryClass;
use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::{ClusterSpec, NAMESPACE, TENANT};
use serde_json::{Value, json};

use super::harness::{fails_over, sleep_s, start};
use crate::manage::Operator;
use crate::support::brokers::Brokers;
use crate::support::client::{Answers, Client, auth, json_request, refusal};
use crate::support::replica_set::replicated;
use crate::support::{PATIENCE, eventually, within};

const NAME: &str = "s0";

fn with_cache(spec: &mut ClusterSpec) {
    spec.caches = vec![replicated(NAME, 3, "quorum").led_by(&[0])];
}

/// Lets a broker notice silent peers within seconds.
fn watchful(spec: &mut ClusterSpec) {
    spec.extra_args.push("--suspect-after-ms=3000".into());
}

fn readiness(brokers: &Brokers) -> (u16, String) {
    let admin = brokers.cluster.node(0).admin_addr();
    let answer = felix_uring_server::admin::get(admin, "/ready", PATIENCE).unwrap();
    (answer.status, answer.body)
}

fn pause_peers(brokers: &mut Brokers) {
    (1..3).for_each(|node| brokers.cluster.node_mut(node).sigstop().unwrap());
}

fn wait_isolated(brokers: &Brokers) {
    eventually("not ready", || readiness(brokers).1.contains("cut off"));
    assert_eq!(readiness(brokers).0, 503);
    // Each core may need a second longer than `/ready` to notice that the broker is cut off.
    sleep_s(2);
}

async fn ask(client: &Client, token: &str, request: Value) -> Value {
    let mut stream = client.stream(token).await;
    stream.send(json_request(NAME, request)).await;
    stream.answers.json().await
}

fn put(key: &str, value: &str) -> Value {
    json!({"type": "cache_put", "key": key, "value": value, "request_id": 1})
}

/// Starts a watch. Returns the answer, and the event stream after its first message.
async fn watch(client: &Client, token: &str, from: Option<u64>) -> (Value, Answers) {
    let request = json!({"type": "cache_watch", "key": "k", "from_offset": from});
    let started = ask(client, token, request).await;
    assert_eq!(started["type"], "cache_watch_started", "{started}");
    let events = within(PATIENCE, "an event stream", client.conn.accept_uni()).await;
    let mut events = Answers::new(events.unwrap());
    events.answer().await;
    (started, events)
}

async fn put_until_stored(client: &Client, token: &str, key: &str, value: &str) {
    let stored = async {
        while ask(client, token, put(key, value)).await["type"] != "cache_ok" {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    within(PATIENCE, "a put", stored).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_without_etcd_and_peers_sends_its_clients_away_until_the_peers_return() {
    let mut brokers = start(3, |spec| {
        with_cache(spec);
        watchful(spec);
    });
    let (mut client, token) = (Client::connect(&brokers, 0).await, brokers.token());
    put_until_stored(&client, &token, "k", "").await;
    let (started, mut changes) = watch(&client, &token, None).await;
    let _events = client.subscribe(&token, NAME, StartAt::Latest).await;
    brokers.etcd_mut().members[0].kill();
    brokers.wait_trouble(0, "does not answer");
    sleep_s(4);
    assert_eq!(readiness(&brokers).0, 200, "without etcd alone");
    client.stream(&token).await.must_publish(NAME, "a").await;

    pause_peers(&mut brokers);
    wait_isolated(&brokers);
    let closed = within(PATIENCE, "the close", client.conn.closed()).await;
    assert!(closed.to_string().contains("cut off"), "{closed}");
    let end = changes.json().await;
    assert_eq!(end["type"], "shard_moved");
    assert_eq!(end["resume_from"], started["resume_offset"]);
    client.redial().await;
    let answer = ask(&client, &token, json!({"type": "subscribe"})).await;
    assert_eq!(answer["type"], "not_leader", "{answer}");
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.open().await;
    stream.send(auth(TENANT, &token)).await;
    assert_eq!(stream.answers.json().await["code"], "draining");

    (1..3).for_each(|node| brokers.cluster.node_mut(node).sigcont().unwrap());
    eventually("ready", || readiness(&brokers).0 == 200);
    sleep_s(2);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    stream.publish_until_taken(NAME).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_isolated_broker_serves_its_unreplicated_shards() {
    let mut brokers = start(3, |spec| {
        with_cache(spec);
        watchful(spec);
        spec.streams
            .push(replicated("alone", 1, "leader").led_by(&[0]));
    });
    let (client, token) = (Client::connect(&brokers, 0).await, brokers.token());
    client.stream(&token).await.must_publish("alone", "a").await;
    brokers.etcd_mut().members[0].kill();
    pause_peers(&mut brokers);
    wait_isolated(&brokers);
    within(PATIENCE, "the close", client.conn.closed()).await;
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&token).await;
    let said = refusal(stream.publish(NAME, "b").await);
    assert_eq!(said, ("draining".into(), RetryClass::Retry));
    assert_eq!(ask(&client, &token, put("k", "")).await["code"], "draining");
    for request in [
        json!({"type": "subscribe"}),
        json!({"type": "stream_read", "shard": 0, "from": 0, "request_id": 1}),
        json!({"type": "group_poll", "shard": 0, "group": "g", "max_records": 1, "request_id": 1}),
    ] {
        let answer = ask(&client, &token, request).await;
        assert_eq!(answer["type"], "not_leader", "{answer}");
        assert_ne!(answer["node_id"], "node-1");
    }
    sleep_s(2);
    assert_eq!(stream.must_publish("alone", "b").await, 1);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_that_has_etcd_keeps_its_clients_without_peers() {
    let mut brokers = start(3, fails_over);
    let client = Client::connect(&brokers, 0).await;
    client.stream(&brokers.token()).await;
    pause_peers(&mut brokers);
    sleep_s(6);
    assert_eq!(readiness(&brokers).0, 200);
    client.stream(&brokers.token()).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopping_broker_stays_to_tell_clients_that_its_shards_have_moved() {
    let mut brokers = start(3, with_cache);
    let token = brokers.token();
    let entered = Client::connect(&brokers, 0).await;
    let routed = Client::connect(&brokers, 0).await;
    let owners = json!({"type": "shard_owners", "name": NAME, "kind": "cache", "request_id": 1});
    ask(&entered, &token, owners).await;
    put_until_stored(&routed, &token, "k", "").await;
    let operator = Operator::of(&brokers);
    operator.change("drain node-1");
    put_until_stored(&routed, &token, "k", "").await;

    brokers.cluster.node_mut(0).signal(libc::SIGTERM).unwrap();
    let stopping = async {
        loop {
            let answer = ask(&routed, &token, put("k", "")).await;
            if answer["type"] != "cache_ok" {
                break answer;
            }
        }
    };
    let answer = within(PATIENCE, "a refusal", stopping).await;
    assert_eq!(answer["code"], "draining", "{answer}");
    let answer = ask(&entered, &token, put("k", "")).await;
    assert_eq!(answer["detail"]["reason"], "moving", "{answer}");
    let answer = ask(&entered, &token, put("k", "")).await;
    assert_eq!(answer["type"], "cache_ok", "{answer}");
    let answer = ask(&routed, &token, json!({"type": "subscribe"})).await;
    assert_eq!(answer["type"], "not_leader", "{answer}");
    within(PATIENCE, "the close", routed.conn.closed()).await;
    eventually("the end", || brokers.log(0).contains("stopped in order"));
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_follows_a_move_past_a_compaction_is_told_that_it_lags() {
    let brokers = start(3, with_cache);
    let (plain, token) = (Client::connect(&brokers, 1).await, brokers.token());
    put_until_stored(&plain, &token, "k", "").await;
    let shard = format!("cache/{TENANT}/{NAMESPACE}/{NAME}/0");
    Operator::of(&brokers).change(&format!("move {shard} --leader node-2"));
    let compacted = async {
        loop {
            for _ in 0..10 {
                put_until_stored(&plain, &token, "other", &"x".repeat(80_000)).await;
            }
            let probe = Client::connect(&brokers, 1).await;
            if watch(&probe, &token, Some(1)).await.0["resnapshot"] == true {
                return;
            }
        }
    };
    within(PATIENCE, "a compaction", compacted).await;

    // The broker assumes that a client that opens 40 QUIC streams is `felix_client::ClusterClient`, which ignores
    // `resnapshot` (discard your state). So its first watch from a compacted offset gets `cache_watch_lagged`.
    let client = Client::connect(&brokers, 1).await;
    for _ in 0..40 {
        client.stream(&token).await;
    }
    let (_, mut events) = watch(&client, &token, Some(1)).await;
    let lagged = json!({"type": "cache_watch_lagged", "resume_from": 0});
    assert_eq!(events.json().await, lagged);
    for from in [0, 1] {
        let (started, mut events) = watch(&client, &token, Some(from)).await;
        assert_eq!(started["resnapshot"], true);
        assert_eq!(events.json().await["key"], "k");
    }
}
