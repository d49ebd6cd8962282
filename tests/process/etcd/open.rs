//! Brokers, and the commands that create a cluster, refuse an etcd beyond loopback that needs no credentials.

use std::process::Command;

use felix_uring_server::local_cluster::EtcdSpec;

use super::harness::prepare;
use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};
use crate::support::netns::Net;

/// Runs `test` with one stopped broker and its open etcd, on a host of a private network.
fn on_network(test: impl FnOnce(Brokers) + Send) {
    let net = Net::of(1);
    net.run(|| {
        let mut brokers = prepare(1, |spec| {
            spec.sites = net.sites();
            spec.etcd = Some(EtcdSpec {
                sites: net.sites(),
                ..EtcdSpec::new(1)
            });
        });
        let token = brokers.file(0, "admin-token");
        std::fs::write(&token, "0123456789abcdef").unwrap();
        let node = brokers.cluster.node_mut(0);
        node.set_flag("--admin-token-file", token);
        let variables = &mut node.command_mut().env;
        variables.retain(|(name, _)| name != "FELIX_TRUSTED_NETWORK");
        test(brokers);
    });
}

/// Runs `verb` on the broker's host, with the broker's settings.
fn with_settings(brokers: &mut Brokers, verb: &str) -> Ran {
    let spec = brokers.cluster.node_mut(0).command_mut();
    let mut command = Command::new(&spec.program);
    for arg in &spec.args {
        if arg == "serve" {
            command.args(verb.split(' '));
        } else {
            command.arg(arg);
        }
    }
    run(command.envs(spec.env.clone()), PATIENCE)
}

fn on_new_prefix(brokers: &Brokers, line: &str) -> Ran {
    let url = format!("{}/new", brokers.etcd().url());
    let mut command = felix(&["cluster"]);
    command.args(line.split(' ')).args(["--catalog", &url]);
    run(command.current_dir(brokers.cluster.dir()), PATIENCE)
}

#[track_caller]
fn assert_refused(ran: &Ran, code: i32, cause: &str) {
    let text = ran.text();
    assert!(
        ran.code() == code && text.contains(cause) && text.contains("trusted-network = true"),
        "{ran:?}"
    );
}

#[test_host::needs(etcd, netns)]
#[test]
fn an_etcd_without_credentials_needs_a_trusted_network() {
    on_network(|mut brokers| {
        let cause = "no credentials are set";
        for line in [
            "init --yes",
            "init --dry-run",
            "init --yes --trusted-network=false",
            "import catalog.toml --yes",
            "recover --yes",
        ] {
            assert_refused(&on_new_prefix(&brokers, line), 2, cause);
        }
        for verb in ["serve --check-config", "serve"] {
            assert_refused(&with_settings(&mut brokers, verb), 2, cause);
        }

        let ran = on_new_prefix(&brokers, "init --yes --trusted-network");
        assert_eq!(ran.code(), 0, "{ran:?}");
        let node = brokers.cluster.node_mut(0);
        node.command_mut().args.push("--trusted-network".into());
        brokers.start_node(0);
    });
}

#[test_host::needs(etcd, netns)]
#[test]
fn credentials_count_only_if_etcd_demands_them() {
    on_network(|mut brokers| {
        brokers.etcdctl("user add root:secret");
        std::fs::write(brokers.cluster.dir().join("password"), "secret").unwrap();
        let password = brokers.cluster.dir().join("password");
        let node = brokers.cluster.node_mut(0);
        node.set_flag("--catalog-user", "root");
        node.set_flag("--catalog-password-file", password);
        let init = "init --yes --catalog-user root --catalog-password-file password";

        let cause = "answers without credentials";
        assert_refused(&with_settings(&mut brokers, "check"), 6, cause);
        assert_refused(&with_settings(&mut brokers, "serve"), 2, cause);
        assert_refused(&on_new_prefix(&brokers, init), 2, cause);

        brokers.etcdctl("auth enable");
        let ran = on_new_prefix(&brokers, init);
        assert_eq!(ran.code(), 0, "{ran:?}");
        brokers.start_node(0);
    });
}
