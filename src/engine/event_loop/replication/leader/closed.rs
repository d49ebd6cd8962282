//! Shards that this broker cannot begin to lead, because one of their logs may have lost its end (FIX-2).
//!
//! The repair reopens such a log once all other replicas have answered. If that takes long, this module tells operators.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_catalog::etcd::notice::Proposed;
use felix_uring_machines::MonoTime;
use felix_uring_machines::replication::types::log_word;
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::Leader;
use super::shard_state::{propose, state_of};
use crate::event_loop::context::Context;
use crate::event_loop::host::Host;
use crate::shared::ShardFailure;

/// How long the other replicas have to answer. Brokers that start together need no change of leader.
const PATIENCE: Duration = Duration::from_secs(5);

const REMEDY_ON_ETCD: &str = "start all its replicas. If one is lost for good, see `felix-uring cluster promote --all --accept-loss --dry-run`";
const REMEDY_WITH_A_FILE: &str = "start all its replicas, and name the one that holds the most as the leader. If one is lost for good, take it out of the shard's `replicas` at the next generation, which gives up what only it holds";

#[derive(Default)]
pub(super) struct ClosedShards(BTreeMap<Arc<ShardId>, Closed>);

struct Closed {
    log: ReplicaLog,
    since: MonoTime,
    /// What operators were last told, and at which generation.
    reported: Option<(Generation, ShardFailure)>,
}

impl ClosedShards {
    pub(super) fn insert(&mut self, shard: &Arc<ShardId>, log: ReplicaLog, now: MonoTime) {
        let closed = Closed {
            log,
            since: now,
            reported: None,
        };
        self.0.entry(Arc::clone(shard)).or_insert(closed).log = log;
    }

    pub(super) fn failures(&self) -> impl Iterator<Item = ShardFailure> + '_ {
        let reported = self
            .0
            .values()
            .filter_map(|closed| closed.reported.as_ref());
        reported.map(|(_, failure)| failure.clone())
    }
}

impl Leader {
    /// Reports the shards that stay closed. With etcd this broker steps down, so that they count as without a leader. It
    /// remains in sync, and still opens a shard if the missing answers come.
    pub(super) fn report_closed<H: Host>(&mut self, cx: &mut Context<H>) {
        self.closed.0.retain(|shard, _| {
            let route = cx.routes.shard(shard);
            route.is_some_and(|route| route.is_local && route.replicas.len() > 1)
                && !self.by_shard.contains_key(shard)
                && !self.refused.contains_key(shard)
        });
        for (shard, closed) in &mut self.closed.0 {
            let Some(generation) = cx.routes.shard(shard).map(|route| route.generation) else {
                continue;
            };
            let is_reported = closed
                .reported
                .as_ref()
                .is_some_and(|(at, _)| *at == generation);
            if is_reported || cx.mono < closed.since + PATIENCE {
                continue;
            }
            let error = format!(
                "its {} log may have lost its end to damage, and the replicas that answer cannot rule that out",
                log_word(closed.log)
            );
            let remedy = if cx.is_on_etcd() {
                REMEDY_ON_ETCD
            } else {
                REMEDY_WITH_A_FILE
            };
            tracing::error!(%shard, error, remedy, "the shard stays closed");
            // A refusal of an earlier process must stand: it may have known of lost records.
            if state_of(&cx.routes, shard).is_some_and(|state| state.refused.is_none()) {
                let step_down = Proposed::StepDown(error.clone());
                propose(cx, shard, generation, self.numbers.next_range(), step_down);
            }
            let failure = ShardFailure {
                shard: format!("{shard:#}"),
                error,
                remedy: remedy.to_owned(),
            };
            closed.reported = Some((generation, failure));
        }
    }
}
