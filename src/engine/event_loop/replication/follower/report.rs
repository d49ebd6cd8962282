//! What operators are told of replicas: counted, logged, and listed in `/status`.

use std::sync::Arc;

use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::follower::FollowerNote;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::{Generation, ShardId};

use super::super::violation;
use super::{Follower, Replica};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};
use crate::shared::{ShardFailure, ShardSnapshot};

impl Follower {
    /// The replicas of a shard's logs that its leader has asked for.
    fn replicas_of<'a>(&'a self, shard: &'a Arc<ShardId>) -> impl Iterator<Item = &'a Replica> {
        logs_of(shard.kind).iter().filter_map(|&log| {
            let shard = Arc::clone(shard);
            self.replicas
                .get(*self.by_key.get(&ReplicaLogKey { shard, log })?)
        })
    }

    /// Whether [`Self::snapshots`] has the shard's main log, as it does once the leader has asked for it.
    pub(crate) fn lists(&self, shard: &Arc<ShardId>) -> bool {
        let key = ReplicaLogKey {
            shard: Arc::clone(shard),
            log: logs_of(shard.kind)[0],
        };
        self.by_key
            .get(&key)
            .and_then(|id| self.replicas.get(*id))
            .is_some_and(|replica| !replica.is_closing)
    }

    /// How far a replica's stored records are known to equal the log of that generation's leader.
    pub(crate) fn matched_offset(
        &self,
        key: &ReplicaLogKey,
        generation: Generation,
    ) -> Option<u64> {
        let replica = self.replicas.get(*self.by_key.get(key)?)?;
        replica.machine.matched_in_storage(generation)
    }

    /// The shard's replicas that have halted for a broken invariant.
    pub(crate) fn failures<'a>(
        &'a self,
        shard: &'a Arc<ShardId>,
    ) -> impl Iterator<Item = ShardFailure> + 'a {
        let replicas = self.replicas_of(shard);
        replicas.filter_map(|it| Some(violation::failure(&it.key.shard, it.machine.violation()?)))
    }

    pub(crate) fn snapshots<'a>(
        &'a self,
        storage: &'a impl Storage,
        shard: &'a Arc<ShardId>,
    ) -> impl Iterator<Item = ShardSnapshot> + 'a {
        let open = self
            .replicas_of(shard)
            .filter(|replica| !replica.is_closing);
        open.map(|replica| {
            let state = replica.machine.state();
            ShardSnapshot {
                shard: format!("{:#}", replica.key),
                role: "follower".to_owned(),
                generation: state.accepted.0,
                // The machine hears of retention only with its next request.
                base_offset: replica.log.map_or(state.base, |log| storage.base(log)),
                next_offset: state.tail,
                durable_offset: state.durable_tail,
                matched_offset: state.match_offset,
                ..ShardSnapshot::default()
            }
        })
    }
}

pub(super) fn note(cx: &Context<impl Host>, key: &ReplicaLogKey, note: FollowerNote) {
    match note {
        FollowerNote::Accepted { generation } => {
            cx.metrics.follower_accepted.inc();
            // One line a log at every change of a leader: too many for anything but a search.
            tracing::debug!(log = %key, %generation, "a leader is accepted");
            cx.state.note_accepted(&key.shard, generation);
        }
        FollowerNote::Truncated {
            generation,
            tail,
            records,
        } => {
            cx.metrics.follower_truncations.inc();
            cx.metrics.follower_dropped_records.add(records);
            tracing::warn!(log = %key, %generation, tail, records, "records that a former leader wrote and no later one has are dropped");
        }
        FollowerNote::Conflict {
            generation,
            at,
            why,
        } => {
            cx.metrics.follower_conflicts.inc();
            tracing::error!(log = %key, %generation, at, ?why, "the leader's records differ from the stored ones; the copy is left as it is until it is rebuilt");
        }
        FollowerNote::Bootstrapped { base } => {
            cx.metrics.follower_bootstraps.inc();
            tracing::info!(log = %key, base, "an empty copy starts where its leader's log starts");
        }
        FollowerNote::Rebuilt { base, records } => {
            cx.metrics.follower_rebuilds.inc();
            cx.metrics.follower_dropped_records.add(records);
            tracing::warn!(log = %key, base, records, "the replica is discarded and rebuilt from its leader");
        }
        FollowerNote::Shortened { base, records } => {
            cx.metrics.follower_shortened.inc();
            tracing::debug!(log = %key, base, records, "the head that its leader has compacted is given up");
        }
        FollowerNote::Poisoned => {
            cx.metrics.follower_poisoned.inc();
            tracing::error!(log = %key, "a write or sync failed; the copy takes nothing more until the next start");
        }
    }
}
