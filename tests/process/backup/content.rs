//! Tests what a stream or cache holds after it is restored from a backup.

use felix_uring_server::local_cluster::{CACHE, ShardedSpec};
use serde_json::{Value, json};

use super::{Backups, commit, next_second, poll, read, state_get};
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{blob, call};
use crate::support::replica_set::client;
use crate::support::{PATIENCE, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn times_publishers_producers_state_and_versions_are_restored() {
    let mut brokers = Brokers::start(1);
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    let batch = |sequence: u64| json!({"type": "publish_idempotent", "producer_id": 7, "sequence": sequence, "payloads": [blob("a"), blob("")]});
    let put_if = |condition: Value| json!({"type": "cache_put_if", "key": "k", "value": blob("v"), "condition": condition});
    for request in [commit("k", "v"), batch(0), batch(1)] {
        call(&mut s, FIRST, request).await;
    }
    let before = call(&mut s, FIRST, read(0)).await;
    assert!(before["records"][4]["publisher"].is_string(), "{before}");
    call(&mut s, CACHE, put_if(json!("absent"))).await;
    call(&mut s, CACHE, put_if(json!({"version": 0}))).await;
    backups.run("create");
    backups.is_refused("restore @first", 2, "never overwrites");
    backups.run("restore @first --as @again --keep-offsets");
    backups.run("restore cache/t1/default/primary --as cache/t1/default/again --keep-offsets");

    brokers.kill_and_restart(0);
    let (_client, mut s) = client(&brokers, 0).await;
    assert_eq!(
        call(&mut s, "again", read(0)).await["records"],
        before["records"]
    );
    assert_eq!(call(&mut s, "again", batch(1)).await["offset"], 3);
    assert_eq!(call(&mut s, "again", batch(2)).await["offset"], 5);
    assert_eq!(call(&mut s, "again", state_get("k")).await["version"], 0);
    assert_eq!(
        call(&mut s, "again", put_if(json!({"version": 1}))).await["version"],
        2
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn positions_survive_another_generation_and_go_back_with_a_time_limit() {
    let brokers = Brokers::start(1);
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    call(&mut s, FIRST, commit("k", "early")).await;
    let until = next_second().await;
    call(&mut s, FIRST, commit("k", "late")).await;
    call(&mut s, FIRST, poll()).await;
    for offset in 0..2 {
        call(
            &mut s,
            FIRST,
            json!({"type": "group_ack", "shard": 0, "group": "g", "offset": offset}),
        )
        .await;
    }
    backups.run("create @first");
    brokers.edit_catalog(|catalog| catalog["generation"] = 9.into());
    backups.is_refused(
        "restore @first --as @none --until 1",
        2,
        "every saved record",
    );
    backups.run("restore @first --as @whole --keep-offsets");
    let shift = backups.restore(&format!("@first --as @cut --until {until}"));
    for (name, end, value) in [("whole", 2, "late"), ("cut", shift + 1, "early")] {
        assert_eq!(s.must_publish(name, "new").await, end);
        assert_eq!(
            call(&mut s, name, poll()).await["records"][0]["offset"],
            end
        );
        assert_eq!(
            call(&mut s, name, state_get("k")).await["value"],
            blob(value)
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_trimmed_stream_keeps_its_offsets_and_the_state_of_trimmed_commits() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.streams.push(ShardedSpec {
            retention_bytes: Some(2 << 20),
            ..ShardedSpec::new("kept", 1)
        });
    });
    let (backups, (reader, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    call(&mut s, "kept", commit("k", "old")).await;
    let until = next_second().await;
    let first = backups.run("create @kept");
    call(&mut s, "kept", commit("later", "new")).await;
    let is_trimmed = async |name| {
        call(
            &mut reader.stream(&brokers.token()).await,
            name,
            json!({"type": "stream_read", "shard": 0, "from": 1, "end": 2}),
        )
        .await["reason"]
            == "too_old"
    };
    within(PATIENCE, "a trim", async {
        while !is_trimmed("kept").await {
            s.must_publish("kept", vec![0; 1 << 20]).await;
        }
    })
    .await;
    let last = s.must_publish("kept", "last").await;
    backups.run("create @kept");
    backups.run("restore @kept --as @whole --keep-offsets");
    backups.run(&format!(
        "restore @kept --as @older --backup {}",
        first["id"].as_str().unwrap()
    ));
    backups.is_refused(
        &format!("restore @kept --as @cut --until {until}"),
        2,
        "older --backup",
    );
    assert!(is_trimmed("whole").await);
    assert_eq!(
        call(&mut s, "whole", read(last)).await["records"][0]["payload"],
        blob("last")
    );
    let shift = backups.restore("@kept --as @moved");
    assert_eq!(
        call(&mut s, "moved", state_get("later")).await["version"],
        shift + 1
    );
    for name in ["whole", "older", "moved"] {
        assert_eq!(
            call(&mut s, name, state_get("k")).await["value"],
            blob("old")
        );
    }

    // Expect no exact count: `prune` deletes more files if retention trimmed the log during the second backup.
    assert!(backups.run("prune --keep 1 --dry-run")["files"].as_u64() > Some(0));
    assert_eq!(
        backups.run("prune --keep 1 --keep-within 1h --yes")["backups"],
        json!([])
    );
    assert_eq!(
        backups.run("prune --keep 1 --yes")["backups"],
        json!([first["id"]])
    );
    assert_eq!(
        backups.run("verify")["files"],
        backups.files("blocks").len()
    );
    backups.is_refused("list --max-age 0s", 1, "no backup began");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_adds_only_what_is_new_unless_the_log_was_replaced() {
    let mut brokers = Brokers::start(1);
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    s.must_publish(FIRST, vec![1; 10_000_000]).await;
    let first = backups.run("create");
    assert!(first["written_bytes"].as_u64() < Some(100_000), "{first}");
    s.must_publish(FIRST, "same").await;
    assert!((1..200).contains(&backups.run("create")["read_bytes"].as_u64().unwrap()));
    backups.run("restore @first --as @large --keep-offsets");
    assert_eq!(s.must_publish("large", "next").await, 2);

    // Wipe the disk and write other records at the same offsets: the next backup must not reuse the saved ones.
    brokers.kill(0);
    std::fs::remove_dir_all(brokers.cluster.node(0).data_dir()).unwrap();
    brokers.start_node(0);
    let (_client, mut s) = client(&brokers, 0).await;
    for payload in ["other", "same", "more"] {
        s.must_publish(FIRST, payload).await;
    }
    backups.run("create");
    backups.run("restore @first --as @again --keep-offsets");
    assert!(
        call(&mut s, "again", read(0)).await["records"]
            == call(&mut s, FIRST, read(0)).await["records"]
    );
}
