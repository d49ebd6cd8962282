//! A shard's leadership in the words of `shard_inspect`.

use felix_uring_machines::replication::leader::{CursorPhase, FollowerIdx, OpeningPhase};
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::wire::client::messages::{
    InspectedAssignment, InspectedReplica, ShardInspection,
};

use super::shard_state::state_of;
use super::{Leader, LedShard};
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Storage};

impl Leader {
    /// Fills in all but what the log itself says, which is there already.
    pub(crate) fn inspect<H: Host>(
        &self,
        cx: &Context<H>,
        shard: &ShardId,
        view: &mut ShardInspection,
    ) {
        let Some(route) = cx.routes.shard(shard) else {
            return;
        };
        let name = |node| cx.routes.node(node).node_id.to_string();
        let successor = state_of(&cx.routes, shard).and_then(|it| it.successor.as_ref());
        let followers = route.replicas.iter().filter(|it| **it != route.leader);
        let led = self.find(shard);
        let machine = led.and_then(|led| led.machine.as_ref());
        let is_draining = machine.is_some_and(|it| it.is_open() && !it.takes_requests());
        view.assignment = Some(InspectedAssignment {
            generation: route.generation.0,
            leader: name(route.leader),
            replicas: followers.copied().map(name).collect(),
            draining: is_draining,
            successor: successor.map(ToString::to_string),
        });
        if route.is_follower {
            view.role = "follower".into();
        }
        if !route.is_local {
            return;
        }
        let refused = self.refused.get(shard).map(|(_, it)| it.error.clone());
        let unopened = cx
            .shard_failures()
            .find(|it| it.shard == format!("{shard:#}"));
        view.detail = (cx.storage.failure().or(refused))
            .or(unopened.map(|it| it.error.clone()))
            .or(led.and_then(LedShard::dispute).map(ToString::to_string));
        let (phase, reason) = match machine.map(|it| it.opening()) {
            _ if view.detail.is_some() => ("failed", Some("failed")),
            _ if is_draining || cx.is_draining => ("draining", Some("draining")),
            _ if self.is_open(route) => ("active", None),
            Some(OpeningPhase::Probing) => ("fencing", Some("fencing")),
            Some(OpeningPhase::Fenced) => ("closed", Some("behind_generation")),
            Some(OpeningPhase::Failed) => ("failed", Some("failed")),
            Some(OpeningPhase::Recording | OpeningPhase::Open) | None => {
                ("opening", Some("opening"))
            }
        };
        (view.role, view.phase) = ("leader".into(), phase.into());
        (view.serving, view.reason) = (reason.is_none(), reason.map(Into::into));
        view.generation = Some(route.generation.0);
        view.committed = machine
            .filter(|it| it.is_quorum())
            .and_then(|it| it.commit_offset());
        view.replicas = led
            .map(|led| led.replicas(view.tail.unwrap_or(0)))
            .unwrap_or_default();
    }
}

impl LedShard {
    fn replicas(&self, tail: u64) -> Vec<InspectedReplica> {
        let inspected = |(follower, node): (FollowerIdx, _)| {
            let machine = self.machine.as_ref()?;
            let (cursor, is_filling) = (
                machine.cursor(follower, self.logs[0].0)?,
                machine.is_filling(follower),
            );
            let halted = self
                .logs
                .iter()
                .find_map(|(log, _)| machine.cursor(follower, *log)?.halted());
            let state = match cursor.phase() {
                _ if halted.is_some() => "halted",
                CursorPhase::Start if !machine.is_open() => "fencing",
                CursorPhase::Start | CursorPhase::Paused(_) | CursorPhase::Halted(_) => "stalled",
                CursorPhase::Rebuilding => "rebuilding",
                CursorPhase::Shipping if !is_filling => "shipping",
                CursorPhase::Shipping | CursorPhase::Offering => "copying",
            };
            let due_end = tail.saturating_sub(machine.lingering(follower));
            Some(InspectedReplica {
                node_id: ToString::to_string(node),
                role: if is_filling { "learner" } else { "follower" }.into(),
                next_offset: cursor.position(),
                lag: cursor.position().map(|held| due_end.saturating_sub(held)),
                state: state.into(),
                halted: halted.map(|it| it.name().into()),
            })
        };
        (0..)
            .map(FollowerIdx)
            .zip(&self.assignment.followers)
            .filter_map(inspected)
            .collect()
    }
}
