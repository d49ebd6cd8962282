//! How a forward ends, and what its client is told of a failure.

use felix_uring_machines::client_code::{draining, of_indeterminate, of_refused};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::outcome::{
    IndeterminateCause, Outcome, PeerCode, PeerError, Refused, Target,
};
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, RetryClass};

use crate::event_loop::context::Failure;

/// How long a client is asked to wait when its owner takes forwards too slowly.
const SLOW_OWNER_WAIT_MS: u64 = 50;

pub(crate) type ForwardEnd = Result<Done, ForwardFailure>;

/// The owner has carried out the forward.
pub(crate) struct Done {
    pub reply: PeerReply,
    pub owner: Target,
}

/// Only [`Self::Indeterminate`] and [`Self::Uncommitted`] leave open whether the forward was applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ForwardFailure {
    /// The last attempt was refused or not sent, and the retry rules allow no further one.
    Refused(Refused),
    Indeterminate(IndeterminateCause),
    /// The owner has stored it, but has found no majority in time or has lost the leadership.
    Uncommitted(Failure),
    /// The owner has refused it for a reason that would end a retry too.
    Declined(Failure),
    /// Too many bytes wait for the window of its owner.
    QueueFull,
    /// It has waited so long that an answer might not reach its client in time.
    Overdue,
    /// This broker might end before the answer.
    Stopping,
}

impl ForwardFailure {
    pub(crate) fn to_client(&self, op: ForwardOp) -> Refusal {
        let why = match self {
            Self::Refused(refused) => return of_refused(refused),
            Self::Indeterminate(cause) => return of_indeterminate(op, *cause),
            Self::Uncommitted(failure) if !op.is_write() => {
                return failure.to_client(false).with_class(RetryClass::Retry);
            }
            Self::Uncommitted(failure) | Self::Declined(failure) => {
                return failure.to_client(op.is_write());
            }
            Self::Stopping => return draining(),
            Self::QueueFull => {
                "too much waits for the owner (peer-in-flight-bytes), which answers too slowly; send less"
            }
            Self::Overdue => {
                "the request has waited too long for the owner, which answers too slowly; send less"
            }
        };
        Refusal::new(ErrorCode::Overloaded, why).with_retry_after_ms(SLOW_OWNER_WAIT_MS)
    }
}

/// The end that the retry rules have come to.
pub(super) fn of_outcome(outcome: Outcome<PeerReply>) -> ForwardEnd {
    match outcome {
        Outcome::Done { reply, owner } => Ok(Done { reply, owner }),
        Outcome::Refused(refused) => Err(ForwardFailure::Refused(refused)),
        Outcome::Indeterminate(cause) => Err(ForwardFailure::Indeterminate(cause)),
    }
}

/// The failure behind a peer's error, for the two that the protocol has no code for.
pub(super) fn declined_by(op: ForwardOp, error: &PeerError) -> Option<Failure> {
    match (error.code, op) {
        (PeerCode::Overload, _) => Failure::of_room_detail(&error.detail),
        // The delta was well formed, so only its sum can be wrong.
        (PeerCode::Malformed, ForwardOp::CounterAdd) => Some(Failure::Overflow),
        _ => None,
    }
}

/// The protocol has only `StorageFailed` for an unknown outcome, so the detail tells whether a disk is to blame.
pub(super) fn uncommitted_by(error: &PeerError) -> Option<Failure> {
    [Failure::QuorumTimeout, Failure::LeadershipLost]
        .into_iter()
        .find(|failure| failure.to_peer() == (error.code, &*error.detail))
}
