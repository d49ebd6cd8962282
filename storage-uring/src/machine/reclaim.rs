//! Frees the segments that no log needs.
//!
//! A segment is *due* for examination when it is sealed, and when trims (`trimming`) have released enough of it to
//! change the verdict. An examination reads a bounded number of *entries* (`LogUse`: what one log stores in one
//! segment) per step. When no records of a segment are needed, each log with events there and no later state extent
//! gets a state extent at the end of the core log. Once those extents are durable, the segment is freed. A closed log
//! (`closed`) gets none if no other segment has anything of it.
//!
//! While nothing is due, the *sweep* examines all sealed segments in turn, at a fixed rate. It finds what no trim
//! announces, such as a segment that is old enough to regroup, or one that a repaired or moved log no longer needs.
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
//! - INV-S7: appends never keep trims and state extents out of the queue, which has an eighth more room for those.

use std::collections::BTreeSet;

use super::append::state_name_bytes;
use super::control::Restated;
use super::logs::LogRef;
use super::regrouping::ReadCost;
use super::rewriting::Rewriting;
use super::{Action, CommitMachine};
use crate::format::body::CRC_BYTES;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::freed::{FreedRuns, RUNS_MAX};
use crate::name::{LogId, LogKind};
use crate::usage::{LogUse, Part, SegmentTable, SegmentUse};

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
    /// This core's part of the free disk space, if known.
    pub(super) free_bytes: Option<u64>,
    /// The examination in progress, unless its segment is 0.
    cursor: Cursor,
    /// The segments to examine before the sweep continues.
    pub(super) due: BTreeSet<u64>,
    /// Segments without needed records, which wait for state extents or for their turn to be freed.
    unneeded: BTreeSet<u64>,
    /// What the oldest of `unneeded` waits for may have happened.
    may_free: bool,
    /// Freeing has failed since the last periodic call of `reclaim`, and waits for the next.
    is_freeing_paused: bool,
    /// The sequence at which the sweep continues.
    sweep_from: u64,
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

    /// Notes a change that may allow an unneeded segment to be freed.
    pub(super) fn retry_freeing(&mut self) {
        self.may_free = true;
        self.note_change();
    }

    /// Makes `segment` due, and abandons an examination of it, since its entries may have changed.
    pub(super) fn examine_again(&mut self, segment: u64) {
        if self.cursor.segment == segment {
            self.cursor = Cursor::default();
        }
        self.due.insert(segment);
    }

    /// Makes sure that `segment` is examined again before it is freed. Returns false if it is too late for that.
    pub(super) fn try_keep(&mut self, segment: u64) -> bool {
        if self.cursor.segment == segment {
            self.examine_again(segment);
        }
        self.freed.run_of(segment).is_none()
    }

    fn next_due(&mut self) -> Option<u64> {
        let may_free = self.leaving.is_none() && std::mem::take(&mut self.may_free);
        let unneeded = self.unneeded.first().copied().filter(|_| may_free);
        unneeded.or_else(|| self.due.pop_first())
    }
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
    /// The share of `kept_bytes` that trims can release.
    record_bytes: u64,
    /// The share of `record_bytes` in logs that have a retention limit or are compacted.
    limited_bytes: u64,
    /// A trim of records in the segment is pending.
    is_trimming: bool,
    read_cost: ReadCost,
    /// Closed logs whose state is here, and of which an older segment has something.
    closed: Vec<LogId>,
}

/// What one log still needs from a segment.
enum Need {
    /// Unknown for now: the log is damaged or not yet added to the machine.
    Unsure,
    /// The log needs its records until a pending trim is durable.
    Trimming,
    /// The log needs its records in the segment.
    Needed,
    /// Only the log's events are needed, until a state extent is written for it.
    Restate(LogRef),
    /// As `Restate`, for a closed log.
    Reopen,
    /// The log needs nothing in the segment.
    Nothing,
}

impl CommitMachine {
    /// Takes over the segments, and the list of freed segments, that recovery found. Call it before the first append.
    pub(crate) fn adopt_segments(&mut self, segments: SegmentTable, freed: FreedRuns) {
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
        let before = std::mem::replace(&mut state.retention, retention);
        if (before.bytes, before.age_us) != (retention.bytes, retention.age_us) {
            state.progress.forget_expired();
            self.trims.push(log, state);
        } else if before.below < retention.below {
            self.on_bound_raised(log);
        }
        if has_changed {
            self.reclaim.note_change();
            self.expect_reuse();
        }
    }

    /// A log's retention limits, by age and by size.
    pub fn retention(&self, log: LogRef) -> super::Retention {
        self.logs.get(log).retention
    }

    /// Bytes of the untrimmed records of all logs, as of the last call of `reclaim`.
    pub fn held_bytes(&self) -> u64 {
        self.segments.held_bytes()
    }

    /// Total file size of the segments that hold at least one commit group.
    pub fn segment_bytes(&self) -> u64 {
        self.segments.file_bytes()
    }

    /// Bytes of the segments that wait to be freed, and that pending rewrites would free.
    pub(crate) fn owed_bytes(&self) -> u64 {
        let unneeded = self.reclaim.unneeded.iter().chain(&self.reclaim.leaving);
        let files = unneeded.filter_map(|seq| Some(self.segments.get(*seq)?.file_bytes));
        files.sum::<u64>() + self.owed_by_rewrites()
    }

    /// An upper bound on `owed_bytes` that takes constant time.
    pub(crate) fn debt_bytes(&self) -> u64 {
        self.reclaim.unneeded.len() as u64 * self.config.segment_bytes + self.owed_by_rewrites()
    }

    /// Number of segments that hold at least one commit group.
    pub(crate) fn segment_count(&self) -> usize {
        self.segments.len()
    }

    /// Applies retention, examines the segments that are due, and continues the sweep with what is left of about
    /// `entries` entries. Returns true if the sweep has ended or must pause, false if it should be called again.
    pub fn reclaim(&mut self, wall_us: u64, now_us: u64, entries: usize) -> bool {
        self.reclaim_with(wall_us, now_us, entries, true)
    }

    /// As [`Self::reclaim`], but the sweep continues only if `sweeps` is set.
    pub(crate) fn reclaim_with(
        &mut self,
        wall_us: u64,
        now_us: u64,
        entries: usize,
        sweeps: bool,
    ) -> bool {
        self.reclaim.rewriting.on_time(now_us, sweeps);
        self.retry_due_rewrites(now_us);
        if sweeps && std::mem::take(&mut self.reclaim.is_freeing_paused) {
            self.reclaim.retry_freeing();
        }
        self.restate_owed(wall_us, now_us);
        self.follow_demand(wall_us, now_us);
        self.close_reopened();
        // Segments wait for the end of the round, so that one examination sees the trims of all logs.
        if !self.trim_logs(wall_us, now_us, STEP_ENTRIES.max(entries / 4)) {
            return self.is_ending();
        }
        let mut examined = 0;
        while examined < entries.max(1) {
            if self.is_ending() || !self.begin_examination(sweeps) {
                break;
            }
            examined += STEP_COST + self.examine_entries(wall_us, now_us);
        }
        self.rewrite_next();
        examined < entries.max(1)
    }

    /// Whether logs or segments are due, or will be as soon as the segment that is being freed is gone.
    pub(crate) fn has_reclaim_backlog(&self) -> bool {
        let reclaim = &self.reclaim;
        let is_freeing = reclaim.may_free || reclaim.leaving.is_some();
        let has_work = self.trims.left_in_round > 0
            || reclaim.cursor.segment != 0
            || !reclaim.due.is_empty()
            || (is_freeing && !reclaim.unneeded.is_empty());
        has_work && !self.is_ending()
    }

    pub(super) fn is_ending(&self) -> bool {
        self.failure.is_some() || self.close_requested
    }

    /// Points the cursor at the next segment, unless it is within one. Returns false if there is none.
    fn begin_examination(&mut self, sweeps: bool) -> bool {
        while self.reclaim.cursor.segment == 0 {
            let due = self.reclaim.next_due();
            let Some(segment) = due.or_else(|| sweeps.then(|| self.advance_sweep())?) else {
                return false;
            };
            self.reclaim.due.remove(&segment);
            let is_staying = self.reclaim.leaving != Some(segment);
            if let Some(found) = self.segments.get_mut(segment).filter(|_| is_staying) {
                // A release during the examination makes the segment due again.
                found.slack_bytes = 0;
                self.reclaim.cursor.segment = segment;
            }
        }
        true
    }

    /// The sweep's next segment, or `None` when the sweep ends and starts over.
    fn advance_sweep(&mut self) -> Option<u64> {
        let reclaim = &mut self.reclaim;
        // Stop before the segment with the newest durable group: it and later segments may still be written to.
        let next = self.segments.next_from(reclaim.sweep_from);
        let Some(segment) = next.filter(|seq| *seq < self.durable_segment) else {
            (reclaim.sweep_from, reclaim.is_fruitless) = (0, !reclaim.has_changed);
            return None;
        };
        if reclaim.sweep_from == 0 {
            // A new sweep will see all changes so far. Only a later `note_change` requires another.
            reclaim.has_changed = false;
        }
        reclaim.sweep_from = segment + 1;
        Some(segment)
    }

    pub(super) fn on_segment_sealed(&mut self, segment: u64) {
        self.queue_logs_of(segment);
        self.reclaim.due.insert(segment);
        self.reclaim.retry_freeing();
    }

    /// Charges a trimmed part to the slack of its sealed segment.
    pub(super) fn on_part_released(&mut self, part: &Part) {
        let found = self.segments.get_mut(part.segment);
        let Some(found) = found.filter(|_| part.entry.extents > 0) else {
            return;
        };
        found.slack_bytes = found
            .slack_bytes
            .saturating_sub(part.entry.kept_bytes(true, false));
        // The size of a truncated or deleted part is no longer known.
        if found.slack_bytes == 0 || part.entry.bytes == 0 {
            self.reclaim.due.insert(part.segment);
            self.reclaim.note_change();
        }
    }

    /// Reports that [`Action::Free`] is done: the `freed` list is durable and the segment's file is gone.
    pub(crate) fn on_segment_freed(&mut self, segment: u64) {
        self.reclaim.leaving = None;
        self.forget_closed_in(segment);
        self.segments.remove(segment);
        self.demand.forget(segment);
        self.stats.segments_freed += 1;
        self.reclaim.retry_freeing();
    }

    /// Reports that the `freed` list could not be stored. The segment stays, and `reclaim` tries again.
    pub(crate) fn on_free_failed(&mut self) {
        self.reclaim.unneeded.extend(self.reclaim.leaving.take());
        self.reclaim.is_freeing_paused = true;
        self.reclaim.note_change();
    }

    /// Whether disk space may soon be freed: a segment is being freed or rewritten, or the sweep may still find work.
    pub(crate) fn may_give_back(&self) -> bool {
        let is_rewriting = self.rewrites_free_space();
        self.reclaim.leaving.is_some() || is_rewriting || !self.reclaim.is_fruitless
    }

    /// Examines the next entries of the cursor's segment, and returns how many.
    fn examine_entries(&mut self, wall_us: u64, now_us: u64) -> usize {
        let segment = self.reclaim.cursor.segment;
        let Some(found) = self.segments.get(segment) else {
            self.reclaim.cursor = Cursor::default();
            return 0;
        };
        let (newest_us, from) = (found.newest_time_us, self.reclaim.cursor.entry);
        let end = found.end;
        self.reclaim.cursor.is_needed |= found.hides_unknown && !self.segments.is_damage_accepted;
        self.reclaim.cursor.is_unsure |= found.hides_unknown || found.has_failed_rewrite;
        let until = found.logs.len().min(from + self.step_entries);
        let mut restated = 0;
        for at in from..until {
            let Some(entry) = self.entry(segment, at) else {
                break;
            };
            let (bytes, need) = self.examine_entry(segment, entry, newest_us, wall_us);
            self.segments.set_bytes(segment, at, bytes);
            self.reclaim.cursor.kept_bytes += self.kept_bytes(segment, entry);
            match need {
                Need::Needed => {
                    self.reclaim.cursor.is_needed = true;
                    self.reclaim.cursor.read_cost.add(entry, end);
                    self.reclaim.cursor.record_bytes += entry.kept_bytes(true, false);
                }
                Need::Trimming => {
                    self.reclaim.cursor.is_needed = true;
                    self.reclaim.cursor.is_trimming = true;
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
                    let state = self.logs.get_mut(log);
                    state.progress.owes_state = state.is_in_flux() && !state.restating;
                }
                Need::Reopen => self.reclaim.cursor.closed.push(entry.log),
                Need::Nothing => {}
            }
        }
        self.reclaim.cursor.entry = until;
        if self.entry(segment, until).is_none() {
            self.finish_segment(segment, wall_us);
        }
        until.saturating_sub(from)
    }

    pub(super) fn entry(&mut self, segment: u64, at: usize) -> Option<LogUse> {
        #[cfg(test)]
        crate::usage::VISITS.set(crate::usage::VISITS.get() + 1);
        let found = self.segments.get_mut(segment)?;
        found.logs.get(at).copied()
    }

    /// Returns the entry's remaining record bytes, and what its log needs from the segment.
    fn examine_entry(
        &mut self,
        segment: u64,
        entry: LogUse,
        newest_us: u64,
        wall_us: u64,
    ) -> (u64, Need) {
        let Some(log) = self.logs.by_id(entry.log) else {
            if let Some(closed) = self.closed_logs.get(&entry.log) {
                let is_spent = closed.restated_in > segment
                    || self.segments.is_only_segment(entry.log, segment);
                return (
                    0,
                    if is_spent {
                        Need::Nothing
                    } else {
                        Need::Reopen
                    },
                );
            }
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
            if entry.end <= state.queued_base {
                return (entry.bytes, Need::Trimming);
            }
            let is_compacted = state.name.kind != LogKind::Stream;
            if is_compacted || state.retention.bytes > 0 || state.retention.age_us > 0 {
                self.reclaim.cursor.limited_bytes += entry.kept_bytes(true, false);
            }
            self.clamp_time_in(log, segment, newest_us, wall_us);
            return (entry.bytes, Need::Needed);
        }
        let need = if entry.has_events() && state.restated_in <= segment {
            Need::Restate(log)
        } else {
            Need::Nothing
        };
        self.logs.get_mut(log).on_released(segment, entry.bytes);
        (0, need)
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

    fn finish_segment(&mut self, segment: u64, wall_us: u64) {
        let seen = std::mem::take(&mut self.reclaim.cursor);
        let was_unneeded = self.reclaim.unneeded.remove(&segment);
        if !seen.is_needed || seen.is_unsure || seen.is_trimming {
            self.reclaim.rewriting.forget(segment);
        }
        if seen.is_needed {
            self.keep_segment(segment, &seen, wall_us);
            // Readers do not wait for a segment that turns out not to be rewritten.
            if !seen.is_trimming && !self.reclaim.rewriting.has_candidate(segment) {
                self.demand.cancel(segment);
            }
        } else if self.is_being_rewritten(segment) {
            // The end of the rewrite makes the segment due.
        } else if !seen.closed.is_empty() && !self.frees_older_than(segment) {
            self.reopen_closed(&seen.closed);
            self.reclaim.examine_again(segment);
        } else if seen.missing > 0
            || !seen.closed.is_empty()
            || self.reclaim.leaving.is_some()
            || self.reclaim.is_freeing_paused
            || self.writes_out.reach(segment)
        {
            self.reclaim.unneeded.insert(segment);
            return self.reclaim.note_change();
        } else if self.check_before_freeing(segment) {
            self.free(segment);
        }
        self.reclaim.may_free |= was_unneeded;
    }

    /// Whether a segment before `segment` may be about to go.
    fn frees_older_than(&self, segment: u64) -> bool {
        let reclaim = &self.reclaim;
        let next = [
            reclaim.leaving,
            reclaim.unneeded.first().copied(),
            reclaim.due.first().copied(),
        ];
        next.into_iter().flatten().any(|older| older < segment)
    }

    /// Considers rewriting a needed segment, and decides when it is due again.
    fn keep_segment(&mut self, segment: u64, seen: &Cursor, wall_us: u64) {
        if seen.is_trimming {
            return;
        }
        // Halving limits a segment to a few examinations, even if its logs are trimmed one by one.
        let mut slack_bytes = seen.record_bytes / 2;
        if !seen.is_unsure {
            let regroups = self.gains_by_regrouping(segment, seen.read_cost);
            let kept = (seen.kept_bytes, seen.limited_bytes);
            let excess = self.consider_rewriting(segment, kept, regroups, wall_us);
            slack_bytes = slack_bytes.min(excess.unwrap_or(u64::MAX));
        }
        if let Some(found) = self.segments.get_mut(segment) {
            found.slack_bytes = slack_bytes;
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
        self.expect_reuse();
        self.outbox.push_back(Action::Free { segment, record });
    }
}
