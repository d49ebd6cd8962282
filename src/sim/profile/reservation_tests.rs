//! Tests how the memory that is reserved for large client frames counts against the bounds.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_engine::event_loop::EventLoop;
use felix_uring_engine::metrics::ClientCode;
use felix_uring_protocol::ids::ShardKind;
use felix_uring_protocol::wire::client::HEADER_BYTES;
use felix_uring_protocol::wire::internal::Payloads;

use super::clients::authenticate;
use super::cluster::{Cluster, End, leader_of};
use super::host::bi_stream;
use super::{Scene, UNREPLICATED};
use crate::catalog::shard_id;
use crate::core::publish_batch;

const UNBOUNDED: usize = 1 << 30;

/// A broker, and the frame of a little over 100,000 bytes that all its clients send.
struct Rig {
    cluster: Cluster,
    frame: Bytes,
}

impl Rig {
    fn new(core_bytes: usize, connection_bytes: usize) -> Self {
        let mut cluster = Cluster::start(&Scene {
            shards: 1,
            ..UNREPLICATED
        });
        let settings = Arc::make_mut(&mut cluster.event_loop(leader_of(0)).cx.settings);
        settings.client_buffered_bytes = core_bytes;
        settings.client_in_flight_bytes = connection_bytes;
        let payloads = Payloads::from_slices([vec![7; 100_000]]).unwrap();
        let batch = publish_batch(&shard_id(ShardKind::Stream, 0), 1, payloads);
        let frame = batch.encode().unwrap();
        Self { cluster, frame }
    }

    fn body_bytes(&self) -> usize {
        self.frame.len() - HEADER_BYTES
    }

    fn connect(&mut self) -> End {
        self.cluster.connect_client(leader_of(0), 0)
    }

    fn send(&mut self, end: End, stream: usize, bytes: Bytes) {
        self.cluster.send(end, bi_stream(stream), &bytes);
        self.cluster.pass(Duration::from_millis(2), EventLoop::turn);
    }

    /// Opens a stream, and sends `whole` frames and `arrived` bytes of the body of another.
    fn open(&mut self, end: End, stream: usize, whole: usize, arrived: usize) {
        self.send(end, stream, authenticate("publisher"));
        for _ in 0..whole {
            self.send(end, stream, self.frame.clone());
        }
        self.send(end, stream, self.frame.slice(..HEADER_BYTES + arrived));
    }

    /// The bytes that count against `client-buffered-bytes`. No client may have been refused.
    fn counted_bytes(&mut self) -> usize {
        let event_loop = self.cluster.event_loop(leader_of(0));
        event_loop.report();
        let metrics = &event_loop.cx.metrics;
        assert_eq!(metrics.requests_refused.get(ClientCode::Overloaded), 0);
        metrics.client_buffered_bytes.get() as usize
    }
}

fn a_reservation_counts_until_its_frame_or_its_stream_ends() {
    let mut rig = Rig::new(UNBOUNDED, UNBOUNDED);
    let end = rig.connect();
    rig.open(end, 0, 1, 10);
    rig.open(end, 1, 1, 10);
    assert_eq!(rig.counted_bytes(), 2 * rig.body_bytes());

    rig.send(end, 1, rig.frame.slice(HEADER_BYTES + 10..));
    assert_eq!(rig.counted_bytes(), rig.body_bytes());

    rig.cluster.finish(end, bi_stream(0));
    rig.cluster.pass(Duration::from_millis(2), EventLoop::turn);
    assert_eq!(rig.counted_bytes(), 0);
}

fn a_stream_that_stalls_loses_its_reservation() {
    let mut rig = Rig::new(UNBOUNDED, UNBOUNDED);
    let end = rig.connect();
    rig.open(end, 0, 1, 10);
    assert_eq!(rig.counted_bytes(), rig.body_bytes());
    rig.cluster.pass(Duration::from_secs(1), EventLoop::turn);
    assert_eq!(rig.counted_bytes(), 10);
}

fn reservations_give_way_at_the_bound_of_the_core() {
    let mut rig = Rig::new(250_000, UNBOUNDED);
    for _ in 0..3 {
        let end = rig.connect();
        rig.open(end, 0, 1, 10);
    }
    assert_eq!(rig.counted_bytes(), 2 * rig.body_bytes() + 10);

    let end = rig.connect();
    rig.open(end, 0, 0, 70_000);
    rig.open(end, 1, 0, 70_000);
    assert_eq!(rig.counted_bytes(), 140_030);
}

fn reservations_give_way_at_the_bound_of_their_connection() {
    let mut rig = Rig::new(UNBOUNDED, 250_000);
    let other = rig.connect();
    rig.open(other, 0, 1, 10);
    let end = rig.connect();
    for stream in 0..3 {
        rig.open(end, stream, 1, 10);
    }
    assert_eq!(rig.counted_bytes(), 3 * rig.body_bytes() + 10);

    rig.open(end, 3, 0, 70_000);
    assert_eq!(rig.counted_bytes(), rig.body_bytes() + 70_030);
}

crate::suite::tests! {
    a_reservation_counts_until_its_frame_or_its_stream_ends,
    a_stream_that_stalls_loses_its_reservation,
    reservations_give_way_at_the_bound_of_the_core,
    reservations_give_way_at_the_bound_of_their_connection,
}
