//! The types that leaders and followers share: keys, assignments, log states, requests and answers.

use std::fmt;
use std::sync::Arc;

use felix_uring_catalog::Consistency;
use felix_uring_protocol::ids::{Generation, NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::internal::{Marks, Payloads};

use crate::outcome::PeerCode;

use super::history::History;

pub use felix_uring_protocol::wire::internal::{ReplicaLog, ReplicaStatus};

/// As the `expected_offset` of a `FencedEpoch` refusal, this value tells the leader that it was fenced by another
/// process with its node id, rather than by a newer generation.
pub(crate) const DUPLICATE_LEADER: u64 = u64::MAX;

/// One log of one shard: the key of every map of replicated logs. `ShardId` includes the shard's kind, because a stream
/// and a cache may have the same tenant, namespace and name.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct ReplicaLogKey {
    pub shard: Arc<ShardId>,
    /// Which log of the shard; always one that this kind of shard has.
    pub log: ReplicaLog,
}

impl fmt::Display for ReplicaLogKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.shard.fmt(f)?;
        write!(f, "/{}", log_word(self.log))
    }
}

/// The kind of shard a log belongs to.
pub const fn kind_of(log: ReplicaLog) -> ShardKind {
    match log {
        ReplicaLog::Stream | ReplicaLog::GroupCursors | ReplicaLog::GroupDeadLetters => {
            ShardKind::Stream
        }
        ReplicaLog::Cache | ReplicaLog::Counters => ShardKind::Cache,
    }
}

/// The logs of a shard in shipping order. The main log is first, because clients wait for it. Dead letters precede
/// group positions, so that no replica has a consumer group's position without the dead letters below it.
pub const fn logs_of(kind: ShardKind) -> &'static [ReplicaLog] {
    match kind {
        ShardKind::Stream => &[
            ReplicaLog::Stream,
            ReplicaLog::GroupDeadLetters,
            ReplicaLog::GroupCursors,
        ],
        ShardKind::Cache => &[ReplicaLog::Cache, ReplicaLog::Counters],
    }
}

/// Whether this is a shard's main log, as opposed to a companion log.
pub const fn is_main(log: ReplicaLog) -> bool {
    matches!(log, ReplicaLog::Stream | ReplicaLog::Cache)
}

/// Whether the log is compacted: its live values are appended again, and the older records then trimmed. Only the
/// leader compacts, and followers adopt its base. In a stream's main log, a follower instead trims by the retention
/// limits, and no further than its leader.
pub(crate) const fn is_a_state(log: ReplicaLog) -> bool {
    match log {
        ReplicaLog::Cache
        | ReplicaLog::Counters
        | ReplicaLog::GroupCursors
        | ReplicaLog::GroupDeadLetters => true,
        ReplicaLog::Stream => false,
    }
}

/// Short name for messages, metrics and `/status`.
pub const fn log_word(log: ReplicaLog) -> &'static str {
    match log {
        ReplicaLog::Stream => "stream",
        ReplicaLog::Cache => "cache",
        ReplicaLog::GroupCursors => "group_cursors",
        ReplicaLog::GroupDeadLetters => "group_dead_letters",
        ReplicaLog::Counters => "counters",
    }
}

/// A shard's assignment as a broker has read it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicaView {
    /// The generation of the assignment.
    pub generation: Generation,
    /// The shard's leader in this generation.
    pub leader: NodeId,
    /// Every node that holds the shard, the leader included.
    pub replicas: Arc<[NodeId]>,
    /// When a write to the shard is acknowledged.
    pub consistency: Consistency,
}

impl ReplicaView {
    /// Whether `node` holds the shard without leading it.
    pub fn is_follower(&self, node: &NodeId) -> bool {
        *node != self.leader && self.replicas.contains(node)
    }
}

/// A log's offsets and persistent replication state, as storage reports them.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LogState {
    /// First offset held.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// One past the last record on stable storage.
    pub durable_tail: u64,
    /// The highest generation at which this broker accepted a leader, or led itself; never falls.
    pub accepted: Generation,
    /// One past the last record known to be held by a majority; 0 when unknown.
    pub commit: u64,
    /// The generation history: which leader wrote which part of the log.
    pub history: History,
}

impl LogState {
    /// A follower's answer to a status request. Send it only once the whole log is synced.
    pub(crate) fn status(&self) -> ReplicaStatus {
        let newest = self.history.last();
        ReplicaStatus {
            base: self.base,
            tail: self.tail,
            commit: self.commit,
            generation: newest.map(|entry| entry.generation),
            generation_start: newest.map_or(0, |entry| entry.start),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicateBody {
    /// Store these records, the first at `first_offset`. An empty batch is a probe.
    Records {
        /// Where the batch starts in the leader's log.
        first_offset: u64,
        /// The batch checksum as sent; not verified yet.
        checksum: u64,
        /// The records in order.
        payloads: Payloads,
    },
    /// Make an empty log start at the leader's base. A log that holds records is left unchanged.
    Bootstrap {
        /// First offset the leader holds.
        base_offset: u64,
    },
    /// Discard the log and start an empty one.
    Rebuild {
        /// The base of the new log.
        base_offset: u64,
    },
    /// [`Self::Records`] with the leader's commit offset.
    Committed {
        /// Where the batch starts in the leader's log.
        first_offset: u64,
        /// The leader's checksum of `payloads`, which the follower must verify.
        checksum: u64,
        /// The records in order.
        payloads: Payloads,
        /// One past the last record that a majority holds.
        commit: u64,
    },
    /// Report the log's offsets and newest generation.
    Status {
        /// Tells the follower to refuse this generation's requests on connections older than this one. If the
        /// follower's whole log is known to equal the leader's, it also adds this generation to the log's generation
        /// history.
        confirm: bool,
    },
    /// Trim the log to where the leader's starts.
    Trim {
        /// First offset the leader holds.
        base_offset: u64,
    },
}

impl ReplicateBody {
    /// First offset, checksum and records of a batch.
    pub fn batch(&self) -> Option<(u64, u64, &Payloads)> {
        match self {
            Self::Records {
                first_offset,
                checksum,
                payloads,
            }
            | Self::Committed {
                first_offset,
                checksum,
                payloads,
                ..
            } => Some((*first_offset, *checksum, payloads)),
            Self::Bootstrap { .. }
            | Self::Rebuild { .. }
            | Self::Status { .. }
            | Self::Trim { .. } => None,
        }
    }

    /// The encoded size of a batch's records and metadata, in bytes.
    pub fn wire_bytes(&self) -> usize {
        self.batch().map_or(0, |(.., it)| {
            it.as_wire().len()
                + it.marks().map_or(0, Marks::wire_bytes)
                + size_of_val(it.generations())
        })
    }

    pub fn fails_checksum(&self) -> bool {
        self.batch()
            .is_some_and(|(_, checksum, payloads)| checksum != payloads.batch_checksum())
    }

    pub(crate) fn commit(&self) -> Option<u64> {
        let Self::Committed { commit, .. } = self else {
            return None;
        };
        Some(*commit)
    }

    /// Attaches the commit offset to a batch; returns any other request unchanged.
    pub(crate) fn with_commit(self, commit: Option<u64>) -> Self {
        match (self, commit) {
            (
                Self::Records {
                    first_offset,
                    checksum,
                    payloads,
                },
                Some(commit),
            ) => Self::Committed {
                first_offset,
                checksum,
                payloads,
                commit,
            },
            (body, _) => body,
        }
    }

    /// A batch of records, with its checksum computed.
    pub fn records(first_offset: u64, payloads: Payloads) -> Self {
        Self::Records {
            first_offset,
            checksum: payloads.batch_checksum(),
            payloads,
        }
    }
}

/// What a follower answers; exactly one for each request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReplicateAnswer {
    /// The log below `durable_offset` is on the follower's stable storage and equals the leader's.
    Ok {
        /// One past the last record that is durable and equals the leader's: the next offset to send.
        durable_offset: u64,
    },
    Refused {
        /// The reason, which decides what the leader does next.
        code: PeerCode,
        /// With [`PeerCode::LogGap`], the offset to send from. With `FencedEpoch`, it may be `DUPLICATE_LEADER`.
        expected_offset: u64,
        /// A human-readable explanation.
        detail: &'static str,
    },
    /// The answer to a status request.
    Status(ReplicaStatus),
}

impl ReplicateAnswer {
    /// A refusal for a code that needs no `expected_offset`.
    pub const fn refused(code: PeerCode, detail: &'static str) -> Self {
        Self::Refused {
            code,
            expected_offset: 0,
            detail,
        }
    }

    /// The code of a refusal.
    pub const fn code(&self) -> Option<PeerCode> {
        match self {
            Self::Ok { .. } | Self::Status(_) => None,
            Self::Refused { code, .. } => Some(*code),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shard_has_the_logs_of_its_kind_and_no_other() {
        for kind in [ShardKind::Stream, ShardKind::Cache] {
            for log in ReplicaLog::ALL {
                assert_eq!(
                    kind_of(*log) == kind,
                    logs_of(kind).contains(log),
                    "{kind:?} {log:?}"
                );
            }
            assert!(is_main(logs_of(kind)[0]));
            assert!(logs_of(kind)[1..].iter().all(|log| !is_main(*log)));
        }
    }

    #[test]
    fn the_followers_are_the_replicas_that_do_not_lead() {
        let node = |n: usize| NodeId::new(&format!("n{n}")).unwrap();
        for replicas in 1..=3 {
            let view = ReplicaView {
                generation: Generation(1),
                leader: node(0),
                replicas: (0..replicas).map(node).collect(),
                consistency: Consistency::Quorum,
            };
            assert!(!view.is_follower(&node(0)));
            assert_eq!(view.is_follower(&node(1)), replicas > 1);
            assert!(!view.is_follower(&node(9)));
        }
    }
}
