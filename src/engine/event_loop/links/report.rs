//! What a link tells people: log lines, counters, its place in a status report.

use std::time::{Duration, Instant};

use felix_uring_machines::backoff::Severity;
use felix_uring_machines::handshake::{CloseCause, HandshakeFailure};
use felix_uring_machines::peer::{LinkClose, LinkPhase, LinkReport};

use super::link::Link;
use crate::event_loop::context::Context;
use crate::event_loop::host::{Host, Network};
use crate::metrics::{CloseReason as ClosedBy, HandshakeFault};
use crate::shared::{PathSnapshot, PeerSnapshot};
use crate::throttle::Throttle;
use crate::transport::{CloseReason, Refuser};

/// The TLS alert of two ends without a common application protocol (RFC 7301).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// How often a link that stays down or slow is logged.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// A peer chooses part of the text.
const MAX_ERROR_CHARS: usize = 512;

/// What went wrong since a link was last up.
#[derive(Default)]
pub(super) struct LinkErrors {
    /// What the transport said of the current attempt.
    pub of_transport: Option<String>,
    /// When the transport declared the link lost, until all its requests have ended.
    pub lost_at: Option<Instant>,
    last: Option<String>,
    is_refused: bool,
    /// It has been up, and has at most been closed as unused since.
    is_sound: bool,
    unreachable_line: Throttle,
    refused_line: Throttle,
    overdue_line: Throttle,
}

impl super::Links {
    pub(crate) fn reaches(&self, node: &felix_uring_protocol::ids::NodeId) -> bool {
        let id = self.by_node.get(node).filter(|id| !self.is_silent(**id));
        id.and_then(|id| self.links.get(id.0))
            .is_some_and(|link| link.errors.is_sound)
    }
}

impl Link {
    pub(super) fn report(&mut self, cx: &Context<impl Host>, report: &LinkReport) {
        let (node, errors) = (self.machine.peer(), &mut self.errors);
        errors.is_sound = false;
        match report {
            LinkReport::Up => {
                tracing::info!(peer = %node, core = cx.index, "peer link up");
                *errors = LinkErrors::default();
                errors.is_sound = true;
            }
            LinkReport::NeverUp(failure) => {
                cx.metrics.handshakes_failed.inc(handshake_fault(failure));
                if failure.doubts_address() {
                    cx.state.ask_for_catalog();
                }
                let failures = self.machine.failures();
                let (why, error) = (failure.name(), explain(failure, errors.of_transport.take()));
                let addr = self.addr.map(tracing::field::display);
                errors.last = Some(format!("{why}: {error}"));
                errors.is_refused = failure.severity() == Severity::Refused;
                if errors.is_refused && errors.refused_line.is_due(cx.now, REPEAT_PERIOD) {
                    tracing::error!(peer = %node, addr, why, error, failures, "peer link refused; check certificates, node ids and the peer's address in the catalog; dialled again when the catalog names another address, or after a long wait");
                } else if !errors.is_refused
                    && errors.unreachable_line.is_due(cx.now, REPEAT_PERIOD)
                {
                    tracing::warn!(peer = %node, addr, why, error, failures, "peer link did not come up");
                }
            }
            LinkReport::Lost {
                cause,
                unknown_requests,
            } => {
                errors.last = errors.of_transport.take();
                errors.is_refused = cause.severity() == Severity::Refused;
                // The machine reports the loss after the result of its last request.
                if let Some(at) = errors.lost_at.take() {
                    cx.metrics.link_loss_release_us.record(cx.host.now() - at);
                }
                tracing::warn!(peer = %node, cause = cause.name(), unknown_requests, "peer link lost");
            }
        }
    }

    pub(super) fn report_overdue(&mut self, cx: &Context<impl Host>) {
        if self.errors.overdue_line.is_due(cx.now, REPEAT_PERIOD) {
            let unanswered_bytes = self.machine.held_bytes();
            tracing::warn!(peer = %self.machine.peer(), unanswered_bytes, "replication is not answered within peer-request-timeout-ms; check the speed of the link and of the peer's disk");
        }
    }

    pub(super) fn snapshot(&self, cx: &Context<impl Host>) -> PeerSnapshot {
        let state = match self.machine.phase() {
            LinkPhase::Greeting => "connecting",
            LinkPhase::Backoff if self.errors.is_refused => "refused",
            phase => phase.name(),
        };
        let path = self.conn_id().and_then(|conn| cx.pump.conn_stats(conn));
        let retry_in = self.machine.retry_at().map(|at| at.since(cx.mono));
        PeerSnapshot {
            node_id: self.machine.peer().to_string(),
            address: self.addr.map(|addr| addr.to_string()).unwrap_or_default(),
            state: state.to_owned(),
            in_flight: self.machine.in_flight() as u64,
            failures_in_a_row: self.machine.failures().into(),
            retry_in_ms: retry_in.map(|wait| wait.as_millis() as u64),
            path: path.map(|path| PathSnapshot {
                rtt_us: path.rtt.as_micros() as u64,
                mtu_bytes: path.mtu_bytes.into(),
                black_holes: path.black_holes,
                sent_packets: path.sent_packets,
                lost_packets: path.lost_packets,
            }),
            last_error: self.errors.last.clone(),
        }
    }
}

fn explain(failure: &HandshakeFailure, of_transport: Option<String>) -> String {
    let text = match failure {
        HandshakeFailure::WrongNode { dialled, answered } => {
            format!("dialled {dialled}, but {answered:?} answered")
        }
        HandshakeFailure::Refused { code, detail } => format!("{code:?}, {detail:?}"),
        HandshakeFailure::ProtocolViolation => "the answer does not fit a greeting".to_owned(),
        HandshakeFailure::TimedOut => "no answer within peer-connect-timeout-ms".to_owned(),
        HandshakeFailure::Closed(cause) => of_transport.unwrap_or_else(|| cause.name().to_owned()),
    };
    text.chars().take(MAX_ERROR_CHARS).collect()
}

pub(super) fn close_cause(reason: &CloseReason) -> CloseCause {
    match reason {
        CloseReason::TlsRefused {
            alert: NO_APPLICATION_PROTOCOL,
            ..
        } => CloseCause::NoCommonProtocol,
        CloseReason::TlsRefused {
            by: Refuser::Peer, ..
        } => CloseCause::CertificateRefused,
        CloseReason::TlsRefused {
            by: Refuser::Us, ..
        } => CloseCause::PeerCertificateInvalid,
        CloseReason::TimedOut => CloseCause::TimedOut,
        CloseReason::ApplicationClosed { .. } | CloseReason::Reset | CloseReason::Refused => {
            CloseCause::ClosedByPeer
        }
        CloseReason::LocallyClosed => CloseCause::ClosedLocally,
        CloseReason::VersionMismatch | CloseReason::TransportError { .. } => CloseCause::Transport,
    }
}

/// Why this side closed a connection.
pub(super) fn closed_by_us(reason: LinkClose) -> ClosedBy {
    match reason {
        LinkClose::Idle => ClosedBy::PeerIdle,
        // Retired because the catalog names the peer no more.
        LinkClose::ShuttingDown => ClosedBy::PeerRemoved,
        LinkClose::GreetingFailed | LinkClose::LayoutDispute | LinkClose::ProtocolViolation => {
            ClosedBy::PeerProtocolFault
        }
    }
}

fn handshake_fault(failure: &HandshakeFailure) -> HandshakeFault {
    match failure {
        HandshakeFailure::WrongNode { .. } => HandshakeFault::HelloWrongNode,
        HandshakeFailure::Refused { .. } | HandshakeFailure::ProtocolViolation => {
            HandshakeFault::HelloRefused
        }
        HandshakeFailure::TimedOut => HandshakeFault::PeerTimeout,
        HandshakeFailure::Closed(
            CloseCause::CertificateRefused
            | CloseCause::PeerCertificateInvalid
            | CloseCause::NoCommonProtocol,
        ) => HandshakeFault::PeerTls,
        HandshakeFailure::Closed(_) => HandshakeFault::PeerUnreachable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tls_alert_tells_who_refused_whom() {
        let refused = |by| CloseReason::TlsRefused {
            alert: 45,
            by,
            detail: String::new(),
        };
        assert_eq!(
            close_cause(&refused(Refuser::Peer)),
            CloseCause::CertificateRefused
        );
        assert_eq!(
            close_cause(&refused(Refuser::Us)),
            CloseCause::PeerCertificateInvalid
        );
        for by in [Refuser::Us, Refuser::Peer] {
            let reason = CloseReason::TlsRefused {
                alert: NO_APPLICATION_PROTOCOL,
                by,
                detail: String::new(),
            };
            assert_eq!(close_cause(&reason), CloseCause::NoCommonProtocol);
        }
        let fault = handshake_fault(&HandshakeFailure::Closed(CloseCause::CertificateRefused));
        assert_eq!(fault, HandshakeFault::PeerTls);
    }
}
