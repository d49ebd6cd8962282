//! How the load opens its connections.

use std::collections::BTreeSet;
use std::net::UdpSocket;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use felix_uring_server::tls::DevCa;

use super::{LoadSpec, Protocol, Target, run_load, trust};
use crate::cpu::CpuShare;
use crate::schedule::Pace;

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
    let ca = tempfile::NamedTempFile::new().unwrap();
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
