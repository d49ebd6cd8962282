//! Opens the replicated logs that recovery refused, with the records that they still have.

use std::sync::Arc;

use felix_uring_catalog::etcd::shard::Phase;
use felix_uring_machines::repair::{EndVerdict, Role, judge_end};
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::wire::internal::FetchForm;
use storage_uring::{LogRef, Loss};

use super::{Input, Job, Task};
use crate::event_loop::EventLoop;
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::links::{FetchResult, NoAnswer};
use crate::event_loop::replication::{log_kind, state_of};

impl<H: Host> EventLoop<H> {
    /// Reopens the logs that have lost nothing but records, or whose loss an operator has accepted. Call it with each
    /// catalog, before shards are led.
    pub(in super::super) fn reopen_damaged(&mut self) {
        let routes = Arc::clone(&self.cx.routes);
        if self.cx.storage.unattributed_loss().is_some() {
            // At the start, a log that is missing may have been lost. Later it is new, and opening it records that.
            for route in routes.shards_on(self.cx.index) {
                if route.is_local || route.is_follower {
                    for log in logs_of(route.shard_id.kind) {
                        // A failure is reported as the shard's.
                        let _ = self.cx.open_log(&route.shard_id, log_kind(*log));
                    }
                }
            }
        }
        for (key, log) in self.damaged_logs() {
            let view = routes.catalog().view();
            let is_deleted = view.is_some_and(|it| !it.specs.contains_key(&Name::of(&key.shard)))
                && self.cx.storage.tail(log) == 0;
            if is_deleted
                || self.is_loss_accepted(&key, log)
                || (self.cx.storage.loss(log) == Some(Loss::Records) && self.may_reopen(&key, log))
            {
                self.reopen(&key, log, 0);
            }
        }
    }

    /// Whether an operator has just made this broker the leader, and given up whatever its logs lack. That does not cover
    /// damage after the shard has opened.
    fn is_loss_accepted(&self, key: &ReplicaLogKey, log: LogRef) -> bool {
        let is_just_promoted = state_of(&self.cx.routes, &key.shard).is_some_and(|state| {
            state.accepted_loss == Some(state.generation)
                && state.phase == Phase::Assigned
                && self.cx.storage.state(log).accepted < state.generation.0
        });
        is_just_promoted && self.cx.is_leader(&key.shard) && self.is_of_current_use(key, log)
    }

    /// Whether there are replicas to repair the log from, and it holds nothing of an earlier use of its name.
    pub(super) fn may_reopen(&self, key: &ReplicaLogKey, log: LogRef) -> bool {
        let route = self.cx.routes.shard(&key.shard);
        route.is_some_and(|route| route.replicas.len() > 1) && self.is_of_current_use(key, log)
    }

    fn is_of_current_use(&self, key: &ReplicaLogKey, log: LogRef) -> bool {
        let state = self.cx.storage.state(log);
        let view = self.cx.routes.catalog().view();
        let spec = view.and_then(|view| view.specs.get(&Name::of(&key.shard)));
        state.tail == 0 || spec.is_none_or(|spec| state.accepted >= spec.first_generation.0)
    }

    fn reopen(&mut self, key: &ReplicaLogKey, log: LogRef, tail: u64) {
        let damage = self.cx.storage.damage(log);
        if self.cx.storage.reopen(log, tail) {
            let (tail, unreadable) = (self.cx.storage.tail(log), self.cx.storage.unreadable(log));
            tracing::warn!(log = %key, damage, tail, ?unreadable, "a damaged log is opened again, and gets what it lacks from other replicas");
            self.follower.handle_reopened(&mut self.cx, key);
        }
    }

    /// Takes up the shards whose logs were closed when the catalog came.
    pub(super) fn lead_reopened(&mut self) {
        if std::mem::take(&mut self.repairs.has_reopened) {
            self.reapply_catalog();
        }
    }

    /// The leader of `generation` does not rely on this replica, so it does not matter what its end has lost.
    pub(in super::super) fn reopen_for_leader(
        &mut self,
        key: &ReplicaLogKey,
        log: LogRef,
        generation: Generation,
    ) {
        let route = self.cx.routes.shard(&key.shard);
        if route.is_some_and(|it| it.is_follower && it.generation == generation)
            && self.may_reopen(key, log)
        {
            self.reopen(key, log, 0);
        }
    }

    /// Asks one replica after the other where its log ends, and then judges this one's.
    pub(super) fn compare_end(
        &mut self,
        job: &Job,
        mut answers: Vec<FetchResult>,
        input: Input,
    ) -> Option<Task> {
        self.cx.storage.loss(job.log)?;
        if let Input::Fetched(result) = input {
            answers.push(result);
        }
        if let Some(node) = job.others.get(answers.len()) {
            self.fetch_for(job, node, FetchForm::Records, u64::MAX..u64::MAX)?;
            return Some(Task::End(answers));
        }
        let ours = self.replica_offsets(&job.key, Some(job.log), u64::MAX);
        let others = Vec::from_iter(answers.iter().map(|it| it.clone().ok()));
        let role = self.role_in(job)?;
        if let EndVerdict::Reopen { tail } = judge_end(role, &ours, &others) {
            self.reopen(&job.key, job.log, tail);
            self.repairs.has_reopened |= matches!(role, Role::Leader { .. });
            return None;
        }
        // A leader that gives up is no longer in sync, so it does that only for a successor that is better off.
        let state = state_of(&self.cx.routes, &job.key.shard)?;
        let is_better = |result: &FetchResult| match result {
            Ok(theirs) => {
                !theirs.is_damaged || (theirs.writer, theirs.tail) > (ours.writer, ours.tail)
            }
            Err(why) => *why == NoAnswer::Unsupported,
        };
        if job
            .others
            .iter()
            .zip(&answers)
            .any(|(node, it)| state.is_in_sync(node) && is_better(it))
        {
            self.leader.give_up(&mut self.cx, &job.key.shard);
        }
        None
    }

    fn role_in(&self, job: &Job) -> Option<Role> {
        let routes = &self.cx.routes;
        let leader = &routes.node(routes.shard(&job.key.shard)?.leader).node_id;
        Some(match job.others.iter().position(|it| it == leader) {
            Some(_) if self.cx.is_on_etcd() => Role::Promotable,
            Some(leader) => Role::FollowerOf { leader },
            None => {
                let newest = self.cx.storage.state(job.log).history.pop();
                let own = newest.filter(|it| *it.leader == *leader.as_str());
                Role::Leader {
                    wrote: own.map(|it| Generation(it.generation)),
                }
            }
        })
    }
}
