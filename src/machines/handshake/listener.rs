//! The accepting side of the Hello handshake (*greeting*) between brokers, and the rules for frames before and after
//! it.
//!
//! Each connection has one machine, which tells the driver what to do with each frame received on any QUIC stream. It
//! does not decode and does not answer requests.
//!
//! Invariants:
//! * No request reaches its handler before the greeting or after a close.
//! * The identity of a greeted peer does not change for the life of the connection.
//! * A frame that is itself an answer gets no reply.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::{CorrelationId, NodeId};

use crate::MonoTime;
use crate::outcome::PeerCode;

/// The peer's identity, as established by the TLS handshake.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerIdentity {
    /// Peer certificates are not checked: anyone who can reach the port may claim any node id.
    Unauthenticated,
    /// The DNS names of the certificate the peer presented.
    Certified(Vec<String>),
}

impl PeerIdentity {
    /// Whether the peer may use the node id `claimed`. Its certificate must list that name; wildcards do not match.
    fn covers(&self, claimed: &str) -> bool {
        match self {
            Self::Unauthenticated => true,
            Self::Certified(names) => names.iter().any(|name| name.eq_ignore_ascii_case(claimed)),
        }
    }
}

/// Whether a frame came on the connection's first stream, the only one that may start the handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamPlace {
    First,
    Later,
}

/// A received frame, reduced to its kind and the fields that the handshake needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Incoming<'a> {
    Hello {
        correlation: CorrelationId,
        node_id: &'a str,
    },
    /// A Hello whose body does not decode.
    UndecodableHello { correlation: CorrelationId },
    /// Any other request kind this build knows, decodable or not.
    Request,
    /// A message kind that this build does not know.
    UnknownKind { correlation: CorrelationId },
    /// A kind that is only ever an answer.
    Answer,
}

felix_uring_protocol::named_enum! {
    /// Why the listener closes a connection.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum CloseReason {
        RequestBeforeHello = "request before hello",
        NameNotInCertificate = "node id not in certificate",
        /// A second Hello gave a different node id than the first.
        NameChanged = "node id changed",
        GreetingTimeout = "greeting timeout",
    }
    /// The reason's name as written in logs, metrics and the close frame.
    pub const fn name;
}

/// What to do with a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ListenerAction {
    /// Answer HelloOk with our node id; the connection is greeted.
    Greet {
        correlation: CorrelationId,
        node_id: NodeId,
    },
    /// Answer with a `ForwardPublishError`, which doubles as the generic error message, and keep the connection.
    Refuse {
        correlation: CorrelationId,
        code: PeerCode,
        detail: &'static str,
    },
    /// Answer with a `ForwardPublishError`, flush, then close.
    RefuseAndClose {
        correlation: CorrelationId,
        code: PeerCode,
        reason: CloseReason,
    },
    /// Hand the request to its handler.
    Deliver,
    /// The frame is on a later stream and Hello has not arrived: leave it unread until
    /// [`ListenerHandshake::is_greeted`].
    Hold,
    /// Drop the frame, a stray answer.
    Drop,
    /// Close without an answer.
    Close { reason: CloseReason },
    /// The connection is closing already: drop everything.
    Ignore,
}

#[derive(Debug)]
enum State {
    Waiting { deadline: MonoTime },
    Greeted { peer: Arc<str> },
    Closed,
}

/// The state machine for the Hello handshake of one accepted connection.
#[derive(Debug)]
pub struct ListenerHandshake {
    local: NodeId,
    identity: PeerIdentity,
    state: State,
}

impl ListenerHandshake {
    /// A connection whose TLS handshake has finished; the peer has `timeout` to greet.
    pub fn new(local: NodeId, identity: PeerIdentity, now: MonoTime, timeout: Duration) -> Self {
        Self {
            local,
            identity,
            state: State::Waiting {
                deadline: now + timeout,
            },
        }
    }

    /// Whether the peer's Hello was accepted, so that its requests may be served.
    pub fn is_greeted(&self) -> bool {
        matches!(self.state, State::Greeted { .. })
    }

    /// The node id from the peer's Hello. If peers are authenticated, it was checked against the peer's certificate.
    pub fn peer(&self) -> Option<&str> {
        match &self.state {
            State::Greeted { peer } => Some(peer),
            State::Waiting { .. } | State::Closed => None,
        }
    }

    /// When the handshake times out.
    pub fn deadline(&self) -> Option<MonoTime> {
        match self.state {
            State::Waiting { deadline } => Some(deadline),
            State::Greeted { .. } | State::Closed => None,
        }
    }

    /// Closes a connection that never greeted.
    pub fn on_time(&mut self, now: MonoTime) -> Option<ListenerAction> {
        (now >= self.deadline()?).then(|| self.close(CloseReason::GreetingTimeout))
    }

    pub fn on_frame(&mut self, place: StreamPlace, frame: Incoming<'_>) -> ListenerAction {
        match (&self.state, place) {
            (State::Closed, _) => ListenerAction::Ignore,
            (State::Waiting { .. }, StreamPlace::Later) => ListenerAction::Hold,
            (State::Waiting { .. }, StreamPlace::First) | (State::Greeted { .. }, _) => {
                self.admit(frame)
            }
        }
    }

    fn admit(&mut self, frame: Incoming<'_>) -> ListenerAction {
        match frame {
            Incoming::Hello {
                correlation,
                node_id,
            } => self.greet(correlation, node_id),
            Incoming::UndecodableHello { correlation } => {
                refuse(correlation, PeerCode::Malformed, "hello")
            }
            Incoming::UnknownKind { correlation } => {
                refuse(correlation, PeerCode::UnsupportedKind, "unknown kind")
            }
            Incoming::Request if self.is_greeted() => ListenerAction::Deliver,
            Incoming::Request => self.close(CloseReason::RequestBeforeHello),
            Incoming::Answer => ListenerAction::Drop,
        }
    }

    fn greet(&mut self, correlation: CorrelationId, node_id: &str) -> ListenerAction {
        if node_id.is_empty() {
            return refuse(correlation, PeerCode::Malformed, "node id is empty");
        }
        if !self.identity.covers(node_id) {
            return self.refuse_and_close(correlation, CloseReason::NameNotInCertificate);
        }
        if self.peer().is_some_and(|peer| peer != node_id) {
            return self.refuse_and_close(correlation, CloseReason::NameChanged);
        }
        let peer = Arc::from(node_id);
        self.state = State::Greeted { peer };
        ListenerAction::Greet {
            correlation,
            node_id: self.local.clone(),
        }
    }

    fn refuse_and_close(
        &mut self,
        correlation: CorrelationId,
        reason: CloseReason,
    ) -> ListenerAction {
        self.state = State::Closed;
        ListenerAction::RefuseAndClose {
            correlation,
            code: PeerCode::Unauthorized,
            reason,
        }
    }

    fn close(&mut self, reason: CloseReason) -> ListenerAction {
        self.state = State::Closed;
        ListenerAction::Close { reason }
    }
}

fn refuse(correlation: CorrelationId, code: PeerCode, detail: &'static str) -> ListenerAction {
    ListenerAction::Refuse {
        correlation,
        code,
        detail,
    }
}
