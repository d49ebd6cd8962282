//! Each tenant may use only a share of a broker's memory and queues, which leaves room for other tenants.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use felix_uring::wire::client::PublishOutcome;
use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::{CACHE, ShardedSpec, TENANT};
use serde_json::{Value, json};

use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Answers, Client, Stream, json_request, subscribe_frame};
use crate::support::owner::ScriptedOwner;
use crate::support::{PATIENCE, within};

const OTHER: &str = "t2";
const MIB: usize = 1 << 20;

/// Two brokers; the first leads `FIRST` and `CACHE`. The tenant `OTHER` gets the same streams, caches and assignments.
fn prepare(flags: &[&str]) -> Brokers {
    let brokers = Brokers::prepare_with(2, |spec| {
        spec.caches = vec![ShardedSpec::new(CACHE, 1).led_by(&[0])];
        // A debug build on a busy host is silent for seconds while it encodes a large value.
        spec.extra_args.push("--peer-idle-timeout-ms=120000".into());
        spec.extra_args
            .extend(flags.iter().map(|it| it.to_string()));
    });
    brokers.edit_catalog(|catalog| {
        for (list, field) in [
            ("tenant", "id"),
            ("stream", "tenant"),
            ("cache", "tenant"),
            ("assignment", "tenant"),
        ] {
            let list = catalog[list].as_array_mut().unwrap();
            for mut entry in list.clone() {
                entry[field] = OTHER.into();
                list.push(entry);
            }
        }
    });
    brokers
}

fn start(flags: &[&str]) -> Brokers {
    let mut brokers = prepare(flags);
    brokers.cluster.node_mut(1).start().unwrap();
    brokers.start_node(0);
    brokers.cluster.node_mut(1).wait_ready().unwrap();
    brokers
}

/// A QUIC stream that is authenticated for one tenant.
struct Session {
    stream: Stream,
    tenant: &'static str,
}

impl Session {
    async fn open(brokers: &Brokers, client: &Client, tenant: &'static str) -> Self {
        let token = brokers.token_of(|it| {
            it.tenant = tenant.into();
            let actions = [
                "stream.publish",
                "stream.subscribe",
                "cache.read",
                "cache.write",
            ];
            it.perms = actions.map(|action| format!("{action}:*")).to_vec();
        });
        let stream = client.stream_of(tenant, &token).await.unwrap();
        Self { stream, tenant }
    }

    fn frame(&self, name: &str, mut request: Value) -> Vec<u8> {
        request["request_id"] = 1.into();
        let mut frame = json_request(name, request);
        // Both tenants' names have the same length, so the name can be replaced in the encoded frame.
        let field = format!(r#""tenant_id":"{TENANT}""#);
        let at = frame
            .windows(field.len())
            .rposition(|it| it == field.as_bytes())
            .unwrap();
        frame[at..at + field.len()].copy_from_slice(field.replace(TENANT, self.tenant).as_bytes());
        frame
    }

    async fn send(&mut self, name: &str, request: Value) {
        self.stream.send(self.frame(name, request)).await;
    }

    async fn ask(&mut self, name: &str, request: Value) -> Value {
        self.send(name, request).await;
        let body = within(PATIENCE, "an answer", self.stream.answers.undecoded()).await;
        serde_json::from_slice(&body).unwrap()
    }

    async fn must(&mut self, name: &str, request: Value) -> Value {
        let answer = self.ask(name, request).await;
        assert!(answer.get("message").is_none(), "{answer}");
        answer
    }
}

fn text_of(bytes: usize) -> String {
    BASE64_STANDARD.encode(vec![7; bytes])
}

fn publish(payload: &str) -> Value {
    json!({"type": "publish", "payload": payload, "ack": "per_message"})
}

/// Waits until neither broker sends any more bytes to clients.
async fn until_still(brokers: &Brokers) {
    let sent = || [0, 1].map(|node| brokers.metric(node, "felix_client_sent_bytes_total"));
    let mut before = [-1.0; 2];
    while std::mem::replace(&mut before, sent()) != before {
        tokio::time::sleep(Duration::from_millis(700)).await;
    }
}

/// Leaves 64 answers of 2 MiB unread, and checks that memory stays bounded and that another tenant is still served.
async fn unread_answers_are_bounded(node: usize, name: &str, request: impl Fn(usize) -> Value) {
    let brokers = start(&["--client-queued-bytes=16MiB"]);
    let (value, leader) = (text_of(2 * MIB), Client::connect(&brokers, 0).await);
    for tenant in [TENANT, OTHER] {
        let mut writer = Session::open(&brokers, &leader, tenant).await;
        let changes = json!([{"op": "put", "key": "k", "value": value}]);
        writer
            .must(
                CACHE,
                json!({"type": "cache_put", "key": "k", "value": value}),
            )
            .await;
        writer.must(FIRST, publish(&value)).await;
        writer
            .must(
                FIRST,
                json!({"type": "commit", "entity_key": "", "event": "", "changes": changes}),
            )
            .await;
    }
    let before = [0, 1].map(|node| brokers.memory_mib(node, "VmRSS"));
    let (client, mut sessions) = (Client::connect(&brokers, node).await, Vec::new());
    for _ in 0..8 {
        sessions.push(Session::open(&brokers, &client, TENANT).await);
    }
    for (index, session) in sessions.iter_mut().enumerate() {
        let frames = (0..8).flat_map(|n| session.frame(name, request(8 * index + n)));
        let frames: Vec<u8> = frames.collect();
        session.stream.send(frames).await;
    }
    until_still(&brokers).await;
    for node in [0, 1] {
        let grown = brokers
            .memory_mib(node, "VmRSS")
            .saturating_sub(before[node]);
        assert!(grown < 80, "broker {node} grew by {grown} MiB");
    }
    let other = Client::connect(&brokers, node).await;
    let answer = Session::open(&brokers, &other, OTHER)
        .await
        .must(name, request(0))
        .await;
    assert!([&answer["value"], &answer["records"][0]["payload"]].contains(&&json!(value)));
    // Once the client reads, every request is answered whole.
    let mut readers = tokio::task::JoinSet::new();
    for mut session in sessions {
        readers.spawn(async move {
            for _ in 0..8 {
                let body = session.stream.answers.undecoded().await;
                assert!(body.len() > 2 * MIB, "{body:?}");
            }
        });
    }
    tokio::time::timeout(PATIENCE, readers.join_all())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_values_are_bounded() {
    unread_answers_are_bounded(0, CACHE, |_| json!({"type": "cache_get", "key": "k"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_forwarded_values_are_bounded_at_both_brokers() {
    unread_answers_are_bounded(1, CACHE, |_| json!({"type": "cache_get", "key": "k"})).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_pages_state_and_polls_are_bounded() {
    let request = |n| match n % 3 {
        0 => json!({"type": "stream_read", "shard": 0, "from": 0, "max_bytes": 1}),
        1 => json!({"type": "state_get", "entity_key": "", "key": "k"}),
        _ => json!({"type": "group_poll", "shard": 0, "group": format!("g{n}"), "max_records": 1}),
    };
    unread_answers_are_bounded(0, FIRST, request).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unread_answer_that_exceeds_a_share_leaves_room_to_another_tenant() {
    // Unread answers may use half of `--client-queued-bytes`, 8 MiB. This test leaves two answers of 13 MB unread: the
    // client's flow-control window takes 16 MiB of them, so over 8 MiB stays queued at the broker.
    let brokers = start(&["--client-queued-bytes=16MiB"]);
    let get = json!({"type": "cache_get", "key": "k"});
    let put = |bytes| json!({"type": "cache_put", "key": "k", "value": text_of(bytes)});
    let client = Client::connect(&brokers, 0).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    session.must(CACHE, put(10_000_000)).await;
    let gets = session.frame(CACHE, get.clone()).repeat(2);
    session.stream.send(gets).await;
    let all_written = async {
        while brokers.metric(0, "felix_client_sent_bytes_total") < 26e6 {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };
    within(PATIENCE, "both answers", all_written).await;
    let other = Client::connect(&brokers, 0).await;
    let mut other = Session::open(&brokers, &other, OTHER).await;
    other.must(CACHE, put(100_000)).await;
    assert!(other.must(CACHE, get).await["value"] == text_of(100_000));
}

#[tokio::test]
async fn a_delete_answers_with_a_large_value_and_is_applied_once() {
    let (brokers, value) = (start(&[]), text_of(100_000));
    for node in [0, 1] {
        let client = Client::connect(&brokers, node).await;
        let mut session = Session::open(&brokers, &client, TENANT).await;
        session
            .must(
                CACHE,
                json!({"type": "cache_put", "key": "k", "value": value}),
            )
            .await;
        for expected in [json!(value), Value::Null] {
            let answer = session
                .must(CACHE, json!({"type": "cache_delete", "key": "k"}))
                .await;
            assert!(answer["value"] == expected);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_watches_of_a_large_value_are_bounded() {
    let brokers = start(&["--client-queued-bytes=16MiB"]);
    let client = Client::connect(&brokers, 0).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    session
        .must(
            CACHE,
            json!({"type": "cache_put", "key": "k", "value": text_of(2 * MIB)}),
        )
        .await;
    let before = brokers.memory_mib(0, "VmRSS");
    for _ in 0..40 {
        session
            .must(
                CACHE,
                json!({"type": "cache_watch", "key": "k", "retained": true}),
            )
            .await;
    }
    until_still(&brokers).await;
    let grown = brokers.memory_mib(0, "VmRSS").saturating_sub(before);
    assert!(grown < 64, "the broker grew by {grown} MiB");
    let mut readers = tokio::task::JoinSet::new();
    for _ in 0..40 {
        let mut events = Answers::new(client.conn.accept_uni().await.unwrap());
        readers.spawn(async move {
            events.next().await.expect("the hello");
            assert!(events.undecoded().await.len() > 2 * MIB);
        });
    }
    tokio::time::timeout(PATIENCE, readers.join_all())
        .await
        .unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn prefix_watches_of_a_large_cache_are_served_by_one_scan_after_another() {
    let brokers = start(&[]);
    let client = Client::connect(&brokers, 0).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    // A cache of more than 8,192 keys is scanned in slices.
    for first in (0..9_000).step_by(1000) {
        let put = |n| {
            session.frame(
                CACHE,
                json!({"type": "cache_put", "key": format!("key-{n:06}"), "value": "eA=="}),
            )
        };
        let puts: Vec<u8> = (first..first + 1000).flat_map(put).collect();
        session.stream.send(puts).await;
        for _ in 0..1000 {
            session.stream.answers.answer().await;
        }
    }
    let long = json!({"type": "cache_put", "key": "z".repeat(60), "value": "eA=="});
    session.must(CACHE, long).await;
    // Prefixes that contain each other cannot share a scan.
    let watch = |n: usize| {
        session.frame(
            CACHE,
            json!({"type": "cache_watch", "prefix": "z".repeat(n + 1), "retained": true}),
        )
    };
    let watches: Vec<u8> = (0..3).flat_map(watch).collect();
    session.stream.send(watches).await;
    for _ in 0..3 {
        assert_eq!(session.stream.answers.json().await["retained_count"], 1);
    }
}

#[tokio::test]
async fn a_watchers_backlog_of_tiny_changes_is_sent_in_steps() {
    const KEYS: usize = 8192;
    let brokers = start(&[]);
    let client = Client::connect(&brokers, 0).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    let put = |n| json!({"type": "cache_put", "key": format!("k{n}"), "value": "eA=="});
    let puts = (0..KEYS).flat_map(|n| session.frame(CACHE, put(n)));
    let puts: Vec<u8> = puts.collect();
    session.stream.send(puts).await;
    for _ in 0..KEYS {
        session.stream.answers.answer().await;
    }
    // The metric counts the events of one step as one frame.
    let steps = || brokers.metric(0, "felix_client_frames_sent_total");
    for watch in [
        json!({"type": "cache_watch", "prefix": "k", "retained": true}),
        json!({"type": "cache_watch", "prefix": "k", "from_offset": 0}),
    ] {
        let before = steps();
        session.must(CACHE, watch).await;
        let mut events = Answers::new(client.conn.accept_uni().await.unwrap());
        events.next().await.expect("the hello");
        let mut keys = std::collections::BTreeSet::new();
        for _ in 0..KEYS {
            assert!(keys.insert(events.json().await["key"].to_string()));
        }
        let steps = steps() - before;
        assert!(steps >= 5.0, "{steps} frames");
    }
}

#[tokio::test]
async fn a_tenant_leaves_group_slots_to_another() {
    let brokers = start(&[]);
    let client = Client::connect(&brokers, 0).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    let mut publisher = client.stream(&brokers.token()).await;
    publisher.must_publish(FIRST, b"job").await;
    // A group without a claim would make room for the next.
    let claim = |n| {
        json!({
            "type": "group_poll", "shard": 0, "group": format!("g{n}"),
            "max_records": 1, "wait_ms": 0, "visibility_ms": 3_600_000,
        })
    };
    for n in 0..3072 {
        session.must(FIRST, claim(n)).await;
    }
    let refusal = session.ask(FIRST, claim(3072)).await;
    assert_eq!(refusal["code"], "overloaded");
    assert!(
        refusal.to_string().contains("4096 active consumer groups"),
        "{refusal}"
    );
    let other = Client::connect(&brokers, 0).await;
    Session::open(&brokers, &other, OTHER)
        .await
        .must(FIRST, claim(0))
        .await;
}

#[tokio::test]
async fn a_tenant_leaves_subscriptions_to_another() {
    let brokers = start(&["--max-subscriptions=8"]);
    let (client, token) = (Client::connect(&brokers, 0).await, brokers.token());
    let mut held = Vec::new();
    for _ in 0..6 {
        held.push(client.subscribe(&token, FIRST, StartAt::Latest).await);
    }
    let mut stream = client.stream(&token).await;
    stream.send(subscribe_frame(FIRST, StartAt::Latest)).await;
    let refusal = stream.answers.json().await;
    assert!(
        refusal.to_string().contains("max-subscriptions"),
        "{refusal}"
    );
    let other = Client::connect(&brokers, 0).await;
    Session::open(&brokers, &other, OTHER)
        .await
        .must(FIRST, json!({"type": "subscribe"}))
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_leaves_places_on_a_link_to_another() {
    let mut brokers = prepare(&["--peer-in-flight=8"]);
    brokers.start_node(1);
    let mut owner = ScriptedOwner::start(&brokers, 0);
    let client = Client::connect(&brokers, 1).await;
    let mut session = Session::open(&brokers, &client, TENANT).await;
    let mut unanswered = Vec::new();
    for _ in 0..6 {
        session.send(FIRST, publish("eA==")).await;
        unanswered.push(owner.next().await);
    }
    let mut seventh = Session::open(&brokers, &client, TENANT).await;
    let refusal = seventh.ask(FIRST, publish("eA==")).await;
    assert!(refusal.to_string().contains("peer-in-flight"), "{refusal}");
    let other = Client::connect(&brokers, 1).await;
    let mut other = Session::open(&brokers, &other, OTHER).await;
    other.send(FIRST, publish("eA==")).await;
    owner.next().await.stored_at(0).await;
    assert_eq!(other.stream.answers.json().await["type"], "publish_ok");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tenant_leaves_room_in_the_append_queue_to_another() {
    // Each record waits a second in the append queue. Two records fit the queue, but exceed one tenant's share of it.
    let flags = [
        "--max-queued-bytes=1MiB",
        "--commit-max-bytes=512KiB",
        "--commits-in-flight=1",
        "--commit-max-delay-us=1000000",
        // A repeated forward could find the queue empty each time, and so hide the refusal.
        "--forward-attempts=1",
    ];
    let payload = text_of(400_000);
    for node in [0, 1] {
        // New brokers, because slow commits shrink the window of writes, which then wait and are not refused.
        let brokers = start(&flags);
        let (client, other) = (
            Client::connect(&brokers, node).await,
            Client::connect(&brokers, node).await,
        );
        let mut other = Session::open(&brokers, &other, OTHER).await;
        let mut publishers = tokio::task::JoinSet::new();
        for _ in 0..2 {
            let (mut session, request) = (
                Session::open(&brokers, &client, TENANT).await,
                publish(&payload),
            );
            publishers.spawn(async move {
                let is_refused = |answer: Value| answer.to_string().contains("max-queued-bytes");
                while !is_refused(session.ask(FIRST, request.clone()).await) {}
            });
        }
        let refused = within(PATIENCE, "a refusal", publishers.join_next()).await;
        refused.unwrap().unwrap();
        other.must(FIRST, publish(&payload)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_writes_wait_outside_the_append_queue_that_tenants_share() {
    // The tenant's share of the queue holds seven of these records, and the broker reads ten at once.
    let brokers = start(&[
        "--max-queued-bytes=1MiB",
        "--commit-max-bytes=64KiB",
        "--commits-in-flight=1",
    ]);
    let client = Client::connect(&brokers, 0).await;
    let mut publisher = client.stream(&brokers.token()).await;
    for _ in 0..100 {
        publisher.start_publish(FIRST, &[[7; 100_000]]).await;
    }
    for _ in 0..100 {
        let outcome = publisher.answers.ack().await.outcome;
        assert!(
            matches!(outcome, PublishOutcome::Accepted { .. }),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn a_busy_tenant_is_paced_beside_a_light_one_and_loses_nothing() {
    for (node, percent, is_paced) in [(0, 15, true), (1, 15, true), (0, 100, false)] {
        let brokers = start(&[&format!("--busy-tenant-percent={percent}")]);
        let clients = [
            Client::connect(&brokers, node).await,
            Client::connect(&brokers, node).await,
        ];
        let mut busy = Session::open(&brokers, &clients[0], TENANT).await;
        let mut light = Session::open(&brokers, &clients[1], OTHER).await;
        let add = json!({"type": "counter_add", "key": "k", "delta": 1});
        let has_paused = || brokers.metric(node, "felix_pacing_pauses_total") > 0.0;
        let flood = async {
            let mut sent = 0;
            while sent < 2000 || is_paced && !has_paused() {
                busy.stream
                    .send(busy.frame(CACHE, add.clone()).repeat(1000))
                    .await;
                for _ in 0..1000 {
                    busy.stream.answers.undecoded().await;
                }
                sent += 1000;
            }
            assert_eq!(busy.must(CACHE, add.clone()).await["value"], sent + 1);
            if node == 0 {
                // Writes queued behind a conditional put keep their order when the broker pauses the busy tenant.
                let lock = json!({"type": "cache_put_if", "key": "l", "value": "eA==", "condition": "absent"});
                let unlock = json!({"type": "cache_delete", "key": "l"});
                let pair = [lock, unlock].map(|it| busy.frame(CACHE, it)).concat();
                busy.stream.send(pair.repeat(200)).await;
                let mut taken = 0;
                for _ in 0..400 {
                    taken += u32::from(busy.stream.answers.json().await["applied"] == true);
                }
                assert_eq!(taken, 200);
            }
        };
        let trickle = async {
            loop {
                light.must(FIRST, publish("eA==")).await;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::select! {
            () = within(PATIENCE, "a pause and all answers", flood) => {}
            () = trickle => {}
        }
        assert_eq!(has_paused(), is_paced);
    }
}
