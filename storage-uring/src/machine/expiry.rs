//! Retention: finds the records of a log that have expired, and trims them.
//!
//! Times need not ascend along a log, because clocks get adjusted and replicas store their leaders' times. So a *part*
//! of a log (its records in one segment) expires only together with everything before it.

use std::collections::VecDeque;
use std::ops::Range;

use super::{CommitMachine, ControlEvent, LogRef};

/// A record time more than this far in the future comes from a wrong clock. Retention uses the present time instead, or
/// the log could not expire until that future time.
const FAR_AHEAD_US: u64 = 60_000_000;

/// Records that retention has removed from a log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trim {
    /// The offsets of the removed records.
    pub offsets: Range<u64>,
    /// True if the age limit caused the latest removal, false if the byte limit did.
    pub is_by_age: bool,
}

/// The retention state of one log.
#[derive(Debug)]
pub(crate) struct Expiry {
    /// The last segment that the log wrote records to in this run, and the latest time of those records.
    newest: (u64, u64),
    /// The same pair as `newest` for each earlier segment, ascending. For a segment that is not listed, retention uses
    /// the latest record time of any log in that segment.
    earlier: VecDeque<(u64, u64)>,
    /// The retention limits allow trimming everything below this offset.
    pub due: u64,
    exempt_bytes: u64,
    held_from: u64,
    /// Boxed to keep an idle log small.
    trim: Option<Box<Trim>>,
}

impl Default for Expiry {
    fn default() -> Self {
        Self {
            newest: (0, 0),
            earlier: VecDeque::new(),
            due: 0,
            exempt_bytes: 0,
            held_from: u64::MAX,
            trim: None,
        }
    }
}

impl Expiry {
    /// The bytes that the log keeps: its byte limit `limit` plus `exempt_bytes`. 0 means no limit.
    pub(crate) fn kept_bytes(&self, limit: u64) -> u64 {
        limit.saturating_add(if limit > 0 { self.exempt_bytes } else { 0 })
    }

    #[inline]
    pub(crate) fn on_records(&mut self, segment: u64, time_us: u64, has_age_limit: bool) {
        if self.newest.0 != segment {
            if has_age_limit && self.newest.0 != 0 {
                self.set_time(self.newest.0, self.newest.1, true);
            }
            self.newest = (segment, 0);
        }
        self.newest.1 = self.newest.1.max(time_us);
    }

    pub(super) fn time_in(&self, segment: u64) -> Option<u64> {
        let found = || self.earlier.binary_search_by_key(&segment, |it| it.0).ok();
        match self.newest.0 == segment {
            true => Some(self.newest.1),
            false => found().map(|at| self.earlier[at].1),
        }
    }

    fn set_time(&mut self, segment: u64, time_us: u64, is_earlier: bool) {
        if !is_earlier {
            return self.newest.1 = time_us;
        }
        match self.earlier.binary_search_by_key(&segment, |it| it.0) {
            Ok(at) => self.earlier[at].1 = time_us,
            Err(at) => self.earlier.insert(at, (segment, time_us)),
        }
    }

    /// Forgets the times of `segment` and earlier ones, in which the log has no records left.
    pub(crate) fn forget_through(&mut self, segment: u64) {
        let passed = self.earlier.partition_point(|it| it.0 <= segment);
        self.earlier.drain(..passed);
    }
}

impl CommitMachine {
    /// The offset below which retention has found the log's records expired, by age or size, even if `hold_retention`
    /// or `Retention::below` prevents trimming them.
    pub fn retention_due(&self, log: LogRef) -> u64 {
        self.logs.get(log).expiry.due
    }

    /// Keeps retention from trimming at or above `from`, whatever [`Retention::below`](super::Retention) says.
    pub fn hold_retention(&mut self, log: LogRef, from: u64) {
        if std::mem::replace(&mut self.logs.get_mut(log).expiry.held_from, from) < from {
            self.on_bound_raised(log);
            self.reclaim.note_change();
        }
    }

    /// Like [`Self::hold_retention`], for a reader. The lower of the two offsets applies.
    pub fn pin_retention(&mut self, log: LogRef, from: u64) {
        let before = match from {
            u64::MAX => self.pins.remove(&log),
            _ => self.pins.insert(log, from),
        };
        if before.is_some_and(|it| it < from) {
            self.on_bound_raised(log);
            self.reclaim.note_change();
        }
    }

    /// Sets how many bytes of the log do not count towards its byte limit.
    pub fn exempt_from_limit(&mut self, log: LogRef, bytes: u64) {
        let state = self.logs.get_mut(log);
        if std::mem::replace(&mut state.expiry.exempt_bytes, bytes) > bytes {
            self.trims.push(log, state);
        }
    }

    /// The offset from which retention may not trim a log.
    pub fn retention_bound(&self, log: LogRef) -> u64 {
        let state = self.logs.get(log);
        let pinned_from = self.pins.get(&log).copied().unwrap_or(u64::MAX);
        let held_from = state.expiry.held_from.min(pinned_from);
        held_from.min(state.retention.below).min(state.durable_tail)
    }

    /// An upper bound on the bytes that the log holds from `offset` on. Slow: visits each of the log's segments.
    pub fn bytes_from(&self, log: LogRef, offset: u64) -> u64 {
        let here = self.segments.bytes_above(self.logs.get(log).id, offset);
        here + self.moved.bytes_above(log, offset)
    }

    /// What retention has durably trimmed of a log since the last call.
    pub fn take_trim(&mut self, log: LogRef) -> Option<Trim> {
        let state = self.logs.get_mut(log);
        let mut trim = *state.expiry.trim.take()?;
        if state.queued_base > state.base {
            let offsets = state.base..trim.offsets.end;
            state.expiry.trim = Some(Box::new(Trim { offsets, ..trim }));
        }
        trim.offsets.end = trim.offsets.end.min(state.base);
        (!trim.offsets.is_empty()).then_some(trim)
    }

    /// The offset below which all records of the log have reached its age limit at `wall_us`. Slow: visits each of
    /// the log's segments.
    pub fn expired_below(&mut self, log: LogRef, wall_us: u64) -> u64 {
        let (id, base) = (self.logs.get(log).id, self.logs.get(log).base);
        let parts: Vec<_> = self.segments.parts_of(id, base).collect();
        let mut end = base;
        for (segment, time_us, part_end) in parts {
            if !self.is_expired_in(log, segment, time_us, wall_us) {
                // If the number of cores has changed, records before this part may lie in other core directories.
                return self.expired_elsewhere_below(log, end, part_end, wall_us);
            }
            end = end.max(part_end);
        }
        self.expired_elsewhere_below(log, end, u64::MAX, wall_us)
    }

    /// Whether the log's records in a segment have reached the age limit. `newest_us` is the segment's latest time.
    pub(super) fn is_expired_in(
        &mut self,
        log: LogRef,
        segment: u64,
        newest_us: u64,
        wall_us: u64,
    ) -> bool {
        self.clamp_time_in(log, segment, newest_us, wall_us);
        let state = self.logs.get(log);
        let time_us = state.expiry.time_in(segment).unwrap_or(newest_us);
        state.retention.is_expired(time_us, wall_us)
    }

    /// Makes the log's records in a segment age from `wall_us` on, if their time is far in the future.
    pub(super) fn clamp_time_in(
        &mut self,
        log: LogRef,
        segment: u64,
        newest_us: u64,
        wall_us: u64,
    ) {
        let state = self.logs.get_mut(log);
        if state.retention.age_us == 0 {
            return;
        }
        let time_us = state.expiry.time_in(segment).unwrap_or(newest_us);
        if time_us > wall_us.saturating_add(FAR_AHEAD_US) {
            let is_earlier = segment != state.expiry.newest.0;
            state.expiry.set_time(segment, wall_us, is_earlier);
            self.trims.push(log, state);
        }
    }

    /// Raises the log's base towards `end`, as far as `retention_bound` allows. Returns the base that was queued.
    pub(super) fn trim_to(
        &mut self,
        log: LogRef,
        end: u64,
        is_by_age: bool,
        wall_us: u64,
        now_us: u64,
    ) -> Option<u64> {
        let base = end.min(self.retention_bound(log));
        let state = self.logs.get_mut(log);
        // Do not trim while an event such as a truncation is pending: it may change the offsets from which `end` was
        // computed.
        if state.is_in_flux() {
            return None;
        }
        state.expiry.due = state.expiry.due.max(end.min(state.durable_tail));
        let from = state.base;
        if base <= from || self.is_ending() {
            return None;
        }
        // If the append queue or the disk is full, the caller tries again later.
        self.queue_control(log, ControlEvent::Base(base), wall_us, now_us)
            .ok()?;
        self.stats.retention_raises += 1;
        self.reclaim.note_change();
        let trim = &mut self.logs.get_mut(log).expiry.trim;
        let offsets = trim.as_ref().map_or(from, |it| it.offsets.start)..base;
        *trim = Some(Box::new(Trim { offsets, is_by_age }));
        Some(base)
    }

    /// Applies the age limit to the newest segment, which `trimming` skips and an idle broker never seals. Examines a
    /// bounded number of logs per call.
    pub(crate) fn expire_newest_segment(&mut self, wall_us: u64, now_us: u64) {
        let seq = self.durable_segment;
        let Some(segment) = self.segments.get_mut(seq) else {
            return;
        };
        let (count, newest_us) = (segment.logs.len(), segment.newest_time_us);
        for _ in 0..count.min(self.step_entries) {
            let at = self.newest_entry % count;
            self.newest_entry = at + 1;
            let Some(entry) = self.entry(seq, at) else {
                return;
            };
            let Some(log) = self.logs.by_id(entry.log) else {
                continue;
            };
            let bound = self.retention_bound(log);
            let state = self.logs.get(log);
            if entry.end <= state.base {
                continue;
            }
            let is_held = bound <= state.base && state.expiry.due >= entry.end;
            let is_all_here = state.held_bytes <= entry.bytes;
            if is_held || !self.is_expired_in(log, seq, newest_us, wall_us) {
                continue;
            }
            let end = match is_all_here {
                true => self.expired_elsewhere_below(log, entry.end, entry.end, wall_us),
                false => self.expired_below(log, wall_us),
            };
            self.trim_to(log, end, true, wall_us, now_us);
        }
    }
}
