//! What a connection carries over paths that reorder or lose packets, on virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_server::quic::{Read, TransportSettings};
use quinn_proto::TransportConfig;

use super::support::{CLIENT, NetState, Pair, SERVER};

const BYTES_PER_S: u32 = 3_000_000;

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn of_brokers() -> Arc<TransportConfig> {
    let settings = TransportSettings::peer_link();
    settings.build_for_peers().expect("settings")
}

/// The brokers' configuration with the loss thresholds that RFC 9002 recommends.
fn of_rfc() -> Arc<TransportConfig> {
    let mut config = Arc::into_inner(of_brokers()).expect("not shared");
    config.packet_threshold(3).time_threshold(9.0 / 8.0);
    Arc::new(config)
}

/// The bytes that a sender gets across a path of [`BYTES_PER_S`] within `round_trips`.
fn carried(
    transport: Arc<TransportConfig>,
    rtt: Duration,
    round_trips: u32,
    fault: impl FnOnce(&mut NetState),
) -> f64 {
    static PART: [u8; 64 << 10] = [0; 64 << 10];
    let mut pair = Pair::new(1);
    pair.world.net.0.borrow_mut().delay = rtt / 2;
    pair.world.net.0.borrow_mut().bytes_per_s = Some(BYTES_PER_S);
    let (client, server) = pair.connect_over(transport);
    fault(&mut pair.world.net.0.borrow_mut());
    let stream = pair.world.pumps[CLIENT].open_uni(client).expect("stream");
    let mut received = 0;
    pair.world.run(rtt * round_trips, |world| {
        let sender = &mut world.pumps[CLIENT];
        if sender.queued_bytes(client, stream) == 0 {
            let part = Bytes::from_static(&PART);
            sender.send(client, stream, part).expect("send");
        }
        if world.events[SERVER].drain(..).count() > 0 {
            let receiver = &mut world.pumps[SERVER];
            receiver.read_each(server, stream, usize::MAX, |chunk| received += chunk.len());
        }
        false
    });
    received as f64
}

fn assert_fills(what: &str, rtt: Duration, bytes: f64, round_trips: u32) {
    let share = bytes / (f64::from(BYTES_PER_S) * (rtt * round_trips).as_secs_f64());
    assert!(share > 0.7, "{what} at {rtt:?}: {share:.2} of the path");
}

#[test]
fn reordering_leaves_a_path_full() {
    const ROUND_TRIPS: u32 = 60;
    for (rtt, late) in [(ms(80), ms(5)), (ms(10), ms(1)), (ms(20), ms(15))] {
        let bytes = carried(of_brokers(), rtt, ROUND_TRIPS, |net| {
            net.reorder = 0.01;
            net.late = Some(late);
        });
        assert_fills(&format!("1 % are {late:?} late"), rtt, bytes, ROUND_TRIPS);
    }
    let bytes = carried(of_brokers(), ms(60), ROUND_TRIPS, |net| net.jitter = ms(2));
    assert_fills("jitter", ms(60), bytes, ROUND_TRIPS);
}

#[test]
fn tolerating_reordering_costs_a_lossy_path_no_throughput() {
    // About a thousand losses, so that chance moves the ratio by a few percent only.
    let [ours, usual] = [of_brokers(), of_rfc()]
        .map(|transport| carried(transport, ms(80), 4000, |net| net.loss = 0.02));
    assert!(ours > 0.9 * usual, "{ours} of {usual}");
}

#[test]
fn a_lost_last_packet_is_resent_within_ten_milliseconds() {
    let mut pair = Pair::new(1);
    pair.world.net.0.borrow_mut().delay = Duration::from_micros(100);
    let (client, server) = pair.connect_over(of_brokers());
    pair.world.pass(ms(500));
    let sender = &mut pair.world.pumps[CLIENT];
    let stream = sender.open_uni(client).expect("stream");
    sender.send(client, stream, "last".into()).expect("send");
    pair.world.net.0.borrow_mut().loss = 1.0;
    pair.world.turn(&mut |_| false);
    pair.world.net.0.borrow_mut().loss = 0.0;
    let has_arrived = pair.world.run(ms(10), |world| {
        matches!(world.pumps[SERVER].read(server, stream, 4), Read::Chunk(_))
    });
    assert!(has_arrived);
}
