//! Applies a follower's answer to its `Cursor`, the leader's record of that follower's progress in one log.

use felix_uring_protocol::ids::Generation;

use super::cursor::{Cursor, Halt, LogView, Pause, PauseCause, RequestId, Sent};
use super::halt::HaltReason;
use super::limits::ShipLimits;
use crate::MonoTime;
use crate::outcome::PeerCode;
use crate::replication::types::{DUPLICATE_LEADER, ReplicaStatus};
use crate::rewind::Rewind;

/// How long a follower is left alone that has answered `Unauthorized`, or `Malformed` to every resend.
const REFUSAL_RETRY: std::time::Duration = std::time::Duration::from_secs(30);

/// The outcome of a request to a follower.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Answered {
    /// The request succeeded: below `durable`, the follower's log is synced and equals the leader's.
    Ok { durable: u64 },
    Refused {
        code: PeerCode,
        /// With `LogGap`, the offset to resend from; with `LogConflict`, the first differing offset. With
        /// `FencedEpoch`, the value `DUPLICATE_LEADER` means that another process leads under this broker's node id.
        expected: u64,
    },
    /// No byte of the request was sent.
    NotSent,
    /// The request was sent and no answer will come; the follower may have applied it.
    Unknown,
    /// The follower's answer to a status request.
    Status(ReplicaStatus),
}

impl Answered {
    /// The code of a refusal.
    pub fn code(self) -> Option<PeerCode> {
        match self {
            Self::Refused { code, .. } => Some(code),
            _ => None,
        }
    }
}

/// The effects of an answer that concern the whole shard, not just one cursor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Effects {
    /// The follower refuses older leaders from now on.
    pub is_fencing: bool,
    pub moved: bool,
    /// A newer generation exists.
    pub superseded: bool,
    /// Another process leads under this broker's node id.
    pub duplicate: bool,
    /// The follower's tail, if it holds records that this leader cannot have sent it.
    pub ahead: Option<u64>,
    pub halted: Option<HaltReason>,
    pub paused: Option<PauseCause>,
    pub rebuild: Option<RebuildStep>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum RebuildStep {
    /// The follower has discarded its replica.
    Started,
    Refused,
    /// The rebuilt replica has caught up.
    Completed,
    /// The follower became unreachable or ran out of space during its rebuild, which then no longer counts towards the
    /// limit on concurrent rebuilds.
    Interrupted,
}

/// The leader's state that is needed to interpret an answer.
pub(super) struct Context<'a> {
    pub log: &'a LogView,
    pub generation: Generation,
    pub limits: &'a ShipLimits,
    pub now: MonoTime,
    pub random: &'a mut u64,
    pub effects: Effects,
}

impl Cursor {
    /// Applies the answer to request `id`. If that request was *abandoned* (dropped from `window`, the list of requests
    /// in flight), only a `FencedEpoch` answer has an effect.
    pub(super) fn on_answer(&mut self, id: RequestId, answer: Answered, at: &mut Context<'_>) {
        if let Answered::Refused {
            code: PeerCode::FencedEpoch,
            expected,
        } = answer
        {
            if expected == DUPLICATE_LEADER {
                at.effects.duplicate = true;
                return;
            }
            // `FencedEpoch` counts even if its request was abandoned, because the newer generation still exists.
            at.effects.superseded = true;
            self.halt_for(HaltReason::Fenced, at);
            return;
        }
        let place = self.window.iter().position(|(sent, _)| *sent == id);
        let Some((_, sent)) = place.and_then(|place| self.window.remove(place)) else {
            return;
        };
        self.window.rewind();
        if let Sent::Records { bytes, .. } = sent {
            self.window_bytes -= bytes;
        }
        if let Sent::Base { base } = sent
            && self.base_is_refused(base, answer)
        {
            return;
        }
        if self.on_exchange(id, sent, answer, at) {
            return;
        }
        match answer {
            // The follower acknowledges records that this leader never sent, so the answer is not counted.
            Answered::Ok { durable } if durable > self.shipped => at.effects.ahead = Some(durable),
            Answered::Ok { durable } => self.on_ok(sent, durable, at),
            Answered::Refused { code, expected } => {
                // Put the request back in `window`, so that it is resent too: `discard` abandons all requests in flight
                // and rewinds to the lowest offset among them.
                self.window.push_front((id, sent));
                self.discard();
                self.on_refused(sent, code, expected, at);
            }
            Answered::NotSent | Answered::Unknown | Answered::Status(_) => {
                self.window.push_front((id, sent));
                self.discard();
                self.on_lost(sent, at);
            }
        }
    }

    /// Handles the answer to `Sent::Base`, which tells a follower that the leader has trimmed to `base`. Returns true
    /// for a harmless refusal: the follower cannot trim there, or does not know the message. Other failures cause a
    /// resend.
    fn base_is_refused(&mut self, base: u64, answer: Answered) -> bool {
        use PeerCode::{LogConflict, Malformed, UnsupportedKind};
        let is_refused = matches!(
            answer.code(),
            Some(LogConflict | Malformed | UnsupportedKind)
        );
        let is_heard = is_refused || matches!(answer, Answered::Ok { .. });
        if !is_heard && self.told_base == base {
            self.told_base = 0;
        }
        is_refused
    }

    /// What every `Ok` shows, whatever its request.
    #[inline]
    pub(super) fn on_accepted(&mut self, durable: u64, now: MonoTime) {
        self.is_started = true;
        self.is_known_to_take_it = true;
        self.forget_faults();
        self.exchange.on_progress(durable, now);
    }

    fn on_ok(&mut self, sent: Sent, durable: u64, at: &mut Context<'_>) {
        self.on_accepted(durable, at.now);
        at.effects.is_fencing = true;
        let before = self.position;
        let mut is_refilled = false;
        match sent {
            Sent::Probe { at: probed } => {
                self.next = durable;
                self.position = before.max(Some(durable));
                // The probe (an empty batch) was at the leader's base and the follower's log ends below it, so it needs
                // a bootstrap.
                self.must_offer |= probed == at.log.base && durable < probed;
            }
            Sent::Records { end, .. } => {
                self.position = before.max(Some(durable));
                let is_last = self
                    .last_rebuild_batch
                    .take_if(|last| *last == end)
                    .is_some();
                is_refilled = is_last && durable >= end;
                if durable >= end {
                    self.next = self.next.max(durable);
                } else if self.window.is_empty() && self.fetching.is_none() {
                    self.next = durable;
                    let wait = self.stale.next(at.limits.stale_base, at.limits.stale_max);
                    self.pause_for(PauseCause::Behind, wait, at);
                }
            }
            // These answers do not update the follower's acknowledged offset.
            Sent::Base { .. } | Sent::Status { .. } => {}
            Sent::Bootstrap | Sent::Trim => {
                self.must_offer = false;
                self.next = durable;
                self.position = before.max(Some(durable));
            }
            Sent::Rebuild => {
                self.halt = None;
                self.exchange.on_rebuilt(durable);
                self.must_offer = false;
                self.next = durable;
                // The follower has discarded everything that it acknowledged before.
                self.position = Some(durable);
                at.effects.rebuild = Some(RebuildStep::Started);
            }
        }
        at.effects.moved = self.position != before;
        // Under load the log has grown again by the time that any batch is answered.
        if is_refilled || self.position >= Some(at.log.synced) {
            self.finish_rebuild(at);
        }
    }

    fn finish_rebuild(&mut self, at: &mut Context<'_>) {
        if self.holds_slot && self.halt.is_none() && at.effects.rebuild.is_none() {
            self.refused_rebuilds.reset();
            at.effects.rebuild = Some(RebuildStep::Completed);
        }
    }

    fn on_refused(&mut self, sent: Sent, code: PeerCode, expected: u64, at: &mut Context<'_>) {
        if sent == Sent::Rebuild {
            return self.on_rebuild_refused(code, at);
        }
        match code {
            PeerCode::LogGap => self.on_gap(sent, expected, at),
            PeerCode::LogConflict => {
                let reason = match sent {
                    Sent::Bootstrap | Sent::Trim => HaltReason::NeedsBootstrap,
                    Sent::Probe { .. }
                    | Sent::Records { .. }
                    | Sent::Base { .. }
                    | Sent::Status { .. }
                    | Sent::Rebuild => HaltReason::Diverged,
                };
                self.halt_for(reason, at);
                if let Some(halt) = &mut self.halt {
                    halt.differs_at = expected;
                }
            }
            PeerCode::StaleRoute => {
                let wait = match at.log.is_probing {
                    true => self.stale.next(at.limits.probe_base, at.limits.probe_max),
                    false => self.stale.next(at.limits.stale_base, at.limits.stale_max),
                };
                self.pause_for(PauseCause::StaleRoute, wait, at);
            }
            PeerCode::Unavailable => self.pause_passing(PauseCause::Unavailable, at),
            PeerCode::Overload => self.pause_passing(PauseCause::Overload, at),
            PeerCode::Unauthorized => self.halt_for(HaltReason::Unauthorized, at),
            PeerCode::Malformed => self.on_damaged(sent, at),
            PeerCode::UnsupportedKind | PeerCode::ProtocolVersion => {
                self.halt_for(HaltReason::Unsupported, at);
            }
            PeerCode::StorageFailed => {
                // A full disk may have space again at any moment, so keep retrying. The failure is reported once.
                self.pause_for(PauseCause::StorageFailed, at.limits.probe_max, at);
                if !std::mem::replace(&mut self.storage_failed, true) {
                    at.effects.halted = Some(HaltReason::Storage);
                }
                self.interrupt_rebuild(at);
            }
            PeerCode::FencedEpoch => {}
        }
    }

    fn on_gap(&mut self, sent: Sent, expected: u64, at: &mut Context<'_>) {
        self.is_known_to_take_it = true;
        self.is_started = true;
        at.effects.is_fencing = true;
        self.damaged = 0;
        // The follower lacks the records from `expected` on, whatever it acknowledged before.
        if self.position.is_some_and(|position| position > expected) {
            self.position = Some(expected);
            at.effects.moved = true;
        }
        // A follower that has acknowledged nothing may ask to start at `heads_end` at most. If its log starts higher,
        // it may have trimmed records that this leader never had, and shipping from `expected` would hide that.
        let is_anothers = self.position.is_none() && expected > at.log.heads_end;
        // An empty stream replica that starts above the leader's base has no record by which to check that the two logs
        // agree. Bootstrap it at the leader's base, which loses nothing.
        let is_empty_ahead = (self.exchange.status()).is_some_and(|it| {
            (it.base, it.tail) == (expected, expected) && it.generation != Some(at.generation)
        }) && expected > at.log.base;
        let is_anothers =
            is_anothers || (is_empty_ahead && self.position.is_none() && at.log.restated.is_none());
        // The follower asks for the record at `expected`, to check that the two logs agree. If the leader's synced log
        // ends before that record, it sends a bootstrap instead.
        let has_nothing = sent == Sent::Probe { at: expected } && expected >= at.log.synced;
        let is_progress = self.gaps == 0 || expected < self.last_gap;
        self.gaps = if is_progress { 1 } else { self.gaps + 1 };
        self.last_gap = expected;
        if expected < at.log.base || expected > at.log.synced || is_anothers || has_nothing {
            self.must_offer = true;
        } else {
            self.must_offer = false;
            self.next = expected;
        }
        if self.gaps >= at.limits.patience {
            self.gaps = 0;
            self.pause_passing(PauseCause::GapLoop, at);
        }
    }

    fn on_damaged(&mut self, sent: Sent, at: &mut Context<'_>) {
        if matches!(sent, Sent::Probe { .. }) && !self.probe_refused {
            // This follower rejects an empty batch as malformed, so probe it with a batch of records instead.
            self.probe_refused = true;
            return;
        }
        self.damaged += 1;
        if self.damaged <= at.limits.patience {
            return;
        }
        self.damaged = 0;
        if self.is_known_to_take_it {
            self.halt_for(HaltReason::Malformed, at);
        } else {
            // Older peers answer `Malformed` to a message kind that they do not know.
            self.halt_for(HaltReason::Unsupported, at);
        }
    }

    fn on_lost(&mut self, sent: Sent, at: &mut Context<'_>) {
        if sent == Sent::Rebuild {
            return self.put_off_rebuild(at);
        }
        self.pause_passing(PauseCause::Unreachable, at);
        self.interrupt_rebuild(at);
    }

    fn interrupt_rebuild(&self, at: &mut Context<'_>) {
        if self.holds_slot {
            at.effects.rebuild = Some(RebuildStep::Interrupted);
        }
    }

    fn on_rebuild_refused(&mut self, code: PeerCode, at: &mut Context<'_>) {
        let is_shippable =
            self.position >= Some(at.log.base) && self.halted() == Some(HaltReason::NeedsBootstrap);
        let start = self.exchange.status().map_or(0, |it| it.base);
        match code {
            // The follower refused the rebuild, which was requested only because its base is above the leader's: keep
            // shipping to it.
            PeerCode::LogConflict if is_shippable && start > at.log.base => {
                (self.halt, self.exchange.insisted_start) = (None, start);
                self.start_over();
                at.effects.rebuild = Some(RebuildStep::Refused);
            }
            PeerCode::UnsupportedKind | PeerCode::ProtocolVersion => {
                // The follower does not support rebuilds, so it stays halted until an operator acts.
                if let Some(halt) = &mut self.halt {
                    halt.is_asked = false;
                    halt.retry_at = MonoTime::from_micros(u64::MAX);
                }
                at.effects.rebuild = Some(RebuildStep::Refused);
            }
            PeerCode::Unauthorized => {
                at.effects.rebuild = Some(RebuildStep::Refused);
                self.halt_for(HaltReason::Unauthorized, at);
            }
            PeerCode::StorageFailed => {
                // The follower's disk may have space again at any moment, so the retry delay does not grow.
                self.refused_rebuilds.reset();
                self.put_off_rebuild(at);
            }
            PeerCode::StaleRoute
            | PeerCode::Unavailable
            | PeerCode::Overload
            | PeerCode::Malformed
            | PeerCode::LogGap
            | PeerCode::LogConflict
            | PeerCode::FencedEpoch => self.put_off_rebuild(at),
        }
    }

    fn put_off_rebuild(&mut self, at: &mut Context<'_>) {
        let wait = self
            .refused_rebuilds
            .next(at.limits.failed_base, at.limits.failed_max);
        if let Some(halt) = &mut self.halt {
            halt.is_asked = false;
            halt.retry_at = at.now + wait;
        }
        at.effects.rebuild = Some(RebuildStep::Refused);
    }

    pub(super) fn halt_for(&mut self, reason: HaltReason, at: &mut Context<'_>) {
        self.discard();
        self.pause = None;
        self.must_offer = false;
        at.effects.moved |= self.position.is_some();
        at.effects.halted = Some(reason);
        if self.holds_slot && at.effects.rebuild.is_none() {
            // The replica was halted again during its rebuild: this attempt ends, so that another rebuild can start.
            at.effects.rebuild = Some(RebuildStep::Refused);
        }
        if reason == HaltReason::NeedsBootstrap {
            // A rebuild starts at the records that retention trims next, so on a busy stream it may lose that race by
            // chance. This says nothing about the next attempt.
            self.refused_rebuilds.reset();
        }
        let wait = match self.holds_slot {
            true => self
                .refused_rebuilds
                .next(at.limits.failed_base, at.limits.failed_max),
            false => std::time::Duration::ZERO,
        };
        let mut halt = Halt {
            reason,
            retry_at: at.now + wait,
            is_asked: false,
            differs_at: 0,
        };
        if halt.is_refusal() {
            halt.retry_at = at.now + REFUSAL_RETRY;
        }
        self.halt = Some(halt);
    }

    fn pause_passing(&mut self, cause: PauseCause, at: &mut Context<'_>) {
        let limits = at.limits;
        let wait = match at.log.is_probing {
            true => self.passing.next(limits.probe_base, limits.probe_max),
            false => self
                .passing
                .next_jittered(limits.passing_base, limits.passing_max, at.random),
        };
        self.pause_for(cause, wait, at);
    }

    fn pause_for(&mut self, cause: PauseCause, wait: std::time::Duration, at: &mut Context<'_>) {
        self.pause = Some(Pause {
            until: at.now + wait,
            cause,
        });
        at.effects.paused = Some(cause);
    }

    pub(super) fn forget_faults(&mut self) {
        self.gaps = 0;
        self.damaged = 0;
        self.stale.reset();
        self.passing.reset();
        self.storage_failed = false;
    }
}
