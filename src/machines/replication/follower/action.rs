//! The inputs and actions of the machine that handles a leader's replication requests for one log of a follower.

use std::sync::Arc;

use felix_uring_protocol::ids::{Generation, NodeId};
use felix_uring_protocol::wire::internal::Payloads;

use super::position::Undroppable;
use crate::replication::types::{ReplicateAnswer, ReplicateBody};

/// A leader's replication request, with its sender and connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FollowerRequest {
    /// An id that the answer repeats.
    pub request: u64,
    /// The node id from the sender's `Hello`. If peers are authenticated, it matches the sender's certificate.
    pub sender: Arc<str>,
    /// The number of the connection that carried the request. A later connection has a higher number, and may come from
    /// a restarted or duplicate leader process.
    pub connection: u64,
    /// The generation the sender leads at.
    pub generation: Generation,
    pub body: ReplicateBody,
}

/// What the driver does for a follower's log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FollowerAction {
    /// Send the leader the answer to its request. Each request gets exactly one.
    Answer {
        request: u64,
        answer: ReplicateAnswer,
    },
    /// Start disk work and report its result with `on_disk_done`, at once if storage refuses it. The
    /// work of one log is pipelined, and becomes durable in the order in which it was started.
    Disk {
        /// The id of the work; ids ascend.
        ticket: u64,
        work: DiskWork,
    },
    /// Read stored records and pass them to `on_read`. Only durable records are requested.
    Read {
        /// The id of the read.
        ticket: u64,
        /// First offset wanted.
        from: u64,
        /// One past the last offset wanted; fewer may be returned.
        to: u64,
        /// The most bytes to return, except that the first record is returned whatever its size.
        max_bytes: usize,
    },
    /// Fetch the log's current offsets and generation history from storage, and pass them to `on_state`.
    ReportState,
    /// An event to log for the operator; it needs no other action.
    Note(FollowerNote),
}

/// A change to the log on disk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiskWork {
    /// Persist the accepted generation. If it does not exceed the stored one, nothing changes, and the work completes
    /// once all earlier work is durable.
    Accept { generation: Generation },
    /// Record in the log's generation history that `generation` starts at the log's tail.
    Begin {
        generation: Generation,
        /// The leader of that generation, or [`storage_uring::HistoryEntry::UNKNOWN_LEADER`] for an earlier one.
        leader: NodeId,
    },
    /// Append `payloads`, except the first `skip`, at `first_offset`. Fails unless that is the log's
    /// tail.
    Append {
        /// The generation of the leader that sent the records.
        generation: Generation,
        /// The offset of the first appended record.
        first_offset: u64,
        payloads: Payloads,
        /// How many leading records of the batch the log already holds.
        skip: usize,
    },
    /// Truncate the log to `tail`.
    Truncate {
        /// The generation of the leader whose records differ from the stored ones.
        generation: Generation,
        /// The new tail.
        tail: u64,
        /// Always false: a rebuild uses [`DiskWork::Place`].
        is_rebuild: bool,
    },
    /// Trim the records below `base`, which is at most the tail.
    RaiseBase {
        /// The generation of the leader that requested the trim.
        generation: Generation,
        /// The new base.
        base: u64,
    },
    /// Drop every record and the generation history, and restart the log at `base`. The accepted generation stays.
    Place {
        /// The generation of the leader that requested the bootstrap or rebuild.
        generation: Generation,
        /// The new base and tail.
        base: u64,
    },
}

/// Why disk work was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DiskError {
    /// The storage's queue of pending writes is full; nothing was written.
    Overloaded,
    /// The disk is full; no part of the work remains in the log.
    Full,
    /// A record is larger than this broker's storage can hold.
    TooLarge,
    /// The write's offset or generation no longer fits the log, as with an append that is not at the tail; nothing was
    /// written.
    Moved,
    /// Recovery found the log damaged.
    Damaged,
    /// A write or a sync failed: the log is unusable until the process restarts.
    Failed,
}

/// Why stored records were not read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StoredReadError {
    /// The records have been trimmed meanwhile.
    Trimmed,
    /// The disk read failed, or the stored data is damaged.
    Failed,
}

/// An event in a follower's replication, to be logged for the operator or traced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FollowerNote {
    /// The follower accepted this generation, and now refuses leaders of lower ones.
    Accepted { generation: Generation },
    /// Records from a former leader were truncated, because they differ from the current leader's.
    Truncated {
        /// The generation of the leader whose records differed from the stored ones.
        generation: Generation,
        /// The new tail.
        tail: u64,
        /// How many records were removed.
        records: u64,
    },
    /// A stored record differs from the leader's, and the follower is not allowed to truncate it.
    Conflict {
        /// The generation of the leader that sent the differing record.
        generation: Generation,
        /// The first offset that differs.
        at: u64,
        /// Why the follower may not truncate the stored record.
        why: Undroppable,
    },
    /// An empty log was started at the leader's base.
    Bootstrapped { base: u64 },
    /// The follower discarded its log at the leader's request, so that the leader can fill it again.
    Rebuilt {
        /// The base of the new, empty log.
        base: u64,
        /// How many records were removed.
        records: u64,
    },
    /// The log is about to be trimmed to the leader's new base.
    Shortened {
        /// The new base.
        base: u64,
        /// How many records are removed.
        records: u64,
    },
    /// A sync failed: nothing more is stored until the process restarts.
    Poisoned,
}
