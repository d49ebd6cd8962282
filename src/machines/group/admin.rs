//! An operator's requests: redrive or discard a dead letter; skip a record; seek, describe or delete a consumer group.

use storage_uring::offsets::Offsets;

use super::machine::{DeliveryState, Group};
use super::notices::Notice;
use super::settle::EntryWrite;
use super::{GroupInfo, GroupRefusal, GroupReply, SeekTo};
use crate::Failure;
use crate::MonoTime;

/// The most dead-letter deletes in flight while a group is being deleted.
const DELETE_QUANTUM: usize = 64;

/// The answer that a waiting client gets once the write of the group's position is durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AfterWrite {
    Settled,
    Sought { offset: u64 },
    Deleted { existed: bool },
}

impl AfterWrite {
    pub(super) fn reply(self) -> GroupReply {
        match self {
            Self::Settled => GroupReply::Settled,
            Self::Sought { offset } => GroupReply::Position {
                offset,
                moved: true,
            },
            Self::Deleted { existed } => GroupReply::Deleted { existed },
        }
    }
}

/// A group deletion in progress: its dead-letter entries are deleted first, its position last.
#[derive(Debug)]
pub(super) struct Deleting {
    pub ticket: u64,
    existed: bool,
    failure: Option<Failure>,
    /// All of the group's dead-letter entries are deleted, and its position is being deleted.
    pub is_last: bool,
}

impl Group {
    pub(super) fn on_redrive(&mut self, ticket: u64, offset: u64) {
        if let Err(refusal) = self.check_listed(offset) {
            return self.answer(ticket, Err(refusal));
        }
        if offset < self.base {
            return self.answer(ticket, Err(GroupRefusal::Trimmed));
        }
        // A redrive needs no room (GRP-5): the record only moves from the dead letters to the unsettled ones.
        let waiter = Some(ticket);
        self.write_entry(offset, EntryWrite::Redrive { waiter });
    }

    pub(super) fn on_discard(&mut self, ticket: u64, offset: u64) {
        if let Err(refusal) = self.check_listed(offset) {
            return self.answer(ticket, Err(refusal));
        }
        self.write_entry(offset, EntryWrite::Discard { waiter: ticket });
    }

    pub(super) fn skip(
        &mut self,
        now: MonoTime,
        ticket: u64,
        offset: u64,
    ) -> Result<(), GroupRefusal> {
        if self.entry_writes.contains_key(&offset) {
            return Err(GroupRefusal::Busy);
        }
        if self.dead.contains(&offset) {
            self.write_entry(offset, EntryWrite::Discard { waiter: ticket });
            return Ok(());
        }
        if self.redriven.contains_key(&offset) {
            self.set_state(offset, DeliveryState::Writing);
            let write = EntryWrite::Finish {
                waiter: ticket,
                is_skip: true,
            };
            self.write_entry(offset, write);
            return Ok(());
        }
        if self.is_past_tail(offset) {
            return Err(GroupRefusal::PastTail);
        }
        if !self.is_new(offset) && !self.open.contains_key(&offset) {
            return Err(GroupRefusal::Finished);
        }
        // GRP-5: each skip of a record that was never delivered may add a range.
        let is_untried = self.is_new(offset) && !self.failures.contains_key(&offset);
        if is_untried && self.ahead.iter().len() >= self.limits.unsettled {
            return Err(GroupRefusal::UnsettledFull);
        }
        self.drop_delivery(offset);
        self.note_discarded(now, offset);
        self.position = self.position.max(self.lowest_open());
        self.answer_after_write(ticket);
        Ok(())
    }

    /// Marks a record as finished, also for later replays.
    pub(super) fn note_discarded(&mut self, now: MonoTime, offset: u64) {
        self.note_finished(offset);
        if offset >= self.base && !self.discards.insert(offset, self.limits.unsettled) {
            let below = self.discards.forgotten_below;
            self.notify(now, Notice::DiscardsForgotten(below));
        }
    }

    fn check_listed(&self, offset: u64) -> Result<(), GroupRefusal> {
        if self.entry_writes.contains_key(&offset) {
            return Err(GroupRefusal::Busy);
        }
        match self.dead.contains(&offset) {
            true => Ok(()),
            false => Err(GroupRefusal::NotListed),
        }
    }

    pub(super) fn on_seek(&mut self, now: MonoTime, ticket: u64, to: SeekTo, if_new: bool) {
        let is_new = self.cursor.committed.is_none() && self.cursor.writing.is_none();
        if if_new && !is_new {
            let offset = self.position;
            let moved = false;
            return self.answer(ticket, Ok(GroupReply::Position { offset, moved }));
        }
        let offset = match to {
            SeekTo::Earliest => self.base,
            SeekTo::Latest => self.tail,
            SeekTo::Offset(offset) if (self.base..=self.tail).contains(&offset) => offset,
            SeekTo::Offset(_) => return self.answer(ticket, Err(GroupRefusal::OutOfRange)),
        };
        if self.is_replaying() {
            return self.answer(ticket, Err(GroupRefusal::Busy));
        }
        // A seek forward only skips records, so those that are finished beyond its target stay finished. Any other seek
        // asks for a replay of all but the discarded records.
        let is_replay = offset <= self.position;
        self.ahead = if is_replay {
            self.discards.offsets.clone()
        } else {
            self.finished()
        };
        self.ahead.remove_below(offset);
        // A seek ends all claims. Dead letters being written still complete, and redriven records stay due for
        // redelivery.
        self.forget_deliveries();
        self.reset_redriven();
        self.position = offset;
        self.next = offset;
        self.skipped = 0;
        let waiter = (ticket, AfterWrite::Sought { offset });
        if is_replay {
            self.begin_replay(now, waiter);
        } else {
            self.cursor.waiting.push(waiter);
        }
        self.cursor.is_dirty = true;
        self.write_cursor();
    }

    /// Ends the claims and delays of the redriven records, and resets their attempts.
    fn reset_redriven(&mut self) {
        let mut owed = Vec::new();
        for (offset, delivery) in &mut self.redriven {
            delivery.attempts = 0;
            if !matches!(delivery.state, DeliveryState::Writing) {
                owed.push(*offset);
            }
        }
        for offset in owed {
            self.drop_delivery(offset);
            self.owe_redriven(offset);
        }
    }

    pub(super) fn describe(&self) -> GroupInfo {
        let claimed = self.due.claims.len();
        GroupInfo {
            committed: self.cursor.committed,
            tail: self.tail,
            in_flight: claimed as u64,
            owed: (self.unsettled() - claimed) as u64,
            dead_letters: self.dead.len() as u64,
        }
    }

    pub(super) fn on_delete(&mut self, ticket: u64) {
        // A short-lived group is deleted right after its first poll, so the deletion follows that poll's write.
        let write = self.cursor.writing.as_ref();
        let is_writing = write.is_some_and(|write| !write.is_optional || self.cursor.is_dirty)
            || !self.entry_writes.is_empty()
            || self.is_replaying();
        if is_writing || self.active.is_some() {
            return self.answer(ticket, Err(GroupRefusal::Busy));
        }
        self.end_waits();
        let is_stored = self.cursor.committed.is_some() || self.cursor.writing.is_some();
        let existed = is_stored || !self.dead.is_empty() || !self.redriven.is_empty();
        self.forget_deliveries();
        self.deleting = Some(Deleting {
            ticket,
            existed,
            failure: None,
            is_last: false,
        });
        self.delete_entries();
    }

    /// Deletes the next dead-letter entries of a group that is being deleted, and its position
    /// after the last.
    fn delete_entries(&mut self) {
        let left = self.dead.iter().chain(self.redriven.keys());
        let left = left.chain(&self.untidy);
        let room = DELETE_QUANTUM.saturating_sub(self.entry_writes.len());
        let next: Vec<u64> = left
            .filter(|offset| !self.entry_writes.contains_key(offset))
            .take(room)
            .copied()
            .collect();
        for offset in next {
            self.write_entry(offset, EntryWrite::Delete);
        }
        let Some(deleting) = &mut self.deleting else {
            return;
        };
        if self.entry_writes.is_empty() {
            deleting.is_last = true;
            let after = AfterWrite::Deleted {
                existed: deleting.existed,
            };
            self.cursor.waiting.push((deleting.ticket, after));
            self.cursor.is_dirty = true;
            self.write_cursor();
        }
    }

    pub(super) fn on_deleted_entry(&mut self, offset: u64, result: Result<(), Failure>) {
        if result.is_ok() {
            self.dead.remove(&offset);
            self.drop_delivery(offset);
        }
        let Some(deleting) = &mut self.deleting else {
            return;
        };
        if let Err(failure) = result {
            deleting.failure = Some(failure);
        }
        match (deleting.failure.clone(), deleting.ticket) {
            (None, _) => self.delete_entries(),
            // The deletion failed: the group keeps its position and its remaining entries.
            (Some(failure), ticket) if self.entry_writes.is_empty() => {
                self.deleting = None;
                self.next = self.position;
                self.answer(ticket, Err(GroupRefusal::Log(failure)));
            }
            (Some(_), _) => {}
        }
    }

    /// Ends a group deletion. If deleting the position failed, the group keeps its position, but its dead letters are
    /// already gone.
    pub(super) fn on_deleted_cursor(&mut self, result: Result<(), Failure>) {
        self.deleting = None;
        self.ahead = Offsets::default();
        self.has_members = false;
        self.cursor.has_progress = false;
        self.cursor.is_dirty = false;
        self.cursor.retry_at = None;
        self.skipped = 0;
        if result.is_ok() {
            self.position = self.base;
            self.lost = 0;
            self.discards = Default::default();
        }
        self.next = self.position.max(self.base);
    }
}
