//! Plans a shard's move, one etcd write at a time: store the target replica set (the goal), let the new replicas catch
//! up, add them to the replica set, hand over the leadership, and drop the old replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::time::MonoTime;

use super::Facts;
use super::leaders::{DISKS_ARE_KNOWN, Leaders};
use crate::etcd::planned::LOAD_PATIENCE;
use crate::etcd::shard::{Goal, ShardState};
use crate::etcd::values::{Intent, PlannerLimits, Spec};

/// While more than a third of the brokers are absent, each for less than this time, the planner does not replace the
/// replicas of absent brokers.
const MASS_LOSS_PAUSE: Duration = Duration::from_secs(600);
/// A hand-over that takes longer is cancelled so that others can run. A retry with the same successor waits
/// this long too.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a move waits for a new replica whose disk is stalled. A short stall is not worth the loss of a long copy.
const STALLED_COPY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long other brokers are preferred to one with which a hand-over or a copy has timed out.
const PASS_OVER: Duration = Duration::from_secs(6 * 3600);
/// How long a leader may try to repair its damage, while reads of it fail, before a sound replica takes over.
const REPAIR_PATIENCE: Duration = Duration::from_secs(3);
/// Concurrent hand-overs from a stopping broker. The limit is high because its shutdown has a deadline.
const HANDOVERS_AT_STOP: usize = 1000;

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Timer {
    /// The current step of a move waits for this broker.
    Awaiting(Generation, NodeId),
    Stalled(NodeId),
    HandingOver(Generation),
    HandOverFailed,
    LeaderDamaged,
    TimedOut(NodeId),
}

#[derive(Debug, Default)]
pub(super) struct Timers {
    /// The start time of each running timer.
    by_shard: BTreeMap<ShardId, BTreeMap<Timer, MonoTime>>,
    /// Whether the last round put off replacements for [`MASS_LOSS_PAUSE`].
    is_paused: bool,
}

/// The state of one round of planning moves for all shards.
pub(super) struct Moves<'a> {
    facts: Facts<'a>,
    limits: &'a PlannerLimits,
    timers: &'a mut Timers,
    pub leaders: &'a mut Leaders,
    /// Brokers whose replicas must move to other brokers.
    unwanted: BTreeSet<&'a NodeId>,
    /// The number of joining replicas on each broker.
    copies: BTreeMap<NodeId, usize>,
    /// The number of hand-overs in progress from each leader.
    handovers: BTreeMap<NodeId, usize>,
}

/// Whether `elapsed` has reached `limit_s` seconds. 0 means no limit.
fn is_past(elapsed: Duration, limit_s: u64) -> bool {
    limit_s > 0 && elapsed.as_secs() >= limit_s
}

impl<'a> Moves<'a> {
    pub(super) fn new(
        facts: Facts<'a>,
        limits: &'a PlannerLimits,
        timers: &'a mut Timers,
        leaders: &'a mut Leaders,
    ) -> Self {
        let Facts {
            view,
            presence,
            now,
        } = facts;
        timers.by_shard.retain(|id, timers| {
            let Some(state) = view.shards.get(id) else {
                return false;
            };
            timers.retain(|timer, began| match *timer {
                Timer::Awaiting(at, _) => at == state.generation && state.goal.is_some(),
                Timer::Stalled(ref node) => view.is_stalled(node, id),
                Timer::TimedOut(_) => now.since(*began) < PASS_OVER,
                Timer::HandingOver(at) => at == state.generation && state.successor.is_some(),
                Timer::HandOverFailed => now.since(*began) < HANDOVER_TIMEOUT,
                Timer::LeaderDamaged => view.may_be_damaged(&state.leader.node, id),
            });
            !timers.is_empty()
        });
        let absences = view
            .nodes
            .keys()
            .filter_map(|node| presence.absent_for(node, now));
        let is_mass_loss =
            absences.filter(|time| *time < MASS_LOSS_PAUSE).count() * 3 > view.nodes.len();
        let is_overdue = |node| {
            let absence = presence.absent_for(node, now);
            absence.is_some_and(|time| is_past(time, limits.replace_after_s))
                && presence.is_gone(node, now)
        };
        let is_paused = is_mass_loss && view.nodes.keys().any(is_overdue);
        if is_paused && !timers.is_paused {
            tracing::warn!(
                "more than a third of the brokers are gone; their replicas are replaced only after 10 minutes"
            );
        }
        timers.is_paused = is_paused;
        let is_lost = |node| is_overdue(node) && !is_mass_loss;
        let unwanted = view
            .nodes
            .iter()
            .filter(|(id, node)| node.intent == Intent::Leaving || is_lost(*id));
        let unwanted = unwanted.map(|(id, _)| id).collect();
        let (mut copies, mut handovers) = (BTreeMap::new(), BTreeMap::new());
        for (_, state) in view.served_shards() {
            // A joining replica whose leader is down receives nothing, so it does not count towards its broker's limit
            // of joining replicas.
            for node in state
                .joining
                .iter()
                .filter(|_| view.is_present(&state.leader))
            {
                *copies.entry(node.clone()).or_default() += 1;
            }
            if state.successor.is_some() {
                *handovers.entry(state.leader.node.clone()).or_default() += 1;
            }
        }
        Self {
            facts,
            limits,
            timers,
            leaders,
            unwanted,
            copies,
            handovers,
        }
    }

    /// The time since the timer started. Starts it if it is not running.
    fn elapsed(&mut self, id: &ShardId, timer: Timer) -> Duration {
        let now = self.facts.now;
        now.since(
            *self
                .timers
                .by_shard
                .entry(id.clone())
                .or_default()
                .entry(timer)
                .or_insert(now),
        )
    }

    fn has_timer(&self, id: &ShardId, matches: impl Fn(&Timer) -> bool) -> bool {
        self.timers
            .by_shard
            .get(id)
            .is_some_and(|timers| timers.keys().any(matches))
    }

    /// When a step of the shard last timed out with `node`. Candidates are tried in this order, and so in turn.
    fn timed_out_at(&self, id: &ShardId, node: &NodeId) -> Option<MonoTime> {
        let timers = self.timers.by_shard.get(id)?;
        timers.get(&Timer::TimedOut(node.clone())).copied()
    }

    fn note_timeout(&mut self, id: &ShardId, node: &NodeId) {
        let timers = self.timers.by_shard.entry(id.clone()).or_default();
        timers.insert(Timer::TimedOut(node.clone()), self.facts.now);
    }

    /// Whether the current step of a move has waited too long for `node`.
    fn is_overdue(&mut self, id: &ShardId, state: &ShardState, node: &NodeId) -> bool {
        let waited = self.elapsed(id, Timer::Awaiting(state.generation, node.clone()));
        is_past(waited, self.limits.move_timeout_s)
            || (self.facts.view.is_stalled(node, id)
                && self.elapsed(id, Timer::Stalled(node.clone())) >= STALLED_COPY_TIMEOUT)
    }

    /// Abandons the move if it has waited too long for the new replica `node`. If the shard still needs a new replica,
    /// `revise_goal` then chooses another broker.
    fn abandon_if_overdue(
        &mut self,
        id: &ShardId,
        state: &ShardState,
        node: &NodeId,
    ) -> Option<ShardState> {
        if !self.is_overdue(id, state, node) {
            return None;
        }
        tracing::warn!(shard = %id, %node, "a new replica has not caught up in time; the move is abandoned");
        self.note_timeout(id, node);
        let next = match state.joining.is_empty() {
            true => state.clone(),
            false => state.held_by(state.replicas.clone(), Vec::new())?,
        };
        Some(ShardState { goal: None, ..next })
    }

    /// Exchanges each new broker in `replicas` with which a step has timed out for one whose turn comes before.
    fn pass_over(&self, id: &ShardId, state: &ShardState, replicas: &mut [NodeId]) {
        for at in 0..replicas.len() {
            while let Some(failed_at) = self.timed_out_at(id, &replicas[at]) {
                let others = [&replicas[..at], &replicas[at + 1..]].concat();
                let is_before = |node: &NodeId| self.timed_out_at(id, node) < Some(failed_at);
                match self.facts.view.next_replica_among(id, &others, is_before) {
                    Some(next) if !state.target().contains(&replicas[at]) => replicas[at] = next,
                    _ => break,
                }
            }
        }
    }

    pub(super) fn next(
        &mut self,
        id: &ShardId,
        state: &ShardState,
        spec: &Spec,
    ) -> Option<ShardState> {
        let view = self.facts.view;
        if !state.is_open() {
            return None;
        }
        if state.leader.storage.is_none() && view.live.contains_key(&state.leader.node) {
            let leader = view.replica(&state.leader.node);
            return Some(ShardState {
                leader,
                ..state.clone()
            });
        }
        if !view.is_present(&state.leader) {
            return None;
        }
        if let Some(successor) = &state.successor {
            return self.withdraw_handover(id, state, successor);
        }
        self.hand_over(id, state)
            .or_else(|| self.revise_goal(id, state, spec))
            .or_else(|| self.change_replicas(id, state))
    }

    fn withdraw_handover(
        &mut self,
        id: &ShardId,
        state: &ShardState,
        successor: &NodeId,
    ) -> Option<ShardState> {
        if self.facts.can_take_over(id, state, successor) {
            // For a stop no other replica would be quicker, and a new attempt would cost time.
            let is_best = state.is_in_sync(successor)
                && (self.facts.view.live.get(&state.leader.node)).is_some_and(|live| live.stopping);
            // Another successor would have to load the cache from its start.
            let timeout = if state.may_await_load(id) {
                HANDOVER_TIMEOUT + LOAD_PATIENCE
            } else {
                HANDOVER_TIMEOUT
            };
            if is_best || self.elapsed(id, Timer::HandingOver(state.generation)) < timeout {
                return None;
            }
            if !self.has_timer(id, |timer| *timer == Timer::HandOverFailed) {
                tracing::warn!(shard = %id, %successor, "a hand-over has not ended in time, and is tried again");
            }
            self.elapsed(id, Timer::HandOverFailed);
            self.note_timeout(id, successor);
        }
        Some(ShardState {
            successor: None,
            ..state.clone()
        })
    }

    fn hand_over(&mut self, id: &ShardId, state: &ShardState) -> Option<ShardState> {
        let Facts {
            view,
            presence,
            now,
        } = self.facts;
        let (leader, target) = (&state.leader.node, state.target());
        let preferred = target.first()?;
        let is_active = view.is_active(leader);
        let has_room = |node: &NodeId| !view.is_full(node, id);
        // A leader with a full disk can serve everything but publishes, so it keeps leading unless a successor has
        // space.
        let is_full = !has_room(leader);
        let is_sound = |node: &NodeId| !view.may_be_damaged(node, id);
        let is_damaged =
            !is_sound(leader) && self.elapsed(id, Timer::LeaderDamaged) >= REPAIR_PATIENCE;
        let is_well_led = is_active && preferred == leader && !is_full && !is_damaged;
        if is_well_led && !self.leaders.may_relieve(id) {
            return None;
        }
        let is_stopping = view.live.get(leader)?.stopping;
        let limit = match is_stopping {
            true => HANDOVERS_AT_STOP,
            false => self
                .limits
                .handovers_at_once
                .saturating_mul(view.scale() as usize),
        };
        if self
            .handovers
            .get(leader)
            .is_some_and(|count| *count >= limit)
        {
            return None;
        }
        // Do not hand over from a broker with disk space to a full one, or from a sound replica to a damaged one,
        // which would only hand the shard back.
        let is_ready = self.facts.can_take_over(id, state, preferred)
            && (is_full || has_room(preferred))
            && (!is_sound(leader) || is_sound(preferred));
        let successor =
            if is_active && is_ready && state.goal.as_ref().is_some_and(|goal| goal.first_leads) {
                preferred
            } else if self.facts.must_hand_over(state) {
                let chosen = self.leaders.successor(self.facts, id).cloned();
                let able = state
                    .replicas
                    .iter()
                    .filter(|node| self.facts.can_take_over(id, state, node));
                able.filter(|node| !is_active || target.contains(node))
                    .min_by_key(|node| {
                        (
                            !has_room(node),
                            self.timed_out_at(id, node),
                            view.is_slow(node, id),
                            // A stop cannot wait for a replica that may lag. The next leader passes the shard on.
                            is_stopping && !state.is_in_sync(node),
                            chosen.as_ref() != Some(node),
                            !state.is_in_sync(node),
                            !target.contains(node),
                        )
                    })?
            } else if is_full || is_damaged {
                let has_reported = |node| {
                    presence
                        .registered_at(node)
                        .is_some_and(|at| now >= at + DISKS_ARE_KNOWN)
                };
                let able = target.iter().filter(|node| {
                    let is_better = if has_room(node) {
                        is_full || is_sound(node)
                    } else {
                        is_full && is_damaged && is_sound(node)
                    };
                    has_reported(*node) && is_better && self.facts.can_take_over(id, state, node)
                });
                let best =
                    able.min_by_key(|node| (self.timed_out_at(id, node), !state.is_in_sync(node)))?;
                self.leaders.note_setback(id, state, now);
                best
            } else {
                let chosen = self.leaders.successor(self.facts, id)?;
                target.iter().find(|node| *node == chosen)?
            };
        let is_retry = self.timed_out_at(id, successor).is_some();
        if is_retry && self.has_timer(id, |timer| *timer == Timer::HandOverFailed) {
            return None;
        }
        *self.handovers.entry(leader.clone()).or_default() += 1;
        Some(ShardState {
            successor: Some(successor.clone()),
            ..state.clone()
        })
    }

    /// Revises the target replica set: as many replicas as `spec` declares, none on a broker in `unwanted`, and no
    /// majority in one zone or rack.
    fn revise_goal(&mut self, id: &ShardId, state: &ShardState, spec: &Spec) -> Option<ShardState> {
        let (view, target) = (self.facts.view, state.target());
        let aiming_at = |replicas, first_leads| ShardState {
            goal: Some(Goal {
                replicas,
                first_leads,
            }),
            ..state.clone()
        };
        let is_unwanted =
            |node: &NodeId| self.unwanted.contains(node) || !view.nodes.contains_key(node);
        // If there is a goal, use its replica count instead of `spec`'s: when an operator lowers the count, the smaller
        // goal may be stored before `spec` is updated.
        let count = if state.goal.is_some() {
            target.len()
        } else {
            usize::from(spec.replicas)
        };
        if target.len() >= count && !target.iter().any(is_unwanted) {
            let may_take = |node: &NodeId| view.takes(node, id) && !view.is_full(node, id);
            let is_untried =
                |node: &NodeId| may_take(node) && self.timed_out_at(id, node).is_none();
            let leader = &state.leader.node;
            let replicas = view.better_spread(id, target, leader, may_take);
            let replicas = replicas.map(|any| {
                view.better_spread(id, target, leader, is_untried)
                    .unwrap_or(any)
            });
            let replicas = replicas.filter(|_| state.goal.is_none())?;
            return Some(aiming_at(replicas, false));
        }
        let mut replicas = view.place(id, view.replaced(id, target, is_unwanted), count);
        self.pass_over(id, state, &mut replicas);
        if replicas
            .iter()
            .any(|node| is_unwanted(node) && !state.replicas.contains(node))
        {
            // A joining broker was lost and no other can replace it, so the move is abandoned.
            return Some(ShardState {
                goal: None,
                ..state.clone()
            });
        }
        if replicas[0] != target[0] {
            self.leaders
                .prefer_another(self.facts, id, &mut replicas, is_unwanted);
        }
        let first_leads =
            state.goal.as_ref().is_some_and(|goal| goal.first_leads) && replicas[0] == target[0];
        (replicas != target).then(|| aiming_at(replicas, first_leads))
    }

    fn change_replicas(&mut self, id: &ShardId, state: &ShardState) -> Option<ShardState> {
        let (view, target) = (self.facts.view, state.target());
        if let Some(joining) = state.joining.first() {
            return self.finish_filling(id, state, joining);
        }
        let goal = state.goal.as_ref()?;
        let mut missing = target
            .iter()
            .filter(|node| !state.replicas.contains(node))
            .peekable();
        if let Some(&first) = missing.peek() {
            if !missing.clone().any(|node| view.takes(node, id)) {
                return self.abandon_if_overdue(id, state, first);
            }
            let has_room = |node| {
                self.copies
                    .get::<NodeId>(node)
                    .is_none_or(|count| *count < self.limits.copies_at_once)
            };
            let node = missing.find(|node| view.takes(node, id) && has_room(*node))?;
            *self.copies.entry(node.clone()).or_default() += 1;
            return state.held_by(state.replicas.clone(), vec![node.clone()]);
        }
        if goal.first_leads
            && state.leader.node != target[0]
            && self.is_overdue(id, state, &target[0])
        {
            tracing::warn!(shard = %id, node = %target[0], "a replica has not taken over in time; the move goes on without that");
            let goal = Goal {
                first_leads: false,
                ..goal.clone()
            };
            return Some(ShardState {
                goal: Some(goal),
                ..state.clone()
            });
        }
        if state.replicas.len() > target.len() {
            // A repair reads only from the shard's replicas, and a dropped one may have the last good copy.
            if view.awaited_repair(id, state, target).is_some() {
                return None;
            }
            return state.held_by(target.to_vec(), Vec::new());
        }
        let is_done = !goal.first_leads
            || state.leader.node == target[0]
            || !view.takes(&target[0], id)
            || view.is_full(&target[0], id);
        is_done.then(|| ShardState {
            replicas: target.to_vec(),
            goal: None,
            ..state.clone()
        })
    }

    fn finish_filling(
        &mut self,
        id: &ShardId,
        state: &ShardState,
        joining: &NodeId,
    ) -> Option<ShardState> {
        let (view, target) = (self.facts.view, state.target());
        if !target.contains(joining) {
            return state.held_by(state.replicas.clone(), Vec::new());
        }
        if !state.caught_up.contains(joining)
            || !view.live.contains_key(joining)
            || view.is_stalled(joining, id)
        {
            return self.abandon_if_overdue(id, state, joining);
        }
        let grown: Vec<_> = state.replicas.iter().chain([joining]).cloned().collect();
        let mut leaving: Vec<_> = state
            .replicas
            .iter()
            .filter(|node| !target.contains(node))
            .collect();
        leaving.sort_by_key(|node| view.live.contains_key(*node));
        let exchange = |old| {
            state.held_by(
                grown.iter().filter(|node| *node != old).cloned().collect(),
                Vec::new(),
            )
        };
        // Let the new replica replace an old replica that is not in the goal. The leader cannot be removed, nor can an
        // in-sync replica that a majority needs; if that leaves none to replace, only add the new replica.
        leaving
            .into_iter()
            .find_map(exchange)
            .or_else(|| state.held_by(grown.clone(), Vec::new()))
    }
}
