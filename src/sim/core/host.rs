//! Simulates the clock, network and cross-core queues that an event loop uses (`Host`, `Network`, `Mesh`). Inputs wait
//! in queues, and outputs are buffered in order until the turn is over.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_catalog::etcd::notice::Notice;
use felix_uring_engine::event_loop::host::{
    CLIENT_ENDPOINT, Decision, Host, Limits, Mesh, Network,
};
use felix_uring_engine::event_loop::{Control, CoreMessage};
use felix_uring_engine::metrics::CoreMetrics;
use felix_uring_engine::transport::{
    CloseReason, ConnId, ConnStats, EndpointId, PumpEvent, ReadEnd, Side, StrayDatagram,
    StreamError, StreamId,
};
use felix_uring_protocol::ids::{NodeId, ShardId};
use quinn_proto::Dir;
use rustls::pki_types::CertificateDer;

use super::{Core, MemberMsg, observe};
use crate::catalog::node_index;
use crate::cost::Steps;
use crate::disk::SimStorage;
use crate::env::{Env, Fault};
use crate::random::Choices;

/// Kinds of connection, stored in the `generation` field of a [`ConnId`].
pub(super) const DIALLED: u32 = 0;
pub(super) const ACCEPTED: u32 = 1;
pub(super) const CLIENT: u32 = 2;

/// A deferred effect of a turn: a frame or message to send, or a decision of the event loop to show to the checkers.
pub(super) type Output = Box<dyn FnOnce(&mut Core, &mut Env)>;

/// The clocks, inputs, outputs and connections that one event loop shares with the simulator.
#[derive(Default)]
pub(super) struct Io {
    /// The clocks at the start of the turn.
    pub now_us: u64,
    pub wall_us: u64,
    /// The work of this turn so far, and the time of one step.
    pub steps: Steps,
    pub step_ns: u64,
    pub controls: VecDeque<MemberMsg>,
    pub messages: VecDeque<(usize, CoreMessage)>,
    /// Free slots in the queue to each core.
    pub room: Vec<usize>,
    pub events: VecDeque<PumpEvent>,
    /// The number that the network gives to its next connection.
    pub next_conn: u32,
    /// The turn's outputs, each with the number of log writes queued before it, so that the checkers see outputs and
    /// writes in their original order.
    pub outputs: Vec<(usize, Output)>,
    conns: BTreeMap<(u32, u32), Conn>,
    serial: u64,
}

#[derive(Default)]
struct Conn {
    /// Unread bytes of each bidirectional stream.
    streams: Vec<VecDeque<Bytes>>,
    /// Bytes sent on `event_stream()` that the subscriber has not read yet.
    untaken: usize,
    answered_pings: u64,
}

pub(super) fn conn_id(index: u32, generation: u32) -> ConnId {
    ConnId { index, generation }
}

/// The QUIC stream that carries a subscription's events. The id is fixed, as each subscriber has its own connection.
pub(super) fn event_stream() -> StreamId {
    StreamId::new(Side::Server, Dir::Uni, 0)
}

fn bi_stream(index: usize) -> StreamId {
    StreamId::new(Side::Client, Dir::Bi, index as u64)
}

impl Io {
    pub(super) fn new(step_ns: u64) -> Self {
        Self {
            step_ns,
            ..Self::default()
        }
    }

    /// The time that this turn has taken so far.
    pub(super) fn spent_us(&self) -> u64 {
        self.steps.count() * self.step_ns / 1000
    }

    pub(super) fn close(&mut self, conn: ConnId, reason: CloseReason) {
        self.events.push_back(PumpEvent::Closed { conn, reason });
    }

    fn conn(&mut self, conn: ConnId) -> Result<&mut Conn, StreamError> {
        let found = self.conns.get_mut(&(conn.index, conn.generation));
        found.ok_or(StreamError::ConnectionClosed)
    }

    /// Reports a completed handshake. The peer's name is passed in place of its certificate.
    pub(super) fn connect(&mut self, conn: ConnId, name: &str) {
        self.conns
            .insert((conn.index, conn.generation), Conn::default());
        let (endpoint, side) = match conn.generation {
            DIALLED => (EndpointId(2), Side::Client),
            ACCEPTED => (EndpointId(1), Side::Server),
            _ => (CLIENT_ENDPOINT, Side::Server),
        };
        self.events.push_back(PumpEvent::Connected {
            conn,
            endpoint,
            side,
            alpn: None,
            peer_certificates: vec![name.as_bytes().to_vec().into()],
            remote: ([127, 0, 0, 1], 1).into(),
        });
    }

    /// Delivers bytes on a stream. As in QUIC, this also opens all streams with a lower index.
    pub(super) fn receive(&mut self, conn: ConnId, index: usize, bytes: Bytes) {
        let Ok(state) = self.conn(conn) else { return };
        let known = state.streams.len();
        state.streams.resize(known.max(index + 1), VecDeque::new());
        state.streams[index].push_back(bytes);
        let (stream, bi) = (bi_stream(index), true);
        let opened = |stream| PumpEvent::StreamOpened { conn, stream, bi };
        self.events
            .extend((known..=index).map(bi_stream).map(opened));
        // Frames that are sent together share packets, and so one event.
        let is_reported = matches!(self.events.back(), Some(PumpEvent::Readable { conn: c, stream: s }) if (*c, *s) == (conn, stream));
        if !is_reported || self.step_ns == 0 {
            self.events.push_back(PumpEvent::Readable { conn, stream });
        }
    }

    /// Records that a subscriber has read `bytes` from its `event_stream()`.
    pub(super) fn take(&mut self, conn: ConnId, bytes: usize) {
        let Ok(state) = self.conn(conn) else { return };
        state.untaken -= bytes;
        if state.untaken == 0 {
            let stream = event_stream();
            self.events.push_back(PumpEvent::Drained { conn, stream });
        }
    }
}

/// Host, network and cross-core queues of one simulated core.
#[derive(Clone)]
pub(super) struct SimHost {
    pub io: Rc<RefCell<Io>>,
    pub storage: SimStorage,
    pub shards: Vec<ShardId>,
    /// The instant that corresponds to virtual time 0.
    pub epoch: Instant,
    pub choices: Choices,
    pub limits: Limits,
}

impl SimHost {
    pub(super) fn after_turn(&self, output: impl FnOnce(&mut Core, &mut Env) + 'static) {
        let queued = self.storage.submitted_len();
        self.io
            .borrow_mut()
            .outputs
            .push((queued, Box::new(output)));
    }

    pub(super) fn index_of(&self, shard: &ShardId) -> usize {
        let index = self.shards.iter().position(|id| id == shard);
        index.expect("a shard of the catalog")
    }
}

impl Host for SimHost {
    type Network = Self;
    type Storage = SimStorage;
    type Mesh = Self;

    fn publishes_status(&self) -> bool {
        false
    }

    fn now(&self) -> Instant {
        let io = self.io.borrow();
        self.epoch + Duration::from_micros(io.now_us + io.spent_us())
    }

    fn wall_us(&self) -> u64 {
        let io = self.io.borrow();
        io.wall_us + io.spent_us()
    }

    fn random_u64(&mut self) -> u64 {
        self.choices.number()
    }

    /// Derived from the virtual time, so that a later connection gets a higher number even on another core.
    fn next_connection_serial(&mut self) -> u64 {
        let mut io = self.io.borrow_mut();
        io.serial = io.serial.max(io.now_us << 8) + 1;
        io.serial
    }

    fn poll_control(&mut self) -> Option<Control> {
        let MemberMsg(version, control) = self.io.borrow_mut().controls.pop_front()?;
        self.after_turn(move |core, _| core.view = version.or(core.view));
        if let Control::Catalog(catalog) = &control {
            let catalog = Arc::clone(catalog);
            self.after_turn(move |core, env| core.note_catalog(env, &catalog));
        }
        Some(control)
    }

    fn notify(&mut self, notice: Notice) {
        self.after_turn(|core, env| env.notify(core.at.node, notice));
    }

    fn limits(&self) -> Limits {
        self.limits
    }

    fn observe(&mut self, decision: Decision<'_>) {
        observe::record(self, decision);
    }
}

impl Mesh for SimHost {
    fn try_send(&mut self, to: usize, message: CoreMessage) -> Result<(), CoreMessage> {
        if self.io.borrow().room[to] == 0 {
            self.after_turn(|_, env| env.count_fault(Fault::FullLane));
            return Err(message);
        }
        self.io.borrow_mut().room[to] -= 1;
        self.after_turn(move |core, env| core.send_to_core(env, to, message));
        Ok(())
    }

    fn drain(&mut self, max: usize, mut each: impl FnMut(usize, CoreMessage)) -> usize {
        let messages = std::iter::from_fn(|| self.io.borrow_mut().messages.pop_front());
        let messages = messages
            .take(max)
            .inspect(|_| self.io.borrow().steps.add(0));
        messages.map(|(from, it)| each(from, it)).count()
    }

    fn flush_wakes(&mut self) {}
}

impl Network for SimHost {
    fn next_event(&mut self) -> Option<PumpEvent> {
        let mut io = self.io.borrow_mut();
        let event = io.events.pop_front()?;
        if let PumpEvent::Closed { conn, .. } = &event {
            io.conns.remove(&(conn.index, conn.generation));
        }
        Some(event)
    }

    fn flush(&mut self, _: Instant) -> bool {
        !self.io.borrow().events.is_empty()
    }

    fn dial(&mut self, _: SocketAddr, node: &NodeId, _: Instant) -> Result<ConnId, String> {
        let (to, index) = (node_index(node), self.io.borrow().next_conn);
        self.io.borrow_mut().next_conn += 1;
        self.after_turn(move |core, env| assert_eq!(env.dial(core.at, to).0, index));
        Ok(conn_id(index, DIALLED))
    }

    fn peer_names(&self, certificates: &[CertificateDer<'static>]) -> Option<Vec<String>> {
        Some(vec![String::from_utf8_lossy(&certificates[0]).into()])
    }

    fn close(&mut self, conn: ConnId, _: u32, _: &[u8], _: Instant) {
        self.io.borrow_mut().close(conn, CloseReason::LocallyClosed);
        self.after_turn(move |core, env| core.on_close(env, conn));
    }

    fn open_bi(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        let mut io = self.io.borrow_mut();
        let streams = &mut io.conn(conn)?.streams;
        streams.push(VecDeque::new());
        Ok(bi_stream(streams.len() - 1))
    }

    fn open_uni(&mut self, conn: ConnId) -> Result<StreamId, StreamError> {
        self.io.borrow_mut().conn(conn).map(|_| event_stream())
    }

    fn read_each(
        &mut self,
        conn: ConnId,
        id: StreamId,
        max_bytes: usize,
        mut each: impl FnMut(Bytes),
    ) -> ReadEnd {
        let mut io = self.io.borrow_mut();
        // Where work is free, a limit would only change the order of the runs that are stored as seeds.
        let mut room = if io.step_ns > 0 {
            max_bytes
        } else {
            usize::MAX
        };
        let steps = io.steps.clone();
        let Ok(state) = io.conn(conn) else {
            return ReadEnd::Closed;
        };
        let unread = &mut state.streams[id.index() as usize];
        while let Some(mut chunk) = (room > 0).then(|| unread.pop_front()).flatten() {
            if chunk.len() > room {
                unread.push_front(chunk.split_off(room));
            }
            room -= chunk.len();
            steps.add(chunk.len());
            each(chunk);
        }
        match unread.is_empty() {
            true => ReadEnd::Blocked,
            false => ReadEnd::Limit,
        }
    }

    /// Treats `parts` as one frame: the event loop passes exactly one whole frame in each call.
    fn send_parts(
        &mut self,
        conn: ConnId,
        stream: StreamId,
        parts: impl IntoIterator<Item = Bytes>,
    ) -> Result<(), StreamError> {
        let frame = Bytes::from(Vec::from_iter(parts).concat());
        self.io.borrow().steps.add(frame.len());
        let untaken = usize::from(stream == event_stream()) * frame.len();
        self.io.borrow_mut().conn(conn)?.untaken += untaken;
        self.after_turn(move |core, env| match conn.generation {
            CLIENT => core.on_client_frame(env, conn, stream, frame),
            _ => core.on_peer_frame(env, conn, stream.index() as u8, frame),
        });
        Ok(())
    }

    fn queued_bytes(&self, conn: ConnId, stream: StreamId) -> usize {
        usize::from(stream == event_stream()) * self.conn_queued_bytes(conn)
    }

    fn conn_queued_bytes(&self, conn: ConnId) -> usize {
        self.io.borrow_mut().conn(conn).map_or(0, |it| it.untaken)
    }

    fn all_queued_bytes(&self) -> usize {
        self.io.borrow().conns.values().map(|it| it.untaken).sum()
    }

    fn open_connections(&self) -> usize {
        self.io.borrow().conns.len()
    }

    // Simulated clients stop reading a stream at its last frame, so its end need not be delivered.
    fn finish(&mut self, _: ConnId, _: StreamId) -> Result<(), StreamError> {
        Ok(())
    }

    fn reset(&mut self, _: ConnId, _: StreamId, _: u32) -> Result<(), StreamError> {
        Ok(())
    }

    fn stop_sending(&mut self, _: ConnId, _: StreamId, _: u32) -> Result<(), StreamError> {
        Ok(())
    }

    // Does nothing: the simulated network has no sockets to poll.
    fn poll_io(&mut self, _: Instant) -> bool {
        false
    }

    fn inject(&mut self, _: EndpointId, _: StrayDatagram, _: Instant) {}

    fn ping(&mut self, conn: ConnId) -> Option<u64> {
        self.after_turn(move |core, env| {
            let id = crate::network::ConnId(conn.index);
            if let Ok(state) = core.io.borrow_mut().conn(conn) {
                state.answered_pings += u64::from(env.network.answers_ping(id, env.now_us));
            }
        });
        Some(self.io.borrow_mut().conn(conn).ok()?.answered_pings)
    }

    fn conn_stats(&self, _: ConnId) -> Option<ConnStats> {
        None
    }

    fn copy_totals(&self, _: &CoreMetrics) {}
}
