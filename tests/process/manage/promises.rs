//! Tests what each consistency guarantees, and what a new leader tells consumer groups.

use std::time::{Duration, Instant};

use felix_uring::wire::client::Blob;
use serde_json::{Value, json};

use super::{Operator, node};
use crate::etcd::harness::start;
use crate::support::brokers::Brokers;
use crate::support::client::call;
use crate::support::command::{felix, run};
use crate::support::group_client::GroupClient;
use crate::support::replica_set::{client, replicated};
use crate::support::{PATIENCE, eventually};

const JOBS: &str = "stream/t1/default/jobs";

fn publish() -> Value {
    json!({"type": "publish", "payload": Blob("x".into()), "ack": "per_message"})
}

/// Sends node 0 a JSON request for the stream or cache named `jobs`, and returns the answer.
async fn ask(brokers: &Brokers, request: Value) -> Value {
    let (_client, mut stream) = client(brokers, 0).await;
    call(&mut stream, "jobs", request).await
}

fn is_error(answer: &Value) -> bool {
    answer["code"].is_string()
}

async fn insist(brokers: &Brokers, request: Value) -> Value {
    let deadline = Instant::now() + PATIENCE;
    loop {
        match ask(brokers, request.clone()).await {
            answer if is_error(&answer) => assert!(Instant::now() < deadline, "{answer}"),
            answer => return answer,
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_are_quorum_and_a_weaker_choice_says_what_it_can_lose() {
    let brokers = start(3, |spec| {
        spec.streams = vec![replicated("jobs", 1, "leader").led_by(&[0])];
        spec.caches = vec![replicated("jobs", 3, "leader").led_by(&[0])];
    });
    let operator = Operator::of(&brokers);
    for (flags, consistency, warning) in [
        ("--replicas 3", "quorum", None),
        ("--replicas 2", "leader", Some("a failover can lose")),
        (
            "--replicas 3 --consistency leader",
            "leader",
            Some("can lose"),
        ),
        (
            "--replicas 1 --consistency quorum",
            "quorum",
            Some("a lost disk"),
        ),
    ] {
        let plan = operator.json(&format!("create cache/t1/default/new {flags} --dry-run"));
        assert!(plan["change"].to_string().contains(consistency), "{plan}");
        let said = plan["details"][0].as_str();
        assert_eq!(said.is_some(), warning.is_some(), "{plan}");
        assert!(said.zip(warning).is_none_or(|(said, it)| said.contains(it)));
    }
    let cache = "cache/t1/default/jobs";
    for (command, says) in [
        (
            "create cache/t1/default/new".to_owned(),
            "replicas 3, consistency quorum",
        ),
        (
            format!("create {JOBS}"),
            "exists already with these settings",
        ),
        (format!("set {JOBS} --replicas 3"), "consistency quorum"),
        (
            format!("set {JOBS} --replicas 3 --consistency leader"),
            "consistency leader",
        ),
        (format!("set {cache} --replicas 3"), "consistency leader"),
    ] {
        operator.is_refused(&format!("{command} --dry-run"), 0, says);
    }
    let shown = run(
        felix(&["catalog", "show"]).arg(brokers.cluster.catalog()),
        PATIENCE,
    )
    .text();
    assert!(
        shown.contains("a lost disk") && shown.contains("a change of leader can lose"),
        "{shown}"
    );

    // Setting the consistency raises the generation, and the command waits until the leader serves that generation.
    let before = brokers.shard_of("cache", "jobs").generation;
    operator.change("set cache/t1/default/jobs --consistency quorum");
    assert_eq!(brokers.shard_of("cache", "jobs").generation, before + 1);
}

/// Three stopped brokers, so that no planned change can begin.
fn stopped_cluster() -> (Brokers, Operator) {
    let mut brokers = start(3, |spec| {
        spec.streams = vec![replicated("jobs", 3, "quorum").led_by(&[0])];
    });
    let operator = Operator::of(&brokers);
    operator.wait_healthy();
    (0..3).for_each(|node| brokers.kill(node));
    (brokers, operator)
}

#[test_host::needs(etcd)]
#[test]
fn a_lowering_of_replicas_that_waits_can_be_taken_back() {
    let (brokers, operator) = stopped_cluster();
    for replicas in [1, 2, 3] {
        operator.json(&format!("set {JOBS} --replicas {replicas} --yes"));
        let state = &brokers.etcd().keys().unwrap()[&format!("shard/{JOBS}/00000")];
        let goal = state["goal"]["replicas"].as_array();
        assert_eq!(goal.map(Vec::len), Some(replicas), "{state}");
    }
}

#[test_host::needs(etcd)]
#[test]
fn a_wait_for_a_drain_ends_when_it_is_cancelled() {
    let (brokers, operator) = stopped_cluster();
    std::thread::scope(|scope| {
        scope.spawn(|| operator.is_refused("drain node-1 --yes --wait", 1, "cancelled"));
        eventually("the begin of the drain", || {
            brokers.etcd().keys().unwrap()["node/node-1"]["intent"] == "draining"
        });
        operator.json("undrain node-1 --yes");
    });
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_disk_acknowledges_nothing_as_quorum() {
    let mut brokers = start(3, |spec| {
        spec.streams = vec![replicated("jobs", 1, "leader").led_by(&[0])];
    });
    let operator = Operator::of(&brokers);
    insist(&brokers, publish()).await;
    (1..3).for_each(|node| brokers.kill(node));
    operator.json(&format!(
        "set {JOBS} --replicas 3 --consistency leader --yes"
    ));
    let set = operator.json(&format!("set {JOBS} --consistency quorum --yes"));
    assert_eq!(set["outcome"], "started");
    // Until the leader sees `quorum` in its view of the catalog, it still acknowledges from its own disk alone.
    let (mut stored, deadline) = (1, Instant::now() + PATIENCE);
    while !is_error(&ask(&brokers, publish()).await) {
        stored += 1;
        assert!(Instant::now() < deadline, "one disk has taken {stored}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    operator.wait_attention("quorum_pending");
    eventually("the warning", || brokers.log(0).contains("second replica"));
    let refused = ask(&brokers, publish()).await;
    assert_eq!(refused["code"], "shard_unavailable", "{refused}");
    let read = json!({"type": "stream_read", "shard": 0, "from": 0});
    assert_eq!(insist(&brokers, read).await["next_offset"], stored);
    brokers.start_all();
    assert_eq!(insist(&brokers, publish()).await["offset"], stored);
}

#[test_host::needs(etcd)]
#[test]
fn a_create_with_the_default_replicas_finishes_beside_a_dead_broker() {
    let mut brokers = start(3, |spec| spec.extra_args.push("--catalog-lease-s=5".into()));
    brokers.kill(2);
    eventually("the end of its registration", || {
        brokers.etcdctl("get /felix-uring/live/node-3")["kvs"].is_null()
    });
    Operator::of(&brokers).change(&format!("create {JOBS}"));
    let spec = &brokers.etcd().keys().unwrap()[&format!("spec/{JOBS}")];
    assert_eq!(spec["replicas"], 3, "{spec}");
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_go_on_while_raised_replicas_are_filled_and_then_need_a_majority() {
    let mut brokers = start(3, |spec| {
        spec.streams = vec![replicated("jobs", 1, "leader").led_by(&[0])];
    });
    let operator = Operator::of(&brokers);
    insist(&brokers, publish()).await;
    (1..3).for_each(|node| brokers.kill(node));
    let set = operator.json(&format!("set {JOBS} --replicas 3 --yes"));
    assert_eq!(set["outcome"], "started");
    let revision = brokers.revision();
    eventually("the new catalog", || {
        brokers.catalog_status(0)["revision"].as_u64() >= Some(revision)
    });
    insist(&brokers, publish()).await;

    brokers.start_all();
    operator.change(&format!("set {JOBS} --replicas 3"));
    let spec = &brokers.etcd().keys().unwrap()[&format!("spec/{JOBS}")];
    assert_eq!(spec["consistency"], "quorum", "{spec}");
    (1..3).for_each(|node| brokers.kill(node));
    let refused = ask(&brokers, publish()).await;
    assert!(is_error(&refused), "{refused}");
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_tells_groups_of_the_records_that_retention_took() {
    let brokers = start(2, |_| {});
    let operator = Operator::of(&brokers);
    operator.change(&format!(
        "create {JOBS} --replicas 2 --consistency quorum --retention-age 2s"
    ));
    operator.change(&format!("move {JOBS}/0 --leader {}", node(0)));
    let ask_group = |kind, group| json!({"type": kind, "shard": 0, "group": group, "max_records": 1, "start": "earliest"});
    // The group `stored` is polled again after the trim, and the group `new` is not.
    insist(&brokers, ask_group("group_seek", "stored")).await;
    insist(&brokers, ask_group("group_poll", "new")).await;
    for _ in 0..3 {
        insist(&brokers, publish()).await;
    }
    let read = json!({"type": "stream_read", "shard": 0, "from": 2});
    let deadline = Instant::now() + PATIENCE;
    while insist(&brokers, read.clone()).await["reason"] != "too_old" {
        assert!(Instant::now() < deadline, "nothing is trimmed");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    insist(&brokers, ask_group("group_poll", "stored")).await;
    operator.change(&format!("set {JOBS} --retention-age 0s"));
    operator.change(&format!("move {JOBS}/0 --leader {}", node(1)));
    let (_client, mut stream) = client(&brokers, 1).await;
    stream.must_publish("jobs", "next").await;
    let mut member = GroupClient::connect(&brokers, 1, "jobs").await;
    for group in ["stored", "new"] {
        member.group = group;
        let records = member.try_poll(1, 10_000).await.unwrap();
        assert_eq!(
            (records[0].offset, records[0].skipped_before),
            (3, 3),
            "{group}"
        );
    }
}
