//! Backups keep up with retention, and restores with many names.

use std::collections::BTreeSet;

use felix_uring_server::local_cluster::ShardedSpec;

use super::{Backups, bounds, on_etcd, with_streams};
use crate::support::brokers::Brokers;
use crate::support::replica_set::client;
use crate::support::{PATIENCE, eventually, within};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_waits_for_a_backup_that_is_slower_than_the_publishers() {
    let brokers = Brokers::start_with(1, |it| {
        it.streams.push(ShardedSpec {
            retention_bytes: Some(8 << 20),
            ..ShardedSpec::new("busy", 1)
        })
    });
    let (backups, (_client, mut s)) = (Backups::of(&brokers), client(&brokers, 0).await);
    for _ in 0..7 {
        s.must_publish("busy", vec![0; 1 << 20]).await;
    }
    let mut create = backups.command("create @busy --rate 1MiB").spawn().unwrap();
    eventually("the first block", || {
        backups.files("partial").len() + backups.files("blocks").len() > 0
    });
    for _ in 0..20 {
        s.must_publish("busy", vec![0; 1 << 20]).await;
    }
    assert!(create.wait().unwrap().success());
    backups.run("restore @busy --as @saved --retention-bytes 0 --keep-offsets");
    assert_eq!(bounds(&brokers, "saved").await.start, 0);
    within(PATIENCE, "a trim", async {
        while bounds(&brokers, "busy").await.start == 0 {}
    })
    .await;
}

#[test_host::needs(etcd)]
#[test]
fn many_names_are_restored_with_few_changes_of_the_catalog() {
    let target = on_etcd();
    let names = Vec::from_iter((0..156).map(|it| format!("n{it}")));
    let source = with_streams(&Vec::from_iter(names.iter().map(String::as_str)));
    let mut backups = Backups::of(&source);
    backups.create("");
    backups.turn_to(&target);
    backups.run(&format!("restore @{}", names.join(" @")));
    let specs = target.etcdctl("get --prefix /felix-uring/spec/stream/t1/default/n");
    assert_eq!(specs["count"], names.len());
    let revisions = specs["kvs"]
        .as_array()
        .unwrap()
        .iter()
        .map(|it| it["mod_revision"].as_u64().unwrap());
    assert!(BTreeSet::from_iter(revisions).len() < 10);
}
