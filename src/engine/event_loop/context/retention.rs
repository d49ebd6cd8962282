//! How long the streams of this core keep their records: tells the storage, and logs what it trimmed.
//!
//! The limits are the cluster's ([`Agreement::limits`](felix_uring_machines::agreement::Agreement::limits)). Beside them each
//! log has a bound, which starts at 0.
//!
//! Invariant INV-10: the leader of a `Quorum` stream raises its bound to the commit offset, and a follower to the base
//! that its leader has told it. So a follower deletes only what both its leader and its own limits have let go. The
//! follower of a work queue goes by its leader alone (`replication/follower`).
//!
//! A leader of an older release tells no base. Its follower goes up to what matches the leader's log, but only if the
//! two are a majority: a leader chosen from the others may rewrite those offsets, and a replica that starts above them
//! could not tell.

use std::cell::RefCell;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use felix_uring_catalog::RouteTable;
use felix_uring_machines::agreement::{Limits, stream_key};
use felix_uring_protocol::ids::{Namespace, ShardId, ShardKind, StreamName, TenantId};
use storage_uring::{LogKind, LogName, LogRef, Retention, Trim};

use super::Context;
use super::storage::log_name;
use crate::event_loop::host::{Host, Storage};

/// Log lines about trims in one round of housekeeping. The others wait, and a log's trims are joined meanwhile.
const TRIM_LINES: usize = 20;
/// Most replicas of which a leader and one follower are a majority.
const REPLICAS_OF_TWO_MAX: usize = 3;

/// Where what a follower must keep begins.
pub(crate) fn follower_bound(replicas: usize, matched: Option<u64>) -> u64 {
    match replicas <= REPLICAS_OF_TWO_MAX {
        true => matched.unwrap_or(0),
        false => 0,
    }
}

/// A name that no catalog can declare belongs to no shard.
pub fn shard_of(log: &LogName) -> Option<ShardId> {
    Some(ShardId {
        kind: match log.kind {
            LogKind::Stream | LogKind::Cursors | LogKind::DeadLetters => ShardKind::Stream,
            LogKind::Cache | LogKind::Counters => ShardKind::Cache,
        },
        tenant: TenantId::new(&log.tenant).ok()?,
        namespace: Namespace::new(&log.namespace).ok()?,
        name: StreamName::new(&log.name).ok()?,
        shard: log.shard,
    })
}

pub(crate) fn key_of_stream(shard: &ShardId) -> u64 {
    let (tenant, namespace) = (shard.tenant.as_str(), shard.namespace.as_str());
    stream_key([tenant, namespace, shard.name.as_str()])
}

/// The key under which brokers tell each other the limits of a stream with `keep_for`. Under its usual key they report no
/// limit, so that a broker whose catalog lacks `keep_for`, as that of an older release must, deletes none of its records.
pub(crate) fn key_of_queue(shard: &ShardId) -> u64 {
    !key_of_stream(shard)
}

#[derive(Default)]
pub(super) struct State {
    /// The limits that the storage has change with time alone.
    pub is_transient: bool,
    /// Trims that wait for their log line, and their order.
    unlogged: BTreeMap<LogRef, Trim>,
    order: VecDeque<LogRef>,
    deleted: RefCell<BTreeMap<LogRef, Deleted>>,
}

/// What is known of the records that a log no longer has. Their times are not stored, so a restart forgets it.
struct Deleted {
    /// The log's base when this was noted.
    below: u64,
    /// All those records are older than this time.
    before_us: u64,
}

impl<H: Host> Context<H> {
    pub(crate) fn default_limits(&self) -> Limits {
        Limits {
            bytes: Some(self.settings.retention.bytes),
            age_us: Some(self.settings.retention.age_us),
        }
    }

    pub(crate) fn declared_limits(&self, shard: &ShardId) -> Limits {
        let stream = self.routes.stream_of(shard);
        stream.map(|it| it.retention.into()).unwrap_or_default()
    }

    fn limits_key(&self, shard: &ShardId) -> u64 {
        if self.queue_settings(shard).keep_for.is_empty() {
            key_of_stream(shard)
        } else {
            key_of_queue(shard)
        }
    }

    /// The limits of a stream in this cluster, whatever the clocks do.
    pub(crate) fn cluster_limits(&self, shard: &ShardId) -> Limits {
        let (own, defaults) = (self.declared_limits(shard), self.default_limits());
        let policy = &self.agreed.latest.policy;
        policy.limits(self.limits_key(shard), own, defaults)
    }

    /// Tells the storage how long a stream's log is kept. Caches and counters are states: theirs keep all.
    pub(crate) fn apply_retention(&self, shard: &ShardId, log: LogRef) {
        self.note_deleted(log, 0);
        let is_unbounded = self.is_leader(shard) && !self.is_quorum(shard);
        self.set_limits(shard, log, if is_unbounded { u64::MAX } else { 0 });
        // Until `logs/carry.rs` knows which records hold state or producers.
        let is_held = shard.kind == ShardKind::Stream && self.is_leader(shard);
        let held_from = if is_held { 0 } else { u64::MAX };
        self.storage.hold_retention(log, held_from);
    }

    /// Notes that the records below the log's base are at least `age_us` old, unless that base is noted already.
    fn note_deleted(&self, log: LogRef, age_us: u64) {
        let below = self.storage.base(log);
        let mut deleted = self.retention.deleted.borrow_mut();
        if below == 0 {
            deleted.remove(&log);
        } else if deleted.get(&log).is_none_or(|known| known.below != below) {
            let before_us = self.agreed.steady_us().saturating_sub(age_us);
            deleted.insert(log, Deleted { below, before_us });
        }
    }

    /// A time from which on the log, which is readable from `base`, has all its records.
    pub(crate) fn complete_from_us(&self, log: LogRef, base: u64) -> u64 {
        match self.retention.deleted.borrow().get(&log) {
            Some(deleted) if deleted.below == base => deleted.before_us,
            Some(_) | None => self.agreed.steady_us(),
        }
    }

    fn set_limits(&self, shard: &ShardId, log: LogRef, below: u64) {
        if shard.kind != ShardKind::Stream {
            return;
        }
        let (own, defaults) = (self.declared_limits(shard), self.default_limits());
        let (agreement, now) = (&self.agreed.latest, self.agreed.now);
        let groups = &self.queue_settings(shard).keep_for;
        let key = self.limits_key(shard);
        let limits = if !groups.is_empty() && agreement.policy.keeps_for_other_groups(key, groups) {
            Limits::default()
        } else {
            agreement.limits(key, own, defaults, now)
        };
        let retention = Retention {
            bytes: limits.bytes.unwrap_or(0),
            age_us: limits.age_us.unwrap_or(0),
            below,
        };
        self.storage.set_retention(log, retention);
    }

    /// The agreement has changed; the bounds stay.
    pub(super) fn update_limits(&self) {
        for (shard, log) in self.main_logs() {
            self.set_limits(shard, log, self.storage.retention(log).below);
        }
    }

    /// Adds the logs whose base has risen.
    pub(crate) fn poll_raised(&mut self, logs: &mut Vec<LogRef>) {
        let before = logs.len();
        self.storage.poll_raised(logs);
        for &log in &logs[before..] {
            let trim = self.storage.take_trim(log);
            let age_us = match &trim {
                Some(trim) if trim.is_by_age && trim.offsets.end == self.storage.base(log) => {
                    self.storage.retention(log).age_us
                }
                Some(_) | None => 0,
            };
            self.note_deleted(log, age_us);
            let Some(mut trim) = trim else {
                continue;
            };
            match self.retention.unlogged.get(&log) {
                Some(earlier) => trim.offsets.start = earlier.offsets.start,
                None => self.retention.order.push_back(log),
            }
            self.retention.unlogged.insert(log, trim);
        }
    }

    /// Call it in each round of housekeeping.
    pub(crate) fn log_trims(&mut self) {
        for _ in 0..TRIM_LINES {
            let next = self.retention.order.pop_front();
            let Some((log, trim)) = next.and_then(|it| self.retention.unlogged.remove_entry(&it))
            else {
                return;
            };
            let Some(shard) = self.shard_of(log) else {
                continue;
            };
            let limits = self.storage.retention(log);
            let (reason, limit) = match trim.is_by_age {
                true => ("age", limits.age_us / 1_000_000),
                false => ("bytes", limits.bytes),
            };
            let role = if self.is_leader(shard) {
                "leader"
            } else {
                "follower"
            };
            let (from, below) = (trim.offsets.start, trim.offsets.end);
            tracing::info!(%shard, from, below, reason, limit, role, "retention has deleted records");
        }
    }

    /// The catalog changed roles or limits. Replication raises its bounds again afterwards.
    pub(super) fn reset_retention(&mut self, earlier: &RouteTable) {
        self.open_routed_streams(Some(earlier));
        for (shard, log) in self.main_logs() {
            if !self.routes.is_unchanged(earlier, shard) {
                self.apply_retention(shard, log);
            }
        }
    }

    /// At the start: opens the logs of this core, so that retention looks at them before they are used.
    pub(crate) fn open_kept_streams(&mut self) {
        let index = self.index;
        // A log that no core has open keeps its segments, and the number of cores may have changed.
        for name in self.storage.recovered_logs() {
            let is_here = |shard: &ShardId| self.pin_core(shard) == index;
            let Some(shard) = shard_of(&name).filter(is_here) else {
                continue;
            };
            // Whoever uses it hears why it cannot be opened.
            if let Ok(log) = self.storage.open_log(&name) {
                if name.kind == LogKind::Stream {
                    // Also where the catalog no longer assigns the replica, and nothing else sets its bound.
                    self.storage.set_retention_bound(log, 0);
                }
                self.note_held(&Arc::new(shard), name.kind, log);
            }
        }
        self.open_routed_streams(None);
    }

    fn open_routed_streams(&mut self, earlier: Option<&RouteTable>) {
        // Also what this broker may not lead yet, so that every held log has its bound.
        for route in Arc::clone(&self.routes).changed_on(self.index, earlier) {
            let shard = &route.shard_id;
            let is_stream = shard.kind == ShardKind::Stream;
            if is_stream && self.storage.holds(&log_name(shard, LogKind::Stream)) {
                // A shard that cannot be opened is reported by this and refuses its requests.
                let _ = self.main_log(shard);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_trims_only_what_it_and_its_leader_are_a_majority_for() {
        for replicas in [2, 3] {
            assert_eq!(follower_bound(replicas, Some(30)), 30);
            assert_eq!(follower_bound(replicas, None), 0);
        }
        for replicas in [4, 5, 7] {
            assert_eq!(follower_bound(replicas, Some(30)), 0);
        }
    }
}
