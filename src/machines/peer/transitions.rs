//! The state transitions of a [`PeerLink`]. The methods in `link.rs` call them.
//!
//! Every request gets exactly one result, and none is sent unless the link is up.

use felix_uring_protocol::ids::CorrelationId;
use felix_uring_protocol::wire::internal::Kind;

use super::link::{InFlight, PeerLink, State};
use super::transfer::Transfer;
use super::{Answer, ConnectionEpoch, LinkAction, LinkClose, LinkReport, Placed, Request};
use crate::MonoTime;
use crate::backoff::Severity;
use crate::correlation::{Completion, Family};
use crate::handshake::{CloseCause, DiallerStep, HandshakeFailure};
use crate::outcome::{ForwardKind, NotSentCause, PeerCode, PeerError, SendResult, UnknownCause};

impl<T: Copy, R> PeerLink<T, R> {
    pub(super) fn has_room(&self, bytes: u32) -> bool {
        let held = self.waiting.len() + self.in_flight.len();
        held < self.limits.in_flight
            && (held == 0 || self.held_bytes() + u64::from(bytes) <= self.limits.in_flight_bytes)
    }

    #[inline]
    pub(super) fn is_refused(&self, token: T) -> bool {
        self.refused_kinds
            .iter()
            .any(|kind| (self.optional_kind)(token) == Some(*kind))
    }

    pub(super) fn enqueue(&mut self, request: Request<T>) {
        self.waiting_bytes += u64::from(request.bytes);
        self.waiting.push_back(request);
    }

    pub(super) fn dial(&mut self, now: MonoTime) {
        self.epoch = ConnectionEpoch(self.epoch.0.wrapping_add(1));
        self.legacy_only = false;
        self.refused_kinds.clear();
        self.state = State::Connecting {
            deadline: now + self.limits.connect_timeout,
        };
        self.actions
            .push_back(LinkAction::Dial { epoch: self.epoch });
    }

    pub(super) fn transmit(&mut self, now: MonoTime, request: Request<T>) {
        let token = request.token;
        if self.is_refused(token) {
            let refusal = SendResult::Error(PeerError::bare(PeerCode::UnsupportedKind));
            return self.done(token, request.kind, refusal);
        }
        match self.put_in_flight(now, &request) {
            Some(Placed {
                stream,
                correlation,
                kind,
            }) => self.actions.push_back(LinkAction::Transmit {
                token,
                stream,
                correlation,
                kind,
            }),
            None => {
                self.not_sent(token, self.kind_of(&request), NotSentCause::InFlightFull);
            }
        }
    }

    fn kind_of(&self, request: &Request<T>) -> ForwardKind {
        if self.legacy_only {
            ForwardKind::Legacy
        } else {
            request.kind
        }
    }

    /// `None` if all slots are taken.
    #[inline]
    pub(super) fn put_in_flight(&mut self, now: MonoTime, request: &Request<T>) -> Option<Placed> {
        let kind = self.kind_of(request);
        let stream = self.streams.place(request.bytes, request.pin);
        let sent = InFlight {
            token: request.token,
            family: request.family,
            kind,
            bytes: request.bytes,
            stream,
            transfer: Transfer::Unknown,
        };
        let deadline = now + self.limits.request_timeout;
        let Ok(correlation) = self.in_flight.reserve(sent, request.family, deadline) else {
            self.streams.remove(stream, request.bytes);
            return None;
        };
        Some(Placed {
            stream,
            correlation,
            kind,
        })
    }

    pub(super) fn after_greeting_step(&mut self, now: MonoTime, step: DiallerStep) {
        match step {
            DiallerStep::Wait => {}
            DiallerStep::Up => {
                self.state = State::Up {
                    since: now,
                    used: now,
                };
                self.actions.push_back(LinkAction::Report(LinkReport::Up));
                self.waiting_bytes = 0;
                for request in std::mem::take(&mut self.waiting) {
                    self.transmit(now, request);
                }
            }
            DiallerStep::Failed(failure) => {
                let must_close = !matches!(failure, HandshakeFailure::Closed(_));
                self.never_up(now, failure, must_close);
            }
        }
    }

    pub(super) fn settle(&mut self, now: MonoTime, correlation: CorrelationId, answer: Answer<R>) {
        match self.in_flight.complete(correlation, answer.shape()) {
            Completion::Late => {}
            Completion::Violation(sent) => {
                self.end_unknown(sent, UnknownCause::ProtocolViolation);
                self.break_off(now);
            }
            Completion::Matched(sent) => {
                self.streams.remove(sent.stream, sent.bytes);
                if sent.transfer == Transfer::Marker {
                    self.on_marker_ended(now, sent.stream);
                }
                self.deliver(now, sent, answer);
                self.finish_drain_when_empty(now);
            }
        }
    }

    pub(super) fn deliver(&mut self, now: MonoTime, sent: InFlight<T>, answer: Answer<R>) {
        let result = match answer {
            Answer::PublishOk(reply) | Answer::CacheOk(reply) | Answer::ReplicateOk(reply) => {
                SendResult::Ok(reply)
            }
            Answer::NotLeader(redirect) => SendResult::NotLeader(redirect),
            Answer::NotLeaderUnnamed => SendResult::Error(PeerError::bare(PeerCode::Unavailable)),
            Answer::PublishError(error)
            | Answer::CacheError(error)
            | Answer::ReplicateError(error) => {
                self.note_refusal(now, &sent, error.code);
                SendResult::Error(error)
            }
            // Cannot happen: `HelloOk` is not a valid answer to any request, so `settle` has already rejected it.
            Answer::HelloOk { .. } => SendResult::Unknown(UnknownCause::ProtocolViolation),
        };
        self.done(sent.token, sent.kind, result);
    }

    pub(super) fn note_refusal(&mut self, now: MonoTime, sent: &InFlight<T>, code: PeerCode) {
        let is_forward = matches!(
            sent.family,
            Family::Publish | Family::Cache | Family::CacheKey
        );
        let optional_kind = (self.optional_kind)(sent.token);
        if let Some(kind) = optional_kind.filter(|kind| refuses_kind(*kind, code))
            && !self.refused_kinds.contains(&kind)
        {
            self.refused_kinds.push(kind);
        }
        match code {
            PeerCode::UnsupportedKind => {
                let has_base_kind = is_forward && optional_kind.is_none();
                self.legacy_only |= has_base_kind && sent.kind == ForwardKind::Authorized;
            }
            // Keep the link: a replicated batch may have been damaged in transit and is resent, and a client can cause
            // `Malformed` with an invalid value for a cache put or counter add. For any other request, `Malformed`
            // means that the two brokers disagree about a message format.
            PeerCode::Malformed
                if matches!(sent.family, Family::ReplicateRecords | Family::Cache) => {}
            PeerCode::Malformed => {
                if let State::Up { since, .. } = self.state {
                    self.drain(now, since, LinkClose::LayoutDispute);
                }
            }
            PeerCode::StaleRoute
            | PeerCode::Unavailable
            | PeerCode::Unauthorized
            | PeerCode::Overload
            | PeerCode::ProtocolVersion
            | PeerCode::StorageFailed
            | PeerCode::LogGap
            | PeerCode::LogConflict
            | PeerCode::FencedEpoch => {}
        }
    }

    /// Closes the connection after a protocol violation by the peer. Requests in flight end with an unknown outcome.
    pub(super) fn break_off(&mut self, now: MonoTime) {
        self.close(LinkClose::ProtocolViolation);
        let unknown = UnknownCause::ProtocolViolation;
        if let State::Up { since, .. } = self.state {
            return self.lose(now, since, CloseCause::ClosedLocally, unknown);
        }
        self.fail_in_flight(unknown);
        self.after_drain(now);
    }

    pub(super) fn lose(
        &mut self,
        now: MonoTime,
        since: MonoTime,
        cause: CloseCause,
        unknown: UnknownCause,
    ) {
        let unknown_requests = self.in_flight.len();
        self.fail_in_flight(unknown);
        let until = match cause.severity() {
            Severity::Passing => self.backoff.on_link_lost(now, since),
            Severity::Refused => self.backoff.on_failure(now, Severity::Refused),
        };
        self.state = State::Backoff { until };
        self.actions.push_back(LinkAction::Report(LinkReport::Lost {
            cause,
            unknown_requests,
        }));
    }

    pub(super) fn never_up(&mut self, now: MonoTime, failure: HandshakeFailure, must_close: bool) {
        if must_close {
            self.close(LinkClose::GreetingFailed);
        }
        let severity = failure.severity();
        let until = self.backoff.on_failure(now, severity);
        self.state = State::Backoff { until };
        self.actions
            .push_back(LinkAction::Report(LinkReport::NeverUp(failure)));
        self.fail_waiting(NotSentCause::Unreachable);
    }

    pub(super) fn drain(&mut self, now: MonoTime, since: MonoTime, reason: LinkClose) {
        self.state = State::Draining {
            deadline: now + self.limits.drain_timeout,
            up_since: since,
            reason,
        };
    }

    pub(super) fn finish_drain_when_empty(&mut self, now: MonoTime) {
        if let (&State::Draining { reason, .. }, true) = (&self.state, self.in_flight.is_empty()) {
            self.close(reason);
            self.after_drain(now);
        }
    }

    pub(super) fn after_drain(&mut self, now: MonoTime) {
        let State::Draining {
            up_since, reason, ..
        } = self.state
        else {
            return;
        };
        self.state = match reason {
            LinkClose::ShuttingDown => State::Retired,
            LinkClose::Idle => {
                self.backoff.on_link_closed(now, up_since);
                State::Idle
            }
            // Back off, because a new connection would run into the same handshake or protocol error.
            LinkClose::GreetingFailed | LinkClose::LayoutDispute | LinkClose::ProtocolViolation => {
                State::Backoff {
                    until: self.backoff.on_link_lost(now, up_since),
                }
            }
        };
    }

    pub(super) fn expire(&mut self, now: MonoTime) {
        while let Some(overdue) = self.in_flight.first_overdue(now) {
            if self.awaits_transfer(now, overdue) {
                self.in_flight
                    .postpone(overdue, now + self.limits.request_timeout);
                continue;
            }
            let expired = self.in_flight.expire(now).next();
            if let Some((_, sent)) = expired {
                self.end_unknown(sent, UnknownCause::Timeout);
            }
        }
    }

    pub(super) fn fail_in_flight(&mut self, cause: UnknownCause) {
        for (_, sent) in Vec::from_iter(self.in_flight.fail_all()) {
            self.end_unknown(sent, cause);
        }
    }

    fn end_unknown(&mut self, sent: InFlight<T>, cause: UnknownCause) {
        self.streams.remove(sent.stream, sent.bytes);
        self.done(sent.token, sent.kind, SendResult::Unknown(cause));
    }

    pub(super) fn fail_waiting(&mut self, cause: NotSentCause) {
        self.waiting_bytes = 0;
        for request in std::mem::take(&mut self.waiting) {
            self.not_sent(request.token, request.kind, cause);
        }
    }

    pub(super) fn close(&mut self, reason: LinkClose) {
        self.actions.push_back(LinkAction::Close {
            epoch: self.epoch,
            reason,
        });
    }

    pub(super) fn not_sent(&mut self, token: T, sent_as: ForwardKind, cause: NotSentCause) {
        self.done(token, sent_as, SendResult::NotSent(cause));
    }

    pub(super) fn done(&mut self, token: T, sent_as: ForwardKind, result: SendResult<R>) {
        self.actions.push_back(LinkAction::Done {
            token,
            sent_as,
            result,
        });
    }
}

/// Whether an error says that the peer lacks the kind. Some foreign peers answer `Malformed` to every unknown kind, but
/// that counts only where the content of one request cannot be the cause.
fn refuses_kind(kind: Kind, code: PeerCode) -> bool {
    let has_no_bad_content = matches!(kind, Kind::Survey | Kind::GroupNames | Kind::Fence);
    code == PeerCode::UnsupportedKind || (code == PeerCode::Malformed && has_no_bad_content)
}
