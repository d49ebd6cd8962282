//! Sends that fail although the kernel advertised segmentation offload or ECN, and full send buffers.

use std::time::Duration;

use bytes::Bytes;
use felix_uring_server::quic::{DatagramIo, ReadEnd, UdpIo};

use quinn_udp::Transmit;
use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};

use super::support::{CLIENT, Pair, SERVER};

/// Sends 1 MiB on a new connection, checks that no packet was declared lost, and returns the time taken.
fn quick_transfer(pair: &mut Pair) -> Duration {
    const TOTAL: usize = 1 << 20;
    let (client, server) = pair.connect();
    let stream = pair.world.pumps[CLIENT].open_uni(client).expect("stream");
    let start = pair.world.now;
    pair.world.pumps[CLIENT]
        .send(client, stream, Bytes::from(vec![3; TOTAL]))
        .expect("send");
    pair.world.pumps[CLIENT]
        .finish(client, stream)
        .expect("finish");
    let mut received = 0;
    let done = pair.world.run(Duration::from_secs(5), |w| {
        w.pumps[SERVER].read_each(server, stream, usize::MAX, |c| received += c.len())
            == ReadEnd::Finished
    });
    assert!(done, "{received} of {TOTAL}");
    let stats = pair.world.pumps[CLIENT].conn_stats(client).expect("stats");
    assert_eq!(stats.lost_packets, 0, "nothing waits for loss detection");
    pair.world.now - start
}

#[test]
fn a_refused_batch_is_sent_singly_at_once_and_batching_stays_off() {
    for errno in [libc::EIO, libc::EINVAL] {
        for after_connect in [false, true] {
            let mut pair = Pair::new(1);
            if after_connect {
                quick_transfer(&mut pair);
            }
            pair.client_faults.borrow_mut().batch = Some(errno);
            let tried_before = pair.client_faults.borrow().batches_tried;
            quick_transfer(&mut pair);
            let faults = pair.client_faults.borrow();
            assert_eq!(faults.batches_tried - tried_before, 1, "tried once only");
            let counters = pair.world.pumps[CLIENT].send_counters(pair.client_endpoint);
            assert!(counters.batching_off);
            assert!(!counters.ecn_off);
            assert_eq!(counters.errors(), 1);
            assert_eq!(
                counters.io_errors + counters.invalid,
                1,
                "counted by reason"
            );
        }
    }
}

#[test]
fn a_refused_ecn_mark_is_dropped_at_once() {
    for errno in [libc::EIO, libc::EINVAL] {
        let mut pair = Pair::new(1);
        pair.client_faults.borrow_mut().ecn = Some(errno);
        pair.server_faults.borrow_mut().ecn = Some(errno);
        quick_transfer(&mut pair);
        for (side, endpoint) in [
            (CLIENT, pair.client_endpoint),
            (SERVER, pair.server_endpoint),
        ] {
            let counters = pair.world.pumps[side].send_counters(endpoint);
            assert!(counters.ecn_off);
            assert!(counters.errors() <= 2, "{counters:?}");
        }
        let marked = pair.client_faults.borrow().marked_tried;
        assert!(marked <= 2, "marks were sent on: {marked}");
    }
}

#[test]
fn undeliverable_datagrams_switch_nothing_off() {
    let mut pair = Pair::new(1);
    let (client, _) = pair.connect();
    pair.client_faults.borrow_mut().all = Some(libc::EINVAL);
    let pump = &mut pair.world.pumps[CLIENT];
    let stream = pump.open_uni(client).expect("stream");
    pump.send(client, stream, vec![3; 100_000].into())
        .expect("send");
    pair.world.pass(Duration::from_millis(100));
    let counters = pair.world.pumps[CLIENT].send_counters(pair.client_endpoint);
    assert!(counters.invalid > 0);
    assert!(!counters.batching_off && !counters.ecn_off, "{counters:?}");
}

#[test]
fn a_real_socket_keeps_its_offload_after_an_undeliverable_datagram() {
    let port_zero = ([127, 0, 0, 1], 0).into();
    let mut io = UdpIo::bind(port_zero).expect("a socket");
    let (itself, offered) = (io.local_addr().expect("bound"), io.max_gso_segments());
    // Both sends fail. The first goes to port 0. The second has a multicast source address, to provoke the EINVAL that
    // a real broker gets when its IPv6 source address has been removed from the host.
    for (destination, src_ip) in [(port_zero, None), (itself, Some([224, 0, 0, 1].into()))] {
        let transmit = Transmit {
            destination,
            ecn: None,
            contents: b"x",
            segment_size: None,
            src_ip,
        };
        io.send(&transmit).expect_err("undeliverable");
        assert_eq!(io.max_gso_segments(), offered);
    }
}

#[test]
fn both_refused_together() {
    let mut pair = Pair::new(1);
    {
        let mut faults = pair.client_faults.borrow_mut();
        faults.batch = Some(libc::EIO);
        faults.ecn = Some(libc::EINVAL);
    }
    quick_transfer(&mut pair);
}

#[test]
fn a_full_buffer_keeps_the_datagrams() {
    let mut pair = Pair::new(1);
    let usual = quick_transfer(&mut pair);
    pair.client_faults.borrow_mut().would_block = 200;
    let slow = quick_transfer(&mut pair);
    assert!(slow > usual);
    let counters = pair.world.pumps[CLIENT].send_counters(pair.client_endpoint);
    assert_eq!(counters.would_block, 200);
    assert_eq!(counters.errors(), 0);
}

#[test]
fn a_socket_that_refuses_everything_is_counted_and_nothing_hangs() {
    let mut pair = Pair::new(1);
    let (client, _) = pair.connect();
    {
        let mut faults = pair.client_faults.borrow_mut();
        faults.batch = Some(libc::ENETUNREACH);
        faults.ecn = Some(libc::ENETUNREACH);
    }
    let stream = pair.world.pumps[CLIENT].open_uni(client).expect("stream");
    pair.world.pumps[CLIENT]
        .send(client, stream, Bytes::from(vec![3; 100_000]))
        .expect("send");
    assert!(pair.world.run(Duration::from_secs(20), |w| {
        !w.pumps[CLIENT].is_live(client)
    }));
    let counters = pair.world.pumps[CLIENT].send_counters(pair.client_endpoint);
    assert!(counters.unreachable > 0);
    assert!(!counters.batching_off && !counters.ecn_off);
}

#[test]
fn garbage_makes_no_connection_and_little_answer() {
    const DATAGRAMS: usize = 5_000;
    let mut pair = Pair::new(1);
    let stranger = pair.world.fresh_addr();
    let (mut spec, _) = pair.world.spec(stranger, None);
    let mut rng = StdRng::seed_from_u64(5);
    for n in 0..DATAGRAMS {
        let mut data = vec![0; rng.random_range(1..1500)];
        rng.fill_bytes(&mut data);
        if n % 4 == 0 && data.len() > 30 {
            // Imitate the first byte of an Initial or a Handshake packet of version 1.
            data[0] = if n % 8 == 0 { 0xc0 } else { 0xe0 };
            data[1..6].copy_from_slice(&[0, 0, 0, 1, 8]);
        }
        let transmit = Transmit {
            destination: pair.server_addr,
            ecn: None,
            contents: &data,
            segment_size: None,
            src_ip: None,
        };
        spec.io.send(&transmit).expect("send");
    }
    pair.world.pass(Duration::from_secs(1));
    let pump = &pair.world.pumps[SERVER];
    assert_eq!(pump.counters().received_datagrams, DATAGRAMS as u64);
    assert_eq!(pump.counters().connected, 0);
    assert!(pump.is_drained(), "{} connections", pump.open_connections());
    let answered = pump.send_counters(pair.server_endpoint);
    assert!(
        answered.bytes < pump.counters().received_bytes / 2,
        "{answered:?}"
    );
    // After the garbage, the server still accepts a real client.
    pair.connect();
}
