//! What cores, and the control threads, say to each other.

use std::sync::Arc;

use storage_uring::ReadBatch;

use super::event_run::EventRun;
use crate::catalog::engine::notice::ProposalId;
use crate::catalog::Catalog;
use crate::driver::quic::{EndpointId, StrayDatagram};
use crate::ids::{Generation, NodeId, ShardId};
use crate::proto::cache::{CacheFailure, CacheLog, CacheReply, CacheRequest};
use crate::proto::group::{GroupOp, GroupRefusal, GroupReply};
use crate::proto::outcome::Appended;
use crate::proto::replication::{ReplicateAnswer, ReplicateBody};
use crate::wire::internal::{Payloads, ReplicaLog};

/// Core to core.
pub enum CoreMessage {
    /// A datagram whose connection lives on the receiving core.
    Stray {
        endpoint: EndpointId,
        datagram: StrayDatagram,
    },
    /// Work on a shard of the receiving core, under the sender's request id.
    Request { id: u64, request: Box<Request> },
    /// The reply to the receiving core's request.
    Reply { id: u64, reply: Reply },
}

/// Work for the core that owns a shard.
pub struct Request {
    pub shard: Arc<ShardId>,
    /// The generation it was admitted at. Reads and cancellations ignore it.
    pub generation: Generation,
    pub work: Work,
}

pub enum Work {
    Append(Payloads),
    Read(ReadRequest),
    Cache(CacheRequest),
    Group {
        group: Arc<str>,
        op: GroupOp,
    },
    /// A consumer group's write to one of its two logs.
    GroupWrite(CacheLog, CacheRequest),
    /// A leader's request to this broker's replica.
    Replicate {
        log: ReplicaLog,
        /// The name the leader greeted with.
        sender: Arc<str>,
        /// The connection it came on, numbered over all cores and the life of the process.
        connection: u64,
        body: ReplicateBody,
    },
    /// Nobody waits for the read or poll with this request id any more. Has no reply.
    Cancel,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRequest {
    /// Answered at once with [`Read::Bounds`].
    Bounds,
    /// The same for a subscriber that starts at the end, which a deposed leader must not answer.
    Latest,
    /// A [`Read::Run`], as soon as there is a record.
    Records { from: u64, max_bytes: usize },
    /// The same as a [`Read::Batch`].
    Batch { from: u64, max_bytes: usize },
}

pub type Reply = Result<Response, Failure>;

/// Why work of any kind was not done, or why its outcome is unknown. `to_client` and `to_peer` translate it.
pub type Failure = CacheFailure;

pub enum Response {
    Appended(Appended),
    Read(Read),
    Cache(CacheReply),
    Group(Result<GroupReply, GroupRefusal>),
    Replicated(ReplicateAnswer),
}

#[derive(Debug)]
pub enum Read {
    Bounds {
        base: u64,
        /// One past the last record readers may see.
        readable_end: u64,
        durable_tail: u64,
    },
    /// Records shared by the subscribers at the same offset.
    Run {
        run: Arc<EventRun>,
        readable_end: u64,
    },
    Batch(ReadBatch),
    /// The offset lies below the start of the log.
    Trimmed {
        base: u64,
    },
}

/// Control thread to core.
pub enum Control {
    /// A new catalog was taken over.
    Catalog(Arc<Catalog>),
    /// A leader's proposal is stored in etcd.
    Stored(ProposalId),
    /// A peer's name was resolved.
    Resolved {
        node: NodeId,
        addr: std::net::SocketAddr,
    },
    /// All addresses of a peer's name, in the order they are tried.
    ResolvedAll {
        node: NodeId,
        addrs: Vec<std::net::SocketAddr>,
    },
    /// The log takes no writes any more, for this reason.
    EndLog(String),
    /// Take no new work, finish what was taken, then stop.
    Drain,
    /// Stop now; what is unfinished is cut and counted.
    Cut,
}
