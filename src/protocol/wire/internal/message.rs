//! The messages of all kinds. `docs/internals/peer-frames.md` gives the layouts of this broker's own.
//!
//! Fields stand in wire order. Where several kinds share a layout, one struct carries it and the
//! field that tells the kinds apart: `credential` chooses 1 or 22 and 11 or 23, `log` chooses
//! among the records and bootstrap kinds.

use bytes::Bytes;

use super::backup::{BackupAnswer, BackupRequest};
use super::codes::{AckMode, CacheOpKind, ErrorCode, ReplicaLog};
use super::error::EncodeError;
use super::fetch::{FetchAnswer, FetchRequest};
use super::kind::Kind;
use super::marked_records::MarkedRecords;
use super::multi_records::{BatchAnswer, LogBatch};
use super::payloads::Payloads;
use super::run::RunAnswer;
use super::shared_run::SharedRun;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Generation, Offset, ShardId};
use crate::wire::client::messages::CacheCondition;

/// The shard a request is about. Empty names decode; the layers above refuse them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct ShardRef {
    pub tenant: Text,
    pub namespace: Text,
    /// The stream's name, or the cache's on a cache message.
    pub stream: Text,
    pub shard: u32,
    /// The assignment generation the sender resolved, or leads at.
    pub generation: Generation,
}

impl ShardRef {
    /// The shard as requests name it. Fails if a name does not fit the wire.
    #[doc(hidden)]
    pub fn of(shard: &ShardId, generation: Generation) -> Result<Self, EncodeError> {
        Ok(Self {
            tenant: Text::new(shard.tenant.as_str())?,
            namespace: Text::new(shard.namespace.as_str())?,
            stream: Text::new(shard.name.as_str())?,
            shard: shard.shard,
            generation,
        })
    }

    /// A copy that does not keep the frame alive.
    pub fn detached(&self) -> Self {
        Self {
            tenant: self.tenant.detached(),
            namespace: self.namespace.detached(),
            stream: self.stream.detached(),
            shard: self.shard,
            generation: self.generation,
        }
    }
}

/// Kinds 1 and 22: records for a shard another broker owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardPublish {
    pub correlation: CorrelationId,
    pub shard: ShardRef,
    pub ack: AckMode,
    pub payloads: Payloads,
    /// With one it is kind 22, without one kind 1.
    pub credential: Option<Credential>,
}

/// Kinds 3 and 13: a publish or a cache operation was not done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    pub correlation: CorrelationId,
    pub code: ErrorCode,
    /// For people; never parsed.
    pub detail: Text,
}

/// Kind 4: another broker owns the shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotLeader {
    pub correlation: CorrelationId,
    pub node_id: Text,
    /// Where the owner takes internal connections, passed on unparsed.
    pub advertise_addr: Text,
    /// The generation the responder holds current.
    pub generation: Generation,
}

/// Kinds 5 and 6: the sender's name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Hello {
    pub correlation: CorrelationId,
    pub node_id: Text,
}

/// Kinds 7, 14, 16, 18 and 20: a leader's committed records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Records {
    pub correlation: CorrelationId,
    /// Chooses the kind; not a field on the wire.
    pub log: ReplicaLog,
    pub shard: ShardRef,
    /// Each further payload is one higher; the sum may overflow and is the follower's to check.
    pub first_offset: Offset,
    /// As it travelled; compare with [`Payloads::batch_checksum`].
    pub checksum: u64,
    pub payloads: Payloads,
}

/// Kinds 10, 15, 17, 19 and 21: where the leader's log starts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bootstrap {
    pub correlation: CorrelationId,
    /// Chooses the kind; not a field on the wire.
    pub log: ReplicaLog,
    pub shard: ShardRef,
    pub base_offset: Offset,
}

/// Kind 24: discard a log and start a new copy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rebuild {
    pub correlation: CorrelationId,
    pub shard: ShardRef,
    pub log: ReplicaLog,
    pub base_offset: Offset,
}

/// Kind 9: a follower did not take a replication request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplicateRefusal {
    pub correlation: CorrelationId,
    pub code: ErrorCode,
    /// Binding for `LogGap`, otherwise a hint.
    pub expected_offset: Offset,
    pub detail: Text,
}

/// Kinds 11 and 23: a cache operation for a shard another broker owns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheOp {
    pub correlation: CorrelationId,
    pub shard: ShardRef,
    pub op: CacheOpKind,
    pub key: Text,
    /// Read for put only; 0 is no expiry.
    pub ttl_ms: u64,
    /// Put: the value. Counter add: the delta, 8 bytes. Otherwise empty.
    pub value: Bytes,
    /// With one it is kind 23, without one kind 11.
    pub credential: Option<Credential>,
}

/// Kind 12: a cache operation was done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CacheOk {
    pub correlation: CorrelationId,
    /// `None` is a miss, and the answer to every put; an empty value is a stored empty value.
    pub value: Option<Bytes>,
}

/// Kind 35: a conditional cache operation was judged.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConditionalOk {
    pub correlation: CorrelationId,
    pub applied: bool,
    pub version: Option<u64>,
    pub value: Option<Bytes>,
}

/// What a replica holds of one log, all of it synced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default)]
pub struct ReplicaStatus {
    /// First offset held.
    pub base: u64,
    /// One past the last record.
    pub tail: u64,
    /// The commit offset it knows; 0 when it knows none.
    pub commit: u64,
    /// The newest generation in its history: the log is a prefix of that leader's.
    pub generation: Option<Generation>,
    /// Where that generation starts in this replica; 0 without one.
    pub generation_start: u64,
}

/// A message of any kind.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Message {
    ForwardPublish(ForwardPublish),
    ForwardPublishOk {
        correlation: CorrelationId,
        first_offset: Offset,
        /// Inclusive. First 1 and last 0 mean that nothing has an offset here.
        last_offset: Offset,
    },
    ForwardPublishError(Refusal),
    NotLeader(NotLeader),
    Hello(Hello),
    HelloOk(Hello),
    Records(Records),
    Bootstrap(Bootstrap),
    Rebuild(Rebuild),
    ReplicateOk {
        correlation: CorrelationId,
        /// One past the follower's last durable record: the next offset to send.
        durable_offset: Offset,
    },
    ReplicateError(ReplicateRefusal),
    CacheOp(CacheOp),
    CacheOk(CacheOk),
    CacheError(Refusal),
    MarkedRecords(MarkedRecords),
    /// A cache operation that is answered with a version, and applied only if the condition holds.
    ConditionalOp(Box<CacheOp>, Option<CacheCondition>),
    ConditionalOk(ConditionalOk),
    /// Asks what a replica holds; `confirm` is set by a leader that is open.
    Status {
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
        confirm: bool,
    },
    StatusOk {
        correlation: CorrelationId,
        status: ReplicaStatus,
    },
    /// The leader has trimmed its log to this offset.
    Trim(Bootstrap),
    /// Asks for a broker's clocks and retention limits; `known` is the digest of the limits it last sent.
    Survey {
        correlation: CorrelationId,
        known: u64,
    },
    SurveyOk {
        correlation: CorrelationId,
        report: Bytes,
    },
    /// The shard's stream or cache was removed, with all generations up to this one.
    Fence {
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
    },
    /// Without a batch, it asks whether the peer reads this kind.
    MultiRecords(CorrelationId, Vec<LogBatch>),
    /// In the order of the batches.
    MultiRecordsOk(CorrelationId, Vec<BatchAnswer>),
    Backup(BackupRequest),
    BackupOk(CorrelationId, BackupAnswer),
    Fetch(FetchRequest),
    FetchOk(CorrelationId, FetchAnswer),
    RunAnswer(RunAnswer),
    SharedRun(SharedRun),
    /// That kind with nothing but a correlation id: asks whether the peer reads it.
    SharedRunProbe(CorrelationId),
    /// The consumer groups of the shards that the sender leads.
    GroupNames {
        correlation: CorrelationId,
        names: Bytes,
    },
    /// The id of the sender's data directory.
    Directory {
        correlation: CorrelationId,
        storage: u64,
        /// The directory takes the place of any other that the receiver remembers for the sender.
        is_accepted: bool,
    },
}

// Every request is moved as a `Message`, so a larger variant belongs in a box.
const _: () = assert!(size_of::<Message>() == size_of::<CacheOp>());

impl Message {
    /// The kind it travels as.
    pub fn kind(&self) -> Kind {
        match self {
            Self::ForwardPublish(m) if m.credential.is_some() => Kind::AuthorizedForwardPublish,
            Self::ForwardPublish(_) => Kind::ForwardPublish,
            Self::ForwardPublishOk { .. } => Kind::ForwardPublishOk,
            Self::ForwardPublishError(_) => Kind::ForwardPublishError,
            Self::NotLeader(_) => Kind::NotLeader,
            Self::Hello(_) => Kind::Hello,
            Self::HelloOk(_) => Kind::HelloOk,
            Self::Records(m) => Kind::records(m.log),
            Self::Bootstrap(m) => Kind::bootstrap(m.log),
            Self::Rebuild(_) => Kind::ReplicateRebuild,
            Self::ReplicateOk { .. } => Kind::ReplicateOk,
            Self::ReplicateError(_) => Kind::ReplicateError,
            Self::CacheOp(m) if m.credential.is_some() => Kind::AuthorizedForwardCacheOp,
            Self::CacheOp(_) => Kind::ForwardCacheOp,
            Self::CacheOk(_) => Kind::ForwardCacheOk,
            Self::CacheError(_) => Kind::ForwardCacheError,
            Self::MarkedRecords(m) => m.kind(),
            Self::ConditionalOp(..) => Kind::ConditionalOp,
            Self::ConditionalOk(_) => Kind::ConditionalOk,
            Self::Status { .. } => Kind::Status,
            Self::StatusOk { .. } => Kind::StatusOk,
            Self::Trim(_) => Kind::Trim,
            Self::Survey { .. } => Kind::Survey,
            Self::SurveyOk { .. } => Kind::SurveyOk,
            Self::Fence { .. } => Kind::Fence,
            Self::MultiRecords(..) => Kind::MultiRecords,
            Self::MultiRecordsOk(..) => Kind::MultiRecordsOk,
            Self::Backup(_) => Kind::Backup,
            Self::BackupOk(..) => Kind::BackupOk,
            Self::Fetch(_) => Kind::Fetch,
            Self::FetchOk(..) => Kind::FetchOk,
            Self::RunAnswer(_) => Kind::RunAnswer,
            Self::SharedRun(_) | Self::SharedRunProbe(_) => Kind::SharedRun,
            Self::GroupNames { .. } => Kind::GroupNames,
            Self::Directory { .. } => Kind::Directory,
        }
    }

    /// What matches an answer to its request.
    pub fn correlation(&self) -> CorrelationId {
        match self {
            Self::ForwardPublish(m) => m.correlation,
            Self::ForwardPublishOk { correlation, .. }
            | Self::ReplicateOk { correlation, .. }
            | Self::Status { correlation, .. }
            | Self::StatusOk { correlation, .. }
            | Self::Survey { correlation, .. }
            | Self::SurveyOk { correlation, .. }
            | Self::Fence { correlation, .. }
            | Self::GroupNames { correlation, .. }
            | Self::Directory { correlation, .. }
            | Self::MultiRecords(correlation, _)
            | Self::MultiRecordsOk(correlation, _)
            | Self::BackupOk(correlation, _)
            | Self::FetchOk(correlation, _)
            | Self::SharedRunProbe(correlation) => *correlation,
            Self::ForwardPublishError(m) | Self::CacheError(m) => m.correlation,
            Self::NotLeader(m) => m.correlation,
            Self::Hello(m) | Self::HelloOk(m) => m.correlation,
            Self::Records(m) => m.correlation,
            Self::Bootstrap(m) | Self::Trim(m) => m.correlation,
            Self::Rebuild(m) => m.correlation,
            Self::ReplicateError(m) => m.correlation,
            Self::CacheOp(m) => m.correlation,
            Self::CacheOk(m) => m.correlation,
            Self::MarkedRecords(m) => m.records.correlation,
            Self::ConditionalOp(m, _) => m.correlation,
            Self::ConditionalOk(m) => m.correlation,
            Self::Backup(m) => m.correlation,
            Self::Fetch(m) => m.correlation,
            Self::RunAnswer(m) => m.correlation,
            Self::SharedRun(m) => m.correlation,
        }
    }

    /// The code of a refusal of any shape.
    pub fn error_code(&self) -> Option<ErrorCode> {
        match self {
            Self::ForwardPublishError(m) | Self::CacheError(m) => Some(m.code),
            Self::ReplicateError(m) => Some(m.code),
            _ => None,
        }
    }
}
