//! Sealing commit groups, tracking their writes, and handling writes that fail.

use super::control::Change;
use super::group::{ClosedGroup, ExtentMeta, Flight, GroupLists, PendingChange};
use super::recent::PREFETCH_AHEAD;
use super::{Action, CommitMachine, CurrentSegment, IoId};
use crate::error::CommitError;
use crate::format::extent::ExtentKind;
use crate::format::group::GroupHeader;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, Place};
use crate::usage::GroupUse;

/// The `IoId::part` that stands for a group's flush.
const FLUSH_PART: u32 = u32::MAX;
/// How many empty `GroupLists` are kept for reuse; only a few are in use at once.
const SPARE_LISTS: usize = 8;
/// Consecutive zero-byte writes that are retried. After one more, the disk counts as full.
const ZERO_WRITES_MAX: u32 = 3;

impl CommitMachine {
    /// Reports the result of a write action: the bytes stored, or an errno.
    pub fn on_write_done(
        &mut self,
        id: IoId,
        asked: &Action,
        result: Result<usize, i32>,
        now_us: u64,
    ) {
        self.writes_out.end(asked);
        let Some(at) = self.flight_index(id) else {
            return;
        };
        let Some((segment, position, data)) = asked.as_write() else {
            return;
        };
        let write_from = |done: usize| Action::Write {
            id,
            segment,
            position: position + done as u64,
            data: data.part(done, data.len() - done),
        };
        match result {
            Ok(stored) if stored >= data.len() => {
                self.flights[at].parts_left -= 1;
                if self.flights[at].parts_left == 0 {
                    self.on_parts_written(at, now_us);
                }
            }
            Ok(stored) => {
                self.stats.short_writes += 1;
                let flight = &mut self.flights[at];
                flight.zero_writes = if stored == 0 {
                    flight.zero_writes + 1
                } else {
                    0
                };
                if flight.zero_writes > ZERO_WRITES_MAX {
                    self.undo_from(at);
                    return;
                }
                // Resume at a block boundary, as O_DIRECT requires; writing part of a block twice does no harm.
                self.outbox.push_back(write_from(stored - stored % ALIGN));
            }
            Err(libc::EINTR | libc::EAGAIN) => self.outbox.push_back(write_from(0)),
            Err(libc::ENOSPC | libc::EDQUOT) => self.undo_from(at),
            Err(errno) => self.fail_sync("write", errno),
        }
    }

    /// Reports the result of a flush; the error is an errno.
    pub(crate) fn on_flush_done(&mut self, id: IoId, result: Result<(), i32>, now_us: u64) {
        let Some(at) = self.flight_index(id) else {
            return;
        };
        match result {
            Ok(()) => self.on_flight_durable(at, now_us),
            Err(errno) => self.fail_sync("flush", errno),
        }
    }

    /// The next I/O action for the caller (the *driver*) to carry out, if any.
    pub fn poll_action(&mut self, now_us: u64) -> Option<Action> {
        let action = self.next_action(now_us)?;
        self.writes_out.begin(&action);
        Some(action)
    }

    fn next_action(&mut self, now_us: u64) -> Option<Action> {
        if let Some(action) = self.outbox.pop_front() {
            return Some(action);
        }
        if self.failure.is_some() || !self.has_free_slot() {
            return None;
        }
        if !self.commit_offsets.unsaved.is_empty() && !self.closed {
            if !self.close_requested {
                self.piggyback_commit_offsets(now_us);
            } else if self.is_idle() {
                self.save_commit_offsets(now_us);
            }
        }
        if self.close_requested && self.is_idle() && !self.closed {
            self.open_close_group(now_us);
        }
        if self.queue.is_empty() && self.open_is_due(now_us) {
            self.close_open();
        }
        let wanted = self.queue.front()?.ordinal;
        if !self.enter_segment(wanted, now_us) {
            return None;
        }
        let closed = self.queue.pop_front()?;
        self.seal(closed, now_us);
        self.outbox.pop_front()
    }

    /// Since when a group has been waiting for a segment.
    pub(crate) fn waiting_for_segment_since_us(&self) -> Option<u64> {
        self.waiting_for_segment_since_us
    }

    /// Fails the core log: every pending append fails, and new ones are refused.
    pub fn fail(&mut self, reason: String) {
        if self.failure.is_some() {
            return;
        }
        tracing::error!(
            core = self.config.core,
            reason,
            "core log failed; writes are refused until a restart"
        );
        self.failure = Some(reason);
        self.outbox.clear();
        let undone = self.take_groups_from(0);
        for waiter in undone.into_iter().flat_map(|lists| lists.waiters) {
            let failed = waiter.complete(Err(CommitError::StorageFailed));
            self.completions.push_back(failed);
        }
        self.queued_bytes = 0;
        self.closed = self.close_requested;
    }

    fn open_is_due(&self, now_us: u64) -> bool {
        let Some(open) = &self.open else { return false };
        if self.config.commit_max_delay_us == 0 {
            return self.paced_until_us().is_none_or(|due_us| now_us >= due_us);
        }
        self.close_requested
            || open.used >= self.config.commit_max_bytes
            || now_us >= open.opened_us + u64::from(self.config.commit_max_delay_us)
    }

    /// Advances to the segment with this ordinal (its number among this run's segments, from 1). Returns false if its
    /// file is not ready yet.
    fn enter_segment(&mut self, ordinal: u64, now_us: u64) -> bool {
        while self.current_ordinal() < ordinal {
            let Some(next) = self.ready.pop_front() else {
                if self.waiting_for_segment_since_us.is_none() {
                    self.waiting_for_segment_since_us = Some(now_us);
                    self.stats.segment_waits += 1;
                }
                return false;
            };
            let (seq, ordinal) = (next.seq, self.current_ordinal() + 1);
            if let Some(done) = self.current.replace(CurrentSegment { seq, ordinal }) {
                self.outbox
                    .push_back(Action::SegmentDone { segment: done.seq });
            }
        }
        true
    }

    fn seal(&mut self, mut closed: ClosedGroup, now_us: u64) {
        let Some(CurrentSegment {
            seq: segment,
            ordinal,
        }) = self.current
        else {
            return;
        };
        assert_eq!(
            ordinal, closed.ordinal,
            "INV-S3: a group goes where it was planned"
        );
        self.pacing.on_commit(closed.lists.waiters.len(), now_us);
        let body_crc = closed.place_extents(&mut self.logs, self.config.core, segment);
        let total_len = closed.total_len();
        let header = GroupHeader {
            total_len,
            used_len: closed.used as u64,
            segment,
            boot_epoch: self.config.boot_epoch,
            group: self.next_group,
            durable_group: self.durable_group,
            prev_segment: self.sealed_end.0,
            prev_end: self.sealed_end.1,
            extents: closed.lists.extents.len() as u32,
            records: closed.records,
            time_us: (closed.lists.extents.iter())
                .map(|extent| match closed.records {
                    0 => extent.time_us,
                    _ => extent.latest_time_us,
                })
                .max()
                .unwrap_or(0),
            core: self.config.core,
            flags: closed.flags,
            body_crc,
            ..GroupHeader::default()
        };
        let bytes = closed.draft.bytes_mut();
        header.seal_summed(&self.config.uuid, bytes);
        self.fingerprint_group(segment, closed.position, bytes, closed.used);
        let flight = Flight {
            serial: self.next_serial,
            group: self.next_group,
            segment,
            ordinal,
            position: closed.position,
            region: closed.draft.freeze(),
            header,
            payload_bytes: closed.payload_bytes,
            parts_left: 0,
            zero_writes: 0,
            started_us: now_us,
            durable: false,
            lists: closed.lists,
        };
        self.sealed_end = (segment, flight.position + total_len);
        self.sealed_plan = (ordinal, flight.position + total_len);
        self.next_group += 1;
        self.next_serial += 1;
        self.start_writes(flight);
    }

    fn start_writes(&mut self, mut flight: Flight) {
        let len = flight.region.len();
        let step = self.config.max_transfer_bytes;
        let mut at = 0;
        while at < len {
            let part = flight.region.part(at, step.min(len - at));
            self.outbox.push_back(Action::Write {
                id: IoId {
                    serial: flight.serial,
                    part: flight.parts_left,
                },
                segment: flight.segment,
                position: flight.position + at as u64,
                data: part,
            });
            flight.parts_left += 1;
            at += step;
        }
        self.flights.push_back(flight);
    }

    fn flight_index(&self, id: IoId) -> Option<usize> {
        self.flights
            .iter()
            .position(|flight| flight.serial == id.serial)
    }

    fn on_parts_written(&mut self, at: usize, now_us: u64) {
        if self.config.flush_after_write {
            let flight = &self.flights[at];
            let id = IoId {
                serial: flight.serial,
                part: FLUSH_PART,
            };
            self.outbox.push_back(Action::Flush {
                id,
                segment: flight.segment,
            });
        } else {
            self.on_flight_durable(at, now_us);
        }
    }

    fn on_flight_durable(&mut self, at: usize, now_us: u64) {
        self.flights[at].durable = true;
        while self.flights.front().is_some_and(|flight| flight.durable) {
            if let Some(flight) = self.flights.pop_front() {
                self.acknowledge(flight, now_us);
            }
        }
    }

    fn acknowledge(&mut self, flight: Flight, now_us: u64) {
        assert_eq!(
            flight.group,
            self.durable_group + 1,
            "INV-S1: groups become durable in order"
        );
        self.durable_group = flight.group;
        self.durable_end = flight.position + flight.region.len() as u64;
        if self.durable_segment != flight.segment {
            if self.index.groups > 0 {
                // Queue the finished segment's index in `sealed`, for the driver to write to a file. `truncate` only
                // keeps that queue from growing with a driver that never takes indexes.
                self.sealed.truncate(self.config.commits_in_flight);
                self.sealed
                    .push_back((self.durable_segment, self.index.take()));
            }
            let sealed = std::mem::replace(&mut self.durable_segment, flight.segment);
            self.on_segment_sealed(sealed);
        }
        self.queued_bytes = self.queued_bytes.saturating_sub(flight.region.len());
        self.closed |= flight.header.flags & crate::format::group::GROUP_FLAG_CLOSE != 0;
        self.count(&flight, now_us);
        let group = GroupUse::of(flight.position, &flight.header, self.config.segment_bytes);
        self.segments.on_group(flight.segment, &group);
        let bytes = flight.region.as_ref();
        self.index.add_group(flight.position, &flight.header, bytes);
        let mut lists = flight.lists;
        let extents = &mut lists.extents;
        // Also for a group that is too large to keep: it must leave no gap behind older groups in memory.
        self.recent.make_room(flight.region.len(), &mut self.logs);
        let keeps = self.recent.keeps(flight.region.len());
        if keeps {
            self.recent.begin(flight.region.clone());
        }
        let mut pending = lists.changes.drain(..);
        for (at, extent) in extents.iter().enumerate() {
            if let Some(later) = extents.get(at + 2 * PREFETCH_AHEAD) {
                self.logs.prefetch(later.log);
            }
            if let Some(later) = extents.get(at + PREFETCH_AHEAD).filter(|_| keeps) {
                self.logs.prefetch_recent(later.log);
            }
            let state = self.logs.get_mut(extent.log);
            let (header, bytes) = (extent.header(state), &bytes[extent.at as usize..]);
            self.index
                .add_extent(&mut state.open_span, &header, extent.place, bytes);
            if extent.prev == Place::PATCH {
                self.apply_patch(extent);
            } else if extent.kind == ExtentKind::Records {
                state.on_records(extent);
                let (tail, bytes) = (state.durable_tail, u64::from(extent.records_len));
                self.segments
                    .on_records(state.id, &mut state.use_slot, tail, bytes);
                self.trims.on_records(extent.log, state, bytes);
                if keeps {
                    self.recent.add(extent, state);
                }
                self.locations.add(extent);
            } else if extent.kind == ExtentKind::State {
                self.apply_restated(extent);
            } else if let Some(pending) = pending.next() {
                self.apply_change(extent, &pending.change);
            }
        }
        drop(pending);
        extents.clear();
        for waiter in lists.waiters.drain(..) {
            self.completions.push_back(waiter.complete(Ok(())));
        }
        // Keep the emptied `GroupLists` for reuse, so that the next commit group finds their memory in the CPU cache.
        if self.spare_lists.len() < SPARE_LISTS {
            self.spare_lists.push(lists);
        }
    }

    fn count(&mut self, flight: &Flight, now_us: u64) {
        let spent_us = now_us.saturating_sub(flight.started_us);
        if let Some(observer) = &self.commit_observer {
            observer(spent_us);
        }
        self.stats.commits += 1;
        self.stats.committed_bytes += flight.region.len() as u64;
        self.stats.records += u64::from(flight.header.records);
        self.stats.payload_bytes += flight.payload_bytes;
        self.stats.commit_us_sum += spent_us;
        self.stats.commit_us_max = self.stats.commit_us_max.max(spent_us);
    }

    fn apply_restated(&mut self, extent: &ExtentMeta) {
        let state = self.logs.get_mut(extent.log);
        state.restated_in = extent.place.segment;
        state.restating = false;
        state.awaits_state = false;
        self.segments
            .on_event(state.id, &mut state.use_slot, extent.total_len());
        self.stats.restatements += 1;
        // A damaged log, which retention skips, writes a state extent when it is reopened.
        self.trims.push(extent.log, state);
        self.reclaim.retry_freeing();
    }

    fn apply_change(&mut self, extent: &ExtentMeta, change: &Change) {
        let log = extent.log;
        let state = self.logs.get_mut(log);
        state.control.changes = extent.changes;
        state.control.apply(change);
        if let Some(offset) = change.cuts_from() {
            self.moved.on_cut(log, offset);
            state.on_cut_over();
            self.locations.on_cut(log);
            state.progress.forget_expired();
        }
        self.trims.push(log, state);
        self.segments
            .on_event(state.id, &mut state.use_slot, extent.total_len());
        if matches!(
            change,
            Change::Truncate(_) | Change::Place(_) | Change::Base(_)
        ) {
            self.reclaim.retry_freeing();
        }
        match change {
            Change::Truncate(offset) => {
                let cut = self.segments.on_truncate(state.id, *offset);
                state.held_bytes = state.held_bytes.saturating_sub(cut);
                state.durable_tail = *offset;
                state.index.on_truncate(*offset);
                state.recent.truncate(*offset);
            }
            Change::Place(offset) => {
                state.base = *offset;
                state.durable_tail = *offset;
                state.index.clear();
                state.recent.restart(*offset);
                state.held_bytes = 0;
                self.segments.on_place(state.id);
            }
            Change::Base(offset) => {
                state.base = state.base.max(*offset);
                state.index.on_base(state.base);
                self.locations.on_base(log, state.base);
                if !std::mem::replace(&mut state.base_rise_is_unpolled, true) {
                    self.raised.push_back(log);
                }
            }
            Change::Accept(_) | Change::Begin(_) => {}
        }
        let dropped = change
            .cuts_from()
            .map_or(0..state.base, |from| from..u64::MAX);
        self.forget_unreadable(log, dropped);
    }

    fn fail_sync(&mut self, what: &str, errno: i32) {
        self.stats.flush_failures += 1;
        let error = std::io::Error::from_raw_os_error(errno);
        self.fail(format!("{what} of the core log failed: {error}"));
    }

    /// Undoes the in-flight group at index `at` and all later groups, because the disk is full.
    ///
    /// The positions of undone groups are never reused (INV-S3): the next group goes to the next segment, and its
    /// header records where the log really ended.
    pub(super) fn undo_from(&mut self, at: usize) {
        self.stats.undos += 1;
        self.forget_fingerprints_from(at);
        let current_ordinal = self.current_ordinal();
        if let Some(flight) = self.flights.get(at) {
            self.sealed_end = flight.header.link();
            self.next_group = flight.group;
            self.sealed_plan = (current_ordinal + 1, SEGMENT_HEADER_BYTES);
            // Drop the undone groups' writes that have not been handed to the driver: they would fail too.
            let first_undone = flight.serial;
            self.outbox.retain(|action| match action {
                Action::Write { id, .. } | Action::Flush { id, .. } => id.serial < first_undone,
                Action::SegmentDone { .. } | Action::Free { .. } | Action::Rewrite { .. } => true,
            });
        }
        self.plan = self
            .sealed_plan
            .max((current_ordinal, SEGMENT_HEADER_BYTES));
        let first_undone = self.place_of_group(at);
        let undone = self.take_groups_from(at);
        self.stats.refused_disk_full += undone
            .iter()
            .map(|lists| lists.waiters.len() as u64)
            .sum::<u64>();
        self.refuse_all(undone, first_undone);
        self.queued_bytes = self.flights.iter().map(|flight| flight.region.len()).sum();
        self.waiting_for_segment_since_us = None;
    }

    /// Segment ordinal and position of the in-flight group at index `at`, or, if there is none, of the oldest unsealed
    /// group.
    fn place_of_group(&self, at: usize) -> Option<(u64, u64)> {
        let flight = self.flights.get(at);
        let closed = || self.queue.front().map(|it| (it.ordinal, it.position));
        let open = || self.open.as_ref().map(|it| (it.ordinal, it.position));
        let flight = flight.map(|it| (it.ordinal, it.position));
        flight.or_else(closed).or_else(open)
    }

    /// Removes the in-flight groups from index `at` on and all unsealed groups, and rolls their logs back, newest
    /// extent first.
    fn take_groups_from(&mut self, at: usize) -> Vec<GroupLists> {
        let mut undone: Vec<GroupLists> = self
            .flights
            .drain(at..)
            .map(|flight| flight.lists)
            .collect();
        undone.extend(self.queue.drain(..).map(|closed| closed.lists));
        undone.extend(self.open.take().map(|open| open.lists));
        self.open_counted = 0;
        let mut changes: Vec<PendingChange> = undone
            .iter_mut()
            .flat_map(|lists| lists.changes.drain(..))
            .collect();
        for extent in undone
            .iter()
            .rev()
            .flat_map(|lists| lists.extents.iter().rev())
        {
            let state = self.logs.get_mut(extent.log);
            if extent.kind == ExtentKind::State {
                state.restating = false;
                self.repairs.on_state_undone(extent.log);
                if state.awaits_state {
                    self.repairs.owe_state(extent.log);
                }
            }
            if extent.kind.is_change() {
                self.trims.push(extent.log, state);
                if let Some(pending) = changes.pop() {
                    state.accepted = pending.accepted_before;
                    state.queued_base = pending.base_before;
                    state.changes = pending.changes_before;
                    if pending.change.cuts_from().is_some() {
                        state.on_cut_over();
                    }
                    state.damage = pending.damage_before.or(state.damage.take());
                }
            }
            state.tail = extent.tail_before;
            state.generation = extent.generation_before;
            state.named_in = 0;
            if extent.place.is_some() && extent.prev != Place::PATCH {
                state.last_sealed = extent.prev;
            }
        }
        undone
    }

    /// Fails the appends that were undone on a full disk. Their completions follow those of the groups still in
    /// flight.
    fn refuse_all(&mut self, undone: Vec<GroupLists>, first_undone: Option<(u64, u64)>) {
        for mut waiter in undone.into_iter().flat_map(|lists| lists.waiters) {
            // `DiskFull` promises that nothing was stored, so a batch that began in a surviving group gets
            // `StorageFailed`.
            let is_partial = waiter.first_group.is_some() && waiter.first_group < first_undone;
            let error = match is_partial {
                true => CommitError::StorageFailed,
                false => CommitError::DiskFull,
            };
            waiter.refused = waiter.refused.or(Some(error));
            if let Some(flight) = self.flights.back_mut() {
                flight.lists.waiters.push(waiter);
            } else {
                self.completions.push_back(waiter.complete(Err(error)));
            }
        }
    }
}
