//! Work queues in a backup, and logs that depend on each other.

use std::future::Future;
use std::process::Stdio;

use felix_uring::wire::internal::ReplicaLog;
use felix_uring_machines::backup::log_directory;
use felix_uring_protocol::ids::Name;
use felix_uring_server::local_cluster::CACHE;
use serde_json::{Value, json};

use super::races::{lease, wait_until_wanted};
use super::{Backups, files_below, next_second, on_etcd, poll, warns};
use crate::manage::Operator;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{Client, blob, call, json_request};
use crate::support::command::{felix, run};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, within};

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_queue_keeps_its_settings_and_its_expired_jobs() {
    let brokers = on_etcd();
    let operator = Operator::of(&brokers);
    operator.change("create stream/t1/default/jobs --keep-for g --retention-age 1s");
    let client = Client::connect(&brokers, 0).await;
    let token = brokers.token_of(|spec| spec.perms.push("stream.subscribe:*".into()));
    let stream = &mut client.stream(&token).await;
    for payload in ["a", "b", "c"] {
        stream.must_publish("jobs", payload).await;
    }
    operator.change("set stream/t1/default/jobs --max-backlog-bytes 1 --group-order shard --force");
    next_second().await;
    next_second().await;

    let backups = Backups::of(&brokers);
    backups.create("");
    let report = backups.run("restore @jobs --as @again");
    warns(&report, &["the groups of keep_for have finished"]);
    let dump = operator.run("dump").stdout;
    for line in [
        "retention_age = \"1s\"",
        "keep_for = [\"g\"]",
        "max_backlog_bytes = 1",
    ] {
        assert_eq!(dump.matches(line).count(), 2, "{line}: {dump}");
    }
    let records = call(stream, "again", poll()).await["records"].take();
    let offsets = records.as_array().unwrap().iter();
    let offsets = Vec::from_iter(offsets.map(|record| &record["offset"]));
    let shift = report["names"][0]["offset_shift"].as_u64().unwrap();
    assert_eq!(json!(offsets), json!([shift, shift + 1, shift + 2]));
}

fn of_group(request: &str, offset: u64) -> Value {
    json!({"type": request, "shard": 0, "group": "g", "offset": offset})
}

fn group_list(brokers: &Brokers, name: &str) -> Value {
    let mut command = felix(&["group", "list", "--json", "--server-name", "localhost"]);
    command
        .arg(format!("stream/t1/default/{name}"))
        .env(
            "FELIX_BROKERS",
            brokers.cluster.node(0).client_addr().to_string(),
        )
        .env("FELIX_CA_FILE", brokers.cluster.ca())
        .env("FELIX_AUTH_TOKEN", brokers.token());
    let ran = run(&mut command, PATIENCE);
    assert_eq!(ran.code(), 0, "{}", ran.text());
    ran.stdout.parse::<Value>().unwrap()["groups"][0].take()
}

/// Runs `create`, which waits while `meanwhile` runs: it cannot open the file that an earlier backup has of `log`.
async fn create_held_at(
    backups: &Backups,
    shard: &str,
    log: ReplicaLog,
    meanwhile: impl Future<Output = ()>,
) {
    let dir = log_directory(&Name::parse_shard(shard).unwrap(), log);
    let file = files_below(&backups.dir.path().join("data").join(dir), "blocks").remove(0);
    let held = lease(&file);
    let mut create = backups
        .command("create")
        .stdout(Stdio::null())
        .spawn()
        .unwrap();
    wait_until_wanted(&held);
    meanwhile.await;
    drop(held);
    assert!(create.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn jobs_that_fail_or_are_redriven_during_a_backup_are_restored() {
    for log in [ReplicaLog::GroupDeadLetters, ReplicaLog::GroupCursors] {
        let brokers = Brokers::start(1);
        let backups = Backups::of(&brokers);
        let (_client, mut s) = client(&brokers, 0).await;
        for _ in 0..4 {
            s.must_publish(FIRST, "job").await;
        }
        call(&mut s, FIRST, poll()).await;
        call(&mut s, FIRST, of_group("group_dead_letter", 0)).await;
        let describe = json!({"type": "group_describe", "shard": 0, "group": "g"});
        within(PATIENCE, "a stored position", async {
            while call(&mut s, FIRST, describe.clone()).await["committed"] != 1 {}
        })
        .await;
        backups.create("");
        create_held_at(&backups, "stream/t1/default/first/0", log, async {
            call(&mut s, FIRST, of_group("group_dead_letter", 1)).await;
            call(&mut s, FIRST, of_group("group_redrive", 0)).await;
            within(PATIENCE, "a stored position", async {
                while call(&mut s, FIRST, describe.clone()).await["committed"] != 2 {}
            })
            .await;
        })
        .await;
        backups.run("restore @first --as @again");
        let list = json!({"type": "group_dead_letters", "shard": 0, "group": "g"});
        let buried = call(&mut s, "again", list).await["offsets"].take();
        let delivered = call(&mut s, "again", poll()).await["records"].take();
        let count = |jobs: &Value| jobs.as_array().map_or(0, Vec::len);
        assert_eq!(
            count(&buried) + count(&delivered),
            4,
            "{buried} {delivered}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_counter_has_passed_every_number_in_the_restored_values() {
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    let (_client, mut s) = client(&brokers, 0).await;
    let mut number_a_value = async || {
        let add = json!({"type": "counter_add", "cache": CACHE, "key": "ids", "delta": 1});
        let id = call(&mut s, CACHE, add).await["value"].to_string();
        let put = json!({"type": "cache_put", "key": "newest", "value": blob(&id)});
        call(&mut s, CACHE, put).await;
    };
    number_a_value().await;
    backups.create("");
    let shard = "cache/t1/default/primary/0";
    create_held_at(&backups, shard, ReplicaLog::Counters, number_a_value()).await;
    backups.run("restore cache/t1/default/primary --as cache/t1/default/again");
    let get = json!({"type": "counter_get", "cache": "again", "key": "ids"});
    let id = call(&mut s, "again", get).await["value"].to_string();
    let newest = call(
        &mut s,
        "again",
        json!({"type": "cache_get", "key": "newest"}),
    )
    .await;
    assert_eq!(newest["value"], blob(&id), "{id}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_group_remembers_how_many_jobs_it_lost() {
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    let client = Client::connect(&brokers, 0).await;
    let token = brokers.token_of(|spec| {
        spec.perms
            .extend(["stream.trim:*".into(), "stream.subscribe:*".into()]);
    });
    let s = &mut client.stream(&token).await;
    for _ in 0..4 {
        s.must_publish(FIRST, "job").await;
    }
    call(s, FIRST, poll()).await;
    call(s, FIRST, of_group("group_ack", 0)).await;
    let trim = json!({"type": "trim_before", "shard": 0, "before": 3, "expected_offset": 4, "request_id": 1});
    s.send(json_request(FIRST, trim)).await;
    assert_eq!(s.answers.answer().await.type_name(), "trim_ok");
    call(s, FIRST, of_group("group_ack", 3)).await;
    assert_eq!(group_list(&brokers, FIRST)["lost"], 2);
    backups.create("");
    for (name, flag) in [("moved", ""), ("kept", " --keep-offsets")] {
        backups.run(&format!("restore @first --as @{name}{flag}"));
        assert_eq!(group_list(&brokers, name)["lost"], 2, "{name}");
    }
}
