//! Which shards this broker leads, and the change from one assignment to the next.

use std::collections::BTreeSet;
use std::sync::Arc;

use felix_uring_catalog::{Consistency, RouteTable};
use felix_uring_machines::replication::leader::{
    HaltReason, LogStart, OpeningPhase, ShardLeader, ShardSpec, ShownCommit, takeover_wait,
};
use felix_uring_machines::replication::types::{log_word, logs_of};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::ShardRef;
use storage_uring::{LogRef, Loss};

use super::super::{log_kind, log_state};
use super::shard_state::{facts_of, move_rate, state_of};
use super::ship::Follower;
use super::{Leader, LedShard};
use crate::event_loop::context::{Alarm, Context};
use crate::event_loop::host::{Decision, Host, Storage};
use crate::shared::ShardFailure;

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

impl Leader {
    /// Shards are lost, gained, or led on at another generation. `other_logs` are those besides the
    /// main logs that may have writes in flight.
    pub(crate) fn handle_catalog<'a, H: Host>(
        &mut self,
        cx: &mut Context<H>,
        earlier: &RouteTable,
        other_logs: impl Iterator<Item = (&'a ShardId, LogRef)>,
    ) {
        // On etcd a refusal stands for its generation.
        self.refused.retain(|shard, (at, _)| {
            state_of(&cx.routes, shard).is_some_and(|state| Some(state.generation) == *at)
        });
        let has_new_rate = move_rate(earlier) != move_rate(&cx.routes);
        for id in self.shards.tokens() {
            if let Some(led) = self.shards.get_mut(id).filter(|_| has_new_rate) {
                led.paced_until = cx.mono;
            }
            let led = self.shards.get(id);
            if led.is_some_and(|it| !cx.routes.is_unchanged(earlier, &it.shard)) {
                self.reassign(cx, id);
            }
        }
        self.shipping.retain(|id| self.shards.get(id).is_some());
        let main = cx
            .main_logs()
            .map(|(shard, log)| (log, cx.is_leader(shard)));
        let others = other_logs.map(|(shard, log)| (log, cx.is_leader(shard)));
        self.lost.after_catalog(main.chain(others));
        self.lead_assigned(cx);
        self.find_shards_on_one_disk(cx, earlier);
    }

    /// Takes up every replicated shard the catalog gives this core.
    pub(crate) fn lead_assigned<H: Host>(&mut self, cx: &mut Context<H>) {
        self.has_quorum_shards = false;
        for route in Arc::clone(&cx.routes).shards_on(cx.index) {
            if route.replicas.len() == 1 {
                continue;
            }
            let shard = &route.shard_id;
            self.has_quorum_shards |= (route.is_local || route.is_follower) && cx.is_quorum(shard);
            let is_declined = || cx.is_on_etcd() && self.refused.contains_key(shard);
            if !route.is_local || self.find(shard).is_some() || is_declined() {
                continue;
            }
            if let Some(assignment) = Assignment::of(&cx.routes, shard) {
                self.lead(cx, shard, assignment);
            }
        }
    }

    fn lead<H: Host>(&mut self, cx: &mut Context<H>, shard: &Arc<ShardId>, assignment: Assignment) {
        let mut logs = Vec::new();
        for &kind in logs_of(shard.kind) {
            let opened = match logs.is_empty() {
                true => cx.main_log(shard),
                false => cx.open_log(shard, log_kind(kind)),
            };
            let Ok(log) = opened else {
                if cx.is_on_etcd() {
                    self.decline(
                        cx,
                        shard,
                        format!("its {} log cannot be opened", log_word(kind)),
                    );
                }
                return;
            };
            if cx.storage.loss(log) == Some(Loss::End) {
                // The repair compares it with the other replicas, and then reopens it or gives the shard up.
                return self.closed.insert(shard, kind, cx.mono);
            }
            if let Some(damage) = cx.storage.damage(log) {
                // Nobody may read it or compare with it.
                let error = format!("its {} log is damaged: {damage}", log_word(kind));
                return self.decline(cx, shard, error);
            }
            logs.push((kind, log));
        }
        let Ok(shard_ref) = ShardRef::of(shard, assignment.generation) else {
            return self.decline(cx, shard, "a name is too long to be replicated".to_owned());
        };
        let id = self.shards.insert(LedShard {
            tenant: cx.tenant(&shard.tenant),
            shard: Arc::clone(shard),
            since: assignment.generation,
            was_open_at: None,
            paced_until: cx.mono,
            serves_from: self.serves_from(cx, shard),
            assignment,
            shard_ref,
            logs: logs.clone(),
            followers: Vec::new(),
            machine: None,
            is_settling: false,
            epoch: 0,
            waits: Default::default(),
            held: Default::default(),
            shown: ShownCommit::default(),
            reported_tails: Default::default(),
            alarm: Alarm::default(),
            awaits_linger_timer: false,
            streamed: None,
        });
        self.by_shard.insert(Arc::clone(shard), id);
        for (kind, log) in logs {
            self.by_log.insert(log, (id, kind));
        }
        self.start_machine(cx, id);
    }

    /// Under the same leader, uncommitted writes wait on for the new commit offset.
    fn reassign<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let Some(assignment) = Assignment::of(&cx.routes, &led.shard) else {
            self.changes.1 += 1;
            if !cx.is_on_etcd() {
                tracing::info!(shard = %led.shard, generation = %led.assignment.generation, "this broker does not lead the shard any more");
            }
            return self.resign(cx, id);
        };
        let is_alone = assignment.followers.is_empty();
        if is_alone || !assignment.is_quorum {
            // From now on, durable here means committed, unless it takes a lease.
            if is_alone || !cx.is_on_etcd() {
                (0..led.logs.len()).for_each(|at| led.release_waits(cx, at, u64::MAX));
            }
            self.readable.push(led.main_log());
        } else if let Some(shown) = led.shown.get() {
            cx.storage.set_retention_bound(led.main_log(), shown);
        }
        if is_alone {
            return self.resign(cx, id);
        }
        if assignment == led.assignment {
            self.update_facts(cx, id);
            return self.drive(cx, id, ShardLeader::on_view);
        }
        led.shard_ref.generation = assignment.generation;
        led.assignment = assignment;
        if let Some(machine) = led.machine.take() {
            led.was_open_at.take_if(|_| machine.dispute().is_some());
            machine.retire(&*cx.settings.rebuilds);
        }
        self.start_machine(cx, id);
    }

    fn resign<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(mut led) = self.shards.remove(id) else {
            return;
        };
        led.fail_waits(cx);
        for queue in &mut led.held {
            self.held.release(cx, queue);
        }
        for (_, log) in &led.logs {
            self.by_log.remove(log);
        }
        self.by_shard.remove(&led.shard);
        if let Some(machine) = led.machine {
            machine.retire(&*cx.settings.rebuilds);
        }
    }

    /// Waits until the logs have settled: writes of an earlier role would be counted wrongly.
    fn start_machine<H: Host>(&mut self, cx: &mut Context<H>, id: u64) {
        let Some(led) = self.shards.get_mut(id) else {
            return;
        };
        let is_settling = !led.logs.iter().all(|(_, log)| cx.storage.is_settled(*log));
        match (
            std::mem::replace(&mut led.is_settling, is_settling),
            is_settling,
        ) {
            (false, true) => return self.settling.push(id),
            (true, true) => return,
            (_, false) => {}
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
        cx.host.observe(Decision::LeaderStarting {
            shard: &led.shard,
            spec: &spec,
        });
        let facts = facts_of(&cx.routes, &self.unreachable, &led.shard);
        let begun = match state_of(&cx.routes, &led.shard).zip(facts) {
            Some((state, facts)) => led
                .in_sync_spec(cx, state, self.numbers.next_range())
                .and_then(|in_sync| {
                    ShardLeader::begin_in_sync(spec, &starts, in_sync, facts)
                        .map_err(|it| it.to_string())
                }),
            None => ShardLeader::begin(spec, &starts).map_err(|it| it.to_string()),
        };
        match begun {
            Ok(mut machine) => {
                machine.guard_discards();
                machine.on_fault(self.fault.clone());
                if !cx.settings.replica_linger.is_zero() {
                    machine.allow_linger();
                }
                led.machine = Some(machine);
                let follower = |node| Follower {
                    broker: self.shipping.broker(node),
                    has_accepted: false,
                    pace: Default::default(),
                };
                led.followers = led.assignment.followers.iter().map(follower).collect();
                led.epoch += 1;
                led.update_plans(cx, &self.speeds);
                self.update_queue_start(cx, id);
                self.carry_out(cx, id);
            }
            Err(refusal) => {
                let shard = Arc::clone(&led.shard);
                // Completions that nobody has looked at have no commit offset to wait for.
                let logs = led.logs.iter().map(|(_, log)| (*log, false));
                self.lost.after_catalog(logs);
                self.resign(cx, id);
                self.decline(cx, &shard, refusal);
            }
        }
    }

    pub(super) fn refuse_to_lead<H: Host>(
        &mut self,
        cx: &Context<H>,
        shard: &Arc<ShardId>,
        error: String,
    ) {
        if !self.refused.contains_key(shard) {
            tracing::error!(%shard, error, "this broker may not lead the shard");
        }
        let generation = state_of(&cx.routes, shard).map(|state| state.generation);
        let remedy = match generation {
            Some(_) => HaltReason::LeaderBehind.remedy_on_etcd(),
            None => {
                "give every broker a catalog with a higher generation for the shard, led by the replica whose log is newest"
            }
        };
        let failure = ShardFailure {
            shard: format!("{shard:#}"),
            error,
            remedy: remedy.to_owned(),
        };
        self.refused
            .insert(Arc::clone(shard), (generation, failure));
    }

    /// Every completion that the storage had has been handled.
    pub(crate) fn handle_completions_done<H: Host>(&mut self, cx: &mut Context<H>) {
        // Not "durable to its tail": a new leader may have truncated records that are in flight.
        let is_settled = |log| cx.storage.is_settled(log);
        self.lost.on_completions_looked_at(is_settled);
        for id in std::mem::take(&mut self.settling) {
            if self
                .shards
                .get_mut(id)
                .is_some_and(|led| std::mem::take(&mut led.is_settling))
            {
                self.start_machine(cx, id);
            }
        }
    }

    pub(crate) fn housekeep<H: Host>(&mut self, cx: &mut Context<H>) {
        self.report_closed(cx);
        let is_full = cx.watch_space();
        if cx.is_on_etcd() {
            self.check_storage(cx, is_full);
            self.expire_writes_to_one_disk(cx);
            self.compare_speeds(cx);
            self.log_changes();
            let wait = takeover_wait(cx.limits.lease);
            self.followed_at.retain(|_, at| cx.mono < *at + wait);
        }
    }

    /// Gives up damaged shards, opens those that a full disk kept closed, and returns the brokers to stay connected to:
    /// only a new connection shows that the follower of an idle shard came back with less than it had.
    pub(crate) fn housekeep_shards<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        shards: &[Arc<ShardId>],
    ) -> Vec<NodeId> {
        let ids = shards.iter().filter_map(|shard| self.by_shard.get(shard));
        let ids = Vec::from_iter(ids.copied());
        if cx.is_on_etcd() {
            self.check_damage(cx, &ids);
        }
        if cx.is_draining || cx.storage.failure().is_some() {
            return Vec::new();
        }
        for &id in &ids {
            let led = self.shards.get(id);
            if led.is_some_and(|led| led.is_in(OpeningPhase::Failed)) && self.fault.is_none() {
                self.start_machine(cx, id);
            }
            self.check_starts(cx, id);
        }
        let led = ids.iter().filter_map(|id| self.shards.get(*id));
        let followers: BTreeSet<_> = led.flat_map(|led| &led.assignment.followers).collect();
        followers.into_iter().cloned().collect()
    }
}
