//! Tests what a token permits, and its expiry and revocation. Node 0 leads the shards in use; node 1 forwards.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use felix_uring::auth::{LEEWAY_S, SigningKey};
use felix_uring::wire::client::messages::StartAt;
use felix_uring::wire::client::{Answer, ToClient};
use felix_uring_server::local_cluster::{ShardedSpec, TENANT};
use serde_json::{Value, json};

use crate::manage::Operator;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::cache_client::{CACHE, CacheClient};
use crate::support::client::{Answers, Client, End, Stream, json_frame, json_request};
use crate::support::group_client::GroupClient;
use crate::support::{PATIENCE, now_s, within};

const SUBJECT: &str = "process-tests";
/// The life of a token whose expiry a test waits for. The test has to open its streams meanwhile.
const SHORT_S: u64 = 8;

fn start(flags: &[&str]) -> Brokers {
    Brokers::start_with(2, |spec| {
        spec.cores_per_node = 2;
        spec.caches = vec![ShardedSpec::new(CACHE, 1).led_by(&[0])];
        spec.extra_args
            .extend(flags.iter().map(|it| it.to_string()));
    })
}

async fn sleep_until(second: u64) {
    let at = UNIX_EPOCH + Duration::from_secs(second);
    tokio::time::sleep(at.duration_since(SystemTime::now()).unwrap_or_default()).await;
}

fn token(brokers: &Brokers, sub: &str, ends_s: u64) -> String {
    let actions = ["stream.publish", "stream.subscribe", "cache.read"];
    let perms = actions.map(|it| format!("{it}:*"));
    brokers.token_of(|it| {
        (it.sub, it.exp, it.perms) = (sub.into(), ends_s - LEEWAY_S, perms.to_vec());
    })
}

fn edit_tenant(brokers: &Brokers, key: &str, value: impl Into<toml::Value>) {
    brokers.edit_catalog(|catalog| {
        let tenant = catalog["tenant"][0].as_table_mut().unwrap();
        tenant.insert(key.into(), value.into());
    });
}

async fn ask(client: &Client, tenant: &str, token: &str, request: Vec<u8>) -> Value {
    let mut stream = client.stream_of(tenant, token).await.unwrap();
    stream.send(request).await;
    stream.answers.json().await
}

/// Sends a subscribe or watch request, and returns the QUIC stream on which its events arrive.
async fn events(client: &Client, token: &str, request: Vec<u8>) -> Answers {
    let answer = ask(client, TENANT, token, request).await;
    assert!(answer["subscription_id"].is_u64(), "{answer}");
    Answers::new(
        within(PATIENCE, "events", client.conn.accept_uni())
            .await
            .unwrap(),
    )
}

/// One of each kind of long-lived request that a token can open.
struct Held {
    clients: [Client; 2],
    streams: [Stream; 2],
    poll: (GroupClient, Stream),
    events: [Answers; 2],
}

impl Held {
    async fn open(brokers: &Brokers, token: &str) -> Self {
        let clients = [
            Client::connect(brokers, 0).await,
            Client::connect(brokers, 1).await,
        ];
        let mut streams = [
            clients[0].stream(token).await,
            clients[1].stream(token).await,
        ];
        for stream in &mut streams {
            stream.must_publish(FIRST, b"before").await;
        }
        let subscribe = json_request(FIRST, json!({ "type": "subscribe" }));
        let watch = json_request(CACHE, json!({ "type": "cache_watch", "key": "k" }));
        let events = [
            events(&clients[0], token, subscribe).await,
            events(&clients[0], token, watch).await,
        ];
        // Poll the stream `second`, which gets no records, so that the poll stays pending.
        let mut group = GroupClient::connect_with(brokers, 1, "second", token.into()).await;
        let poll = group.start_poll(1, 30_000).await;
        Self {
            clients,
            streams,
            poll: (group, poll),
            events,
        }
    }

    async fn must_end(&mut self, code: &str) {
        let streams = self.streams.iter_mut().chain([&mut self.poll.1]);
        for answers in streams.map(|it| &mut it.answers).chain(&mut self.events) {
            let (frames, end) = answers.read_to_end().await;
            let Some(ToClient::Answer(Answer::ErrorAnswer(error))) = frames.last() else {
                panic!("{frames:?}");
            };
            assert_eq!(
                (error.code.as_ref().unwrap().name(), end),
                (code, End::Finished)
            );
        }
    }

    async fn must_work(&mut self) {
        for stream in &mut self.streams {
            stream.must_publish(FIRST, b"after").await;
        }
    }

    async fn must_refuse(&self, token: &str, says: &str) {
        for client in &self.clients {
            let refusal = format!("{:?}", client.stream_of(TENANT, token).await.err());
            assert!(
                refusal.contains("unauthenticated") && refusal.contains(says),
                "{refusal}"
            );
        }
    }
}

#[tokio::test]
async fn all_that_a_token_opened_ends_when_it_expires_and_nothing_else() {
    let brokers = start(&["--auth-timeout-ms=5000"]);
    let ends_s = now_s() + SHORT_S;
    let short = token(&brokers, SUBJECT, ends_s);
    let mut held = Held::open(&brokers, &short).await;
    let mut neighbour = held.clients[1].stream(&brokers.token()).await;
    held.must_work().await;
    sleep_until(ends_s).await;
    held.must_end("unauthenticated").await;
    held.must_refuse(&short, "expired").await;
    within(
        PATIENCE,
        "the end of a connection without a token",
        held.clients[0].conn.closed(),
    )
    .await;
    assert_eq!(neighbour.must_publish(FIRST, b"on").await, 4);
}

#[tokio::test]
async fn with_the_setting_streams_outlive_expiry_but_not_the_key() {
    let brokers = start(&["--streams-outlive-tokens"]);
    let ends_s = now_s() + SHORT_S;
    let short = token(&brokers, SUBJECT, ends_s);
    let mut held = Held::open(&brokers, &short).await;
    sleep_until(ends_s + 2).await;
    held.must_refuse(&short, "expired").await;
    held.must_work().await;
    let keys = SigningKey::generate().unwrap().to_jwks("k1");
    std::fs::write(brokers.cluster.dir().join("other.json"), keys).unwrap();
    edit_tenant(&brokers, "jwks_file", "other.json");
    held.must_end("revoked").await;
}

#[tokio::test]
async fn a_catalog_file_revokes_one_subject_and_suspends_all() {
    let brokers = start(&[]);
    let later = now_s() + 3600;
    let (leaked, other) = (
        token(&brokers, "a\nb", later),
        token(&brokers, "other", later),
    );
    let (mut held, mut kept) = (
        Held::open(&brokers, &leaked).await,
        Held::open(&brokers, &other).await,
    );
    let issued_before = now_s() as i64 + 1;
    edit_tenant(
        &brokers,
        "revoked",
        vec![toml::toml! { sub = "a\nb" issued_before = issued_before }],
    );
    held.must_end("revoked").await;
    held.must_refuse(&leaked, "revoked").await;
    kept.must_work().await;
    sleep_until(issued_before as u64).await;
    held.clients[1]
        .stream(&token(&brokers, "a\nb", later))
        .await
        .must_publish(FIRST, b"new")
        .await;

    edit_tenant(&brokers, "suspended", true);
    kept.must_end("revoked").await;
    kept.must_refuse(&other, "suspended").await;
    for line in [
        r#"catalog changed: tenant t1: tokens of "a\nb" issued before"#,
        "catalog changed: tenant t1: suspended is now true",
        r#"tenant="t1" subject="a\nb" reason="revoked""#,
        r#"reason="suspended""#,
    ] {
        brokers.wait_log(0, line);
    }
}

#[test_host::needs(etcd)]
#[tokio::test]
async fn the_command_revokes_what_was_issued_before_it_and_nothing_after() {
    let brokers = crate::etcd::harness::start(2, |_| {});
    let leaked = brokers.token_of(|_| {});
    let mut held = Vec::new();
    for node in [0, 1] {
        let client = Client::connect(&brokers, node).await;
        let mut stream = client.stream(&leaked).await;
        stream.must_publish("s0", b"before").await;
        held.push((client, stream));
    }
    Operator::of(&brokers).change(&format!("revoke tenant/t1 --sub {SUBJECT}"));
    let fresh = brokers.token_of(|_| {});
    for (client, stream) in &mut held {
        assert_eq!(stream.answers.json().await["code"], "revoked");
        assert!(client.stream_of(TENANT, &leaked).await.is_err());
        client
            .stream(&fresh)
            .await
            .must_publish("s0", b"after")
            .await;
    }
    brokers.wait_log(1, "catalog changed: tenant t1: tokens of");
}

#[tokio::test]
async fn a_pool_is_closed_after_its_subscriptions_know_where_to_resume() {
    let brokers = start(&[]);
    let ends_s = now_s() + SHORT_S;
    let (short, client) = (
        token(&brokers, SUBJECT, ends_s),
        Client::connect(&brokers, 0).await,
    );
    let mut pool = Vec::new();
    for _ in 0..40 {
        pool.push(client.stream(&short).await);
    }
    let renewed = token(&brokers, SUBJECT, ends_s + 3600);
    let mut events = client.subscribe(&renewed, FIRST, StartAt::Earliest).await;
    pool[0].must_publish(FIRST, b"x").await;
    let end = events.last_words().await;
    assert!(
        matches!(&end, Ok(Answer::ShardMoved(it)) if it.resume_from == Some(1)),
        "{end:?}"
    );
    let why = within(PATIENCE, "the close", client.conn.closed()).await;
    assert!(why.to_string().contains("the token has expired"), "{why}");
}

#[tokio::test]
async fn a_grant_on_keys_covers_those_keys_only() {
    let brokers = start(&[]);
    let token = brokers.token_of(|it| {
        it.perms = vec![
            format!("cache.write:cache:t1/default/{CACHE}/user:1*"),
            format!("cache.read:cache:t1/*/{CACHE}/user:1*"),
            format!("cache.read:cache:t1/default/{CACHE}/exact"),
            // This grants access to caches named `other`. If `*` matched across `/`, it would also grant the key
            // `other` in `CACHE`.
            "cache.read:cache:t1/*/other".into(),
            "stream.trim:stream:t1/*".into(),
        ];
    });
    for node in [0, 1] {
        let mut cache = CacheClient::connect_with(&brokers, node, &token).await;
        cache.put("user:1/a", b"v").await;
        assert_eq!(cache.get("user:1/a").await.unwrap(), b"v");
        assert_eq!(cache.add("user:10", 0).await, 0);
        assert_eq!(cache.get("exact").await, None);
        for key in ["user:2", "user:", "exactly", "other", "x/other", ""] {
            assert_eq!(
                cache.try_get(key).await.unwrap_err().0,
                "forbidden",
                "{key}"
            );
        }
        assert_eq!(cache.try_delete("exact").await.unwrap_err().0, "forbidden");
    }
    let client = Client::connect(&brokers, 0).await;
    for (field, text, is_allowed) in [
        ("key", "exact", true),
        ("prefix", "user:1", true),
        ("prefix", "user:12", true),
        ("prefix", "user:", false),
        ("prefix", "exact", false),
        ("key", "user:2", false),
    ] {
        let watch = json_request(CACHE, json!({ "type": "cache_watch", field: text }));
        let answer = ask(&client, TENANT, &token, watch).await;
        assert_eq!(
            answer["code"] == "forbidden",
            !is_allowed,
            "{field} {text}: {answer}"
        );
    }
}

#[tokio::test]
async fn only_an_operator_inspects_other_tenants() {
    let brokers = start(&[]);
    let add_tenant = |is_operator: bool| {
        brokers.edit_catalog(|catalog| {
            let tenants = catalog["tenant"].as_array_mut().unwrap();
            tenants.truncate(1);
            tenants.push(
                toml::toml! { id = "t2" jwks_file = "k1.jwks.json" operator = is_operator }.into(),
            );
        })
    };
    let viewer = |tenant: &str| {
        brokers.token_of(|it| {
            (it.tenant, it.perms) = (tenant.into(), vec!["node.view:cluster:*".into()])
        })
    };
    let client = Client::connect(&brokers, 0).await;
    let inspect = json!({
        "type": "shard_inspect", "tenant_id": TENANT, "namespace": "default", "name": FIRST,
        "kind": "stream", "shard": 0, "request_id": 1,
    });
    let untouched = ask(&client, TENANT, &viewer(TENANT), json_frame(&inspect)).await;
    assert_eq!(untouched["view"]["tail"], 0, "{untouched}");
    let _events = client
        .subscribe(&brokers.token(), FIRST, StartAt::Latest)
        .await;
    for (reloads, is_operator) in [(1.0, false), (2.0, true)] {
        add_tenant(is_operator);
        brokers.wait_reloads(0, reloads);
        for (tenant, sees) in [(TENANT, true), ("t2", is_operator)] {
            for filter in [json!({}), json!({ "tenant_id": TENANT })] {
                let list =
                    json!({ "type": "subscriptions_list", "filter": filter, "request_id": 1 });
                let list = ask(&client, tenant, &viewer(tenant), json_frame(&list)).await;
                assert_eq!(
                    list["subscriptions"].as_array().unwrap().len(),
                    usize::from(sees),
                    "{list}"
                );
            }
            let shard = ask(&client, tenant, &viewer(tenant), json_frame(&inspect)).await;
            assert_eq!(shard["code"] == "forbidden", !sees, "{shard}");
        }
    }
}

#[tokio::test]
async fn what_a_client_writes_stays_on_one_line_and_cannot_flood_the_log() {
    const FORGED: &str = "x\nFORGED\x1b[2J\u{2028}";
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args
            .push("--log=felix_uring_broker=debug,info".into())
    });
    let client = Client::connect(&brokers, 0).await;
    for number in 0..50 {
        assert!(
            client
                .stream_of(&format!("{FORGED}{number}"), "a.b.c")
                .await
                .is_err()
        );
    }
    let _events = client
        .subscribe(
            &token(&brokers, FORGED, now_s() + 3600),
            FIRST,
            StartAt::Latest,
        )
        .await;
    let admin = brokers.cluster.node(0).admin_addr().to_string();
    let lag = crate::support::command::run(
        &mut crate::support::command::felix(&["status", "--lag", &admin]),
        PATIENCE,
    );
    client.conn.close(7u32.into(), FORGED.as_bytes());
    tokio::time::sleep(Duration::from_millis(300)).await;
    let log = brokers.log(0);
    assert!(
        (1..=20).contains(&log.matches("a token was refused").count()),
        "{log}"
    );
    for text in [log, lag.stdout] {
        assert!(text.contains(r"x\nFORGED"), "{text}");
        assert!(
            !text.contains("\nFORGED") && !text.contains(['\x1b', '\u{2028}']),
            "{text}"
        );
    }
}
