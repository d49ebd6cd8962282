//! Who waits for the reply to a request: the entries of the ticket table.

use std::sync::Arc;
use std::time::Instant;

use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::Operation;
use felix_uring_machines::cache::watch::WatchFilter;
use felix_uring_machines::client_session::{OwedId, Requested};
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::shares::Tenant;
use felix_uring_machines::stream::{StateAt, TimeSearch};
use felix_uring_machines::subscription::StartPosition;
use felix_uring_protocol::ids::{CorrelationId, Generation, Offset, ShardId};
use felix_uring_protocol::wire::client::Features;
use felix_uring_protocol::wire::client::messages::StreamRecord;
use felix_uring_protocol::wire::internal::Kind;

use super::{GroupWork, Room};
use crate::transport::{ConnId, StreamId};

pub(crate) enum Waiter {
    /// The batches of the run with this token.
    Run(u64),
    /// Of an idempotent producer.
    Produce(ClientBatch),
    Query(Box<ClientQuery>),
    Watch(Box<(ClientSubscribe, WatchFilter)>),
    Cache(Box<ClientCache>),
    Group(Box<ClientGroup>),
    Subscription {
        token: u64,
    },
    Subscribe(ClientSubscribe),
    Peer(PeerRequest),
    /// The batches at these indexes of a leader's frame.
    PeerBatches {
        frame: u64,
        indexes: Vec<usize>,
    },
    /// A forward that was redirected to this broker.
    Forward {
        token: u64,
    },
    /// With the serial number of the group's machine.
    GroupRead(GroupKey, u64),
    GroupWrite(GroupKey, GroupWrite),
    /// The compaction pass with this serial number, for one copied record.
    Compaction(u64),
}

impl Waiter {
    /// A read may wait forever, and is never refused as overload: its reader was admitted before.
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Subscribe(_) | Self::Subscription { .. } | Self::GroupRead(..)
        )
    }
}

/// A consumer group: its shard and its name.
pub(crate) type GroupKey = (Arc<ShardId>, Arc<str>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupWrite {
    Cursor,
    Entry { offset: u64, is_dead: bool },
}

/// Publishes of one client stream that are stored as one batch and are not settled yet.
pub(crate) struct ClientBatch {
    pub origin: (ConnId, StreamId),
    pub taken_at: MonoTime,
    /// Of all its publishes.
    pub bytes: usize,
    /// Apart, so that a lone publish allocates nothing.
    pub first: ClientPublish,
    pub rest: Vec<ClientPublish>,
}

impl ClientBatch {
    /// In the order of their records.
    pub(crate) fn publishes(&self) -> impl Iterator<Item = &ClientPublish> {
        std::iter::once(&self.first).chain(&self.rest)
    }

    /// The number of its publishes.
    pub(crate) fn count(&self) -> u64 {
        1 + self.rest.len() as u64
    }
}

pub(crate) struct StoredBatch {
    pub batch: ClientBatch,
    /// `None` if it has no record.
    pub first_offset: Option<Offset>,
    /// Of its shard, which the ack of a forwarded publish names.
    pub generation: Generation,
}

pub(crate) struct ClientPublish {
    pub owed: OwedId,
    /// The client wants an answer; without one a failure is counted only.
    pub is_acked: bool,
    pub records: u32,
}

/// A cache or counter request taken from a client and not answered yet.
pub(crate) struct ClientCache {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub op: ForwardOp,
    pub shard: Arc<ShardId>,
    pub key: Arc<str>,
    pub request_id: Option<u64>,
    pub bytes: usize,
    pub room: Room,
    /// Of a get or a delete, which is sent again if its answer needs more room.
    pub again: Option<Operation>,
}

/// A group request taken from a client and not answered yet.
pub(crate) struct ClientGroup {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub request_id: u64,
    /// The core that owns the shard.
    pub core: u16,
    pub shard: Arc<ShardId>,
    pub features: Features,
    pub room: Room,
    /// For sending it again if its answer needs more room.
    pub group: Arc<str>,
    pub op: GroupWork,
    pub taken_at: Instant,
}

/// A subscribe request that waits for the bounds of its log.
pub(crate) struct ClientSubscribe {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub core: u16,
    pub shard: Arc<ShardId>,
    pub start: StartPosition,
    /// The first offset that the client does not want.
    pub end: Option<Offset>,
    /// Batches that the client wants queued for it at most.
    pub capacity: Option<u32>,
    /// Whose share of `max-subscriptions` it counts against, and as how many.
    pub tenant: Tenant,
    pub weight: usize,
}

/// A request for a shard's leader, or of an operator, that is not answered yet.
pub(crate) struct ClientQuery {
    pub origin: (ConnId, StreamId),
    pub request_id: u64,
    /// The core that is asked.
    pub core: u16,
    pub shard: Arc<ShardId>,
    pub bytes: usize,
    pub room: Room,
    pub query: Query,
}

/// What it asks, and how far the answer is.
pub(crate) enum Query {
    Publish {
        records: usize,
    },
    Commit,
    Trim,
    Groups,
    /// Of the group with this name.
    GroupStatus(Arc<str>),
    LogStart,
    /// The key, and then where its value is.
    State(Arc<str>, Option<StateAt>),
    Read(Page),
    /// Microseconds since 1970, and the search once the log's bounds are known.
    Time(u64, Option<TimeSearch>),
    Inspect,
}

/// The records of a bounded read so far.
pub(crate) struct Page {
    pub records: Vec<StreamRecord>,
    pub next: u64,
    pub end: u64,
    pub max_records: usize,
    pub bytes_left: usize,
}

/// A forward or a replication request of another broker.
pub(crate) struct PeerRequest {
    pub origin: (ConnId, StreamId),
    pub kind: Kind,
    pub correlation: CorrelationId,
    pub replication_bytes: usize,
    /// Whose forward it is.
    pub tenant: Tenant,
    pub read_at: MonoTime,
}
