//! Runs with `--addr`, against a cluster that the tool did not start.

use std::path::Path;
use std::time::Duration;

use felix_uring_server::local_cluster::{BrokerProgram, Cluster, ClusterSpec, ShardedSpec};
use serde_json::{Value, json};

use crate::udp_relay::{self, UdpRelay};
use crate::{
    SERVE_FLAGS, bench, command_to_json, command_to_json_and_text, eventually, outcome, text,
};

pub(crate) fn cluster_spec(dir: &Path, brokers: usize) -> ClusterSpec {
    let program = BrokerProgram {
        path: crate::program().into(),
        args: vec!["broker".into()],
    };
    let mut spec = ClusterSpec::new(dir.join("cluster"), brokers, program);
    spec.extra_args = SERVE_FLAGS.map(String::from).into();
    spec
}

#[test]
fn a_protected_admin_port_is_asked_with_its_token_and_ca() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut cluster = Cluster::prepare(&cluster_spec(dir.path(), 1)).unwrap();
    let secret = dir.path().join("admin-token");
    std::fs::write(&secret, "0123456789abcdef\n").unwrap();
    let token = cluster.token(Duration::from_secs(3600)).unwrap();
    let ca = cluster.ca().display().to_string();
    let node = cluster.node_mut(0);
    node.set_flag("--admin-token-file", &secret);
    node.set_flag(
        "--admin-cert",
        node.data_dir().with_file_name("client-cert.pem"),
    );
    node.set_flag(
        "--admin-key",
        node.data_dir().with_file_name("client-key.pem"),
    );
    node.start().and_then(|()| node.wait_ready()).unwrap();
    let mut line = format!(
        "forward --direct --stream events --addr {} --ca {ca} --token {token} --admin localhost:{} --rate 100 --batch 1 --rounds 1 \
         --warmup 0 --duration 2s",
        node.client_addr(),
        node.admin_addr().port()
    );
    for (flag, value) in [
        ("--admin-ca", &*ca),
        ("--admin-token-file", secret.to_str().unwrap()),
    ] {
        let (status, said) = outcome(&line);
        assert!(status == Some(1) && said.contains(flag), "{said}");
        line += &format!(" {flag} {value}");
    }
    assert_eq!(command_to_json(&line)["workload"]["replicas"], 1);
}

#[test]
fn lagging_readers_can_be_added_to_the_load() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::start(&cluster_spec(dir.path(), 1)).unwrap();
    let (report, said) = command_to_json_and_text(&format!(
        "forward --direct --stream events --addr {} --ca {} --token {} --rate 100 --batch 1 --warmup 0 --duration 2s \
         --rounds 3 --replay --readers 1",
        cluster.node(0).client_addr(),
        cluster.ca().display(),
        cluster.token(Duration::from_secs(3600)).unwrap(),
    ));
    assert!(report["rounds"][1]["replay_mb_per_s"].is_number(), "{said}");
    assert!(report["replay"].is_object(), "{said}");
    assert!(!said.contains("no effect"), "{said}");
}

#[test]
fn a_narrow_link_to_the_brokers_is_seen() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::start(&cluster_spec(dir.path(), 1)).unwrap();
    let relay = UdpRelay::start(cluster.node(0).client_addr(), 7);
    relay.set(udp_relay::Path {
        bytes_per_s: Some(400_000),
        ..Default::default()
    });
    let json = dir.path().join("run.json");
    let (status, said) = outcome(&format!(
        "forward --mixed --stream events --addr {} --ca {} --token {} --connections 1 --batch 8 --verify none --rounds 1 \
         --warmup 0 --duration 4s --json {}",
        relay.addr(),
        cluster.ca().display(),
        cluster.token(Duration::from_secs(3600)).unwrap(),
        json.display()
    ));
    assert_eq!(status, Some(0), "{said}");
    let report: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let congested = report["bottleneck"]["load_congested"].as_f64();
    assert!(congested > Some(0.0), "{said}");
}

/// The replicated shards that the first broker leads and has opened.
fn open_shards(cluster: &Cluster) -> f64 {
    let metrics = cluster.node(0).metrics().unwrap();
    let samples = metrics
        .lines()
        .filter(|line| line.starts_with("felix_replicated_shards_open"));
    samples
        .map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap())
        .sum()
}

/// Two real runs would begin together only on a host that is not busy.
fn check_merge_with_a_twin(dir: &Path, mut report: Value) {
    let [first, twin, merged] =
        ["first", "twin", "merged"].map(|it| dir.join(it).display().to_string());
    std::fs::write(&first, report.to_string()).unwrap();
    report["mergeable"]["runs"][0] = "twin".into();
    std::fs::write(&twin, report.to_string()).unwrap();
    let output = bench(&["merge", &first, &twin, "--json", &merged]);
    assert!(output.status.success(), "{}", text(&output));
    let merged: Value = serde_json::from_slice(&std::fs::read(merged).unwrap()).unwrap();
    assert_eq!(merged["cluster"], report["cluster"]);
    for (path, factor) in [
        ("/records_per_s", 2.0),
        ("/latency_us/count", 2.0),
        ("/latency_us/p50", 1.0),
    ] {
        let of = |it: &Value| it["result"].pointer(path).unwrap().as_f64().unwrap();
        assert_eq!(of(&merged), factor * of(&report), "{path}");
    }
}

#[test]
fn a_running_cluster_is_reported_as_it_is() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut spec = cluster_spec(dir.path(), 3);
    spec.queue_depth = Some(256);
    spec.streams = vec![ShardedSpec {
        replicas: 3,
        consistency: Some("quorum".into()),
        ..ShardedSpec::new("q", 2).led_by(&[0])
    }];
    spec.streams
        .push(ShardedSpec::new("spread", 3).led_by(&[0, 1, 2]));
    let cluster = Cluster::start(&spec).unwrap();
    let token = cluster.token(Duration::from_secs(3600)).unwrap();
    let [owner, other] =
        [0, 1].map(|node| format!("localhost:{}", cluster.node(node).client_addr().port()));
    let admins = [0, 1, 2]
        .map(|node| format!("localhost:{}", cluster.node(node).admin_addr().port()))
        .join(",");
    let common = format!(
        "--ca {} --token {token} --warmup 0 --duration 2s",
        cluster.ca().display()
    );
    let publish = format!("{common} --stream q --rounds 1 --batch 1");
    let workload = |report: &Value| {
        Value::from_iter(
            ["mode", "brokers", "replicas", "ack"].map(|key| report["workload"][key].clone()),
        )
    };
    eventually("open shards", || open_shards(&cluster) >= 2.0);
    let (_, said) = outcome(&format!(
        "forward {publish} --addr {other} --queue-depth 64"
    ));
    for part in [
        "forward: ",
        "loading stream/t1/default/q",
        "--queue-depth has no effect with --addr",
        "workload.replicas, workload.ack",
    ] {
        assert!(said.contains(part), "{part}: {said}");
    }

    let blind = command_to_json(&format!("forward {publish} --addr {owner} --replicas 2"));
    assert_eq!(workload(&blind), json!(["direct", 3, 0, "unknown"]));
    assert!(blind["settings"].get("replicas").is_none() && !blind.to_string().contains(&token));

    let asked = command_to_json(&format!(
        "forward {publish} --addr {owner},{other} --admin {admins} --mixed"
    ));
    assert_eq!(workload(&asked), json!(["mixed", 3, 3, "quorum"]));
    assert_eq!(
        [0, 1, 2].map(|node| &asked["brokers"][node]["role"]),
        ["owner", "ingress", "follower"]
    );
    assert_eq!(asked["cluster"][0]["queue_depth"], 256);

    assert!(asked["forwarded_share"].as_f64().is_some_and(|it| it < 1.0));

    let spread = format!(
        "forward {common} --stream spread --rounds 1 --batch 1 --addr {owner},{other} --admin {admins}"
    );
    let start_s = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs() + 2;
    let spread = command_to_json(&format!("{spread} --start-at {start_s}"));
    assert!(spread["mergeable"]["rounds"][0]["started_s"].as_f64() >= Some(start_s as f64));
    check_merge_with_a_twin(dir.path(), spread.clone());
    assert_eq!(spread["forwarded_share"], 1.0);
    assert_eq!(spread["tuning"]["queue_depth"]["change"], "keep");
    for core in (0..3).map(|it| &spread["bottleneck"]["cores"][it]) {
        assert!(
            ["busy", "disk_busy"]
                .iter()
                .all(|it| core[it].as_f64() > Some(0.0)),
            "{core}"
        );
        assert!(core["depth_waiting"].is_number(), "{core}");
    }

    // Two runs share the cluster. Neither may mistake the other's records, keys or counters for its own.
    for command in [
        format!("subscribe {publish} --subscribers 2 --lone-duration 100ms"),
        format!("cache {common} --cache primary --keys 32 --in-flight 4"),
    ] {
        let run = || {
            let report = command_to_json(&format!("{command} --addr {other} --addr {owner}"));
            assert!(report["verify"]["checked"].as_u64() > Some(0), "{report}");
        };
        std::thread::scope(|scope| {
            scope.spawn(run);
            run();
        });
    }
    let (status, said) = outcome(&format!("forward {common} --addr {owner} --stream none"));
    assert!(
        status != Some(0) && said.contains("name one with --stream"),
        "{said}"
    );
}
