//! A leader's use of the *extensions*, the message kinds above 24: status requests, and batches with the commit offset
//! or record metadata (labels, here `marks`). A follower without them still gets the records.

use std::time::Duration;

use super::answers::{Answered, Context};
use super::cursor::{Cursor, RequestId, Sent, Want};
use super::halt::HaltReason;
use crate::MonoTime;
use crate::outcome::PeerCode;
use crate::replication::types::ReplicaStatus;

/// The longest that the leader waits for a batch to carry a new commit offset, before it sends the offset in a probe.
const COMMIT_LINGER: Duration = Duration::from_millis(200);
/// Those probes are due at multiples of this time. The quiet shards of a core then share a turn and a frame to each
/// follower; otherwise, under a light load, nearly every record would be followed by a round trip of its own.
const COMMIT_PROBE_PERIOD_US: u64 = 50_000;

/// A follower's answer to a status request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Heard {
    Status(ReplicaStatus),
    Damaged,
    /// The follower does not support status requests.
    Unsupported,
}

/// How far the removal of a former leader's surplus records from a follower has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Surplus {
    /// The follower's status shows whether it has any.
    #[default]
    AsReported,
    /// This probe tells the follower to truncate them.
    Truncating(RequestId),
    /// The follower has truncated them, or runs a release that does so only when they are overwritten.
    Truncated,
}

/// The state of the protocol extensions on the current connection to one follower. The default uses none of them.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Exchange {
    pub heard: Option<Heard>,
    pub must_ask: bool,
    /// The follower has answered a status request on this connection.
    has_answered: bool,
    /// The next status request also makes the follower refuse any other process with this leader's node id.
    pub claims: bool,
    must_confirm: bool,
    /// The status request has already been repeated once because the follower refused a batch with `LogConflict`.
    has_asked_again: bool,
    /// The follower's last offset of this generation. That record is resent first, for the follower to compare.
    pub compare_at: Option<u64>,
    /// Send a bootstrap in place of the next trim request: the follower refused one, or could keep deleted values after
    /// trimming.
    pub trim_refused: bool,
    takes_commit: bool,
    commit_sent: bool,
    /// Batches carry record metadata and timestamps (kind 36), if the follower supports the extensions.
    takes_marks: bool,
    marks_sent: bool,
    /// The follower has refused record metadata, and has not accepted any since.
    refused_marks: bool,
    /// A batch of a companion log was sent with the generation history (kind 32).
    generations_sent: bool,
    refused_generations: bool,
    pub commit_told: u64,
    pub commit_due: Option<MonoTime>,
    /// A base that the follower must trim to, and the offset that its log must reach before the trim is sent. Later
    /// bases do not replace the pair, or a lagging follower would never be sent a trim.
    pub owed_base: Option<(u64, u64)>,
    /// The follower's base may exceed the leader's up to this offset without causing a rebuild.
    pub allowed_start: u64,
    /// The follower has refused to be rebuilt for starting at this offset.
    pub insisted_start: u64,
    /// The follower should be rebuilt for starting at this offset, but no majority would remain.
    pub tolerated_start: u64,
    pub surplus: Surplus,
}

impl Exchange {
    /// Resets the state for a new connection, because the follower may have restarted with another release or another
    /// disk.
    pub(super) fn restart(&mut self, is_main: bool) {
        *self = Self {
            heard: self.heard,
            must_ask: true,
            claims: self.claims,
            must_confirm: is_main,
            takes_commit: is_main,
            commit_sent: self.commit_sent,
            takes_marks: is_main,
            refused_marks: self.refused_marks,
            ..Self::default()
        };
    }

    pub(super) fn status(&self) -> Option<ReplicaStatus> {
        match self.heard? {
            Heard::Status(status) => Some(status),
            Heard::Damaged | Heard::Unsupported => None,
        }
    }

    /// Whether the follower supports the protocol extensions.
    pub(super) fn is_understood(&self) -> bool {
        self.heard.is_some_and(|heard| heard != Heard::Unsupported)
    }

    /// Whether the follower is owed no status request, and no probe for its release.
    pub(super) fn is_settled(&self) -> bool {
        !(self.must_ask || self.must_confirm || self.refused_marks)
    }

    /// The commit offset to attach to a batch that ends at `end`, if any. Records it as sent.
    pub(super) fn take_commit(&mut self, commit: u64, end: u64) -> Option<u64> {
        if !self.takes_commit || commit == 0 {
            return None;
        }
        (self.commit_sent, self.commit_told) = (true, commit.min(end));
        Some(commit)
    }

    /// Whether to attach record metadata to the batch that is sent now. Records it as sent.
    pub(super) fn take_marks(&mut self) -> bool {
        let takes = self.may_take_marks();
        self.marks_sent |= takes;
        takes
    }

    #[inline]
    pub(super) fn may_take_marks(&self) -> bool {
        self.takes_marks && self.is_understood()
    }

    /// Whether to attach the generation history to inherited records of a companion log, which end at `began`. Records
    /// it as sent. Only a follower that lacks some of them stores their generations.
    pub(super) fn take_generations(&mut self, began: u64) -> bool {
        let takes = !self.refused_generations && self.status().is_some_and(|it| it.tail < began);
        self.generations_sent |= takes;
        takes
    }

    /// Whether the follower is known not to store record metadata.
    pub(super) fn lacks_marks(&self) -> bool {
        self.refused_marks || self.heard == Some(Heard::Unsupported)
    }

    #[inline]
    pub(super) fn on_progress(&mut self, position: u64, now: MonoTime) {
        self.refused_marks &= !self.marks_sent;
        if self.takes_commit && self.commit_told < position {
            let latest_us = (now + COMMIT_LINGER).as_micros();
            let due_us = latest_us - latest_us % COMMIT_PROBE_PERIOD_US;
            self.commit_due = Some(MonoTime::from_micros(due_us));
        }
    }

    /// A rebuild has emptied the follower's log.
    pub(super) fn on_rebuilt(&mut self, base: u64) {
        if self.is_understood() {
            let status = ReplicaStatus {
                base,
                tail: base,
                ..ReplicaStatus::default()
            };
            self.heard = Some(Heard::Status(status));
            (self.must_confirm, self.compare_at) = (self.takes_commit, None);
        }
    }
}

impl Cursor {
    /// Whether the follower has yet to answer a status request on the current connection.
    pub fn awaits_status(&self) -> bool {
        self.exchange.must_ask && !self.exchange.has_answered
    }

    /// The next request for an open shard's main log: `other`, unless the follower is due a status request with
    /// `confirm` (which makes it refuse this leader's older connections) or a probe with the commit offset.
    pub(super) fn want_of_open(&self, other: Want, floor: u64, commit: u64) -> Want {
        let exchange = &self.exchange;
        let is_free = self.pause.is_none() && self.fetching.is_none() && !exchange.must_ask;
        let Some(position) = self.counted().filter(|_| is_free) else {
            return other;
        };
        if exchange.must_confirm && position >= floor {
            let confirm = Sent::Status { confirm: true };
            if !self.window.iter().any(|(_, sent)| *sent == confirm) {
                return Want::Status { confirm: true };
            }
        }
        let is_idle = other == Want::Nothing && self.window.is_empty() && self.next == position;
        let is_owed = exchange.takes_commit && exchange.commit_told < commit.min(position);
        // A follower that refused record metadata may have been upgraded. Probe it to find out, because until then the
        // leader refuses writes that need metadata, such as an idempotent producer's.
        let may_take_marks = exchange.refused_marks && exchange.may_take_marks();
        let is_due = is_owed && exchange.commit_due.is_none() || may_take_marks;
        match is_idle && is_due && !self.probe_refused {
            true => Want::Probe { at: position },
            false => other,
        }
    }

    /// Handles the answers that are specific to the extensions. Returns false if the answer is left to
    /// [`Self::on_answer`].
    pub(super) fn on_exchange(
        &mut self,
        id: RequestId,
        sent: Sent,
        answer: Answered,
        cx: &mut Context<'_>,
    ) -> bool {
        use PeerCode::{LogConflict, LogGap, Malformed, UnsupportedKind};
        let code = answer.code();
        let exchange = &mut self.exchange;
        let is_truncation = exchange.surplus == Surplus::Truncating(id);
        match (sent, answer, code) {
            (_, Answered::Ok { .. }, _) | (_, _, Some(UnsupportedKind | Malformed))
                if is_truncation =>
            {
                (exchange.surplus, cx.effects.moved) = (Surplus::Truncated, true);
                return code.is_some();
            }
            // The follower holds nothing but its surplus, and so has no record by which to match its log.
            (Sent::Probe { at }, Answered::Refused { expected, .. }, Some(LogGap))
                if is_truncation && expected >= at =>
            {
                self.halt_for(HaltReason::NeedsBootstrap, cx);
            }
            (Sent::Status { confirm }, Answered::Status(status), _) => {
                let is_first_answer = !exchange.has_answered;
                (exchange.heard, exchange.has_answered) = (Some(Heard::Status(status)), true);
                match confirm && !std::mem::take(&mut exchange.claims) {
                    true => exchange.must_confirm = false,
                    false => exchange.must_ask = false,
                }
                self.on_status(status, cx);
                if is_first_answer {
                    self.match_again(status, cx);
                }
            }
            (Sent::Status { .. }, Answered::Ok { .. }, _)
            | (Sent::Status { .. }, _, Some(UnsupportedKind | Malformed)) => {
                exchange.heard = Some(Heard::Unsupported);
                (exchange.must_ask, exchange.must_confirm) = (false, false);
                // A peer that answers an unknown kind with `Malformed` would also reject batches with a commit offset.
                exchange.takes_commit &= code != Some(Malformed);
            }
            (Sent::Status { .. }, _, Some(LogConflict)) => {
                (exchange.heard, exchange.must_ask) = (Some(Heard::Damaged), false);
                return false;
            }
            // By its last status, the follower's log ends before this batch, so that status may be stale: request a new
            // one. If retention has emptied that log, it can be rebuilt at once. A conflicting log with records may
            // have to wait until a majority holds the leader's version.
            (Sent::Records { first, .. }, _, Some(LogConflict))
                if self.position.is_none()
                    && !exchange.has_asked_again
                    && exchange
                        .status()
                        .is_some_and(|it| it.base < it.tail && it.tail <= first) =>
            {
                (exchange.must_ask, exchange.has_asked_again) = (true, true);
                self.next = self.next.min(first);
                self.discard();
            }
            (Sent::Trim, _, Some(LogConflict | UnsupportedKind | Malformed)) => {
                exchange.trim_refused = true;
            }
            (Sent::Probe { at } | Sent::Records { first: at, .. }, _, Some(UnsupportedKind))
                if exchange.marks_sent || exchange.commit_sent || exchange.generations_sent =>
            {
                exchange.refused_generations |= std::mem::take(&mut exchange.generations_sent);
                match std::mem::take(&mut exchange.marks_sent) {
                    true => (exchange.takes_marks, exchange.refused_marks) = (false, true),
                    false => (exchange.takes_commit, exchange.commit_sent) = (false, false),
                }
                self.next = self.next.min(at);
                self.discard_after(id);
            }
            _ => return false,
        }
        true
    }

    /// Probes a follower that may have restarted and holds only inherited records. It would not know that they match the
    /// leader's until the next write, and so could neither be verified nor supply them for a repair.
    fn match_again(&mut self, status: ReplicaStatus, cx: &Context<'_>) {
        let has_new_records =
            status.generation == Some(cx.generation) && status.generation_start < status.tail;
        // The probe that carries the commit offset has the same effect.
        if status.tail > 0 && !has_new_records && !self.exchange.takes_commit {
            self.is_started = false;
        }
    }

    fn on_status(&mut self, status: ReplicaStatus, cx: &mut Context<'_>) {
        if !self.is_paused_for_storage() {
            self.forget_faults();
        }
        cx.effects.moved = true;
        let is_ours = status.generation == Some(cx.generation);
        if status.commit > self.shipped || (is_ours && status.tail > self.shipped) {
            cx.effects.ahead = Some(status.tail);
        }
        if self.position > Some(status.tail) {
            // The follower's log has shrunk, so its disk was replaced or restored.
            self.start_over();
        }
        // Resend the follower's last record of this generation for comparison. Otherwise the follower acknowledges such
        // records unchecked, although a leader restored from a backup may have different ones there.
        let first = status.generation_start.max(status.base).max(cx.log.base);
        let last = status.tail.checked_sub(1).filter(|last| *last >= first);
        self.exchange.compare_at = last.filter(|_| is_ours && !self.is_started);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn quiet_shards_are_due_their_commit_offsets_together_and_in_time() {
        let due_after = |acked_us| {
            let mut exchange = Exchange {
                takes_commit: true,
                ..Exchange::default()
            };
            let acked = MonoTime::from_micros(acked_us);
            exchange.on_progress(1, acked);
            let due = exchange.commit_due.expect("the offset is owed");
            assert!((150..=200).contains(&due.since(acked).as_millis()));
            due
        };
        // A second at 2,000 records, each of another shard.
        let times = BTreeSet::from_iter((0..1_000_000).step_by(500).map(due_after));
        assert_eq!(times.len(), 20);
    }
}
