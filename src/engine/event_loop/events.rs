//! What the transport reports: whose connection it is about, and how connections end.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use felix_uring_protocol::tls_refusal::TlsRefusal;

use super::EventLoop;
use super::clients::Router;
use super::context::CoreMessage;
use crate::event_loop::host::{CLIENT_ENDPOINT, Host, Mesh};
use crate::metrics::{CloseReason as ClosedBy, HandshakeFault, Label};
use crate::throttle::Throttle;
use crate::transport::{CloseReason, ConnId, EndpointId, PumpEvent, Refuser, Side, StreamId};

/// Whoever goes on trying must not fill the log: one line a second for each kind of failure.
#[derive(Default)]
pub(super) struct HandshakeLines(HashMap<usize, Throttle>);

impl HandshakeLines {
    fn is_due(&mut self, fault: HandshakeFault, now: Instant) -> bool {
        let line = self.0.entry(fault.index()).or_default();
        line.is_due(now, Duration::from_secs(1))
    }
}

impl<H: Host> EventLoop<H> {
    pub(super) fn on_pump_event(&mut self, event: PumpEvent) {
        let cx = &mut self.cx;
        match event {
            PumpEvent::Connected {
                conn,
                endpoint,
                side,
                remote,
                peer_certificates,
                ..
            } => match (side, endpoint == CLIENT_ENDPOINT) {
                (Side::Client, _) => self.links.handle_connected(cx, conn),
                (Side::Server, true) => self.clients.handle_connected(cx, conn, remote),
                (Side::Server, false) => {
                    self.peers
                        .handle_connected(cx, conn, remote, &peer_certificates)
                }
            },
            PumpEvent::HandshakeFailed {
                conn,
                endpoint,
                side,
                remote,
                reason,
            } => {
                self.on_handshake_failed(conn, endpoint, side, remote, &reason);
            }
            PumpEvent::StreamOpened { conn, stream, bi } => {
                if self.clients.owns(conn) {
                    self.clients.handle_stream_opened(cx, conn, stream, bi);
                } else {
                    self.peers.handle_stream_opened(cx, conn, stream, bi);
                }
            }
            PumpEvent::Readable { conn, stream } => self.on_readable(conn, stream),
            PumpEvent::Drained { conn, stream } => {
                cx.recount_unread((conn, stream));
                self.clients
                    .subscriptions_mut()
                    .handle_drained(cx, conn, stream);
            }
            PumpEvent::StreamStopped { conn, stream, .. } => {
                if self.clients.owns(conn) {
                    self.clients.handle_stream_stopped(cx, (conn, stream));
                } else {
                    self.links.handle_stream_stopped(cx, conn);
                }
            }
            PumpEvent::StreamFinished { .. } | PumpEvent::StreamsAvailable { .. } => {}
            PumpEvent::Closed { conn, reason } => self.on_closed(conn, &reason),
            PumpEvent::Stray {
                core,
                endpoint,
                datagram,
            } => {
                let message = CoreMessage::Stray { endpoint, datagram };
                match self.cx.port.try_send(usize::from(core), message) {
                    Ok(()) => self.cx.metrics.strays_handed_over.inc(),
                    // The transport repairs a lost datagram; a queue here would only delay it.
                    Err(_) => self.cx.metrics.strays_dropped.inc(),
                }
            }
        }
    }

    pub(super) fn on_readable(&mut self, conn: ConnId, stream: StreamId) {
        let (cx, leader) = (&mut self.cx, &mut self.leader);
        if self.clients.owns(conn) {
            let router = Router {
                leader,
                links: &mut self.links,
                forwards: &mut self.forwards,
            };
            self.clients.handle_readable(cx, router, (conn, stream));
        } else if self.peers.owns(conn) {
            self.peers.handle_readable(cx, leader, conn, stream);
        } else {
            self.links.handle_readable(cx, conn, stream);
            while let Some((run, answer)) = self.links.poll_run_answer() {
                let stored = self
                    .forwards
                    .handle_run_answer(cx, &mut self.links, run, answer);
                if let Some((owner, batches)) = stored {
                    self.clients.handle_stored(cx, Some(&owner), &batches);
                }
            }
        }
    }

    fn on_closed(&mut self, conn: ConnId, reason: &CloseReason) {
        let cx = &mut self.cx;
        let (client_end, peer_end) = closed_by(reason);
        if self.clients.owns(conn) {
            tracing::debug!(%reason, "client connection closed");
            cx.metrics.connections_closed.inc(client_end);
            self.clients.handle_closed(cx, conn);
        } else if self.peers.owns(conn) {
            cx.metrics.connections_closed.inc(peer_end);
            self.peers.handle_closed(conn, reason);
        } else if self.links.handle_closed(cx, conn, reason) {
            cx.metrics.connections_closed.inc(peer_end);
        }
    }

    fn on_handshake_failed(
        &mut self,
        conn: Option<ConnId>,
        endpoint: EndpointId,
        side: Side,
        remote: std::net::SocketAddr,
        reason: &CloseReason,
    ) {
        if side == Side::Client {
            if let Some(conn) = conn {
                self.on_closed(conn, reason);
            }
            return;
        }
        let is_client = endpoint == CLIENT_ENDPOINT;
        let fault = match (is_client, reason) {
            (true, CloseReason::TlsRefused { alert: 120, .. }) => HandshakeFault::ClientAlpn,
            (true, CloseReason::TlsRefused { .. }) => HandshakeFault::ClientTls,
            (true, CloseReason::Refused) => HandshakeFault::ClientLimit,
            (true, _) => HandshakeFault::ClientTimeout,
            (false, CloseReason::TlsRefused { .. }) => HandshakeFault::PeerTls,
            (false, CloseReason::Refused) => HandshakeFault::PeerLimit,
            (false, _) => HandshakeFault::PeerTimeout,
        };
        self.cx.metrics.handshakes_failed.inc(fault);
        if !self.handshake_lines.is_due(fault, self.cx.now) {
            return;
        }
        match (is_client, reason) {
            (_, CloseReason::Refused) => {
                let limit = match is_client {
                    true => "max-connections",
                    false => "peer-connections",
                };
                tracing::warn!(%remote, limit, "connections are refused: there are too many");
            }
            (
                false,
                CloseReason::TlsRefused {
                    by: Refuser::Us,
                    alert,
                    ..
                },
            ) => {
                let refused = refused_peer(*alert);
                tracing::warn!(%remote, %reason, "{refused}");
            }
            (false, _) => tracing::warn!(%remote, %reason, "a peer's handshake failed"),
            (true, _) => tracing::debug!(%remote, %reason, "a client's handshake failed"),
        }
    }
}

/// What of a peer was refused with a TLS alert of ours.
fn refused_peer(alert: u8) -> &'static str {
    match TlsRefusal::from_alert(alert) {
        TlsRefusal::WrongProtocol => {
            "refused a peer's connection: it does not offer the brokers' protocol; this is the internal port"
        }
        TlsRefusal::Other => "refused a peer's handshake",
        TlsRefusal::NoCertificate
        | TlsRefusal::UnknownIssuer
        | TlsRefusal::OutsideValidity
        | TlsRefusal::WrongName
        | TlsRefusal::WrongUsage
        | TlsRefusal::Revoked
        | TlsRefusal::NotAcceptable
        | TlsRefusal::BadSignature => "refused a peer's certificate",
    }
}

/// Why a connection ended, as a client's and as a broker's, when this side did not end it.
fn closed_by(reason: &CloseReason) -> (ClosedBy, ClosedBy) {
    match reason {
        CloseReason::ApplicationClosed { .. } => (ClosedBy::ClientClosed, ClosedBy::PeerClosed),
        CloseReason::TimedOut => (ClosedBy::ClientIdle, ClosedBy::PeerIdle),
        CloseReason::Reset => (ClosedBy::ClientReset, ClosedBy::PeerReset),
        CloseReason::LocallyClosed => (ClosedBy::ClientDraining, ClosedBy::PeerDraining),
        CloseReason::TlsRefused { .. }
        | CloseReason::Refused
        | CloseReason::VersionMismatch
        | CloseReason::TransportError { .. } => {
            (ClosedBy::ClientTransportError, ClosedBy::PeerTransportError)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_protocol_is_not_told_as_a_certificate() {
        for (alert, said) in [(120, "protocol"), (48, "certificate"), (40, "handshake")] {
            assert!(refused_peer(alert).contains(said), "{alert}");
        }
        assert!(!refused_peer(120).contains("certificate"));
    }
}
