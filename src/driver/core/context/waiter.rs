//! Who waits for the reply to a request: the entries of the ticket table.

use std::sync::Arc;
use std::time::Instant;

use crate::driver::quic::{ConnId, StreamId};
use crate::ids::{CorrelationId, ShardId};
use crate::proto::client_session::{OwedId, Requested};
use crate::proto::forward::ForwardOp;
use crate::proto::subscription::StartPosition;
use crate::wire::internal::Kind;

pub(crate) enum Waiter {
    Publish(ClientBatch),
    Cache(Box<ClientCache>),
    Group(ClientGroup),
    Subscription {
        token: u64,
    },
    Subscribe(ClientSubscribe),
    Peer(PeerRequest),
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
    /// A read may wait for ever, and is never refused as overload: its reader was admitted before.
    pub(super) fn is_read(&self) -> bool {
        matches!(
            self,
            Self::Subscribe(_) | Self::Subscription { .. } | Self::GroupRead(..)
        )
    }
}

/// A consumer group: its shard and its name.
pub(crate) type GroupKey = (Arc<ShardId>, Arc<str>);

/// Which record of a group is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupWrite {
    Cursor,
    Entry { offset: u64, is_dead: bool },
}

/// Publishes of one client stream that are stored as one batch and are not settled yet.
pub(crate) struct ClientBatch {
    pub origin: (ConnId, StreamId),
    pub taken_at: Instant,
    /// Of all its publishes.
    pub bytes: usize,
    /// Apart, so that a lone publish allocates nothing.
    pub first: ClientPublish,
    pub rest: Vec<ClientPublish>,
}

impl ClientBatch {
    /// In the order of their records.
    pub fn publishes(&self) -> impl Iterator<Item = &ClientPublish> {
        std::iter::once(&self.first).chain(&self.rest)
    }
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
    pub tenant_id: String,
    pub namespace: String,
    pub cache: String,
    pub key: Arc<str>,
    pub request_id: Option<u64>,
    pub bytes: usize,
}

/// A group request taken from a client and not answered yet.
pub(crate) struct ClientGroup {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub request_id: u64,
    /// The core that owns the shard.
    pub core: u16,
    pub shard: Arc<ShardId>,
    pub reads_skipped: bool,
}

/// A subscribe request that waits for the bounds of its log.
pub(crate) struct ClientSubscribe {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub core: u16,
    pub shard: Arc<ShardId>,
    pub start: StartPosition,
}

/// A forward or a replication request of another broker.
pub(crate) struct PeerRequest {
    pub origin: (ConnId, StreamId),
    pub kind: Kind,
    pub correlation: CorrelationId,
    pub replication_bytes: usize,
    pub read_at: Instant,
}
