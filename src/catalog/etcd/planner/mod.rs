//! The planner: computes from a view the writes to etcd that create shards, promote leaders and move replicas.
//!
//! Its only state is timers and the hand-overs that it intends. Two planners at once do no harm, since each write
//! fails if the keys that it is based on have changed. The planner never promotes a follower that is not in sync and
//! never lowers a replica count unless an operator asks.

#[cfg(test)]
mod core_tests;
#[cfg(test)]
mod even_tests;
mod held_back;
mod leaders;
mod moves;
mod presence;
mod slow_leaders;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::time::MonoTime;

use super::key::Key;
use super::placement::Placer;
use super::shard::{Replica, ShardState, min_in_sync};
use super::slots::NewSlots;
use super::store::Step;
use super::values::MAX_SHARDS;
use super::values::{Intent, Spec};
use super::view::{Versioned, View};
use crate::Consistency;
pub use held_back::HeldBack;
use leaders::Leaders;
use moves::{Moves, Timers};
pub use presence::Presence;
use slow_leaders::SlowLeaders;

/// How long registrations, which list unreachable peers, must stay unchanged before a leader that is cut off from its
/// followers is replaced.
const PARTITION_SETTLES: Duration = Duration::from_millis(1500);

#[derive(Debug, Default)]
pub struct Planner {
    timers: Timers,
    leaders: Leaders,
    slow_leaders: SlowLeaders,
    held_back: Vec<HeldBack>,
    /// When each removal's grace period ends. A new planner restarts the periods instead of trusting wall clocks, so
    /// that none ends early.
    grace_ends: BTreeMap<(Name, Generation), MonoTime>,
}

/// The inputs of one call of `Planner::plan`.
#[derive(Clone, Copy)]
struct Facts<'a> {
    view: &'a View,
    presence: &'a Presence,
    now: MonoTime,
}

impl Planner {
    /// Returns the next writes, at most one for each key. Promotions come first, starting with `quorum` shards.
    pub fn plan(&mut self, view: &View, presence: &Presence, now: MonoTime) -> Vec<Step> {
        let Some(cluster) = view.cluster.as_ref().filter(|_| view.is_running()) else {
            return Vec::new();
        };
        let facts = Facts {
            view,
            presence,
            now,
        };
        self.slow_leaders.begin_round(now);
        self.leaders.begin_round(facts);
        self.find_held_back(facts);
        let mut moves = Moves::new(facts, &cluster.limits, &mut self.timers, &mut self.leaders);
        let (mut first, mut second, mut rest) = (Vec::new(), Vec::new(), Vec::new());
        let mut slots = None;
        let mut deposed: BTreeMap<_, usize> = BTreeMap::new();
        let mut placer = None;
        for (name, spec) in view.specs.iter().filter(|it| !view.is_dormant(it.0)) {
            if let Some(steps) = view.begin_quorum(name) {
                rest.extend(steps);
                continue;
            }
            let mut existing = 0;
            for (id, state) in view.shards_of(name) {
                existing += 1;
                if !view.is_writable(id) {
                    continue;
                }
                let promotion = match facts.leader_fault(state) {
                    Some(reason) => facts
                        .promote(id, state, |it| !view.is_stalled(it, id))
                        .zip(Some(reason)),
                    None => self.slow_leaders.replace(facts, id, state, spec),
                };
                if let Some((step, reason)) = promotion {
                    moves.leaders.note_setback(id, state, now);
                    *deposed.entry((&state.leader.node, reason)).or_default() += 1;
                    match spec.consistency {
                        Consistency::Quorum => first.push(step),
                        Consistency::Leader => second.push(step),
                    }
                    continue;
                }
                if let Some(mut next) = moves.next(id, state, spec) {
                    next.goal_is_balancing = state.goal_is_balancing && next.goal == state.goal;
                    let step = Step::put(&Key::Shard(id.clone()), state.revision, &next);
                    rest.push(facts.relying_on(step, &next.joining));
                }
            }
            // A name that is declared again after a removal gets no shards while a broker may still serve the old ones.
            if existing < spec.shards && view.fence(name).is_none() {
                let slots = slots.get_or_insert_with(|| NewSlots::new(view));
                rest.extend(facts.create(name, spec, &mut placer, slots));
            }
        }
        for ((leader, reason), shards) in deposed {
            tracing::warn!(%leader, reason, shards, "promoting in-sync replicas");
        }
        rest.extend(facts.forget_left());
        rest.extend(self.end_grace_periods(view, now));
        rest.extend(view.regain_replicas());
        rest.extend(view.require_floor());
        first.into_iter().chain(second).chain(rest).collect()
    }

    fn end_grace_periods(&mut self, view: &View, now: MonoTime) -> Vec<Step> {
        let (earlier, mut steps) = (std::mem::take(&mut self.grace_ends), Vec::new());
        for name in view.kept_names() {
            let gone = &view.gone[name];
            let removal = (name.clone(), gone.generation);
            let from_now = || Some(now + Duration::from_secs(gone.kept.as_ref()?.grace_s));
            let end = earlier.get(&removal).copied().or_else(from_now);
            self.grace_ends.extend(end.map(|end| (removal, end)));
            let reason = if view.specs.contains_key(name) {
                "the command of an older release has created it again"
            } else if view.full_holder(name).is_some() {
                "a disk is full"
            } else if end.is_some_and(|end| now >= end) {
                "its grace period is over"
            } else {
                continue;
            };
            tracing::warn!(%name, reason, "deleting the records of a removed name");
            steps.push(view.end_grace(name));
        }
        steps
    }
}

impl<'v> Facts<'v> {
    fn reaches_majority(&self, state: &ShardState, from: &NodeId) -> bool {
        let is_up = |node| {
            self.view.live.contains_key::<NodeId>(node)
                || !self.presence.silent.contains::<NodeId>(node)
        };
        let others = state
            .replicas
            .iter()
            .filter(|node| *node != from && is_up(node));
        others.filter(|node| !self.view.is_cut(from, node)).count()
            >= min_in_sync(state.replicas.len())
    }

    fn leader_fault(&self, state: &ShardState) -> Option<&'static str> {
        let leader = &state.leader;
        if state.refused.is_some() {
            return Some("it refuses to lead");
        }
        if !self.view.live.contains_key(&leader.node) {
            return self
                .presence
                .is_gone(&leader.node, self.now)
                .then_some("it is gone");
        }
        if leader.storage.is_some() && !self.view.is_present(leader) {
            return Some("it has another data directory");
        }
        let has_settled = self.now.since(self.presence.changed_at) >= PARTITION_SETTLES;
        (has_settled && !self.reaches_majority(state, &leader.node))
            .then_some("it cannot reach its followers")
    }

    fn promote(
        &self,
        id: &ShardId,
        state: &Versioned<ShardState>,
        is_candidate: impl Fn(&NodeId) -> bool,
    ) -> Option<Step> {
        let has_stepped_down = |replica: &Replica| state.stepped_down.contains(&replica.node);
        // A leader that stepped down, say for a full disk, is not replaced by a broker that also did: they would
        // alternate.
        let needs_another = has_stepped_down(&state.leader) && self.view.is_present(&state.leader);
        let can_lead = |replica: &&Replica| {
            !(needs_another && has_stepped_down(replica))
                && self.view.is_present(replica)
                && self.reaches_majority(state, &replica.node)
        };
        let chosen = state
            .in_sync
            .iter()
            .filter(can_lead)
            .filter(|it| is_candidate(&it.node))
            .min_by_key(|replica| {
                let place = state.target().iter().position(|node| *node == replica.node);
                (
                    has_stepped_down(replica),
                    self.view.is_damaged(&replica.node, id),
                    self.view.is_full(&replica.node, id),
                    self.view.is_slow(&replica.node, id),
                    !self.view.is_active(&replica.node),
                    place.unwrap_or(usize::MAX),
                )
            })?;
        let step = Step::put(
            &Key::Shard(id.clone()),
            state.revision,
            &state.led_by(chosen.clone(), false),
        );
        // The promotion fails if the old leader has registered again meanwhile, so that it is not deposed needlessly.
        let old = Key::Live(state.leader.node.clone());
        Some(
            self.relying_on(step, [&chosen.node])
                .if_unchanged(&old, self.view.revision_of(&old)),
        )
    }

    /// Makes the write `step` fail if the etcd key that describes one of these brokers has changed, as it does when the
    /// broker gets a new data directory, or is drained or decommissioned.
    fn relying_on<'a>(&self, step: Step, nodes: impl IntoIterator<Item = &'a NodeId>) -> Step {
        let keys = nodes.into_iter().map(|node| Key::Node(node.clone()));
        keys.fold(step, |step, key| {
            step.if_unchanged(&key, self.view.revision_of(&key))
        })
    }

    /// `placer` is made at its first use, because it counts all shards.
    fn create(
        &self,
        name: &Name,
        spec: &Versioned<Spec>,
        placer: &mut Option<Placer<'v>>,
        slots: &mut NewSlots<'_>,
    ) -> Vec<Step> {
        let view = self.view;
        slots.begin(name);
        let wanted = usize::from(spec.replicas);
        let ids = (0..spec.shards).map(|shard| name.shard(shard));
        let missing = ids.filter(|id| !view.shards.contains_key(id) && view.is_writable(id));
        let mut placed = None;
        let create = |id: ShardId| {
            let placer = placer.get_or_insert_with(|| Placer::new(view));
            let placed = placed.get_or_insert_with(|| placer.place(name, spec.shards, wanted));
            let replicas = std::mem::take(&mut placed[id.shard as usize]);
            // Create a `quorum` shard only if a majority of its declared replicas can be placed, or acknowledged writes
            // would be on too few disks.
            let needed = match spec.consistency {
                Consistency::Quorum => min_in_sync(wanted) + 1,
                Consistency::Leader => 1,
            };
            let leader = view.replica(replicas.first().filter(|_| replicas.len() >= needed)?);
            let mut state =
                ShardState::new(spec.first_generation.max(Generation(1)), leader, replicas);
            // Nothing is committed yet, so any replica can stand in for a leader that never opens the shard.
            state.in_sync = Vec::from_iter(state.replicas[1..].iter().map(|it| view.replica(it)));
            slots.assign(&id, &mut state);
            let step = Step::put(&Key::Shard(id), 0, &state)
                .if_unchanged(&Key::Spec(name.clone()), spec.revision);
            Some(self.relying_on(step, &state.replicas))
        };
        let kept: usize = view.kept_names().map(|it| view.shards_of(it).count()).sum();
        missing
            .take(MAX_SHARDS.saturating_sub(view.shards.len() - kept))
            .map_while(create)
            .collect()
    }

    /// Deletes the keys of decommissioned brokers, once they have stopped and hold no replica.
    fn forget_left(&self) -> impl Iterator<Item = Step> + '_ {
        let view = self.view;
        let is_named = |id| {
            view.served_shards()
                .any(|(_, state)| state.holders().chain(state.target()).any(|node| node == id))
        };
        let leaving = view
            .nodes
            .iter()
            .filter(|(_, node)| node.intent == Intent::Leaving);
        leaving
            .filter(move |(id, _)| {
                self.presence.is_gone(id, self.now) && view.unreadable.is_empty() && !is_named(*id)
            })
            .map(|(id, node)| {
                Step::delete(&Key::Node(id.clone()), node.revision)
                    .if_unchanged(&Key::Live(id.clone()), 0)
            })
    }
}
