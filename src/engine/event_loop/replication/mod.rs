//! Replication: the shards this broker leads, and its replicas of shards that others lead.
//!
//! The machines of [`machines::replication`](felix_uring_machines::replication) decide; this part carries it out.

mod follower;
mod leader;
mod violation;

use felix_uring_machines::replication::{History, HistoryEntry, LogState, ReplicaLogKey};
use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::ReplicaLog;
use storage_uring::{LogKind, LogRef};

use super::context::{Context, log_name};
use super::host::{Host, Storage};

pub(super) use follower::Follower;
pub(super) use leader::{
    FRAME_COST_BYTES, Leader, LeaderTally, Leading, LinkState, Outgoing, is_slow_to_load, refusal,
    state_of,
};

/// The kind of storage log behind a replicated log.
pub const fn log_kind(log: ReplicaLog) -> LogKind {
    match log {
        ReplicaLog::Stream => LogKind::Stream,
        ReplicaLog::Cache => LogKind::Cache,
        ReplicaLog::GroupCursors => LogKind::Cursors,
        ReplicaLog::GroupDeadLetters => LogKind::DeadLetters,
        ReplicaLog::Counters => LogKind::Counters,
    }
}

/// Finds a log without creating it.
pub(super) fn held_log(cx: &Context<impl Host>, key: &ReplicaLogKey) -> Option<LogRef> {
    let name = log_name(&key.shard, log_kind(key.log));
    cx.storage
        .holds(&name)
        .then(|| cx.storage.open_log(&name).ok())?
}

/// What storage knows of a log, in the words of the machines. A history that is out of order, or names a
/// leader that no node can be called, was never written by this program and is no history: that costs
/// repair, never safety.
fn log_state(view: &storage_uring::LogView) -> LogState {
    let entries = view.history.iter().map(|entry| {
        Some(HistoryEntry {
            generation: Generation(entry.generation),
            start: entry.start,
            leader: NodeId::new(&entry.leader).ok()?,
        })
    });
    let history = entries.collect::<Option<Vec<_>>>();
    LogState {
        base: view.base,
        tail: view.tail,
        durable_tail: view.durable_tail,
        accepted: Generation(view.accepted),
        commit: view.commit,
        history: history.and_then(History::from_entries).unwrap_or_default(),
    }
}
