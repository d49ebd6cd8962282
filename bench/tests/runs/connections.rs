//! How the load opens its connections, and which tokens they present.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use felix_bench::client::{LoadSpec, Protocol, Target, run_load, trust};
use felix_bench::cpu::CpuShare;
use felix_bench::schedule::Pace;
use felix_uring_server::local_cluster::Cluster;
use felix_uring_server::tls::DevCa;

use crate::running_cluster::cluster_spec;
use crate::{command_to_json, outcome};

/// Counts the connections that dial `socket` before the first of them repeats its unanswered Initial packet.
fn count_dials(socket: &UdpSocket) -> usize {
    let patience = Duration::from_secs(120);
    socket.set_read_timeout(Some(patience)).unwrap();
    let mut connection_ids = BTreeSet::new();
    let mut packet = [0; 1500];
    loop {
        socket.recv(&mut packet).unwrap();
        // A long header has the length of the destination connection id in its sixth byte (RFC 9000, 17.2).
        let id = packet[6..][..usize::from(packet[5])].to_vec();
        if !connection_ids.insert(id) {
            return connection_ids.len();
        }
    }
}

#[test]
fn each_target_gets_only_a_few_handshakes_at_once() {
    let ca = tempfile::NamedTempFile::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    std::fs::write(&ca, DevCa::generate("test").unwrap().cert_pem()).unwrap();
    let silent = [(); 2].map(|()| UdpSocket::bind("127.0.0.1:0").unwrap());
    let target = |socket: &UdpSocket| Target {
        addr: socket.local_addr().unwrap(),
        shards: vec![0],
    };
    let spec = LoadSpec {
        run: 1,
        protocol: Protocol::Relay,
        targets: silent.iter().map(target).collect(),
        server_name: "localhost".into(),
        tls: trust(ca.path()).unwrap(),
        connections: 500,
        streams: 1,
        in_flight: 1,
        batch: 1,
        payload_bytes: 100,
        shard_count: 1,
        keys: vec![None],
        pace: Pace::Closed,
        warmup: Duration::ZERO,
        duration: Duration::from_secs(1),
        request_timeout: Duration::from_secs(30),
        sockets: 1,
        cpu: None,
        share: CpuShare::Usual,
        first_writer: 0,
    };
    let stop = Arc::new(AtomicBool::new(false));
    let dials = std::thread::scope(|scope| {
        scope.spawn(|| run_load(spec, Arc::default(), Arc::clone(&stop)));
        let dials = silent.each_ref().map(count_dials);
        stop.store(true, Ordering::Relaxed);
        dials
    });
    assert_eq!(dials, [32, 32]);
}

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
