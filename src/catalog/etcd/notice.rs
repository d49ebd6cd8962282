//! Messages between a broker's cores and its `Member`, which watches the catalog in etcd.

use std::sync::Arc;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};

use super::shard::Replica;

/// A message from a core to the member, delivered in order. A newer notice about the same shard, peer, removal or disk
/// replaces the older one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Notice {
    Proposal(Proposal),
    /// A broker has stopped answering, or answers again.
    Peer {
        node: NodeId,
        is_silent: bool,
    },
    Fenced(Fenced),
    Disk(super::disks::CoreDisk),
}

/// A confirmation that a broker has stopped serving a removed stream or cache, for good.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Fenced {
    pub name: Name,
    /// The confirmation applies up to this generation; a stream or cache created again has higher ones.
    pub generation: Generation,
    pub node: NodeId,
    /// Which of `parts` confirmations this is. The local broker sends one for each core, a remote broker one in
    /// all.
    pub part: u16,
    pub parts: u16,
}

/// A leader's change to its shard state. The member retries the write to etcd until it is stored or superseded.
///
/// etcd may still apply the write at any time until a later proposal of the shard is confirmed as stored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    pub id: ProposalId,
    pub change: Proposed,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProposalId {
    pub shard: Arc<ShardId>,
    pub generation: Generation,
    /// Increases with each proposal for a shard during the life of the process.
    pub number: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Proposed {
    /// Marks the shard as open, clears an earlier `Refusal`, and names the in-sync replicas.
    Report {
        in_sync: Vec<Replica>,
        min_offset: u64,
        caught_up: Vec<NodeId>,
    },
    /// Makes this in-sync follower the leader. The core gets no confirmation, but sees the change in the next catalog.
    HandOver(NodeId),
    /// This broker cannot lead the shard. The reason is shown to operators.
    Refusal(String),
    /// Like `Refusal`, but for a failed or full disk with no known loss of committed records: the broker still counts
    /// as an in-sync replica.
    StepDown(String),
}
