//! Read-only queries of a simulated core's state, for the simulated operator, subscribers and checkers.

use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::leader::{HaltedReplica, ShardLeader};
use felix_uring_protocol::wire::internal::FetchAnswer;

use super::Core;
use crate::disk::{LogKey, SimLog};
use crate::env::Env;

impl Core {
    pub(crate) fn leader(&self, shard: usize) -> Option<&ShardLeader> {
        self.running
            .as_ref()?
            .event_loop
            .leader(&self.shards[shard])
    }

    /// What this core would tell `cluster verify` of a log; `None` if it does not run.
    pub(crate) fn offsets_of(&mut self, key: LogKey) -> Option<FetchAnswer> {
        let key = ReplicaLogKey {
            shard: self.shards[key.shard].clone().into(),
            log: key.log.wire(),
        };
        Some(self.running.as_mut()?.event_loop.offsets_of(&key))
    }

    /// Whether this process leads the shard, at any generation.
    pub(crate) fn leads_any(&self, env: &Env, shard: usize) -> bool {
        let view = self.view;
        view.is_some_and(|view| env.catalog.assignment(view, shard).leader == self.at.node)
    }

    /// The commit offset of a shard that this core leads.
    pub(crate) fn commit_offset(&self, shard: usize) -> Option<u64> {
        self.leader(shard)?.commit_offset()
    }

    /// The lag of the slowest follower, in records; `None` if a follower is halted or this core is not the leader.
    pub(crate) fn lag(&self, shard: usize) -> Option<u64> {
        let leader = self.leader(shard)?;
        leader.halted().next().is_none().then(|| leader.lag())
    }

    /// Whether this core takes writes of a replicated shard at that generation.
    pub(crate) fn leads_openly(&self, shard: usize, generation: u64) -> bool {
        self.leader(shard)
            .is_some_and(|it| it.generation().0 == generation && it.is_open())
    }

    /// The writes that the event loop has begun and ended.
    pub(crate) fn write_counts(&self) -> (u64, u64) {
        let running = self.running.as_ref();
        running.map_or((0, 0), |it| it.event_loop.write_counts())
    }

    /// The offset below which the event loop lets retention trim a log.
    pub(crate) fn may_forget_below(&self, key: LogKey) -> u64 {
        self.journal.retention_bound(key)
    }

    /// A follower's current generation, and the offset below which its retention may trim. `None` on the leader, or if
    /// nothing may be trimmed.
    pub(crate) fn follower_may_forget_below(&self, env: &Env, key: LogKey) -> Option<(u64, u64)> {
        let (assignment, bound) = (
            env.catalog.assignment(self.view?, key.shard),
            self.may_forget_below(key),
        );
        (assignment.leader != self.at.node && bound > 0).then_some((assignment.generation, bound))
    }

    /// The shard's halted replicas, as the admin endpoint `/replication/halted` lists them.
    pub(crate) fn halts(&self, shard: usize) -> Vec<HaltedReplica> {
        self.leader(shard)
            .map_or(vec![], |it| it.halted().collect())
    }

    /// The halted replicas of a shard, as text.
    pub(crate) fn halted_replicas(&self, shard: usize) -> Vec<String> {
        self.halts(shard)
            .iter()
            .map(|it| format!("{it:?}"))
            .collect()
    }

    /// The work that would keep this core from an orderly stop.
    pub(crate) fn unsettled(&self) -> Option<String> {
        let event_loop = &self.running.as_ref()?.event_loop;
        (!event_loop.is_idle()).then(|| event_loop.unfinished().join(", "))
    }

    /// Whether the core has drained, and may end.
    pub(crate) fn is_finished(&self) -> bool {
        let running = self.running.as_ref();
        running.is_none_or(|it| it.event_loop.is_finished())
    }

    /// What the core would report if it ended now.
    pub(crate) fn unfinished(&self) -> Vec<String> {
        let running = self.running.as_ref();
        running.map_or_else(Vec::new, |it| it.event_loop.unfinished())
    }
}

pub(crate) fn stream_of(shard: usize) -> LogKey {
    LogKey::new(shard, SimLog::Stream)
}

/// The logs a shard has.
pub(crate) fn logs_of_shard(env: &Env, shard: usize) -> Vec<LogKey> {
    let logs = felix_uring_machines::replication::types::logs_of(env.catalog.shards[shard].id.kind);
    logs.iter()
        .map(|log| LogKey::new(shard, SimLog::of(*log)))
        .collect()
}
