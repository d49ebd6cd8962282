//! Which writes a full disk still takes.
//!
//! Once no further segment can be created, *ordinary* records (those without a `ReserveUse`) are refused near the end
//! of the last segment. Events, and records that are appended [from the reserve](ReserveUse), use the rest of that
//! segment and then *reserve segments*. Those are sparse files that are sealed early, so that the sweep can rewrite or
//! free them while the disk stays full.
//!
//! If another program has taken the reserve too, only blocks that a segment has already can be written. What frees
//! space may then use more of those than what does not.

use super::{CommitMachine, LogRef, ReadySegment};
use crate::error::AppendError;
use crate::format::ALIGN;
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::name::LogKind;

/// A reserve segment is sealed after this many bytes, or after a quarter of `segment_bytes` if that is less.
const RESERVE_SEGMENT_BYTES: u64 = 2 << 20;
/// The free disk space that a new reserve segment needs. [`ReserveUse::Limited`] appends must leave it free.
pub(crate) const RESERVE_FLOOR_BYTES: u64 = 2 * RESERVE_SEGMENT_BYTES;

/// Why records may be appended although the disk is full.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReserveUse {
    /// The records are small and soon obsolete, like consumer positions and deletes.
    Essential,
    /// The records are long-lived. Such appends may total half a segment until the disk has room again.
    Limited,
}

#[derive(Debug, Default)]
pub(super) struct Space {
    /// The disk has no room for another ordinary (non-reserve) segment.
    pub is_exhausted: bool,
    /// The newest available segment is a reserve segment.
    is_in_reserve: bool,
    /// The *ordinal* of the newest reserve segment. Ordinals number the segments used since startup, from 1.
    reserve_ordinal: u64,
    /// The bytes at the start of the newest reserve segment that have their blocks already.
    allocated_bytes: u64,
    /// Appends have timed out waiting for disk space. Later ones fail at once, until the machine is given a new
    /// segment.
    has_timed_out: bool,
    /// Ordinary records were refused since the last ordinary segment arrived.
    has_refused: bool,
    /// Appends are waiting for the next segment, and all of them have a `ReserveUse`.
    awaits_reserve: bool,
    /// Bytes of [`ReserveUse::Limited`] records since the last ordinary segment arrived.
    limited_bytes: u64,
    /// Free disk space, in bytes; `None` until the machine has been told it.
    free_bytes: Option<u64>,
}

impl CommitMachine {
    /// Hands the machine a new ordinary segment, which also means that the disk has room again.
    pub fn on_segment_ready(&mut self, segment: ReadySegment) {
        self.ready.push_back(segment);
        self.space = Space {
            reserve_ordinal: self.space.reserve_ordinal,
            ..Space::default()
        };
        self.waiting_for_segment_since_us = None;
    }

    /// A reserve segment is ready, which ordinary records may not use.
    pub(crate) fn on_reserve_segment(&mut self, segment: ReadySegment) {
        if self.current.is_some() && self.is_planned_ahead() && !self.space.awaits_reserve {
            self.undo_from(self.flights.len());
        }
        self.ready.push_back(segment);
        self.space.reserve_ordinal = self.last_ordinal();
        let space = &mut self.space;
        (space.is_exhausted, space.is_in_reserve) = (true, true);
        (space.awaits_reserve, space.has_timed_out) = (false, false);
        self.waiting_for_segment_since_us = None;
    }

    pub(crate) fn on_reserve_allocated(&mut self, allocated_bytes: u64) {
        self.space.allocated_bytes = allocated_bytes;
    }

    /// Reports that no further ordinary segment can be created now.
    pub(crate) fn on_no_space(&mut self) {
        self.space.is_exhausted = true;
    }

    pub(crate) fn on_free_bytes(&mut self, free_bytes: u64) {
        self.space.free_bytes = Some(free_bytes);
    }

    /// Fails the appends that have waited too long for a segment. Until one arrives, later appends fail without
    /// waiting, so that they do not block the events that free space.
    pub(crate) fn give_up_waiting_for_space(&mut self) {
        if self.waiting_for_segment_since_us.take().is_some() {
            let space = &mut self.space;
            (space.has_timed_out, space.has_refused) = (true, true);
            space.awaits_reserve = false;
            self.undo_from(self.flights.len());
        }
    }

    /// Whether no further ordinary segment can be created. The existing ones may still have room.
    pub fn is_out_of_segments(&self) -> bool {
        self.space.is_exhausted
    }

    /// Whether ordinary records are refused for lack of space.
    pub fn is_full(&self) -> bool {
        self.space.is_exhausted && (self.space.has_refused || self.space.is_in_reserve)
    }

    /// Whether the next segment should come from the reserve, if no ordinary one can be created.
    pub(crate) fn needs_reserve_segment(&self) -> bool {
        if !self.space.is_exhausted || !self.ready.is_empty() {
            return false;
        }
        if self.is_planned_ahead() {
            // With nothing queued, a write has found no space and ended its segment, so not even an event fits.
            return self.space.awaits_reserve || self.is_idle();
        }
        let is_running_out = if self.space.is_in_reserve {
            // Five eighths lie beyond what acks may use of a reserve file, and before the point where trims are refused.
            let lacks_blocks =
                self.is_reserve_gone() && self.plan.1 >= self.space.allocated_bytes / 8 * 5;
            lacks_blocks || self.plan.1 > self.reserve_segment_bytes()
        } else {
            self.room_in_segments() < self.room_for_events() / 2
        };
        self.space.awaits_reserve || is_running_out
    }

    fn is_reserve_gone(&self) -> bool {
        let free_bytes = self.space.free_bytes;
        free_bytes.is_some_and(|free| free < RESERVE_FLOOR_BYTES)
    }

    /// Fails with `DiskFull` unless `total` bytes of records fit, may use the reserve, or may wait for space.
    pub(super) fn check_space_for_records(
        &mut self,
        log: LogRef,
        total: usize,
        reserve: Option<ReserveUse>,
    ) -> Result<(), AppendError> {
        if !self.space.is_exhausted {
            return Ok(());
        }
        let is_taken = self.has_room(total, self.room_for_events())
            || match reserve {
                Some(reserve) => self.take_from_reserve(log, total, reserve),
                None => self.may_wait_for_space(),
            };
        self.space.has_refused |= !is_taken;
        self.refuse_unless(is_taken)
    }

    /// Whether an append may wait for the sweep to free space. Not after such a wait has timed out, nor while the
    /// reserve is in use.
    fn may_wait_for_space(&self) -> bool {
        let space = &self.space;
        self.may_give_back()
            && !(space.has_timed_out || space.is_in_reserve || space.awaits_reserve)
    }

    /// Whether the disk has blocks for `total` bytes of records that may use the reserve.
    fn has_blocks_for(&self, log: LogRef, total: usize, reserve: ReserveUse) -> bool {
        let bytes = total as u64;
        let is_short = |free: &u64| *free < bytes + RESERVE_FLOOR_BYTES;
        let Some(free_bytes) = self.space.free_bytes.filter(is_short) else {
            return true;
        };
        // Of streams, only trims and what must be stored before a trim get here.
        let frees_space = self.logs.get(log).name.kind == LogKind::Stream;
        let is_essential = reserve == ReserveUse::Essential;
        if !self.space.is_in_reserve {
            return is_essential
                || (frees_space && self.has_room(total, self.room_kept_for_events()));
        }
        if self.space.allocated_bytes == 0 {
            return is_essential;
        }
        // The last quarter is for events, which retention and removals write.
        let quarters = if frees_space { 3 } else { 2 };
        let used_bytes = self
            .config
            .segment_bytes
            .saturating_sub(self.room_in_segments());
        used_bytes + bytes <= (self.space.allocated_bytes + free_bytes) / 4 * quarters
    }

    fn take_from_reserve(&mut self, log: LogRef, total: usize, reserve: ReserveUse) -> bool {
        let (space, bytes) = (&self.space, total as u64);
        let is_within_limit = reserve == ReserveUse::Essential
            || space.limited_bytes + bytes <= self.config.segment_bytes / 2;
        let is_affordable = is_within_limit && self.has_blocks_for(log, total, reserve);
        // Until a next segment exists, limit the records in a reserve segment, so that room remains for events.
        let is_overgrown = space.is_in_reserve
            && self.plan.0 == self.last_ordinal()
            && self.plan.1 > 2 * self.reserve_segment_bytes();
        if !is_affordable || is_overgrown {
            return false;
        }
        if !self.has_room(total, self.room_kept_for_events()) {
            // Refuse the append if the disk seems too full even for a reserve segment: waiting would only block the
            // events queued behind it.
            if (self.space.free_bytes)
                .map_or(self.space.has_timed_out, |it| it < RESERVE_FLOOR_BYTES)
            {
                return false;
            }
            self.space.awaits_reserve |= !self.is_planned_ahead();
        }
        if reserve == ReserveUse::Limited {
            self.space.limited_bytes += bytes;
        }
        true
    }

    /// Fails with `DiskFull`, and counts the refusal in `stats`, unless the available segments have room for an event
    /// of `len` bytes.
    pub(super) fn check_space_for_event(&mut self, len: usize) -> Result<(), AppendError> {
        self.refuse_unless(self.has_room(len, 0))
    }

    fn refuse_unless(&mut self, is_taken: bool) -> Result<(), AppendError> {
        self.stats.refused_disk_full += u64::from(!is_taken);
        is_taken.then_some(()).ok_or(AppendError::DiskFull)
    }

    /// Whether an event of `len` bytes can be queued now.
    pub(super) fn has_room_for_event(&mut self, len: usize) -> bool {
        self.check_queue(len).is_ok() && self.has_room(len, 0)
    }

    /// Whether `total` bytes fit the available segments and leave `kept` bytes free. Always true while new segments
    /// can be created.
    fn has_room(&self, total: usize, kept: u64) -> bool {
        let groups = total / self.config.commit_max_bytes + 2;
        let needed = total as u64 + (groups * 2 * ALIGN) as u64;
        !self.space.is_exhausted || needed.saturating_add(kept) <= self.room_in_segments()
    }

    /// Bytes of the last available segment that ordinary records may not use: a sixteenth, at most 1 MiB, or all of a
    /// reserve segment.
    fn room_for_events(&self) -> u64 {
        match self.space.is_in_reserve {
            true => self.config.segment_bytes,
            false => (self.config.segment_bytes / 16).min(1 << 20),
        }
    }

    /// Bytes of the last available segment that only events may use, not even records with a `ReserveUse`.
    fn room_kept_for_events(&self) -> u64 {
        (self.config.segment_bytes / 64).min(256 << 10)
    }

    fn reserve_segment_bytes(&self) -> u64 {
        RESERVE_SEGMENT_BYTES.min(self.config.segment_bytes / 4)
    }

    /// The byte position that records may not pass in the segment with this ordinal.
    pub(super) fn end_for_records(&self, ordinal: u64, reserve: Option<ReserveUse>) -> u64 {
        let kept = match self.space.is_exhausted && ordinal == self.last_ordinal() {
            false => 0,
            true if reserve.is_some() => self.room_kept_for_events(),
            true => self.room_for_events(),
        };
        self.config.segment_bytes.saturating_sub(kept)
    }

    /// Whether the next group must skip to the next segment. A reserve segment, the segment before one, or one that its
    /// readers want regrouped, is sealed as soon as it holds a group and the next segment is ready.
    pub(super) fn must_seal_early(&self) -> bool {
        let (ordinal, position) = self.plan;
        (ordinal <= self.space.reserve_ordinal || ordinal == self.demand.seals_ordinal)
            && ordinal < self.last_ordinal()
            && position > SEGMENT_HEADER_BYTES
    }

    fn last_ordinal(&self) -> u64 {
        self.current_ordinal() + self.ready.len() as u64
    }

    /// The ordinal of the segment being written; 0 before the first write.
    pub(super) fn current_ordinal(&self) -> u64 {
        self.current.map_or(0, |current| current.ordinal)
    }

    /// Whether groups are queued for a segment that does not exist yet.
    fn is_planned_ahead(&self) -> bool {
        self.plan.0 > self.last_ordinal()
    }

    /// Bytes that still fit the available segments after all queued groups.
    fn room_in_segments(&self) -> u64 {
        let (last, usable) = (
            self.last_ordinal(),
            self.config.segment_bytes - SEGMENT_HEADER_BYTES,
        );
        let (ordinal, position) = match &self.open {
            Some(open) => (open.ordinal, open.position + open.used as u64),
            None => self.plan,
        };
        if ordinal > last {
            0
        } else if ordinal < last && ordinal <= self.space.reserve_ordinal {
            (last - self.space.reserve_ordinal).max(1) * usable
        } else {
            self.config.segment_bytes.saturating_sub(position) + (last - ordinal) * usable
        }
    }
}
