//! What cores, and the control threads, say to each other.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::Catalog;
use felix_uring_catalog::auth::Grant;
use felix_uring_catalog::etcd::notice::ProposalId;
use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::watch::{Held, WatchFilter};
use felix_uring_machines::cache::{CacheLog, CacheReply, CacheRequest};
use felix_uring_machines::group::members::Caller;
use felix_uring_machines::group::{GroupOp, GroupRefusal, GroupReply};
use felix_uring_machines::outcome::Appended;
use felix_uring_machines::replication::{ReplicaLogKey, ReplicateAnswer, ReplicateBody};
use felix_uring_machines::stream::{Produced, Sequenced, StateAt};
use felix_uring_protocol::ids::{Generation, NodeId, ShardId};
use felix_uring_protocol::wire::client::group_status::GroupStatusView;
use felix_uring_protocol::wire::client::messages::{
    InspectedSubscription, ListedGroup, ShardInspection, SubscriptionCursor, SubscriptionFilter,
};
use felix_uring_protocol::wire::internal::{
    BackupAnswer, BackupRequest, BatchAnswer, BatchInFrame, FetchAnswer, FetchRequest, Payloads,
    RecordRole, ReplicaLog,
};
use storage_uring::ReadBatch;

use super::Failure;
use super::event_chunk::EventChunk;
use super::publishers::Publishers;
use super::run_tickets::{Run, RunReply};
use crate::transport::{EndpointId, StrayDatagram};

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
    /// Another broker waits for the answer, with a shorter timeout than a client's.
    pub(crate) is_forwarded: bool,
    /// When it first had to wait on the shard's core.
    pub(crate) waits_since: Option<MonoTime>,
}

impl Request {
    pub(crate) fn new(shard: Arc<ShardId>, generation: Generation, work: Work) -> Self {
        Self {
            shard,
            generation,
            work,
            is_forwarded: false,
            waits_since: None,
        }
    }
}

/// A client's request to a consumer group.
#[derive(Debug, Clone)]
pub struct GroupWork {
    pub task: GroupOp,
    pub caller: Arc<Caller>,
}

pub enum Work {
    Append(Payloads, Publishers),
    /// Appends to any shards of the core. It gets one reply or more, each a [`Response::Run`].
    Run(Run),
    Stream(StreamOp, Arc<Grant>),
    Read(ReadRequest),
    Watch(WatchRead),
    Inspect(Inspection),
    /// With the bytes of a value that its answer has room for.
    Cache(CacheRequest, usize),
    Group {
        group: Arc<str>,
        op: GroupWork,
        /// Bytes that its answer has room for.
        room: usize,
    },
    /// The shard's consumer groups whose names sort after this one.
    ListGroups(String),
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
    /// The batches of a leader's frame that are for one core. The request names the first one's shard.
    ReplicateAll(Box<SharedBatches>),
    /// A peer says that the stream or cache was removed, up to the request's generation.
    Fence,
    /// A read for a backup, or a write of a restore.
    Backup(Box<BackupRequest>),
    /// A read of this broker's replica, whatever its role.
    Fetch(Box<FetchRequest>),
    /// Nobody waits for the read or poll with this request id any more. Has no reply.
    Cancel,
}

impl Work {
    /// Whether it is a client's write to a stream or cache.
    pub(crate) fn is_client_write(&self) -> bool {
        match self {
            Self::Append(..) | Self::Run(_) => true,
            Self::Stream(op, _) => !matches!(op, StreamOp::State { .. }),
            Self::Cache(request, _) => request.forward_op().is_write(),
            _ => false,
        }
    }

    /// Whether it appends records that the groups of a stream are given.
    pub(crate) fn adds_events(&self) -> bool {
        matches!(
            self,
            Self::Append(..) | Self::Stream(StreamOp::Produce(_) | StreamOp::Append { .. }, _)
        )
    }

    pub(crate) fn is_sequenced(&self) -> bool {
        matches!(self, Self::Stream(StreamOp::Produce(_), _))
    }

    /// Whether its caller waits only for a limited time, and repeats it after a refusal.
    pub(crate) fn has_timeout(&self) -> bool {
        matches!(
            self,
            Self::Append(..)
                | Self::Run(_)
                | Self::Stream(..)
                | Self::Cache(..)
                | Self::Group { .. }
        )
    }

    /// Bytes of a client that it holds while it waits.
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Self::Append(payloads, _) => payloads.as_wire().len(),
            Self::Run(run) => run.held_bytes(),
            Self::Stream(op, _) => op.held_bytes(),
            Self::Cache(op, _) | Self::GroupWrite(_, op) => op.held_bytes(),
            Self::Read(_)
            | Self::Watch(_)
            | Self::Inspect(_)
            | Self::Group { .. }
            | Self::ListGroups(_)
            | Self::Replicate { .. }
            | Self::ReplicateAll(_)
            | Self::Fence
            | Self::Backup(_)
            | Self::Fetch(_)
            | Self::Cancel => 0,
        }
    }
}

/// Batches that stay in the frame in which they came.
pub struct SharedBatches {
    pub body: Bytes,
    /// As in [`Work::Replicate`].
    pub sender: Arc<str>,
    pub connection: u64,
    pub batches: Vec<(ReplicaLogKey, BatchInFrame)>,
}

/// What depends on the records that a stream's log holds.
pub enum StreamOp {
    Produce(Sequenced),
    /// Plain records or one commit; with `expected` only if that is the log's next offset.
    Append {
        payloads: Payloads,
        role: RecordRole,
        expected: Option<u64>,
    },
    State {
        key: Arc<str>,
    },
    Trim(Box<TrimOp>),
}

/// A head trim; with `expected` only if that is the log's next offset.
pub struct TrimOp {
    pub before: u64,
    pub expected: Option<u64>,
    pub note: Bytes,
}

pub enum TrimReply {
    /// With the offset of the trim record, if one was needed.
    Done {
        offset: Option<u64>,
        oldest: u64,
    },
    PastTail,
}

impl StreamOp {
    pub(crate) fn held_bytes(&self) -> usize {
        match self {
            Self::Produce(it) => it.batches.iter().map(|it| it.as_wire().len()).sum(),
            Self::Append { payloads, .. } => payloads.as_wire().len(),
            Self::State { key } => key.len(),
            Self::Trim(it) => it.note.len(),
        }
    }
}

pub enum StreamReply {
    Produced {
        /// For each batch, or with `refusal` for those before the first new one.
        outcomes: Vec<Produced>,
        /// Why the remaining batches were not stored.
        refusal: Option<Failure>,
    },
    Appended {
        offset: u64,
    },
    Mismatch {
        tail: u64,
    },
    State(StateAt),
    Trim(TrimReply),
}

impl StreamReply {
    /// Whether it says that something is stored.
    pub(crate) fn is_write(&self) -> bool {
        matches!(
            self,
            Self::Produced { .. } | Self::Appended { .. } | Self::Trim(TrimReply::Done { .. })
        )
    }
}

/// A read of a cache's watcher, answered with a [`Read::Events`].
pub enum WatchRead {
    /// As soon as one of them passes the filter. The chunk may have none, and then only moves the watcher on.
    Changes {
        filter: WatchFilter,
        from: u64,
        max_bytes: usize,
    },
    /// The current values from this one on. The chunk's offsets are places in the snapshot.
    Values { snapshot: Arc<[Held]>, at: usize },
}

/// An answer to an operator, which cores fill in and hand back.
pub enum Inspection {
    Shard(Box<ShardInspection>),
    Subscriptions(Box<Listing>),
    Group(Box<GroupStatusView>),
}

/// Goes round all cores twice: for their subscribers, then for the ends of their logs.
pub struct Listing {
    pub filter: SubscriptionFilter,
    pub after: Option<SubscriptionCursor>,
    pub limit: usize,
    /// In order; one more than the limit, if there are as many.
    pub rows: Vec<(Arc<ShardId>, InspectedSubscription)>,
    pub visits: usize,
}

impl Listing {
    pub(crate) fn is_collecting(&self, cores: u16) -> bool {
        self.visits < cores.into()
    }

    pub(crate) fn is_complete(&self, cores: u16) -> bool {
        self.visits >= 2 * usize::from(cores)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadRequest {
    /// Answered at once with [`Read::Bounds`].
    Bounds,
    /// The same for a subscriber that starts at the end, which a deposed leader must not answer.
    Latest,
    /// A [`Read::Events`], as soon as there is a record.
    Records { from: u64, max_bytes: usize },
    /// The same as a [`Read::Batch`]. `max_records` limits only a read from memory.
    Batch {
        from: u64,
        max_bytes: usize,
        max_records: u32,
    },
    /// The same without waiting: [`Read::Bounds`] if there is no record.
    Range { from: u64, max_bytes: usize },
    /// The same for the one record that holds a value of the state, which a head trim does not hide.
    Value { at: u64 },
}

pub(crate) type Reply = Result<Response, Failure>;

pub enum Response {
    Appended(Appended),
    Run(RunReply),
    Read(Read),
    Cache(CacheReply),
    Group(Result<GroupReply, GroupRefusal>),
    /// With the name after which more follow.
    Groups(Vec<ListedGroup>, Option<String>),
    Replicated(ReplicateAnswer),
    /// In the order of the request's batches.
    ReplicatedAll(Vec<BatchAnswer>),
    Stream(StreamReply),
    Inspected(Inspection),
    Backup(BackupAnswer),
    Fetched(Box<FetchAnswer>),
}

#[derive(Debug)]
pub enum Read {
    Bounds {
        base: u64,
        /// One past the last record readers may see.
        readable_end: u64,
        durable_tail: u64,
        /// Of the head trim that has put `base` where it is.
        note: Option<Bytes>,
        /// The records below `base` are older than this time.
        complete_from_us: u64,
    },
    /// Records shared by the subscribers at the same offset.
    Events {
        chunk: Arc<EventChunk>,
        readable_end: u64,
    },
    /// As stored: a commit is not reduced to its event yet.
    Batch(ReadBatch),
    /// The offset lies below the start of the log.
    Trimmed { base: u64, note: Option<Bytes> },
}

/// Control thread to core.
pub enum Control {
    /// A new catalog was taken over.
    Catalog(Arc<Catalog>),
    /// A leader's proposal is stored in etcd.
    Stored(ProposalId),
    /// All addresses of a peer's name, in the order they are tried.
    Resolved {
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
