//! One core's link to one peer: when to dial, which requests may be sent, and the outcome of each.
//!
//! [`PeerLink`] decides; the driver owns the QUIC connection, encodes, and reports back. A link
//! has at most one connection, and each core keeps its own link, so an answer comes back to the
//! core that asked.
//!
//! [`Streams`] places requests on the connection's streams, so that a large batch does not hold
//! up the small requests behind it.

mod heartbeat;
mod link;
mod streams;
#[cfg(test)]
mod tests;
mod transfer;
mod transitions;

use std::time::Duration;

use felix_uring_protocol::ids::CorrelationId;

use super::backoff::BackoffLimits;
use super::correlation::{AnswerShape, Family};
use super::handshake::{CloseCause, HandshakeFailure};
use super::outcome::{ForwardKind, NotLeader, PeerError, SendResult};

pub use heartbeat::{Heartbeat, PINGS_TO_SILENCE};
pub use link::PeerLink;
pub use streams::{ALL_STREAMS, REPLICATION_SLOT, StreamSlot, Streams};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkLimits {
    /// The most unanswered requests, including those that wait for the connection.
    pub in_flight: usize,
    /// The most bytes of unanswered requests. A single request may exceed it if there is no other.
    pub in_flight_bytes: u64,
    /// How long to wait for the peer's answer after sending a request.
    pub request_timeout: Duration,
    /// How long connecting and the Hello handshake may take together.
    pub connect_timeout: Duration,
    /// How long a link may be unused before it is closed.
    pub idle_close: Duration,
    /// How long an orderly close waits for answers.
    pub drain_timeout: Duration,
    /// The number of QUIC streams per connection, 1 to `MAX_STREAMS`, besides those kept for replication.
    pub streams: u8,
    /// Requests of more bytes than this use the streams that are set aside for large requests.
    pub large_request_bytes: u32,
    pub backoff: BackoffLimits,
}

impl Default for LinkLimits {
    fn default() -> Self {
        Self {
            in_flight: 1024,
            in_flight_bytes: 64 << 20,
            request_timeout: Duration::from_secs(5),
            connect_timeout: Duration::from_secs(2),
            idle_close: Duration::from_secs(60),
            drain_timeout: Duration::from_secs(5),
            streams: 4,
            large_request_bytes: 64 << 10,
            backoff: BackoffLimits::default(),
        }
    }
}

/// Names one connection of a link; events of an earlier one are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub struct ConnectionEpoch(pub u32);

/// A request for the peer. `T` is the type of the caller's id for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Request<T> {
    pub token: T,
    pub family: Family,
    /// Whether a forwarded request is to carry the client's credential. The link omits the credential for a peer that
    /// is a foreign one that knows only the message without one.
    pub kind: ForwardKind,
    /// Size of the encoded frame.
    pub bytes: u32,
    /// The stream that the request must use, to stay in order behind an earlier unanswered one.
    pub pin: Option<StreamSlot>,
}

/// Where and how a request that is in flight must be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Placed {
    pub stream: StreamSlot,
    pub correlation: CorrelationId,
    pub kind: ForwardKind,
}

/// An answer from the peer, decoded. `R` is what a success carries.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Answer<R> {
    HelloOk {
        node_id: Box<str>,
    },
    PublishOk(R),
    CacheOk(R),
    ReplicateOk(R),
    NotLeader(NotLeader),
    /// A `NotLeader` with an invalid node id. Nothing was applied, and the redirect cannot be followed.
    NotLeaderUnnamed,
    PublishError(PeerError),
    CacheError(PeerError),
    ReplicateError(PeerError),
}

impl<R> Answer<R> {
    /// The answer's message type and error code, for checking that they are valid for the type of request that was
    /// sent.
    pub fn shape(&self) -> AnswerShape {
        match self {
            Self::HelloOk { .. } => AnswerShape::HelloOk,
            Self::PublishOk(_) => AnswerShape::ForwardPublishOk,
            Self::CacheOk(_) => AnswerShape::ForwardCacheOk,
            Self::ReplicateOk(_) => AnswerShape::ReplicateOk,
            Self::NotLeader(_) | Self::NotLeaderUnnamed => AnswerShape::NotLeader,
            Self::PublishError(error) => AnswerShape::ForwardPublishError(error.code),
            Self::CacheError(error) => AnswerShape::ForwardCacheError(error.code),
            Self::ReplicateError(error) => AnswerShape::ReplicateError(error.code),
        }
    }
}

/// What the driver must do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkAction<T, R> {
    /// Open a connection; report `on_connected` or `on_closed` with this epoch.
    Dial { epoch: ConnectionEpoch },
    /// Send Hello on stream 0.
    SendHello { correlation: CorrelationId },
    /// Write a request to `stream`. `token` is the caller's id for the request, and `correlation` its id on the wire.
    Transmit {
        token: T,
        stream: StreamSlot,
        correlation: CorrelationId,
        kind: ForwardKind,
    },
    /// The result of the request that the caller identified by `token`. Each request gets exactly one.
    Done {
        token: T,
        sent_as: ForwardKind,
        result: SendResult<R>,
    },
    Close {
        epoch: ConnectionEpoch,
        reason: LinkClose,
    },
    /// Log and count that a connection came up, could not be set up, or was lost.
    Report(LinkReport),
}

felix_uring_protocol::named_enum! {
    /// Why this side closes a connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum LinkClose {
        Idle = "idle",
        GreetingFailed = "greeting failed",
        /// The peer could not decode a request: the two brokers disagree about a message format.
        LayoutDispute = "peer could not read a request",
        ProtocolViolation = "protocol violation",
        ShuttingDown = "shutting down",
    }
    /// The reason's name as written in logs, metrics and the close frame.
    pub const fn name;
}

/// A connection's success, failure or loss, for the driver to log and count.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LinkReport {
    /// The Hello handshake has succeeded.
    Up,
    /// A dial or a handshake failed. [`HandshakeFailure::doubts_address`] says whether the peer's address may be
    /// outdated, so that the catalog should be read again.
    NeverUp(HandshakeFailure),
    /// An established link was lost, which left the outcome of `unknown_requests` requests unknown.
    Lost {
        cause: CloseCause,
        unknown_requests: usize,
    },
}

felix_uring_protocol::named_enum! {
    /// A link's state, for status reports.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum LinkPhase {
        Idle = "idle",
        Connecting = "connecting",
        Greeting = "greeting",
        Up = "up",
        Draining = "draining",
        Backoff = "backoff",
        /// Shut down for good.
        Retired = "retired",
    }
    /// The phase's name as written in status reports.
    pub const fn name;
}
