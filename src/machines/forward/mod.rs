//! The life of one forwarded request: which broker to ask, when to ask again, when to stop.
//!
//! This implements the retry rules of the broker-to-broker protocol. The caller sends each attempt and reports its
//! result. A redirect may name this broker itself; the caller then checks whether this broker leads the shard.
//!
//! Invariants:
//! * FWD-1: exactly one [`Step::Finish`] per request, and nothing after it.
//! * FWD-2: after an attempt that may have been applied, a write is never sent again, and its outcome is unknown.
//! * FWD-3: at most [`ForwardLimits::max_attempts`] attempts, none begun later than `span` plus the used part of
//!   `hold_allowance`. Attempts made while waiting for a failover do not count.
//! * FWD-4: a redirect is not followed if the request was already sent to that broker at that generation.

#[cfg(test)]
mod outcome_tests;

use std::time::Duration;

use super::MonoTime;
use super::outcome::{
    ForwardKind, IndeterminateCause, NotLeader, NotSentCause, Outcome, PeerCode, PeerError,
    Refused, SendResult, Target, UnknownCause,
};

/// How long a request waits for a new leader, and how often it is retried meanwhile.
const FAILOVER_WAIT: Duration = Duration::from_secs(3);
const FAILOVER_POLL: Duration = Duration::from_millis(25);

/// What is being forwarded; decides whether it may be sent twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ForwardOp {
    Publish,
    CachePut,
    CacheGet,
    CacheDelete,
    CounterAdd,
    CounterGet,
}

impl ForwardOp {
    pub const ALL: [ForwardOp; 6] = [
        Self::Publish,
        Self::CachePut,
        Self::CacheGet,
        Self::CacheDelete,
        Self::CounterAdd,
        Self::CounterGet,
    ];

    /// Whether the operation changes stored data. A write is never resent after a lost answer: even a delete would
    /// remove what another client has put in between.
    pub const fn is_write(self) -> bool {
        match self {
            Self::Publish | Self::CachePut | Self::CacheDelete | Self::CounterAdd => true,
            Self::CacheGet | Self::CounterGet => false,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ForwardLimits {
    /// The most attempts. Redirects, overload refusals and a resend in a foreign peer's message format all count.
    pub max_attempts: u8,
    /// No attempt begins later than this after the first, not counting `hold_allowance`.
    pub span: Duration,
    /// Time spent waiting for answers extends `span`, by at most this much in total. A leader may hold a request while
    /// its shard moves and then refuse it, which would otherwise leave no time to retry.
    pub hold_allowance: Duration,
    /// The first wait before asking the same owner again; doubles with each wait.
    pub first_wait: Duration,
}

impl Default for ForwardLimits {
    fn default() -> Self {
        Self {
            max_attempts: 5,
            span: Duration::from_millis(250),
            hold_allowance: Duration::from_secs(2),
            first_wait: Duration::from_millis(10),
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<R> {
    /// Send the request to `target.node` at `target.generation`, and pass the result to [`Forward::on_result`].
    Send { target: Target, kind: ForwardKind },
    /// Call [`Forward::on_time`] at this time.
    WaitUntil(MonoTime),
    /// The one terminal outcome.
    Finish(Outcome<R>),
    /// The input has no meaning in this state (a repeated result, a late timer): nothing to do.
    Nothing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Sending,
    Waiting { until: MonoTime },
    Finished,
}

/// One forwarded request.
#[derive(Debug, Clone)]
pub struct Forward {
    op: ForwardOp,
    limits: ForwardLimits,
    deadline: MonoTime,
    hold_left: Duration,
    sent_at: MonoTime,
    target: Target,
    kind: ForwardKind,
    phase: Phase,
    attempts: u8,
    waits: u8,
    legacy_tried: bool,
    /// Every (broker, generation) that the request was sent to.
    visited: Vec<Target>,
    /// Set once an attempt has ended without a usable answer, so that it may have been applied.
    doubt: Option<UnknownCause>,
    /// The refusal to report if the attempts or the time run out during a wait.
    last: Option<Refused>,
    /// Until this time, the request waits for a failover if its shard has no reachable leader.
    failover_until: MonoTime,
    /// No wait lasts until this time, whatever the limits allow.
    retry_before: Option<MonoTime>,
}

impl Forward {
    /// Begins a forward to `target`, the shard's presumed leader. The first step is always a send.
    pub fn start<R>(
        op: ForwardOp,
        target: Target,
        now: MonoTime,
        limits: ForwardLimits,
    ) -> (Self, Step<R>) {
        let forward = Self {
            op,
            limits,
            deadline: now + limits.span,
            hold_left: limits.hold_allowance,
            sent_at: now,
            target: target.clone(),
            kind: ForwardKind::Authorized,
            phase: Phase::Sending,
            attempts: 1,
            waits: 0,
            legacy_tried: false,
            visited: Vec::new(),
            doubt: None,
            last: None,
            failover_until: now,
            retry_before: None,
        };
        let kind = forward.kind;
        (forward, Step::Send { target, kind })
    }

    /// Makes the request wait up to `FAILOVER_WAIT` for a new leader. For clusters with automatic failover.
    pub fn expect_failover(&mut self) {
        self.failover_until = self.sent_at + FAILOVER_WAIT;
    }

    /// Makes the request fail with its last refusal instead of waiting for a retry at or after `time`, when an answer
    /// would no longer reach its client.
    pub fn retry_only_before(&mut self, time: MonoTime) {
        self.retry_before = Some(time);
    }

    /// The broker asked last.
    pub fn target(&self) -> &Target {
        &self.target
    }

    /// Attempts begun so far.
    pub fn attempts(&self) -> u8 {
        self.attempts
    }

    /// Whether no attempt is in flight, and a further one is planned.
    pub fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting { .. })
    }

    /// Whether the terminal outcome has been given.
    pub fn is_finished(&self) -> bool {
        self.phase == Phase::Finished
    }

    /// Takes the result of an attempt. `sent_as` can differ from the kind in `Step::Send`, because a link that knows
    /// that its peer reads no credentials sends `ForwardKind::Legacy` instead.
    pub fn on_result<R>(
        &mut self,
        now: MonoTime,
        sent_as: ForwardKind,
        result: SendResult<R>,
    ) -> Step<R> {
        match self.phase {
            Phase::Finished | Phase::Waiting { .. } => return Step::Nothing,
            Phase::Sending => {}
        }
        match &result {
            SendResult::NotSent(_) | SendResult::Ok(_) => {}
            SendResult::NotLeader(_) | SendResult::Error(_) | SendResult::Unknown(_) => {
                self.remember_visit();
                self.allow_hold(now);
            }
        }
        match result {
            SendResult::Ok(reply) => self.finish(Outcome::Done {
                reply,
                owner: self.target.clone(),
            }),
            SendResult::NotSent(cause) => self.after_not_sent(now, cause),
            SendResult::NotLeader(answer) => self.after_not_leader(now, answer),
            SendResult::Error(error) => self.after_error(now, sent_as, error),
            SendResult::Unknown(cause) => self.after_unknown(now, cause),
        }
    }

    /// Ends a wait. `current` is the shard's leader in the catalog now, if known. It replaces the target only if its
    /// generation is newer.
    pub fn on_time<R>(&mut self, now: MonoTime, current: Option<&Target>) -> Step<R> {
        match self.phase {
            Phase::Finished | Phase::Sending => Step::Nothing,
            Phase::Waiting { until } if now < until => Step::WaitUntil(until),
            Phase::Waiting { .. } => {
                if now > self.deadline {
                    return self.abandon();
                }
                if let Some(newer) = current
                    && newer.generation > self.target.generation
                    && !self.visited.contains(newer)
                {
                    self.target = newer.clone();
                    self.kind = ForwardKind::Authorized;
                }
                self.send(now)
            }
        }
    }

    /// The catalog moved the shard while the request waits: asks the new owner at once.
    pub fn on_route_changed<R>(&mut self, now: MonoTime, current: &Target) -> Step<R> {
        match self.phase {
            Phase::Waiting { .. } if current.generation > self.target.generation => {
                self.phase = Phase::Waiting { until: now };
                self.on_time(now, Some(current))
            }
            Phase::Waiting { .. } | Phase::Sending | Phase::Finished => Step::Nothing,
        }
    }

    /// Cancels the retry that `Step::Send` just requested: a later request on the client's QUIC stream may have been
    /// applied, so the retry would break their order. The previous refusal becomes the outcome.
    pub fn on_overtaken<R>(&mut self) -> Step<R> {
        match self.phase {
            Phase::Sending => {
                let redirect = Refused::RedirectsExhausted(self.target.clone());
                self.last.get_or_insert(redirect);
                self.abandon()
            }
            Phase::Waiting { .. } | Phase::Finished => Step::Nothing,
        }
    }

    fn after_not_sent<R>(&mut self, now: MonoTime, cause: NotSentCause) -> Step<R> {
        self.last = Some(Refused::NotSent(cause));
        match cause {
            NotSentCause::Backoff { until } => self.wait(now, until),
            NotSentCause::Unreachable
            | NotSentCause::InFlightFull
            | NotSentCause::Draining
            | NotSentCause::UnknownPeer => self.wait(now, now),
            NotSentCause::Unencodable => self.abandon(),
        }
    }

    fn after_not_leader<R>(&mut self, now: MonoTime, answer: NotLeader) -> Step<R> {
        if answer.owner.generation < self.target.generation {
            // The redirect names an older generation than the one used, so the peer's catalog lags: retry the same
            // peer.
            return self.retry_same(now, PeerError::bare(PeerCode::StaleRoute));
        }
        if self.visited.contains(&answer.owner) {
            self.last = Some(Refused::RedirectLoop(answer.owner));
            return self.abandon();
        }
        if self.attempts >= self.limits.max_attempts || now > self.deadline {
            self.last = Some(Refused::RedirectsExhausted(answer.owner));
            return self.abandon();
        }
        self.target = answer.owner;
        self.kind = ForwardKind::Authorized;
        self.send(now)
    }

    fn after_error<R>(&mut self, now: MonoTime, sent_as: ForwardKind, error: PeerError) -> Step<R> {
        match error.code {
            PeerCode::StaleRoute | PeerCode::Unavailable | PeerCode::Overload => {
                self.retry_same(now, error)
            }
            PeerCode::Unauthorized | PeerCode::ProtocolVersion | PeerCode::Malformed => {
                self.last = Some(Refused::Peer(error));
                self.abandon()
            }
            PeerCode::UnsupportedKind => self.after_unsupported(now, sent_as, error),
            PeerCode::StorageFailed => {
                self.finish(Outcome::Indeterminate(IndeterminateCause::StorageFailed))
            }
            // These codes belong to replication, so they do not show whether the request was applied.
            code @ (PeerCode::LogGap | PeerCode::LogConflict | PeerCode::FencedEpoch) => self
                .finish(Outcome::Indeterminate(IndeterminateCause::UnexpectedCode(
                    code,
                ))),
        }
    }

    fn after_unsupported<R>(
        &mut self,
        now: MonoTime,
        sent_as: ForwardKind,
        error: PeerError,
    ) -> Step<R> {
        let may_fall_back = sent_as == ForwardKind::Authorized
            && !self.legacy_tried
            && self.attempts < self.limits.max_attempts
            && now <= self.deadline;
        self.last = Some(Refused::Peer(error));
        if !may_fall_back {
            return self.abandon();
        }
        self.legacy_tried = true;
        self.kind = ForwardKind::Legacy;
        self.send(now)
    }

    fn after_unknown<R>(&mut self, now: MonoTime, cause: UnknownCause) -> Step<R> {
        self.doubt = Some(cause);
        self.last = None;
        if self.op.is_write() {
            self.abandon()
        } else {
            self.wait(now, now)
        }
    }

    fn retry_same<R>(&mut self, now: MonoTime, error: PeerError) -> Step<R> {
        self.last = Some(Refused::Peer(error));
        self.wait(now, now)
    }

    /// Schedules the next attempt with backoff, no earlier than `not_before`. Fails at once if that attempt would
    /// exceed the attempt limit or the deadline.
    fn wait<R>(&mut self, now: MonoTime, not_before: MonoTime) -> Step<R> {
        if now < self.failover_until && self.lacks_leader() && self.limits.max_attempts < u8::MAX {
            let until = now + FAILOVER_POLL;
            self.limits.max_attempts += 1;
            self.deadline = self.deadline.max(until + self.limits.span);
            return self.wait_until(until);
        }
        let wait =
            super::backoff::doubled(self.limits.first_wait, Duration::MAX, self.waits.into());
        let until = (now + wait).max(not_before);
        if self.attempts >= self.limits.max_attempts || until > self.deadline {
            return self.abandon();
        }
        self.waits = self.waits.saturating_add(1);
        self.wait_until(until)
    }

    fn wait_until<R>(&mut self, until: MonoTime) -> Step<R> {
        if self.retry_before.is_some_and(|time| until >= time) {
            return self.abandon();
        }
        self.phase = Phase::Waiting { until };
        Step::WaitUntil(until)
    }

    /// Whether the last failure may be due to a failover. Overload does not count: waiting for it to end would only
    /// queue the requests on this broker.
    fn lacks_leader(&self) -> bool {
        match &self.last {
            Some(Refused::NotSent(cause)) => *cause != NotSentCause::InFlightFull,
            Some(Refused::Peer(error)) => error.code != PeerCode::Overload,
            Some(Refused::RedirectLoop(_) | Refused::RedirectsExhausted(_)) | None => true,
        }
    }

    fn send<R>(&mut self, now: MonoTime) -> Step<R> {
        assert!(
            self.attempts < self.limits.max_attempts,
            "FWD-3: attempt budget"
        );
        assert!(
            self.doubt.is_none() || !self.op.is_write(),
            "FWD-2: second send after one that may have been applied"
        );
        self.attempts += 1;
        self.sent_at = now;
        self.phase = Phase::Sending;
        Step::Send {
            target: self.target.clone(),
            kind: self.kind,
        }
    }

    /// Fails the request: as `Refused` if no attempt can have changed anything, otherwise as `Indeterminate`.
    fn abandon<R>(&mut self) -> Step<R> {
        let outcome = match self.last.take() {
            // Only a read goes on after a lost answer, and a read has no effect.
            Some(refused) => Outcome::Refused(refused),
            None => {
                let cause = self.doubt.unwrap_or(UnknownCause::Timeout);
                Outcome::Indeterminate(IndeterminateCause::Unknown(cause))
            }
        };
        self.finish(outcome)
    }

    fn finish<R>(&mut self, outcome: Outcome<R>) -> Step<R> {
        self.phase = Phase::Finished;
        Step::Finish(outcome)
    }

    fn allow_hold(&mut self, now: MonoTime) {
        let held = now.since(self.sent_at).min(self.hold_left);
        self.hold_left -= held;
        self.deadline = self.deadline + held;
    }

    fn remember_visit(&mut self) {
        if !self.visited.contains(&self.target) {
            self.visited.push(self.target.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_protocol::ids::{Generation, NodeId};

    /// How many milliseconds a forwarded publish takes to finish, with `expect_failover`, if every attempt gets
    /// `result`.
    fn ends_after_ms(result: SendResult<()>) -> u64 {
        let target = Target {
            node: NodeId::new("a").unwrap(),
            generation: Generation(1),
        };
        let mut now = MonoTime::ZERO;
        let (mut forward, mut step) =
            Forward::start(ForwardOp::Publish, target, now, ForwardLimits::default());
        forward.expect_failover();
        loop {
            step = match step {
                Step::Send { kind, .. } => forward.on_result(now, kind, result.clone()),
                Step::WaitUntil(at) => {
                    now = at;
                    forward.on_time(now, None)
                }
                Step::Finish(_) | Step::Nothing => return now.as_micros() / 1000,
            };
        }
    }

    #[test]
    fn a_long_budget_ends_with_the_clients_time_and_the_last_refusal() {
        let target = Target {
            node: NodeId::new("a").unwrap(),
            generation: Generation(1),
        };
        let limits = ForwardLimits {
            max_attempts: 20,
            span: Duration::from_secs(60),
            ..ForwardLimits::default()
        };
        let mut now = MonoTime::ZERO;
        let end = now + Duration::from_secs(5);
        let (mut forward, mut step) =
            Forward::start::<()>(ForwardOp::CachePut, target, now, limits);
        forward.expect_failover();
        forward.retry_only_before(end);
        let cause = NotSentCause::Unreachable;
        let outcome = loop {
            step = match step {
                Step::Send { kind, .. } => forward.on_result(now, kind, SendResult::NotSent(cause)),
                Step::WaitUntil(at) => {
                    now = at;
                    forward.on_time(now, None)
                }
                Step::Finish(outcome) => break outcome,
                Step::Nothing => panic!("the forward has no outcome"),
            };
        };
        assert!(MonoTime::ZERO + FAILOVER_WAIT < now && now < end, "{now:?}");
        assert_eq!(outcome, Outcome::Refused(Refused::NotSent(cause)));
    }

    #[test]
    fn only_a_missing_leader_is_waited_for() {
        assert_eq!(
            ends_after_ms(SendResult::NotSent(NotSentCause::Unreachable)),
            3150
        );
        assert_eq!(
            ends_after_ms(SendResult::Error(PeerError::bare(PeerCode::Overload))),
            150
        );
        assert_eq!(
            ends_after_ms(SendResult::Unknown(UnknownCause::Disconnect)),
            0
        );
    }
}
