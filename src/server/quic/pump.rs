//! One turn of a `Pump`, a core's QUIC driver: receive, run timers, report events; then, after the caller has acted on
//! them, send.
//!
//! Invariants: one turn does a bounded amount of work per socket and per connection; only connections
//! with input, a due timer or something to send are looked at.

use std::collections::VecDeque;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_engine::throttle::Throttle;
use quinn_proto::StreamId;

use super::SetupError;
use super::buffers::ReceiveBuffers;
use super::conn::{Conn, ConnTable, Phase};
use super::handshakes::Handshakes;
use super::outbox::{Outbox, SendCounters};
use super::settings::{MAX_UDP_PAYLOAD_BYTES, PumpConfig, ServerSetup};
use super::socket::DatagramIo;
use super::wait::SpinHistory;
use super::{CloseReason, EndpointId, PumpEvent, StrayDatagram};

/// A full send buffer is tried again after this long; UDP buffers empty in microseconds.
const SEND_RETRY: Duration = Duration::from_micros(500);

/// Clients that come and go make room for moments, which does not end the refusals.
const REFUSAL_MEMORY: Duration = Duration::from_secs(5);

/// What a pump did so far, all endpoints together.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub struct PumpCounters {
    pub received_datagrams: u64,
    /// UDP payload bytes received.
    pub received_bytes: u64,
    /// Receive calls that failed.
    pub receive_errors: u64,
    /// Datagrams received here for a connection that another core owns.
    pub strays_out: u64,
    /// Datagrams that other cores received for this core's connections, and passed on.
    pub strays_in: u64,
    /// Connections refused because the endpoint was at a limit.
    pub refused_at_limit: u64,
    /// QUIC Retry packets sent to validate a client's address.
    pub handshake_retries: u64,
    /// Initial packets dropped because their source address had too many unfinished handshakes.
    pub handshakes_deferred: u64,
    /// Handshakes completed.
    pub connected: u64,
    /// Handshakes that failed, timed out or were aborted.
    pub handshakes_failed: u64,
    /// Connections that ended after their handshake.
    pub closed: u64,
    /// Connections that this side closed without being able to send the close frame.
    pub closes_unsent: u64,
    /// Bytes that were dropped because they were queued on a stream after this side had reset it.
    pub dropped_after_reset_bytes: u64,
}

/// The socket and limits of a QUIC endpoint that is added to a pump.
pub struct EndpointSpec {
    /// Enters the endpoint's keys, so that endpoints on different ports have different ones.
    pub role: u8,
    /// The socket: [`UdpIo`](super::UdpIo), or a simulated one in tests.
    pub io: Box<dyn DatagramIo>,
    /// The TLS and transport settings for incoming connections; `None` if the endpoint only dials.
    pub server: Option<ServerSetup>,
    /// Whether the port is shared by all cores, so that datagrams of other cores may arrive here.
    pub shared_port: bool,
    /// The most connections, closing ones included. Further ones are refused and counted.
    pub max_connections: usize,
    /// The most incoming handshakes in progress. Further ones are refused.
    pub max_handshakes: usize,
}

pub(super) struct Endpoint {
    pub(super) proto: quinn_proto::Endpoint,
    pub(super) outbox: Outbox,
    pub(super) shared_port: bool,
    max_connections: usize,
    pub(super) handshakes: Handshakes,
    pub(super) open: usize,
    /// When it last refused a connection at `max_connections`, or was still found full after that.
    pub(super) refusing_at: Option<Instant>,
    /// Maps quinn-proto's connection handle to the connection's index in `Pump::conns`.
    pub(super) by_handle: Vec<u32>,
    pub(super) retry_at: Option<Instant>,
    /// Connections that wait for room in the socket's send buffer.
    waiting: Vec<u32>,
    /// The last receive call filled every buffer, so the socket may hold more datagrams.
    pub(super) more_to_receive: bool,
    /// The last receive call returned large batches of coalesced (GRO) datagrams.
    pub(super) is_bulk: bool,
    /// Bytes received since the socket was last found empty.
    pub(super) backlog_bytes: usize,
    /// Its socket is ignored while it has no connection.
    is_spare: bool,
}

impl Endpoint {
    pub(super) fn is_full(&self) -> bool {
        self.open >= self.max_connections
    }

    pub(super) fn is_polled(&self) -> bool {
        self.open > 0 || !self.is_spare
    }
}

/// The QUIC endpoints and connections of one core. It is not `Send`, so create it on the core's executor.
///
/// A turn: [`poll_io`](Self::poll_io), then [`next_event`](Self::next_event) until `None`, handling each event, then
/// [`flush`](Self::flush), then busy-poll briefly with [`spin`](Self::spin) and wait with
/// [`poll_wait`](Self::poll_wait). With work left over that wait ends at once, so the caller must yield to its executor
/// between turns.
pub struct Pump {
    pub(super) config: PumpConfig,
    pub(super) endpoints: Vec<Endpoint>,
    pub(super) conns: ConnTable,
    pub(super) events: VecDeque<PumpEvent>,
    pub(super) counters: PumpCounters,
    pub(super) touched: Vec<u32>,
    pub(super) dirty: VecDeque<u32>,
    pub(super) buffers: ReceiveBuffers,
    pub(super) spin: SpinHistory,
    pub(super) crowded_line: Throttle,
    /// Bytes queued on all streams of all connections.
    pub(super) queued_bytes: usize,
    /// The endpoint that clients connect to. The others carry links between brokers.
    pub(crate) client_endpoint: Option<EndpointId>,
    pub(crate) spread: Option<super::Spread>,
    send_buffer: Vec<u8>,
    pub(super) response: Vec<u8>,
    pub(super) readable: Vec<StreamId>,
    pub(super) alarm: shard_executor::rt::Alarm,
}

impl Pump {
    pub fn new(config: PumpConfig) -> Result<Self, SetupError> {
        if config.cores > 256 || config.core >= config.cores.max(1) {
            return Err(SetupError::TooMany);
        }
        Ok(Self {
            config,
            endpoints: Vec::new(),
            conns: ConnTable::default(),
            events: VecDeque::new(),
            counters: PumpCounters::default(),
            touched: Vec::new(),
            dirty: VecDeque::new(),
            buffers: ReceiveBuffers::new(),
            spin: SpinHistory::default(),
            crowded_line: Throttle::default(),
            queued_bytes: 0,
            client_endpoint: None,
            spread: None,
            send_buffer: Vec::new(),
            response: Vec::new(),
            readable: Vec::new(),
            alarm: shard_executor::rt::Alarm::new(),
        })
    }

    /// Adds a socket. Add shared ports in the same order on every core, so that their `EndpointId`s match.
    pub fn add_endpoint(&mut self, spec: EndpointSpec) -> Result<EndpointId, SetupError> {
        let id = u8::try_from(self.endpoints.len())
            .ok()
            .filter(|&n| n < u8::MAX)
            .ok_or(SetupError::TooMany)?;
        let core = self.config.core as u8;
        let keys = match spec.server {
            // All cores of a listening port act as one QUIC endpoint, so they share stateless-reset and token keys.
            Some(_) => self.config.keys.derive(&[spec.role]),
            None => self.config.keys.derive(&[spec.role, core, id]),
        };
        let mut config = keys.endpoint_config(core);
        config
            .max_udp_payload_size(MAX_UDP_PAYLOAD_BYTES)
            .map_err(|_| SetupError::OutOfRange("UDP payload size"))?;
        // A restarted broker must quickly send a stateless reset for each connection that it had.
        config.min_reset_interval(Duration::from_millis(1));
        let server = spec.server.map(|it| it.build(&keys)).transpose()?;
        let allow_mtu_discovery = !spec.io.may_fragment();
        self.endpoints.push(Endpoint {
            proto: quinn_proto::Endpoint::new(config.into(), server, allow_mtu_discovery, None),
            outbox: Outbox::new(spec.io),
            shared_port: spec.shared_port,
            max_connections: spec.max_connections,
            handshakes: Handshakes::new(spec.max_handshakes, spec.max_connections),
            open: 0,
            refusing_at: None,
            by_handle: Vec::new(),
            retry_at: None,
            waiting: Vec::new(),
            more_to_receive: false,
            is_bulk: false,
            backlog_bytes: 0,
            is_spare: false,
        });
        Ok(EndpointId(id))
    }

    /// Adds an endpoint that only dials, and whose socket costs a turn nothing while it has no connection.
    pub(crate) fn add_spare(&mut self, spec: EndpointSpec) -> Result<EndpointId, SetupError> {
        let endpoint = self.add_endpoint(spec)?;
        self.endpoints[endpoint.index()].is_spare = true;
        Ok(endpoint)
    }

    /// Whether an endpoint has a connection that is not closed.
    pub(crate) fn is_in_use(&self, endpoint: EndpointId) -> bool {
        let mut conns = self.conns.iter();
        conns.any(|conn| conn.endpoint == endpoint && conn.phase != Phase::Closed)
    }

    /// Closes an endpoint's socket, and gives it another.
    pub(crate) fn replace_socket(&mut self, endpoint: EndpointId, io: Box<dyn DatagramIo>) {
        self.endpoints[endpoint.index()].outbox.io = io;
    }

    /// The address an endpoint is bound to.
    pub fn local_addr(&self, endpoint: EndpointId) -> io::Result<SocketAddr> {
        match self.endpoints.get(endpoint.index()) {
            Some(e) => e.outbox.io.local_addr(),
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    pub fn counters(&self) -> &PumpCounters {
        &self.counters
    }

    /// The send counters of an endpoint's socket.
    pub fn send_counters(&self, endpoint: EndpointId) -> SendCounters {
        self.endpoints
            .get(endpoint.index())
            .map(|e| e.outbox.counters)
            .unwrap_or_default()
    }

    /// Whether a client was refused at `max_connections`, and there has not been room for long since. Call it at least
    /// once a second.
    pub(crate) fn is_refusing_clients(&mut self, now: Instant) -> bool {
        let Some(clients) = self.client_endpoint else {
            return false;
        };
        let endpoint = &mut self.endpoints[clients.index()];
        if endpoint.is_full() {
            endpoint.refusing_at = endpoint.refusing_at.and(Some(now));
        }
        endpoint
            .refusing_at
            .take_if(|at| now >= *at + REFUSAL_MEMORY);
        endpoint.refusing_at.is_some()
    }

    /// Connections alive or closing.
    pub fn open_connections(&self) -> usize {
        self.conns.len()
    }

    /// Receives, runs due timers and collects events. Returns true if a per-turn limit may have left input unread.
    pub fn poll_io(&mut self, now: Instant) -> bool {
        let mut more = false;
        for index in 0..self.endpoints.len() {
            more |= self.receive(index, now);
        }
        self.run_timers(now);
        self.collect_events(now);
        more
    }

    /// The next event of this turn.
    pub fn next_event(&mut self) -> Option<PumpEvent> {
        self.events.pop_front()
    }

    /// Sends what the turn produced. Returns true if a per-turn limit left output unsent.
    pub fn flush(&mut self, now: Instant) -> bool {
        for endpoint in &mut self.endpoints {
            endpoint.outbox.forget_old_refusals(now);
            if endpoint.outbox.is_blocked() && endpoint.outbox.flush() {
                endpoint.retry_at = None;
                self.dirty.extend(endpoint.waiting.drain(..));
            }
        }
        for _ in 0..self.dirty.len() {
            let Some(index) = self.dirty.pop_front() else {
                break;
            };
            self.flush_connection(index, now);
        }
        // The clients' socket is the first. It goes last, because a packet to a broker carries the requests of many.
        for endpoint in self.endpoints.iter_mut().rev() {
            if endpoint.outbox.is_blocked() || !endpoint.outbox.flush() {
                endpoint.retry_at = Some(now + SEND_RETRY);
            }
        }
        !self.dirty.is_empty()
    }

    /// Takes in a datagram another core received.
    pub fn inject(&mut self, endpoint: EndpointId, datagram: StrayDatagram, now: Instant) {
        self.counters.strays_in += 1;
        if endpoint.index() < self.endpoints.len() {
            self.feed(endpoint, now, datagram);
        }
    }

    fn run_timers(&mut self, now: Instant) {
        while let Some(index) = self.conns.pop_due(now) {
            let Some(conn) = self.conns.at(index) else {
                continue;
            };
            conn.proto.handle_timeout(now);
            conn.ack.due = None;
            mark_dirty(conn, &mut self.dirty);
            touch(conn, &mut self.touched);
            if conn.handshake_deadline.is_some_and(|at| at <= now) {
                conn.handshake_deadline = None;
                if conn.phase == Phase::Handshaking {
                    conn.proto.close(now, 0u32.into(), Bytes::new());
                    self.report_end(index, CloseReason::TimedOut);
                }
            }
            // Re-arm the timer here, because `flush` skips a connection that waits for a blocked socket.
            self.conns.arm(index);
        }
    }

    fn flush_connection(&mut self, index: u32, now: Instant) {
        let Some(conn) = self.conns.at(index) else {
            return;
        };
        conn.dirty = false;
        conn.ack.due = None;
        let (id, events) = (conn.id, &mut self.events);
        let queued = conn.queued_bytes();
        self.counters.dropped_after_reset_bytes +=
            conn.push_queues(|stream| events.push_back(PumpEvent::Drained { conn: id, stream }));
        self.queued_bytes -= queued - conn.queued_bytes();
        let endpoint = &mut self.endpoints[conn.endpoint.index()];
        let mut calls_left = self.config.send_calls_per_turn.max(1);
        loop {
            if endpoint.outbox.is_blocked() {
                conn.dirty = true;
                endpoint.waiting.push(index);
                break;
            }
            if calls_left == 0 {
                mark_dirty(conn, &mut self.dirty);
                break;
            }
            calls_left -= 1;
            let (mtu, congestion) = (conn.proto.current_mtu(), conn.proto.congestion_state());
            let packets = endpoint.outbox.batch_packets(
                conn.proto.remote_address(),
                mtu,
                congestion.window(),
            );
            self.send_buffer.clear();
            match conn
                .proto
                .poll_transmit(now, packets, &mut self.send_buffer)
            {
                Some(transmit) => {
                    // If the connection is closed, this transmit can only be its CONNECTION_CLOSE frame.
                    conn.close_unsent = false;
                    conn.ack.on_sent(transmit.size);
                    endpoint.outbox.send(&transmit, &self.send_buffer);
                }
                None => break,
            }
        }
        if conn.proto.is_drained() {
            touch(conn, &mut self.touched);
        }
        self.conns.arm(index);
    }
}

pub(super) fn touch(conn: &mut Conn, touched: &mut Vec<u32>) {
    if !std::mem::replace(&mut conn.touched, true) {
        touched.push(conn.id.index);
    }
}

pub(super) fn mark_dirty(conn: &mut Conn, dirty: &mut VecDeque<u32>) {
    if !std::mem::replace(&mut conn.dirty, true) {
        dirty.push_back(conn.id.index);
    }
}
