//! Handles a consumer group's nacks, expired claims and dead letters, and stores the group's position.

use std::time::Duration;

use super::admin::AfterWrite;
use super::claims::Claims;
use super::machine::{DeliveryState, Group};
use super::members::Cause;
use super::progress::{Changes, Progress};
use super::{DeadEntry, GroupAction, GroupRefusal, GroupReply};
use crate::Failure;
use crate::MonoTime;

/// A write to the dead-letter log that is in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum EntryWrite {
    /// Makes the record a dead letter. `waiter` is the ticket of a member's dead-letter request; `None` if the record
    /// ran out of delivery attempts.
    Bury {
        waiter: Option<u64>,
    },
    /// Deletes the dead-letter entry of a redriven record that was acked or skipped.
    Finish {
        waiter: u64,
        is_skip: bool,
    },
    /// `waiter` is `None` for a seek back.
    Redrive {
        waiter: Option<u64>,
    },
    Discard {
        waiter: u64,
    },
    /// Deletes the dead-letter entry of a record that was trimmed, or lost in a failover.
    Tidy,
    /// Deletes a dead-letter entry of a group that is being deleted.
    Delete,
}

impl EntryWrite {
    fn entry(self) -> Option<DeadEntry> {
        match self {
            Self::Bury { .. } => Some(DeadEntry::Dead),
            Self::Redrive { .. } => Some(DeadEntry::Redriven),
            Self::Finish { .. } | Self::Discard { .. } | Self::Tidy | Self::Delete => None,
        }
    }

    /// The ticket of the request that waits for this write.
    pub(super) fn waiter(self) -> Option<u64> {
        match self {
            Self::Bury { waiter } | Self::Redrive { waiter } => waiter,
            Self::Finish { waiter, .. } | Self::Discard { waiter } => Some(waiter),
            Self::Tidy | Self::Delete => None,
        }
    }
}

/// A write of the position that is in flight, and the requests that wait for it.
#[derive(Debug)]
pub(super) struct CursorWrite {
    /// The position being written; `None` deletes the stored one.
    pub position: Option<u64>,
    pub progress: Progress,
    /// `progress` has only the changes since the write before.
    pub is_update: bool,
    pub claims: Claims,
    pub lost: u64,
    /// It only records that the group exists, so it is not retried, and its failure does not keep the group in memory.
    pub is_optional: bool,
    pub waiters: Vec<(u64, AfterWrite)>,
}

/// Writes the position to the cursor log, one write at a time. Changes made meanwhile go into the next
/// write.
#[derive(Debug, Default)]
pub(super) struct CursorWriter {
    /// The durable position.
    pub committed: Option<u64>,
    /// `None` after an update.
    committed_progress: Option<Progress>,
    pub committed_claims: Claims,
    pub committed_lost: u64,
    /// The log may hold a newer position than `committed`, because a write ended with an unknown outcome.
    is_in_doubt: bool,
    /// The latest write failed.
    pub has_failed: bool,
    pub writing: Option<CursorWrite>,
    /// Set during a request that may move the position many times, so that one write covers them all.
    pub is_held: bool,
    /// The position moved, or the group was deleted, since the last write began.
    pub is_dirty: bool,
    /// The out-of-order acks or failure counts (the *progress*) have changed since the last write began, or a claim that
    /// it may hold has ended.
    pub has_progress: bool,
    pub changes: Option<Changes>,
    /// A claim or delay has begun or moved since [`Group::save_claims`] last looked.
    pub has_new_claims: bool,
    /// The requests that wait for the next write: their tickets, and the answers to send.
    pub waiting: Vec<(u64, AfterWrite)>,
    /// When to retry a failed write, or to write changed progress.
    pub retry_at: Option<MonoTime>,
}

impl CursorWriter {
    pub(super) fn new(committed: Option<u64>, committed_progress: Progress) -> Self {
        Self {
            committed,
            committed_progress: Some(committed_progress),
            ..Self::default()
        }
    }

    /// Whether the durable position has the mark of a seek back that is not complete.
    pub(super) fn has_replay_mark(&self) -> bool {
        let progress = self.committed_progress.as_ref();
        progress.is_some_and(|progress| progress.is_replaying)
    }

    /// The claims that the log has once the write in flight is durable.
    pub(super) fn newest_claims(&self) -> &Claims {
        let writing = self.writing.as_ref();
        writing.map_or(&self.committed_claims, |write| &write.claims)
    }
}

impl Group {
    /// Answers a request for a record that is finished.
    pub(super) fn confirm_finished(&mut self, ticket: u64, offset: u64) {
        let is_durable = self.cursor.committed.is_some_and(|at| offset < at);
        if is_durable || offset >= self.position || offset < self.base {
            // Answer at once: the stored position has passed the record, or it was finished out of order and is stored
            // with the next write of the position, or it is trimmed.
            return self.answer(ticket, Ok(GroupReply::Settled));
        }
        // The position has passed the record but is not durable yet, so answer after the next write of the position.
        self.answer_after_write(ticket);
    }

    /// Answers once the position and the records that are finished beyond it are durable.
    pub(super) fn answer_after_write(&mut self, ticket: u64) {
        self.cursor.waiting.push((ticket, AfterWrite::Settled));
        self.cursor.is_dirty = true;
        self.write_cursor();
    }

    pub(super) fn on_nack(
        &mut self,
        now: MonoTime,
        ticket: u64,
        offset: u64,
        delay: Duration,
        attempts: u32,
    ) {
        // A member that fails may nack its whole batch, which an ordered group has taken back with the first nack.
        if self.is_taken_back(offset) {
            return self.answer(ticket, Ok(GroupReply::Settled));
        }
        if let Err(refusal) = self.check_claim(offset, attempts) {
            return self.answer(ticket, Err(refusal));
        }
        if self.is_claimed(offset) {
            let delay = if delay.is_zero() {
                self.retry_delay(offset)
            } else {
                delay
            };
            self.owe_again(now, offset, delay, Cause::Nack);
        }
        self.answer(ticket, Ok(GroupReply::Settled));
    }

    pub(super) fn on_extend(
        &mut self,
        now: MonoTime,
        ticket: u64,
        offset: u64,
        attempts: u32,
        by: Duration,
    ) {
        // `check_claim` takes an `attempts` of 0 to match any delivery count, but extending a claim requires the exact
        // count.
        if let Err(refusal) = self.check_claim(offset, attempts.max(1)) {
            return self.answer(ticket, Err(refusal));
        }
        let visible = by.min(self.limits.longest_claim);
        if !self.move_claim_end(offset, now + visible) {
            return self.answer(ticket, Err(GroupRefusal::ClaimGone));
        }
        self.answer(ticket, Ok(GroupReply::Extended { visible }));
    }

    pub(super) fn on_dead_letter(&mut self, now: MonoTime, ticket: u64, offset: u64) {
        if let Err(refusal) = self.check_claim(offset, 0) {
            return self.answer(ticket, Err(refusal));
        }
        self.bury(now, offset, Some(ticket), Cause::Request);
    }

    /// Checks that the record was delivered and is not finished. If `attempts` is nonzero, the record must also be
    /// claimed, with that delivery count.
    pub(super) fn check_claim(&self, offset: u64, attempts: u32) -> Result<(), GroupRefusal> {
        if self.is_past_tail(offset) {
            return Err(GroupRefusal::PastTail);
        }
        let Some(delivery) = self.delivery(offset) else {
            return Err(match self.is_new(offset) {
                true => GroupRefusal::NotHandedOut,
                false => GroupRefusal::ClaimGone,
            });
        };
        match (&delivery.state, attempts) {
            (DeliveryState::Writing, _) => Err(GroupRefusal::Busy),
            _ if self.is_taken_back(offset) && delivery.told() == 0 => Err(GroupRefusal::ClaimGone),
            (_, 0) if delivery.told() == 0 => Err(GroupRefusal::NotHandedOut),
            (_, 0) => Ok(()),
            (DeliveryState::Claimed { .. }, meant) if delivery.attempts == meant => Ok(()),
            _ => Err(GroupRefusal::ClaimGone),
        }
    }

    /// Makes the records whose claim or redelivery delay has expired available to polls.
    pub(super) fn lapse(&mut self, now: MonoTime) {
        while let Some((at, offset)) = self.due.first() {
            if at > now {
                return;
            }
            if self.is_claimed(offset) && self.follows_claim(offset) {
                // The member has extended the claim of an earlier record, and has not come to this one.
                self.give_back(offset);
                self.take_back_after(offset);
            } else if self.is_claimed(offset) {
                self.owe_again(now, offset, Duration::ZERO, Cause::ClaimExpired);
            } else {
                self.owe_again(now, offset, Duration::ZERO, Cause::AttemptsLowered);
            }
        }
    }

    /// Ends a failed delivery: the record is redelivered after `delay`, or dead-lettered for `cause` if its
    /// attempts are used up.
    pub(super) fn owe_again(&mut self, now: MonoTime, offset: u64, delay: Duration, cause: Cause) {
        // The rest of the batch was taken back when the delay began. Looking for it again would visit all other delays.
        if !self.is_delayed(offset) {
            self.take_back_after(offset);
        }
        let is_spent = self
            .delivery(offset)
            .is_some_and(|delivery| delivery.attempts >= self.limits.attempts);
        if is_spent {
            return self.bury(now, offset, None, cause);
        }
        self.burials.remove(&offset);
        self.note_failure(offset);
        let state = match delay.is_zero() {
            true => DeliveryState::Ready,
            false => DeliveryState::Delayed {
                until: now + delay.min(self.limits.longest_claim),
                is_by_stream: delay == self.retry_delay(offset),
            },
        };
        self.set_state(offset, state);
    }

    /// Starts to make a dead letter of a record.
    fn bury(&mut self, now: MonoTime, offset: u64, waiter: Option<u64>, cause: Cause) {
        self.note_burial(offset, cause);
        let is_full = self.are_dead_letters_full();
        if is_full || self.entry_writes.contains_key(&offset) {
            let refusal = match is_full {
                true => GroupRefusal::DeadLettersFull,
                false => GroupRefusal::Busy,
            };
            match waiter {
                // The member keeps its claim.
                Some(ticket) => self.answer(ticket, Err(refusal)),
                // Retry later: the position must not pass a record whose dead-letter entry is not
                // stored.
                None => self.put_off(now, offset),
            }
            return;
        }
        self.set_state(offset, DeliveryState::Writing);
        self.write_entry(offset, EntryWrite::Bury { waiter });
    }

    pub(super) fn are_dead_letters_full(&self) -> bool {
        let room = self.limits.dead_letters.saturating_sub(self.dead.len());
        let writes = self.entry_writes.values();
        let burials = writes.filter(|write| matches!(write, EntryWrite::Bury { .. }));
        // Thousands of claims can expire together, so the writes are counted only near the limit.
        room == 0 || (self.entry_writes.len() >= room && burials.count() >= room)
    }

    fn put_off(&mut self, now: MonoTime, offset: u64) {
        let state = DeliveryState::Delayed {
            until: now + self.limits.write_retry,
            is_by_stream: false,
        };
        self.set_state(offset, state);
    }

    pub(super) fn write_entry(&mut self, offset: u64, write: EntryWrite) {
        if self.entry_writes.contains_key(&offset) {
            return;
        }
        self.entry_writes.insert(offset, write);
        let entry = write.entry();
        self.actions
            .push_back(GroupAction::WriteEntry { offset, entry });
    }

    /// Completes a [`GroupAction::WriteEntry`].
    pub fn on_entry_written(&mut self, now: MonoTime, offset: u64, result: Result<(), Failure>) {
        let Some(write) = self.entry_writes.remove(&offset) else {
            return;
        };
        if result.is_ok() {
            self.untidy.remove(&offset);
        }
        let mut outcome = result.clone().map_err(GroupRefusal::Log);
        match (write, &result) {
            (EntryWrite::Bury { .. }, Ok(())) => {
                self.drop_delivery(offset);
                self.dead.insert(offset);
                self.advance();
            }
            (EntryWrite::Bury { .. }, Err(_)) => self.put_off(now, offset),
            (EntryWrite::Finish { is_skip, .. }, Ok(())) => {
                self.drop_delivery(offset);
                if is_skip {
                    self.note_discarded(now, offset);
                } else if self.replay.is_none() {
                    // Otherwise a seek back has come after the ack, and replays the record.
                    self.note_finished(offset);
                }
            }
            // The ack was not stored, so the record is redelivered or dead-lettered again. Without the retry delay, a full
            // disk would use up its attempts at once.
            (EntryWrite::Finish { .. }, Err(_)) => {
                self.owe_again(now, offset, self.retry_delay(offset), Cause::AckNotStored);
            }
            (EntryWrite::Redrive { .. }, Ok(())) if offset < self.base => {
                // The record was trimmed while its entry was being written, so it cannot be redelivered.
                self.dead.remove(&offset);
                self.write_entry(offset, EntryWrite::Tidy);
                outcome = Err(GroupRefusal::Trimmed);
            }
            (EntryWrite::Redrive { .. }, Ok(())) => {
                self.dead.remove(&offset);
                self.owe_redriven(offset);
            }
            (EntryWrite::Discard { .. }, Ok(())) => {
                self.dead.remove(&offset);
                self.note_discarded(now, offset);
            }
            (EntryWrite::Redrive { .. } | EntryWrite::Discard { .. }, Err(_)) => {}
            (EntryWrite::Tidy, Ok(())) => {}
            (EntryWrite::Tidy, Err(_)) => _ = self.untidy.insert(offset),
            (EntryWrite::Delete, result) => self.on_deleted_entry(offset, result.clone()),
        }
        if let Err(failure) = result {
            self.pause_replay(now, failure);
        }
        let is_finishing = matches!(
            write,
            EntryWrite::Finish { .. } | EntryWrite::Discard { .. }
        );
        match write.waiter() {
            // Without its entry, only the position or its progress keeps the record from being delivered again.
            Some(ticket) if is_finishing && outcome.is_ok() => {
                let is_ack = matches!(write, EntryWrite::Finish { is_skip: false, .. });
                if offset >= self.position || !is_ack {
                    self.answer_after_write(ticket);
                } else {
                    self.confirm_finished(ticket, offset);
                }
            }
            Some(ticket) => self.answer(ticket, outcome.map(|()| GroupReply::Settled)),
            None => {}
        }
        self.run_polls(now);
    }

    /// Moves the position to the lowest unfinished record, and starts writing it.
    pub(super) fn advance(&mut self) {
        let lowest = self.lowest_open();
        if lowest > self.position {
            self.position = lowest;
            self.cursor.is_dirty = true;
        }
        self.write_cursor();
    }

    /// Writes the position if it changed and no write is in flight. A value that is already durable is
    /// not written again.
    pub(super) fn write_cursor(&mut self) {
        if self.cursor.writing.is_some() || self.cursor.is_held || !self.cursor.is_dirty {
            return;
        }
        let position = match &self.deleting {
            None => Some(self.position),
            Some(deleting) if deleting.is_last => None,
            Some(_) => return,
        };
        let waiters = std::mem::take(&mut self.cursor.waiting);
        self.cursor.has_progress = false;
        let update = self.take_update();
        let is_update = update.is_some();
        let progress = update.or_else(|| position.map(|_| self.progress()));
        let progress = progress.unwrap_or_default();
        let claims = position.map_or_else(Claims::default, |_| self.claims());
        self.cursor.is_dirty = false;
        self.cursor.retry_at = None;
        let is_durable = position == self.cursor.committed
            && !is_update
            && self.cursor.committed_progress.as_ref() == Some(&progress)
            && claims == self.cursor.committed_claims
            && self.lost == self.cursor.committed_lost;
        if position.is_some() && is_durable && !self.cursor.is_in_doubt {
            for (ticket, after) in waiters {
                self.answer(ticket, Ok(after.reply()));
            }
            return;
        }
        if !is_update {
            self.track_changes(progress.items());
        }
        self.cursor.writing = Some(CursorWrite {
            position,
            progress,
            is_update,
            claims,
            lost: position.map_or(0, |_| self.lost),
            is_optional: false,
            waiters,
        });
        self.actions
            .push_back(GroupAction::WriteCursor { position });
    }

    /// Completes a [`GroupAction::WriteCursor`].
    pub fn on_cursor_written(&mut self, now: MonoTime, result: Result<(), Failure>) {
        let Some(CursorWrite {
            position,
            progress,
            is_update,
            claims,
            lost,
            is_optional,
            waiters,
        }) = self.cursor.writing.take()
        else {
            return;
        };
        self.cursor.has_failed = result.is_err();
        match result {
            Ok(()) => {
                self.cursor.committed = position;
                self.cursor.is_in_doubt = false;
                self.cursor.committed_progress = (!is_update).then_some(progress);
                self.cursor.committed_claims = claims;
                self.cursor.committed_lost = lost;
                self.tidy_again();
            }
            Err(_) if is_optional && !self.cursor.is_dirty => self.cursor.has_failed = false,
            Err(ref failure) => {
                self.cursor.is_in_doubt |=
                    matches!(failure, Failure::QuorumTimeout | Failure::LeadershipLost);
                // The log may or may not have this write, so no update can follow it.
                self.cursor.changes = None;
                self.pause_replay(now, failure.clone());
                self.cursor.has_progress |= is_update
                    || self.cursor.committed_progress != Some(progress)
                    || lost != self.cursor.committed_lost
                    || (self.defers_acks && position != self.cursor.committed);
                self.cursor.is_dirty = true;
                self.cursor.retry_at = Some(now + self.limits.write_retry);
                self.prolong_claims(now);
            }
        }
        for (ticket, after) in waiters {
            let reply = result.clone().map(|()| after.reply());
            self.answer(ticket, reply.map_err(GroupRefusal::Log));
        }
        if self.deleting.is_some() && position.is_none() {
            self.on_deleted_cursor(result.clone());
        }
        // After a failure the next write waits for the retry delay, unless requests are waiting for
        // it.
        if result.is_ok() || !self.cursor.waiting.is_empty() {
            self.write_cursor();
        }
        self.run_polls(now);
    }

    fn tidy_again(&mut self) {
        // A deletion of the group removes those entries itself.
        if self.deleting.is_none() {
            for offset in self.untidy.clone() {
                self.write_entry(offset, EntryWrite::Tidy);
            }
        }
    }

    pub(super) fn retry_cursor(&mut self, now: MonoTime) {
        if self.cursor.retry_at.is_some_and(|at| at <= now) {
            self.cursor.retry_at = None;
            self.write_progress();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::group::{GroupLimits, Restored, SeekTo};

    #[test]
    fn a_seek_back_overwrites_a_position_whose_commit_timed_out() {
        let restored = Restored {
            position: Some(5),
            ..Restored::default()
        };
        let mut group = Group::new(GroupLimits::default(), MonoTime::ZERO, restored, 0, 100);
        group.on_seek(MonoTime::ZERO, 1, SeekTo::Latest, false);
        group.on_cursor_written(MonoTime::ZERO, Err(Failure::QuorumTimeout));
        while group.poll_action().is_some() {}
        group.on_seek(MonoTime::ZERO, 2, SeekTo::Offset(5), false);
        assert!(matches!(
            group.poll_action(),
            Some(GroupAction::WriteCursor { position: Some(5) })
        ));
    }
}
