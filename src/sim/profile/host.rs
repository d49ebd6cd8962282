//! A host that does as little as it can, because its instructions are counted with the event loop's.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::rc::Rc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_engine::event_loop::host::{Host, Limits, Mesh, Network};
use felix_uring_engine::event_loop::{Control, CoreMessage};
use felix_uring_engine::metrics::CoreMetrics;
use felix_uring_engine::transport::{
    ConnId, ConnStats, EndpointId, PumpEvent, ReadEnd, Side, StrayDatagram, StreamError, StreamId,
};
use felix_uring_protocol::ids::NodeId;
use quinn_proto::Dir;
use rustls::pki_types::CertificateDer;

use super::disk::ProfileDisk;
use crate::catalog::node_index;
use crate::random::Choices;

/// QUIC delivers a stream in pieces of about this size at an MTU of 1500.
const PACKET_BYTES: usize = 1400;
const WALL_ORIGIN_US: u64 = 1_700_000_000_000_000;

/// The virtual time of all brokers, in microseconds.
pub(super) type Clock = Rc<Cell<u64>>;

/// The inputs that wait for a core's next turn, and the outputs of its earlier turns.
#[derive(Default)]
pub(super) struct Io {
    pub controls: VecDeque<Control>,
    /// Messages from other cores, each with its sender.
    pub received: VecDeque<(usize, CoreMessage)>,
    events: VecDeque<PumpEvent>,
    connections: Vec<Connection>,
    /// Messages to other cores, each with its receiver.
    pub sent: Vec<(usize, CoreMessage)>,
    pub notices: Vec<Notice>,
    /// New connections, each with the broker that it leads to.
    pub dialled: Vec<(ConnId, usize)>,
    pub written: Vec<(ConnId, StreamId, Bytes)>,
}

#[derive(Default)]
struct Connection {
    /// The unread pieces of each bidirectional stream.
    streams: Vec<VecDeque<Bytes>>,
    /// The streams below this index have ended.
    finished: u64,
    event_streams: u64,
    pings: u64,
}

pub(super) fn bi_stream(index: usize) -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, index as u64)
}

impl Io {
    pub(super) fn has_input(&self) -> bool {
        !(self.controls.is_empty() && self.received.is_empty() && self.events.is_empty())
    }

    pub(super) fn add_connection(&mut self) -> ConnId {
        let index = self.connections.len() as u32;
        self.connections.push(Connection::default());
        ConnId {
            index,
            generation: 0,
        }
    }

    /// Reports a completed handshake. The peer's name is passed in place of its certificate.
    pub(super) fn connect(&mut self, conn: ConnId, endpoint: EndpointId, side: Side, name: &str) {
        self.events.push_back(PumpEvent::Connected {
            conn,
            endpoint,
            side,
            alpn: None,
            peer_certificates: vec![name.as_bytes().to_vec().into()],
            remote: ([127, 0, 0, 1], 1).into(),
        });
    }

    pub(super) fn receive(&mut self, conn: ConnId, stream: StreamId, mut bytes: Bytes) {
        let index = stream.index() as usize;
        let streams = &mut self.connections[conn.index as usize].streams;
        while streams.len() <= index {
            self.events.push_back(PumpEvent::StreamOpened {
                conn,
                stream: bi_stream(streams.len()),
                bi: true,
            });
            streams.push(VecDeque::new());
        }
        while !bytes.is_empty() {
            streams[index].push_back(bytes.split_to(bytes.len().min(PACKET_BYTES)));
        }
        self.events.push_back(PumpEvent::Readable { conn, stream });
    }

    /// Streams must end in the order in which they were opened.
    pub(super) fn finish(&mut self, conn: ConnId, stream: StreamId) {
        self.connection(conn).finished = stream.index() + 1;
        self.events.push_back(PumpEvent::Readable { conn, stream });
    }

    fn connection(&mut self, conn: ConnId) -> &mut Connection {
        &mut self.connections[conn.index as usize]
    }
}

/// Host, network and cross-core queues of one core. Nothing is lost, and no queue fills.
#[derive(Clone)]
pub(super) struct ProfileHost {
    pub io: Rc<RefCell<Io>>,
    pub clock: Clock,
    /// The instant that corresponds to virtual time 0.
    pub epoch: Instant,
    /// The accepted peer connections of all cores of the broker.
    pub serial: Rc<Cell<u64>>,
    pub choices: Choices,
    pub publishes_status: bool,
}

impl Host for ProfileHost {
    type Network = Self;
    type Storage = ProfileDisk;
    type Mesh = Self;

    fn publishes_status(&self) -> bool {
        self.publishes_status
    }

    fn now(&self) -> Instant {
        self.epoch + Duration::from_micros(self.clock.get())
    }

    fn wall_us(&self) -> u64 {
        WALL_ORIGIN_US + self.clock.get()
    }

    fn random_u64(&mut self) -> u64 {
        self.choices.number()
    }

    fn next_connection_serial(&mut self) -> u64 {
        self.serial.set(self.serial.get() + 1);
        self.serial.get()
    }

    fn poll_control(&mut self) -> Option<Control> {
        self.io.borrow_mut().controls.pop_front()
    }

    fn notify(&mut self, notice: Notice) {
        self.io.borrow_mut().notices.push(notice);
    }

    fn limits(&self) -> Limits {
        Limits::default()
    }
}

impl Mesh for ProfileHost {
    fn try_send(&mut self, to: usize, message: CoreMessage) -> Result<(), CoreMessage> {
        self.io.borrow_mut().sent.push((to, message));
        Ok(())
    }

    fn drain(&mut self, max: usize, mut each: impl FnMut(usize, CoreMessage)) -> usize {
        let received = &mut self.io.borrow_mut().received;
        let count = received.len().min(max);
        for (from, message) in received.drain(..count) {
            each(from, message);
        }
        count
    }

    fn flush_wakes(&mut self) {}
}

impl Network for ProfileHost {
    fn poll_io(&mut self, _: Instant) -> bool {
        false
    }

    fn next_event(&mut self) -> Option<PumpEvent> {
        self.io.borrow_mut().events.pop_front()
    }

    fn flush(&mut self, _: Instant) -> bool {
        false
    }

    fn inject(&mut self, _: EndpointId, _: StrayDatagram, _: Instant) {}

    fn dial(&mut self, _: SocketAddr, node: &NodeId, _: Instant) -> Result<ConnId, String> {
        let mut io = self.io.borrow_mut();
        let conn = io.add_connection();
        io.dialled.push((conn, node_index(node)));
        Ok(conn)
    }

    fn peer_names(&self, certificates: &[CertificateDer<'static>]) -> Option<Vec<String>> {
        Some(vec![String::from_utf8_lossy(&certificates[0]).into()])
    }

    fn ping(&mut self, conn: ConnId) -> Option<u64> {
        let mut io = self.io.borrow_mut();
        let pings = &mut io.connection(conn).pings;
        *pings += 1;
        Some(*pings)
    }

    fn close(&mut self, _: ConnId, _: u32, reason: &[u8], _: Instant) {
        let reason = String::from_utf8_lossy(reason);
        panic!("a connection is closed without a fault: {reason}");
    }

    fn open_bi(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        let mut io = self.io.borrow_mut();
        let streams = &mut io.connection(conn).streams;
        streams.push(VecDeque::new());
        Ok(bi_stream(streams.len() - 1))
    }

    fn open_uni(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        let mut io = self.io.borrow_mut();
        let opened = &mut io.connection(conn).event_streams;
        *opened += 1;
        Ok(StreamId::new(Side::Server, Dir::Uni, *opened - 1))
    }

    fn read_each(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        max_bytes: usize,
        mut each: impl FnMut(Bytes),
    ) -> ReadEnd {
        let mut io = self.io.borrow_mut();
        let unread = &mut io.connection(conn).streams[stream.index() as usize];
        let mut read_bytes = 0;
        while let Some(piece) = unread.pop_front() {
            read_bytes += piece.len();
            each(piece);
            if read_bytes >= max_bytes {
                return ReadEnd::Limit;
            }
        }
        if stream.index() < io.connection(conn).finished {
            return ReadEnd::Finished;
        }
        ReadEnd::Blocked
    }

    fn send_parts(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), StreamError> {
        let parts = parts.into_iter().map(|part| (conn, stream, part));
        self.io.borrow_mut().written.extend(parts);
        Ok(())
    }

    fn finish(&mut self, _: ConnId, _: StreamId) -> Result<(), StreamError> {
        Ok(())
    }

    fn reset(&mut self, _: ConnId, _: StreamId, _: u32) -> Result<(), StreamError> {
        Ok(())
    }

    fn stop_sending(&mut self, _: ConnId, _: StreamId, _: u32) -> Result<(), StreamError> {
        Ok(())
    }

    fn queued_bytes(&self, _: ConnId, _: StreamId) -> usize {
        0
    }

    fn conn_queued_bytes(&self, _: ConnId) -> usize {
        0
    }

    fn all_queued_bytes(&self) -> usize {
        0
    }

    fn open_connections(&self) -> usize {
        self.io.borrow().connections.len()
    }

    fn conn_stats(&self, _: ConnId) -> Option<ConnStats> {
        None
    }

    fn copy_totals(&self, _: &CoreMetrics) {}
}
