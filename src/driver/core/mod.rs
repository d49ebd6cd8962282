//! One core of the broker: its event loop and everything that lives on it.
//!
//! A turn: receive datagrams, handle what they brought, take messages of other cores and of the
//! control threads, take storage completions, run timers, start a commit, send. Answers written
//! in one turn leave together, so small ones share packets; appends of one turn share a commit.
//!
//! Nothing here blocks, and nothing here is shared: other cores are reached by lanes only.
//!
//! Invariants: see [`append`] (INV-1 to INV-3), [`forward`] (INV-4), [`cache`] (INV-5),
//! [`ship`] (INV-6 to INV-8) and [`group`] (INV-9).

mod append;
mod begin;
mod bulk;
mod cache;
mod cache_compact;
mod cache_load;
mod client;
mod event_run;
mod events;
mod follower;
mod forward;
mod forward_body;
mod forward_orders;
mod group;
pub(crate) mod host;
mod link;
mod link_io;
mod link_report;
mod message;
mod peer_admission;
mod peer_bounds;
mod peer_forwards;
mod peer_replication;
mod peer_server;
mod reads;
mod report;
mod retention;
#[cfg(feature = "runtime")]
mod runtime;
mod ship;
mod slots;
mod stop;
mod timers;
mod turn;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::BytesMut;
use storage_uring::{Completion, LogRef, Retention};

use crate::admin::{ShardFailure, SharedState};
use crate::auth::Verifier;
use crate::catalog::{Catalog, NameMap, RouteTable, ShardRoute};
use crate::ids::{NodeId, ShardId};
use crate::metrics::CoreMetrics;
use crate::proto::cache::OwnerClock;
use crate::proto::client_session::StreamLimits;
use crate::proto::forward::ForwardLimits;
use crate::proto::ownership::Serving;
use crate::proto::peer::{LinkLimits, StreamSlot};
use crate::proto::replication::leader::ShipLimits;
use crate::proto::MonoTime;
use crate::wire::client::ServerOffer;

use super::quic::{ConnId, StreamId, TransportSettings};
use host::Host;
use slots::Slots;

pub use message::{Control, LaneMsg};
#[cfg(feature = "runtime")]
pub use runtime::{Core, CoreEnd, CoreParts};
pub use ship::RebuildBudget;
#[cfg(feature = "runtime")]
pub(in crate::driver) use {bulk::bulk_queued_bytes, retention::shard_of, runtime::wall_us};

/// Answers written to a stream and not taken by the other side, past which the stream is not read.
const MAX_UNTAKEN_ANSWER_BYTES: usize = 1 << 20;

/// What a core is told once, the same for all cores.
#[derive(Debug, Clone)]
pub struct Settings {
    pub node_id: NodeId,
    pub cores: u16,
    pub client_transport: TransportSettings,
    pub peer_transport: TransportSettings,
    pub link_limits: LinkLimits,
    pub forward_limits: ForwardLimits,
    /// A client connection nothing of which authenticates for this long is closed.
    pub auth_timeout: Duration,
    /// A peer that does not greet for this long is closed.
    pub peer_greeting_timeout: Duration,
    /// Bytes on their way to the disk past which a large batch waits with its next piece.
    pub bulk_queued_bytes: usize,
    /// Requests of all peers a core works on at once.
    pub peer_inbound_in_flight: usize,
    /// Connections of other brokers one core accepts.
    pub max_peer_connections: usize,
    /// Of these, connections under one certificate.
    pub max_peer_connections_per_node: usize,
    /// Publish bytes of one client connection in work before its streams are not read.
    pub client_in_flight_bytes: usize,
    /// Largest frame body accepted from an authenticated client.
    pub max_client_frame_bytes: u32,
    /// Subscriptions of one core.
    pub max_subscriptions: usize,
    /// Bytes of frames of all clients of one core that have not come whole.
    pub client_buffered_bytes: usize,
    /// Bytes queued for all clients of one core past which no further events are read for them.
    pub client_queued_bytes: usize,
    /// How long an idle core looks for work before it sleeps.
    pub spin: Duration,
    /// Client connections of one core.
    pub max_client_connections: usize,
    /// What one client stream may be owed, and for how long.
    pub stream_limits: StreamLimits,
    /// How long a client connection may take to collect its answers when the broker stops.
    pub drain_patience: Duration,
    /// Tokens a core remembers as verified.
    pub token_cache_entries: usize,
    /// How records are shipped to followers.
    pub ship_limits: ShipLimits,
    /// New copies of followers made at once, of all cores together.
    pub rebuilds: Arc<RebuildBudget>,
    /// How long a write waits for a majority.
    pub quorum_timeout: Duration,
    /// How long shards of streams keep their records.
    pub retention: Retention,
}

/// What an event loop starts from, besides its host.
pub(crate) struct Setup {
    pub index: u16,
    pub settings: Arc<Settings>,
    pub catalog: Arc<Catalog>,
    pub metrics: Arc<CoreMetrics>,
    pub state: Arc<SharedState>,
}

/// Everything that lives on one core.
pub(crate) struct EventLoop<H: Host> {
    host: H,
    index: u16,
    me: NodeId,
    settings: Arc<Settings>,
    started: Instant,
    /// The time of this turn, in the three forms it is needed in.
    now: Instant,
    mono: MonoTime,
    wall_us: u64,
    pump: H::Network,
    storage: H::Storage,
    routes: Arc<RouteTable>,
    verifier: Verifier,
    metrics: Arc<CoreMetrics>,
    state: Arc<SharedState>,
    port: H::Mesh,
    lane_backlog: Vec<VecDeque<LaneMsg>>,
    timers: timers::Timers,
    is_draining: bool,
    must_cut: bool,

    logs: NameMap<Arc<ShardId>, append::OpenLog>,
    log_shards: NameMap<LogRef, Arc<ShardId>>,
    begun: begin::Begun,
    touched_logs: Vec<LogRef>,
    completions: Vec<Completion>,
    appends: Slots<append::AppendWaiter>,
    lane_appends: Slots<append::AppendWaiter>,
    caches: NameMap<cache::CacheAt, cache::CacheState>,
    cache_clock: OwnerClock,
    cache_memory: cache::CacheMemory,
    cache_reads: Slots<cache_load::CacheRead>,
    lane_caches: Slots<cache::CacheWaiter>,
    followers: follower::Followers,
    /// Requests of leaders that arrived on this core, whichever core they are for.
    replicate_waiters: Slots<peer_replication::ReplicateWaiter>,
    bulk: bulk::BulkQueue<append::AppendWaiter>,
    /// The one pass of compaction that runs, and whether something came in for it this turn.
    compaction: Option<cache_compact::RunningCompaction>,
    compaction_due: bool,
    groups: group::Groups,
    group_reads_done: VecDeque<(u64, message::ReadResult)>,
    disk_reads: reads::DiskReads,
    read_results: VecDeque<(u64, message::EventRead)>,
    event_runs: event_run::EventRuns<LogRef>,
    shard_failures: NameMap<Arc<ShardId>, ShardFailure>,

    clients: NameMap<ConnId, client::ClientConn>,
    server_offer: ServerOffer,
    subscriptions: Slots<client::EventStream>,
    waiting_for_room: client::WaitingForRoom,
    group_asks: Slots<client::ClientGroup>,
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
    shipping: ship::Shipping<H::Gate>,
    scratch: BytesMut,

    /// Streams with bytes left unread by a quantum or a bound.
    read_again: Vec<(ConnId, StreamId)>,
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
        let now = host.now();
        let settings = parts.settings;
        let routes = RouteTable::build(&parts.catalog, &settings.node_id, settings.cores);
        Self {
            index: parts.index,
            me: settings.node_id.clone(),
            started: now,
            now,
            mono: MonoTime::ZERO,
            wall_us: host.wall_us(),
            pump,
            storage,
            routes: Arc::new(routes),
            verifier: Verifier::new(&parts.catalog, settings.token_cache_entries),
            metrics: parts.metrics,
            state: parts.state,
            lane_backlog: (0..settings.cores).map(|_| VecDeque::new()).collect(),
            port,
            timers: timers::Timers::default(),
            is_draining: false,
            must_cut: false,
            logs: NameMap::default(),
            log_shards: NameMap::default(),
            begun: begin::Begun::default(),
            touched_logs: Vec::new(),
            completions: Vec::new(),
            appends: Slots::default(),
            lane_appends: Slots::default(),
            caches: NameMap::default(),
            cache_clock: OwnerClock::default(),
            cache_memory: cache::CacheMemory::new(host.limits().cache_value_bytes),
            cache_reads: Slots::default(),
            lane_caches: Slots::default(),
            followers: follower::Followers::default(),
            replicate_waiters: Slots::default(),
            bulk: bulk::BulkQueue::new(host.limits().bulk_piece_bytes),
            compaction: None,
            compaction_due: false,
            groups: group::Groups::default(),
            group_reads_done: VecDeque::new(),
            disk_reads: reads::DiskReads::default(),
            read_results: VecDeque::new(),
            event_runs: event_run::EventRuns::default(),
            shard_failures: NameMap::default(),
            clients: NameMap::default(),
            server_offer: client::server_offer(),
            subscriptions: Slots::default(),
            waiting_for_room: client::WaitingForRoom::default(),
            group_asks: Slots::default(),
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
            shipping: ship::Shipping::default(),
            scratch: link_io::new_scratch(),
            read_again: Vec::new(),
            report_at: now,
            handshake_lines: events::HandshakeLines::default(),
            settings,
            host,
        }
    }

    /// Whether a shard this broker leads can be served.
    fn serving(&self, route: &ShardRoute) -> Serving {
        if !self.shard_failures.is_empty() && self.shard_failures.contains_key(&route.shard_id) {
            return Serving::StorageFailed;
        }
        // Another core's shard is judged there, where it is appended.
        let is_judged_here =
            route.replicas.len() > 1 && route.is_local && route.core.0 == self.index;
        match is_judged_here && !self.shipping.is_open(&route.shard_id, route.generation) {
            true => Serving::Opening,
            false => Serving::Ready,
        }
    }

    fn report_shard_failure(&mut self, shard: &Arc<ShardId>, error: &storage_uring::LogError) {
        tracing::error!(%shard, %error, "a shard cannot be served; the others go on");
        let failure = ShardFailure {
            shard: shard.to_string(),
            error: error.to_string(),
            remedy: "run `felix-uring log verify` on the data directory, then restore a backup, let a replica lead, or run `felix-uring log accept-loss`".to_owned(),
        };
        self.shard_failures.insert(Arc::clone(shard), failure);
    }
}

/// The label a refusal of the internal protocol is counted under.
fn peer_code(code: crate::proto::outcome::PeerCode) -> crate::metrics::PeerCode {
    crate::metrics::PeerCode::from_number(code.code())
        .unwrap_or(crate::metrics::PeerCode::Unavailable)
}
