//! The inputs and events of a [`ShardLeader`](super::ShardLeader).

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::ReplicaLog;

use crate::replication::leader::cursor::{PauseCause, Request};
use crate::replication::leader::halt::HaltReason;
use crate::replication::leader::limits::ShipLimits;

/// A follower's index in [`ShardSpec::followers`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct FollowerIdx(pub u16);

/// Limits how many replica rebuilds this broker runs at once, over all its shards.
pub trait RebuildSlots {
    /// Takes a slot if one is free.
    fn try_take(&self) -> bool;
    fn give_back(&self);
}

/// The parameters of a shard's leader.
#[derive(Debug, Clone)]
pub struct ShardSpec {
    pub me: NodeId,
    pub generation: Generation,
    /// The replica set without `me`.
    pub followers: Vec<NodeId>,
    /// Whether writes wait for a majority.
    pub is_quorum: bool,
    pub limits: ShipLimits,
    /// Seeds the jitter of retry delays; equal seeds give equal schedules.
    pub seed: u64,
}

/// What a shard's leader asks of its driver, or reports to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ShardEvent {
    /// Durably add the leader's generation and its start offset to the generation history of `log`, then call
    /// `on_recorded`.
    Record { log: ReplicaLog },
    /// The shard accepts writes from now on.
    Opened,
    /// The commit offset rose to `commit_offset`: writes that end at or below it are on a majority.
    Committed { commit_offset: u64 },
    /// A newer generation exists, or a follower has records that this leader lacks, or follows another process with
    /// this leader's node id. The driver must stop accepting and acknowledging writes, and reload the catalog.
    Superseded,
    Halted {
        follower: FollowerIdx,
        log: ReplicaLog,
        reason: HaltReason,
    },
    Paused {
        follower: FollowerIdx,
        log: ReplicaLog,
        cause: PauseCause,
    },
    RebuildStarted {
        follower: FollowerIdx,
        log: ReplicaLog,
    },
    RebuildRefused {
        follower: FollowerIdx,
        log: ReplicaLog,
    },
    RebuildCompleted {
        follower: FollowerIdx,
        log: ReplicaLog,
    },
}

/// A replica that the leader has stopped shipping to, as listed for the operator.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HaltedReplica {
    pub follower: NodeId,
    pub log: ReplicaLog,
    pub generation: Generation,
    /// The highest offset that the follower acknowledged at this generation.
    pub position: Option<u64>,
    pub reason: HaltReason,
}

impl Request {}
