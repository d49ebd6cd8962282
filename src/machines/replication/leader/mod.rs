//! The leader's side of replication: what is shipped to each follower, the commit offset, and when
//! a shard accepts writes.
//!
//! There is one [`ShardLeader`] for each shard and generation. It holds a [`Cursor`] for each follower and log, the
//! commit offset ([`CommitOffset`]), and the [`Opening`], which fences followers before the first write. The driver pulls
//! the next request for a follower ([`ShardLeader::next_request`]), reads the records, sends them on that follower's
//! ordered stream, and reports every answer. Requests are produced only when the driver has room to send, so they never
//! queue here.
//!
//! This module does no I/O or encoding. The time and a random seed are passed in.
//!
//! Invariants:
//! * I23, I24: the commit offset never exceeds the leader's synced tail and never falls, and a
//!   majority has acknowledged it at this generation.
//! * I50: on etcd, only the in-sync replicas' acknowledgements advance the commit offset.
//! * I27, I31: neither a halted follower nor an offset that its follower has not confirmed counts towards the commit
//!   offset.
//! * I28: after a `FencedEpoch` answer (a newer generation exists), no request is sent and the commit offset is frozen.
//! * I29: a follower is rebuilt only once the catalog no longer lists it as in sync, and never because it knows a newer
//!   generation (`fenced`) or lacks a message kind (`unsupported`).
//! * I30: no bootstrap or rebuild of a `Quorum` shard has a base above what is known to be
//!   committed.

mod answers;
mod commit_offset;
mod cursor;
mod halt;
mod limits;
mod opening;
mod pace;
mod readers;
mod shard;
mod speed;
mod status;
mod verify;
mod waits;

#[cfg(test)]
mod tests;

pub use answers::Answered;
pub use commit_offset::CommitOffset;
pub use cursor::{
    Cursor, CursorPhase, Fetched, LogView, NumberedRequest, PauseCause, Request, RequestId,
};
pub use halt::HaltReason;
pub use limits::ShipLimits;
pub use opening::{LeadRefusal, LogStart, Opening, OpeningPhase, OwnRun};
pub use readers::{HeldBackBy, Readable, ShownCommit};
pub use shard::{
    FollowerFacts, FollowerIdx, HaltedReplica, InSyncSpec, RebuildSlots, ShardEvent, ShardLeader,
    ShardSpec, Stuck, takeover_wait,
};
pub use speed::Speeds;
pub use verify::Dispute;
pub use waits::QuorumWaits;
