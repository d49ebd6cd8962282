//! Loads of many connections and streams, and the tokens that connections present.

use std::time::Duration;

use felix_uring_server::local_cluster::Cluster;

use crate::running_cluster::cluster_spec;
use crate::{command_to_json, outcome};

#[test]
fn the_relay_probe_carries_more_streams_than_a_link_between_brokers() {
    let report = command_to_json(
        "forward --connections 20 --streams 64 --in-flight 64 --batch 1 --payload-bytes 100 --rounds 1 --warmup 0 \
         --duration 2s",
    );
    let relayed = &report["limits"]["relay_latency_us"]["count"];
    assert!(relayed.as_u64() > Some(0), "{report}");
}

#[test]
#[ignore = "long: 5,000 handshakes"]
fn five_thousand_connections_publish() {
    let report = command_to_json(
        "forward --connections 5000 --in-flight 1 --batch 1 --payload-bytes 100 --rate 2000 --rounds 1 --warmup 0 \
         --duration 3s --no-probe",
    );
    assert_eq!(report["bottleneck"]["cores"][0]["clients"], 5000);
    assert!(report["verify"]["checked"].as_u64() > Some(0), "{report}");
}

#[test]
fn each_connection_to_a_running_cluster_presents_its_own_token() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::start(&cluster_spec(dir.path(), 1)).unwrap();
    let token = |ttl_s| cluster.token(Duration::from_secs(ttl_s)).unwrap();
    let file = dir.path().join("tokens");
    let line = format!(
        "forward --direct --stream events --addr {} --ca {} --token {} --connection-tokens {} --connections 3 \
         --load-cores 2 --rate 100 --batch 1 --rounds 1 --warmup 0 --duration 2s",
        cluster.node(0).client_addr(),
        cluster.ca().display(),
        token(3600),
        file.display()
    );
    let run = |tokens: &[String]| {
        std::fs::write(&file, tokens.join("\n")).unwrap();
        outcome(&line)
    };
    let valid = [3601, 3602, 3603].map(token);
    for place in 0..valid.len() {
        let mut tokens = valid.clone();
        tokens[place] = "invalid".into();
        let (status, said) = run(&tokens);
        assert!(
            status != Some(0) && said.contains("refused"),
            "{place}: {said}"
        );
    }
    let (status, said) = run(&valid[..2]);
    assert_eq!(status, Some(0), "{said}");
    assert!(said.contains("3 connections share 2 tokens"), "{said}");
}
