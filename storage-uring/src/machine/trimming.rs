//! Applies retention to the logs that may have something to trim, and to no others.
//!
//! A log is queued when it has grown or aged enough for its oldest part to expire, and when its limits, bound or state
//! change. A visit starts at the log's oldest part and stops at the first that is kept, so it costs what it trims.

use std::collections::{BTreeSet, VecDeque};

use super::CommitMachine;
use super::logs::{LogRef, LogState};
use super::reclaim::STEP_ENTRIES;
use crate::usage::Part;

/// How far retention has got in one log, and what it waits for.
#[derive(Debug, Default)]
pub(crate) struct TrimProgress {
    /// The log's parts up to this segment are trimmed, and subtracted from its size.
    released_through: u64,
    /// The parts found expired. While the log's bound keeps them, later visits skip them.
    expired: Prefix,
    /// The log is queued once it has grown by this many bytes, unless 0. A capped value only causes an early visit.
    wake_after_bytes: u32,
    /// The log's key in `TrimQueue::timers`; 0 if it has none.
    wake_at_us: u64,
    is_queued: bool,
    /// A segment waits for a state extent of the log, which a pending event has prevented.
    pub(super) owes_state: bool,
}

/// A log's parts up to and including a segment.
#[derive(Debug, Default, Clone, Copy)]
struct Prefix {
    segment: u64,
    bytes: u64,
}

impl TrimProgress {
    /// Call it when the log's limits or offsets have changed.
    pub(super) fn forget_expired(&mut self) {
        self.expired = Prefix::default();
    }

    pub(super) fn on_released(&mut self, segment: u64, bytes: u64) {
        if segment <= self.expired.segment {
            self.expired.bytes = self.expired.bytes.saturating_sub(bytes);
        }
    }
}

/// The logs that wait for a visit, each at most once.
#[derive(Debug, Default)]
pub(super) struct TrimQueue {
    logs: VecDeque<LogRef>,
    /// How many of `logs` belong to the current *round*. A log that is queued during a round waits for the next, so
    /// that a trim that keeps failing does not occupy the core.
    pub(super) left_in_round: usize,
    /// The wall time at which each log's oldest kept part reaches the age limit.
    timers: BTreeSet<(u64, LogRef)>,
}

impl TrimQueue {
    pub(super) fn push(&mut self, log: LogRef, state: &mut LogState) {
        if !std::mem::replace(&mut state.progress.is_queued, true) {
            self.logs.push_back(log);
        }
    }

    #[inline]
    pub(super) fn on_records(&mut self, log: LogRef, state: &mut LogState, bytes: u64) {
        match u64::from(state.progress.wake_after_bytes) {
            0 => {}
            left if left > bytes => state.progress.wake_after_bytes -= bytes as u32,
            _ => self.push(log, state),
        }
    }

    /// The log is being closed. If it is queued, its visit is skipped.
    pub(super) fn remove(&mut self, log: LogRef, state: &mut LogState) {
        self.set_timer(log, state, None);
    }

    fn set_timer(&mut self, log: LogRef, state: &mut LogState, at_us: Option<u64>) {
        let before = std::mem::replace(&mut state.progress.wake_at_us, at_us.unwrap_or(0));
        self.timers.remove(&(before, log));
        self.timers.extend(at_us.map(|at_us| (at_us, log)));
    }
}

impl CommitMachine {
    /// Queues the log if its former bound kept expired records. Bounds rise with every commit, so this must be cheap.
    pub(super) fn on_bound_raised(&mut self, log: LogRef) {
        let state = self.logs.get_mut(log);
        if state.expiry.due > state.base || state.progress.expired.bytes > 0 {
            self.trims.push(log, state);
        }
    }

    /// Queues the logs whose first kept part is in the segment just sealed. Other logs wait for an older part.
    pub(super) fn queue_logs_of(&mut self, segment: u64) {
        let entries = self
            .segments
            .get(segment)
            .into_iter()
            .flat_map(|it| &it.logs);
        for entry in entries {
            let Some(log) = self.logs.by_id(entry.log) else {
                continue;
            };
            let state = self.logs.get_mut(log);
            let has_limit = state.retention.bytes > 0 || state.retention.age_us > 0;
            let progress = &state.progress;
            if has_limit && progress.wake_after_bytes == 0 && progress.wake_at_us == 0 {
                self.trims.push(log, state);
            }
        }
    }

    /// Visits queued logs for about `entries` entries. Returns whether the round has ended.
    pub(super) fn trim_logs(&mut self, wall_us: u64, now_us: u64, entries: usize) -> bool {
        if self.trims.left_in_round == 0 {
            while let Some(&(_, log)) = self.trims.timers.first().filter(|it| it.0 <= wall_us) {
                let state = self.logs.get_mut(log);
                self.trims.set_timer(log, state, None);
                self.trims.push(log, state);
            }
            self.trims.left_in_round = self.trims.logs.len();
        }
        let mut visited = 0;
        while self.trims.left_in_round > 0 && visited < entries && !self.is_ending() {
            self.trims.left_in_round -= 1;
            if let Some(log) = self.trims.logs.pop_front() {
                visited += 1 + self.visit(log, wall_us, now_us);
            }
        }
        self.trims.left_in_round == 0
    }

    /// Returns the number of parts visited.
    fn visit(&mut self, log: LogRef, wall_us: u64, now_us: u64) -> usize {
        let state = self.logs.get_mut(log);
        if state.handle != log {
            return 0;
        }
        (state.progress.is_queued, state.progress.wake_after_bytes) = (false, 0);
        self.trims.set_timer(log, state, None);
        if state.damage.is_some() {
            return 0;
        }
        // A log with a pending event is queued again when that event is durable or undone.
        let may_trim = !state.is_in_flux();
        // Behind a long append queue one trim follows another, and only here is none pending.
        if may_trim && std::mem::take(&mut state.progress.owes_state) {
            self.restate(log, wall_us, now_us);
        }
        let mut visited = self.release_trimmed(log);
        if may_trim && visited < STEP_ENTRIES {
            visited += self.trim_expired(log, wall_us, now_us);
        }
        if visited >= STEP_ENTRIES {
            self.trims.push(log, self.logs.get_mut(log));
        }
        visited
    }

    fn part_after(&self, log: LogRef, segment: u64) -> Option<Part> {
        self.segments
            .parts_after(self.logs.get(log).id, segment)
            .next()
    }

    /// Subtracts the parts below the log's durable base from its size and from their segments. Returns their number.
    fn release_trimmed(&mut self, log: LogRef) -> usize {
        for released in 0..STEP_ENTRIES {
            let next = self.part_after(log, self.logs.get(log).progress.released_through);
            let state = self.logs.get_mut(log);
            let Some(part) = next.filter(|it| it.entry.end <= state.base) else {
                return released;
            };
            state.on_released(part.segment, part.entry.bytes);
            self.segments.set_bytes(part.segment, part.at, 0);
            if part.segment >= self.durable_segment {
                // The log may still append to this part.
                return released + 1;
            }
            state.progress.released_through = part.segment;
            state.expiry.forget_through(part.segment);
            self.on_part_released(&part);
        }
        STEP_ENTRIES
    }

    /// Trims the log's expired parts in sealed segments with one event. Returns the number of parts visited.
    fn trim_expired(&mut self, log: LogRef, wall_us: u64, now_us: u64) -> usize {
        let (bound, state) = (self.retention_bound(log), self.logs.get(log));
        let (base, known) = (state.base, state.progress.expired);
        let mut expired = Prefix {
            segment: state.progress.released_through,
            bytes: 0,
        };
        let (mut end, mut is_by_age, mut visited) = (base, false, 0);
        while visited < STEP_ENTRIES {
            let next = self.part_after(log, expired.segment);
            let Some(part) = next.filter(|it| it.segment < self.durable_segment) else {
                break;
            };
            let bytes = expired.bytes + part.entry.bytes;
            // A part with only events or patches adds no offsets.
            if part.entry.end > end {
                let Some(is_old) = self.check_expiry(log, &part, bytes, wall_us) else {
                    break;
                };
                if end < bound {
                    is_by_age = is_old;
                }
                end = part.entry.end;
                visited += 1;
            }
            // Skip only what the bound keeps anyway: no record is trimmed on the verdict of an earlier visit.
            expired = match end >= bound && known.segment > part.segment {
                true => known,
                false => Prefix {
                    segment: part.segment,
                    bytes,
                },
            };
        }
        self.logs.get_mut(log).progress.expired = expired;
        if end > base
            && self.trim_to(log, end, is_by_age, wall_us, now_us).is_none()
            && bound > base
        {
            self.trims.push(log, self.logs.get_mut(log));
        }
        visited
    }

    /// If `part` has expired, returns whether by age. If not, arranges a visit for when it will have. `bytes` is the
    /// size of the log up to and including the part.
    fn check_expiry(&mut self, log: LogRef, part: &Part, bytes: u64, wall_us: u64) -> Option<bool> {
        let end = part.entry.end;
        let is_old = self.is_expired_in(log, part.segment, part.newest_us, wall_us)
            && self.expired_elsewhere_below(log, end, end, wall_us) >= end;
        let state = self.logs.get_mut(log);
        let kept = state.expiry.kept_bytes(state.retention.bytes);
        let left = state.held_bytes.saturating_sub(bytes) + self.moved.bytes_above(log, end);
        if is_old || (kept > 0 && left >= kept) {
            return Some(is_old);
        }
        state.progress.wake_after_bytes = kept.saturating_sub(left).try_into().unwrap_or(u32::MAX);
        let time_us = state.expiry.time_in(part.segment).unwrap_or(part.newest_us);
        let age_us = state.retention.age_us;
        self.trims.set_timer(
            log,
            state,
            (age_us > 0).then(|| time_us.saturating_add(age_us)),
        );
        None
    }
}
