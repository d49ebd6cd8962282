//! Tracks a follower's pending disk writes, oldest first, and answers each of the leader's requests once the writes
//! that it depends on are durable.

use super::{
    DiskError, DiskWork, FollowerAction, FollowerLog, FollowerNote, LogHealth, Owed, OwedAnswer,
    Pending, Resync, Stage,
};
use crate::outcome::PeerCode;
use crate::replication::types::ReplicateAnswer;
use crate::rewind::Rewind;

impl FollowerLog {
    /// Starts disk work and applies it to the in-memory state of the log.
    pub(super) fn start(&mut self, work: DiskWork) {
        if !self.passes(self.check_work(&work)) {
            return;
        }
        let discards_unmatched = match work {
            DiskWork::RaiseBase { base, .. } => self.match_offset() < Some(base),
            _ => matches!(work, DiskWork::Place { .. }),
        };
        let at = &mut self.at;
        match &work {
            DiskWork::Accept { generation } => at.accepted = at.accepted.max(*generation),
            DiskWork::Begin { generation, leader } => {
                at.accepted = at.accepted.max(*generation);
                at.history.begin(*generation, at.tail, leader.clone());
            }
            DiskWork::Append { payloads, skip, .. } => {
                at.tail += (payloads.len() - skip) as u64;
            }
            DiskWork::Truncate { tail, .. } => {
                at.history.truncate(*tail);
                at.tail = *tail;
                at.durable_tail = at.durable_tail.min(*tail);
            }
            DiskWork::RaiseBase { base, .. } => {
                at.history.raise_base(*base);
                at.base = *base;
            }
            DiskWork::Place { base, .. } => {
                at.history.clear();
                at.commit = 0;
                (at.base, at.tail, at.durable_tail) = (*base, *base, *base);
            }
        }
        self.last_ticket += 1;
        let ticket = self.last_ticket;
        self.pending.push_back(Pending {
            ticket,
            tail_after: self.at.tail,
            discards_unmatched,
            is_done: false,
        });
        self.outbox.push_back(FollowerAction::Disk { ticket, work });
    }

    pub(super) fn work_is_durable(&mut self, ticket: u64) {
        if let Some(done) = self.pending.iter_mut().find(|p| p.ticket == ticket) {
            done.is_done = true;
        }
        while let Some(first) = self.pending.front().filter(|first| first.is_done) {
            self.at.durable_tail = first.tail_after;
            self.pending.pop_front();
        }
        self.release();
    }

    /// Handles the failure of work `ticket`, which also voids all later work.
    pub(super) fn work_failed(&mut self, ticket: u64, error: DiskError) {
        if error == DiskError::Failed && self.health != LogHealth::Poisoned {
            self.health = LogHealth::Poisoned;
            self.note(FollowerNote::Poisoned);
        }
        let is_poisoned = self.health == LogHealth::Poisoned;
        // Cancel the later work that the driver has not polled yet.
        let pending = &mut self.pending;
        self.outbox.retain(|action| match action {
            FollowerAction::Disk { ticket: later, .. } if *later > ticket => {
                pending.retain(|p| p.ticket != *later);
                false
            }
            _ => true,
        });
        self.pending.retain(|p| p.ticket != ticket);
        let answer = failure_answer(error);
        for owed in &mut self.owed {
            // After a failed sync, refuse all of the leader's unanswered requests for this log, even those whose writes
            // began earlier.
            if is_poisoned || owed.after >= ticket {
                owed.answer = OwedAnswer::Fixed(answer);
                owed.after = 0;
            }
        }
        if let Some(current) = &mut self.current {
            current.stage = Stage::Decide;
        }
        if is_poisoned {
            self.resync = None;
        } else {
            self.resync = Some(Resync::Draining);
        }
        self.release();
    }

    /// Sends the answers whose work is durable, in order.
    pub(super) fn release(&mut self) {
        let oldest = self.pending.front().map_or(u64::MAX, |p| p.ticket);
        while let Some(owed) = self.owed.front().filter(|owed| owed.after < oldest) {
            let (request, mut answer) = (owed.request, self.answer_now(owed));
            self.passes(self.check_answer(owed.generation, answer));
            if let Some(violation) = self.violation {
                answer = ReplicateAnswer::refused(PeerCode::StorageFailed, violation.0);
            }
            self.owed.pop_front();
            self.outbox
                .push_back(FollowerAction::Answer { request, answer });
        }
        self.pending.rewind();
        self.owed.rewind();
    }

    fn answer_now(&self, owed: &Owed) -> ReplicateAnswer {
        let is_positive = match owed.answer {
            OwedAnswer::Matched => true,
            OwedAnswer::Fixed(answer) => answer.code().is_none(),
        };
        if is_positive && self.at.accepted > owed.generation {
            // A newer leader was accepted during the disk work, so the older one must get no
            // acknowledgement.
            let detail = "a newer generation is known here";
            return ReplicateAnswer::refused(PeerCode::FencedEpoch, detail);
        }
        match owed.answer {
            OwedAnswer::Fixed(answer) => answer,
            OwedAnswer::Matched => {
                let match_offset = self
                    .matched
                    .as_ref()
                    .and_then(|matched| matched.match_offset);
                let known = match_offset.unwrap_or(self.at.base);
                ReplicateAnswer::Ok {
                    durable_offset: known.min(self.at.durable_tail),
                }
            }
        }
    }
}

fn failure_answer(error: DiskError) -> ReplicateAnswer {
    let (code, detail) = match error {
        DiskError::Overloaded => (PeerCode::Overload, "the storage queue is full"),
        DiskError::Full => (PeerCode::StorageFailed, "the disk is full"),
        DiskError::TooLarge => (
            PeerCode::StorageFailed,
            "a record is larger than this broker can store",
        ),
        DiskError::Moved => (PeerCode::Unavailable, "the log changed meanwhile"),
        DiskError::Damaged => (PeerCode::StorageFailed, "the log is damaged"),
        DiskError::Failed => (PeerCode::StorageFailed, "a write or its sync failed"),
    };
    ReplicateAnswer::refused(code, detail)
}
