//! What the deprecated variants of [`CoreMessage`](super::CoreMessage) carry.
//!
//! No core sends these. They keep code that was written against version 0.1.0 compiling.

use std::sync::Arc;

use felix_uring_machines::cache::CacheRequest;
use felix_uring_machines::group::GroupOp;
use felix_uring_machines::outcome::Appended;
use felix_uring_machines::replication::{ReplicaLogKey, ReplicateBody};
use felix_uring_protocol::ids::{Generation, ShardId};
use felix_uring_protocol::wire::internal::Payloads;

use super::event_chunk::EventChunk;

pub struct LaneAppend {
    pub ticket: u64,
    pub shard: Arc<ShardId>,
    pub generation: Generation,
    pub payloads: Payloads,
}

pub struct LaneCache {
    pub ticket: u64,
    pub shard: Arc<ShardId>,
    pub generation: Generation,
    pub request: CacheRequest,
}

pub struct LaneReplicate {
    pub ticket: u64,
    pub key: ReplicaLogKey,
    pub sender: Arc<str>,
    pub connection: u64,
    pub generation: Generation,
    pub body: ReplicateBody,
}

pub struct LaneGroup {
    pub ask: u64,
    pub shard: Arc<ShardId>,
    pub group: Arc<str>,
    pub generation: Generation,
    pub op: GroupOp,
}

pub struct LaneRead {
    pub ticket: u64,
    pub shard: Arc<ShardId>,
    pub read: ReadAsk,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadAsk {
    Bounds,
    Records { from: u64, max_bytes: usize },
}

#[derive(Debug, Clone)]
pub enum EventRead {
    Bounds {
        base: u64,
        readable_end: u64,
        durable_tail: u64,
    },
    Run {
        run: Arc<EventChunk>,
        readable_end: u64,
    },
    Trimmed {
        base: u64,
    },
    NotReady,
    NotOwner,
    Failed(Arc<str>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppendResult {
    Stored(Appended),
    Refused(AppendRefusal),
    StorageFailed,
    Unknown(UnknownWrite),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UnknownWrite {
    QuorumTimeout,
    LeadershipLost,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AppendRefusal {
    Moved,
    Opening,
    Overloaded,
    DiskFull,
    TooLarge,
    LogFailed,
}
