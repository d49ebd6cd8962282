//! Why some work was not done or has an unknown outcome, and the error that a client or peer gets for it.

use std::sync::Arc;

use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass};

use crate::client_code::{AppendFailure, invalid, of_append_failure, of_route_refusal};
use crate::keep::FullBacklog;
use crate::outcome::PeerCode;
use crate::ownership::{RouteRefusal, Serving};

/// Why this broker failed or refused a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Ownership or generation changed while the request was in progress.
    Moved,
    /// The shard is being opened, or its index loaded.
    NotReady,
    /// A bounded queue on the request's path is full.
    Overloaded,
    /// The disk is full; writes succeed again when there is space.
    DiskFull,
    /// The tenant has used up its share of this core's memory for cache keys.
    IndexFull,
    /// The record does not fit a commit group.
    TooLarge,
    /// A counter's sum would overflow an `i64`.
    Overflow,
    /// A forwarded request to add to a counter carries a delta that is not eight bytes long.
    BadDelta,
    /// The log's storage failed earlier, so the log is closed until the broker restarts.
    LogFailed,
    /// The write or its flush failed, so it may or may not be on disk.
    StorageFailed,
    /// The write is durable on the leader, but did not reach a majority in time.
    QuorumTimeout,
    /// The write is durable on this broker, but the broker lost leadership before the write was committed.
    LeadershipLost,
    /// The stored value, which a get or delete returns, cannot be read from the log. A delete may have taken effect.
    ReadFailed,
    /// A forwarded request has a condition that its operation does not support. A put may have any condition, a delete
    /// only one on the key's version.
    BadCondition,
    /// A watch's initial snapshot would have too many keys.
    SnapshotTooLarge,
    /// A foreign follower cannot store the write.
    OldFollower,
    /// The tenant has used up its share of the resource that the `Limit` names.
    Full(Limit),
    /// The answer needs this many bytes, more than the memory (*room*) reserved for it. Nothing was changed.
    NeedsRoom(u32),
    Backlog(Arc<FullBacklog>),
}

/// How long a publisher is asked to wait for the workers of a full queue.
const BACKLOG_WAIT_MS: u64 = 250;
const OVERFLOW: &str = "the counter's sum would leave the range of a signed 64-bit number";
const INDEX_FULL: &str =
    "the tenant holds its share of the 1 GiB for cache keys of a core; delete keys";
const QUORUM_TIMEOUT: &str = "no majority of the replicas held it in time";
const LEADERSHIP_LOST: &str = "the leader of the shard changed meanwhile";
const BAD_CONDITION: &str = "only a put, or a delete by version, can have a condition";
const SNAPSHOT_TOO_LARGE: &str = "too many keys match the watch: use a longer prefix";
const OLD_FOLLOWER: &str =
    "a replica of the shard runs a version that cannot store this: upgrade every broker";
const READ_FAILED: &str = "the value cannot be read";
/// The prefix of the error detail that carries [`Failure::NeedsRoom`] to a peer; the byte
/// count follows.
const NEEDS_ROOM: &str = "bytes needed for the answer: ";

impl Failure {
    /// Succeeds if an answer of `bytes` fits the room that was reserved for it.
    pub fn check_room(bytes: usize, room: usize) -> Result<(), Self> {
        match bytes <= room {
            true => Ok(()),
            false => Err(Self::NeedsRoom(u32::try_from(bytes).unwrap_or(u32::MAX))),
        }
    }

    /// The error detail that carries [`Self::NeedsRoom`] to a peer.
    pub fn room_detail(bytes: u32) -> String {
        format!("{NEEDS_ROOM}{bytes}")
    }

    /// The reverse of [`Self::room_detail`].
    pub fn of_room_detail(detail: &str) -> Option<Self> {
        let bytes = detail.strip_prefix(NEEDS_ROOM)?.parse().ok()?;
        Some(Self::NeedsRoom(bytes))
    }

    /// The refusal that a client gets for this failure. `is_write` says whether the operation changes anything.
    pub fn to_client(&self, is_write: bool) -> Refusal {
        match self {
            Self::Moved => of_route_refusal(RouteRefusal::NotServing(Serving::Fenced)),
            Self::NotReady => of_route_refusal(RouteRefusal::NotServing(Serving::Opening)),
            Self::Overloaded => of_append_failure(AppendFailure::QueueFull),
            Self::DiskFull => of_append_failure(AppendFailure::DiskFull),
            Self::IndexFull => {
                Refusal::new(ErrorCode::Overloaded, INDEX_FULL).with_retry_after_ms(1000)
            }
            Self::Full(limit) => {
                let wait_ms = match limit {
                    Limit::CoreQueue | Limit::WaitingTime => 50,
                    _ => 1000,
                };
                Refusal::new(ErrorCode::Overloaded, limit.text()).with_retry_after_ms(wait_ms)
            }
            Self::Backlog(full) => Refusal::new(ErrorCode::Overloaded, full.to_string())
                .with_retry_after_ms(BACKLOG_WAIT_MS),
            Self::NeedsRoom(_) => Self::Full(Limit::QueuedBytes).to_client(is_write),
            Self::TooLarge => of_append_failure(AppendFailure::TooLarge),
            Self::Overflow => invalid(OVERFLOW),
            Self::BadDelta => invalid("the delta is not eight bytes"),
            Self::LogFailed => of_append_failure(AppendFailure::LogFailed),
            Self::StorageFailed => of_append_failure(AppendFailure::FlushFailed),
            Self::QuorumTimeout => Refusal::new(ErrorCode::QuorumTimeout, QUORUM_TIMEOUT),
            Self::LeadershipLost => Refusal::new(ErrorCode::LeadershipLost, LEADERSHIP_LOST),
            Self::BadCondition => invalid(BAD_CONDITION),
            Self::SnapshotTooLarge => Refusal::new(ErrorCode::LimitExceeded, SNAPSHOT_TOO_LARGE),
            Self::OldFollower => {
                Refusal::new(ErrorCode::Internal, OLD_FOLLOWER).with_class(RetryClass::Fatal)
            }
            Self::ReadFailed => {
                let class = match is_write {
                    true => RetryClass::OutcomeUnknown,
                    false => RetryClass::Retry,
                };
                Refusal::new(ErrorCode::Storage, READ_FAILED).with_class(class)
            }
        }
    }

    /// The error code and detail text for the broker that forwarded the request.
    pub fn to_peer(&self) -> (PeerCode, &'static str) {
        match self {
            Self::Moved => (PeerCode::Unavailable, "ownership changed meanwhile"),
            Self::NotReady => (PeerCode::Unavailable, "the shard is being opened or loaded"),
            Self::Overloaded | Self::Backlog(_) => (
                PeerCode::Overload,
                "the append queue is full (max-queued-bytes)",
            ),
            Self::Full(limit) => (PeerCode::Overload, limit.text()),
            Self::NeedsRoom(_) => (PeerCode::Overload, Limit::QueuedBytes.text()),
            Self::DiskFull => (PeerCode::Overload, "the disk is full"),
            Self::IndexFull => (PeerCode::Overload, INDEX_FULL),
            Self::TooLarge => (PeerCode::Malformed, "the record is larger than a commit"),
            Self::Overflow => (PeerCode::Malformed, OVERFLOW),
            Self::BadDelta => (PeerCode::Malformed, "the delta is not eight bytes"),
            Self::LogFailed => (PeerCode::StorageFailed, "the log is closed after a failure"),
            Self::StorageFailed => (PeerCode::StorageFailed, "the write or its flush failed"),
            // After `QuorumTimeout` or `LeadershipLost` the write may still take effect, so both map to
            // `StorageFailed`: the only code that the forwarding broker neither retries nor reads as "nothing was
            // written".
            Self::QuorumTimeout => (PeerCode::StorageFailed, QUORUM_TIMEOUT),
            Self::LeadershipLost => (PeerCode::StorageFailed, LEADERSHIP_LOST),
            Self::BadCondition => (PeerCode::Malformed, BAD_CONDITION),
            Self::SnapshotTooLarge => (PeerCode::Malformed, SNAPSHOT_TOO_LARGE),
            Self::OldFollower => (PeerCode::Unavailable, OLD_FOLLOWER),
            Self::ReadFailed => (PeerCode::StorageFailed, READ_FAILED),
        }
    }
}
