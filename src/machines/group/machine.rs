//! The state of a consumer group, its inputs and its timers.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use storage_uring::offsets::Offsets;

use super::acks::AckBatch;
use super::admin::Deleting;
use super::claims::Moment;
use super::discards::Discards;
use super::due::Due;
use super::members::{Burial, Holder, Pollers};
use super::notices::Notices;
use super::polls::{ActivePoll, WaitingPoll};
use super::progress::{Failures, Progress};
use super::ready::ReadyQueue;
use super::replay::Replay;
use super::settle::{CursorWriter, EntryWrite};
use super::waits::Wait;
use super::{
    DeadEntry, GroupAction, GroupLimits, GroupOp, GroupRefusal, GroupReply, Poll, Restored,
};
use crate::MonoTime;

/// An unsettled record: delivered or due for redelivery, and not finished.
#[derive(Debug, Clone)]
pub(super) struct Delivery {
    /// How often the record was delivered. Restarts at 0 when the record is redriven or the group is restored from its
    /// logs.
    pub attempts: u32,
    /// A member has been given the record, even if that delivery was taken back and does not count.
    pub was_claimed: bool,
    pub state: DeliveryState,
}

#[derive(Debug, Clone)]
pub(super) enum DeliveryState {
    /// Due for redelivery; listed in `Group::ready`.
    Ready,
    /// Due for redelivery at `until`; listed in `Group::due`.
    Delayed {
        until: MonoTime,
        /// The delay is one of the stream's retry delays, so it is shortened when that setting is.
        is_by_stream: bool,
    },
    /// Claimed by a member until `until`; listed in `Group::due`.
    Claimed {
        until: MonoTime,
        /// An extension does not change it.
        since: MonoTime,
        holder: Holder,
    },
    /// Selected for the poll whose records are being read; the claim begins when that poll is answered.
    Taken,
    /// The record's dead-letter entry is being written or deleted.
    Writing,
}

impl Delivery {
    /// How many deliveries reached a member. One whose poll has not been answered yet does not count.
    pub(super) fn told(&self) -> u32 {
        let is_taken = matches!(self.state, DeliveryState::Taken);
        self.attempts.saturating_sub(is_taken.into())
    }
}

/// The first record after a gap of offsets that the group skipped (trimmed or copy records). Its delivery tells the
/// member the gap's length, which is kept until the record is finished.
#[derive(Debug, Clone, Copy)]
pub(super) struct AfterGap {
    pub offset: u64,
    pub skipped: u64,
    /// A member has been told the number of skipped offsets since the group was restored.
    pub is_told: bool,
}

/// One group of one shard.
///
/// Call [`Group::poll_action`] until `None` after every input, and [`Group::on_time`] at
/// [`Group::next_deadline`].
#[derive(Debug)]
pub struct Group {
    pub(super) limits: GroupLimits,
    /// The bounds of the shard's log as last passed to `on_bounds`; `tail` is the end of the readable records.
    pub(super) base: u64,
    pub(super) tail: u64,
    /// The group's position, as last written to the `cursors` log or about to be written.
    pub(super) position: u64,
    /// The next offset that was never handed out.
    pub(super) next: u64,
    /// How many trimmed or copy records just below `next` were skipped, and not yet reported to a member.
    pub(super) skipped: u64,
    pub(super) after_gap: Option<AfterGap>,
    /// Unsettled records at or past the position. Every other record below `next` is finished or in `redriven`.
    pub(super) open: BTreeMap<u64, Delivery>,
    /// Dead letters that were put back for redelivery (*redriven*). The position may pass them.
    pub(super) redriven: BTreeMap<u64, Delivery>,
    pub(super) ready: ReadyQueue,
    pub(super) due: Due,
    pub(super) dead: BTreeSet<u64>,
    /// Records at or past `next` that are already finished, such as out-of-order acks restored from the log.
    pub(super) ahead: Offsets,
    /// The number of failed deliveries of each unfinished record, including counts restored from the `cursors` log.
    pub(super) failures: Failures,
    pub(super) discards: Discards,
    /// Obsolete dead-letter entries whose deletion has failed. It is repeated once a write of the position has succeeded.
    pub(super) untidy: BTreeSet<u64>,
    pub(super) entry_writes: BTreeMap<u64, EntryWrite>,
    /// The history of the unsettled records that are becoming dead letters.
    pub(super) burials: BTreeMap<u64, Burial>,
    pub(super) cursor: CursorWriter,
    /// By ticket.
    pub(super) ack_batches: BTreeMap<u64, AckBatch>,
    pub(super) polls: VecDeque<WaitingPoll>,
    pub(super) active: Option<ActivePoll>,
    pub(super) waits: Vec<Wait>,
    pub(super) pollers: Pollers,
    pub(super) deleting: Option<Deleting>,
    pub(super) replay: Option<Replay>,
    pub(super) actions: VecDeque<GroupAction>,
    pub(super) notices: Notices,
    /// See [`Self::set_crowded`].
    pub(super) is_crowded: bool,
    /// A member has polled the group since the group was restored. Deleting the group clears this.
    pub(super) has_members: bool,
    pub(super) last_asked: MonoTime,
    /// See [`Self::defer_acks`].
    pub(super) defers_acks: bool,
    /// Set while this broker is about to stop serving the group; see [`Self::save_claims`].
    pub(super) leaving_since: Option<Moment>,
    /// The stream's settings; see [`Self::configure`].
    pub(super) is_ordered: bool,
    pub(super) retry_delays: Vec<Duration>,
    /// How many records were deleted before the group had finished them, since it was created.
    pub(super) lost: u64,
    /// The position that was stored for the group's first poll.
    pub(super) first_position: Option<u64>,
}

impl Group {
    /// Restores a group from its logs. A group without a stored position starts at the log's base.
    pub fn new(
        limits: GroupLimits,
        now: MonoTime,
        restored: Restored,
        base: u64,
        tail: u64,
    ) -> Self {
        Self::resume(limits, now, restored, Progress::default(), base, tail)
    }

    /// As [`Self::new`], with the out-of-order acks and failure counts that were stored with the position.
    pub fn resume(
        limits: GroupLimits,
        now: MonoTime,
        restored: Restored,
        progress: Progress,
        base: u64,
        tail: u64,
    ) -> Self {
        let position = restored.position.unwrap_or(base);
        let mut group = Self {
            limits,
            base: 0,
            tail,
            position,
            next: position,
            skipped: progress.skipped,
            after_gap: None,
            open: BTreeMap::new(),
            redriven: BTreeMap::new(),
            ready: ReadyQueue::default(),
            due: Due::default(),
            dead: BTreeSet::new(),
            ahead: progress.finished.clone(),
            failures: progress.failures.clone(),
            discards: progress.discards.clone(),
            untidy: BTreeSet::new(),
            replay: progress.is_replaying.then(Replay::default),
            entry_writes: BTreeMap::new(),
            burials: BTreeMap::new(),
            cursor: CursorWriter::new(restored.position, progress),
            ack_batches: BTreeMap::new(),
            polls: VecDeque::new(),
            active: None,
            waits: Vec::new(),
            pollers: Pollers::default(),
            deleting: None,
            actions: VecDeque::new(),
            notices: Notices::default(),
            is_crowded: false,
            has_members: false,
            last_asked: now,
            defers_acks: false,
            leaving_since: None,
            is_ordered: false,
            retry_delays: limits.retry_delays.to_vec(),
            lost: 0,
            first_position: None,
        };
        for (offset, entry) in restored.entries {
            match entry {
                DeadEntry::Dead => drop(group.dead.insert(offset)),
                DeadEntry::Redriven => group.owe_redriven(offset),
            }
        }
        let stored_counts = group.failures.len();
        group.failures.retain(|offset, _| {
            let is_open = *offset >= position && !group.ahead.contains(*offset);
            group.redriven.contains_key(offset) || (is_open && !group.dead.contains(offset))
        });
        // Left in the log, the count of a dead letter would apply again after its redrive.
        group.cursor.has_progress = group.failures.len() < stored_counts;
        for offset in restored.stale {
            group.write_entry(offset, EntryWrite::Tidy);
        }
        group.on_bounds(now, base, tail);
        group
    }

    /// Makes the group answer an ack in order at once, and store it soon after, as it does with an ack out of order. A
    /// crash then repeats the records of the last moments.
    pub fn defer_acks(&mut self) {
        self.defers_acks = true;
    }

    pub fn poll_action(&mut self) -> Option<GroupAction> {
        self.actions.pop_front()
    }

    /// Updates the bounds of the shard's log: it starts at `base`, and the records below `tail` may be delivered.
    /// `tail` can be lower than in the previous call when the shard's replica set has changed.
    pub fn on_bounds(&mut self, now: MonoTime, base: u64, tail: u64) {
        self.tail = tail;
        self.trim(base);
        self.run_polls(now);
    }

    /// Handles a request; its answer carries `ticket`.
    pub fn on_request(&mut self, now: MonoTime, ticket: u64, op: GroupOp) {
        self.last_asked = now;
        if self.deleting.is_some() && !matches!(op, GroupOp::Wait(_)) {
            return self.answer(ticket, Err(GroupRefusal::Busy));
        }
        self.lapse(now);
        match op {
            GroupOp::Poll(poll) => self.on_poll(now, ticket, poll, None),
            GroupOp::Wait(wait) => self.on_wait(now, ticket, wait),
            GroupOp::Probe { probe, visibility } => {
                let poll = Poll {
                    max_records: 1,
                    visibility: Some(visibility),
                    ..Poll::default()
                };
                self.on_poll(now, ticket, poll, Some(probe));
            }
            GroupOp::Release { offset, attempts } => self.on_release(ticket, offset, attempts),
            GroupOp::Skip { offset } => {
                if let Err(refusal) = self.skip(now, ticket, offset) {
                    self.answer(ticket, Err(refusal));
                }
            }
            GroupOp::Ack { offset } => self.on_ack(ticket, offset),
            GroupOp::AckAll(offsets) => self.on_ack_all(ticket, offsets),
            GroupOp::Nack {
                offset,
                delay,
                attempts,
            } => self.on_nack(now, ticket, offset, delay, attempts),
            GroupOp::Extend {
                offset,
                attempts,
                by,
            } => self.on_extend(now, ticket, offset, attempts, by),
            GroupOp::DeadLetter { offset } => self.on_dead_letter(now, ticket, offset),
            GroupOp::ListDead => {
                let offsets = self.dead.iter().copied().collect();
                self.answer(ticket, Ok(GroupReply::DeadLetters(offsets)));
            }
            GroupOp::Redrive { offset } => self.on_redrive(ticket, offset),
            GroupOp::Discard { offset } => self.on_discard(ticket, offset),
            GroupOp::Seek { to, if_new } => self.on_seek(now, ticket, to, if_new),
            GroupOp::Describe | GroupOp::Status { .. } => {
                let info = self.describe();
                self.answer(ticket, Ok(GroupReply::Info(info)));
            }
            GroupOp::Delete => self.on_delete(ticket),
        }
        self.run_polls(now);
    }

    fn on_release(&mut self, ticket: u64, offset: u64, attempts: u32) {
        if self.is_taken_back(offset) {
            return self.answer(ticket, Ok(GroupReply::Settled));
        }
        // An `attempts` of 0 would also match a record that is not claimed.
        let claim = self.check_claim(offset, attempts.max(1));
        if claim.is_ok() {
            self.give_back(offset);
            self.take_back_after(offset);
        }
        self.answer(ticket, claim.map(|()| GroupReply::Settled));
    }

    pub fn on_time(&mut self, now: MonoTime) {
        self.lapse(now);
        self.retry_cursor(now);
        self.run_polls(now);
    }

    /// When [`Self::on_time`] has something to do.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        let claims = self.due.first().map(|(at, _)| at);
        // While one poll's records are being read, the other polls do not time out.
        let is_reading = self.active.is_some() || self.deleting.is_some();
        let polls = self.polls.iter().map(|poll| poll.until);
        let waits = self.waits.iter().map(|wait| wait.until);
        let polls = polls.chain(waits).filter(|_| !is_reading).min();
        let replay = self.replay.as_ref().and_then(|replay| replay.retry_at);
        [claims, polls, self.cursor.retry_at, replay]
            .into_iter()
            .flatten()
            .min()
    }

    /// Whether the group should be dropped from memory: it has no claims, delays or pending work, and either does not
    /// exist or has had no recent request.
    pub fn is_idle(&self, now: MonoTime) -> bool {
        let exists = self.exists() || self.held() > 0;
        // A record that finds the list of dead letters full is put off again and again, which is no reason to stay.
        let soon = now + self.limits.write_retry;
        (!exists || now.since(self.last_asked) >= self.limits.idle)
            && self.due.last().is_none_or(|(at, _)| at <= soon)
            && self.is_still()
            && !self.cursor.has_progress
            && self.due.claims.is_empty()
    }

    /// The time of the last request, if the group can make room for another: it has no claims, delays or pending work.
    pub fn unused_since(&self) -> Option<MonoTime> {
        let is_stored = !self.cursor.has_progress && !self.cursor.is_dirty;
        (self.is_still() && is_stored && self.due.is_empty()).then_some(self.last_asked)
    }

    /// Whether no write, read or poll of the group is pending.
    pub(crate) fn is_still(&self) -> bool {
        !self.is_awaited()
            && self.active.is_none()
            && self.cursor.writing.is_none()
            && self.entry_writes.is_empty()
            && self.deleting.is_none()
            && !self.is_replaying()
    }

    /// How many records, ranges and polls the group holds, as a measure of its memory.
    pub fn held(&self) -> usize {
        let waiting = self.polls.len() + self.waits.len();
        self.unsettled() + self.dead.len() + self.ahead.iter().len() + waiting
    }

    /// Whether any member is waiting for records.
    pub fn is_awaited(&self) -> bool {
        !self.polls.is_empty() || !self.waits.is_empty()
    }

    /// From which log start offset on `on_bounds` must be called at once when the log changes. That is always while a
    /// poll waits. Otherwise it is when a trim skips records of a group that has members and has finished nothing yet: the
    /// group then stores the position and the number of skipped records, which the next leader might not work out.
    pub fn wakes_at_base(&self) -> Option<u64> {
        let is_at_start =
            self.cursor.committed.is_none() || self.first_position == Some(self.position);
        let is_new = self.has_members && is_at_start;
        match self.is_awaited() {
            true => Some(0),
            false => is_new.then_some(self.position.saturating_add(1)),
        }
    }

    /// Fails every waiting request with `why`. Afterwards, only `poll_action` may be called, to get those answers.
    pub fn end(&mut self, why: GroupRefusal) {
        self.wake_members(None);
        let mut tickets = self.abandon_polls();
        self.active = None;
        let writing = self.cursor.writing.take();
        let cursors = writing.into_iter().flat_map(|write| write.waiters);
        let cursors = cursors.chain(std::mem::take(&mut self.cursor.waiting));
        let cursors = cursors.chain(self.replay.take().and_then(|replay| replay.waiter));
        tickets.extend(cursors.map(|(ticket, _)| ticket));
        let entries = std::mem::take(&mut self.entry_writes);
        tickets.extend(entries.into_values().filter_map(EntryWrite::waiter));
        // In its last step (`is_last`), a group deletion waits for a position write, so `tickets` has its ticket
        // already.
        let deleting = self.deleting.take().filter(|deleting| !deleting.is_last);
        tickets.extend(deleting.map(|deleting| deleting.ticket));
        for ticket in tickets {
            self.answer(ticket, Err(why.clone()));
        }
    }

    /// Whether anybody has polled since the group was loaded or deleted.
    pub fn has_members(&self) -> bool {
        self.has_members
    }

    pub(super) fn unsettled(&self) -> usize {
        self.open.len() + self.redriven.len()
    }

    /// The lowest offset not finished.
    pub(super) fn lowest_open(&self) -> u64 {
        self.open
            .first_key_value()
            .map_or(self.next, |(offset, _)| *offset)
    }

    pub(super) fn delivery(&self, offset: u64) -> Option<&Delivery> {
        self.open
            .get(&offset)
            .or_else(|| self.redriven.get(&offset))
    }

    pub(super) fn delivery_mut(&mut self, offset: u64) -> Option<&mut Delivery> {
        match self.open.get_mut(&offset) {
            Some(delivery) => Some(delivery),
            None => self.redriven.get_mut(&offset),
        }
    }

    /// Changes a record's delivery state, and moves it to the queue for that state.
    pub(super) fn set_state(&mut self, offset: u64, state: DeliveryState) {
        let Some(delivery) = self.delivery_mut(offset) else {
            return;
        };
        if matches!(
            (&delivery.state, &state),
            (DeliveryState::Taken, DeliveryState::Writing)
        ) {
            // The poll will not return this record, so the delivery does not count.
            delivery.attempts = delivery.attempts.saturating_sub(1);
        }
        delivery.was_claimed |= matches!(state, DeliveryState::Claimed { .. });
        let old = std::mem::replace(&mut delivery.state, state.clone());
        self.unqueue(offset, &old);
        self.cursor.has_new_claims |= matches!(
            state,
            DeliveryState::Delayed { .. } | DeliveryState::Claimed { .. }
        );
        match state {
            DeliveryState::Ready => self.queue_ready(offset),
            DeliveryState::Delayed { until, .. } => _ = self.due.delays.insert((until, offset)),
            DeliveryState::Claimed { until, .. } => _ = self.due.claims.insert((until, offset)),
            DeliveryState::Taken | DeliveryState::Writing => {}
        }
    }

    /// Forgets an unsettled record.
    pub(super) fn drop_delivery(&mut self, offset: u64) {
        self.cursor.has_progress |= self.failures.remove(&offset).is_some();
        self.note_change(offset);
        self.burials.remove(&offset);
        let gap = self.after_gap.take_if(|gap| gap.offset == offset);
        self.skipped += gap.filter(|gap| !gap.is_told).map_or(0, |gap| gap.skipped);
        let delivery = self
            .open
            .remove(&offset)
            .or_else(|| self.redriven.remove(&offset));
        if let Some(delivery) = delivery {
            self.unqueue(offset, &delivery.state);
        }
    }

    fn unqueue(&mut self, offset: u64, state: &DeliveryState) {
        match state {
            DeliveryState::Ready => return self.ready.remove(offset),
            DeliveryState::Delayed { until, .. } => self.due.delays.remove(&(*until, offset)),
            DeliveryState::Claimed { until, .. } => self.due.claims.remove(&(*until, offset)),
            DeliveryState::Taken | DeliveryState::Writing => return,
        };
        // A stored delay ends by itself. A hand-over would never find its last write if each of thousands caused another.
        if self.leaving_since.is_some() && matches!(state, DeliveryState::Delayed { .. }) {
            return;
        }
        // Otherwise the next load of the group would bring the claim or delay back from the log.
        self.cursor.has_progress |= !self.cursor.newest_claims().is_empty();
    }

    /// Marks a record as finished, so that it is not delivered later as a new one.
    pub(super) fn note_finished(&mut self, offset: u64) {
        self.cursor.has_progress |= offset >= self.position;
        self.note_change(offset);
        if offset >= self.next {
            self.ahead.insert(offset..offset + 1);
        }
    }

    /// Whether the group has neither delivered nor finished this record yet.
    pub(super) fn is_new(&self, offset: u64) -> bool {
        offset >= self.next && !self.ahead.contains(offset)
    }

    pub(super) fn is_past_tail(&self, offset: u64) -> bool {
        offset >= self.tail && self.is_new(offset) && self.delivery(offset).is_none()
    }

    pub(super) fn owe_redriven(&mut self, offset: u64) {
        let delivery = Delivery {
            attempts: 0,
            was_claimed: false,
            state: DeliveryState::Ready,
        };
        self.redriven.insert(offset, delivery);
        self.queue_ready(offset);
    }

    pub(super) fn queue_ready(&mut self, offset: u64) {
        let failures = self.failures.get(&offset).copied().unwrap_or(0);
        self.ready.insert(offset, failures);
    }

    /// Skips the records that retention has trimmed, and moves the position past them.
    fn trim(&mut self, base: u64) {
        // A group that is being deleted has no position to move.
        if base <= self.base || self.deleting.is_some() {
            return;
        }
        let lost = self.lost_below(base);
        self.cursor.has_progress |= std::mem::replace(&mut self.lost, lost) != lost;
        self.base = base;
        let skipped_before = self.skipped;
        while let Some((&offset, delivery)) = self.open.range(..base).next() {
            // A record that never reached a member counts as skipped.
            self.skipped += u64::from(delivery.told() == 0);
            self.drop_delivery(offset);
        }
        self.tell_first_open_of_skips(skipped_before);
        let redriven: Vec<u64> = self.redriven.range(..base).map(|(at, _)| *at).collect();
        for offset in redriven {
            self.drop_delivery(offset);
            // Delete the trimmed record's dead-letter entry in the background.
            self.write_entry(offset, EntryWrite::Tidy);
        }
        self.failures = self.failures.split_off(&base);
        self.cursor.has_progress |= self.discards.trim(base);
        let finished = self.ahead.remove_below(base);
        if self.next < base {
            self.skipped += base - self.next - finished;
            self.next = base;
        }
        if self.exists() || self.cursor.writing.is_some() || self.cursor.is_dirty {
            self.advance();
        } else {
            // Any request loads a machine. A stored position would make a group of a name that was only described.
            self.position = self.lowest_open();
        }
    }

    /// Moves the newly skipped offsets (`self.skipped` less its earlier value, `before`) to `after_gap`, so that the
    /// next delivery of the lowest unsettled record reports them. That record follows the gap, and is delivered before
    /// any new record.
    pub(super) fn tell_first_open_of_skips(&mut self, before: u64) {
        let first = self.open.keys().next().filter(|_| self.skipped > before);
        let Some(&offset) = first else {
            return;
        };
        let gap = self.after_gap.get_or_insert(AfterGap {
            offset,
            skipped: 0,
            is_told: false,
        });
        if gap.offset == offset {
            gap.skipped += self.skipped - before;
            (gap.is_told, self.skipped) = (false, before);
        }
    }
}
