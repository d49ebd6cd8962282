//! Migrates from a catalog file to etcd and back, under load. `FELIX_OLD_BROKER` names an older binary to start with.

use std::ffi::OsString;

use felix_uring_server::local_cluster::{EtcdSpec, LocalEtcd};

use super::{Operator, S0};
use crate::etcd::harness::{declare, fails_over, sleep_s, start};
use crate::etcd::load::Load;
use crate::support::brokers::{BROKER, Brokers, default_timeouts};
use crate::support::eventually;

fn restart_with(brokers: &mut Brokers, node: usize, catalog: impl Into<OsString>, load: &Load) {
    let node = brokers.cluster.node_mut(node);
    node.command_mut().program = BROKER.into();
    node.set_flag("--catalog", catalog);
    node.restart().unwrap_or_else(|error| panic!("{error}"));
    load.wait_progress();
}

/// Repeats a command while it exits with status 7 (refused, here because a replica lags). Returns its output.
fn once_settled(operator: &Operator, line: &str) -> String {
    let mut printed = String::new();
    eventually(line, || {
        let ran = operator.run(line);
        println!("{}", ran.stderr);
        assert!([0, 7].contains(&ran.code()), "{ran:?}");
        printed = ran.stdout;
        ran.status.success()
    });
    printed
}

#[test_host::needs(etcd)]
#[test]
#[ignore = "long; run with --include-ignored"]
fn an_import_is_half_done_then_finished_and_exported() {
    let mut brokers = Brokers::start_with(3, |spec| {
        declare(spec);
        default_timeouts(spec);
        if let Some(old) = std::env::var_os("FELIX_OLD_BROKER") {
            spec.program.path = old.into();
            spec.env.retain(|(name, _)| name != "FELIX_OVERSUBSCRIBE");
        }
    });
    let etcd = LocalEtcd::start(brokers.cluster.dir(), &EtcdSpec::new(1)).unwrap();
    let (operator, load) = (Operator(etcd.url()), Load::start(&brokers));
    let s0 = || {
        etcd.keys()
            .unwrap()
            .remove(&format!("shard/{S0}/00000"))
            .unwrap()
    };
    let import = format!("import {} --yes", brokers.cluster.catalog().display());
    operator.is_refused(&import, 7, "node-1 does not answer");
    let admins: Vec<_> = brokers
        .cluster
        .nodes()
        .iter()
        .map(|node| node.admin_addr().to_string())
        .collect();
    once_settled(&operator, &format!("{import} --admin {}", admins.join(",")));
    let imported = s0();
    for node in [1, 2] {
        restart_with(&mut brokers, node, &operator.0, &load);
    }
    brokers.kill(0);
    sleep_s(4);
    operator.is_refused("import --finish --yes", 1, "node-1");
    brokers.start_node(0);
    load.wait_progress();
    assert_eq!(s0(), imported);

    restart_with(&mut brokers, 0, &operator.0, &load);
    operator.change("import --finish");
    operator.wait_healthy();
    assert_eq!(s0()["generation"], imported["generation"]);
    brokers.kill(0);
    load.wait_progress();
    brokers.start_node(0);

    let file = brokers.file(0, "exported.toml");
    std::fs::write(&file, once_settled(&operator, "export --yes")).unwrap();
    for node in 0..3 {
        restart_with(&mut brokers, node, &file, &load);
    }
    drop(etcd);
    load.verify(&mut brokers);
}

#[test_host::needs(etcd)]
#[test]
fn an_export_is_refused_while_a_replica_lags() {
    let mut brokers = start(3, |spec| {
        spec.extra_args
            .extend(["--catalog-lease-s=60", "--suspect-after-ms=60000"].map(String::from))
    });
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    brokers.kill(2);
    sleep_s(4);
    operator.is_refused("export --yes", 7, "s0/0 is behind on node-3");
    assert_eq!(operator.json("status")["cluster"]["state"], "running");
    drop(load);
}

#[test_host::needs(etcd)]
#[test]
fn an_export_is_undone() {
    let mut brokers = start(3, fails_over);
    let (operator, load) = (Operator::of(&brokers), Load::start(&brokers));
    let file = brokers.file(0, "exported.toml");
    std::fs::write(&file, once_settled(&operator, "export --yes")).unwrap();
    operator.is_refused("drain node-1 --yes", 1, "--undo");
    restart_with(&mut brokers, 0, &file, &load);
    operator.is_refused("export --undo --yes", 1, "node-1");
    restart_with(&mut brokers, 0, &operator.0, &load);
    operator.change("export --undo");
    operator.wait_healthy();
    brokers.kill(0);
    load.wait_progress();
    brokers.start_all();
    load.verify(&mut brokers);
}
