//! The shard state: a shard's assignment and in-sync replicas, stored under one etcd key.

use std::collections::BTreeSet;

use felix_uring_protocol::ids::{Generation, NodeId};
use serde::{Deserialize, Serialize};

use super::values::{Id, Unknown};

/// A replica of a shard, identified by its broker and data directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    pub node: NodeId,
    /// The id of the data directory. `None` if this entry was made before the broker first registered; such a follower
    /// cannot be promoted.
    pub storage: Option<Id>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Phase {
    /// The leader has not yet opened the shard at this generation, and so has shipped no records.
    Assigned,
    Open,
}

/// Identifies the last write of a shard state, so that a leader can recognise its own if etcd's answer was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Writer {
    pub process: Id,
    pub number: u64,
}

/// The target of a move. It is stored so that any planner can resume the move.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Goal {
    /// The target replica set, with the preferred leader first.
    pub replicas: Vec<NodeId>,
    /// Whether the move also makes the first of `replicas` the leader.
    pub first_leads: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardState {
    pub generation: Generation,
    pub phase: Phase,
    pub leader: Replica,
    /// The brokers that count towards a majority, including the leader. The preferred leader is first.
    pub replicas: Vec<NodeId>,
    /// New replicas that receive records but do not count towards a majority yet.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub joining: Vec<NodeId>,
    /// Those of `joining` that have caught up in all logs.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub caught_up: Vec<NodeId>,
    /// Followers that hold every committed record. Only they may be promoted.
    pub in_sync: Vec<Replica>,
    /// The commit offset when the leader last wrote this state. A replica with a shorter log must not lead.
    pub min_offset: u64,
    /// No earlier leader can still be serving reads, so this leader need not wait for an old lease to expire.
    pub clean_start: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writer: Option<Writer>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub goal: Option<Goal>,
    /// The follower that the leader is asked to hand over to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub successor: Option<NodeId>,
    /// Set by the assigned leader if it refuses to lead the shard: its reason.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub refused: Option<String>,
    /// Brokers that gave up leading because their disks failed or filled. They still count as in sync, but are the last
    /// choice for promotion. Cleared when a leader next reports its in-sync replicas.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stepped_down: BTreeSet<NodeId>,
    /// The last generation whose leader an operator chose although it may lack committed records.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub accepted_loss: Option<Generation>,
    /// The slot that first gave the shard to a core.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub core_slot: Option<u32>,
    /// The goal only evens out the cluster. For any other goal, a leader slows its writers until a follower that is far
    /// behind has caught up.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub goal_is_balancing: bool,
    #[serde(flatten)]
    pub unknown: Unknown,
}

/// How many followers, together with the leader, make a majority of `replicas`.
pub fn min_in_sync(replicas: usize) -> usize {
    replicas / 2
}

impl ShardState {
    pub fn new(generation: Generation, leader: Replica, replicas: Vec<NodeId>) -> Self {
        Self {
            generation,
            phase: Phase::Assigned,
            leader,
            replicas,
            joining: Vec::new(),
            caught_up: Vec::new(),
            in_sync: Vec::new(),
            min_offset: 0,
            clean_start: true,
            writer: None,
            goal: None,
            successor: None,
            refused: None,
            stepped_down: BTreeSet::new(),
            accepted_loss: None,
            core_slot: None,
            goal_is_balancing: false,
            unknown: Unknown::new(),
        }
    }

    /// Replicas, then joining ones.
    pub fn holders(&self) -> impl Iterator<Item = &NodeId> {
        self.replicas.iter().chain(&self.joining)
    }

    /// The replicas once the move in progress, if any, has ended.
    pub fn target(&self) -> &[NodeId] {
        self.goal
            .as_ref()
            .map_or(&self.replicas, |goal| &goal.replicas)
    }

    /// Whether the leader has opened the shard. A shard with a single replica is open without a write to the store.
    pub fn is_open(&self) -> bool {
        self.refused.is_none() && (self.phase == Phase::Open || self.holders().count() == 1)
    }

    /// Whether a move, a hand-over or an opening is unfinished. It is until the shard is open and could fail over.
    pub fn is_changing(&self) -> bool {
        let is_protected = self.in_sync.len() >= min_in_sync(self.replicas.len());
        self.goal.is_some()
            || self.successor.is_some()
            || !self.joining.is_empty()
            || !self.is_open()
            || !is_protected
    }

    pub fn is_in_sync(&self, node: &NodeId) -> bool {
        self.in_sync.iter().any(|replica| replica.node == *node)
    }

    pub fn next_generation(&self) -> Self {
        Self {
            generation: Generation(self.generation.0.saturating_add(1)),
            phase: Phase::Assigned,
            caught_up: Vec::new(),
            writer: None,
            successor: None,
            refused: None,
            ..self.clone()
        }
    }

    /// The state after promoting the in-sync replica `leader`. The old leader holds every record it acknowledged, so it
    /// is listed in `in_sync` until the new leader opens the shard. An old leader that refused to lead for a reason
    /// other than its disk is not listed.
    pub fn led_by(&self, leader: Replica, clean_start: bool) -> Self {
        let mut next = self.next_generation();
        next.in_sync.retain(|replica| replica.node != leader.node);
        if self.refused.is_none() || self.stepped_down.contains(&self.leader.node) {
            next.in_sync.push(self.leader.clone());
        }
        Self {
            leader,
            clean_start,
            ..next
        }
    }

    /// The state with another replica set. `None` if that would drop the leader, or leave too few in-sync replicas for
    /// a majority.
    pub fn held_by(&self, replicas: Vec<NodeId>, joining: Vec<NodeId>) -> Option<Self> {
        let mut next = Self {
            replicas,
            joining,
            ..self.next_generation()
        };
        next.in_sync
            .retain(|replica| next.replicas.contains(&replica.node));
        let mut needed = min_in_sync(next.replicas.len());
        if self
            .replicas
            .iter()
            .all(|node| next.replicas.contains(node))
        {
            needed = needed.min(self.in_sync.len());
        }
        (next.in_sync.len() >= needed && next.replicas.contains(&self.leader.node)).then_some(next)
    }

    /// Whether the generation, successor and goal are equal, so that a broker's cores need no update. The in-sync
    /// replicas are not compared: the leader writes those itself.
    pub(super) fn is_same_assignment(&self, other: &Self) -> bool {
        self.generation == other.generation
            && self.successor == other.successor
            && self.goal == other.goal
            && self.goal_is_balancing == other.goal_is_balancing
    }

    pub(super) fn check(&self) -> Result<(), String> {
        let is_repeated = |(at, node)| self.holders().take(at).any(|earlier| earlier == node);
        let mut named = self.in_sync.iter().chain([&self.leader]);
        let is_valid = named.all(|replica| self.replicas.contains(&replica.node))
            && !self.holders().enumerate().any(is_repeated)
            && !self.target().is_empty();
        is_valid.then_some(()).ok_or_else(|| {
            "has replica lists that contradict each other; put its last value back".to_owned()
        })
    }
}
