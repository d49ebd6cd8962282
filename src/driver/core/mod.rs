//! One core of the broker: its event loop and everything that lives on it.
//!
//! A turn: receive datagrams, handle what they brought, take messages of other cores and of the
//! control threads, take storage completions, run timers, start a commit, send. Answers written
//! in one turn leave together, so small ones share packets; appends of one turn share a commit.
//!
//! Nothing here blocks, and nothing here is shared: other cores are reached by messages only.
//! `docs/architecture.md` lists the parts in their order.

mod caches;
mod client;
mod context;
mod dispatch;
mod events;
mod forward;
mod forward_body;
mod forward_orders;
mod groups;
pub(crate) mod host;
mod link;
mod link_io;
mod link_report;
mod logs;
mod peer_admission;
mod peer_bounds;
mod peer_forwards;
mod peer_replication;
mod peer_server;
mod replication;
mod report;
#[cfg(feature = "runtime")]
mod runtime;
mod settings;
mod stop;
mod turn;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use bytes::BytesMut;
use storage_uring::{Completion, LogRef};

use super::quic::{ConnId, StreamId};
use crate::catalog::NameMap;
use crate::ids::{NodeId, ShardId};
use crate::proto::peer::StreamSlot;
use crate::proto::replication::leader::{Readable, ShardLeader};
use crate::wire::client::ServerOffer;
use context::{Context, Failure, Read, Slots};
use host::Host;

pub use context::{Control, CoreMessage as LaneMsg};
#[cfg(feature = "runtime")]
pub use runtime::{Core, CoreEnd, CoreParts};
pub(crate) use settings::Setup;
pub use settings::{RebuildBudget, Settings};
#[cfg(feature = "runtime")]
pub(in crate::driver) use {context::shard_of, logs::bulk_queued_bytes, runtime::wall_us};

/// Answers written to a stream and not taken by the other side, past which the stream is not read.
const MAX_UNTAKEN_ANSWER_BYTES: usize = 1 << 20;

/// Everything that lives on one core.
pub(crate) struct EventLoop<H: Host> {
    cx: Context<H>,
    leader: replication::Leader<H>,
    follower: replication::Follower,
    logs: logs::Logs,
    caches: caches::Caches,
    groups: groups::Groups,
    must_cut: bool,
    /// Buffers of `take_completions`.
    completions: Vec<Completion>,
    moved_logs: Vec<LogRef>,

    clients: NameMap<ConnId, client::ClientConn>,
    server_offer: ServerOffer,
    subscriptions: Slots<client::EventStream>,
    waiting_for_room: client::WaitingForRoom,
    read_results: VecDeque<(u64, Result<Read, Failure>)>,
    /// Bytes of clients' frames that have not come whole.
    client_buffered_bytes: usize,
    /// Connections of clients taken so far; numbers the sessions of group members.
    client_sessions: u64,

    accepted_peers: NameMap<ConnId, peer_server::PeerConn>,
    peer_admission: peer_admission::PeerAdmission,
    peer_bounds: peer_bounds::PeerBounds,
    links: NameMap<NodeId, link::Link>,
    link_conns: NameMap<ConnId, NodeId>,
    link_streams: NameMap<(ConnId, StreamId), StreamSlot>,
    pending_links: Vec<NodeId>,
    resolved: NameMap<NodeId, Vec<SocketAddr>>,
    forwards: Slots<forward::PendingForward>,
    forward_orders: forward_orders::ForwardOrders,
    scratch: BytesMut,

    report_at: Instant,
    handshake_lines: events::HandshakeLines,
}

impl<H: Host> EventLoop<H> {
    pub(crate) fn new(
        parts: Setup,
        host: H,
        pump: H::Network,
        storage: H::Storage,
        port: H::Mesh,
    ) -> Self {
        let cx = Context::new(parts, host, pump, storage, port);
        let settings = &cx.settings;
        Self {
            leader: replication::Leader::new(),
            follower: replication::Follower::default(),
            logs: logs::Logs::new(&cx),
            caches: caches::Caches::default(),
            groups: groups::Groups::default(),
            must_cut: false,
            completions: Vec::new(),
            moved_logs: Vec::new(),
            clients: NameMap::default(),
            server_offer: client::server_offer(),
            subscriptions: Slots::default(),
            waiting_for_room: client::WaitingForRoom::default(),
            read_results: VecDeque::default(),
            client_buffered_bytes: 0,
            client_sessions: 0,
            accepted_peers: NameMap::default(),
            peer_admission: peer_admission::PeerAdmission::new(
                settings.max_peer_connections_per_node,
            ),
            peer_bounds: peer_bounds::PeerBounds::new(settings.peer_inbound_in_flight),
            links: NameMap::default(),
            link_conns: NameMap::default(),
            link_streams: NameMap::default(),
            pending_links: Vec::new(),
            resolved: NameMap::default(),
            forwards: Slots::default(),
            forward_orders: forward_orders::ForwardOrders::default(),
            scratch: link_io::new_scratch(),
            report_at: cx.now,
            handshake_lines: events::HandshakeLines::default(),
            cx,
        }
    }

    /// The machine of a replicated shard this core leads.
    pub(crate) fn leader(&self, shard: &ShardId) -> Option<&ShardLeader<H::Gate>> {
        self.leader.machine_of(shard)
    }

    /// What subscribers may see of a stream's shard; `None` when its log cannot be opened.
    pub(crate) fn readable_of(&mut self, shard: &Arc<ShardId>) -> Option<Readable> {
        let log = self.cx.main_log(shard).ok()?;
        Some(self.leader.readable(&self.cx, log))
    }
}

/// The label a refusal of the internal protocol is counted under.
fn peer_code(code: crate::proto::outcome::PeerCode) -> crate::metrics::PeerCode {
    crate::metrics::PeerCode::from_number(code.code())
        .unwrap_or(crate::metrics::PeerCode::Unavailable)
}
