//! What all parts of a core share: the host, the time of the turn, the routes, and the tables that
//! bring a reply, a storage completion or a timer back to whoever waits for it.
//!
//! The context never calls a part. It queues, and the loop delivers.

mod agreement;
mod answers;
mod disk_reads;
mod event_chunk;
mod exchange;
mod floors;
mod gather;
mod held;
mod kept;
mod message;
mod meters;
mod publishers;
mod retention;
mod run_tickets;
mod slots;
mod storage;
mod streams;
mod sweep;
mod tenants;
mod timers;
mod waiter;
mod writers;
mod writes;

use std::sync::Arc;
use std::time::Instant;

use felix_uring_catalog::auth::Verifier;
use felix_uring_catalog::{Catalog, Consistency, NodeIdx, RouteTable};
use felix_uring_machines::MonoTime;
use felix_uring_machines::stop::Stop;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::host::{Host, Limits};
use super::settings::{CoreSettings, Setup};
use crate::metrics::CoreMetrics;
use crate::shared::{SharedState, WriteCounts};
use crate::transport::{ConnId, StreamId};

pub(super) use answers::Room;
pub(super) use event_chunk::{EventChunk, EventChunks, EventFields};
pub(super) use exchange::Ticket;
pub(super) use felix_uring_machines::Failure;
pub(super) use felix_uring_machines::keep::FullBacklog;
pub(super) use gather::BatchWaiter;
pub use message::{Control, CoreMessage};
pub(super) use message::{
    GroupWork, Inspection, Listing, Read, ReadRequest, Reply, Request, Response, SharedBatches,
    StreamOp, StreamReply, TrimOp, TrimReply, WatchRead, Work,
};
pub(super) use meters::{Admission, Meter, Throttled};
pub(super) use publishers::Publishers;
pub use retention::shard_of;
pub(super) use retention::{follower_bound, key_of_queue, key_of_stream};
pub(super) use run_tickets::{Entry, FULL_RUN_BYTES, Run, RunReply, push_growing};
pub(super) use slots::{Slots, slot_of};
pub(super) use storage::{
    BackupRead, Fetch, ReadResult, Reader, StreamWrite, Writer, clip, log_name,
};
pub(super) use sweep::{Slice, Sweep};
pub(super) use timers::{Alarm, Timer};
pub(super) use waiter::*;
pub(super) use writers::LastWrite;

pub struct Context<H: Host> {
    pub host: H,
    pub pump: H::Network,
    pub storage: H::Storage,
    pub port: H::Mesh,

    pub index: u16,
    pub me: NodeId,
    pub settings: Arc<CoreSettings>,
    pub limits: Limits,
    pub routes: Arc<RouteTable>,
    /// Rises with each new `routes`, so that what was looked up in them can be kept until then.
    pub(crate) routes_version: u64,
    /// The ids of the brokers in `routes`, by their index.
    pub(crate) node_ids: Vec<NodeId>,
    pub verifier: Verifier,
    pub metrics: Arc<CoreMetrics>,
    pub state: Arc<SharedState>,
    pub write_counts: Arc<WriteCounts>,
    pub is_draining: bool,
    pub(crate) stop: Stop,

    pub started: Instant,
    /// The time of this turn, in the three forms it is needed in.
    pub now: Instant,
    pub mono: MonoTime,
    pub wall_us: u64,
    pub agreed: agreement::Agreed,
    pub timers: timers::Timers,
    pub meters: meters::Meters,
    pub(crate) writes: writes::Writes,
    /// Streams with bytes left unread by a quantum or a bound.
    pub read_again: Vec<(ConnId, StreamId)>,

    answers: answers::Answers,
    disk_reads: disk_reads::DiskReads,
    tenants: tenants::Tenants,
    exchange: exchange::Exchange,
    floors: floors::Floors,
    gathering: gather::Gathering,
    held: held::Held,
    io: storage::LogIo,
    keepers: kept::Keepers,
    retention: retention::State,
    runs: run_tickets::Runs,
    writers: writers::Writers,
}

/// Each forward clones its target's id. With the catalog's own ids, all cores would contend for one reference count.
fn unshared_node_ids(catalog: &Catalog) -> Vec<NodeId> {
    catalog
        .nodes()
        .iter()
        .map(|it| it.node_id.unshared())
        .collect()
}

impl<H: Host> Context<H> {
    pub(super) fn new(
        setup: Setup,
        host: H,
        pump: H::Network,
        storage: H::Storage,
        port: H::Mesh,
    ) -> Self {
        let (settings, now) = (setup.settings, host.now());
        let limits = host.limits();
        let routes = setup
            .state
            .routing
            .routes(&setup.catalog, &settings.node_id, settings.cores);
        let pace = setup.state.paces().get(usize::from(setup.index));
        Self {
            index: setup.index,
            me: settings.node_id.clone(),
            limits,
            node_ids: unshared_node_ids(routes.catalog()),
            routes: Arc::new(routes),
            routes_version: 0,
            verifier: Verifier::new(&setup.catalog, settings.token_cache_entries)
                .with_streams_outliving_tokens(settings.streams_outlive_tokens)
                .with_key_ring(Arc::clone(&setup.agreement.keys)),
            metrics: setup.metrics,
            write_counts: pace.map(|it| Arc::clone(&it.writes)).unwrap_or_default(),
            state: setup.state,
            is_draining: false,
            stop: Stop::default(),
            started: now,
            now,
            mono: MonoTime::ZERO,
            wall_us: host.wall_us(),
            agreed: agreement::Agreed::new(setup.agreement, now, host.wall_us()),
            keepers: kept::Keepers::default(),
            retention: retention::State::default(),
            runs: run_tickets::Runs::default(),
            writers: writers::Writers::default(),
            timers: timers::Timers::default(),
            meters: meters::Meters::default(),
            read_again: Vec::new(),
            answers: answers::Answers::default(),
            disk_reads: disk_reads::DiskReads::default(),
            tenants: tenants::Tenants::of(&setup.catalog, settings.busy_tenant_percent),
            exchange: exchange::Exchange::new(settings.cores),
            floors: floors::Floors::default(),
            gathering: gather::Gathering::default(),
            held: held::Held::default(),
            io: storage::LogIo::default(),
            writes: writes::Writes::new(limits.first_window_bytes),
            settings,
            host,
            pump,
            storage,
            port,
        }
    }

    /// Reads the clocks for this turn.
    pub fn tick(&mut self) {
        self.now = self.host.now();
        self.mono = MonoTime::from_micros(self.elapsed_us(self.started));
        self.wall_us = self.host.wall_us();
        self.tick_agreement();
        self.tick_writers();
        self.verifier.load_fetched_keys();
    }

    pub(super) fn routes_of(&self, catalog: &Arc<Catalog>) -> RouteTable {
        self.state
            .routing
            .routes(catalog, &self.me, self.settings.cores)
    }

    /// Returns the routes that were in force before.
    pub(super) fn handle_routes(&mut self, routes: RouteTable) -> Arc<RouteTable> {
        let earlier = std::mem::replace(&mut self.routes, Arc::new(routes));
        self.routes_version += 1;
        let catalog = self.routes.catalog();
        if catalog.is_stopping() {
            self.stop.begin(self.mono, self.settings.drain_patience);
        }
        if self.index == 0 {
            self.state.agreement.keys.on_catalog(catalog);
        }
        self.node_ids = unshared_node_ids(catalog);
        self.verifier.replace_keys(catalog);
        self.tenants.add(catalog);
        self.reset_retention(&earlier);
        self.forget_failures();
        earlier
    }

    /// The id of a broker of the present routes.
    #[inline]
    pub(super) fn node_id(&self, node: NodeIdx) -> &NodeId {
        &self.node_ids[usize::from(node.0)]
    }

    /// The core of any shard, also of one without a route.
    pub(super) fn core_of(&self, shard: &ShardId) -> u16 {
        let routed = self.routes.shard(shard).map(|it| it.core.0);
        routed
            .or_else(|| self.state.routing.pins.get(shard))
            .unwrap_or_else(|| {
                self.routes
                    .catalog()
                    .core_of_unrouted(shard, self.settings.cores)
            })
    }

    /// The same for a shard whose logs may be opened, after which no catalog can give it another core.
    pub(super) fn pin_core(&self, shard: &ShardId) -> u16 {
        match self.routes.shard(shard) {
            Some(route) => route.core.0,
            None => self.state.routing.pins.pin(shard, self.core_of(shard)),
        }
    }

    /// Whether the catalog names this broker as the shard's leader.
    pub(super) fn is_leader(&self, shard: &ShardId) -> bool {
        self.routes.shard(shard).is_some_and(|route| route.is_local)
    }

    /// Whether the shard has followers and its writes wait for a majority.
    pub(super) fn is_quorum(&self, shard: &ShardId) -> bool {
        let route = self.routes.shard(shard);
        route.is_some_and(|route| route.replicas.len() > 1)
            && self.routes.consistency(shard) == Some(Consistency::Quorum)
    }

    pub(super) fn micros_since(&self, earlier: MonoTime) -> u64 {
        self.mono.as_micros().saturating_sub(earlier.as_micros())
    }

    pub(super) fn elapsed_us(&self, since: Instant) -> u64 {
        self.now.saturating_duration_since(since).as_micros() as u64
    }
}

/// The label a refusal of the internal protocol is counted under.
pub(super) fn peer_code(code: felix_uring_machines::outcome::PeerCode) -> crate::metrics::PeerCode {
    crate::metrics::PeerCode::from_number(code.code())
        .unwrap_or(crate::metrics::PeerCode::Unavailable)
}
