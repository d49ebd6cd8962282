//! Serves a consumer group's polls, one at a time and in arrival order: selects, reads and claims their records.

use std::time::Duration;

use bytes::Bytes;
use felix_uring_protocol::limits::USUAL_ANSWER_BYTES;

use super::machine::{AfterGap, Delivery, DeliveryState, Group};
use super::members::{Cause, Holder};
use super::notices::Notice;
use super::ready::Candidate;
use super::{Delivered, GroupAction, GroupOp, GroupRefusal, GroupReply, Member, Poll, Probe};
use crate::Failure;
use crate::MonoTime;
use crate::stream::Label;

/// The size limit of each log read that a poll makes. See also [`Group::records_wanted`].
const READ_BYTES: usize = 1 << 20;
/// The bytes that a record takes in an answer, beyond its payload.
const RECORD_ROOM_BYTES: usize = 128;
/// The bytes that one offset takes in a list of dead letters.
const OFFSET_ROOM_BYTES: usize = 16;

/// A record that has failed this often is delivered alone, and so is one that has a single attempt left. Otherwise a
/// record that brings its member down would use up the attempts of all that are delivered with it.
const ALONE_AFTER_FAILURES: u32 = 2;

/// A poll that waits for records, or for earlier polls to finish.
#[derive(Debug)]
pub(super) struct WaitingPoll {
    ticket: u64,
    max_records: usize,
    pub until: MonoTime,
    visibility: Duration,
    pub holder: Holder,
    /// The bytes of memory reserved for the poll's answer.
    room: usize,
    probe: Option<Probe>,
}

/// The poll whose records are being read.
#[derive(Debug)]
pub(super) struct ActivePoll {
    poll: WaitingPoll,
    taken: Vec<Delivered>,
    bytes: usize,
    reads: u32,
    /// The first offset of the read in flight.
    from: u64,
    /// The most records of that read which the poll can take.
    wanted: usize,
    /// The poll was cancelled, so the records that it takes are released again.
    is_cancelled: bool,
}

impl Group {
    /// [`Self::on_request`] with the answer limited to `room` bytes. A request whose answer needs more is refused with
    /// [`Failure::NeedsRoom`], and claims no records.
    pub fn on_request_within(&mut self, now: MonoTime, ticket: u64, op: GroupOp, room: usize) {
        let list = Failure::check_room(self.dead.len() * OFFSET_ROOM_BYTES, room);
        if let (GroupOp::ListDead, Err(failure)) = (&op, list) {
            return self.answer(ticket, Err(GroupRefusal::Log(failure)));
        }
        self.on_request(now, ticket, op);
        self.limit_answer(ticket, room);
    }

    /// Limits the answer of the poll that has just arrived.
    fn limit_answer(&mut self, ticket: u64, room: usize) {
        if let Some(poll) = self.newest_poll(ticket) {
            poll.room = room;
        }
    }

    /// The poll that has just arrived, unless it has been answered.
    pub(super) fn newest_poll(&mut self, ticket: u64) -> Option<&mut WaitingPoll> {
        let active = self.active.as_mut().map(|active| &mut active.poll);
        let mut polls = self.polls.back_mut().into_iter().chain(active);
        polls.find(|poll| poll.ticket == ticket)
    }

    /// Returns `NeedsRoom`, with an estimate of the full answer's size, if the poll's first read exceeds its `room`. A
    /// poll that is retried with more than the default room (`USUAL_ANSWER_BYTES`) is refused only if its first record
    /// does not fit.
    fn room_needed(&self, active: &ActivePoll, records: &[Bytes]) -> Option<Failure> {
        let (most, room) = (active.poll.max_records, active.poll.room);
        let bytes = |it: &Bytes| it.len() + RECORD_ROOM_BYTES;
        let (first, read) = (bytes(records.first()?), &records[..records.len().min(most)]);
        let read_bytes: usize = read.iter().map(bytes).sum();
        let fits = read_bytes <= room || room > USUAL_ANSWER_BYTES && first <= room;
        if fits || active.is_cancelled || !active.taken.is_empty() {
            return None;
        }
        let all = read_bytes.div_ceil(read.len()) * most;
        let all = all.min(self.limits.poll_bytes + most * RECORD_ROOM_BYTES);
        Failure::check_room(all.max(first), room).err()
    }

    pub(super) fn on_poll(&mut self, now: MonoTime, ticket: u64, poll: Poll, probe: Option<Probe>) {
        self.has_members = true;
        self.leaving_since = None;
        if poll.reclaim
            && let Some(member) = &poll.member
        {
            self.reclaim(now, member);
        }
        if poll.max_records == 0 {
            return self.answer(ticket, Ok(GroupReply::Records(Vec::new())));
        }
        if self.polls.len() >= self.limits.waiting_polls {
            return self.answer(ticket, Err(GroupRefusal::PollsFull));
        }
        let visibility = poll.visibility.filter(|span| !span.is_zero());
        self.polls.push_back(WaitingPoll {
            ticket,
            max_records: poll.max_records.min(self.limits.poll_records),
            until: now + poll.wait.min(self.limits.longest_wait),
            visibility: visibility
                .unwrap_or(self.limits.claim)
                .min(self.limits.longest_claim),
            holder: Holder {
                member: poll.member,
                caller: None,
            },
            room: usize::MAX,
            probe,
        });
    }

    /// Cancels a poll, which then gets no answer.
    pub fn cancel(&mut self, ticket: u64) {
        self.polls.retain(|poll| poll.ticket != ticket);
        if let Some(active) = &mut self.active {
            active.is_cancelled |= active.poll.ticket == ticket;
        }
    }

    /// Answers every waiting poll with no records.
    pub fn end_waits(&mut self) {
        self.wake_members(None);
        for poll in std::mem::take(&mut self.polls) {
            self.answer(poll.ticket, Ok(GroupReply::Records(Vec::new())));
        }
    }

    /// Cancels all polls, and returns the tickets that still need an answer.
    pub(super) fn abandon_polls(&mut self) -> Vec<u64> {
        let mut tickets = Vec::from_iter(self.polls.drain(..).map(|poll| poll.ticket));
        if let Some(active) = self.active.as_mut().filter(|active| !active.is_cancelled) {
            active.is_cancelled = true;
            tickets.push(active.poll.ticket);
        }
        tickets
    }

    /// Releases for redelivery the records that this member claimed on its other connections.
    fn reclaim(&mut self, now: MonoTime, by: &Member) {
        let claims = self.due.claims.iter();
        let mut theirs: Vec<u64> = claims
            .filter_map(|(_, offset)| Some((offset, self.delivery(*offset)?)))
            .filter(|(_, delivery)| match &delivery.state {
                DeliveryState::Claimed { holder, .. } => holder
                    .member
                    .as_ref()
                    .is_some_and(|member| member.precedes(by)),
                _ => false,
            })
            .map(|(offset, _)| *offset)
            .collect();
        theirs.sort_unstable();
        for offset in theirs {
            // An ordered group takes back the rest of a batch with its first record.
            if !self.is_claimed(offset) {
                continue;
            }
            // A member that crashes at every start would otherwise use up the attempts as fast as it is restarted.
            let is_retry = self.delivery(offset).is_some_and(|held| held.attempts > 1);
            let delay = if is_retry {
                self.retry_delay(offset)
            } else {
                Duration::ZERO
            };
            self.owe_again(now, offset, delay, Cause::Reclaim);
        }
    }

    /// Starts the oldest waiting poll if a record is available, and otherwise answers the polls that have timed out.
    pub(super) fn run_polls(&mut self, now: MonoTime) {
        self.continue_replay(now);
        self.schedule_saving(now);
        if self.active.is_some() || self.deleting.is_some() {
            return;
        }
        if self.next_work().is_none() {
            let wants_more = self.is_awaited() && self.next < self.tail && !self.awaits_batch();
            if wants_more && let Some(limit) = self.limit_on_new() {
                self.notify(now, limit);
            }
            return self.expire_polls(now);
        }
        while let Some(poll) = self.polls.pop_front() {
            match self.next_for(poll.probe) {
                Some(from) => return self.start_poll(poll, from),
                // Only a probe declines the records that are available.
                None => self.answer(poll.ticket, Ok(GroupReply::Records(Vec::new()))),
            }
        }
        self.wake_members(None);
    }

    fn start_poll(&mut self, poll: WaitingPoll, from: u64) {
        self.active = Some(ActivePoll {
            poll,
            taken: Vec::new(),
            bytes: 0,
            reads: 0,
            from,
            wanted: 0,
            is_cancelled: false,
        });
        self.read_on(from);
    }

    fn expire_polls(&mut self, now: MonoTime) {
        self.wake_members(Some(now));
        let polls = std::mem::take(&mut self.polls);
        for poll in polls {
            match poll.until <= now {
                true => self.answer(poll.ticket, Ok(GroupReply::Records(Vec::new()))),
                false => self.polls.push_back(poll),
            }
        }
    }

    /// The next offset to deliver; redeliveries come before new records.
    fn next_work(&mut self) -> Option<u64> {
        if self.awaits_batch() || self.is_replaying() {
            return None;
        }
        // After a load or a seek, a redriven record may lie beyond unfinished ones. It is delivered in its place.
        if self.ready.lowest().is_none_or(|offset| offset >= self.next) {
            self.pass_finished();
        }
        let redelivery = self.ready.lowest();
        let redelivery = redelivery.filter(|offset| *offset < self.next.min(self.tail));
        redelivery.or_else(|| self.next_new())
    }

    /// The first record that has not been delivered since the group was loaded, if the limits allow its delivery.
    fn next_new(&mut self) -> Option<u64> {
        self.pass_finished();
        (self.next < self.tail && self.limit_on_new().is_none()).then_some(self.next)
    }

    /// The limit that keeps new records from being delivered, if any. Records that wait for a retry count only when
    /// more of them would have nowhere to go.
    fn limit_on_new(&self) -> Option<Notice> {
        let unsettled = self.unsettled();
        if unsettled < self.limits.unsettled {
            return None;
        }
        let claimed = unsettled - self.ready.len() - self.due.delays.len();
        // Redriven records that wait for their place must not keep the records before them from being delivered.
        let waits_for_place = self.ready.lowest().is_some_and(|at| at >= self.next);
        let waiting = unsettled - if waits_for_place { self.ready.len() } else { 0 };
        if claimed >= self.limits.unsettled {
            Some(Notice::ClaimsFull(claimed))
        } else if waiting < self.limits.unsettled {
            None
        } else if self.are_dead_letters_full() {
            Some(Notice::DeadLettersFull(unsettled))
        } else {
            self.is_crowded.then_some(Notice::CoreCrowded(unsettled))
        }
    }

    /// The next offset to deliver to a probe, or to an ordinary poll.
    fn next_for(&mut self, probe: Option<Probe>) -> Option<u64> {
        let Some(probe) = probe else {
            return self.next_work();
        };
        let best = if self.is_ordered || self.is_replaying() {
            let offset = self.next_work()?;
            let failures = self.failures.get(&offset).copied().unwrap_or(0);
            Candidate { failures, offset }
        } else {
            self.least_failed()?
        };
        let is_allowed = match probe {
            Probe::Untried => best.failures == 0 && self.limits.attempts > 1,
            Probe::LeastFailed => true,
        };
        is_allowed.then_some(best.offset)
    }

    fn least_failed(&mut self) -> Option<Candidate> {
        let new = self.next_untried().map(|offset| Candidate {
            failures: 0,
            offset,
        });
        let redelivery = self.ready.least_failed();
        let candidates = redelivery.into_iter().chain(new);
        candidates.filter(|record| record.offset < self.tail).min()
    }

    /// [`Self::next_new`], past the records that failed before the group was loaded. Those become due for redelivery.
    fn next_untried(&mut self) -> Option<u64> {
        loop {
            let offset = self.next_new()?;
            if !self.failures.contains_key(&offset) {
                return Some(offset);
            }
            self.open_below(offset + 1, DeliveryState::Ready);
            self.tell_first_open_of_skips(0);
            if self.next == offset {
                return None;
            }
        }
    }

    /// Advances `next`, the first offset not yet delivered, past records that were already finished when the group was
    /// loaded from its logs.
    fn pass_finished(&mut self) {
        let before = self.next;
        while self.next < self.tail {
            let is_listed =
                self.dead.contains(&self.next) || self.redriven.contains_key(&self.next);
            match self.ahead.end_of(self.next) {
                Some(end) => self.next = end.min(self.tail),
                None if is_listed => self.next += 1,
                None => break,
            }
        }
        if self.next > before {
            self.ahead.remove_below(self.next);
            self.advance();
        }
    }

    /// Whether this record may be handed out now, to a probe or to an ordinary poll.
    fn may_take(&mut self, offset: u64, probe: Option<Probe>) -> bool {
        if probe.is_some() || self.is_ordered || self.is_replaying() {
            return self.next_for(probe) == Some(offset);
        }
        if offset >= self.next {
            self.pass_finished();
        }
        (offset < self.next && self.ready.contains(offset)) || self.next_new() == Some(offset)
    }

    /// See [`ALONE_AFTER_FAILURES`].
    fn goes_alone(&self, offset: u64) -> bool {
        let enough = ALONE_AFTER_FAILURES.min(self.limits.attempts.saturating_sub(1));
        let failures = self.failures.get(&offset);
        // The member at which a record of an ordered group has failed may still nack the rest of that batch. Those nacks
        // must not meet the claims of the next member.
        failures.is_some_and(|failures| self.is_ordered || *failures >= enough)
    }

    /// How many records of the [`GroupAction::Read`] in flight its poll can take. The driver need not read more.
    pub fn records_wanted(&self) -> usize {
        self.active.as_ref().map_or(0, |active| active.wanted)
    }

    /// The offset from which no record has been handed out yet. Those records will be wanted in order.
    pub fn first_undelivered(&self) -> u64 {
        self.next
    }

    fn read_on(&mut self, from: u64) {
        let has_next = self.ready.contains(from + 1) || from + 1 >= self.next;
        let is_run = has_next && !self.goes_alone(from);
        let Some(active) = &mut self.active else {
            return;
        };
        active.reads += 1;
        active.from = from;
        let room = active.poll.max_records.saturating_sub(active.taken.len());
        active.wanted = if is_run { room.max(1) } else { 1 };
        // A read returns at least one record, so a limit of one byte reads exactly one.
        let max_bytes = if active.wanted > 1 { READ_BYTES } else { 1 };
        self.actions
            .push_back(GroupAction::Read { from, max_bytes });
    }

    /// Completes a [`GroupAction::Read`] with the records from `first_offset` on.
    pub fn on_records(&mut self, now: MonoTime, first_offset: u64, records: Vec<Bytes>) {
        self.on_labelled(now, first_offset, records, std::iter::empty());
    }

    /// [`Self::on_records`] with the records' labels.
    pub fn on_labelled<'a>(
        &mut self,
        now: MonoTime,
        first_offset: u64,
        records: Vec<Bytes>,
        mut labels: impl Iterator<Item = Label<'a>>,
    ) {
        let Some(mut active) = self.active.take() else {
            return;
        };
        if let Some(failure) = self.room_needed(&active, &records) {
            self.answer(active.poll.ticket, Err(GroupRefusal::Log(failure)));
            return self.run_polls(now);
        }
        let before = active.taken.len();
        let mut is_full = false;
        for (offset, payload) in (first_offset..).zip(records) {
            let label = labels.next();
            if !self.may_take(offset, active.poll.probe) {
                continue;
            }
            if offset == self.next && label.is_some_and(|it| it.is_copy()) {
                // This record only preserves the stream's key-value or producer state. Readers never see it, so skip it
                // and read on.
                (self.next, self.skipped) = (offset + 1, self.skipped + 1);
                if active.taken.is_empty() {
                    active.reads = 0;
                }
                self.advance();
                continue;
            }
            let bytes = active.bytes + payload.len();
            let beside = (active.taken.len() + 1) * RECORD_ROOM_BYTES;
            let goes_alone = self.goes_alone(offset);
            let fits = bytes <= self.limits.poll_bytes && bytes + beside <= active.poll.room;
            let has_room = active.taken.is_empty() || (fits && !goes_alone);
            if active.taken.len() >= active.poll.max_records || !has_room {
                is_full = true;
                break;
            }
            active.bytes += payload.len();
            let mut delivered = self.take(offset, payload);
            delivered.time_us = label.map(|it| it.time_us);
            delivered.publisher = label.and_then(|it| it.publisher_name());
            active.taken.push(delivered);
            if goes_alone {
                is_full = true;
                break;
            }
        }
        is_full |= active.taken.len() >= active.poll.max_records
            || active.bytes >= self.limits.poll_bytes
            || active.reads >= self.limits.poll_reads;
        let did_take = active.taken.len() > before;
        match self.next_for(active.poll.probe) {
            // If the read gave the poll no record, do not repeat it at the same offset.
            Some(from) if !is_full && !active.is_cancelled && (did_take || from != active.from) => {
                self.active = Some(active);
                self.read_on(from);
            }
            Some(_) | None => self.finish_poll(now, active),
        }
    }

    /// Completes a `GroupAction::Read` that failed because the log is trimmed up to `base`.
    pub fn on_trimmed(&mut self, now: MonoTime, base: u64) {
        if self.active.is_none() {
            return self.on_bounds(now, base, self.tail);
        }
        // Call `on_bounds` while `self.active` is still set; otherwise it could start another poll.
        self.on_bounds(now, base, self.tail.max(base));
        let Some(active) = self.active.take() else {
            return;
        };
        match self.next_for(active.poll.probe) {
            Some(from) if active.reads < self.limits.poll_reads => {
                self.active = Some(active);
                self.read_on(from);
            }
            Some(_) | None => self.finish_poll(now, active),
        }
    }

    pub fn on_read_failed(&mut self, now: MonoTime) {
        let Some(active) = self.active.take() else {
            return;
        };
        match active.taken.is_empty() && !active.is_cancelled {
            true => {
                self.answer(active.poll.ticket, Err(GroupRefusal::ReadFailed));
                self.run_polls(now);
            }
            false => self.finish_poll(now, active),
        }
    }

    fn finish_poll(&mut self, now: MonoTime, active: ActivePoll) {
        let ActivePoll {
            poll,
            taken: mut records,
            is_cancelled,
            ..
        } = active;
        // Drop the records that were acked, trimmed or skipped by a seek during the read.
        records.retain(|record| self.is_taken(record.offset));
        // Redriven records are taken first but may have higher offsets than new records, so restore offset order. One
        // that became due again between two reads was taken twice, and only its later delivery counts.
        records.reverse();
        records.sort_by_key(|record| record.offset);
        records.dedup_by_key(|record| record.offset);
        if is_cancelled {
            for record in records {
                self.give_back(record.offset);
            }
        } else if records.is_empty() && poll.until > now {
            // No record is available, so the poll keeps waiting at the front of the queue.
            if self.next_work().is_none() {
                return self.polls.push_front(poll);
            }
            // The log should hold a record to deliver, but the read did not return it, so fail the poll.
            self.answer(poll.ticket, Err(GroupRefusal::ReadFailed));
        } else {
            for record in &mut records {
                let state = DeliveryState::Claimed {
                    until: now + poll.visibility,
                    since: now,
                    holder: poll.holder.clone(),
                };
                self.set_state(record.offset, state);
                let gap = self.after_gap.as_mut();
                if let Some(gap) = gap.filter(|gap| gap.offset == record.offset && !gap.is_told) {
                    (record.skipped_before, gap.is_told) = (gap.skipped, true);
                }
            }
            self.answer(poll.ticket, Ok(GroupReply::Records(records)));
        }
        self.run_polls(now);
    }

    pub(super) fn take(&mut self, offset: u64, payload: Bytes) -> Delivered {
        let failed = self.failures.get(&offset).copied().unwrap_or(0);
        let mut attempts = failed.saturating_add(1);
        let mut skipped_before = 0;
        if offset == self.next && !self.ready.contains(offset) {
            let delivery = Delivery {
                attempts,
                was_claimed: false,
                state: DeliveryState::Taken,
            };
            self.open.insert(offset, delivery);
            self.next += 1;
            skipped_before = std::mem::take(&mut self.skipped);
            if skipped_before > 0 {
                self.after_gap.get_or_insert(AfterGap {
                    offset,
                    skipped: skipped_before,
                    is_told: false,
                });
            }
        } else {
            self.set_state(offset, DeliveryState::Taken);
            if let Some(delivery) = self.delivery_mut(offset) {
                attempts = attempts.max(delivery.attempts.saturating_add(1));
                delivery.attempts = attempts;
            }
        }
        Delivered {
            time_us: None,
            publisher: None,
            offset,
            payload,
            attempts,
            skipped_before,
        }
    }

    fn is_taken(&self, offset: u64) -> bool {
        self.delivery(offset)
            .is_some_and(|delivery| matches!(delivery.state, DeliveryState::Taken))
    }

    /// Undoes a delivery that never reached a member, or that the member released.
    pub(super) fn give_back(&mut self, offset: u64) {
        if let Some(delivery) = self.delivery_mut(offset) {
            delivery.attempts = delivery.attempts.saturating_sub(1);
        }
        self.set_state(offset, DeliveryState::Ready);
    }
}
