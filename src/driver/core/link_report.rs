//! What a link tells people: log lines, counters, its place in a status report.

use std::time::Duration;

use crate::driver::core::host::{Host, Network};
use crate::ids::NodeId;
use crate::logging::Throttle;
use crate::metrics::{CloseReason as ClosedBy, HandshakeFault};
use crate::proto::backoff::Severity;
use crate::proto::handshake::{CloseCause, HandshakeFailure};
use crate::proto::peer::{LinkClose, LinkPhase, LinkReport};

use super::EventLoop;
use crate::driver::quic::{CloseReason, ConnStats, Refuser};

/// The TLS alert of two ends without a common application protocol (RFC 7301).
const NO_APPLICATION_PROTOCOL: u8 = 120;

/// How often a link that stays down is logged.
const REPEAT_PERIOD: Duration = Duration::from_secs(60);
/// A peer chooses part of the text.
const MAX_ERROR_CHARS: usize = 512;

/// What went wrong since a link was last up.
#[derive(Default)]
pub(super) struct LinkErrors {
    /// What the transport said of the current attempt.
    pub of_transport: Option<String>,
    last: Option<String>,
    is_refused: bool,
    unreachable_line: Throttle,
    refused_line: Throttle,
}

/// A link's place in a status report.
pub(super) struct LinkStatus {
    pub node: NodeId,
    pub addr: String,
    pub phase: LinkPhase,
    pub is_refused: bool,
    pub in_flight: usize,
    pub failures: u64,
    pub retry_in: Option<Duration>,
    pub path: Option<ConnStats>,
    pub last_error: Option<String>,
}

impl<H: Host> EventLoop<H> {
    pub(super) fn report_link(&mut self, node: &NodeId, report: LinkReport) {
        match report {
            LinkReport::Up => {
                tracing::info!(peer = %node, core = self.cx.index, "peer link up");
                if let Some(link) = self.links.get_mut(node) {
                    link.errors = LinkErrors::default();
                }
                self.leader.handle_link_up(&mut self.cx, node);
            }
            LinkReport::NeverUp(failure) => {
                self.leader.wake_queue(node);
                self.cx
                    .metrics
                    .handshakes_failed
                    .inc(handshake_fault(&failure));
                if failure.doubts_address() {
                    self.cx.state.ask_for_catalog();
                }
                self.note_failed_dial(node, &failure);
                self.try_next_address(node);
            }
            LinkReport::Lost {
                cause,
                unknown_requests,
            } => {
                self.leader.wake_queue(node);
                if let Some(link) = self.links.get_mut(node) {
                    link.errors.last = link.errors.of_transport.take();
                    link.errors.is_refused = cause.severity() == Severity::Refused;
                }
                // The machine reports the loss behind the last result of what waited.
                if let Some(at) = self.links.get_mut(node).and_then(|l| l.lost_at.take()) {
                    self.cx
                        .metrics
                        .link_loss_release_us
                        .record(self.cx.host.now() - at);
                }
                tracing::warn!(peer = %node, cause = cause.name(), unknown_requests, "peer link lost");
            }
        }
    }

    fn note_failed_dial(&mut self, node: &NodeId, failure: &HandshakeFailure) {
        let Some(link) = self.links.get_mut(node) else {
            return;
        };
        let (errors, failures) = (&mut link.errors, link.machine.failures());
        let (why, error) = (failure.name(), explain(failure, errors.of_transport.take()));
        let addr = link.addr.map(tracing::field::display);
        errors.last = Some(format!("{why}: {error}"));
        errors.is_refused = failure.severity() == Severity::Refused;
        if errors.is_refused && errors.refused_line.is_due(self.cx.now, REPEAT_PERIOD) {
            tracing::error!(peer = %node, addr, why, error, failures, "peer link refused; check certificates, node ids and the peer's address in the catalog; dialled again when the catalog names another address, or after a long wait");
        } else if !errors.is_refused && errors.unreachable_line.is_due(self.cx.now, REPEAT_PERIOD) {
            tracing::warn!(peer = %node, addr, why, error, failures, "peer link did not come up");
        }
    }

    pub(super) fn link_status(&self) -> Vec<LinkStatus> {
        self.links
            .iter()
            .map(|(node, link)| LinkStatus {
                node: node.clone(),
                addr: link.addr.map(|addr| addr.to_string()).unwrap_or_default(),
                phase: link.machine.phase(),
                in_flight: link.machine.in_flight(),
                failures: u64::from(link.machine.failures()),
                retry_in: link.machine.retry_at().map(|at| at.since(self.cx.mono)),
                path: link
                    .conn
                    .as_ref()
                    .and_then(|c| self.cx.pump.conn_stats(c.id)),
                last_error: link.errors.last.clone(),
                is_refused: link.errors.is_refused,
            })
            .collect()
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
