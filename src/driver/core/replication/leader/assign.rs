//! Which shards this broker leads, and the change from one assignment to the next.

use std::collections::BTreeSet;
use std::sync::Arc;

use storage_uring::LogRef;

use super::super::{log_kind, log_state};
use super::{Leader, LedShard};
use crate::admin::ShardFailure;
use crate::catalog::{Consistency, RouteTable};
use crate::driver::core::context::Context;
use crate::driver::core::host::{Host, Storage};
use crate::ids::{Generation, NodeId, ShardId};
use crate::proto::replication::leader::{
    LogStart, OpeningPhase, QuorumWaits, ShardLeader, ShardSpec, ShownMark,
};
use crate::proto::replication::types::{log_word, logs_of};
use crate::wire::internal::{ShardRef, Text};

/// What a leader's machine is made from.
#[derive(PartialEq)]
pub(super) struct Assignment {
    pub generation: Generation,
    pub followers: Vec<NodeId>,
    pub is_quorum: bool,
}

impl Assignment {
    /// `None` unless this broker leads the shard.
    fn of(routes: &RouteTable, shard: &ShardId) -> Option<Self> {
        let route = routes.shard(shard).filter(|route| route.is_local)?;
        let others = route.replicas.iter().filter(|node| **node != route.leader);
        Some(Self {
            generation: route.generation,
            followers: others.map(|at| routes.node(*at).node_id.clone()).collect(),
            is_quorum: routes.consistency(shard)? == Consistency::Quorum,
        })
    }
}

impl<H: Host> Leader<H> {
    /// Shards are lost, gained, or led on at another generation. `other_logs` are those besides the
    /// main logs that may have writes in flight.
    pub fn handle_catalog<'a>(
        &mut self,
        cx: &mut Context<H>,
        other_logs: impl Iterator<Item = (&'a ShardId, LogRef)>,
    ) {
        self.refused.clear();
        for id in self.shards.tokens() {
            self.reassign(cx, id);
        }
        self.shipping.retain(|id| self.shards.get(id).is_some());
        let main = cx
            .main_logs()
            .map(|(shard, log)| (log, cx.is_leader(shard)));
        let others = other_logs.map(|(shard, log)| (log, cx.is_leader(shard)));
        self.lost.after_catalog(main.chain(others));
        self.lead_assigned(cx);
    }

    /// Takes up every replicated shard the catalog gives this core.
    pub fn lead_assigned(&mut self, cx: &mut Context<H>) {
        self.has_quorum_shards = false;
        for route in Arc::clone(&cx.routes).shards() {
            if route.core.0 != cx.index || route.replicas.len() == 1 {
                continue;
            }
            let shard = &route.shard_id;
            self.has_quorum_shards |= (route.is_local || route.is_follower) && cx.is_quorum(shard);
            if let (None, Some(assignment)) = (self.find(shard), Assignment::of(&cx.routes, shard))
            {
                self.lead(cx, shard, assignment);
            }
        }
    }

    fn lead(&mut self, cx: &mut Context<H>, shard: &Arc<ShardId>, assignment: Assignment) {
        let mut logs = Vec::new();
        for &kind in logs_of(shard.kind) {
            let opened = match logs.is_empty() {
                true => cx.main_log(shard),
                false => cx.open_log(shard, log_kind(kind)),
            };
            let Ok(log) = opened else { return };
            if let Some(damage) = cx.storage.damage(log) {
                // Nobody may read it or compare with it.
                let error = format!("its {} log is damaged: {damage}", log_word(kind));
                return self.refuse_to_lead(shard, error);
            }
            logs.push((kind, log));
        }
        let Some(shard_ref) = shard_ref(shard, assignment.generation) else {
            return self.refuse_to_lead(shard, "a name is too long to be replicated".to_owned());
        };
        let id = self.shards.insert(LedShard {
            shard: Arc::clone(shard),
            assignment,
            shard_ref,
            logs: logs.clone(),
            machine: None,
            epoch: 0,
            waits: QuorumWaits::default(),
            shown: ShownMark::default(),
            timer_at: None,
        });
        self.by_shard.insert(Arc::clone(shard), id);
        for (kind, log) in logs {
            self.by_log.insert(log, (id, kind));
        }
        self.start_machine(cx, id);
    }

    /// Under the same leader, uncommitted writes wait on for the new commit offset.
    fn reassign(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let Some(assignment) = Assignment::of(&cx.routes, &led.shard) else {
            tracing::info!(shard = %led.shard, generation = %led.assignment.generation, "this broker does not lead the shard any more");
            return self.resign(cx, id);
        };
        let is_alone = assignment.followers.is_empty();
        if is_alone || !assignment.is_quorum {
            // From now on, durable here means committed.
            led.release_waits(cx, u64::MAX);
            self.readable.push(led.main_log());
        } else if let Some(shown) = led.shown.get() {
            cx.storage.set_retention_bound(led.main_log(), shown);
        }
        if is_alone {
            return self.resign(cx, id);
        }
        if assignment == led.assignment {
            return self.drive(cx, id, ShardLeader::on_view);
        }
        led.shard_ref.generation = assignment.generation;
        led.assignment = assignment;
        if let Some(machine) = led.machine.take() {
            machine.retire(&*cx.settings.rebuilds);
        }
        self.start_machine(cx, id);
    }

    fn resign(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(mut led) = self.shards.remove(id) else {
            return;
        };
        led.fail_waits(cx);
        for (_, log) in &led.logs {
            self.by_log.remove(log);
        }
        self.by_shard.remove(&led.shard);
        if let Some(machine) = led.machine {
            machine.retire(&*cx.settings.rebuilds);
        }
    }

    /// Waits until the logs have settled: writes of an earlier role would be counted wrongly.
    fn start_machine(&mut self, cx: &mut Context<H>, id: u64) {
        self.settling.retain(|settling| *settling != id);
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        if !led.logs.iter().all(|(_, log)| cx.storage.is_settled(*log)) {
            return self.settling.push(id);
        }
        let mut starts = Vec::new();
        for &(kind, log) in &led.logs {
            // In an earlier role the log may have been truncated or rebuilt.
            self.shipping.batches.forget(log);
            self.lost.remove(log);
            let state = log_state(&cx.storage.state(log));
            starts.push(LogStart { log: kind, state });
        }
        let spec = ShardSpec {
            me: cx.me.clone(),
            generation: led.assignment.generation,
            followers: led.assignment.followers.clone(),
            is_quorum: led.assignment.is_quorum,
            limits: cx.settings.ship_limits,
            seed: cx.host.random_u64(),
        };
        let gate = cx.host.gate(&led.shard, spec.generation, &spec.followers);
        match ShardLeader::begin_unverified(spec, gate, &starts) {
            Ok(machine) => {
                led.machine = Some(machine);
                led.epoch += 1;
                self.run(cx, id);
            }
            Err(refusal) => {
                let shard = Arc::clone(&led.shard);
                // Completions that nobody has looked at have no commit offset to wait for.
                let logs = led.logs.iter().map(|(_, log)| (*log, false));
                self.lost.after_catalog(logs);
                self.resign(cx, id);
                self.refuse_to_lead(&shard, refusal.to_string());
            }
        }
    }

    pub(super) fn refuse_to_lead(&mut self, shard: &Arc<ShardId>, error: String) {
        if !self.refused.contains_key(shard) {
            tracing::error!(%shard, error, "this broker may not lead the shard");
        }
        let failure = ShardFailure {
            shard: shard.to_string(),
            error,
            remedy: "give every broker a catalog with a higher generation for the shard, led by the replica whose log is newest".to_owned(),
        };
        self.refused.insert(Arc::clone(shard), failure);
    }

    /// Every completion that the storage had has been handled.
    pub fn handle_completions_done(&mut self, cx: &mut Context<H>) {
        // Not "durable to its tail": a new leader may have truncated records that are in flight.
        let is_settled = |log| cx.storage.is_settled(log);
        self.lost.on_completions_looked_at(is_settled);
        for id in std::mem::take(&mut self.settling) {
            self.start_machine(cx, id);
        }
    }

    /// Opens shards that a full disk kept closed, and returns the brokers to stay connected to: only
    /// a new connection shows that the follower of an idle shard came back with less than it had.
    pub fn housekeep(&mut self, cx: &mut Context<H>) -> Vec<NodeId> {
        if cx.is_draining || cx.storage.failure().is_some() {
            return Vec::new();
        }
        for id in self.shards.tokens() {
            let led = self.shards.get(id);
            if led.is_some_and(|led| led.is_in(OpeningPhase::Failed)) {
                self.start_machine(cx, id);
            }
        }
        let shards = self.shards.values();
        let followers: BTreeSet<_> = shards.flat_map(|led| &led.assignment.followers).collect();
        followers.into_iter().cloned().collect()
    }
}

/// The shard as requests name it; `None` when a name does not fit the wire.
fn shard_ref(shard: &ShardId, generation: Generation) -> Option<ShardRef> {
    Some(ShardRef {
        tenant: Text::new(shard.tenant.as_str()).ok()?,
        namespace: Text::new(shard.namespace.as_str()).ok()?,
        stream: Text::new(shard.name.as_str()).ok()?,
        shard: shard.shard,
        generation,
    })
}
