//! What a client is told about a refused group request.

use std::borrow::Cow;

use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass};

use super::GroupRefusal;
use crate::client_code::invalid;

/// How long a client is asked to wait when its group has too many unsettled records, dead letters or polls.
const ROOM_WAIT_MS: u64 = 500;
/// How long a client is asked to wait while its group's state is being read or written.
const BUSY_WAIT_MS: u64 = 50;

impl GroupRefusal {
    /// The error that the client gets, with its retry class.
    pub fn to_client(self) -> Refusal {
        match self {
            Self::PastTail => invalid("there is no such record yet"),
            Self::NotHandedOut => stale(
                "the record was not handed out since the group was read from its log",
                RetryClass::Retry,
            ),
            Self::ClaimGone => stale("the claim does not stand any more", RetryClass::Fatal),
            Self::NotListed => invalid("the offset is not on the group's dead letter list"),
            Self::Finished => invalid("the group has finished that record, or it was trimmed"),
            Self::Trimmed => invalid("the record was trimmed and cannot be handed out again"),
            Self::OutOfRange => invalid("the offset is outside the log"),
            Self::Busy => full(
                "the group's state is still being read or written",
                BUSY_WAIT_MS,
            ),
            Self::FollowerUnheard(node) => full(
                format!(
                    "the follower {node} is unreachable, and retention may have deleted the oldest of those records there; \
                     wait until it is back or replaced, or seek back only through the newer half of each retention limit"
                ),
                ROOM_WAIT_MS,
            ),
            Self::NotReplicated => full(
                "a follower lacks the oldest of those records; choose a later offset, or wait until it is refilled or replaced",
                ROOM_WAIT_MS,
            ),
            Self::UnsettledFull => {
                full("too many records of the group are unsettled", ROOM_WAIT_MS)
            }
            Self::DeadLettersFull => full("the group's dead letter list is full", ROOM_WAIT_MS),
            Self::PollsFull => full("too many polls of the group wait", ROOM_WAIT_MS),
            Self::ReadFailed => Refusal::new(ErrorCode::Storage, "the log cannot be read")
                .with_class(RetryClass::Retry),
            Self::Log(failure) => failure.to_client(true),
        }
    }
}

fn stale(message: &'static str, class: RetryClass) -> Refusal {
    Refusal::new(ErrorCode::StaleClaim, message).with_class(class)
}

fn full(message: impl Into<Cow<'static, str>>, wait_ms: u64) -> Refusal {
    Refusal::new(ErrorCode::Overloaded, message).with_retry_after_ms(wait_ms)
}
