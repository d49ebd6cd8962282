//! One consumer group of one stream shard: which member has claimed which record, and the group's
//! position.
//!
//! The members of a group share the records of a shard. A poll claims records and an ack finishes one. After a nack or
//! an expired claim the record is *owed*: due for redelivery. A record that was delivered too often becomes a dead
//! letter. The group's *position* is the lowest offset that is not finished. The position, the acks and failure counts
//! beyond it, and the dead letters are stored in logs. Claims are stored only for a planned change of leader. Losing
//! them causes redeliveries but never loses a record.
//!
//! The state machine does no I/O. Its inputs are the time, the bounds of the shard's log, requests,
//! and the results of reads and writes. Its outputs are answers, reads and writes.
//!
//! Invariants:
//! * GRP-1: the position never passes a record that is not acked, skipped, dead-lettered or trimmed, and
//!   never falls except by a seek.
//! * GRP-2: a dead letter's entry is durable before the position passes it, and before any client
//!   learns of it.
//! * GRP-3: an ack that moves the position, a redrive, a discard, a skip and the ack of a redriven record are answered
//!   only when the resulting log write is durable. [`Group::defer_acks`] lifts that for the first of them.
//! * GRP-4: every request is answered exactly once, or its poll was cancelled.
//! * GRP-5: memory is bounded by the limits. Only unsettled records, dead letters, discarded records and waiting polls
//!   take any; acked records do not.
//! * GRP-6: a range that is stored as finished holds only records that are acked, skipped, dead-lettered or trimmed.
//! * GRP-7: an ordered group has one batch in flight, which begins at its first unfinished record.
//! * GRP-8: nothing is delivered while a seek back redrives the dead letters in its range.

mod acks;
mod admin;
mod claims;
pub(crate) mod cursor;
mod discards;
mod due;
pub mod entry;
mod machine;
pub mod members;
#[cfg(test)]
mod model_tests;
pub mod names;
pub mod notices;
mod order;
mod polls;
pub mod progress;
pub mod queue;
#[cfg(test)]
mod queue_tests;
mod ready;
mod refusal;
#[cfg(test)]
mod repair_tests;
mod replay;
#[cfg(test)]
mod replay_tests;
#[cfg(test)]
mod scale_tests;
mod settle;
pub mod stored;
#[cfg(test)]
mod tests;
mod waits;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::queue::QueueSettings;
use felix_uring_protocol::ids::NodeId;

use crate::Failure;

pub use entry::{DeadEntry, EntryFault};
pub use machine::Group;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupLimits {
    /// How long a claim lasts if the poll does not specify it.
    pub claim: Duration,
    /// The cap on a claim's duration, on an extension of a claim, and on a nack's redelivery delay.
    pub longest_claim: Duration,
    /// Deliveries after which a record is a dead letter.
    pub attempts: u32,
    /// The delays after the first, second and each further nack, on a stream that sets none. The last one repeats.
    pub retry_delays: &'static [Duration],
    /// The longest that a poll may wait for records.
    pub longest_wait: Duration,
    /// Most records of one poll.
    pub poll_records: usize,
    /// The most payload bytes of one poll; the first record may exceed it.
    pub poll_bytes: usize,
    /// The most log reads for one poll.
    pub poll_reads: u32,
    /// With so many records claimed, no new record is delivered. Owed records count too while the dead letters or the
    /// core's memory are at their limit. It also bounds the ranges of discarded records that a group remembers.
    pub unsettled: usize,
    /// The most dead letters. At the limit, a record that has used up its attempts stays unsettled.
    pub dead_letters: usize,
    /// The most polls that wait at once.
    pub waiting_polls: usize,
    /// How long a group without requests stays in memory.
    pub idle: Duration,
    /// The delay before a failed write of the position or of a dead letter is retried. An out-of-order ack waits a
    /// quarter of this delay to be stored, so that several share one write.
    pub write_retry: Duration,
}

/// The first retry is immediate, as Felix's clients expect. With the others, five attempts outlast an outage of 71 s.
const DEFAULT_RETRY_DELAYS: [Duration; 4] = [
    Duration::ZERO,
    Duration::from_secs(1),
    Duration::from_secs(10),
    Duration::from_secs(60),
];

impl GroupLimits {
    /// The retry delays that are in force on a stream with these settings.
    pub fn retry_delays_of<'a>(&self, settings: &'a QueueSettings) -> &'a [Duration] {
        if settings.retry_delays.is_empty() {
            self.retry_delays
        } else {
            &settings.retry_delays
        }
    }
}

impl Default for GroupLimits {
    fn default() -> Self {
        Self {
            claim: Duration::from_secs(30),
            longest_claim: Duration::from_secs(12 * 3600),
            attempts: 5,
            retry_delays: &DEFAULT_RETRY_DELAYS,
            longest_wait: Duration::from_secs(30),
            poll_records: 1000,
            poll_bytes: 4 << 20,
            poll_reads: 64,
            unsettled: 10_000,
            dead_letters: 100_000,
            waiting_polls: 1024,
            idle: Duration::from_secs(600),
            write_retry: Duration::from_secs(1),
        }
    }
}

/// A member of a group, and its connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The client's authenticated identity, joined with the consumer name that it chose.
    pub name: Arc<str>,
    /// Identifies the member's connection. Claims with this `name` but another `session` are from an older connection.
    pub session: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Poll {
    pub max_records: usize,
    /// How long to wait for records; capped at `GroupLimits::longest_wait`.
    pub wait: Duration,
    /// How long the claims last; `None` or zero means the group's default.
    pub visibility: Option<Duration>,
    pub member: Option<Member>,
    /// Before polling, release the member's claims from other connections for redelivery.
    pub reclaim: bool,
}

/// Which record a *probe* may claim. A probe is a poll for one record, which does not wait. With it, a member whose jobs
/// fail finds out whether the records are at fault, and uses up as few of their attempts as it can.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Probe {
    /// One that has never failed, and that a failure would not make a dead letter.
    Untried,
    /// The one that has failed least often.
    LeastFailed,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeekTo {
    Earliest,
    Latest,
    Offset(u64),
}

/// A request to a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupOp {
    Poll(Poll),
    /// Answered with no records as soon as a poll might get one, or after this time.
    Wait(Duration),
    Probe {
        probe: Probe,
        visibility: Duration,
    },
    /// Ends a claim whose member has not worked on the record. The delivery does not count towards a dead letter.
    Release {
        offset: u64,
        attempts: u32,
    },
    /// Finishes any one record without delivering it. Answered once that is durable.
    Skip {
        offset: u64,
    },
    Ack {
        offset: u64,
    },
    /// Acks in ascending order, with one answer.
    AckAll(Vec<u64>),
    Nack {
        offset: u64,
        delay: Duration,
        /// The `Delivered::attempts` of the delivery to nack, so that a late nack cannot release a newer claim. 0
        /// matches any delivery.
        attempts: u32,
    },
    Extend {
        offset: u64,
        attempts: u32,
        by: Duration,
    },
    /// Moves a delivered record to the dead-letter list.
    DeadLetter {
        offset: u64,
    },
    ListDead,
    Redrive {
        offset: u64,
    },
    Discard {
        offset: u64,
    },
    Seek {
        to: SeekTo,
        if_new: bool,
    },
    Describe,
    /// A description with the members, and with the backlog after a seek to `rewind_to`. The driver answers it, since it
    /// knows the backlog; the machine would answer as for `Describe`.
    Status {
        rewind_to: Option<u64>,
    },
    Delete,
}

impl GroupOp {
    /// A client's poll. One for no records only waits.
    pub fn of_poll(poll: Poll) -> Self {
        if poll.max_records == 0 && !poll.wait.is_zero() && !poll.reclaim {
            Self::Wait(poll.wait)
        } else {
            Self::Poll(poll)
        }
    }

    /// Whether it may claim records.
    pub fn is_poll(&self) -> bool {
        matches!(self, Self::Poll(_) | Self::Probe { .. })
    }
}

/// A record that a poll delivers to a member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Delivered {
    pub offset: u64,
    pub payload: Bytes,
    /// How often the record has been delivered, including this time.
    pub attempts: u32,
    /// How many offsets just below this record the group skipped, because they were trimmed or hold copy records.
    pub skipped_before: u64,
    /// The append time in microseconds since 1970, and the publisher, if the driver supplied them.
    pub time_us: Option<u64>,
    pub publisher: Option<String>,
}

/// A group's position and counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GroupInfo {
    /// The durable position; `None` if the group has not stored a position yet.
    pub committed: Option<u64>,
    pub tail: u64,
    pub in_flight: u64,
    /// How many records await redelivery.
    pub owed: u64,
    pub dead_letters: u64,
}

/// The result of a request to a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupReply {
    Records(Vec<Delivered>),
    Settled,
    /// The offsets of an `AckAll` whose claims had ended. All others are acknowledged.
    Acked {
        refused: Vec<u64>,
    },
    Extended {
        visible: Duration,
    },
    DeadLetters(Vec<u64>),
    Position {
        offset: u64,
        moved: bool,
    },
    Info(GroupInfo),
    Deleted {
        existed: bool,
    },
}

/// Why a request was refused. Nothing was written, except that a [`GroupRefusal::Log`] may have an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GroupRefusal {
    #[error("no such record yet")]
    PastTail,
    #[error("the record was not handed out since the group was rebuilt")]
    NotHandedOut,
    #[error("the claim does not stand any more")]
    ClaimGone,
    #[error("not on the dead letter list")]
    NotListed,
    #[error("the group has finished the record")]
    Finished,
    #[error("the record was trimmed")]
    Trimmed,
    #[error("the offset is outside the log")]
    OutOfRange,
    #[error("the group's state is still being read or written")]
    Busy,
    #[error("a follower lacks those records")]
    NotReplicated,
    /// This follower has not answered the leader, and retention may have deleted the records there.
    #[error("a follower may lack those records")]
    FollowerUnheard(NodeId),
    #[error("too many records of the group are unsettled")]
    UnsettledFull,
    #[error("the dead letter list is full")]
    DeadLettersFull,
    #[error("too many polls of the group wait")]
    PollsFull,
    #[error("the log cannot be read")]
    ReadFailed,
    #[error("the group's own logs: {0:?}")]
    Log(Failure),
}

/// What the driver must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GroupAction {
    /// Answer the request with this ticket.
    Answer {
        ticket: u64,
        result: Result<GroupReply, GroupRefusal>,
    },
    /// Read records of the shard's log; at least one if there is any. One read at a time.
    Read { from: u64, max_bytes: usize },
    /// Write the position to the cursor log; `None` deletes it. At most one such write is in flight.
    WriteCursor { position: Option<u64> },
    /// Write an entry to the dead-letter log; `None` deletes it. At most one write for each offset is
    /// in flight.
    WriteEntry {
        offset: u64,
        entry: Option<DeadEntry>,
    },
}

/// A group's state as read from its logs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Restored {
    pub position: Option<u64>,
    pub entries: Vec<(u64, DeadEntry)>,
    /// Offsets past the position whose dead-letter entry may refer to a record that a failover has replaced. These
    /// entries are ignored. They are deleted before the position passes them, because a reload trusts every entry below
    /// the position.
    pub stale: Vec<u64>,
}
