//! Tests a broker's client and internal ports with abandoned QUIC handshakes, and checks their stateless resets.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring::tls::{CLIENT_ALPN, INTERNAL_ALPN, crypto_provider};
use felix_uring_server::quic::client_config;

use crate::support::brokers::{Brokers, FIRST, SECOND};
use crate::support::client::Client;
use crate::support::eventually;

/// A socket at another address than that of the test's clients.
fn other_host() -> UdpSocket {
    UdpSocket::bind("127.0.0.2:0").unwrap()
}

fn exchange(socket: &UdpSocket, addr: SocketAddr, datagram: &[u8]) -> Vec<u8> {
    socket
        .set_read_timeout(Some(Duration::from_secs(1)))
        .unwrap();
    let mut answer = vec![0; 2048];
    eventually("an answer", || {
        socket.send_to(datagram, addr).unwrap();
        socket
            .recv(&mut answer)
            .map(|length| answer.truncate(length))
            .is_ok()
    });
    answer
}

/// Starts `count` handshakes and abandons each after its Initial packet. With `answers_retry`, first resends that
/// packet if the broker answers with a Retry.
fn abandon_handshakes(addr: SocketAddr, alpn: &[u8], count: usize, answers_retry: bool) {
    let mut tls = rustls::ClientConfig::builder_with_provider(crypto_provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty())
        .with_no_client_auth();
    tls.alpn_protocols = vec![alpn.to_vec()];
    let config = client_config(Arc::new(tls), Arc::default()).unwrap();
    let mut endpoint = quinn_proto::Endpoint::new(Arc::default(), None, false, None);
    for _ in 0..count {
        let (now, mut packet) = (Instant::now(), Vec::new());
        let (_, mut conn) = endpoint
            .connect(now, config.clone(), addr, "localhost")
            .unwrap();
        let first = conn.poll_transmit(now, 1, &mut packet).unwrap();
        let socket = other_host();
        let answer = exchange(&socket, addr, &packet[..first.size]);
        let is_retry = answer[0] & 0xb0 == 0xb0;
        if answers_retry && is_retry {
            packet.clear();
            let event = endpoint.handle(now, addr, None, None, answer[..].into(), &mut packet);
            let Some(quinn_proto::DatagramEvent::ConnectionEvent(_, event)) = event else {
                panic!("the Retry is for no connection");
            };
            conn.handle_event(event);
            let second = conn.poll_transmit(now, 1, &mut packet).unwrap();
            socket.send_to(&packet[..second.size], addr).unwrap();
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abandoned_handshakes_keep_neither_clients_nor_peers_out() {
    let brokers = Brokers::start_with(2, |spec| {
        let few = [
            "--max-connections=64",
            "--peer-connections=64",
            "--peer-connections-per-node=8",
        ];
        spec.extra_args.extend(few.map(String::from));
    });
    let started = Instant::now();
    // Abandon 80 handshakes on each port, a few more than its limit of 64 connections.
    abandon_handshakes(
        brokers.cluster.node(0).client_addr(),
        CLIENT_ALPN,
        80,
        false,
    );
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    abandon_handshakes(
        brokers.cluster.node(1).internal_addr(),
        INTERNAL_ALPN,
        80,
        false,
    );
    stream.must_publish(SECOND, b"forwarded").await;
    for node in 0..2 {
        brokers.wait_metric(node, "felix_handshake_retries_total", 1.0);
        let lines = brokers.log(node).matches("handshake").count() as u64;
        assert!(lines <= 2 * (started.elapsed().as_secs() + 1), "{lines}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_proven_address_cannot_take_every_handshake_slot() {
    let brokers = Brokers::start_with(1, |spec| {
        spec.extra_args.push("--max-connections=64".into())
    });
    abandon_handshakes(brokers.cluster.node(0).client_addr(), CLIENT_ALPN, 80, true);
    let client = Client::connect(&brokers, 0).await;
    let mut stream = client.stream(&brokers.token()).await;
    stream.must_publish(FIRST, b"from another address").await;
    brokers.wait_metric(0, "felix_handshakes_deferred_total", 1.0);
}

#[test]
fn each_port_has_its_own_reset_key_and_keeps_it_over_a_restart() {
    let mut brokers = Brokers::start(1);
    let node = brokers.cluster.node_mut(0);
    let ports = [node.client_addr(), node.internal_addr()];
    // A short-header packet with an unknown connection id gets a stateless reset, which ends with the reset token.
    let token = |addr| {
        *exchange(&other_host(), addr, &[0x40; 100])
            .last_chunk::<16>()
            .unwrap()
    };
    let tokens = ports.map(token);
    assert_ne!(tokens[0], tokens[1]);
    node.restart().unwrap();
    node.wait_ready().unwrap();
    assert_eq!(ports.map(token), tokens);
}
