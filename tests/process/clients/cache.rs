//! Caches and counters of real brokers: at the owner, through another broker, over restarts.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring::ids::CorrelationId;
use felix_uring::wire::client::messages::CounterAdd;
use felix_uring::wire::client::{Answer, RetryClass, encode_message};
use felix_uring::wire::internal::{CacheOp, CacheOpKind, Credential, ErrorCode, Message, Text};
use felix_uring_server::local_cluster::{NAMESPACE, ShardedSpec, TENANT};

use crate::support::brokers::Brokers;
use crate::support::cache_client::{CACHE, CacheClient, Refused};
use crate::support::dialler::{PeerClient, PeerStream, shard};
use crate::support::owner::ScriptedOwner;
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually};

/// A cache of eight shards, spread over both nodes and both of their cores.
const WIDE: &str = "wide";

fn start(cores: usize) -> Brokers {
    Brokers::start_with(2, |spec| {
        spec.cores_per_node = cores;
        spec.caches = caches();
    })
}

fn caches() -> Vec<ShardedSpec> {
    vec![
        // One shard, led by node 0: node 1 forwards everything.
        ShardedSpec::new(CACHE, 1).led_by(&[0]),
        ShardedSpec::new(WIDE, 8).led_by(&[0, 1, 0, 1, 0, 1, 0, 1]),
    ]
}

fn token_with(brokers: &Brokers, perms: &[&str]) -> String {
    brokers.token_of(|claims| claims.perms = perms.iter().map(|perm| perm.to_string()).collect())
}

fn refused(code: &str, class: RetryClass) -> Refused {
    (code.to_string(), class)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_and_every_other_broker_answer_alike() {
    let brokers = start(1);
    for node in [0, 1] {
        let mut client = CacheClient::connect(&brokers, node).await;
        assert_eq!(client.get("k").await, None);
        assert_eq!(client.delete("k").await, None);
        client.put("k", b"one").await;
        assert_eq!(client.get("k").await.as_deref(), Some(&b"one"[..]));
        // A value that was put through one broker can be read through the other.
        let mut other = CacheClient::connect(&brokers, 1 - node).await;
        assert_eq!(other.get("k").await.as_deref(), Some(&b"one"[..]));
        other.put("k", b"").await;
        assert_eq!(
            client.get("k").await.as_deref(),
            Some(&b""[..]),
            "not a miss"
        );
        assert_eq!(client.delete("k").await.as_deref(), Some(&b""[..]));
        assert_eq!(other.get("k").await, None);
        // The empty key is a valid key.
        client.put("", b"empty key").await;
        assert_eq!(other.delete("").await.as_deref(), Some(&b"empty key"[..]));

        let counter = format!("c{node}");
        assert_eq!(client.sum(&counter).await, None);
        assert_eq!(client.add(&counter, 5).await, 5);
        assert_eq!(other.add(&counter, -5).await, 0);
        assert_eq!(client.sum(&counter).await, Some(0), "zero is not never");
        assert_eq!(client.get(&counter).await, None, "a counter is no value");
    }
    let (forwarded, served) = (
        brokers.metric(1, "felix_forwards_acked_total"),
        brokers.metric(0, "felix_peer_requests_total"),
    );
    assert!(
        forwarded >= 10.0 && served >= forwarded,
        "{forwarded} {served}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn refusals_say_what_happened_and_cost_nothing_else() {
    let brokers = start(1);
    let long = "x".repeat(1024);
    let mut owner = CacheClient::connect(&brokers, 0).await;
    owner.put(&long, b"long").await;
    assert_eq!(owner.get(&long).await.as_deref(), Some(&b"long"[..]));
    let mut other = CacheClient::connect(&brokers, 1).await;
    let too_long = refused("not_leader", RetryClass::Redirect);
    assert_eq!(
        other.put_for(&long, b"v", None).await,
        Err(too_long.clone())
    );
    assert_eq!(other.try_get(&long).await, Err(too_long), "never a miss");
    for client in [&mut owner, &mut other] {
        let invalid = Err(refused("invalid_request", RetryClass::Fatal));
        assert_eq!(client.put_for("zero", b"v", Some(0)).await, invalid);
        assert_eq!(client.get("zero").await, None);
    }
    // An add that overflows the counter writes nothing, and does not close the link between the brokers.
    assert_eq!(owner.add("full", i64::MAX).await, i64::MAX);
    for client in [&mut owner, &mut other] {
        let invalid = Err(refused("invalid_request", RetryClass::Fatal));
        assert_eq!(client.try_add("full", 1).await, invalid);
        assert_eq!(client.sum("full").await, Some(i64::MAX));
        assert_eq!(client.add("full", 0).await, i64::MAX);
    }
    let links = "felix_connections_opened_total{role=\"peer_dialler\"}";
    assert_eq!(brokers.metric(1, links), 1.0);

    let forbidden = || Err(refused("forbidden", RetryClass::Fatal));
    for node in [0, 1] {
        let token = token_with(&brokers, &["cache.read:cache:t1/*"]);
        let mut reader = CacheClient::connect_with(&brokers, node, &token).await;
        assert_eq!(reader.put_for("k", b"v", None).await, forbidden());
        assert_eq!(
            reader.try_add("k", 1).await.map(Some),
            forbidden().map(|()| None)
        );
        assert_eq!(reader.try_delete("k").await, forbidden().map(|()| None));
        assert_eq!(reader.get("k").await, None);
        let token = token_with(&brokers, &["cache.write:cache:t1/*"]);
        let mut writer = CacheClient::connect_with(&brokers, node, &token).await;
        assert_eq!(writer.try_get("k").await, forbidden().map(|()| None));
        writer.cache = "no-such-cache";
        let missing = Err(refused("not_found", RetryClass::RetryAfter));
        assert_eq!(writer.put_for("k", b"v", None).await, missing);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_time_to_live_holds_from_every_broker_and_over_a_restart() {
    let mut brokers = start(1);
    let mut other = CacheClient::connect(&brokers, 1).await;
    other
        .put_for("short", b"v", Some(500))
        .await
        .expect("a put");
    other
        .put_for("max", b"m", Some(u64::MAX))
        .await
        .expect("a put");
    other
        .put_for("cleared", b"1", Some(500))
        .await
        .expect("a put");
    other.put("cleared", b"2").await;

    tokio::time::sleep(Duration::from_millis(600)).await;
    let mut owner = CacheClient::connect(&brokers, 0).await;
    for client in [&mut owner, &mut other] {
        assert_eq!(client.get("short").await, None);
        assert_eq!(client.delete("short").await, None, "expired is not there");
        assert_eq!(client.get("max").await.as_deref(), Some(&b"m"[..]));
        assert_eq!(client.get("cleared").await.as_deref(), Some(&b"2"[..]));
    }
    brokers.kill_and_restart(0);
    let mut owner = CacheClient::connect(&brokers, 0).await;
    assert_eq!(owner.get("short").await, None);
    assert_eq!(owner.get("max").await.as_deref(), Some(&b"m"[..]));
    // Within seconds, the broker writes a delete record for the expired key and drops the key from memory.
    eventually("the expired key is dropped", || {
        brokers.metric(0, "felix_cache_keys") <= 2.0
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answered_write_survives_a_kill_of_the_owner() {
    let mut brokers = start(2);
    let mut clients = [
        CacheClient::connect(&brokers, 0).await,
        CacheClient::connect(&brokers, 1).await,
    ];
    let key = |n: usize| format!("key-{n}");
    for (at, client) in clients.iter_mut().enumerate() {
        client.cache = WIDE;
        // Pipeline the puts. Their answers may arrive in any order.
        let mut waiting = BTreeSet::new();
        for n in (at * 100)..(at * 100 + 60) {
            waiting.insert(client.start_put(&key(n), key(n).as_bytes(), None).await);
        }
        while !waiting.is_empty() {
            match client.answer().await {
                Answer::CacheOk(ok) => assert!(waiting.remove(&ok.request_id)),
                other => panic!("not stored: {other:?}"),
            }
        }
        for n in (at * 100)..(at * 100 + 20) {
            assert_eq!(client.add(&key(n), n as i64 - 50).await, n as i64 - 50);
            assert_eq!(client.delete(&key(n)).await, Some(key(n).into_bytes()));
        }
    }
    drop(clients);
    for node in [0, 1] {
        brokers.kill_and_restart(node);
    }
    for node in [1, 0] {
        let mut client = CacheClient::connect(&brokers, node).await;
        client.cache = WIDE;
        for n in (0..60).chain(100..160) {
            let is_deleted = n % 100 < 20;
            let expected = (!is_deleted).then(|| key(n).into_bytes());
            // Retry, since the forwarding broker may still be waiting to reconnect to the restarted one.
            let got = loop {
                match client.try_get(&key(n)).await {
                    Ok(got) => break got,
                    Err((code, RetryClass::Retry)) if code == "shard_unavailable" => {
                        tokio::time::sleep(Duration::from_millis(100)).await;
                    }
                    Err(refused) => panic!("{refused:?}"),
                }
            };
            assert_eq!(got, expected, "{n} through node {node}");
            let sum = is_deleted.then_some(n as i64 - 50);
            assert_eq!(client.sum(&key(n)).await, sum, "{n} through node {node}");
        }
    }
    let mut client = CacheClient::connect(&brokers, 0).await;
    client.cache = WIDE;
    assert_eq!(client.add(&key(0), 1).await, -49, "a sum goes on");
    assert!(brokers.metric(0, "felix_lane_messages_sent_total") > 0.0);
    assert!(brokers.metric(0, "felix_cache_loads_total") >= 1.0);
}

fn cache_op(op: CacheOpKind, key: &str, value: &[u8], token: Option<&str>) -> Message {
    Message::CacheOp(CacheOp {
        correlation: CorrelationId(7),
        shard: shard(CACHE, 1),
        op,
        key: Text::shortened(key),
        ttl_ms: 0,
        value: Bytes::copy_from_slice(value),
        credential: token.map(|token| Credential::new(token).expect("a credential")),
    })
}

/// Sends `request`, and returns the value in its `CacheOk` answer. Panics on any other answer.
async fn value_of(peer: &mut PeerStream, request: &Message) -> Option<Bytes> {
    match peer.ask(request).await {
        Message::CacheOk(ok) => ok.value,
        other => panic!("{request:?}: {other:?}"),
    }
}

/// Plays a forwarding broker, and checks the owner's answers to cache operations on the internal port.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_owner_answers_forwarded_operations_as_the_protocol_says() {
    let mut brokers = start(1);
    let reader = token_with(&brokers, &["cache.read:cache:t1/*"]);
    let writer = token_with(&brokers, &["cache.write:cache:t1/*"]);
    let conn = PeerClient::connect(&brokers, 1, 0).await;
    let mut peer = conn.greeted("node-2").await;
    let (w, r) = (Some(writer.as_str()), Some(reader.as_str()));
    let delta = 5i64.to_be_bytes();
    for (request, code) in [
        (
            cache_op(CacheOpKind::Put, "k", b"v", r),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::Delete, "k", b"", r),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::CounterAdd, "k", &delta, r),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::Get, "k", b"", w),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::CounterGet, "k", b"", w),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::Get, "k", b"", None),
            ErrorCode::Unauthorized,
        ),
        (
            cache_op(CacheOpKind::CounterAdd, "k", &delta[1..], w),
            ErrorCode::Malformed,
        ),
    ] {
        let answer = peer.ask(&request).await;
        assert_eq!(answer.error_code(), Some(code), "{request:?}");
        assert!(matches!(answer, Message::CacheError(_)), "in its own shape");
    }
    assert_eq!(brokers.metric(0, "felix_storage_records_total"), 0.0);

    let get = cache_op(CacheOpKind::Get, "k", b"", r);
    assert_eq!(value_of(&mut peer, &get).await, None);
    let put = cache_op(CacheOpKind::Put, "k", b"v", w);
    assert_eq!(
        value_of(&mut peer, &put).await,
        None,
        "a put carries no value"
    );
    assert_eq!(value_of(&mut peer, &get).await.as_deref(), Some(&b"v"[..]));
    let put = cache_op(CacheOpKind::Put, "k", b"", w);
    assert_eq!(value_of(&mut peer, &put).await, None);
    assert_eq!(value_of(&mut peer, &get).await.as_deref(), Some(&b""[..]));
    let delete = cache_op(CacheOpKind::Delete, "k", b"", w);
    assert_eq!(
        value_of(&mut peer, &delete).await.as_deref(),
        Some(&b""[..])
    );
    assert_eq!(value_of(&mut peer, &delete).await, None);

    let sum = cache_op(CacheOpKind::CounterGet, "k", b"", r);
    assert_eq!(value_of(&mut peer, &sum).await, None, "never written");
    let add = cache_op(CacheOpKind::CounterAdd, "k", &(-2i64).to_be_bytes(), w);
    let expected = (-2i64).to_be_bytes();
    assert_eq!(
        value_of(&mut peer, &add).await.as_deref(),
        Some(&expected[..])
    );
    assert_eq!(
        value_of(&mut peer, &sum).await.as_deref(),
        Some(&expected[..])
    );
    let down = cache_op(CacheOpKind::CounterAdd, "k", &i64::MIN.to_be_bytes(), w);
    assert_eq!(peer.refused(&down).await, ErrorCode::Malformed);
    assert_eq!(
        value_of(&mut peer, &sum).await.as_deref(),
        Some(&expected[..])
    );
    brokers.assert_alive(0);
}

/// If the owner's answer is lost, the forwarding broker resends a get or a delete, but never a put or a counter add.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_gets_are_resent_after_a_lost_answer() {
    let mut brokers = Brokers::prepare_with(2, |spec| spec.caches = caches());
    brokers.start_node(1);
    let mut owner = ScriptedOwner::start(&brokers, 0);
    let mut client = CacheClient::connect(&brokers, 1).await;
    let unknown = || refused("unacknowledged", RetryClass::OutcomeUnknown);

    let asked = tokio::spawn(async move {
        let got = client.try_get("k").await;
        (client, got)
    });
    let first = owner.next_cache().await;
    assert_eq!(
        (first.op.op, first.op.key.as_str()),
        (CacheOpKind::Get, "k")
    );
    owner.close_connections();
    let again = owner.next_cache().await;
    assert_eq!(again.op.op, CacheOpKind::Get);
    again.done(Some(b"v")).await;
    let (mut client, got) = asked.await.expect("no panic");
    assert_eq!(got, Ok(Some(b"v".to_vec())));

    let asked = tokio::spawn(async move {
        let put = client.put_for("k", b"v", Some(250)).await;
        let added = client.try_add("k", 3).await;
        let deleted = client.try_delete("k").await;
        (client, put, added, deleted)
    });
    let put = owner.next_cache().await;
    assert_eq!((put.op.op, put.op.ttl_ms), (CacheOpKind::Put, 250));
    assert_eq!(put.op.value.as_ref(), b"v");
    owner.close_connections();
    let add = owner.next_cache().await;
    assert_eq!(add.op.op, CacheOpKind::CounterAdd, "the put came again");
    assert_eq!(add.op.value.as_ref(), 3i64.to_be_bytes());
    owner.close_connections();
    assert_eq!(owner.next_cache().await.op.op, CacheOpKind::Delete);
    owner.close_connections();
    let (mut client, put, added, deleted) = tokio::select! {
        answers = asked => answers.expect("no panic"),
        _ = owner.next_cache() => panic!("the delete came again"),
    };
    assert_eq!(deleted, Err(unknown()));
    assert_eq!(put, Err(unknown()));
    assert_eq!(added, Err(unknown()));

    // The owner must answer a counter add with an 8-byte sum. If it sends any other value, the forwarding broker tells
    // the client that the outcome is unknown.
    let asked = tokio::spawn(async move { client.try_add("k", 3).await });
    owner.next_cache().await.done(Some(b"short")).await;
    let senseless = refused("internal", RetryClass::OutcomeUnknown);
    assert_eq!(asked.await.expect("no panic"), Err(senseless));
    assert!(owner.try_next_cache().is_none());
}

/// If the owner answers a counter add with `Malformed`, the counter may just have overflowed, so the link stays open.
/// The same answer to a get means a broken peer, so the forwarding broker closes the link.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_to_a_get_closes_the_link_and_to_an_add_does_not() {
    let mut brokers = Brokers::prepare_with(2, |spec| spec.caches = caches());
    brokers.start_node(1);
    let mut owner = ScriptedOwner::start(&brokers, 0);
    let mut client = CacheClient::connect(&brokers, 1).await;
    let asked = tokio::spawn(async move {
        assert!(client.try_add("k", 3).await.is_err());
        assert!(client.try_get("k").await.is_err());
        client
    });
    let closed = "felix_connections_closed_total";
    let before = brokers.metric(1, closed);
    for _ in 0..2 {
        let request = owner.next_cache().await;
        assert_eq!(brokers.metric(1, closed), before);
        request
            .refuse(felix_uring::wire::internal::ErrorCode::Malformed)
            .await;
    }
    let _client = asked.await.expect("no panic");
    brokers.wait_metric(1, closed, before + 1.0);
}

/// Logs that hold mostly superseded records are trimmed. Clients see no change, also after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_trims_logs_and_changes_no_value() {
    let mut brokers = start(1);
    let mut client = CacheClient::connect(&brokers, 0).await;
    // Write 2 MiB to twenty keys. Compaction starts once a log is four times the size of its live data.
    let value_of = |key: u64, turn: u64| vec![(key ^ turn) as u8; 1024];
    client.put("gone", b"soon").await;
    client.put("kept", b"never written again").await;
    for turn in 0..100 {
        for key in 0..20 {
            client
                .start_put(&format!("key-{key}"), &value_of(key, turn), None)
                .await;
        }
        for _ in 0..20 {
            assert!(matches!(client.answer().await, Answer::CacheOk(_)));
        }
    }
    client.delete("gone").await;
    // Long counter names make the counter log large enough to be compacted.
    let (hot, cold) = ("h".repeat(500), "c".repeat(500));
    client.add(&cold, -7).await;
    for turn in 1..=150 {
        assert_eq!(client.add(&hot, 2).await, 2 * turn);
    }
    // Wait until two compactions have run and have copied at least two live records to the ends of their logs: `kept`
    // and `cold`, which are never overwritten. How many more they copy depends on the concurrent writes.
    let counted = |name| brokers.metric(0, name);
    let waited = Instant::now();
    while counted("felix_cache_compactions_total") < 2.0
        || counted("felix_cache_copied_records_total") < 2.0
    {
        assert!(waited.elapsed() < PATIENCE, "no compaction");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for restarts in 0..2 {
        let mut client = CacheClient::connect(&brokers, 0).await;
        for key in 0..20 {
            let value = client.get(&format!("key-{key}")).await;
            assert_eq!(value, Some(value_of(key, 99)), "key {key}");
        }
        assert_eq!(client.get("gone").await, None);
        let kept = client.get("kept").await;
        assert_eq!(kept.as_deref(), Some(&b"never written again"[..]));
        assert_eq!(client.sum(&cold).await, Some(-7));
        assert_eq!(client.add(&hot, 1).await, 301 + restarts);
        brokers.kill_and_restart(0);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipelined_requests_are_read_no_faster_than_they_are_served() {
    let brokers = start(1);
    let (_client, mut stream) = client(&brokers, 0).await;
    let add = CounterAdd {
        tenant_id: TENANT.into(),
        namespace: NAMESPACE.into(),
        cache: CACHE.into(),
        key: "k".into(),
        delta: 1,
        request_id: 1,
    };
    let frame = encode_message(&add).unwrap();
    stream.send(frame.repeat(8_000_000 / frame.len())).await;
    for _ in 0..10 {
        for _ in 0..1000 {
            assert!(matches!(
                stream.answers.answer().await,
                Answer::CounterValue(_)
            ));
        }
        let read = brokers.metric(0, "felix_client_received_bytes_total");
        let taken = brokers.metric(0, "felix_client_frames_received_total") * frame.len() as f64;
        assert!(read - taken < 2e6, "{read} bytes read, {taken} taken");
    }
}
