//! Nothing that is live or saved gets hurt.

use std::fs::{self, File};
use std::os::unix::fs::{chown, symlink};
use std::process::Command;
use std::time::UNIX_EPOCH;

use felix_uring_server::local_cluster::CACHE;
use serde_json::json;

use super::{Backups, bounds, commit, flip, on_etcd, poll, read, state_get, warns};
use crate::manage::Operator;
use crate::support::brokers::{Brokers, FIRST};
use crate::support::client::{blob, call};
use crate::support::faults::small_disk;
use crate::support::replica_set::client;

#[test_host::needs(mounts)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn neither_command_takes_the_disk_space_of_clients() {
    let disk = small_disk(200 << 20);
    let mut brokers = Brokers::prepare_with(1, |_| {});
    fs::remove_dir_all(brokers.cluster.node(0).data_dir()).unwrap();
    symlink(&disk.at, brokers.cluster.node(0).data_dir()).unwrap();
    brokers.start_node(0);
    let (mut backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    for _ in 0..56 {
        s.must_publish(FIRST, vec![0; 1 << 20]).await;
    }
    backups.create("");
    backups.is_refused(
        "restore @first --as @copy --dry-run",
        1,
        "the restore needs 59.5 MiB",
    );
    backups.is_refused(
        "restore @first --as @copy --ignore-limits --timeout 1s",
        1,
        "kept for clients",
    );
    backups.dir = tempfile::tempdir_in(&disk.at).unwrap();
    backups.is_refused("create", 1, "on a broker's disk");
    for _ in 0..12 {
        s.must_publish(FIRST, vec![0; 1 << 20]).await;
    }
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_does_not_use_up_the_quota_of_a_live_tenant() {
    let brokers = on_etcd();
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    Operator::of(&brokers).change("set tenant/t1 --stored-bytes 1500KB");
    s.must_publish("s0", vec![0; 1_000_000]).await;
    for _ in 0..8 {
        call(
            &mut s,
            CACHE,
            json!({"type": "cache_put", "key": "k", "value": blob(&"v".repeat(100_000))}),
        )
        .await;
    }
    brokers.wait_metric(0, "felix_tenant_stored_bytes", 1e6);
    backups.create("");
    backups.is_refused("restore @s0 --as @copy", 1, "stored_bytes of tenant/t1");
    backups.run("restore cache/t1/default/primary --as cache/t1/default/copy");
}

#[test_host::needs(root)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn root_writes_for_the_owner_of_the_directory() {
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    let owned = [backups.dir.path(), &backups.catalog_file];
    for path in owned {
        chown(path, Some(65_534), None).unwrap();
    }
    client(&brokers, 0)
        .await
        .1
        .must_publish(FIRST, "record")
        .await;
    for line in [
        "create",
        "restore @first --as @again",
        "prune --keep 1 --yes",
    ] {
        backups.run(line);
    }
    flip(&backups.files("blocks")[0]);
    backups.is_refused("verify", 5, "damaged");
    let foreign = Command::new("find")
        .args(owned)
        .args(["!", "-uid", "65534"])
        .output()
        .unwrap();
    assert!(
        foreign.status.success() && foreign.stdout.is_empty(),
        "{foreign:?}"
    );
}

/// Does by hand the two things that reach this mount from a `create` on another.
#[test]
fn a_command_on_another_mount_is_respected() {
    let brokers = Brokers::start(1);
    let backups = Backups::of(&brokers);
    backups.create("");
    let locks = backups.dir.path().join("locks");
    fs::create_dir_all(&locks).unwrap();
    let forwarded = File::create(locks.join("manifests")).unwrap();
    forwarded.lock_shared().unwrap();
    backups.is_refused("prune --keep 1 --yes", 1, "another mount");
    forwarded.unlock().unwrap();

    let claim = File::create(locks.join("create.elsewhere.1")).unwrap();
    for line in ["create", "prune --keep 1 --yes"] {
        backups.is_refused(line, 1, "another mount");
    }
    backups.run("verify");
    claim.set_modified(UNIX_EPOCH).unwrap();
    backups.run("prune --keep 1 --yes");
    assert_eq!(locks.read_dir().unwrap().count(), 2);
}

#[test_host::needs(etcd)]
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_offset_or_version_is_given_out_twice() {
    let brokers = on_etcd();
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    let put_if = |condition| json!({"type": "cache_put_if", "key": "k", "value": blob("v"), "condition": condition});
    let batch = json!({"type": "publish_idempotent", "producer_id": 7, "sequence": 0, "payloads": [blob("a")]});
    let ack = json!({"type": "group_ack", "shard": 0, "group": "g", "offset": 0});
    for request in [commit("k", "v"), batch.clone(), poll(), ack] {
        call(&mut s, "s0", request).await;
    }
    call(&mut s, CACHE, put_if(json!("absent"))).await;
    backups.create("");
    let mut given_out = Vec::new();
    for _ in 0..2 {
        for name in ["stream/t1/default/s0", "cache/t1/default/primary"] {
            Operator::of(&brokers).change(&format!("remove {name} --now"));
        }
        let shift = backups.restore("cache/t1/default/primary --keep-offsets");
        let put = call(&mut s, CACHE, put_if(json!({"version": 0}))).await;
        assert_eq!(
            (&put["applied"], &put["version"]),
            (&json!(true), &json!(shift + 1))
        );
        assert!(shift > 0);

        warns(
            &backups.run("restore @s0 --keep-offsets --dry-run"),
            &["will skip records"],
        );
        let first = backups.restore("@s0");
        assert_eq!(backups.run("restore @s0")["warnings"], json!([]));
        given_out.push(first + 2);
        assert_eq!(bounds(&brokers, "s0").await, first..first + 2);
        assert_eq!(call(&mut s, "s0", batch.clone()).await["offset"], first + 1);
        assert_eq!(call(&mut s, "s0", state_get("k")).await["version"], first);
        assert_eq!(
            call(&mut s, "s0", poll()).await["records"][0]["offset"],
            first + 1
        );
    }
    assert_eq!(
        call(&mut s, "s0", read(given_out[0])).await["reason"],
        "too_old"
    );
}
