//! Tests of links and sockets that many senders share, between two `Pump`s (QUIC drivers) on loopback. The clock
//! advances only when a test runs a turn.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use quinn_udp::{RecvMeta, Transmit};

use super::test_tls;
use super::*;

/// One end of a path that loses nothing and delivers batches whole, whatever the host's socket buffers and offloads.
struct WireEnd {
    side: usize,
    /// By side: the batches that wait for it, each with the size of its datagrams.
    inboxes: Rc<RefCell<[VecDeque<Batch>; 2]>>,
}

type Batch = (Vec<u8>, usize);

fn wire_addr(side: usize) -> SocketAddr {
    ([127, 0, 0, 1], 1 + side as u16).into()
}

impl DatagramIo for WireEnd {
    fn send(&mut self, transmit: &Transmit<'_>) -> io::Result<()> {
        let stride = transmit.segment_size.unwrap_or(transmit.contents.len());
        self.inboxes.borrow_mut()[1 - self.side].push_back((transmit.contents.to_vec(), stride));
        Ok(())
    }

    fn recv(&mut self, buffers: &mut [IoSliceMut<'_>], meta: &mut [RecvMeta]) -> io::Result<usize> {
        let inbox = &mut self.inboxes.borrow_mut()[self.side];
        let count = inbox.len().min(buffers.len());
        for (at, (batch, stride)) in inbox.drain(..count).enumerate() {
            buffers[at][..batch.len()].copy_from_slice(&batch);
            (meta[at].addr, meta[at].len, meta[at].stride) =
                (wire_addr(1 - self.side), batch.len(), stride);
        }
        match count {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(count),
        }
    }

    fn poll_readable(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Pending
    }

    fn max_gso_segments(&self) -> usize {
        64
    }

    fn may_fragment(&self) -> bool {
        false
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(wire_addr(self.side))
    }
}

fn pump(io: Box<dyn DatagramIo>, server: Option<ServerSetup>) -> (Pump, EndpointId) {
    let mut pump = Pump::new(PumpConfig::new(0, 1, SharedKeys::generate())).unwrap();
    let endpoint = pump.add_endpoint(EndpointSpec {
        role: 0,
        io,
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
    connect_over(|_| Box::new(UdpIo::bind(([127, 0, 0, 1], 0).into()).unwrap()))
}

fn connect_over(io: impl Fn(usize) -> Box<dyn DatagramIo>) -> (Pump, Pump, ConnId, Instant) {
    let (server_tls, client_tls) = test_tls::server_and_client();
    let transport = TransportSettings::peer_link().build().unwrap();
    let config = client_config(client_tls, transport.clone());
    let tls = ServerTls::Strict(server_tls);
    let (mut server, listener) = pump(io(0), Some(ServerSetup { tls, transport }));
    let ((mut client, endpoint), mut now) = (pump(io(1), None), Instant::now());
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

/// The bytes that a bulk transfer moves in 20 turns of one end, while the other end takes four turns for each.
fn bytes_in_slow_turns(is_sender_slow: bool) -> usize {
    let inboxes = Rc::default();
    let (mut sender, mut receiver, conn, mut now) = connect_over(|side| {
        let inboxes = Rc::clone(&inboxes);
        Box::new(WireEnd { side, inboxes })
    });
    let stream = sender.open_bi(conn).unwrap();
    sender.send(conn, stream, vec![7; 64 << 20].into()).unwrap();
    let mut arrived = 0;
    for turn in 0..400 {
        now += Duration::from_micros(100);
        // The first 80 turns of the slow end open the congestion window.
        arrived *= usize::from(turn != 320);
        for (pump, is_slow) in [
            (&mut sender, is_sender_slow),
            (&mut receiver, !is_sender_slow),
        ] {
            if is_slow && turn % 4 != 0 {
                continue;
            }
            pump.poll_io(now);
            while let Some(event) = pump.next_event() {
                if let PumpEvent::Readable { conn, stream } = event {
                    pump.read_each(conn, stream, usize::MAX, |it| arrived += it.len());
                }
            }
            pump.flush(now);
        }
    }
    arrived
}

#[test]
fn a_turn_sends_more_on_one_connection_than_it_receives_of_a_flood() {
    let [sent, received] = [true, false].map(bytes_in_slow_turns);
    assert!(
        received > 2 << 20 && sent > received * 3 / 2,
        "{sent} and {received} bytes"
    );
}

/// Sends each request in a turn of its own over a settled link. Returns the datagrams that the receiver has sent by the
/// last one, and by the time a delayed acknowledgement is due.
fn datagrams_sent_for(requests: &[usize], is_answered: bool) -> [u64; 2] {
    let inboxes = Rc::default();
    let (mut dialler, mut owner, link, mut now) = connect_over(|side| {
        Box::new(WireEnd {
            side,
            inboxes: Rc::clone(&inboxes),
        })
    });
    owner.client_endpoint = Some(EndpointId(1));
    let turn = |pump: &mut Pump, now| {
        pump.poll_io(now);
        pump.flush(now);
        pump.send_counters(EndpointId(0)).datagrams
    };
    let mut before = 0;
    for _ in 0..500 {
        now += Duration::from_millis(1);
        turn(&mut dialler, now);
        before = turn(&mut owner, now);
    }
    let (stream, mut at_once) = (dialler.open_bi(link).unwrap(), 0);
    for bytes in requests {
        dialler.send(link, stream, vec![7; *bytes].into()).unwrap();
        turn(&mut dialler, now);
        at_once = turn(&mut owner, now);
    }
    if is_answered {
        let conn = owner.conns.iter().next().unwrap().id;
        owner.send(conn, stream, "ok".into()).unwrap();
        assert_eq!(turn(&mut owner, now), at_once + 1);
    }
    [
        at_once - before,
        turn(&mut owner, now + delayed_ack::MAX_DELAY) - before,
    ]
}

#[test]
fn small_requests_are_acknowledged_with_their_answer_or_after_a_short_delay() {
    assert_eq!(datagrams_sent_for(&[700; 6], true), [0, 1]);
    assert_eq!(datagrams_sent_for(&[700; 6], false), [0, 1]);
    // Above QUIC's smallest MTU, but below that of the path.
    assert_eq!(datagrams_sent_for(&[1300; 4], true), [0, 1]);
}

#[test]
fn a_sender_that_may_be_short_of_window_is_acknowledged_at_once() {
    assert_eq!(datagrams_sent_for(&[700; 12], false), [1, 1]);
}
