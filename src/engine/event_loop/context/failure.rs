//! Why the engine has not done some work, or does not know its outcome.

use std::fmt;
use std::sync::Arc;

use felix_uring_machines::cache::CacheFailure;
use felix_uring_machines::keep::{Cause, Unfinished};
use felix_uring_machines::outcome::PeerCode;
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::client::{ErrorCode, Refusal};

/// How long a publisher is asked to wait for the workers of a full queue.
const BACKLOG_WAIT_MS: u64 = 250;
/// So much of a group's name leaves room for the remedy in a peer's error detail.
const SHOWN_NAME_BYTES: usize = 128;

/// The failure of work of any kind. No other package can name this type, so it may get new variants.
///
/// [`CacheFailure`] is public and cannot grow. The machines speak it, and it has the codes and texts that clients and peers
/// know, so the engine converts at those two edges.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Failure {
    /// Ownership or generation changed while the request was in progress.
    Moved,
    /// The shard is being opened, or its index loaded.
    NotReady,
    /// A bounded queue on the request's path is full.
    Overloaded,
    /// The tenant has used up its share of this resource.
    Full(Limit),
    /// The answer needs this many bytes, more than were reserved for it. Nothing was changed.
    NeedsRoom(u32),
    DiskFull,
    /// The record does not fit a commit group.
    TooLarge,
    /// The log is closed after an earlier failure of its storage.
    LogFailed,
    /// The write or its flush failed, so it may or may not be on disk.
    StorageFailed,
    ReadFailed,
    /// The write is durable here, but did not reach a majority in time.
    QuorumTimeout,
    /// The write is durable here, but this broker lost the leadership before it was committed.
    LeadershipLost,
    /// A follower runs a release that cannot store the write.
    OldFollower,
    /// A refusal that concerns keys and their values, such as a counter's overflow.
    Keyed(CacheFailure),
    Backlog(Arc<FullBacklog>),
}

/// The shard keeps as many bytes for a group as `max_backlog_bytes` allows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FullBacklog {
    pub(crate) shard: u32,
    pub(crate) first: Unfinished,
}

impl fmt::Display for FullBacklog {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { shard, first } = self;
        let Unfinished {
            group,
            offset,
            cause,
        } = first;
        let group = &group[..group.floor_char_boundary(SHOWN_NAME_BYTES)];
        write!(
            f,
            "the backlog of shard {shard} has reached max-backlog-bytes, because "
        )?;
        write!(f, "the group {group:?} ")?;
        match cause {
            Cause::NeverPolled | Cause::NotAcked => write!(
                f,
                "has not finished offset {offset}; start or add workers that poll every shard, raise the limit, or remove the group from keep-for"
            ),
            Cause::AwaitsRetry => write!(
                f,
                "waits to retry offset {offset}; shorten the retry delays, discard the record, or raise the limit"
            ),
            Cause::DeadLetter => write!(
                f,
                "has a dead letter at offset {offset}; redrive or discard it, or raise the limit"
            ),
        }
    }
}

impl Failure {
    pub(crate) const OVERFLOW: Self = Self::Keyed(CacheFailure::Overflow);

    /// Succeeds if an answer of `bytes` fits the room that was reserved for it.
    pub(crate) fn check_room(bytes: usize, room: usize) -> Result<(), Self> {
        Ok(CacheFailure::check_room(bytes, room)?)
    }

    /// The refusal that a client gets. `is_write` says whether its request changes anything.
    pub(crate) fn to_client(&self, is_write: bool) -> Refusal {
        match self {
            Self::Backlog(full) => Refusal::new(ErrorCode::Overloaded, full.to_string())
                .with_retry_after_ms(BACKLOG_WAIT_MS),
            _ => CacheFailure::from(self.clone()).to_client(is_write),
        }
    }

    /// The error code and detail for the broker that has forwarded the request.
    pub(crate) fn to_peer(&self) -> (PeerCode, &'static str) {
        match self {
            Self::NotReady => (PeerCode::Unavailable, "the shard is being opened or loaded"),
            _ => CacheFailure::from(self.clone()).to_peer(),
        }
    }
}

impl From<CacheFailure> for Failure {
    fn from(failure: CacheFailure) -> Self {
        match failure {
            CacheFailure::Moved => Self::Moved,
            CacheFailure::NotReady => Self::NotReady,
            CacheFailure::Overloaded => Self::Overloaded,
            CacheFailure::Full(limit) => Self::Full(limit),
            CacheFailure::NeedsRoom(bytes) => Self::NeedsRoom(bytes),
            CacheFailure::DiskFull => Self::DiskFull,
            CacheFailure::TooLarge => Self::TooLarge,
            CacheFailure::LogFailed => Self::LogFailed,
            CacheFailure::StorageFailed => Self::StorageFailed,
            CacheFailure::ReadFailed => Self::ReadFailed,
            CacheFailure::QuorumTimeout => Self::QuorumTimeout,
            CacheFailure::LeadershipLost => Self::LeadershipLost,
            CacheFailure::OldFollower => Self::OldFollower,
            CacheFailure::IndexFull
            | CacheFailure::Overflow
            | CacheFailure::BadDelta
            | CacheFailure::BadCondition
            | CacheFailure::SnapshotTooLarge => Self::Keyed(failure),
        }
    }
}

impl From<Failure> for CacheFailure {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Moved => Self::Moved,
            Failure::NotReady => Self::NotReady,
            Failure::Overloaded | Failure::Backlog(_) => Self::Overloaded,
            Failure::Full(limit) => Self::Full(limit),
            Failure::NeedsRoom(bytes) => Self::NeedsRoom(bytes),
            Failure::DiskFull => Self::DiskFull,
            Failure::TooLarge => Self::TooLarge,
            Failure::LogFailed => Self::LogFailed,
            Failure::StorageFailed => Self::StorageFailed,
            Failure::ReadFailed => Self::ReadFailed,
            Failure::QuorumTimeout => Self::QuorumTimeout,
            Failure::LeadershipLost => Self::LeadershipLost,
            Failure::OldFollower => Self::OldFollower,
            Failure::Keyed(failure) => failure,
        }
    }
}
