//! Tests of links and sockets that many senders share, between two `Pump`s (QUIC drivers) on loopback. The clock
//! advances only when a test runs a turn.

use std::time::{Duration, Instant};

use super::probe::{client_tls, ProbeIdentity};
use super::*;

fn pump(server: Option<ServerSetup>) -> (Pump, EndpointId) {
    let mut pump = Pump::new(PumpConfig::new(0, 1, SharedKeys::generate())).unwrap();
    let endpoint = pump.add_endpoint(EndpointSpec {
        role: 0,
        io: Box::new(UdpIo::bind(([127, 0, 0, 1], 0).into()).unwrap()),
        server,
        shared_port: false,
        max_connections: 100,
        max_handshakes: 100,
    });
    (pump, endpoint.unwrap())
}

fn turn_until(
    mut pumps: [&mut Pump; 2],
    now: &mut Instant,
    mut is_done: impl FnMut(PumpEvent) -> bool,
) {
    for _ in 0..100_000 {
        *now += Duration::from_micros(10);
        for pump in &mut pumps {
            pump.poll_io(*now);
            pump.flush(*now);
        }
        if std::iter::from_fn(|| pumps[0].next_event()).any(&mut is_done) {
            return;
        }
    }
    panic!("the event did not come");
}

/// Connects two pumps. Returns the client, the server, the client's connection id and the current test time.
fn connect() -> (Pump, Pump, ConnId, Instant) {
    let identity = ProbeIdentity::generate().unwrap();
    let transport = TransportSettings::peer_link().build().unwrap();
    let config = client_config(
        client_tls(identity.certificate()).unwrap(),
        transport.clone(),
    );
    let tls = ServerTls::Strict(identity.server_tls().unwrap());
    let (mut server, listener) = pump(Some(ServerSetup { tls, transport }));
    let ((mut client, endpoint), mut now) = (pump(None), Instant::now());
    let addr = server.local_addr(listener).unwrap();
    let link = client
        .connect(endpoint, addr, "localhost", config.unwrap(), now)
        .unwrap();
    turn_until([&mut client, &mut server], &mut now, |it| {
        matches!(it, PumpEvent::Connected { .. })
    });
    (client, server, link, now)
}

#[test]
fn a_sender_that_builds_a_queue_in_a_shared_socket_is_slowed_without_loss() {
    for (backlog_bytes, is_slowed) in [(8 << 20, true), (1 << 20, false)] {
        let (mut client, mut broker, conn, mut now) = connect();
        broker.client_endpoint = Some(EndpointId(0));
        // Fake a backlog of unread datagrams: the host's default socket buffers may be too small for a real one.
        broker.endpoints[0].backlog_bytes = backlog_bytes;
        let stream = client.open_bi(conn).unwrap();
        client.send(conn, stream, vec![7; 8000].into()).unwrap();
        for _ in 0..100 {
            now += Duration::from_micros(10);
            for pump in [&mut client, &mut broker] {
                pump.poll_io(now);
                pump.flush(now);
            }
        }
        let stats = client.conn_stats(conn).unwrap();
        assert_eq!(stats.congestion_events > 0, is_slowed);
        assert_eq!(stats.lost_packets, 0);
        assert_eq!(broker.endpoints[0].backlog_bytes, 0);
    }
}

#[test]
fn a_small_frame_passes_a_large_one_that_fills_the_send_window() {
    let (mut leader, mut follower, link, mut now) = connect();
    let [large, small] = [32 << 20, 100].map(|bytes| {
        let stream = leader.open_bi(link).unwrap();
        leader.send(link, stream, vec![7; bytes].into()).unwrap();
        leader.flush(now);
        stream
    });
    assert!(leader.queued_bytes(link, large) > 0);
    let mut arrived = 0;
    for _ in 0..100_000 {
        now += Duration::from_micros(10);
        for pump in [&mut leader, &mut follower] {
            pump.poll_io(now);
            pump.flush(now);
        }
        while let Some(event) = follower.next_event() {
            if let PumpEvent::Readable { conn, stream } = event {
                if stream == small {
                    return assert!(arrived < 1 << 20, "{arrived} bytes came first");
                }
                follower.read_each(conn, stream, usize::MAX, |it| arrived += it.len());
            }
        }
    }
    panic!("the small frame did not arrive");
}
