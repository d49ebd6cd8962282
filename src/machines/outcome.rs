//! The possible results of a request to a peer.
//!
//! Each result says whether the peer may have applied the request. [`SendResult`] is the result of one attempt,
//! [`Outcome`] that of the whole request. [`super::forward`] decides on retries.
//!
//! Invariant: `NotSent`, `NotLeader` and `Error` (but for `StorageFailed`) prove that nothing was
//! applied; `Unknown` proves nothing.

use std::sync::Arc;

use felix_uring_protocol::ids::{Generation, NodeId, Offset};

use super::MonoTime;

/// The error codes of the broker-to-broker protocol.
pub use felix_uring_protocol::wire::internal::ErrorCode as PeerCode;

/// The destination of a forward: a broker, and the generation at which it is thought to lead.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Target {
    pub node: NodeId,
    pub generation: Generation,
}

/// A redirect: the shard's leader according to the peer that answered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NotLeader {
    pub owner: Target,
    /// The address of the leader's internal port, as the peer sent it; not parsed.
    pub internal_addr: Arc<str>,
}

/// An error answer from a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerError {
    pub code: PeerCode,
    /// The peer's error message. With `Unauthorized`, it tells an invalid token from one that lacks a permission.
    pub detail: Box<str>,
    /// The offset in a replication error, such as where to resend from with [`PeerCode::LogGap`], or the first
    /// differing record with `LogConflict`.
    pub expected_offset: Offset,
}

impl PeerError {
    /// A refusal with nothing but its code.
    pub fn bare(code: PeerCode) -> Self {
        Self {
            code,
            detail: Box::from(""),
            expected_offset: Offset(0),
        }
    }
}

/// Why not one byte of a request left this broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum NotSentCause {
    /// The last connection to the peer failed, and the link does not redial before `until`.
    Backoff { until: MonoTime },
    /// The connection could not be set up, or went away before the request was written.
    Unreachable,
    /// The link to the peer has reached its limit of unanswered requests or bytes.
    InFlightFull,
    /// The link is being closed gracefully.
    Draining,
    /// The catalog knows no address for that broker.
    UnknownPeer,
    /// The request cannot be encoded for a peer: a name or key has more than 512 bytes.
    Unencodable,
}

/// Why a request that was sent will get no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum UnknownCause {
    Disconnect,
    Timeout,
    /// The answer's message kind does not fit the request, or the answer could not be decoded.
    ProtocolViolation,
}

/// The result of one attempt to send a request. `R` is the payload of a success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SendResult<R> {
    Ok(R),
    NotLeader(NotLeader),
    Error(PeerError),
    NotSent(NotSentCause),
    Unknown(UnknownCause),
}

/// The two message formats of a forward: with the client's credential, or without it for a foreign peer that reads none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ForwardKind {
    Authorized,
    Legacy,
}

/// The offsets of an applied publish.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Appended {
    pub first: Offset,
    pub last: Offset,
}

impl Appended {
    /// The empty range (first 1, last 0), which answers a publish that stored no record.
    pub const NOTHING: Appended = Appended {
        first: Offset(1),
        last: Offset(0),
    };

    /// The first offset written, or `None` when nothing was.
    pub fn first_written(self) -> Option<Offset> {
        (self.first <= self.last).then_some(self.first)
    }
}

/// How a client may retry after a failure, as the client protocol defines it.
pub use felix_uring_protocol::wire::client::RetryClass;

/// Why a forwarded request surely was not applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Refused {
    /// The broker that got the last attempt refused it.
    Peer(PeerError),
    /// The request was never sent.
    NotSent(NotSentCause),
    /// A redirect named a broker and generation that this request had already tried.
    RedirectLoop(Target),
    /// The request was redirected until it reached its limit of attempts.
    RedirectsExhausted(Target),
}

/// Why nobody can say whether a forwarded request was applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum IndeterminateCause {
    Unknown(UnknownCause),
    /// The owner tried to store the request, and its disk failed.
    StorageFailed,
    /// The owner answered a code that has no meaning for a forward.
    UnexpectedCode(PeerCode),
}

/// The final result of a forwarded request, after any retries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome<R> {
    /// The owner applied the request, and any write is durable on its disk.
    Done { reply: R, owner: Target },
    /// Surely not applied.
    Refused(Refused),
    /// The request may have been applied.
    Indeterminate(IndeterminateCause),
}
