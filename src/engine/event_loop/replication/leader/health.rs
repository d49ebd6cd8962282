//! How the followers of each led shard stand. Only reported: nothing is decided by it.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::NodeId;
use felix_uring_protocol::machines::replication::leader::{CursorPhase, FollowerIdx};

use super::{state_of, Leader, LedShard};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};
use crate::shared::lag::{FollowerLag, FollowerState};

const SLOWED_LINE_PERIOD: Duration = Duration::from_secs(60);

impl Leader {
    /// Sets the gauges and lists every follower. Call it once for each report.
    pub(crate) fn check_followers<H: Host>(
        &self,
        cx: &Context<H>,
        is_reachable: impl Fn(&NodeId) -> bool,
    ) -> Vec<FollowerLag> {
        let (mut all, mut under_replicated, mut without_quorum) = (Vec::new(), 0, 0);
        let mut lagging = 0;
        for led in self.shards.values() {
            let (mut replicas, mut working, mut caught_up) = (1, 1, 1);
            let state = state_of(&cx.routes, &led.shard);
            for (at, node) in (0..).map(FollowerIdx).zip(&led.assignment.followers) {
                let follower = led.follower_lag(cx, at, node, is_reachable(node));
                // A replica that is being added does not count yet.
                if state.is_none_or(|state| state.replicas.contains(node)) {
                    replicas += 1;
                    working += u32::from(follower.state >= FollowerState::Lagging);
                    caught_up += u32::from(follower.state == FollowerState::CaughtUp);
                }
                all.push(follower);
            }
            under_replicated += u64::from(caught_up < replicas);
            lagging += u64::from(caught_up < replicas && working == replicas);
            without_quorum += u64::from(working <= replicas / 2);
            for (&(_, log), reported) in led.logs.iter().zip(&led.reported_tails) {
                reported.set(Some(cx.storage.durable_tail(log)));
            }
        }
        let health = cx.state.metrics().health(cx.index.into());
        health.shards_under_replicated.set(under_replicated);
        health.shards_lagging.set(lagging);
        health.shards_without_quorum.set(without_quorum);
        all
    }

    /// Tells operators of the shards whose writers wait for a follower. Call it once for each report.
    pub(crate) fn report_slowed<H: Host>(&mut self, cx: &Context<H>) {
        let mut slowed = self.shards.values().filter_map(|led| {
            let follower = led.machine.as_ref()?.slows_writers_for().next()?;
            Some((&led.shard, follower))
        });
        let example = slowed.next();
        let shards = example.iter().count() + slowed.count();
        let health = cx.state.metrics().health(cx.index.into());
        health.shards_slowed.set(shards as u64);
        if let Some((shard, follower)) = example {
            if self.slowed_line.is_due(cx.now, SLOWED_LINE_PERIOD) {
                tracing::warn!(shards, %shard, %follower, "writers are slowed until a follower that a stop, a drain or a move needs has caught up");
            }
        }
    }
}

impl LedShard {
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
