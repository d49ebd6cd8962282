//! One stream of a peer: frames in, the greeting, answers out.

use std::time::Duration;

use bytes::BytesMut;
use felix_uring_machines::convert::greeting_of;
use felix_uring_machines::handshake::{Incoming, ListenerAction, StreamPlace};
use felix_uring_machines::outcome::PeerCode;
use felix_uring_protocol::ids::{CorrelationId, Offset};
use felix_uring_protocol::wire::internal::{
    CredentialTable, DecodeError, FatalReason, FrameReader, Hello, Inbound, Kind, Message,
    ReadEvent, Refusal, Role, Text, correlation_of, encode_into, on_request_event, refusal,
};

use super::batches::SharedFrame;
use super::receive_runs::PeerRun;
use super::senders::KnownSenders;
use super::{Connection, Load};
use crate::event_loop::context::{Context, Slots, Timer, peer_code};
use crate::event_loop::host::{Host, Network};
use crate::event_loop::internal_fault::internal_fault;
use crate::event_loop::replication::Leader;
use crate::metrics::{self, FrameFault, HandshakeFault, InternalKind};
use crate::transport::{ConnId, ReadEnd, StreamId};

/// No DNS name is longer.
const MAX_LOGGED_NAME_CHARS: usize = 253;
/// How long a refused connection stays for its refusal to arrive.
const REFUSAL_LINGER: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct StreamState {
    reader: FrameReader,
    /// A frame that waits for the greeting on another stream.
    held: Option<ReadEvent>,
    pub credentials: CredentialTable,
    pub senders: KnownSenders,
    peer_finished: bool,
    /// The reader may hold whole frames.
    has_unread: bool,
    pub in_flight: usize,
    /// Its last request was no forward.
    pub is_replication: bool,
}

/// A stream with everything around it, looked up once for each input.
pub(super) struct PeerStream<'a, H: Host> {
    pub cx: &'a mut Context<H>,
    pub id: (ConnId, StreamId),
    pub conn: &'a mut Connection,
    pub state: &'a mut StreamState,
    pub load: &'a mut Load,
    pub frames: &'a mut Slots<SharedFrame>,
    pub runs: &'a mut Slots<PeerRun>,
}

/// The code and the detail that a refused request is answered with.
pub(super) type PeerRefusal<'a> = (PeerCode, &'a str);

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn read(&mut self, leader: &Leader) {
        let awaits_greeting = self.state.held.is_some() && self.conn.handshake.peer().is_none();
        // Buffered frames first, or more would be read than is worked on.
        if awaits_greeting || !self.take_frames(leader) {
            return;
        }
        let ((conn, stream), reader) = (self.id, &mut self.state.reader);
        let (bytes, end) = self.cx.read_stream(conn, stream, |it| reader.push(it));
        self.cx.metrics.peer_bytes_in.add(bytes);
        if matches!(end, ReadEnd::Reset(_) | ReadEnd::Closed) {
            *reader = FrameReader::new();
        }
        self.state.peer_finished |= !matches!(end, ReadEnd::Limit | ReadEnd::Blocked);
        self.state.has_unread = true;
        self.take_frames(leader);
    }

    /// True when no whole frame is left and there is room for more.
    fn take_frames(&mut self, leader: &Leader) -> bool {
        loop {
            if self.is_full() {
                self.load.paused.insert(self.id);
                return false;
            }
            let StreamState { held, reader, .. } = self.state;
            let Some(event) = held.take().or_else(|| reader.next()) else {
                self.state.has_unread = false;
                return true;
            };
            if !self.handle_frame(leader, event) || self.conn.fault.is_some() {
                return false;
            }
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.load.is_full(self.cx, self.state.is_replication) || self.cx.has_unsent_backlog(self.id)
    }

    /// False when the stream must not be read on now.
    fn handle_frame(&mut self, leader: &Leader, event: ReadEvent) -> bool {
        let is_greeted = self.conn.handshake.is_greeted();
        // Only a frame before the greeting can be held.
        let early = (!is_greeted).then(|| event.clone());
        let inbound = match event {
            // These batches are read in place, on their shards' cores.
            ReadEvent::Frame {
                kind: Kind::MultiRecords,
                body,
            } if is_greeted => {
                self.replicate_all(correlation_of(&body).unwrap_or_default(), body);
                return true;
            }
            // Before the greeting, such a request is refused as by a broker that lacks the kind.
            ReadEvent::Frame { kind, body }
                if !is_greeted && kind.is_optional() && kind.role() == Role::Request =>
            {
                on_request_event(ReadEvent::Unknown {
                    kind: kind.code(),
                    correlation: correlation_of(&body).unwrap_or_default(),
                })
            }
            event => on_request_event(event),
        };
        let m = &self.cx.metrics;
        let Some(incoming) = greeting_of(&inbound) else {
            if let Inbound::Close(reason) = inbound {
                m.frames_refused.inc(fatal_fault(reason));
                self.conn.fault = Some(reason.name());
            }
            return false;
        };
        let (conn, stream) = self.id;
        let place = match self.conn.first_stream == Some(stream) {
            true => StreamPlace::First,
            false => StreamPlace::Later,
        };
        match self.conn.handshake.on_frame(place, incoming) {
            ListenerAction::Deliver => match inbound {
                Inbound::Request(message) => self.handle_request(leader, message),
                // The run may have carried a credential, so the two ends would disagree about their handles.
                Inbound::Refuse {
                    error:
                        DecodeError::Body {
                            kind: Kind::SharedRun,
                            ..
                        },
                    ..
                } => self.close_for_unreadable("a frame of several publishes cannot be read"),
                Inbound::Refuse { answer, .. } => {
                    m.frames_refused.inc(FrameFault::PeerBody);
                    self.count_refusal(PeerCode::Malformed);
                    self.answer(&answer);
                }
                Inbound::StrayAnswer { .. } | Inbound::Close(_) => {}
            },
            ListenerAction::Greet {
                correlation,
                node_id,
            } => {
                m.peer_requests.inc(InternalKind::Hello);
                self.answer(&Message::HelloOk(Hello {
                    correlation,
                    node_id: Text::shortened(node_id.as_str()),
                }));
                let early = self.conn.early_streams.drain(..);
                self.cx.read_again.extend(early.map(|it| (conn, it)));
            }
            ListenerAction::Refuse {
                correlation,
                code,
                detail,
            } => {
                m.frames_refused.inc(match code {
                    PeerCode::UnsupportedKind => FrameFault::PeerUnknownKind,
                    _ => FrameFault::PeerBody,
                });
                self.refuse_any_kind(correlation, (code, detail));
            }
            ListenerAction::RefuseAndClose {
                correlation,
                code,
                reason,
            } => {
                let reason = reason.name();
                if let Incoming::Hello { node_id, .. } = incoming {
                    let claimed: String = node_id.chars().take(MAX_LOGGED_NAME_CHARS).collect();
                    let proven = self.conn.holder.as_deref().unwrap_or_default();
                    tracing::warn!(remote = %self.conn.remote, claimed, proven, "refused a peer's name: {reason}");
                }
                m.handshakes_failed
                    .inc(HandshakeFault::HelloNameNotInCertificate);
                self.answer(&common_refusal(correlation, (code, reason)));
                let at = self.cx.mono + REFUSAL_LINGER;
                self.cx.timers.push(at, Timer::ClosePeer { conn, reason });
                return false;
            }
            ListenerAction::Hold => {
                self.state.held = early;
                self.conn.early_streams.push(stream);
                return false;
            }
            ListenerAction::Drop => m.frames_refused.inc(FrameFault::PeerUnexpectedAnswer),
            ListenerAction::Close { reason } => {
                m.frames_refused.inc(FrameFault::PeerBeforeHello);
                self.conn.fault = Some(reason.name());
            }
            ListenerAction::Ignore => return false,
        }
        true
    }

    /// Answers with an error in the shape that requests of this kind expect.
    pub(super) fn refuse(
        &mut self,
        kind: Kind,
        id: CorrelationId,
        (code, detail): PeerRefusal<'_>,
    ) {
        self.count_refusal(code);
        self.answer(&refusal(kind, id, code, Offset(0), detail));
    }

    /// Refuses a request whose kind is unknown, or has no error message of its own.
    pub(super) fn refuse_any_kind(&mut self, id: CorrelationId, refusal: PeerRefusal<'_>) {
        self.count_refusal(refusal.0);
        self.answer(&common_refusal(id, refusal));
    }

    pub(super) fn count_refusal(&self, code: PeerCode) {
        self.cx.metrics.peer_requests_refused.inc(peer_code(code));
    }

    pub(super) fn count_redirect(&self) {
        self.cx
            .metrics
            .peer_requests_refused
            .inc(metrics::PeerCode::NotLeader);
    }

    /// For a frame after which the two ends would disagree about what is owed, or about their handles.
    pub(super) fn close_for_unreadable(&mut self, reason: &'static str) {
        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
        self.conn.fault = Some(reason);
    }

    pub(super) fn answer(&mut self, answer: &Message) {
        let mut frame = BytesMut::new();
        match encode_into(answer, &mut frame) {
            Ok(()) => self.send(&frame),
            Err(error) => {
                self.close_for_fault(format_args!("an answer cannot be encoded: {error}"))
            }
        }
    }

    /// For a request that a bug leaves without an answer. Closing tells the peer at once that its outcome is unknown.
    #[track_caller]
    pub(super) fn close_for_fault(&mut self, what: impl std::fmt::Display) {
        internal_fault(&self.cx.metrics, what);
        self.conn.fault = Some("a request cannot be answered");
    }

    pub(super) fn send(&mut self, frame: &[u8]) {
        self.cx.metrics.peer_bytes_out.add(frame.len() as u64);
        if self.cx.pump.send_copy(self.id.0, self.id.1, frame).is_err() {
            self.cx.metrics.peer_answers_dropped.inc();
        }
    }

    /// Finishes this side once the peer has finished and everything is answered.
    pub(super) fn try_finish(&mut self) -> bool {
        if !self.state.peer_finished || self.state.in_flight > 0 || self.state.has_unread {
            return false;
        }
        if self.state.reader.finish().is_err() {
            self.cx
                .metrics
                .frames_refused
                .inc(FrameFault::PeerTruncated);
        }
        let _ = self.cx.pump.finish(self.id.0, self.id.1);
        true
    }
}

/// The error message of a publish, which every implementation reads as the answer to any request.
fn common_refusal(correlation: CorrelationId, (code, detail): PeerRefusal<'_>) -> Message {
    Message::ForwardPublishError(Refusal {
        correlation,
        code,
        detail: Text::shortened(detail),
    })
}

fn fatal_fault(reason: FatalReason) -> FrameFault {
    match reason {
        FatalReason::WrongMagic { .. } => FrameFault::PeerMagic,
        FatalReason::WrongVersion { .. } => FrameFault::PeerVersion,
        FatalReason::LengthOverLimit { .. } => FrameFault::PeerTooLarge,
        FatalReason::NoCorrelationId { .. } => FrameFault::PeerNoCorrelation,
    }
}
