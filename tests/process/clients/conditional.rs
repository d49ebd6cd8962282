//! Idempotent producers, commits, cache versions and watches across restarts and compaction, and with older brokers
//! that know only the original broker-to-broker messages (kinds 1 to 24).

use std::time::Duration;

use felix_uring_server::local_cluster::CACHE;
use serde_json::{Value, json};

use crate::support::brokers::{Brokers, FIRST};
use crate::support::cache_client::CacheClient;
use crate::support::client::{Answers, Client, Stream, blob, call};
use crate::support::follower::{RECORDS, ScriptedFollower};
use crate::support::owner::ScriptedOwner;
use crate::support::replica_set::{client, replicated};

fn batch(sequence: u64, text: &str) -> Value {
    json!({"type": "publish_idempotent", "producer_id": 7, "sequence": sequence, "payloads": [blob(text)]})
}

fn commit(key: &str) -> Value {
    let changes = [json!({"op": "put", "key": key, "value": blob("value")})];
    json!({"type": "commit", "entity_key": "", "event": blob("event"), "changes": changes})
}

fn put_if(condition: Value) -> Value {
    json!({"type": "cache_put_if", "key": "lock", "value": blob("mine"), "condition": condition})
}

async fn restart(brokers: &mut Brokers) -> (Client, Stream) {
    brokers.kill_and_restart(0);
    client(brokers, 0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn producers_state_publishers_and_times_outlive_a_kill() {
    let mut brokers = Brokers::start(1);
    let (_client, mut s) = client(&brokers, 0).await;
    assert_eq!(call(&mut s, FIRST, commit("k")).await["offset"], 0);
    for sequence in 0..70 {
        let answer = call(&mut s, FIRST, batch(sequence, "a")).await;
        assert_eq!(answer["offset"], sequence + 1);
    }
    // Append 3 MB more, so that a restarted broker needs several reads of the log to restore the producer's sequence
    // and the value of key `k`.
    for _ in 0..6 {
        s.must_publish(FIRST, vec![0; 500_000]).await;
    }
    let read = json!({"type": "stream_read", "shard": 0, "from": 0, "end": 71});
    let before = call(&mut s, FIRST, read.clone()).await;
    assert_eq!(before["records"][0]["payload"], blob("event"));
    assert!(before["records"][70]["publisher"].is_string());

    let (_client, mut s) = restart(&mut brokers).await;
    assert_eq!(call(&mut s, FIRST, batch(6, "a")).await["offset"], 7);
    for (request, reason) in [
        (batch(5, "a"), "sequence_expired"),
        (batch(69, "b"), "sequence_reused"),
        (batch(71, "a"), "sequence_gap"),
    ] {
        let answer = call(&mut s, FIRST, request).await.to_string();
        assert!(answer.contains(reason), "{answer}");
    }
    assert_eq!(call(&mut s, FIRST, batch(70, "a")).await["offset"], 77);
    let get = json!({"type": "state_get", "entity_key": "", "key": "k"});
    assert_eq!(call(&mut s, FIRST, get).await["value"], blob("value"));
    assert_eq!(call(&mut s, FIRST, read).await, before);
    let at_micros = &before["records"][40]["timestamp_micros"];
    let search = json!({"type": "offset_for_time", "shard": 0, "at_micros": at_micros});
    assert_eq!(call(&mut s, FIRST, search).await["offset"], 40);
}

async fn watch(brokers: &Brokers, from: u64) -> (Client, Value, Answers) {
    let (client, mut stream) = client(brokers, 0).await;
    let request = json!({"type": "cache_watch", "prefix": "", "from_offset": from});
    let started = call(&mut stream, CACHE, request).await;
    let mut events = Answers::new(client.conn.accept_uni().await.unwrap());
    assert_eq!(events.json().await["type"], "event_stream_hello");
    (client, started, events)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_keeps_versions_and_tells_a_slow_watcher_what_it_missed() {
    let mut brokers = Brokers::start(1);
    let (_client, mut s) = client(&brokers, 0).await;
    let (_watcher, _, mut slow) = watch(&brokers, 0).await;
    assert_eq!(
        call(&mut s, CACHE, put_if(json!("absent"))).await["version"],
        0
    );
    let mut writer = CacheClient::connect(&brokers, 0).await;
    writer.cache = CACHE;
    for _ in 0..120 {
        writer.put("busy", &vec![0; 250_000]).await;
    }
    brokers.wait_metric(0, "felix_cache_compactions_total", 2.0);

    let mut last = None;
    let lagged = loop {
        let event = slow.json().await;
        if event["type"] != "cache_event" {
            break event;
        }
        assert!(std::mem::replace(&mut last, event["offset"].as_u64()) < last);
    };
    assert_eq!(lagged["type"], "cache_watch_lagged");
    let from = lagged["resume_from"].as_u64().unwrap();
    assert!(Some(from) > last);

    let (_client, mut s) = restart(&mut brokers).await;
    let (_watcher, started, mut events) = watch(&brokers, from).await;
    assert_eq!(started["resnapshot"], true);
    let [lock, busy] = [events.json().await, events.json().await];
    assert!(lock["key"] == "lock" && lock["offset"] == 0 && busy["key"] == "busy");
    let renewed = call(&mut s, CACHE, put_if(json!({"version": 0}))).await;
    assert_eq!(renewed["applied"], true);
    assert_eq!(events.json().await["offset"], renewed["version"]);
}

/// Starts node 0 as the leader of the `quorum` stream "copied". Its caught-up follower, node 1, is a scripted peer that
/// plays an older broker.
async fn with_an_old_follower() -> (Brokers, ScriptedFollower) {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        let copied = replicated("copied", 2, "quorum");
        spec.streams.push(copied.led_by(&[0]));
    });
    let mut follower = ScriptedFollower::start(&brokers, 1);
    brokers.start_node(0);
    follower.next_of(RECORDS).await.ok(0).await;
    brokers.wait_metric(0, "felix_replicated_shards_open", 1.0);
    (brokers, follower)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_an_old_follower_would_lose_is_refused_and_the_rest_goes_on() {
    let (brokers, mut follower) = with_an_old_follower().await;
    for request in [batch(0, "a"), commit("k")] {
        let (_client, mut s) = client(&brokers, 0).await;
        let answer = call(&mut s, "copied", request).await.to_string();
        assert!(answer.contains("upgrade every broker"), "{answer}");
    }
    let (_client, mut s) = client(&brokers, 0).await;
    let request = json!({"type": "publish_if", "payloads": [blob("a")], "expected_offset": 0});
    let (answer, ()) = tokio::join!(call(&mut s, "copied", request), async {
        let shipped = follower.next_of(RECORDS).await;
        assert_eq!(shipped.payloads, [b"a"]);
        shipped.ok(1).await;
    });
    assert_eq!(answer["offset"], 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_old_owner_is_never_sent_a_put_without_its_condition() {
    let mut brokers = Brokers::prepare_with(2, |spec| {
        spec.caches = vec![replicated("theirs", 1, "leader").led_by(&[1])];
    });
    let mut owner = ScriptedOwner::start(&brokers, 1);
    brokers.start_node(0);
    let (_client, mut s) = client(&brokers, 0).await;
    let refused = call(&mut s, "theirs", put_if(json!("absent"))).await;
    assert!(
        refused["type"] == "error" && refused["retry"] != "outcome_unknown",
        "{refused}"
    );
    assert!(owner.try_next_cache().is_none());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn under_a_window_publishes_are_answered_in_their_order() {
    let (brokers, mut follower) = with_an_old_follower().await;
    let (_client, mut s) = client(&brokers, 0).await;
    let slow = s.start_publish("copied", &["a"]).await;
    let quick = s.start_publish(FIRST, &["b"]).await;
    let shipped = follower.next_of(RECORDS).await;
    brokers.wait_metric(0, "felix_publishes_acked_total", 1.0);
    let early = tokio::time::timeout(Duration::from_millis(100), s.answers.next()).await;
    assert!(early.is_err(), "{early:?}");
    shipped.ok(1).await;
    let answers = [s.answers.ack().await, s.answers.ack().await];
    assert_eq!(answers.map(|it| it.request_id), [slow, quick]);
}
