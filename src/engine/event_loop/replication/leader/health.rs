//! How the followers of each led shard stand. Only reported: nothing is decided by it.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_machines::replication::leader::{CursorPhase, FollowerIdx};
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::{Leader, LedShard, state_of};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};
use crate::shared::lag::{FollowerLag, FollowerState};

const SLOWED_LINE_PERIOD: Duration = Duration::from_secs(60);

/// Counts the led shards by how their followers stand.
#[derive(Default)]
pub(super) struct HealthTally {
    under_replicated: u64,
    lagging: u64,
    without_quorum: u64,
    slowed: u64,
    /// A shard whose writers wait for a follower, and that follower.
    first_slowed: Option<(Arc<ShardId>, NodeId)>,
}

impl Leader {
    /// Sets the gauges, and tells operators of the shards whose writers wait for a follower.
    pub(super) fn report_health<H: Host>(&mut self, cx: &Context<H>, tally: &HealthTally) {
        let health = cx.state.metrics().health(cx.index.into());
        health.shards_under_replicated.set(tally.under_replicated);
        health.shards_lagging.set(tally.lagging);
        health.shards_without_quorum.set(tally.without_quorum);
        health.shards_slowed.set(tally.slowed);
        if let Some((shard, follower)) = &tally.first_slowed
            && self.slowed_line.is_due(cx.now, SLOWED_LINE_PERIOD)
        {
            tracing::warn!(shards = tally.slowed, %shard, %follower, "writers are slowed until a follower that a stop, a drain or a move needs has caught up");
        }
    }
}

impl LedShard {
    /// Counts the shard and lists its followers. Call it once for each report.
    pub(super) fn check_followers<H: Host>(
        &self,
        cx: &Context<H>,
        is_reachable: impl Fn(&NodeId) -> bool,
        tally: &mut HealthTally,
        followers: &mut Vec<FollowerLag>,
    ) {
        let (mut replicas, mut working, mut caught_up) = (1, 1, 1);
        let state = state_of(&cx.routes, &self.shard);
        for (at, node) in (0..).map(FollowerIdx).zip(&self.assignment.followers) {
            let follower = self.follower_lag(cx, at, node, is_reachable(node));
            // A replica that is being added does not count yet.
            if state.is_none_or(|state| state.replicas.contains(node)) {
                replicas += 1;
                working += u32::from(follower.state >= FollowerState::Lagging);
                caught_up += u32::from(follower.state == FollowerState::CaughtUp);
            }
            followers.push(follower);
        }
        tally.under_replicated += u64::from(caught_up < replicas);
        tally.lagging += u64::from(caught_up < replicas && working == replicas);
        tally.without_quorum += u64::from(working <= replicas / 2);
        for (&(_, log), reported) in self.logs.iter().zip(&self.reported_tails) {
            reported.set(Some(cx.storage.durable_tail(log)));
        }
        let machine = self.machine.as_ref();
        if let Some(follower) = machine.and_then(|it| it.slows_writers_for().next()) {
            tally.slowed += 1;
            let example = || (Arc::clone(&self.shard), follower.clone());
            tally.first_slowed.get_or_insert_with(example);
        }
    }

    fn follower_lag<H: Host>(
        &self,
        cx: &Context<H>,
        at: FollowerIdx,
        node: &NodeId,
        is_reachable: bool,
    ) -> FollowerLag {
        let cursor_of = |kind| self.machine.as_ref()?.cursor(at, kind);
        let (mut state, mut lag_records) = (FollowerState::CaughtUp, 0);
        for (&(kind, log), reported) in self.logs.iter().zip(&self.reported_tails) {
            let cursor = cursor_of(kind);
            let lingering = self.lingering(at, kind);
            let tail = cx.storage.durable_tail(log).saturating_sub(lingering);
            let held = cursor.and_then(|cursor| cursor.position());
            lag_records += tail.saturating_sub(held.unwrap_or(cx.storage.base(log)));
            let due_end = reported.get().map_or(tail, |earlier| earlier.min(tail));
            state = state.min(match (cursor, held) {
                _ if !is_reachable => FollowerState::Unreachable,
                (Some(it), _) if it.halted().is_some() => FollowerState::Halted,
                (Some(it), _) if it.phase() == CursorPhase::Rebuilding => FollowerState::Rebuilding,
                (Some(it), _) if it.awaits_status() => FollowerState::Unconfirmed,
                (_, None) if tail > 0 || log == self.main_log() => FollowerState::Unconfirmed,
                (_, Some(held)) if held < due_end => FollowerState::Lagging,
                _ => FollowerState::CaughtUp,
            });
        }
        FollowerLag {
            shard: Arc::clone(&self.shard),
            node: node.clone(),
            state,
            offset: cursor_of(self.logs[0].0).and_then(|cursor| cursor.position()),
            lag_records,
        }
    }
}
