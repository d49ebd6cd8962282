//! Connections that other brokers opened to this core.
//!
//! Every request read, and every entry of a run, is answered exactly once. Past the bound of requests in flight or of unsent
//! answers a stream is not read, and flow control holds the peer back.

mod admission;
mod batches;
mod forwards;
mod load;
mod receive_runs;
mod requests;
mod senders;
mod stream;
mod unrouted;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::NameMap;
use felix_uring_machines::handshake::{ListenerAction, ListenerHandshake, PeerIdentity};
use felix_uring_machines::stop::NextWrite;
use rustls::pki_types::CertificateDer;

use super::context::{Context, PeerRequest, Reply, Slots};
use super::host::{Host, Network};
use super::replication::Leader;
use crate::metrics::{CloseReason as ClosedBy, ConnectionRole, HandshakeFault};
use crate::shared::{AcceptedPeersSnapshot, CertificateConnections};
use crate::throttle::Throttle;
use crate::transport::{CloseReason, ConnId, StreamId, StreamMap};
use admission::{Holder, PeerAdmission};
use load::Load;
use stream::{PeerStream, StreamState};

pub(super) use receive_runs::EndedPeerEntry;

/// Close codes of the internal protocol's connections; for people reading a capture.
const CLOSE_PROTOCOL_FAULT: u32 = 1;
const CLOSE_REFUSED: u32 = 2;
/// Holders of certificates listed in a status report.
const MAX_LISTED_CERTIFICATES: usize = 64;

pub(super) struct Peers {
    conns: NameMap<ConnId, (Connection, StreamMap<StreamState>)>,
    admission: PeerAdmission,
    load: Load,
    frames: Slots<batches::SharedFrame>,
    runs: Slots<receive_runs::PeerRun>,
    refusal_line: Throttle,
}

struct Connection {
    remote: SocketAddr,
    /// Who it counts for, when peers show certificates.
    holder: Option<Holder>,
    handshake: ListenerHandshake,
    /// The name that it greeted with, once a request has needed it.
    name: Option<Arc<str>>,
    first_stream: Option<StreamId>,
    /// Streams that wait for the greeting on the first one.
    early_streams: Vec<StreamId>,
    /// Lets a follower tell the later of two connections.
    serial: u64,
    /// Bytes of its replication requests in flight.
    replication_bytes: usize,
    next_write: NextWrite,
    /// Why it is to be closed.
    fault: Option<&'static str>,
}

impl Connection {
    fn peer_name(&mut self) -> Arc<str> {
        let greeted = || Arc::from(self.handshake.peer().unwrap_or(""));
        Arc::clone(self.name.get_or_insert_with(greeted))
    }
}

impl Peers {
    pub(super) fn new(connections_per_node: usize) -> Self {
        Self {
            conns: NameMap::default(),
            admission: PeerAdmission::new(connections_per_node),
            load: Load::default(),
            frames: Slots::default(),
            runs: Slots::default(),
            refusal_line: Throttle::default(),
        }
    }

    pub(super) fn handle_connected(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
        remote: SocketAddr,
        certificates: &[CertificateDer<'static>],
    ) {
        let names = cx.pump.peer_names(certificates);
        let holder = names.as_ref().and_then(|it| self.admission.admit(it));
        if let (Some(names), None) = (&names, &holder) {
            if self.refusal_line.is_due(cx.now, Duration::from_secs(1)) {
                tracing::warn!(%remote, ?names, "refused a peer's connection: peer-connections-per-node are open");
            }
            cx.metrics.handshakes_failed.inc(HandshakeFault::PeerLimit);
            let reason = b"too many connections of this node";
            return cx.pump.close(conn, CLOSE_REFUSED, reason, cx.now);
        }
        cx.metrics
            .connections_opened
            .inc(ConnectionRole::PeerListener);
        let identity = names.map_or(PeerIdentity::Unauthenticated, PeerIdentity::Certified);
        let timeout = cx.settings.peer_greeting_timeout;
        let peer = Connection {
            remote,
            holder,
            handshake: ListenerHandshake::new(cx.me.clone(), identity, cx.mono, timeout),
            name: None,
            first_stream: None,
            early_streams: Vec::new(),
            serial: cx.host.next_connection_serial(),
            replication_bytes: 0,
            next_write: NextWrite::default(),
            fault: None,
        };
        self.conns.insert(conn, (peer, StreamMap::default()));
    }

    pub(super) fn handle_stream_opened(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
        stream: StreamId,
        bi: bool,
    ) {
        match self.conns.get_mut(&conn) {
            Some((peer, streams)) if bi => {
                peer.first_stream.get_or_insert(stream);
                streams.insert(stream, StreamState::default());
            }
            // Nothing in this protocol travels on a stream that cannot be answered.
            Some(_) => drop(cx.pump.stop_sending(conn, stream, CLOSE_PROTOCOL_FAULT)),
            None => {}
        }
    }

    pub(super) fn handle_readable<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        leader: &Leader,
        conn: ConnId,
        stream: StreamId,
    ) {
        self.with_stream(cx, (conn, stream), |stream| stream.read(leader));
    }

    pub(super) fn handle_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        request: PeerRequest,
        reply: Reply,
    ) {
        self.load.release(request.tenant);
        let answered = self.with_stream(cx, request.origin, |it| it.handle_reply(&request, reply));
        if answered.is_none() {
            cx.metrics.peer_answers_dropped.inc();
        }
    }

    /// Gives a stream an input, then ends the stream or its connection if that is due.
    fn with_stream<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: (ConnId, StreamId),
        input: impl FnOnce(&mut PeerStream<'_, H>),
    ) -> Option<()> {
        let (conn, streams) = self.conns.get_mut(&id.0)?;
        let mut stream = PeerStream {
            cx,
            id,
            conn,
            state: streams.get_mut(&id.1)?,
            load: &mut self.load,
            frames: &mut self.frames,
            runs: &mut self.runs,
        };
        input(&mut stream);
        if let Some(reason) = stream.conn.fault {
            self.close(cx, id.0, CLOSE_PROTOCOL_FAULT, reason);
        } else if stream.try_finish() {
            streams.remove(&id.1);
        }
        Some(())
    }

    /// Call after the flush: paused streams are read again as soon as there is room.
    pub(super) fn resume(&mut self, cx: &mut Context<impl Host>) {
        self.load.review_pace(cx);
        let is_full = [false, true].map(|it| self.load.is_full(cx, it));
        self.load.paused.retain(|&id| {
            let state = self.conns.get(&id.0).and_then(|it| it.1.get(&id.1));
            let must_wait = state.is_some_and(|it| is_full[usize::from(it.is_replication)])
                || cx.has_unsent_backlog(id);
            if !must_wait {
                cx.read_again.push(id);
            }
            must_wait
        });
    }

    pub(super) fn handle_closed(&mut self, conn: ConnId, reason: &CloseReason) {
        if let Some(peer) = self.remove(conn) {
            tracing::info!(remote = %peer.remote, %reason, "peer connection closed");
        }
    }

    /// Closes a connection whose refusal has had time to leave.
    pub(super) fn handle_timer(&mut self, cx: &mut Context<impl Host>, conn: ConnId, reason: &str) {
        self.close(cx, conn, CLOSE_REFUSED, reason);
    }

    /// Closes the connections that did not greet in time.
    pub(super) fn housekeep(&mut self, cx: &mut Context<impl Host>) {
        self.answer_overdue_frames(cx);
        let mut late = Vec::new();
        for (conn, (peer, _)) in &mut self.conns {
            if let Some(ListenerAction::Close { reason }) = peer.handshake.on_time(cx.mono) {
                late.push((*conn, reason));
            }
        }
        for (conn, reason) in late {
            cx.metrics
                .handshakes_failed
                .inc(HandshakeFault::HelloTimeout);
            self.close(cx, conn, CLOSE_PROTOCOL_FAULT, reason.name());
        }
    }

    fn close(&mut self, cx: &mut Context<impl Host>, conn: ConnId, code: u32, reason: &str) {
        if let Some(peer) = self.remove(conn) {
            tracing::warn!(remote = %peer.remote, node = peer.handshake.peer().unwrap_or("?"), reason, "closing a peer connection");
            cx.metrics
                .connections_closed
                .inc(ClosedBy::PeerProtocolFault);
            cx.pump.close(conn, code, reason.as_bytes(), cx.now);
        }
    }

    fn remove(&mut self, conn: ConnId) -> Option<Connection> {
        let (peer, _) = self.conns.remove(&conn)?;
        if let Some(holder) = &peer.holder {
            self.admission.leave(holder);
        }
        Some(peer)
    }

    pub(super) fn owns(&self, conn: ConnId) -> bool {
        self.conns.contains_key(&conn)
    }

    pub(super) fn conn_ids(&self) -> impl Iterator<Item = ConnId> + '_ {
        self.conns.keys().copied()
    }

    pub(super) fn next_writes(&self) -> impl Iterator<Item = &NextWrite> {
        self.conns.values().map(|(peer, _)| &peer.next_write)
    }

    pub(super) fn connections(&self) -> usize {
        self.conns.len()
    }

    pub(super) fn streams(&self) -> usize {
        self.conns.values().map(|(_, streams)| streams.len()).sum()
    }

    pub(super) fn in_flight(&self) -> usize {
        self.load.in_flight()
    }

    pub(super) fn snapshot(&self, cx: &Context<impl Host>) -> AcceptedPeersSnapshot {
        let largest = self.admission.largest(MAX_LISTED_CERTIFICATES);
        AcceptedPeersSnapshot {
            connections: self.conns.len() as u64,
            limit: cx.settings.max_peer_connections as u64,
            limit_per_certificate: cx.settings.max_peer_connections_per_node as u64,
            by_certificate: largest
                .into_iter()
                .map(|(names, connections)| CertificateConnections {
                    names: names.to_string(),
                    connections: connections as u64,
                })
                .collect(),
        }
    }
}
