//! What the simulator hands to a core.

use std::sync::Arc;

use crate::ids::Generation;
use crate::proto::cache::{CacheFailure, CacheRequest};
use crate::proto::convert::PeerReply;
use crate::proto::group::GroupOp;
use crate::proto::outcome::PeerCode;
use crate::proto::replication::follower::FollowerRequest;
use crate::proto::replication::leader::{AskId, FollowerIdx, ReportId};
use crate::proto::replication::ReplicateAnswer;
use crate::sim::consumers::GroupAt;
use crate::sim::disk::{GroupEnd, LogKey};
use crate::sim::network::{Arrival, ConnId, Side};
use crate::sim::workload::Request;
use crate::wire::internal::{Payloads, ReplicaLog};

/// Something that happens to a core.
#[derive(Debug)]
pub enum CoreInput {
    /// A turn of its event loop is due.
    Wake,
    Arrival {
        conn: ConnId,
        side: Side,
        arrival: Arrival,
    },
    /// A client connected to this core asks for something.
    Request(Arc<Request>),
    /// The commit group in flight is over.
    GroupEnds(GroupEnd),
    Lane {
        from: usize,
        message: LaneMsg,
    },
    /// The process has read another catalog file.
    View(usize),
    /// The same as [`Self::DiskRead`].
    ReplicaRead {
        key: LogKey,
        ticket: u64,
        from: u64,
        to: u64,
    },
    /// The same as [`Self::DiskRead`].
    ShipRead {
        shard: usize,
        generation: u64,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: AskId,
        from: u64,
        most: u64,
    },
    /// A member of a consumer group asks for something.
    Group {
        at: GroupAt,
        ticket: u64,
        op: GroupOp,
    },
    /// The same as [`Self::DiskRead`].
    GroupRead {
        of: GroupLife,
        from: u64,
        most: u64,
    },
    /// The same as [`Self::DiskRead`].
    CompactionRead {
        key: LogKey,
        generation: Generation,
        from: u64,
        most: u64,
    },
    /// The engine has stored a leader's report, or the leader has to take it for not stored.
    ReportAnswered {
        shard: usize,
        generation: u64,
        id: ReportId,
        is_stored: bool,
    },
    /// Retention trims the oldest records of a log.
    Trim {
        key: LogKey,
        base: u64,
    },
    /// One of the reads that wait for the disk is done.
    DiskRead,
    Member(MemberMsg),
}

/// What a broker's member tells a core; a catalog comes with its version.
pub struct MemberMsg(
    pub(crate) Option<usize>,
    pub(crate) crate::driver::core::Control,
);

impl std::fmt::Debug for MemberMsg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(version) => write!(f, "catalog {version}"),
            None => f.write_str("stored"),
        }
    }
}

/// A message in flight from one core to another.
pub enum LaneMsg {
    /// What the broker's event loop has sent.
    Message(crate::driver::core::LaneMsg),
    #[deprecated(since = "0.2.0", note = "cores send `Message`")]
    Serve {
        ticket: u64,
        shard: usize,
        generation: Generation,
        work: Work,
    },
    #[deprecated(since = "0.2.0", note = "cores send `Message`")]
    Done {
        ticket: u64,
        result: Result<PeerReply, ServeRefusal>,
    },
    #[deprecated(since = "0.2.0", note = "cores send `Message`")]
    Replicate {
        ticket: u64,
        key: LogKey,
        request: FollowerRequest,
    },
    #[deprecated(since = "0.2.0", note = "cores send `Message`")]
    Replicated {
        ticket: u64,
        answer: ReplicateAnswer,
    },
}

impl std::fmt::Debug for LaneMsg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("..")
    }
}

/// A consumer group in memory, and how often its process has loaded it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupLife {
    pub at: GroupAt,
    pub life: u64,
}

/// What an owner is asked to do.
#[derive(Debug, Clone)]
pub enum Work {
    Publish(Payloads),
    Cache(CacheRequest),
}

/// Why it was not done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeRefusal {
    /// The write or its sync failed: nobody knows.
    StorageFailed,
    /// The log failed before; nothing was written.
    LogFailed,
    /// Ownership changed between admission and append.
    Moved,
    /// A state is being rebuilt, or the shard is not open for writes.
    Opening,
    /// Written, and nobody knows whether it will stay.
    Unknown,
    Overloaded,
    DiskFull,
    Cache(CacheFailure),
    Peer(PeerCode),
}

impl ServeRefusal {
    pub fn peer_code(self) -> PeerCode {
        match self {
            Self::StorageFailed | Self::LogFailed | Self::Unknown => PeerCode::StorageFailed,
            Self::Moved | Self::Opening => PeerCode::Unavailable,
            Self::Overloaded | Self::DiskFull => PeerCode::Overload,
            Self::Cache(failure) => failure.to_peer().0,
            Self::Peer(code) => code,
        }
    }

    /// Whether nothing was written for sure.
    pub fn is_certain(self) -> bool {
        !matches!(self, Self::StorageFailed | Self::Unknown)
    }
}
