//! No offset or version is given out twice after a restore or `log delete`, and replicas protect what is restored.

use std::time::Duration;

use felix_uring::wire::client::PublishOutcome;
use felix_uring_server::local_cluster::CACHE;
use serde_json::json;
use storage_uring::LogKind;

use super::{Backups, on_etcd, read, with_streams};
use crate::clients::shell::succeeds;
use crate::etcd::harness::start;
use crate::manage::Operator;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{blob, call};
use crate::support::command::{Ran, felix, run};
use crate::support::replica_set::{
    Log, assert_replicas_equal, assign, client, replicated, wait_level,
};
use crate::support::{PATIENCE, eventually, within};

async fn publish(brokers: &Brokers, name: &str) -> u64 {
    let (_client, mut stream) = client(brokers, 0).await;
    within(PATIENCE, "an open shard", async {
        loop {
            if let PublishOutcome::Accepted { offset } = stream.publish(name, "record").await {
                return offset.unwrap();
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await
}

/// Returns the version of a new key.
async fn put(brokers: &Brokers, key: &str) -> u64 {
    let put =
        json!({"type": "cache_put_if", "key": key, "value": blob("v"), "condition": "absent"});
    let (_client, mut stream) = client(brokers, 0).await;
    let answer = call(&mut stream, CACHE, put).await;
    answer["version"].as_u64().unwrap()
}

/// Runs `log delete` on a stopped broker.
fn delete(brokers: &Brokers, node: usize, arguments: &str) -> Ran {
    let mut command = felix(&["log", "delete", "--yes"]);
    command.args(arguments.split(' '));
    run(command.arg(brokers.cluster.node(node).data_dir()), PATIENCE)
}

#[track_caller]
fn must_delete(brokers: &Brokers, node: usize, arguments: &str) {
    let ran = delete(brokers, node, arguments);
    assert_eq!(ran.code(), 0, "{}", ran.text());
}

/// Takes all streams and caches out of the catalog file of running brokers.
fn remove_names(brokers: &Brokers, generation: i64) {
    brokers.edit_catalog(|catalog| {
        catalog.retain(|key, _| !["stream", "cache", "assignment"].contains(&key));
        catalog["generation"] = generation.into();
    });
}

fn wait_removed(brokers: &Brokers, node: usize) {
    let identity = brokers.cluster.node(node).data_dir().join("identity");
    eventually("the removal", || {
        std::fs::read_to_string(&identity)
            .unwrap()
            .contains(r#""names":{}"#)
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clusters_that_know_nothing_of_each_other_restore_one_backup_to_different_offsets() {
    let source = Brokers::start(1);
    let mut backups = Backups::of(&source);
    publish(&source, FIRST).await;
    backups.create("");
    let mut offsets = vec![publish(&source, FIRST).await];
    let mut versions = vec![put(&source, "late").await];
    for _ in 0..2 {
        let target = with_streams(&[]);
        remove_names(&target, 2);
        wait_removed(&target, 0);
        backups.turn_to(&target);
        backups.run("restore");
        let (_client, mut s) = client(&target, 0).await;
        for offset in &offsets {
            let answer = call(&mut s, FIRST, read(offset + 1)).await;
            assert!(answer["reason"].is_string(), "{answer}");
        }
        let replayed = succeeds(&target, &format!("consume @{FIRST} --from 1h"), "");
        assert_eq!(replayed, "record\n");
        let version = put(&target, "late").await;
        assert!(!versions.contains(&version), "{version}");
        versions.push(version);
        offsets.push(publish(&target, FIRST).await);
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_cluster_remembers_the_offsets_of_removed_names() {
    let lost = on_etcd();
    let replacement = on_etcd();
    let mut backups = Backups::of(&lost);
    let create = "create stream/t1/default/brief";
    Operator::of(&lost).change(create);
    let before = publish(&lost, "brief").await;
    Operator::of(&lost).change("remove stream/t1/default/brief --now");
    backups.create("");
    backups.turn_to(&replacement);
    backups.run("restore --skip-existing");
    Operator::of(&replacement).change(create);
    assert!(publish(&replacement, "brief").await > before);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_restore_says_again_how_the_offsets_have_moved() {
    let brokers = on_etcd();
    let backups = Backups::of(&brokers);
    publish(&brokers, "s0").await;
    backups.create(" @s0");
    let shift = backups.restore("@s0 --as @copy");
    assert!(shift > 0);
    assert_eq!(backups.restore("@s0 --as @copy"), shift);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn with_a_file_a_restore_begins_above_what_the_brokers_have_served() {
    let mut brokers = with_streams(&["s0"]);
    let backups = Backups::of(&brokers);
    publish(&brokers, "s0").await;
    backups.create(" @s0");
    let mut last = publish(&brokers, "s0").await;
    for generation in [10, 20, 30] {
        remove_names(&brokers, generation);
        wait_removed(&brokers, 0);
        backups.is_refused("restore", 7, "still holds records");
        brokers.stop(0);
        // The second round stands for many uses of the name that no backup knows of.
        let far = if generation == 20 {
            " --next-offset 900000000000000"
        } else {
            ""
        };
        must_delete(&brokers, 0, &format!("--stream t1/default/s0{far}"));
        brokers.start_node(0);
        let shift = backups.restore("@s0");
        assert!(shift > last, "{shift} after {last}");
        last = publish(&brokers, "s0").await;
    }
    assert!(last > 900_000_000_000_000);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_replica_goes_on_above_its_deleted_records() {
    for mut brokers in [with_streams(&["s0"]), on_etcd()] {
        let mut offset = publish(&brokers, "s0").await;
        let mut version = put(&brokers, "k").await;
        for _ in 0..2 {
            brokers.stop(0);
            for name in ["--stream t1/default/s0", "--cache t1/default/primary"] {
                must_delete(&brokers, 0, name);
                must_delete(&brokers, 0, name);
            }
            brokers.start_node(0);
            let next_offset = publish(&brokers, "s0").await;
            let next_version = put(&brokers, "k").await;
            assert!(next_offset > offset + 1 && next_version > version + 1);
            (offset, version) = (next_offset, next_version);
        }
        assert_eq!(offset, 20_000_000_000_000);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_are_all_deleted_go_on_together_above_their_records() {
    const LOG: Log = Log::of(LogKind::Stream, "kept");
    const NAME: &str = "--stream t1/default/kept";
    const STEP: u64 = 10_000_000_000_000;
    let mut brokers = Brokers::start_with(3, |spec| {
        spec.streams = vec![replicated("kept", 3, "quorum").led_by(&[0])];
    });
    let declared = std::fs::read_to_string(brokers.cluster.catalog()).unwrap();
    publish(&brokers, "kept").await;
    wait_level(&brokers, 0, LOG, 1).await;

    // While the catalog has the stream, only the operator knows whether the followers are deleted too.
    brokers.cluster.stop().unwrap();
    let refused = delete(&brokers, 0, NAME);
    let advice = format!("--next-offset {STEP}");
    assert!(
        refused.code() == 2 && refused.text().contains(&advice),
        "{refused:?}"
    );
    must_delete(&brokers, 0, &format!("{NAME} {advice}"));
    for follower in [1, 2] {
        must_delete(&brokers, follower, NAME);
    }
    (0..3).for_each(|node| brokers.start_node(node));
    assert_eq!(publish(&brokers, "kept").await, STEP);
    wait_level(&brokers, 0, LOG, STEP + 1).await;

    remove_names(&brokers, 10);
    (0..3).for_each(|node| wait_removed(&brokers, node));
    brokers.cluster.stop().unwrap();
    (0..3).for_each(|node| must_delete(&brokers, node, NAME));
    brokers.edit_catalog(|catalog| {
        *catalog = declared.parse().unwrap();
        catalog["generation"] = 11.into();
    });
    assign(&brokers, "stream", "kept", 11, &[0, 1, 2]);
    (0..3).for_each(|node| brokers.start_node(node));
    assert_eq!(publish(&brokers, "kept").await, 2 * STEP);
    wait_level(&brokers, 0, LOG, 2 * STEP + 1).await;
    assert_eq!(
        assert_replicas_equal(&mut brokers, &[0, 1, 2], LOG)
            .records
            .len(),
        1
    );
}

#[test_host::needs(etcd)]
#[test]
fn a_restore_that_raises_the_replicas_to_three_means_quorum() {
    let on_etcd = start(3, |spec| {
        spec.streams = vec![
            replicated("one", 1, "leader"),
            replicated("three", 3, "leader"),
            replicated("rising", 3, "leader"),
        ];
    });
    // As during a raise of its replicas, which stays unfinished because no majority of seven has joined.
    let key = "spec/stream/t1/default/rising";
    let mut rising = on_etcd.etcd().keys().unwrap()[key].clone();
    (rising["replicas"], rising["becomes_quorum"]) = (7.into(), true.into());
    on_etcd.etcdctl(&format!("put /felix-uring/{key} {rising}"));
    let mut backups = Backups::of(&on_etcd);
    backups.create("");
    let cases = [
        ("@rising --replicas 3", "quorum"),
        ("@one --replicas 3", "quorum"),
        ("@one --replicas 3 --consistency leader", "leader"),
        ("@one --replicas 2", "leader"),
        ("@three --replicas 3", "leader"),
    ];
    for (number, (arguments, level)) in cases.into_iter().enumerate() {
        backups.restore(&format!("{arguments} --as @copy{number}"));
        let keys = on_etcd.etcd().keys().unwrap();
        let spec = &keys[&format!("spec/stream/t1/default/copy{number}")];
        assert_eq!(spec["consistency"], level, "{arguments}");
    }
    drop(on_etcd);

    let with_file = Brokers::start(3);
    backups.turn_to(&with_file);
    for (number, (arguments, level)) in cases.into_iter().enumerate() {
        backups.restore(&format!("{arguments} --as @copy{number}"));
        let text = std::fs::read_to_string(&backups.catalog_file).unwrap();
        let catalog: toml::Table = text.parse().unwrap();
        let stream = catalog["stream"].as_array().unwrap().last().unwrap();
        assert_eq!(stream["consistency"].as_str(), Some(level), "{arguments}");
    }
}
