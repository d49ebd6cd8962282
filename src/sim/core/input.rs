//! The inputs that the simulator delivers to a core, and the types that they carry.

use std::sync::Arc;

use felix_uring_engine::event_loop::{Control, CoreMessage};
use felix_uring_machines::cache::CacheRequest;
use felix_uring_machines::group::GroupOp;
use felix_uring_protocol::wire::internal::Payloads;

use crate::consumers::GroupAt;
use crate::disk::{GroupEnd, LogKey};
use crate::network::{Arrival, ConnId, Side};
use crate::workload::Request;

/// An input to a simulated core, such as a timer, a message or a completed disk operation.
#[derive(Debug)]
pub(crate) enum CoreInput {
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
    Lane(InFlight),
    /// The broker has read the catalog file of this *version*: the simulator numbers a run's catalogs in order.
    View(usize),
    /// A request from a member of a consumer group.
    Group {
        at: GroupAt,
        ticket: u64,
        op: GroupOp,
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
pub(crate) struct MemberMsg(pub(crate) Option<usize>, pub(crate) Control);

impl std::fmt::Debug for MemberMsg {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.0 {
            Some(version) => write!(f, "catalog {version}"),
            None => f.write_str("stored"),
        }
    }
}

/// A message in flight from another core.
pub(crate) struct InFlight {
    pub from: usize,
    pub message: CoreMessage,
}

impl std::fmt::Debug for InFlight {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "from core {}", self.from)
    }
}

/// One in-memory instance of a consumer group. `life` counts the times that this process has loaded the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct GroupLife {
    pub at: GroupAt,
    pub life: u64,
}

/// A request for a shard's leader.
#[derive(Debug, Clone)]
pub(crate) enum Work {
    Publish(Payloads),
    Cache(CacheRequest),
}
