//! Chooses who should lead a shard in place of its preferred leader, the first of its replicas.
//!
//! Such a shard returns to its preferred leader once that broker is fit again. Until then another replica is its
//! *stand-in*, and the stand-ins are spread evenly over the active brokers and their cores. A preferred leader keeps its
//! shards, so that what an operator has placed stays, unless it is overloaded while another broker is away.
//!
//! The choices only become hand-overs, which a leader makes once the successor is in sync. So a failover promotes an
//! in-sync replica first, whatever it leads already, and a lagging broker gets nothing until it has caught up.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::time::MonoTime;

use super::{Facts, Presence};
use crate::etcd::balance::{Balancer, Stream};
use crate::etcd::shard::ShardState;
use crate::etcd::values::PlannerLimits;
use crate::etcd::view::View;

/// The time that a newly registered broker is given to report a full disk, before its disk is assumed to have room.
pub(super) const DISKS_ARE_KNOWN: Duration = Duration::from_secs(5);
/// Each further setback multiplies by this how long the broker waits for the shard, so that leaders do not flap.
const BACKOFF_FACTOR: u32 = 4;
const MAX_BACKOFF: Duration = Duration::from_secs(3600);
/// A broker's setbacks with a shard are forgotten after this long without one.
const SETBACKS_EXPIRE: Duration = Duration::from_secs(2 * 3600);

/// About how many shards are balanced together. That takes more than linear time, on the thread that also renews the
/// broker's registration, so in a large cluster each round of planning balances one batch of streams.
const BATCH_SHARDS: usize = 2048;

/// The default of `return_after_s` that releases up to 0.4.0 stored with every cluster.
const OLD_RETURN_AFTER_S: u64 = 300;

impl PlannerLimits {
    /// `None` if the planner moves no leader that could stay.
    pub fn return_after(&self) -> Option<Duration> {
        let is_old_default =
            self.return_after_s == OLD_RETURN_AFTER_S && !self.return_after_is_chosen;
        let seconds = if is_old_default {
            Self::default().return_after_s
        } else {
            self.return_after_s
        };
        (seconds > 0).then(|| Duration::from_secs(seconds))
    }

    pub fn set_return_after_s(&mut self, seconds: u64) {
        self.return_after_s = seconds;
        self.return_after_is_chosen |= seconds == OLD_RETURN_AFTER_S;
    }
}

/// How often a broker has lost a shard by a fault, and when it last did.
#[derive(Debug)]
struct Setbacks {
    count: u32,
    generation: Generation,
    at: MonoTime,
}

/// The shards that should get another leader, each with the generation for which that was chosen.
type Choices = BTreeMap<ShardId, (Generation, NodeId)>;

#[derive(Debug, Default)]
pub(super) struct Leaders {
    setbacks: BTreeMap<ShardId, BTreeMap<NodeId, Setbacks>>,
    /// A round of planning starts from the choices of the last one, since hand-overs are paced and some of them only
    /// help together.
    choices: Choices,
    /// Whether `choices` are this round's. They are made at their first use, because that counts all shards.
    are_current: bool,
    /// Whether a broker is away, and another is overloaded even with `choices`.
    needs_relief: bool,
    /// How often `choices` were made, which gives each batch its turn.
    turn: usize,
    /// How many shards prefer each broker. Counted at the first use in a round.
    preferences: Option<BTreeMap<NodeId, u64>>,
}

impl Leaders {
    pub(super) fn begin_round(&mut self, facts: Facts<'_>) {
        let Facts { view, now, .. } = facts;
        let leaders = (view.served_shards())
            .map(|(id, state)| self.next_leader(id, state).unwrap_or(&state.leader.node));
        self.needs_relief =
            view.relieves_leaders() && Balancer::ignoring_cores(view).needs_relief(leaders);
        self.are_current = false;
        self.preferences = None;
        self.setbacks.retain(|_, brokers| {
            brokers.retain(|_, setbacks| now.since(setbacks.at) < SETBACKS_EXPIRE);
            !brokers.is_empty()
        });
    }

    /// The broker to which the shard is being handed over, or which an earlier round has chosen.
    fn next_leader<'a>(&'a self, id: &ShardId, state: &'a ShardState) -> Option<&'a NodeId> {
        let choice = self
            .choices
            .get(id)
            .filter(|(at, _)| *at == state.generation);
        state.successor.as_ref().or(choice.map(|(_, node)| node))
    }

    /// Whether the shard may have a [`Self::successor`] although its preferred leader leads it.
    pub(super) fn may_relieve(&self, id: &ShardId) -> bool {
        self.needs_relief || self.choices.contains_key(id)
    }

    /// Notes that the shard's leader is being replaced for a fault.
    pub(super) fn note_setback(&mut self, id: &ShardId, state: &ShardState, now: MonoTime) {
        let brokers = self.setbacks.entry(id.clone()).or_default();
        let earlier = brokers.get(&state.leader.node);
        let count = earlier.map_or(1, |earlier| {
            earlier.count + u32::from(earlier.generation != state.generation)
        });
        let setbacks = Setbacks {
            count,
            generation: state.generation,
            at: now,
        };
        brokers.insert(state.leader.node.clone(), setbacks);
    }

    /// The replica that should take the shard over, if any.
    pub(super) fn successor(&mut self, facts: Facts<'_>, id: &ShardId) -> Option<&NodeId> {
        if !self.are_current {
            self.choices = self.choose(facts);
            self.are_current = true;
            self.turn += 1;
        }
        self.choices.get(id).map(|(_, node)| node)
    }

    fn choose(&self, facts: Facts<'_>) -> Choices {
        let Some(return_after) = facts.view.return_after() else {
            return facts.choose_leaders(self, Some(self.turn), &|_, _| false);
        };
        let has_run_for = |node: &NodeId, time| {
            let since = facts.presence.registered_at(node);
            since.is_some_and(|since| facts.now >= since + time)
        };
        // A broker that still waits for its own shards must not get those of others instead.
        let waiting: BTreeSet<&NodeId> = (facts.view.served_shards())
            .map(|(_, state)| (&state.target()[0], &state.leader.node))
            .filter(|(preferred, leader)| preferred != leader)
            .map(|(preferred, _)| preferred)
            .filter(|preferred| !has_run_for(preferred, return_after))
            .collect();
        let pause = return_after.min(DISKS_ARE_KNOWN);
        facts.choose_leaders(self, Some(self.turn), &|id, node| {
            !waiting.contains(node)
                && has_run_for(node, pause)
                && self
                    .backoff_left(id, node, return_after, facts.now)
                    .is_zero()
        })
    }

    /// How much longer the broker must not be given a shard that it has lost by faults.
    pub(super) fn backoff_left(
        &self,
        id: &ShardId,
        node: &NodeId,
        return_after: Duration,
        now: MonoTime,
    ) -> Duration {
        let first = return_after.min(DISKS_ARE_KNOWN);
        let setbacks = self.setbacks.get(id).and_then(|brokers| brokers.get(node));
        setbacks.map_or(Duration::ZERO, |setbacks| {
            let backoff = first.saturating_mul(BACKOFF_FACTOR.saturating_pow(setbacks.count - 1));
            (setbacks.at + backoff.min(MAX_BACKOFF)).since(now)
        })
    }

    /// Puts first in `replicas`, the next replicas of a shard that loses its preferred leader for good, the broker that
    /// fewest shards prefer. Among equals that is the stand-in, which saves a hand-over.
    pub(super) fn prefer_another(
        &mut self,
        facts: Facts<'_>,
        id: &ShardId,
        replicas: &mut [NodeId],
        is_unwanted: impl Fn(&NodeId) -> bool,
    ) {
        let view = facts.view;
        let successor = self.successor(facts, id).cloned();
        let stand_in = successor.unwrap_or_else(|| view.shards[id].leader.node.clone());
        let counts = self.preferences.get_or_insert_with(|| {
            let mut counts = BTreeMap::new();
            for (id, state) in view.served_shards() {
                let mut preferred = &state.target()[0];
                if is_unwanted(preferred) {
                    let choice = self.choices.get(id);
                    preferred = choice.map_or(&state.leader.node, |(_, node)| node);
                }
                *counts.entry(preferred.clone()).or_default() += 1;
            }
            counts
        });
        let rank = |node: &NodeId| {
            let is_another = *node != stand_in;
            let count = counts.get(node).copied().unwrap_or(0) + u64::from(is_another);
            let load = count * 1000 / u64::from(view.weight(node));
            (!view.is_active(node), load, is_another)
        };
        if let Some(best) = (0..replicas.len()).min_by_key(|at| rank(&replicas[*at])) {
            replicas[..=best].rotate_right(1);
            counts
                .entry(stand_in)
                .and_modify(|count| *count = count.saturating_sub(1));
            *counts.entry(replicas[0].clone()).or_default() += 1;
        }
    }
}

impl Facts<'_> {
    pub(super) fn can_take_over(&self, id: &ShardId, state: &ShardState, node: &NodeId) -> bool {
        let leader = &state.leader.node;
        node != leader
            && state.replicas.contains(node)
            && self.view.takes(node, id)
            && !self.view.is_cut(leader, node)
            && self.reaches_majority(state, node)
    }

    fn is_fit(&self, id: &ShardId, state: &ShardState, node: &NodeId) -> bool {
        self.can_take_over(id, state, node)
            && !self.view.is_full(node, id)
            && !self.view.is_slow(node, id)
            && !self.view.may_be_damaged(node, id)
    }

    /// Counts all leaders, and returns the streams in which one may change. `is_trusted(shard, broker)` says whether the
    /// broker may be given a shard whose leader could stay.
    fn streams_with_choices(
        &self,
        balancer: &mut Balancer<'_>,
        earlier: &Leaders,
        is_trusted: &dyn Fn(&ShardId, &NodeId) -> bool,
    ) -> Vec<Stream> {
        let view = self.view;
        let may_relieve = view.relieves_leaders();
        let mut streams = Vec::new();
        for name in view.specs.keys().filter(|name| !view.is_dormant(name)) {
            let mut shards = Vec::new();
            let mut all_relievers = Vec::new();
            let mut is_settled = true;
            for (id, state) in view.shards_of(name) {
                let is_trusted = |node: &NodeId| is_trusted(id, node);
                let begun = earlier.next_leader(id, state);
                let mut candidates = self.candidates(id, state, is_trusted);
                candidates.sort_by_key(|node| Some(node) != begun);
                let mut relievers = Vec::new();
                let current = begun.unwrap_or(&state.leader.node);
                let is_in_question = earlier.needs_relief || *current != state.replicas[0];
                if may_relieve
                    && is_in_question
                    && state.goal.is_none()
                    && candidates == state.replicas[..1]
                {
                    relievers = self.relievers(id, state, is_trusted);
                    if relievers.contains(current) {
                        candidates = vec![current.clone()];
                    }
                }
                is_settled &=
                    (candidates.iter().chain(&relievers)).all(|node| *node == state.leader.node);
                shards.push((id.clone(), candidates));
                all_relievers.push(balancer.indexes(&relievers));
            }
            if is_settled {
                for (id, candidates) in shards {
                    balancer.count(id, &candidates);
                }
                continue;
            }
            let mut stream = balancer.stream(shards);
            for (shard, relievers) in stream.shards.iter_mut().zip(all_relievers) {
                shard.relievers = relievers;
            }
            streams.push(stream);
        }
        streams
    }

    /// Balances the batch whose turn it is, or all batches.
    fn choose_leaders(
        &self,
        earlier: &Leaders,
        turn: Option<usize>,
        is_trusted: &dyn Fn(&ShardId, &NodeId) -> bool,
    ) -> Choices {
        let view = self.view;
        let mut balancer = Balancer::for_stand_ins(view);
        let mut streams = self.streams_with_choices(&mut balancer, earlier, is_trusted);
        for stream in &mut streams {
            balancer.return_to_preferred(stream);
        }
        let total: usize = streams.iter().map(|stream| stream.shards.len()).sum();
        let batch_streams = (streams.len() * BATCH_SHARDS).div_ceil(total.max(1));
        let batches = streams.chunks_mut(batch_streams.max(1));
        let count = batches.len();
        for (number, batch) in batches.enumerate() {
            if turn.is_none_or(|turn| turn % count == number) {
                balancer.spread_leaders(batch, &|_, _| true);
                balancer.relieve(batch);
            }
        }
        let shards = streams.into_iter().flat_map(|stream| stream.shards);
        let choices = shards.filter_map(|shard| {
            let state = &view.shards[&shard.id];
            let node = balancer.nodes[*shard.replicas.first()?];
            (*node != state.leader.node).then(|| (shard.id, (state.generation, node.clone())))
        });
        choices.collect()
    }

    /// The brokers among which the shard's leader is chosen, the one that takes the least effort first.
    fn candidates(
        &self,
        id: &ShardId,
        state: &ShardState,
        is_trusted: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let leader = &state.leader.node;
        let preferred = &state.target()[0];
        let may_stay = self.may_stay(state);
        // A hand-over would interrupt the copy to a joining replica.
        if may_stay && (leader == preferred || !state.joining.is_empty()) {
            return vec![leader.clone()];
        }
        let is_fit = |node: &NodeId| self.is_fit(id, state, node);
        let is_ordered = state.goal.as_ref().is_some_and(|goal| goal.first_leads);
        if is_fit(preferred) && (is_ordered || is_trusted(preferred)) {
            return vec![preferred.clone()];
        }
        // The preferred leader from before a move leads until the move replaces it.
        if may_stay && *leader == state.replicas[0] {
            return vec![leader.clone()];
        }
        let others = state.target().iter();
        let others = others.filter(|node| is_fit(node) && (!may_stay || is_trusted(node)));
        let staying = may_stay.then_some(leader);
        let mut candidates = Vec::from_iter(staying.into_iter().chain(others).cloned());
        candidates.sort_by_key(|node| (node != leader, node != preferred, !state.is_in_sync(node)));
        candidates
    }

    /// The brokers that may lead a shard whose preferred leader is fit to, in the order of its replicas.
    fn relievers(
        &self,
        id: &ShardId,
        state: &ShardState,
        is_trusted: impl Fn(&NodeId) -> bool,
    ) -> Vec<NodeId> {
        let may_lead = |node: &&NodeId| {
            if **node == state.leader.node {
                self.may_stay(state)
            } else {
                self.is_fit(id, state, node) && is_trusted(node)
            }
        };
        let others = state.replicas[1..].iter().filter(may_lead);
        state.replicas[..1].iter().chain(others).cloned().collect()
    }

    fn may_stay(&self, state: &ShardState) -> bool {
        self.view.is_present(&state.leader) && !self.must_hand_over(state)
    }

    /// Whether the leader's broker is going away, or its replica is all that a move has left to drop.
    pub(super) fn must_hand_over(&self, state: &ShardState) -> bool {
        !self.view.is_active(&state.leader.node) || state.drops_leader()
    }
}

impl View {
    pub(super) fn return_after(&self) -> Option<Duration> {
        self.cluster.as_ref()?.limits.return_after()
    }

    /// Whether the planner spreads stand-ins.
    pub(in crate::etcd) fn spreads_stand_ins(&self) -> bool {
        self.return_after().is_some()
    }

    /// Whether an overloaded broker may lose shards of which it is the preferred leader.
    fn relieves_leaders(&self) -> bool {
        self.spreads_stand_ins() && self.nodes.keys().any(|node| self.is_away(node))
    }

    /// How many shards the planner has yet to hand over to spread the leaders of the brokers that are away.
    pub fn uneven_stand_ins(&self) -> usize {
        if !self.relieves_leaders() {
            return 0;
        }
        let facts = Facts {
            view: self,
            presence: &Presence::default(),
            now: MonoTime::ZERO,
        };
        let choices = facts.choose_leaders(&Leaders::default(), None, &|_, _| true);
        let is_awaited = |id: &&ShardId| {
            let state = &self.shards[*id];
            self.is_away(&state.target()[0]) && self.can_move(id, state.replicas.iter())
        };
        choices.keys().filter(is_awaited).count()
    }
}
