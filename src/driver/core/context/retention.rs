//! How long the streams of this core keep their records: tells the storage, decides nothing else.
//!
//! Invariant INV-10: of a `Quorum` stream nothing is trimmed that a majority may lack. Its bound starts
//! at 0. The leader raises it to the commit offset. A follower raises it to what matches the leader's log,
//! but only if the two are a majority: a leader chosen from the others may rewrite those offsets, and a
//! replica that starts above them could not tell.

use std::sync::Arc;

use storage_uring::{LogKind, LogName, LogRef, Retention};

use crate::catalog::core_of;
use crate::driver::core::host::{Host, Storage};
use crate::ids::{Namespace, ShardId, ShardKind, StreamName, TenantId};

use super::storage::log_name;
use super::Context;

/// Most replicas of which a leader and one follower are a majority.
const REPLICAS_OF_TWO_MAX: usize = 3;

/// Where what a follower must keep begins.
pub fn follower_bound(replicas: usize, matched: Option<u64>) -> u64 {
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

impl<H: Host> Context<H> {
    /// Tells the storage how long a stream's log is kept. Caches and counters are states: theirs keep all.
    pub fn apply_retention(&self, shard: &ShardId, log: LogRef) {
        if shard.kind != ShardKind::Stream {
            return;
        }
        let of_broker = self.settings.retention;
        let own = self.routes.stream_of(shard).map(|stream| stream.retention);
        let own = own.unwrap_or_default();
        let age_us = |age: std::time::Duration| u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        let is_unbounded = self.is_leader(shard) && !self.is_quorum(shard);
        let retention = Retention {
            bytes: own.bytes.unwrap_or(of_broker.bytes),
            age_us: own.age.map_or(of_broker.age_us, age_us),
            below: if is_unbounded { u64::MAX } else { 0 },
        };
        self.storage.set_retention(log, retention);
    }

    /// The catalog changed roles or limits. Replication raises its bounds again afterwards.
    pub(super) fn reset_retention(&mut self) {
        self.open_routed_streams();
        for (shard, log) in self.main_logs() {
            self.apply_retention(shard, log);
        }
    }

    /// At the start: opens the logs of this core, so that retention looks at them before they are used.
    pub fn open_kept_streams(&mut self) {
        let index = self.index;
        // A log that no core has open keeps its segments, and the number of cores may have changed.
        for name in self.storage.recovered_logs() {
            if shard_of(&name).is_some_and(|shard| core_of(&shard, self.settings.cores).0 == index)
            {
                // Whoever uses it hears why it cannot be opened.
                let _ = self.storage.open_log(&name);
            }
        }
        self.open_routed_streams();
    }

    fn open_routed_streams(&mut self) {
        let routes = Arc::clone(&self.routes);
        let index = self.index;
        let held = routes.shards().filter(|route| {
            let is_here = route.core.0 == index;
            // Also what this broker may not lead yet, so that every held log has its bound.
            is_here && routes.me().is_some_and(|me| route.replicas.contains(&me))
        });
        for route in held {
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
