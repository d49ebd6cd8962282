//! What a stop, a drain or a move asks of a shard, and what it is waiting for.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_protocol::ids::{NodeId, ShardId, ShardKind};

use super::health::names;
use super::shard::{ShardState, min_in_sync};
use super::values::Intent;
use super::view::View;

/// How long a hand-over waits for its successor to load a cache. It is about twice what the keys of a full core take.
pub const LOAD_PATIENCE: Duration = Duration::from_secs(60);

/// The planned changes that concern one shard. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PlannedChange {
    /// The leader's own broker is stopping, and so has a deadline.
    pub is_stop: bool,
    /// The leader has to give the shard to some other replica.
    pub leader_leaves: bool,
    /// The leader got the shard by a hand-over, so getting in-sync replicas again is the last step of that.
    pub is_clean_start: bool,
    /// The replica that a move makes the leader.
    pub next_leader: Option<NodeId>,
    /// The shard has a goal, other than one that only evens out the cluster.
    pub is_moving: bool,
    /// The followers whose brokers are drained or stopping, or that a move drops.
    pub departing: Vec<NodeId>,
    /// Those of `departing` whose brokers are stopping.
    pub stopping: Vec<NodeId>,
}

impl PlannedChange {
    /// Whether the shard needs a majority of in-sync replicas that stay, however far those lag.
    #[inline]
    pub fn needs_majority(&self) -> bool {
        self.leader_leaves || self.is_moving || !self.departing.is_empty()
    }
}

impl ShardState {
    /// Whether the leader's replica is all that a move has left to drop.
    pub(super) fn drops_leader(&self) -> bool {
        let target = self.target();
        target.iter().all(|node| self.replicas.contains(node))
            && !target.contains(&self.leader.node)
    }

    /// Whether the shard is a cache whose successor is in sync, and so may be loading it.
    pub(super) fn may_await_load(&self, id: &ShardId) -> bool {
        let is_in_sync = |node| self.is_in_sync(node);
        id.kind == ShardKind::Cache && self.successor.as_ref().is_some_and(is_in_sync)
    }

    fn ordered_leader(&self) -> Option<&NodeId> {
        let goal = self.goal.as_ref().filter(|goal| goal.first_leads)?;
        let first = goal.replicas.first()?;
        (*first != self.leader.node && self.replicas.contains(first)).then_some(first)
    }
}

impl View {
    /// `is_stop` says that the leader's broker is stopping, which etcd may not have heard.
    pub fn planned_change(&self, state: &ShardState, is_stop: bool) -> PlannedChange {
        if !self.is_running() {
            return PlannedChange::default();
        }
        let leader = &state.leader.node;
        let is_moving = state.goal.is_some() && !state.goal_is_balancing;
        let followers = || state.replicas.iter().filter(|node| *node != leader);
        let is_dropped = |node: &NodeId| is_moving && !state.target().contains(node);
        let departing = followers().filter(|node| self.is_departing(node) || is_dropped(node));
        let stopping = followers().filter(|node| self.is_stopping(node));
        PlannedChange {
            is_stop,
            leader_leaves: is_stop
                || self.is_departing(leader)
                || (is_moving && state.drops_leader()),
            is_clean_start: state.clean_start,
            next_leader: state.ordered_leader().filter(|_| is_moving).cloned(),
            is_moving,
            departing: departing.cloned().collect(),
            stopping: stopping.cloned().collect(),
        }
    }

    fn is_stopping(&self, node: &NodeId) -> bool {
        self.live.get(node).is_some_and(|live| live.stopping)
    }

    fn is_departing(&self, node: &NodeId) -> bool {
        let intent = self.nodes.get(node).map(|node| node.intent);
        self.is_stopping(node) || intent.is_some_and(|intent| intent != Intent::Active)
    }

    /// Why the broker can neither lead the shard nor take a part in it now. The text follows the broker's name.
    pub(super) fn obstacle(
        &self,
        id: &ShardId,
        state: &ShardState,
        node: &NodeId,
    ) -> Option<&'static str> {
        let obstacles = [
            (self.is_absent(node), "is gone"),
            (self.is_stopping(node), "is stopping"),
            (self.is_departing(node), "is drained"),
            (self.is_stalled(node, id), "has a stalled disk"),
            (self.is_full(node, id), "has a full disk"),
            (self.is_damaged(node, id), "has a damaged replica"),
            (
                self.is_cut(&state.leader.node, node),
                "is cut off from the leader",
            ),
        ];
        obstacles
            .into_iter()
            .find_map(|(applies, text)| applies.then_some(text))
    }

    /// What the shard's drain, move or opening waits for. The text follows "waits for".
    pub fn awaited(&self, id: &ShardId, state: &ShardState) -> Option<String> {
        let leader = &state.leader.node;
        if !self.has_leader(state) {
            return Some(format!("a leader in place of {leader}"));
        }
        if !state.is_open() {
            return Some(format!("{leader} to open it"));
        }
        if let Some(successor) = &state.successor {
            return Some(if state.may_await_load(id) {
                format!("{successor} to load the cache and take over")
            } else {
                format!("{successor} to catch up and take over")
            });
        }
        if let Some(joining) = state.joining.first() {
            let blocked = self.all_blocked(id, state, &[joining]);
            return blocked.or_else(|| Some(format!("the copy to {joining}")));
        }
        let drops_replicas = state.replicas.len() > state.target().len();
        let damaged = self.awaited_repair(id, state, state.target());
        if let Some(damaged) = damaged.filter(|_| drops_replicas) {
            return Some(format!(
                "the repair of {damaged} (if no copy is left, see `felix-uring cluster accept-loss`)"
            ));
        }
        self.awaited_turn(id, state)
            .or_else(|| self.awaited_in_sync(id, state))
    }

    /// What a hand-over or a copy waits for that has not begun.
    fn awaited_turn(&self, id: &ShardId, state: &ShardState) -> Option<String> {
        const HAND_OVER: &str = "a turn to be handed over (see --handovers-at-once)";
        const COPY: &str = "a turn to be copied (see --copies-at-once)";
        let leader = &state.leader.node;
        let leaves = self.is_departing(leader) || state.drops_leader();
        let (candidates, turn): (Vec<_>, _) = if leaves {
            let followers = state.replicas.iter().filter(|node| *node != leader);
            (followers.collect(), HAND_OVER)
        } else if let Some(next) = state.ordered_leader() {
            (vec![next], HAND_OVER)
        } else {
            let target = state.target().iter();
            let missing = target.filter(|node| !state.replicas.contains(node));
            (missing.collect(), COPY)
        };
        if candidates.is_empty() {
            return None;
        }
        let blocked = self.all_blocked(id, state, &candidates);
        blocked.or_else(|| Some(turn.to_owned()))
    }

    /// What the shard waits for until the replicas that stay are an in-sync majority.
    fn awaited_in_sync(&self, id: &ShardId, state: &ShardState) -> Option<String> {
        let change = self.planned_change(state, false);
        let staying = (state.replicas.iter())
            .filter(|node| **node != state.leader.node && !change.departing.contains(node));
        let is_in_sync = |node: &&NodeId| state.is_in_sync(node) && !self.is_absent(node);
        let (in_sync, others): (Vec<_>, Vec<_>) = staying.partition(is_in_sync);
        let needed = min_in_sync(state.replicas.len());
        // Two replicas have no majority without either, so nothing waits for one.
        if in_sync.len() >= needed || (state.replicas.len() < 3 && others.is_empty()) {
            return None;
        }
        let is_able = |node: &&&NodeId| self.obstacle(id, state, node).is_none();
        let able = names(others.iter().filter(is_able));
        if !able.is_empty() {
            return Some(format!("{able} to catch up"));
        }
        let unable = Vec::from_iter(others.into_iter().chain(&change.departing));
        self.all_blocked(id, state, &unable)
    }

    /// The obstacles of these brokers, if each has one.
    fn all_blocked(&self, id: &ShardId, state: &ShardState, nodes: &[&NodeId]) -> Option<String> {
        let describe = |node| Some(format!("{node} {}", self.obstacle(id, state, node)?));
        let obstacles: Vec<_> = nodes.iter().copied().map(describe).collect::<Option<_>>()?;
        Some(format!("a usable broker: {}", obstacles.join(", and ")))
    }

    /// One line for each thing that shards are waiting for, with their number.
    pub fn waits(&self) -> Vec<String> {
        let mut counts: BTreeMap<String, usize> = BTreeMap::new();
        for (id, state) in self.served_shards() {
            if let Some(awaited) = self.awaited(id, state) {
                *counts.entry(awaited).or_default() += 1;
            }
        }
        let line = |(awaited, shards)| match shards {
            1 => format!("1 shard waits for {awaited}"),
            _ => format!("{shards} shards wait for {awaited}"),
        };
        counts.into_iter().map(line).collect()
    }
}
