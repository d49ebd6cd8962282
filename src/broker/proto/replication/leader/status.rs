//! A cursor's exchanges beyond kinds 1 to 24: what the follower holds, the commit offset, and marks.
//! A follower that knows none of them is shipped to without them.

use std::time::Duration;

use super::answers::{Answered, News};
use super::cursor::{AskId, Cursor, LogView, Sent, Want};
use crate::ids::Generation;
use crate::proto::outcome::PeerCode;
use crate::proto::replication::types::ReplicaStatus;
use crate::proto::MonoTime;

/// How long a commit offset waits for a batch to travel with before it is sent alone.
const COMMIT_LINGER: Duration = Duration::from_millis(200);

/// What a follower has said of its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Heard {
    Status(ReplicaStatus),
    Damaged,
    /// It does not know the question.
    Unsupported,
}

/// How far these exchanges are on the present connection. The default makes none of them.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Exchange {
    pub heard: Option<Heard>,
    pub must_ask: bool,
    /// The question also displaces any other process of this leader.
    pub claims: bool,
    must_confirm: bool,
    /// A conflict has raised the question once more.
    has_asked_again: bool,
    /// The record to compare first, of a follower that takes its log for the leader's.
    pub compare_at: Option<u64>,
    /// It cannot be trimmed to the base: it is offered a bootstrap.
    pub trim_refused: bool,
    takes_commit: bool,
    commit_sent: bool,
    /// Batches go with marks and times (kind 36), unless it is no broker of this kind.
    takes_marks: bool,
    marks_sent: bool,
    /// It has refused them, and has not taken any since.
    refused_marks: bool,
    pub commit_told: u64,
    pub commit_due: Option<MonoTime>,
    /// A base of the leader's stream that the follower is told once it has reached the second offset. Later ones
    /// wait, or a follower that lags would never be told any.
    pub owed_base: Option<(u64, u64)>,
    /// The limits allow the follower to begin here.
    pub allowed_start: u64,
}

impl Exchange {
    /// A new connection: the process, its build and its disk may all be others.
    pub fn restart(&mut self, is_main: bool) {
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

    pub fn status(&self) -> Option<ReplicaStatus> {
        match self.heard? {
            Heard::Status(status) => Some(status),
            Heard::Damaged | Heard::Unsupported => None,
        }
    }

    /// Whether the follower knows this broker's own kinds.
    pub fn is_understood(&self) -> bool {
        self.heard.is_some_and(|heard| heard != Heard::Unsupported)
    }

    /// The commit offset for a batch that is sent now.
    pub fn take_commit(&mut self, commit: u64, end: u64) -> Option<u64> {
        if !self.takes_commit || commit == 0 {
            return None;
        }
        (self.commit_sent, self.commit_told) = (true, commit.min(end));
        Some(commit)
    }

    /// Whether a batch that is sent now goes with its marks.
    pub fn take_marks(&mut self) -> bool {
        let takes = self.takes_marks && self.is_understood();
        self.marks_sent |= takes;
        takes
    }

    /// Whether it is known that the follower would lose marks.
    pub fn lacks_marks(&self) -> bool {
        self.refused_marks || self.heard == Some(Heard::Unsupported)
    }

    pub fn on_progress(&mut self, position: u64, now: MonoTime) {
        self.refused_marks &= !self.marks_sent;
        if self.takes_commit && self.commit_told < position {
            self.commit_due = Some(now + COMMIT_LINGER);
        }
    }

    /// A rebuild has emptied the follower's log.
    pub fn on_rebuilt(&mut self, base: u64) {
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
    /// Whether the follower has yet to say what it holds on the present connection.
    pub(crate) fn awaits_status(&self) -> bool {
        self.exchange.must_ask
    }

    /// What an open leader has to tell a follower of the main log, given what it would send otherwise.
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
        // It may have been upgraded, and clients are refused until that is known.
        let may_take_marks =
            exchange.refused_marks && exchange.takes_marks && exchange.is_understood();
        let is_due = is_owed && exchange.commit_due.is_none() || may_take_marks;
        match is_idle && is_due && !self.probe_refused {
            true => Want::Probe { at: position },
            false => other,
        }
    }

    /// Takes an answer that only these exchanges have. False: it is one for the table of answers.
    pub(super) fn on_exchange(
        &mut self,
        (id, sent): (AskId, Sent),
        answer: Answered,
        (log, leading): (&LogView, Generation),
        news: &mut News,
    ) -> bool {
        use PeerCode::{LogConflict, Malformed, UnsupportedKind};
        let code = match answer {
            Answered::Refused { code, .. } => Some(code),
            Answered::Ok { .. } | Answered::Status(_) | Answered::NotSent | Answered::Unknown => {
                None
            }
        };
        let exchange = &mut self.exchange;
        match (sent, answer, code) {
            (Sent::Status { confirm }, Answered::Status(status), _) => {
                exchange.heard = Some(Heard::Status(status));
                match confirm && !std::mem::take(&mut exchange.claims) {
                    true => exchange.must_confirm = false,
                    false => exchange.must_ask = false,
                }
                self.on_status(status, log, leading, news);
            }
            (Sent::Status { .. }, Answered::Ok { .. }, _)
            | (Sent::Status { .. }, _, Some(UnsupportedKind | Malformed)) => {
                exchange.heard = Some(Heard::Unsupported);
                (exchange.must_ask, exchange.must_confirm) = (false, false);
                // A peer that calls an unknown kind malformed would say the same of kind 26.
                exchange.takes_commit &= code != Some(Malformed);
            }
            (Sent::Status { .. }, _, Some(LogConflict)) => {
                (exchange.heard, exchange.must_ask) = (Some(Heard::Damaged), false);
                return false;
            }
            // Nothing it said it holds can conflict with this batch. Retention may have emptied it
            // since, and then it is rebuilt without a majority's agreement.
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
                if exchange.marks_sent || exchange.commit_sent =>
            {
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

    fn on_status(
        &mut self,
        status: ReplicaStatus,
        log: &LogView,
        leading: Generation,
        news: &mut News,
    ) {
        if !self.is_paused_for_storage() {
            self.forget_faults();
        }
        news.moved = true;
        let is_ours = status.generation == Some(leading);
        if status.commit > self.shipped || (is_ours && status.tail > self.shipped) {
            news.ahead = Some(status.tail);
        }
        if self.position > Some(status.tail) {
            // Its disk was replaced or restored.
            self.start_over();
        }
        // It would vouch for all it holds of this generation without a look at the bytes, and a
        // restored leader may have written other records at the same offsets.
        let first = status.generation_start.max(status.base).max(log.base);
        let last = status.tail.checked_sub(1).filter(|last| *last >= first);
        self.exchange.compare_at = last.filter(|_| is_ours && !self.is_started);
    }
}
