//! How the `status` command and the metrics report lagging or lost followers, and lagging groups and subscribers.

use felix_uring::wire::client::messages::StartAt;
use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::{Value, json};

use crate::etcd::harness;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::Client;
use crate::support::command::{felix, run};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

#[track_caller]
pub(super) fn status(brokers: &Brokers, node: usize, flags: &str, code: i32) -> String {
    let url = format!("http://{}", brokers.cluster.node(node).admin_addr());
    let ran = run(
        felix(&["status", &url]).args(flags.split_whitespace()),
        PATIENCE,
    );
    assert_eq!(ran.code(), code, "{}", ran.text());
    ran.stdout
}

pub(super) const HEALTHY: &str = "--wait --timeout 2m";

fn lag(brokers: &Brokers) -> Value {
    serde_json::from_str(&status(brokers, 0, "--lag --json --timeout-ms 30s", 0)).unwrap()
}

/// Stops one follower, then the other too, and checks the health that the leader reports. Node 0 must lead `shards`
/// shards, including `stream`.
async fn lose_both_followers(mut brokers: Brokers, stream: &str, shards: f64) {
    status(&brokers, 0, HEALTHY, 0);
    let (_client, mut publisher) = client(&brokers, 0).await;
    publisher.publish_until_taken(stream).await;
    brokers.wait_metric(2, "felix_stream_records", 1.0);
    brokers.stop(2);
    brokers.wait_metric(0, "felix_shards_under_replicated", shards);
    eventually("a quorum", || {
        brokers.metric(0, "felix_shards_without_quorum") == 0.0
    });
    publisher.publish_until_taken(stream).await;
    let shard = format!("stream:t1/default/{stream}#0");
    let worst = json!({ "shard": shard, "node": "node-3", "state": "unreachable", "offset": 1, "lag_records": 1 });
    let listed = lag(&brokers)["followers"].take();
    assert_eq!(listed[0], worst);
    assert!(listed.as_array().unwrap().len() >= 2 * shards as usize);

    brokers.kill(1);
    brokers.wait_metric(0, "felix_shards_without_quorum", shards);
    let page = status(&brokers, 0, "--check", 1);
    assert!(
        page.contains("DEGRADED")
            && page.contains(&format!(
                "node-3 of stream/t1/default/{stream}/0: unreachable"
            )),
        "{page}"
    );
    status(&brokers, 0, "", 0);
    status(&brokers, 0, "--wait --ready", 0);
    status(&brokers, 0, "--wait --timeout 300ms", 1);
    status(&brokers, 1, "--wait --timeout 300ms", 3);

    brokers.start_node(1);
    brokers.start_node(2);
    status(&brokers, 0, HEALTHY, 0);
    brokers.wait_metric(2, "felix_stream_records", 2.0);
    let follower = status(&brokers, 2, "--json", 0);
    assert!(follower.contains(r#""role":"follower""#) && !follower.contains(r#""role":"none""#));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_followers_of_more_idle_shards_than_the_status_lists_are_seen() {
    let brokers = Brokers::start_with(3, |spec| {
        let idle = ShardedSpec {
            shards: 300,
            ..replicated("idle", 3, "quorum")
        };
        spec.streams = vec![idle.led_by(&[0; 300]), replicated(FIRST, 3, "quorum")];
    });
    lose_both_followers(brokers, FIRST, 301.0).await;
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_followers_are_seen_on_etcd() {
    let brokers = harness::start(3, |spec| {
        spec.extra_args.push("--suspect-after-ms=5s".into())
    });
    lose_both_followers(brokers, harness::STREAMS[0], 1.0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn groups_without_consumers_and_slow_subscribers_are_named() {
    let mut brokers = Brokers::start_with(1, |spec| spec.cores_per_node = 2);
    let (_client, mut publisher) = client(&brokers, 0).await;
    for _ in 0..40 {
        publisher.must_publish(FIRST, vec![7; 1 << 19]).await;
    }
    assert!(brokers.metric(0, "felix_storage_commit_seconds_count") >= 40.0);
    let mut member = GroupClient::connect(&brokers, 0, FIRST).await;
    member.seek(StartAt::Offset(3), false).await.unwrap();
    brokers.kill_and_restart(0);
    let page = status(&brokers, 0, HEALTHY, 0);
    assert!(page.contains(" 40 offsets in streams"), "{page}");

    let client = Client::connect(&brokers, 0).await;
    let token = brokers
        .token_of(|it| (it.sub, it.perms) = ("sleeper".into(), vec!["stream.subscribe:*".into()]));
    let _current = client
        .subscribe(&brokers.token(), FIRST, StartAt::Latest)
        .await;
    let _unread = client.subscribe(&token, FIRST, StartAt::Earliest).await;
    let lag = lag(&brokers);
    let group = json!({
        "shard": "stream:t1/default/first#0",
        "group": member.group,
        "offset": 3,
        "lag_records": 37,
        "dead_letters": 0,
        "backlog_bytes": null,
        "max_backlog_bytes": null,
    });
    assert_eq!(lag["groups"], json!([group]));
    assert_eq!(lag["subscribers"][0]["subject"], "sleeper");
    assert!(
        lag["subscribers"][0]["lag_records"].as_u64() > Some(0),
        "{lag}"
    );
    assert_eq!(lag["subscribers"][1]["lag_records"], 0);
    assert!(status(&brokers, 0, "--lag --timeout-ms 30s", 0).contains("/0  sleeper"));
}
