//! Clusters that are started from copies of data directories.

use std::path::Path;
use std::process::Command;

use felix_uring_server::local_cluster::KEY_ID;
use serde_json::Value;

use super::undo::{assert_holds, publish};
use super::{Operator, S0};
use crate::etcd::harness::{prepare, refused_start, start};
use crate::support::brokers::Brokers;
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually};

fn copy(from: &Path, to: &Path) {
    if to.is_dir() {
        std::fs::remove_dir_all(to).unwrap();
    }
    assert_eq!(
        run(Command::new("cp").arg("-a").args([from, to]), PATIENCE).code(),
        0
    );
}

/// Empties etcd, starts the brokers, and runs `cluster recover`. Returns its output, which must equal that of its dry
/// run.
fn recover(brokers: &mut Brokers) -> String {
    brokers.etcdctl("del --prefix /felix-uring/");
    let mut line = "recover".to_owned();
    for node in brokers.cluster.nodes_mut() {
        node.start().unwrap();
        line += &format!(" --admin {}", node.admin_addr());
    }
    for node in 0..brokers.cluster.nodes().len() {
        eventually("a running core", || {
            let status = brokers.cluster.node(node).status().unwrap_or_default();
            status["cores"][0]["phase"] == "serving"
        });
    }
    let [dry, real] = ["--dry-run", "--yes --wait --timeout 120s"].map(|flags| {
        let mut said = Operator::of(brokers).json(&format!("{line} {flags}"));
        said["outcome"] = Value::Null;
        said.to_string()
    });
    assert_eq!(dry, real);
    real
}

#[test_host::needs(etcd)]
#[test]
fn detached_copies_keep_a_stream_that_their_cluster_has_removed() {
    let mut original = start(3, |_| {});
    let mut drill = prepare(3, |_| {});
    publish(&original, "s0", "a");
    original.cluster.stop().unwrap();
    for (from, to) in original.cluster.nodes().iter().zip(drill.cluster.nodes()) {
        copy(from.data_dir(), to.data_dir());
    }

    let node = original.cluster.node_mut(0);
    node.set_flag("--if-copied", "detach");
    assert!(refused_start(node.command_mut()).contains("not a copy"));
    node.set_flag("--if-copied", "refuse");
    original.start_all();
    Operator::of(&original).change(&format!("remove {S0} --now"));
    let registered = || original.etcd().keys().unwrap()["node/node-1"].clone();
    let (before, own_etcd) = (registered(), drill.etcd().url());

    let node = drill.cluster.node_mut(0);
    node.set_flag("--catalog", original.etcd().url());
    assert!(refused_start(node.command_mut()).contains("is a copy of"));
    node.set_flag("--if-copied", "detach");
    node.set_flag(
        "--internal-advertise",
        original.cluster.node(0).internal_addr().to_string(),
    );
    assert!(refused_start(node.command_mut()).contains("would advertise"));
    node.set_flag("--internal-advertise", node.internal_addr().to_string());
    assert!(refused_start(node.command_mut()).contains("belongs to cluster"));
    node.set_flag("--catalog", own_etcd);

    for node in drill.cluster.nodes_mut() {
        node.set_flag("--if-copied", "detach");
    }
    assert!(recover(&mut drill).contains("5 shards keep their last leader"));
    let keys = drill.cluster.dir().join(format!("{KEY_ID}.jwks.json"));
    Operator::of(&drill).change(&format!("set tenant/t1 --jwks-file {}", keys.display()));
    assert_holds(&drill, "s0", &["a"]);
    drill.cluster.kill();
    drill.start_all();
    assert_holds(&drill, "s0", &["a", "end"]);
    let mixed = format!(
        "recover --dry-run --admin {}",
        original.cluster.node(0).admin_addr()
    );
    Operator::of(&drill).is_refused(&mixed, 2, "different clusters");
    assert_eq!(registered(), before);
    // No broker of `drill` may dial an original broker. Their CAs differ, so an attempt would fail and log the address.
    let logs = String::from_iter((0..3).map(|node| drill.log(node)));
    for node in original.cluster.nodes() {
        assert!(!logs.contains(&node.internal_addr().to_string()), "{logs}");
    }
}

#[test]
fn a_copy_refuses_a_catalog_file_that_names_its_original_peers() {
    let (mut original, mut drill) = (Brokers::start(2), Brokers::prepare_with(2, |_| {}));
    original.cluster.stop().unwrap();
    copy(
        original.cluster.node(0).data_dir(),
        drill.cluster.node(0).data_dir(),
    );
    drill.set_internal_addr("node-2", original.cluster.node(1).internal_addr());
    let node = drill.cluster.node_mut(0);
    assert!(refused_start(node.command_mut()).contains("is a copy of"));
    node.set_flag("--if-copied", "detach");
    assert!(refused_start(node.command_mut()).contains("give every node a new address"));
}

#[test_host::needs(etcd)]
#[test]
fn disks_of_different_ages_are_recovered_as_predicted_and_promoted_at_once() {
    let mut brokers = start(3, |_| {});
    let operator = Operator::of(&brokers);
    let dirs = [0, 1, 2].map(|node| brokers.cluster.node(node).data_dir().to_owned());
    publish(&brokers, "s0", "a");
    brokers.cluster.kill();
    for dir in &dirs[..2] {
        copy(dir, &dir.with_extension("old"));
    }
    brokers.start_all();
    publish(&brokers, "s0", "b");
    operator.change("remove stream/t1/default/s2 --now");
    eventually("the copy", || brokers.durable_offset(2, "s0") == 2);
    brokers.stop(2);
    brokers.cluster.kill();
    for dir in &dirs[..2] {
        copy(&dir.with_extension("old"), dir);
    }
    let mut disown = felix(&["log", "disown", "--yes"]);
    assert_eq!(run(disown.arg(&dirs[1]), PATIENCE).code(), 0);

    let said = recover(&mut brokers);
    for prediction in [
        "stay closed",
        "node-1 deletes its records of stream/t1/default/s2",
        "the log of node-1 ends at offset 1, not 2",
        "node-2 has another data directory",
    ] {
        assert!(said.contains(prediction), "{said}");
    }
    operator.is_refused(
        "promote --all --yes",
        7,
        &format!("make node-3 the leader of {S0}/0"),
    );
    operator.change("promote --all --accept-loss");
    assert_holds(&brokers, "s0", &["a", "b"]);
    operator.wait_healthy();
    let before = brokers.shard("s0").generation;
    operator.change("promote --all --accept-loss");
    assert_eq!(brokers.shard("s0").generation, before);
}
