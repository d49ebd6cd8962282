//! The inputs that the simulator delivers to a core, and the types that they carry.

use std::sync::Arc;

use felix_uring_machines::cache::{CacheFailure, CacheRequest};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::group::GroupOp;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateAnswer;
use felix_uring_machines::replication::follower::FollowerRequest;
use felix_uring_machines::replication::leader::{AskId, FollowerIdx, ReportId};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::{Payloads, ReplicaLog};

use crate::consumers::GroupAt;
use crate::disk::{GroupEnd, LogKey};
use crate::network::{Arrival, ConnId, Side};
use crate::workload::Request;

/// An input to a simulated core, such as a timer, a message or a completed disk operation.
#[derive(Debug)]
pub enum CoreInput {
    /// A turn of the core's event loop is due.
    Wake,
    Arrival {
        conn: ConnId,
        side: Side,
        arrival: Arrival,
    },
    /// A request from a client that is connected to this core.
    Request(Arc<Request>),
    /// The write of the commit group in flight has ended.
    GroupEnds(GroupEnd),
    Lane {
        from: usize,
        message: LaneMsg,
    },
    /// The broker has read the catalog file of this *version*: the simulator numbers a run's catalogs in order.
    View(usize),
    /// The same as [`Self::DiskRead`].
    ReplicaRead {
        key: LogKey,
        ticket: u64,
        from: u64,
        to: u64,
    },
    /// Handled like [`Self::DiskRead`]; the fields are ignored.
    ShipRead {
        shard: usize,
        generation: u64,
        follower: FollowerIdx,
        log: ReplicaLog,
        id: AskId,
        from: u64,
        most: u64,
    },
    /// A request from a member of a consumer group.
    Group {
        at: GroupAt,
        ticket: u64,
        op: GroupOp,
    },
    /// Handled like [`Self::DiskRead`]; the fields are ignored.
    GroupRead {
        of: GroupLife,
        from: u64,
        most: u64,
    },
    /// Handled like [`Self::DiskRead`]; the fields are ignored.
    CompactionRead {
        key: LogKey,
        generation: Generation,
        from: u64,
        most: u64,
    },
    /// The catalog's answer to a leader's report. The simulated core ignores this input.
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
    /// One of the pending disk reads has completed.
    DiskRead,
    Member(MemberMsg),
}

/// A message to a core from the part of the broker that watches etcd. If it carries a catalog, the first field is that
/// catalog's version.
pub struct MemberMsg(
    pub(crate) Option<usize>,
    pub(crate) felix_uring_engine::event_loop::Control,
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
    /// A message that one core's event loop has sent to another's.
    Message(felix_uring_engine::event_loop::LaneMsg),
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

/// One in-memory instance of a consumer group. `life` counts the times that this process has loaded the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct GroupLife {
    pub at: GroupAt,
    pub life: u64,
}

/// A request for a shard's leader.
#[derive(Debug, Clone)]
pub enum Work {
    Publish(Payloads),
    Cache(CacheRequest),
}

/// Why a leader did not carry out a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServeRefusal {
    /// The write or its sync failed, so the records may or may not be on the disk.
    StorageFailed,
    /// The log's storage had already failed; nothing was written.
    LogFailed,
    /// The shard's leader changed after the request was accepted and before it was appended.
    Moved,
    /// A cache's index is being loaded, or the shard is not open for writes.
    Opening,
    /// The records were written but are not known to be committed, so a failover may lose them.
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

    /// Whether it is certain that nothing was written.
    #[deprecated(since = "0.2.0", note = "the simulator does not call it")]
    pub fn is_certain(self) -> bool {
        !matches!(self, Self::StorageFailed | Self::Unknown)
    }
}
