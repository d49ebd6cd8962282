//! One bad part costs that part only, and the next night mends what it can.

use std::fs;

use felix_uring_server::local_cluster::ShardedSpec;
use serde_json::json;

use super::{Backups, bounds, flip, next_second, payloads, warns, with_streams};
use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::{blob, call};
use crate::support::faults::WallClock;
use crate::support::replica_set::client;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dead_broker_costs_only_the_new_records_of_its_shards() {
    let mut brokers = Brokers::start_with(2, |it| {
        it.streams
            .push(ShardedSpec::new("wide", 16).led_by(&[0, 1]))
    });
    let (mut backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    client(&brokers, 1)
        .await
        .1
        .must_publish(SECOND, "early")
        .await;
    let whole = backups.create("");
    brokers.kill(1);
    for name in [FIRST, "wide"] {
        s.must_publish(name, "late").await;
    }
    backups.is_refused(
        "create --timeout 0s",
        3,
        &format!("second/0 is only saved as of backup {whole}"),
    );
    backups.run("prune --keep 1 --yes");
    assert_eq!(backups.states(), ["partial", "whole"]);
    backups.is_refused(
        "list --max-age 1s",
        1,
        &format!("the newest whole one is {whole}"),
    );

    let target = with_streams(&[]);
    backups.turn_to(&target);
    backups.run("restore @first");
    backups.is_refused("restore --skip-existing", 1, "wide/15 is only saved as of");
    for (name, payload) in [(FIRST, "late"), ("wide", "late"), (SECOND, "early")] {
        assert_eq!(payloads(&target, name).await, [payload]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_mended_if_the_brokers_have_the_records_and_is_outlived_if_not() {
    let mut brokers = Brokers::start(1);
    let (mut backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    s.must_publish(FIRST, "one").await;
    let first = backups.create("");
    let file = backups.files("blocks").remove(0);
    s.must_publish(SECOND, "other").await;
    for (flags, is_verified) in [("", false), (" --trust-files", true)] {
        flip(&file);
        if is_verified {
            backups.is_refused("verify", 5, "checksum");
            backups.is_refused("list --max-age 1h", 1, "none is whole");
        }
        s.must_publish(FIRST, "more").await;
        backups.create(flags);
        assert_eq!(backups.run("verify")["warnings"], json!([]));
    }

    flip(&file);
    let target = with_streams(&[]);
    backups.turn_to(&target);
    backups.is_refused("restore @first @second", 5, "first is left out");
    assert_eq!(payloads(&target, SECOND).await, ["other"]);

    brokers.kill(0);
    flip(
        &backups
            .dir
            .path()
            .join(format!("manifests/{first}.manifest")),
    );
    backups.create("");
    backups.is_refused("verify", 5, &first);
    warns(&backups.run("verify"), &[&first, ".blocks"]);
    backups.is_refused("verify --strict", 5, ".blocks");
    backups.run("prune --keep 1 --yes");
    assert_eq!(
        backups.run("list --max-age 1h")["backups"]
            .as_array()
            .unwrap()
            .len(),
        1
    );
    assert!(file.exists(), "the damaged manifest may be replaced yet");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_shard_that_was_trimmed_past_the_time_limit_comes_back_empty() {
    let brokers = Brokers::start_with(1, |it| {
        it.streams.push(ShardedSpec {
            retention_bytes: Some(1 << 20),
            ..ShardedSpec::new("two", 2)
        })
    });
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    for key in 0..8 {
        let commit = json!({"type": "commit", "entity_key": blob(&key.to_string()), "event": blob("early"), "changes": []});
        call(&mut s, "two", commit).await;
    }
    let until = next_second().await;
    while bounds(&brokers, "two").await.start == 0 {
        assert!(
            s.must_publish("two", vec![0; 1 << 20]).await < 2000,
            "no trim"
        );
    }
    backups.create("");
    warns(
        &backups.run(&format!(
            "restore @two --as @cut --until {until} --keep-offsets"
        )),
        &["two/0: these shards come back without"],
    );
    assert!(payloads(&brokers, "cut").await.is_empty());
    let other = call(
        &mut s,
        "cut",
        json!({"type": "stream_read", "shard": 1, "from": 0}),
    )
    .await;
    assert_eq!(other["records"][0]["payload"], blob("early"));
}

#[test_host::needs(faketime)]
#[test]
fn a_wrong_clock_spoils_neither_this_backup_nor_later_ones() {
    let clock = WallClock::start();
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    clock.set_offset(5 * 86_400);
    let run_ahead = |line| {
        assert!(
            backups
                .command(line)
                .envs(clock.env())
                .output()
                .unwrap()
                .status
                .success()
        )
    };
    run_ahead("create");
    backups.run("list --max-age 1h");

    let misdated = backups.files("manifest").remove(0);
    fs::rename(
        &misdated,
        misdated.with_file_name("2999-01-01T00-00-00Z.manifest"),
    )
    .unwrap();
    let (second, third) = (backups.create(""), backups.create(""));
    assert!(*third < *"2999");
    run_ahead("prune --keep 1 --keep-within 1d --yes");
    assert_eq!(
        backups.run("prune --keep 1 --yes")["backups"],
        json!([second, "2999-01-01T00-00-00Z"])
    );
}
