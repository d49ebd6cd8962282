//! The state machine of one link. A *layout dispute* arises when the peer cannot decode a request.
//!
//! ```text
//! Idle --request--> Connecting --connected--> Greeting --HelloOk--> Up --idle--> Idle
//!                       |                        |                   |--layout dispute--> Draining --> Backoff
//!                       +------ failure ---------+                   +--lost--> Backoff
//!                                  v
//!                               Backoff --request after the window--> Connecting
//! any --shut_down--> Draining --> Retired
//! ```
//!
//! Invariants:
//! * LINK-1: every call of `request` leads to exactly one `Done`.
//! * LINK-2: a request ends as `NotSent` only if it got no `Transmit`, or the driver called `on_unwritten` for it.
//! * LINK-3: nothing is transmitted unless the link is up.
//! * LINK-4: when a connection ends, every request in flight on it gets its `Done` at once.
//! * LINK-5: an optional kind that the peer has refused is not transmitted again on that connection.

use std::collections::VecDeque;

use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::Kind;

use super::transfer::{Markers, Transfer};
use super::{
    Answer, ConnectionEpoch, LinkAction, LinkClose, LinkLimits, LinkPhase, Placed, Request,
    StreamSlot, Streams,
};
use crate::MonoTime;
use crate::backoff::Backoff;
use crate::correlation::{Family, Slots};
use crate::handshake::{
    CloseCause, DiallerHandshake, DiallerStep, HELLO_CORRELATION, HandshakeFailure,
};
use crate::outcome::{ForwardKind, NotSentCause, UnknownCause};

#[derive(Debug)]
pub(super) enum State {
    Idle,
    Connecting {
        deadline: MonoTime,
    },
    Greeting {
        handshake: DiallerHandshake,
    },
    Up {
        since: MonoTime,
        used: MonoTime,
    },
    Draining {
        deadline: MonoTime,
        up_since: MonoTime,
        reason: LinkClose,
    },
    Backoff {
        until: MonoTime,
    },
    Retired,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct InFlight<T> {
    pub(super) token: T,
    pub(super) family: Family,
    pub(super) kind: ForwardKind,
    pub(super) bytes: u32,
    pub(super) stream: StreamSlot,
    pub(super) transfer: Transfer,
}

/// One core's link to one peer. `T` is the caller's id for a request, and `R` the payload of a successful answer.
#[derive(Debug)]
pub struct PeerLink<T, R> {
    pub(super) peer: NodeId,
    pub(super) limits: LinkLimits,
    pub(super) state: State,
    pub(super) epoch: ConnectionEpoch,
    pub(super) backoff: Backoff,
    pub(super) waiting: VecDeque<Request<T>>,
    pub(super) waiting_bytes: u64,
    pub(super) in_flight: Slots<InFlight<T>>,
    pub(super) streams: Streams,
    pub(super) markers: Option<Markers<T>>,
    /// The peer does not support the forwards that carry a credential.
    pub(super) legacy_only: bool,
    pub(super) optional_kind: fn(T) -> Option<Kind>,
    /// The optional kinds that the peer has refused on this connection.
    pub(super) refused_kinds: Vec<Kind>,
    pub(super) actions: VecDeque<LinkAction<T, R>>,
}

impl<T: Copy, R> PeerLink<T, R> {
    /// A link that has not dialled yet. `seed` seeds its backoff jitter, so that brokers do not all redial at once.
    pub fn new(peer: NodeId, limits: LinkLimits, seed: u64) -> Self {
        Self {
            peer,
            limits,
            state: State::Idle,
            epoch: ConnectionEpoch(0),
            backoff: Backoff::new(limits.backoff, seed),
            waiting: VecDeque::new(),
            waiting_bytes: 0,
            in_flight: Slots::new(limits.in_flight),
            streams: Streams::new(limits.streams, limits.large_request_bytes),
            markers: None,
            legacy_only: false,
            optional_kind: |_| None,
            refused_kinds: Vec::new(),
            actions: VecDeque::new(),
        }
    }

    /// Names the requests that travel in a kind above 24. Once the peer has refused such a kind, the link itself answers
    /// `UnsupportedKind` to its requests, until the connection ends. The peer may still read credentials.
    pub fn with_optional_kinds(mut self, optional_kind: fn(T) -> Option<Kind>) -> Self {
        self.optional_kind = optional_kind;
        self
    }

    /// The broker at the other end.
    pub fn peer(&self) -> &NodeId {
        &self.peer
    }

    pub fn phase(&self) -> LinkPhase {
        match self.state {
            State::Idle => LinkPhase::Idle,
            State::Connecting { .. } => LinkPhase::Connecting,
            State::Greeting { .. } => LinkPhase::Greeting,
            State::Up { .. } => LinkPhase::Up,
            State::Draining { .. } => LinkPhase::Draining,
            State::Backoff { .. } => LinkPhase::Backoff,
            State::Retired => LinkPhase::Retired,
        }
    }

    /// Inside the backoff window: when the peer may be dialled again.
    pub fn retry_at(&self) -> Option<MonoTime> {
        match self.state {
            State::Backoff { until } => Some(until),
            _ => None,
        }
    }

    /// Failed or lost connections since the link last stayed up long enough to reset its backoff.
    pub fn failures(&self) -> u32 {
        self.backoff.failures()
    }

    /// Requests sent and not answered.
    pub fn in_flight(&self) -> usize {
        self.in_flight.len()
    }

    /// Requests waiting for the connection.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Bytes of all requests accepted and not done.
    pub fn held_bytes(&self) -> u64 {
        self.waiting_bytes + self.streams.total_bytes()
    }

    /// The number of answers that arrived after their request had ended, for example by a timeout.
    pub fn late_answers(&self) -> u64 {
        self.in_flight.late_answers()
    }

    /// The caller's id for a request in flight.
    pub fn token_of(&self, correlation: CorrelationId) -> Option<T> {
        self.in_flight.get(correlation).map(|sent| sent.token)
    }

    /// When to call [`Self::on_time`]: the earliest timeout of the connection or of a request in flight.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let of_state = match &self.state {
            State::Idle | State::Backoff { .. } | State::Retired => None,
            State::Connecting { deadline } | State::Draining { deadline, .. } => Some(*deadline),
            State::Greeting { handshake } => handshake.deadline(),
            State::Up { used, .. } if self.in_flight.is_empty() => {
                Some(*used + self.limits.idle_close)
            }
            State::Up { .. } => None,
        };
        MonoTime::earliest(of_state, self.in_flight.next_deadline())
    }

    /// The next action for the driver to carry out. Call until `None` after every input.
    pub fn poll_action(&mut self) -> Option<LinkAction<T, R>> {
        self.actions.pop_front()
    }

    /// Dials without a request, unless a connection exists or is being made, or the link is in backoff or shut down.
    pub fn connect(&mut self, now: MonoTime) {
        if matches!(self.state, State::Idle) || self.retry_at().is_some_and(|at| now >= at) {
            self.dial(now);
        }
    }

    /// The catalog has a new address for the peer, so the backoff ends. An established connection stays.
    pub fn on_address_changed(&mut self) {
        self.end_backoff();
    }

    /// Keeps the link connected: restarts its idle timer if it is up, and otherwise dials as `connect` does.
    pub fn keep_up(&mut self, now: MonoTime) {
        if let State::Up { used, .. } = &mut self.state {
            *used = now;
        }
        self.connect(now);
    }

    /// The peer's process is gone: ends the connection and its requests without waiting for timeouts.
    pub fn reset(&mut self, now: MonoTime) {
        if matches!(
            self.state,
            State::Connecting { .. } | State::Greeting { .. } | State::Up { .. }
        ) {
            self.close(LinkClose::Idle);
            self.on_closed(self.epoch, now, CloseCause::Transport);
        }
        self.end_backoff();
    }

    pub fn end_backoff(&mut self) {
        if matches!(self.state, State::Idle | State::Backoff { .. }) {
            self.backoff.forget();
            self.state = State::Idle;
        }
    }

    /// Takes a request: sends it, keeps it for the connection being made, or refuses it.
    pub fn request(&mut self, now: MonoTime, request: Request<T>) {
        let has_room = self.has_room(request.bytes);
        let refusal = match &mut self.state {
            State::Backoff { until } if now < *until => NotSentCause::Backoff { until: *until },
            State::Draining { .. } | State::Retired => NotSentCause::Draining,
            _ if !has_room => NotSentCause::InFlightFull,
            State::Up { used, .. } => {
                *used = now;
                return self.transmit(now, request);
            }
            State::Connecting { .. } | State::Greeting { .. } => return self.enqueue(request),
            State::Idle | State::Backoff { .. } => {
                self.enqueue(request);
                return self.dial(now);
            }
        };
        self.not_sent(request.token, request.kind, refusal);
    }

    /// [`Self::request`] without the queue of actions, for a request that can be transmitted at once. `None` if it cannot,
    /// or an earlier action is still queued; the request has then not been taken.
    #[inline]
    pub fn try_transmit(&mut self, now: MonoTime, request: &Request<T>) -> Option<Placed> {
        let may_go = self.actions.is_empty() && self.has_room(request.bytes);
        let is_refused = self.is_refused(request.token);
        match &mut self.state {
            State::Up { used, .. } if may_go && !is_refused => *used = now,
            _ => return None,
        }
        self.put_in_flight(now, request)
    }

    /// The QUIC handshake is complete and stream 0 is open. Sends `Hello`; the link is up only after `HelloOk`.
    pub fn on_connected(&mut self, epoch: ConnectionEpoch, now: MonoTime) {
        if let (&State::Connecting { deadline }, true) = (&self.state, epoch == self.epoch) {
            let handshake = DiallerHandshake::new(self.peer.clone(), now, deadline.since(now));
            self.state = State::Greeting { handshake };
            self.actions.push_back(LinkAction::SendHello {
                correlation: HELLO_CORRELATION,
            });
        }
    }

    /// An answer arrived on any stream.
    pub fn on_answer(
        &mut self,
        epoch: ConnectionEpoch,
        now: MonoTime,
        correlation: CorrelationId,
        answer: Answer<R>,
    ) {
        if epoch != self.epoch {
            return;
        }
        match &mut self.state {
            State::Greeting { handshake } => {
                let step = greeting_answer(handshake, correlation, &answer);
                self.after_greeting_step(now, step);
            }
            State::Up { used, .. } => {
                *used = now;
                self.settle(now, correlation, answer);
            }
            State::Draining { .. } => self.settle(now, correlation, answer),
            State::Idle | State::Connecting { .. } | State::Backoff { .. } | State::Retired => {}
        }
    }

    /// The peer sent something that cannot be read as an answer.
    pub fn on_unreadable(&mut self, epoch: ConnectionEpoch, now: MonoTime) {
        if epoch != self.epoch {
            return;
        }
        match &mut self.state {
            State::Greeting { handshake } => {
                let step = handshake.on_unreadable();
                self.after_greeting_step(now, step);
            }
            State::Up { .. } | State::Draining { .. } => self.break_off(now),
            State::Idle | State::Connecting { .. } | State::Backoff { .. } | State::Retired => {}
        }
    }

    /// The driver abandoned a request before writing any byte of it.
    pub fn on_unwritten(
        &mut self,
        epoch: ConnectionEpoch,
        now: MonoTime,
        correlation: CorrelationId,
    ) {
        if epoch != self.epoch {
            return;
        }
        if let Some(sent) = self.in_flight.take(correlation) {
            self.streams.remove(sent.stream, sent.bytes);
            self.not_sent(sent.token, sent.kind, NotSentCause::Unreachable);
            self.finish_drain_when_empty(now);
        }
    }

    /// The connection is gone. Call [`Self::on_unwritten`] first for each request of which no byte was written.
    pub fn on_closed(&mut self, epoch: ConnectionEpoch, now: MonoTime, cause: CloseCause) {
        if epoch != self.epoch {
            return;
        }
        match &mut self.state {
            State::Connecting { .. } => self.never_up(now, HandshakeFailure::Closed(cause), false),
            State::Greeting { handshake } => {
                let step = handshake.on_closed(cause);
                self.after_greeting_step(now, step);
            }
            State::Up { since, .. } => {
                let since = *since;
                self.lose(now, since, cause, UnknownCause::Disconnect);
            }
            State::Draining { .. } => {
                self.fail_in_flight(UnknownCause::Disconnect);
                self.after_drain(now);
            }
            State::Idle | State::Backoff { .. } | State::Retired => {}
        }
    }

    pub fn on_time(&mut self, now: MonoTime) {
        self.expire(now);
        match &mut self.state {
            State::Connecting { deadline } if now >= *deadline => {
                self.never_up(now, HandshakeFailure::TimedOut, true);
            }
            State::Greeting { handshake } => {
                let step = handshake.on_time(now);
                self.after_greeting_step(now, step);
            }
            State::Up { since, used }
                if self.in_flight.is_empty() && now.since(*used) >= self.limits.idle_close =>
            {
                let since = *since;
                self.close(LinkClose::Idle);
                self.backoff.on_link_closed(now, since);
                self.state = State::Idle;
            }
            State::Draining { deadline, .. } if now >= *deadline => {
                self.fail_in_flight(UnknownCause::Timeout);
            }
            State::Connecting { .. }
            | State::Up { .. }
            | State::Draining { .. }
            | State::Idle
            | State::Backoff { .. }
            | State::Retired => {}
        }
        self.finish_drain_when_empty(now);
    }

    /// Takes no more requests, waits for answers, then closes for good.
    pub fn shut_down(&mut self, now: MonoTime) {
        match self.state {
            State::Connecting { .. } | State::Greeting { .. } => {
                self.close(LinkClose::ShuttingDown);
                self.fail_waiting(NotSentCause::Draining);
                self.state = State::Retired;
            }
            State::Up { since, .. } => self.drain(now, since, LinkClose::ShuttingDown),
            State::Draining { ref mut reason, .. } => *reason = LinkClose::ShuttingDown,
            State::Idle | State::Backoff { .. } | State::Retired => self.state = State::Retired,
        }
        self.finish_drain_when_empty(now);
    }
}

fn greeting_answer<R>(
    handshake: &mut DiallerHandshake,
    correlation: CorrelationId,
    answer: &Answer<R>,
) -> DiallerStep {
    match answer {
        Answer::HelloOk { node_id } => handshake.on_hello_ok(correlation, node_id),
        Answer::PublishError(error) | Answer::CacheError(error) | Answer::ReplicateError(error) => {
            handshake.on_answer(correlation, answer.shape(), &error.detail)
        }
        Answer::PublishOk(_)
        | Answer::CacheOk(_)
        | Answer::ReplicateOk(_)
        | Answer::NotLeader(_)
        | Answer::NotLeaderUnnamed => handshake.on_answer(correlation, answer.shape(), ""),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::handshake::HELLO_CORRELATION;
    use crate::outcome::ForwardKind;

    #[test]
    fn a_request_skips_the_queue_of_actions_only_where_that_changes_nothing() {
        let request = |token, family, bytes| Request {
            token,
            family,
            kind: ForwardKind::Authorized,
            bytes,
            pin: None,
        };
        let publish = request(1, Family::Publish, 100);
        let now = MonoTime::ZERO;
        let mut link =
            PeerLink::<u32, ()>::new(NodeId::new("b").unwrap(), LinkLimits::default(), 42);
        link.connect(now);
        let Some(LinkAction::Dial { epoch }) = link.poll_action() else {
            panic!("nothing was dialled");
        };
        link.on_connected(epoch, now);
        while link.poll_action().is_some() {}
        assert_eq!(link.try_transmit(now, &publish), None);
        let node_id = "b".into();
        link.on_answer(epoch, now, HELLO_CORRELATION, Answer::HelloOk { node_id });
        while link.poll_action().is_some() {}

        assert!(link.try_transmit(now, &publish).is_some());
        assert_eq!(
            link.try_transmit(now, &request(2, Family::Publish, u32::MAX)),
            None
        );

        link.request(now, request(3, Family::ReplicateRecords, 100));
        assert_eq!(link.try_transmit(now, &publish), None);
        assert!(matches!(
            link.poll_action(),
            Some(LinkAction::Transmit { token: 3, .. })
        ));
        assert_eq!(link.in_flight(), 2);
    }
}
