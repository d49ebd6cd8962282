//! One core of the broker: its event loop and everything that lives on it.
//!
//! A turn: receive datagrams, handle what they brought, take messages of other cores and of the
//! control threads, take storage completions, run timers, start a commit, send. Answers written
//! in one turn leave together, so small ones share packets; appends of one turn share a commit.
//!
//! Nothing here waits for I/O. Requests reach other cores as messages; only `shared` and the metrics are common state.
//! `docs/internals/architecture.md` lists the parts in their order.

mod backup;
mod caches;
mod catalog;
mod clients;
mod context;
mod dispatch;
mod events;
mod fetch;
mod forwarding;
mod groups;
pub mod host;
mod inspect;
mod internal_fault;
mod isolation;
mod links;
mod logs;
mod peers;
mod repair;
mod replication;
mod report;
mod serve_runs;
mod settings;
mod stall;
mod stop;
mod turn;
mod usage;

use std::time::Instant;

use felix_uring_machines::client_session::IsolationDetector;
use felix_uring_machines::replication::leader::ShardLeader;
use felix_uring_protocol::ids::ShardId;
use storage_uring::{Completion, LogRef};

use context::{Context, Sweep};
use host::Host;

pub use context::{Control, CoreMessage, shard_of};
pub use logs::bulk_queued_bytes;
pub use replication::log_kind;
pub use settings::{CoreSettings, RebuildBudget, Setup};

/// Everything that lives on one core.
pub struct EventLoop<H: Host> {
    pub cx: Context<H>,
    leader: replication::Leader,
    follower: replication::Follower,
    logs: logs::Logs,
    backups: backup::Backups,
    caches: caches::Caches,
    groups: groups::Groups,
    links: links::Links,
    forwards: forwarding::Forwards,
    peers: peers::Peers,
    clients: clients::Clients,
    repairs: repair::Repairs,
    reused: catalog::ReusedNames,
    /// On core 0.
    isolation: IsolationDetector,
    pub must_cut: bool,
    ending: stop::Ending,
    ended_batches: serve_runs::EndedBatches,
    /// Buffers of `take_completions`.
    completions: Vec<Completion>,
    moved_logs: Vec<LogRef>,
    housekeep_at: Instant,
    sweep: Sweep,
    reporting: report::Reporting,
    debt: felix_uring_machines::debt::DebtWatch,
    handshake_lines: events::HandshakeLines,
}

impl<H: Host> EventLoop<H> {
    pub fn new(
        parts: Setup,
        host: H,
        pump: H::Network,
        storage: H::Storage,
        port: H::Mesh,
    ) -> Self {
        let cx = Context::new(parts, host, pump, storage, port);
        Self {
            leader: replication::Leader::default(),
            follower: replication::Follower::default(),
            logs: logs::Logs::new(&cx),
            backups: backup::Backups::default(),
            caches: caches::Caches::default(),
            groups: groups::Groups::default(),
            links: links::Links::default(),
            forwards: forwarding::Forwards::new(&cx),
            peers: peers::Peers::new(cx.settings.max_peer_connections_per_node),
            clients: clients::Clients::default(),
            repairs: repair::Repairs::default(),
            reused: catalog::ReusedNames::default(),
            isolation: IsolationDetector::default(),
            must_cut: false,
            ending: stop::Ending::default(),
            ended_batches: serve_runs::EndedBatches::default(),
            completions: Vec::new(),
            moved_logs: Vec::new(),
            housekeep_at: cx.now,
            sweep: Sweep::new(cx.now),
            reporting: report::Reporting::default(),
            debt: Default::default(),
            handshake_lines: events::HandshakeLines::default(),
            cx,
        }
    }

    /// The machine of a replicated shard this core leads.
    pub fn leader(&self, shard: &ShardId) -> Option<&ShardLeader> {
        self.leader.machine_of(shard)
    }
}
