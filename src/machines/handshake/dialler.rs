//! The dialling side of the Hello handshake (*greeting*) between brokers.
//!
//! Starts when the transport has connected and the first stream is open; ends in `Up` or in a
//! [`HandshakeFailure`] that says how soon dialling again can help.
//!
//! Invariants: `Up` only after HelloOk names the broker dialled; the handshake ends exactly once, and later inputs are
//! ignored.

use std::time::Duration;

use felix_uring_protocol::ids::{CorrelationId, NodeId};

use crate::MonoTime;
use crate::backoff::Severity;
use crate::correlation::{AnswerShape, Family};
use crate::outcome::PeerCode;

/// The correlation id of our Hello. No other request is given this id.
pub(crate) const HELLO_CORRELATION: CorrelationId = CorrelationId(0);

felix_uring_protocol::named_enum! {
    /// Why a connection ended, as the transport tells it.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
    pub enum CloseCause {
        /// The peer's TLS refused our certificate (an alert about a certificate, or an access denial).
        CertificateRefused = "peer refused our certificate",
        /// We refused the peer's certificate.
        PeerCertificateInvalid = "peer's certificate is not acceptable",
        /// The two ends share no ALPN protocol, so the address is not a broker's internal port.
        NoCommonProtocol = "no common protocol",
        /// Nothing was heard for the idle timeout.
        TimedOut = "timed out",
        /// The peer closed, or reset.
        ClosedByPeer = "closed by peer",
        /// The transport itself broke: protocol error, socket error.
        Transport = "transport error",
        /// This side closed.
        ClosedLocally = "closed locally",
    }
    /// The cause's name as written in logs and metrics.
    pub const fn name;
}

impl CloseCause {
    /// Whether a redial may succeed soon, or only after an operator has acted.
    pub const fn severity(self) -> Severity {
        match self {
            Self::CertificateRefused | Self::PeerCertificateInvalid | Self::NoCommonProtocol => {
                Severity::Refused
            }
            Self::TimedOut | Self::ClosedByPeer | Self::Transport | Self::ClosedLocally => {
                Severity::Passing
            }
        }
    }
}

/// Why a dialled connection never came up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandshakeFailure {
    /// Another broker answers at that address: the catalog is out of date. Re-read it.
    WrongNode { dialled: NodeId, answered: Box<str> },
    /// The peer refused our Hello.
    Refused { code: PeerCode, detail: Box<str> },
    /// The peer's answer is not a valid answer to a Hello.
    ProtocolViolation,
    /// No answer in time.
    TimedOut,
    /// The connection ended before the answer.
    Closed(CloseCause),
}

impl HandshakeFailure {
    /// Whether a redial may succeed soon, or only after an operator has acted.
    pub fn severity(&self) -> Severity {
        match self {
            // Redialling cannot succeed until an operator changes the catalog or the broker at that address.
            Self::WrongNode { .. }
            | Self::Refused {
                code: PeerCode::Unauthorized,
                ..
            } => Severity::Refused,
            Self::Refused { .. } | Self::ProtocolViolation | Self::TimedOut => Severity::Passing,
            Self::Closed(cause) => cause.severity(),
        }
    }

    /// Whether the catalog's address for the peer seems outdated, so that the catalog should be reloaded: the other end
    /// has another name or an unacceptable certificate, or is not a broker.
    pub fn doubts_address(&self) -> bool {
        matches!(
            self,
            Self::WrongNode { .. }
                | Self::Closed(CloseCause::PeerCertificateInvalid | CloseCause::NoCommonProtocol)
        )
    }

    /// The failure's name as written in metrics.
    pub const fn name(&self) -> &'static str {
        match self {
            Self::WrongNode { .. } => "wrong_node",
            Self::Refused { .. } => "hello_refused",
            Self::ProtocolViolation => "protocol_violation",
            Self::TimedOut => "timed_out",
            Self::Closed(CloseCause::CertificateRefused) => "certificate_refused",
            Self::Closed(CloseCause::PeerCertificateInvalid) => "peer_certificate_invalid",
            Self::Closed(CloseCause::NoCommonProtocol) => "no_common_protocol",
            Self::Closed(_) => "closed",
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DiallerStep {
    Wait,
    Up,
    /// Close the connection (if it is still there); the link never was up.
    Failed(HandshakeFailure),
}

/// The handshake of one dialled connection. The driver sends Hello when it creates this value.
#[derive(Debug)]
pub struct DiallerHandshake {
    dialled: NodeId,
    /// `None` once the handshake has ended.
    deadline: Option<MonoTime>,
}

impl DiallerHandshake {
    /// Starts the handshake with `dialled`. The caller sends Hello, with the correlation id [`HELLO_CORRELATION`].
    pub fn new(dialled: NodeId, now: MonoTime, timeout: Duration) -> Self {
        let deadline = Some(now + timeout);
        Self { dialled, deadline }
    }

    /// When the handshake times out.
    pub fn deadline(&self) -> Option<MonoTime> {
        self.deadline
    }

    pub(crate) fn on_hello_ok(&mut self, correlation: CorrelationId, node_id: &str) -> DiallerStep {
        if correlation != HELLO_CORRELATION || self.deadline.take().is_none() {
            return DiallerStep::Wait;
        }
        if node_id == self.dialled.as_str() {
            return DiallerStep::Up;
        }
        DiallerStep::Failed(HandshakeFailure::WrongNode {
            dialled: self.dialled.clone(),
            answered: Box::from(node_id),
        })
    }

    /// An answer other than HelloOk arrived: any error message is a refusal, and anything else a protocol violation.
    pub fn on_answer(
        &mut self,
        correlation: CorrelationId,
        shape: AnswerShape,
        detail: &str,
    ) -> DiallerStep {
        if correlation != HELLO_CORRELATION {
            return DiallerStep::Wait;
        }
        let code = match shape {
            AnswerShape::ForwardPublishError(code)
            | AnswerShape::ReplicateError(code)
            | AnswerShape::ForwardCacheError(code) => code,
            AnswerShape::ForwardPublishOk
            | AnswerShape::NotLeader
            | AnswerShape::HelloOk
            | AnswerShape::ReplicateOk
            | AnswerShape::ForwardCacheOk => return self.fail(HandshakeFailure::ProtocolViolation),
        };
        debug_assert!(Family::Hello.allows(shape));
        self.fail(HandshakeFailure::Refused {
            code,
            detail: Box::from(detail),
        })
    }

    /// Fails the handshake because the peer sent data that does not decode as an answer.
    pub fn on_unreadable(&mut self) -> DiallerStep {
        self.fail(HandshakeFailure::ProtocolViolation)
    }

    pub fn on_closed(&mut self, cause: CloseCause) -> DiallerStep {
        self.fail(HandshakeFailure::Closed(cause))
    }

    pub fn on_time(&mut self, now: MonoTime) -> DiallerStep {
        match self.deadline {
            Some(deadline) if now >= deadline => self.fail(HandshakeFailure::TimedOut),
            Some(_) | None => DiallerStep::Wait,
        }
    }

    fn fail(&mut self, failure: HandshakeFailure) -> DiallerStep {
        match self.deadline.take() {
            Some(_) => DiallerStep::Failed(failure),
            None => DiallerStep::Wait,
        }
    }
}
