//! Appending: checks record sizes, queue length and disk space, then copies each payload once, into the *open group*:
//! the commit group that is being built.

use std::ops::Range;

use super::control::{Change, ControlEvent};
use super::group::{GroupLists, NewRecord, OpenGroup, Waiter};
use super::logs::LogRef;
use super::{CommitMachine, ReserveUse};
use crate::error::AppendError;
use crate::format::body::MAX_LEADER_BYTES;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::group::{GROUP_FLAG_CLOSE, GROUP_HEADER_BYTES};
use crate::format::record::{MAX_LABEL_BYTES, RECORD_HEADER_BYTES};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, align_up};
use crate::slab::SlabWriter;

/// Records to add to the end of a log.
#[derive(Debug, Clone)]
pub struct Append<'l, I> {
    /// The log that takes the records.
    pub log: LogRef,
    /// The generation of the leader that wrote them.
    pub generation: u64,
    /// The time stored with the records, in microseconds since 1970.
    pub time_us: u64,
    /// The bytes of each record.
    pub payloads: I,
    /// Record metadata, as `(index, label)` pairs sorted by index. Each label applies from that index of `payloads` up
    /// to the next pair's, and an empty one means none. Reads return them in [`ReadBatch::stamps`](crate::ReadBatch).
    pub labels: &'l [(usize, &'l [u8])],
    /// Lets the records use the reserve of a full disk.
    pub reserve: Option<ReserveUse>,
    /// Comes back in the completion that tells the outcome.
    pub token: u64,
}

impl<I> Append<'_, I> {
    /// Records without labels, which may not use the reserve.
    pub fn new(
        log: LogRef,
        generation: u64,
        time_us: u64,
        payloads: impl IntoIterator<IntoIter = I>,
        token: u64,
    ) -> Self {
        Self {
            log,
            generation,
            time_us,
            payloads: payloads.into_iter(),
            labels: &[],
            reserve: None,
            token,
        }
    }
}

impl CommitMachine {
    /// Queues records and returns their offsets. `now_us` is the monotonic time, from which `commit_max_delay_us`
    /// counts. A label longer than [`MAX_LABEL_BYTES`] fails with [`AppendError::TooLarge`].
    pub fn append<'a>(
        &mut self,
        append: Append<'_, impl ExactSizeIterator<Item = &'a [u8]> + Clone>,
        now_us: u64,
    ) -> Result<Range<u64>, AppendError> {
        let Append {
            log,
            generation,
            time_us,
            payloads,
            mut labels,
            reserve,
            token,
        } = append;
        self.check_usable(log)?;
        let total = self.check_fits(log, payloads.clone(), labels)?;
        match reserve {
            Some(ReserveUse::Essential) => self.check_queue(total)?,
            _ => self.check_queue_up_to(self.config.max_queued_bytes, total)?,
        }
        self.check_space_for_records(log, total, reserve)?;
        let first = self.logs.get(log).tail;
        let mut first_group = None;
        let mut label = &[][..];
        for (index, payload) in payloads.enumerate() {
            let next = labels.split_first().filter(|((at, _), _)| *at == index);
            if let Some(((_, next), rest)) = next {
                (label, labels) = (next, rest);
            }
            let record = NewRecord {
                payload,
                label,
                has_same_label: next.is_none(),
            };
            self.ensure_room(log, reserve, generation, now_us, record.len());
            if let Some(open) = self.open.as_mut() {
                first_group = first_group.or(Some((open.ordinal, open.position)));
                let bytes = self.writer.tail();
                open.push_record(bytes, &mut self.logs, log, generation, time_us, record);
            }
        }
        let range = first..self.logs.get(log).tail;
        self.wait_for_newest(Waiter {
            token,
            log,
            range: range.clone(),
            first_group,
            refused: None,
        });
        Ok(range)
    }

    /// Queues a control event, such as a trim. Its outcome comes as a completion with `token` and no offsets.
    pub fn push_control(
        &mut self,
        log: LogRef,
        event: ControlEvent<'_>,
        time_us: u64,
        now_us: u64,
        token: u64,
    ) -> Result<(), AppendError> {
        self.queue_control(log, event, time_us, now_us)?;
        let tail = self.logs.get(log).tail;
        self.wait_for_newest(Waiter {
            token,
            log,
            range: tail..tail,
            first_group: None,
            refused: None,
        });
        Ok(())
    }

    /// Queues a control event that produces no completion.
    pub(super) fn queue_control(
        &mut self,
        log: LogRef,
        event: ControlEvent<'_>,
        time_us: u64,
        now_us: u64,
    ) -> Result<(), AppendError> {
        self.check_working()?;
        if matches!(
            event,
            ControlEvent::Truncate(_) | ControlEvent::Place(_) | ControlEvent::Base(_)
        ) {
            self.check_before_removal(log)?;
        }
        if let (ControlEvent::Place(base), true) = (event, self.is_damaged(log)) {
            return self.reset_log(log, base, time_us, now_us);
        }
        self.check_usable(log)?;
        self.check_event(log, event)?;
        self.check_queue(RECORD_HEADER_BYTES)?;
        self.check_space_for_event(RECORD_HEADER_BYTES)?;
        let state = self.logs.get(log);
        let tail = state.tail;
        let is_known =
            matches!(event, ControlEvent::Accept(generation) if generation == state.accepted);
        if !is_known {
            let change = Change::of(event, tail);
            let len = EXTENT_HEADER_BYTES + state_name_bytes(self, log) + change.body_len();
            self.ensure_room_for_event(now_us, len);
            if let Some(open) = self.open.as_mut() {
                open.push_change(self.writer.tail(), &mut self.logs, log, time_us, change);
            }
        }
        self.count_open();
        Ok(())
    }

    /// False for the handle of a closed log, whatever log has its index now.
    fn is_damaged(&self, log: LogRef) -> bool {
        let state = self.logs.get(log);
        state.damage.is_some() && state.handle == log
    }

    fn check_event(&self, log: LogRef, event: ControlEvent<'_>) -> Result<(), AppendError> {
        let state = self.logs.get(log);
        let accepted = state.accepted;
        match event {
            ControlEvent::Truncate(offset) | ControlEvent::Base(offset) => {
                let is_held = (state.queued_base..=state.tail).contains(&offset);
                is_held.then_some(()).ok_or(AppendError::OutOfRange)
            }
            ControlEvent::Place(_) => Ok(()),
            ControlEvent::Begin { leader, .. } if leader.len() > MAX_LEADER_BYTES => {
                Err(AppendError::OutOfRange)
            }
            ControlEvent::Begin {
                leader: crate::HistoryEntry::UNKNOWN_LEADER,
                ..
            } => Ok(()),
            ControlEvent::Accept(generation) | ControlEvent::Begin { generation, .. } => {
                let stale = AppendError::StaleGeneration { accepted };
                (generation >= accepted).then_some(()).ok_or(stale)
            }
        }
    }

    /// Begins an orderly stop: a closing group is written once everything before it is durable.
    pub fn request_close(&mut self) {
        self.close_requested = true;
        let has_offsets = !self.commit_offsets.unsaved.is_empty() && !self.ready.is_empty();
        let nothing_written = self.stats.commits == 0 && self.is_idle() && !has_offsets;
        if nothing_written || self.failure.is_some() {
            // Skip the closing group: this run wrote no groups to vouch for, or the core log has failed.
            self.closed = true;
        }
    }

    pub(super) fn open_close_group(&mut self, now_us: u64) {
        self.open_group(now_us, GROUP_HEADER_BYTES, self.config.segment_bytes);
        if let Some(open) = self.open.as_mut() {
            open.flags = GROUP_FLAG_CLOSE;
        }
    }

    fn check_working(&self) -> Result<(), AppendError> {
        match self.failure.is_some() || self.close_requested {
            true => Err(AppendError::Failed),
            false => Ok(()),
        }
    }

    pub(super) fn check_usable(&self, log: LogRef) -> Result<(), AppendError> {
        self.check_working()?;
        let state = self.logs.get(log);
        if state.damage.is_some() || state.handle != log {
            return Err(AppendError::Damaged);
        }
        if state.awaits_state {
            return Err(AppendError::Overloaded);
        }
        Ok(())
    }

    /// Checks the size of each label and payload. Returns the bytes that the records take, headers included.
    pub(super) fn check_fits<'a, I>(
        &mut self,
        log: LogRef,
        payloads: I,
        labels: &[(usize, &[u8])],
    ) -> Result<usize, AppendError>
    where
        I: ExactSizeIterator<Item = &'a [u8]>,
    {
        let lengths = labels.iter().map(|(_, label)| label.len());
        let longest = lengths.clone().max().unwrap_or(0);
        if longest > MAX_LABEL_BYTES {
            let (bytes, limit) = (longest as u64, MAX_LABEL_BYTES as u64);
            return Err(AppendError::TooLarge { bytes, limit });
        }
        let limit = self.largest_payload(log).saturating_sub(longest);
        let mut total: usize = lengths.sum();
        for payload in payloads {
            if payload.len() > limit {
                return Err(AppendError::TooLarge {
                    bytes: payload.len() as u64,
                    limit: limit as u64,
                });
            }
            total += payload.len() + RECORD_HEADER_BYTES;
        }
        Ok(total)
    }

    /// Checks the queue limit for events and `ReserveUse::Essential` records (such as consumer positions and deletes).
    /// It is an eighth above `max_queued_bytes`, so that they still fit when ordinary records fill the queue.
    pub(super) fn check_queue(&mut self, total: usize) -> Result<(), AppendError> {
        let max = self.config.max_queued_bytes;
        self.check_queue_up_to(max.saturating_add(max / 8), total)
    }

    fn check_queue_up_to(&mut self, max: usize, total: usize) -> Result<(), AppendError> {
        if self.queued_bytes > 0 && self.queued_bytes + total > max {
            self.stats.refused_overloaded += 1;
            return Err(AppendError::Overloaded);
        }
        Ok(())
    }

    fn largest_payload(&self, log: LogRef) -> usize {
        let overhead = GROUP_HEADER_BYTES
            + EXTENT_HEADER_BYTES
            + state_name_bytes(self, log)
            + RECORD_HEADER_BYTES;
        (self.config.segment_bytes - SEGMENT_HEADER_BYTES) as usize - overhead - ALIGN
    }

    /// Makes sure the open group can take a record of `record_len` bytes of `log`.
    pub(super) fn ensure_room(
        &mut self,
        log: LogRef,
        reserve: Option<ReserveUse>,
        generation: u64,
        now_us: u64,
        record_len: usize,
    ) {
        let fits = self.open.as_ref().is_some_and(|open| {
            let used = open.used + open.cost(&self.logs, log, generation, record_len);
            used <= open.capacity
                && open.position + used as u64 <= self.end_for_records(open.ordinal, reserve)
        });
        if !fits {
            self.open_next_group(log, reserve, now_us, record_len);
        }
    }

    #[inline(never)]
    fn open_next_group(
        &mut self,
        log: LogRef,
        reserve: Option<ReserveUse>,
        now_us: u64,
        record_len: usize,
    ) {
        if self.open.is_some() {
            self.close_open();
        }
        let least =
            GROUP_HEADER_BYTES + EXTENT_HEADER_BYTES + state_name_bytes(self, log) + record_len;
        let end = self.end_for_records(self.plan.0, reserve);
        self.open_group(now_us, least, end);
    }

    /// Makes sure the open group can take an event of `len` bytes, including the extent header and the log's name.
    pub(super) fn ensure_room_for_event(&mut self, now_us: u64, len: usize) {
        if let Some(open) = &self.open {
            if open.used + len <= open.capacity {
                return;
            }
            self.close_open();
        }
        self.open_group(now_us, GROUP_HEADER_BYTES + len, self.config.segment_bytes);
    }

    /// Opens a group with room for `least` bytes. It starts where the newest group ends, or in the next segment if
    /// those bytes would extend past position `end`.
    fn open_group(&mut self, now_us: u64, least: usize, end: u64) {
        let padded = align_up(least as u64);
        let (mut ordinal, mut position) = self.plan;
        if position + padded > end || self.must_seal_early() {
            ordinal += 1;
            position = SEGMENT_HEADER_BYTES;
        }
        // Little room in the slab would force a small commit, so take a new slab when less than an eighth of
        // `commit_max_bytes` is left.
        let wanted = (padded as usize).max(self.config.commit_max_bytes / 8);
        if self.writer.room() < wanted {
            let fresh = if wanted > self.pool.slab_bytes() {
                SlabWriter::new(wanted)
            } else {
                self.pool.take()
            };
            let full = std::mem::replace(&mut self.writer, fresh);
            self.pool.retire(full);
        }
        let in_segment =
            usize::try_from(self.config.segment_bytes - position).unwrap_or(usize::MAX);
        let limit = self.config.commit_max_bytes.max(padded as usize);
        let capacity = self.writer.room().min(in_segment).min(limit);
        let lists = self.spare_lists.pop().unwrap_or_default();
        self.plan = (ordinal, position);
        self.open = Some(OpenGroup::new(ordinal, position, capacity, now_us, lists));
        self.queued_bytes += padded as usize;
        self.open_counted = padded as usize;
    }

    /// Ends the open group and queues it.
    pub(super) fn close_open(&mut self) {
        let Some(open) = self.open.take() else { return };
        let closed = open.close(&mut self.writer);
        self.plan = (closed.ordinal, closed.position + closed.total_len());
        self.queued_bytes = self.queued_bytes - self.open_counted + closed.total_len() as usize;
        self.open_counted = 0;
        self.queue.push_back(closed);
    }

    /// Updates `queued_bytes` with what was added to the open group.
    pub(super) fn count_open(&mut self) {
        if let Some(open) = &self.open {
            self.queued_bytes = self.queued_bytes - self.open_counted + open.used;
            self.open_counted = open.used;
        }
    }

    /// Makes `waiter` (a pending completion) wait for the newest group that is not durable, or completes it if there is
    /// none.
    #[inline(always)] // Runs for every append: builds the waiter in place.
    pub(super) fn wait_for_newest(&mut self, waiter: Waiter) {
        self.count_open();
        let newest = if let Some(open) = self.open.as_mut() {
            Some(&mut open.lists)
        } else if let Some(closed) = self.queue.back_mut() {
            Some(&mut closed.lists)
        } else {
            self.flights.back_mut().map(|flight| &mut flight.lists)
        };
        match newest {
            Some(GroupLists { waiters, .. }) => waiters.push(waiter),
            None => self.completions.push_back(waiter.complete(Ok(()))),
        }
    }
}

pub(super) fn state_name_bytes(machine: &CommitMachine, log: LogRef) -> usize {
    machine.logs.get(log).encoded_name.len()
}
