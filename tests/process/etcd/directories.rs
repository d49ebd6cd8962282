//! Brokers whose data directory was emptied, copied or edited, or belongs to another node or cluster.

use std::path::Path;
use std::process::Command;

use felix_uring_server::local_cluster::free_ports;

use super::harness::{prepare, refused_start, sleep_s, start};
use super::load::Load;
use crate::replication::caught_up::wait_caught_up;
use crate::support::command::{felix, run};
use crate::support::{PATIENCE, eventually};

fn log_command(line: &str, dir: &Path) -> i32 {
    run(felix(&["log"]).args(line.split(' ')).arg(dir), PATIENCE).code()
}

/// Kills all brokers, deletes the log of an in-sync replica, and checks that no restarted follower is promoted.
#[test_host::needs(etcd)]
#[test]
fn a_deleted_log_is_no_longer_in_sync() {
    let mut brokers = start(3, |spec| spec.extra_args.push("--catalog-lease-s=5".into()));
    let load = Load::start(&brokers);
    brokers.cluster.kill();
    let before = brokers.shard("s0");
    let dir = brokers.cluster.node(before.in_sync[0]).data_dir();
    assert_eq!(log_command("delete --stream t1/default/s0 --yes", dir), 0);
    (1..3).for_each(|node| brokers.start_node(node));
    // Wait until the dead leader's etcd lease has expired and the planner has had time to promote a replica.
    sleep_s(8);
    assert_eq!(brokers.shard("s0").leader, before.leader);
    brokers.start_all();
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_former_leader_on_an_empty_directory_is_caught_up_only_once_it_is_refilled() {
    let mut brokers = start(3, |_| {});
    let load = Load::start(&brokers);
    let node = brokers.shard("s0").leader;
    eventually("records", || brokers.durable_offset(node, "s0") > 0);
    let stored = brokers.durable_offset(node, "s0");
    brokers.stop(node);
    std::fs::remove_dir_all(brokers.cluster.node(node).data_dir()).unwrap();
    brokers.start_node(node);
    assert!(!wait_caught_up(&brokers, node).contains("but"));
    assert!(brokers.durable_offset(node, "s0") >= stored);
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn disowning_changes_the_storage_id_of_a_stopped_broker() {
    let mut brokers = start(1, |_| {});
    let dir = brokers.cluster.node(0).data_dir().to_owned();
    let before = brokers.catalog_status(0)["storage"].clone();
    assert_ne!(log_command("disown --yes", &dir), 0);
    for (line, is_changed) in [("disown --dry-run", false), ("disown --yes", true)] {
        brokers.cluster.stop().unwrap();
        assert_eq!(log_command(line, &dir), 0);
        brokers.start_node(0);
        assert_eq!(brokers.catalog_status(0)["storage"] != before, is_changed);
    }
}

#[test_host::needs(etcd)]
#[test]
fn a_broker_says_that_it_waits_for_the_registration_of_its_former_directory() {
    let mut brokers = start(1, |_| {});
    let dir = brokers.cluster.node(0).data_dir().to_owned();
    brokers.kill(0);
    assert_eq!(log_command("disown --yes", &dir), 0);
    brokers.cluster.node_mut(0).start().unwrap();
    brokers.wait_log(0, "waiting for that registration to expire");
}

#[test_host::needs(etcd)]
#[test]
fn a_clone_of_a_running_broker_refuses_to_start() {
    let mut brokers = start(1, |_| {});
    let copy = brokers.file(0, "copy");
    brokers.cluster.stop().unwrap();
    assert_eq!(
        run(
            Command::new("cp")
                .arg("-a")
                .args([brokers.cluster.node(0).data_dir(), &copy]),
            PATIENCE
        )
        .code(),
        0
    );
    brokers.start_all();
    let load = Load::start(&brokers);
    let before = brokers.etcd().keys().unwrap();
    let node = brokers.cluster.node_mut(0);
    node.set_flag("--data-dir", copy);
    node.set_flag("--if-copied", "rejoin");
    for (side, port) in ["client", "internal", "admin"]
        .iter()
        .zip(free_ports(3).unwrap())
    {
        node.set_flag(&format!("--{side}-listen"), format!("127.0.0.1:{port}"));
    }
    let said = refused_start(node.command_mut());
    assert!(said.contains(&node.internal_addr().to_string()), "{said}");
    assert_eq!(brokers.etcd().keys().unwrap(), before);
    assert_eq!(load.failures(), Default::default());
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn a_broker_refuses_the_catalog_of_another_cluster() {
    let mut ours = start(1, |_| {});
    let theirs = prepare(1, |_| {});
    ours.kill(0);
    let revision = theirs.revision();
    let ids = [&ours, &theirs].map(|it| it.etcd().keys().unwrap()["cluster"]["id"].clone());
    let node = ours.cluster.node_mut(0);
    node.set_flag("--catalog", theirs.etcd().url());
    let said = refused_start(node.command_mut());
    assert!(
        ids.iter().all(|id| said.contains(id.as_str().unwrap())),
        "{said}"
    );
    // Without its stored copy of the catalog, the data directory looks as if it had never been used with etcd.
    std::fs::remove_file(node.data_dir().join("catalog.json")).unwrap();
    node.set_flag("--catalog", theirs.etcd().url() + "/mistyped");
    assert!(refused_start(node.command_mut()).contains("there is no cluster"));
    assert_eq!(theirs.revision(), revision);
}

#[test_host::needs(etcd)]
#[test]
fn a_directory_refuses_another_node_id_and_a_file_that_was_not_exported() {
    let mut brokers = start(3, |_| {});
    let file = brokers.cluster.catalog().to_owned();
    let dir = brokers.cluster.node(0).data_dir().to_owned();
    brokers.stop(0);
    brokers.cluster.node_mut(0).set_flag("--catalog", &file);
    assert!(refused_start(brokers.cluster.node_mut(0).command_mut()).contains("runs on etcd"));

    let mut cluster = brokers.etcd().keys().unwrap()["cluster"].clone();
    cluster["state"] = "frozen".into();
    brokers.etcdctl(&format!("put /felix-uring/cluster {cluster}"));
    let copy = brokers.file(1, "data/catalog.json");
    eventually("the stored copy", || {
        std::fs::read_to_string(&copy).unwrap().contains("frozen")
    });
    brokers.cluster.stop().unwrap();
    brokers.cluster.node_mut(1).set_flag("--catalog", &file);
    let said = refused_start(brokers.cluster.node_mut(1).command_mut());
    assert!(
        said.contains("goes back from generation") && !said.contains("runs on etcd"),
        "{said}"
    );

    brokers.cluster.node_mut(2).set_flag("--data-dir", dir);
    assert!(refused_start(brokers.cluster.node_mut(2).command_mut()).contains("belongs to node-1"));
}
