//! Exit 0 means that everything asked for is there, and whatever comes back weaker is named.

use std::fs;

use serde_json::json;

use super::{Backups, on_etcd, payloads, warns, with_streams};
use crate::etcd::harness::{prepare, sleep_s, start};
use crate::manage::Operator;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::eventually;
use crate::support::replica_set::client;

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_backups_of_a_replacement_cluster_neither_stand_in_nor_push_out() {
    let on_file = || with_streams(&["s0"]);
    for start in [on_etcd as fn() -> _, on_file] {
        let lost = start();
        let replacement = start();
        let mut backups = Backups::of(&lost);
        client(&lost, 0).await.1.must_publish("s0", "kept").await;
        let id = backups.create("");
        backups.turn_to(&replacement);
        for line in ["create", "create", "prune --keep 1 --yes"] {
            backups.run(line);
        }
        for line in ["restore @s0 --as @again", "restore --skip-existing"] {
            backups.is_refused(line, 2, &format!("s0 has 1 records in backup {id}"));
        }
        backups.run(&format!("restore @s0 --as @again --backup {id}"));
        assert_eq!(payloads(&replacement, "again").await, ["kept"]);
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_name_comes_from_its_newest_backup_and_no_withdrawn_access_returns() {
    let brokers = on_etcd();
    let (backups, operator) = (Backups::of(&brokers), Operator::of(&brokers));
    let first = backups.create("");
    operator.change("remove stream/t1/default/events --now");
    backups.create("");
    client(&brokers, 0).await.1.must_publish("s0", "late").await;
    operator.change("revoke tenant/t1 --sub thief");
    backups.create(" @s0");
    for name in [
        "stream/t1/default/s0",
        "cache/t1/default/primary",
        "tenant/t1",
    ] {
        operator.change(&format!("remove {name} --now"));
    }
    backups.create("");

    backups.run(&format!(
        "restore @s0 --as @old --backup {first} --restore-access"
    ));
    assert!(brokers.etcd().keys().unwrap()["tenant/t1"]["revoked"]["thief"].is_u64());
    operator.change("revoke tenant/t1 --sub thief --undo");
    let report = backups.run("restore");
    warns(
        &report,
        &["events has 0 records", "lacks the revocation of \"thief\""],
    );
    assert_eq!(payloads(&brokers, "s0").await, ["late"]);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_retention_trims_no_restored_record_unannounced() {
    let target = start(1, |it| it.extra_args.push("--retention-age-s=1".into()));
    let source = Brokers::start(1);
    let mut backups = Backups::of(&source);
    client(&source, 0).await.1.must_publish(FIRST, "old").await;
    backups.create("");
    backups.turn_to(&target);
    sleep_s(3);
    backups.is_refused("restore @first", 2, "would at once trim all 1 records");
    let report = backups.run("restore @first --retention-age 1s --retention-bytes 1");
    warns(
        &report,
        &["1 of the 1 records", "--retention-bytes 0 keeps"],
    );
    backups.is_refused(
        "restore @first --retention-age 0s",
        2,
        "other replicas or retention",
    );
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_that_is_restored_before_all_brokers_have_joined_gets_its_replicas_later() {
    let mut target = prepare(3, |it| (it.streams, it.replicas) = (Vec::new(), 1));
    for prefix in ["node/node-2", "node/node-3", "shard/", "spec/"] {
        target.etcdctl(&format!("del --prefix /felix-uring/{prefix}"));
    }
    target.start_node(0);
    let source = Brokers::start_with(3, crate::etcd::harness::declare);
    let mut backups = Backups::of(&source);
    client(&source, 0).await.1.publish_until_taken("s0").await;
    backups.create(" @s0");
    drop(source);
    backups.turn_to(&target);
    warns(
        &backups.run("restore"),
        &["s0 has 1 of 3", "some names only"],
    );
    assert_eq!(payloads(&target, "s0").await.len(), 1);
    target.start_all();
    eventually("three replicas", || target.shard("s0").replicas.len() == 3);
}

#[test]
fn an_outdated_copy_of_the_catalog_is_noticed() {
    let brokers = Brokers::start(1);
    let mut backups = Backups::of(&brokers);
    let copy = backups.catalog_file.with_extension("copy");
    fs::copy(&backups.catalog_file, &copy).unwrap();
    backups.create("");
    backups.run("restore @first --as @newer");
    brokers.edit_catalog(|it| {
        _ = it["tenant"][0]
            .as_table_mut()
            .unwrap()
            .insert("suspended".into(), true.into())
    });
    brokers.wait_reloads(0, 2.0);
    backups.settings.push(("FELIX_CATALOG", copy));
    backups.is_refused("create", 1, "newer is not saved: node-1 serves it");
    assert_eq!(
        backups.run("list")["backups"][0]["gaps"][1]["name"],
        "tenant/t1"
    );
    backups.is_refused("restore @first --as @other", 2, "the catalog lacks it");
}

#[test]
fn a_closed_pipe_hides_no_fault() {
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    for (line, status) in [
        ("create @first @misspelt", 2),
        ("verify", 1),
        ("list --max-age 1h", 1),
    ] {
        let (_, closed) = std::io::pipe().unwrap();
        let ran = backups.command(line).stdout(closed).output().unwrap();
        assert_eq!(ran.status.code(), Some(status), "{line}: {ran:?}");
    }
    assert_eq!(backups.states(), ["partial"]);
}

#[test_host::needs(etcd)]
#[test]
fn no_backup_is_made_of_a_catalog_that_is_being_recovered() {
    let brokers = prepare(1, |_| {});
    let mut cluster = brokers.etcd().keys().unwrap()["cluster"].clone();
    cluster["state"] = json!("recovering");
    brokers.etcdctl(&format!("put /felix-uring/cluster {cluster}"));
    brokers.etcdctl("del --prefix /felix-uring/spec/");
    let backups = Backups::of(&brokers);
    backups.is_refused("create", 1, "recover");
    assert!(backups.files("manifest").is_empty());
}
