//! The reclaim sweep: applies retention and frees the segments that no log needs.
//!
//! A sweep visits the sealed segments from oldest to newest, a bounded number of *entries* (`LogUse`: what one log
//! stores in one segment) per step, and then starts over. In each segment it raises the bases that retention allows.
//! When no records of a segment are needed, each log with events there and no later state extent gets a state extent at
//! the end of the core log. Once those extents are durable, the segment is freed.
//!
//! A segment that holds mostly obsolete data is rewritten (`rewriting`), and so is a segment from which reading a
//! single log is costly (`regrouping`).
//!
//! Invariants:
//! - INV-S5: a segment is freed only when every record in it is below its log's durable base, every event in it is
//!   covered by a durable state extent in a later segment, and no write to it is in flight, since its file may be
//!   reused;
//! - INV-S6: one segment is freed at a time, and the `freed` list (a file that tells recovery which segments may be
//!   missing) names it before its file is removed;
//! - INV-S7: the events and state extents that the sweep queues never make an append wait for room in the queue.

use super::append::state_name_bytes;
use super::control::Restated;
use super::logs::LogRef;
use super::regrouping::ReadCost;
use super::rewriting::Rewriting;
use super::{Action, CommitMachine};
use crate::format::body::CRC_BYTES;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::freed::{FreedRuns, RUNS_MAX};
use crate::usage::{LogUse, SegmentTable, SegmentUse};

/// Usage entries (one per log and segment) examined in one step.
pub(super) const STEP_ENTRIES: usize = 1024;
/// What `reclaim` charges to its budget of entries for each step, on top of the entries examined.
const STEP_COST: usize = 16;
/// Most state extents queued in one step.
const STEP_RESTATEMENTS: usize = 256;

/// The state of the reclaim sweep.
#[derive(Debug, Default)]
pub(super) struct Reclaim {
    freed: FreedRuns,
    /// The segment that is being freed.
    pub(super) leaving: Option<u64>,
    pub(super) rewriting: Rewriting,
    pub(super) regroup_after_us: Option<u64>,
    pub(super) is_low_on_space: bool,
    cursor: Cursor,
    /// Number of the current sweep.
    sweep: u64,
    /// `note_change` was called since the current sweep began, so the next sweep may find a segment to free.
    has_changed: bool,
    /// The last whole sweep found nothing to do, and `note_change` has not been called since.
    is_fruitless: bool,
}

impl Reclaim {
    /// Notes that another sweep may free space, for example after a trim, a rewrite or a new retention limit.
    pub(super) fn note_change(&mut self) {
        self.has_changed = true;
        self.is_fruitless = false;
    }

    /// Restarts the sweep's pass over `segment`, whose entries have changed.
    pub(super) fn restart_pass_over(&mut self, segment: u64) {
        if self.cursor.segment == segment {
            self.cursor = Cursor::at(segment);
        }
    }

    fn restart_sweep(&mut self) {
        self.cursor = Cursor::default();
        self.sweep += 1;
        self.is_fruitless = !self.has_changed;
        self.rewriting.on_sweep_done();
    }
}

/// What one step of the sweep did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Step {
    /// Examined this many entries.
    Looked(usize),
    /// The sweep reached the newest segment and starts over.
    Restarted,
    /// Did nothing: the append queue is more than half full, or the core log is closing or has failed.
    Busy,
}

#[derive(Debug, Default)]
struct Cursor {
    segment: u64,
    entry: usize,
    /// The segment cannot be freed: some log needs, or may need, its data.
    is_needed: bool,
    /// How many logs still need a durable state extent before the segment can be freed.
    missing: usize,
    /// It is unknown for now whether some log needs the segment, so it is neither freed nor rewritten.
    is_unsure: bool,
    /// Estimated size of the segment's needed data after a rewrite.
    kept_bytes: u64,
    read_cost: ReadCost,
}

impl Cursor {
    fn at(segment: u64) -> Self {
        Self {
            segment,
            ..Self::default()
        }
    }
}

/// What one log still needs from a segment.
enum Need {
    /// Unknown for now: the log is damaged or not yet added to the machine, or a trim of it is pending.
    Unsure,
    /// The log needs its records in the segment.
    Needed,
    /// Only the log's events are needed, until a state extent is written for it.
    Restate(LogRef),
    /// The log needs nothing in the segment.
    Nothing,
}

impl CommitMachine {
    /// Takes over the segments, and the list of freed segments, that recovery found. Call it before the first append.
    pub fn adopt_segments(&mut self, segments: SegmentTable, freed: FreedRuns) {
        self.segments = segments;
        self.reclaim.freed = freed;
    }

    /// Sets a log's retention limits, by age and by size.
    pub fn set_retention(&mut self, log: LogRef, retention: super::Retention) {
        let state = self.logs.get_mut(log);
        let has_bounds = retention.bytes > 0 || retention.age_us > 0;
        let has_changed = has_bounds && state.retention != retention;
        if !has_bounds {
            state.expiry.due = 0;
        }
        state.retention = retention;
        if has_changed {
            self.reclaim.note_change();
        }
    }

    /// A log's retention limits, by age and by size.
    pub fn retention(&self, log: LogRef) -> super::Retention {
        self.logs.get(log).retention
    }

    /// Bytes of the untrimmed records of all logs, as of the sweep's last pass over each segment.
    pub fn held_bytes(&self) -> u64 {
        self.segments.held_bytes()
    }

    /// Total file size of the segments that hold at least one commit group. Scans the whole segment table.
    pub fn segment_bytes(&self) -> u64 {
        self.segments.iter().map(|(_, it)| it.file_bytes).sum()
    }

    /// Number of segments that hold at least one commit group.
    pub fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Continues the sweep for about `entries` entries. Returns true if the sweep has ended or must pause, false if it
    /// should be called again.
    pub fn reclaim(&mut self, wall_us: u64, now_us: u64, entries: usize) -> bool {
        self.restate_owed(wall_us, now_us);
        let mut left = entries;
        loop {
            let Step::Looked(looked) = self.reclaim_step(wall_us, now_us) else {
                return true;
            };
            left = left.saturating_sub(looked + STEP_COST);
            if left == 0 {
                return false;
            }
        }
    }

    pub(super) fn is_too_busy_to_reclaim(&self) -> bool {
        let busy = self.queued_bytes > self.config.max_queued_bytes / 2;
        self.failure.is_some() || self.close_requested || busy
    }

    fn reclaim_step(&mut self, wall_us: u64, now_us: u64) -> Step {
        if self.is_too_busy_to_reclaim() {
            return Step::Busy;
        }
        // Stop before the segment with the newest durable group: it and later segments may still be written to.
        let finished_below = self.durable_segment;
        let Some(segment) = self.next_segment().filter(|seq| *seq < finished_below) else {
            self.reclaim.restart_sweep();
            self.rewrite_next();
            return Step::Restarted;
        };
        if self.reclaim.cursor.segment == 0 {
            // A new sweep starts here and will see all changes so far. Only a later `note_change` requires another
            // sweep.
            self.reclaim.has_changed = false;
        }
        if self.reclaim.cursor.segment != segment {
            self.reclaim.cursor = Cursor::at(segment);
        }
        Step::Looked(self.examine_entries(segment, wall_us, now_us))
    }

    /// Reports that [`Action::Free`] is done: the `freed` list is durable and the segment's file is gone.
    pub fn on_segment_freed(&mut self, segment: u64) {
        self.reclaim.leaving = None;
        self.segments.remove(segment);
        self.stats.segments_freed += 1;
        self.reclaim.note_change();
    }

    /// Reports that the `freed` list could not be stored. The segment stays, and a later sweep tries again.
    pub fn on_free_failed(&mut self) {
        self.reclaim.leaving = None;
        self.reclaim.note_change();
    }

    /// Whether disk space may soon be freed: a segment is being freed or rewritten, or the sweep may still find work.
    pub fn may_give_back(&self) -> bool {
        let is_rewriting = self.reclaim.rewriting.frees_space();
        self.reclaim.leaving.is_some() || is_rewriting || !self.reclaim.is_fruitless
    }

    fn next_segment(&self) -> Option<u64> {
        let from = self.reclaim.cursor.segment;
        let next = self.segments.next_from(from)?;
        if self.reclaim.leaving == Some(next) {
            return self.segments.next_from(next + 1);
        }
        Some(next)
    }

    /// Examines the next entries of `segment`, and returns how many.
    fn examine_entries(&mut self, segment: u64, wall_us: u64, now_us: u64) -> usize {
        let Some(found) = self.segments.get_mut(segment) else {
            return 0;
        };
        let (newest_us, from) = (found.newest_time_us, self.reclaim.cursor.entry);
        let end = found.end;
        self.reclaim.cursor.is_needed |= found.hides_unknown;
        self.reclaim.cursor.is_unsure |= found.hides_unknown || found.has_failed_rewrite;
        let until = found.logs.len().min(from + self.step_entries);
        let mut restated = 0;
        for at in from..until {
            let Some(entry) = self.entry(segment, at) else {
                break;
            };
            let (bytes, need) = self.examine_entry(segment, entry, newest_us, wall_us, now_us);
            self.segments.set_bytes(segment, at, bytes);
            self.reclaim.cursor.kept_bytes += self.kept_bytes(segment, entry);
            match need {
                Need::Needed => {
                    self.reclaim.cursor.is_needed = true;
                    self.reclaim.cursor.read_cost.add(entry, end);
                }
                Need::Unsure => {
                    self.reclaim.cursor.is_needed = true;
                    self.reclaim.cursor.is_unsure = true;
                }
                // A state extent would be wasted on a segment that stays anyway.
                Need::Restate(_) if self.reclaim.cursor.is_needed => {}
                Need::Restate(log) => {
                    self.reclaim.cursor.missing += 1;
                    // Request another sweep, in case this one cannot queue the log's state extent.
                    self.reclaim.note_change();
                    if restated < STEP_RESTATEMENTS && self.restate(log, wall_us, now_us) {
                        restated += 1;
                    }
                }
                Need::Nothing => {}
            }
        }
        self.reclaim.cursor.entry = until;
        if self.entry(segment, until).is_none() {
            self.finish_segment(segment, self.is_regrouping_due(newest_us, wall_us));
        }
        until.saturating_sub(from)
    }

    pub(super) fn entry(&mut self, segment: u64, at: usize) -> Option<LogUse> {
        let found = self.segments.get_mut(segment)?;
        found.logs.get(at).copied()
    }

    /// Applies retention to one log's entry in a segment. Returns the entry's remaining record bytes, and what the log
    /// needs from the segment.
    fn examine_entry(
        &mut self,
        segment: u64,
        entry: LogUse,
        newest_us: u64,
        wall_us: u64,
        now_us: u64,
    ) -> (u64, Need) {
        let Some(log) = self.logs.by_id(entry.log) else {
            return match self.moved.released_below(entry.log) {
                Some(below) if entry.end <= below => (0, Need::Nothing),
                Some(_) => (entry.bytes, Need::Needed),
                None => (entry.bytes, Need::Unsure),
            };
        };
        let state = self.logs.get(log);
        if state.damage.is_some() {
            return (entry.bytes, Need::Unsure);
        }
        if entry.end > state.base {
            let is_old = self.is_expired_in(log, segment, newest_us, wall_us);
            let given_up = self.expire(log, entry, is_old, wall_us, now_us);
            // A queued trim sets the entry's `bytes` to 0 at once, but the segment must stay until the trim is durable.
            let is_raising = entry.bytes == 0 && self.logs.get(log).is_in_flux();
            return match (given_up, is_raising) {
                (true, _) => (0, Need::Unsure),
                (false, true) => (entry.bytes, Need::Unsure),
                (false, false) => (entry.bytes, Need::Needed),
            };
        }
        let need = if entry.has_events() && state.restated_in <= segment {
            Need::Restate(log)
        } else {
            Need::Nothing
        };
        let state = self.logs.get_mut(log);
        state.held_bytes = state.held_bytes.saturating_sub(entry.bytes);
        if entry.end > 0 {
            state.expiry.forget_through(segment);
        }
        (0, need)
    }

    /// Trims a log's records in one sealed segment, if retention allows. Returns whether the trim was queued.
    fn expire(
        &mut self,
        log: LogRef,
        entry: LogUse,
        is_old: bool,
        wall_us: u64,
        now_us: u64,
    ) -> bool {
        let too_old =
            is_old && self.expired_elsewhere_below(log, entry.end, entry.end, wall_us) >= entry.end;
        let (state, sweep) = (self.logs.get(log), self.reclaim.sweep);
        let kept = state.expiry.kept_bytes(state.retention.bytes);
        let (seen_in, overdue) = state.expiry.overdue;
        let overdue = if seen_in == sweep { overdue } else { 0 };
        let left = state.held_bytes.saturating_sub(overdue + entry.bytes);
        let too_much = || kept > 0 && left + self.moved.bytes_above(log, entry.end) >= kept;
        // Once a sweep has kept a log's records in one segment, it trims none in later segments, even if the log has
        // grown since. That trim would also drop the kept records, without subtracting them from `held_bytes`.
        let may_go = state.kept_in_sweep != sweep && (too_old || too_much());
        // `overdue` counts this log's expired bytes in earlier segments that could not be trimmed. If there are any, do
        // not trim here either; only raise `expiry.due`, the offset below which records have expired.
        let is_gone = may_go
            && overdue == 0
            && self.trim_to(log, entry.end, too_old, wall_us, now_us) == Some(entry.end);
        let state = self.logs.get_mut(log);
        if !is_gone {
            if may_go && !state.is_in_flux() {
                state.expiry.overdue = (sweep, overdue + entry.bytes);
                state.expiry.due = state.expiry.due.max(entry.end.min(state.durable_tail));
            } else if entry.bytes > 0 {
                state.kept_in_sweep = sweep;
            }
            return false;
        }
        state.held_bytes = state.held_bytes.saturating_sub(entry.bytes);
        self.reclaim.note_change();
        true
    }

    /// The body of a state extent for the log, and an upper bound on the extent's size.
    pub(super) fn restatement(&self, log: LogRef) -> (Vec<u8>, usize) {
        let state = self.logs.get(log);
        let restated = Restated {
            base: state.base,
            tail: state.tail,
            generation: state.generation,
            control: state.control.clone(),
        };
        let content = restated.encode();
        let len = EXTENT_HEADER_BYTES + state_name_bytes(self, log) + content.len() + CRC_BYTES;
        (content, len)
    }

    /// Queues a state extent for the log. Returns false if that is not possible now.
    pub(super) fn restate(&mut self, log: LogRef, wall_us: u64, now_us: u64) -> bool {
        let state = self.logs.get(log);
        // Refuse while an event of the log is pending: a state extent holds only durable state and would omit it.
        if state.restating || state.is_in_flux() || state.damage.is_some() {
            return false;
        }
        let (content, len) = self.restatement(log);
        if !self.has_room_for_event(len) {
            return false;
        }
        self.ensure_room_for_event(now_us, len);
        if let Some(open) = self.open.as_mut() {
            open.push_state(self.writer.tail(), &mut self.logs, log, wall_us, &content);
        }
        self.count_open();
        self.logs.get_mut(log).restating = true;
        self.reclaim.note_change();
        true
    }

    fn finish_segment(&mut self, segment: u64, is_regrouping_due: bool) {
        let seen = std::mem::replace(&mut self.reclaim.cursor, Cursor::at(segment + 1));
        let can_go = !seen.is_needed && seen.missing == 0;
        if can_go && self.reclaim.leaving.is_none() && !self.is_being_rewritten(segment) {
            if self.writes_out.reach(segment) {
                // A write of an undone group is still in flight to this segment, so leave the freeing to the next
                // sweep.
                self.reclaim.note_change();
            } else if self.check_before_freeing(segment) {
                self.free(segment);
            }
        }
        if seen.is_needed && !seen.is_unsure {
            let regroups = self.gains_by_regrouping(segment, seen.read_cost);
            self.consider_rewriting(segment, seen.kept_bytes, regroups, is_regrouping_due);
        }
    }

    fn free(&mut self, segment: u64) {
        let Some(found) = self.segments.get_mut(segment) else {
            return;
        };
        let run = SegmentUse::as_run(found, segment);
        let mut freed = self.reclaim.freed.clone();
        freed.add(run);
        if freed.len() > RUNS_MAX {
            return;
        }
        let record = freed.encode(&self.config.uuid, self.config.core);
        // The segment stays in the in-memory `freed` list even if storing the list fails and the segment file remains.
        // That is harmless: no log needs the segment.
        self.reclaim.freed = freed;
        self.reclaim.leaving = Some(segment);
        self.reclaim.note_change();
        self.outbox.push_back(Action::Free { segment, record });
    }
}
