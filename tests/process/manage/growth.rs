//! What an operator needs to grow a cluster: checks that fail when clients would not be served, and a view of the shards.

use std::net::{TcpListener, UdpSocket};

use serde_json::Value;

use super::Operator;
use super::checks::publish;
use crate::etcd::harness::{prepare, start};
use crate::support::PATIENCE;
use crate::support::brokers::Brokers;
use crate::support::command::{Ran, felix, run};

fn certs(brokers: &Brokers, line: &str) {
    let mut command = felix(&["certs", "--dir"]);
    command.arg(brokers.cluster.dir()).args(line.split(' '));
    assert_eq!(run(&mut command, PATIENCE).code(), 0);
}

/// Runs `check` with the settings of a broker, of which `changes` replace some. Returns the checks that fail.
fn failed_checks(brokers: &mut Brokers, node: usize, changes: &[(&str, &str)]) -> Vec<String> {
    let mut spec = brokers.cluster.node_mut(node).command_mut().clone();
    spec.args[0] = "check".into();
    for (flag, value) in changes {
        match spec.args.iter().position(|arg| arg == flag) {
            Some(at) => spec.args[at + 1] = value.into(),
            None => spec.args.extend([flag.into(), value.into()]),
        }
    }
    let ran = run(felix(&spec.args).arg("--json").envs(spec.env), PATIENCE);
    let report: Value = ran.stdout.parse().unwrap_or_else(|_| panic!("{ran:?}"));
    let checks = report["checks"].as_array().unwrap().iter();
    let failed: Vec<_> = checks
        .filter(|check| check["status"] == "fail")
        .map(|check| format!("{}: {}", check["name"], check["cause"]).replace('"', ""))
        .collect();
    assert_eq!(ran.code(), if failed.is_empty() { 0 } else { 6 }, "{ran:?}");
    failed
}

#[track_caller]
fn assert_fails(brokers: &mut Brokers, node: usize, changes: &[(&str, &str)], says: &str) {
    let failed = failed_checks(brokers, node, changes);
    let is_named = matches!(&failed[..], [only] if only.contains(says));
    assert!(is_named, "{changes:?}: {failed:?}");
}

fn status(brokers: &Brokers, flags: &[&str]) -> Ran {
    let nodes = brokers.cluster.nodes().iter();
    let admins = nodes.map(|node| node.admin_addr().to_string());
    run(felix(&["status"]).args(flags).args(admins), PATIENCE)
}

#[test_host::needs(etcd)]
#[test]
fn a_certificate_that_clients_refuse_fails_every_check() {
    let mut brokers = prepare(3, |_| {});
    certs(&brokers, "--node node-1 --node node-2 --name felix.example");
    brokers.start_all();
    let lacks_name = "the certificate of node-3: it is for [localhost, node-3, 127.0.0.1], and not for felix.example";
    assert_fails(&mut brokers, 2, &[], lacks_name);
    let operator = Operator::of(&brokers);
    operator.is_refused("status --check", 1, lacks_name);
    let ran = status(&brokers, &["--check"]);
    assert!(
        ran.code() == 1 && ran.stdout.contains(lacks_name),
        "{ran:?}"
    );
    operator.json("status --wait --server-name localhost");

    certs(&brokers, "--node node-3");
    assert_eq!(failed_checks(&mut brokers, 2, &[]), [""; 0]);
    brokers.stop(2);
    brokers.start_node(2);
    let ca = brokers.cluster.ca().display().to_string();
    operator.json(&format!("status --wait --ca {ca}"));
    assert_eq!(status(&brokers, &["--wait"]).code(), 0);
    assert!(brokers.status(2)["certificate_expiry_s"]["client"].as_i64() > Some(0));

    let other = brokers.cluster.dir().join("other");
    let mut command = felix(&["certs", "--node=node-3", "--name=felix.example", "--dir"]);
    assert_eq!(run(command.arg(&other), PATIENCE).code(), 0);
    let file = |name: &str| other.join(name).display().to_string();
    let cert = file("node-3/client-cert.pem");
    let key = file("node-3/client-key.pem");
    let changes = [("--client-cert", &*cert), ("--client-key", &*key)];
    assert_fails(&mut brokers, 2, &changes, "another authority");
    let ran = status(&brokers, &["--check", "--ca", &file("ca.pem")]);
    assert_eq!(ran.stdout.matches("do not verify it").count(), 3, "{ran:?}");
}

#[test_host::needs(etcd)]
#[test]
fn check_tries_the_peer_certificate_of_a_new_broker() {
    let mut brokers = prepare(2, |_| {});
    brokers.start_node(0);
    certs(&brokers, "--node node-9");
    let own = brokers.cluster.dir().to_owned();
    let other = own.join("other");
    let mut command = felix(&["certs", "--node=node-9", "--dir"]);
    assert_eq!(run(command.arg(&other), PATIENCE).code(), 0);
    let both = own.join("both.pem");
    let authorities = [&own, &other].map(|dir| std::fs::read(dir.join("ca.pem")).unwrap());
    std::fs::write(&both, authorities.concat()).unwrap();

    // Both ends accept; this end refuses the other; the other refuses this one.
    for (issuer, ca, failures) in [
        (&own, own.join("ca.pem"), 0),
        (&other, other.join("ca.pem"), 1),
        (&other, both, 1),
    ] {
        let file = |name| issuer.join(name).display().to_string();
        let changes = [
            ("--node-id", "node-9"),
            ("--internal-tls-cert", &file("node-9/peer-cert.pem")),
            ("--internal-tls-key", &file("node-9/peer-key.pem")),
            ("--internal-tls-ca", ca.to_str().unwrap()),
        ];
        let failed = failed_checks(&mut brokers, 1, &changes);
        assert_eq!(failed.len(), failures, "{failed:?}");
        let is_named = |line: &String| line.starts_with("peer-certificate: node-1 at");
        assert!(failed.iter().all(is_named), "{failed:?}");
    }
}

#[test_host::needs(etcd)]
#[test]
fn check_tries_the_addresses_and_the_catalog() {
    let mut brokers = prepare(2, |_| {});
    brokers.start_node(0);
    let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
    let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
    let udp_addr = udp.local_addr().unwrap().to_string();
    let tcp_addr = tcp.local_addr().unwrap().to_string();
    let first = brokers.cluster.node(0).client_addr().to_string();
    let wildcard = format!("0.0.0.0:{}", brokers.cluster.node(1).client_addr().port());
    let own_port = brokers.cluster.node(0).client_addr().port();
    let elsewhere = format!("127.0.0.2:{own_port}");
    let _stranger = UdpSocket::bind(&elsewhere).unwrap();
    let other_prefix = format!("{}/other", brokers.etcd().url());

    // The first broker runs, and the second does not.
    for node in [0, 1] {
        assert_eq!(failed_checks(&mut brokers, node, &[]), [""; 0]);
    }
    for (node, flag, value, says) in [
        (0, "--internal-listen", &*udp_addr, "internal-listen: port"),
        (0, "--client-listen", &*elsewhere, "client-listen: port"),
        (1, "--admin-listen", &*tcp_addr, "admin-listen: port"),
        (1, "--client-advertise", &*first, "node-1 is registered at"),
        (1, "--catalog", &*other_prefix, "there is no cluster"),
        // An address that is reserved for documentation. It is only bound, never dialled.
        (0, "--client-listen", "203.0.113.77:5000", "has no address"),
    ] {
        assert_fails(&mut brokers, node, &[(flag, value)], says);
    }
    let failed = failed_checks(&mut brokers, 1, &[("--node-id", "node-1")]).join("\n");
    assert!(failed.contains("is registered as node-1"), "{failed}");
    let changes = [("--node-id", "node-9"), ("--client-listen", &*wildcard)];
    let failed = failed_checks(&mut brokers, 1, &changes).join("\n");
    assert!(
        failed.contains("no address that others can dial"),
        "{failed}"
    );
    let failed = failed_checks(&mut brokers, 1, &[("--catalog", "/no/such/file")]);
    assert!(failed.iter().any(|line| line.starts_with("catalog: ")));

    let nobody = format!("etcd://{}", brokers.cluster.node(1).admin_addr());
    assert_fails(
        &mut brokers,
        1,
        &[("--catalog", &nobody)],
        "does not answer",
    );
}

#[test_host::needs(etcd)]
#[test]
fn two_brokers_at_one_client_address_fail_the_check() {
    let mut brokers = prepare(2, |_| {});
    let first = brokers.cluster.node(0).client_addr();
    let second = brokers.cluster.node_mut(1).command_mut();
    second
        .args
        .push(format!("--client-advertise={first}").into());
    brokers.start_all();
    Operator::of(&brokers).is_refused("status --check", 1, "node-1 and node-2 both tell clients");
}

#[test_host::needs(etcd)]
#[test]
fn versions_cores_and_shards_are_shown_and_the_number_of_shards_is_fixed() {
    let mut brokers = start(1, |spec| spec.cores_per_node = 2);
    let operator = Operator::of(&brokers);
    let name = "stream/t1/default/wide";
    operator.change(&format!("create {name} --shards 4"));
    publish(&brokers, "wide", 1 << 20, 1);
    let version = env!("CARGO_PKG_VERSION");
    let broker = &operator.json("status")["brokers"][0];
    assert!(
        broker["version"] == version && broker["cores"] == 2,
        "{broker}"
    );
    operator.is_refused("status", 0, &format!("  {version}    2\n"));

    let listed = operator.json(&format!("shards {name}"));
    let shards = listed["shards"].as_array().unwrap();
    let sizes = shards
        .iter()
        .map(|shard| shard["stored_bytes"].as_u64().unwrap() >> 20);
    assert_eq!(Vec::from_iter(sizes), [1, 0, 0, 0]);
    assert!(shards.iter().all(|shard| shard["leader"] == "node-1"));
    let status = brokers.status(0);
    for core in [0, 1] {
        assert_eq!(
            shards.iter().filter(|shard| shard["core"] == core).count(),
            2
        );
        let has_records = status["cores"][core]["shards"]
            .to_string()
            .contains("wide#0");
        assert_eq!(has_records, shards[0]["core"] == core, "{listed}");
    }
    operator.is_refused(&format!("shards {name}"), 0, "SHARD  LEADER  CORE  SIZE");
    operator.is_refused("shards stream/t1/default/none", 2, "there is no");
    for verb in ["set", "create"] {
        let line = format!("{verb} {name} --shards 8 --yes");
        operator.is_refused(&line, 2, "data cores of all brokers (2 today)");
    }

    brokers.stop(0);
    let broker = &operator.json("status")["brokers"][0];
    assert!(
        broker["version"].is_null() && broker["cores"] == 2,
        "{broker}"
    );
    let shard = &operator.json(&format!("shards {name}"))["shards"][0];
    assert!(
        shard["core"].is_null() && shard["stored_bytes"].is_null(),
        "{shard}"
    );
}
