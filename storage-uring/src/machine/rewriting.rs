//! Chooses the segments to rewrite without their obsolete data, and what to keep of them.
//!
//! A sealed segment of which an examination (`reclaim`) finds little needed is a *candidate*. Candidates are rewritten
//! one at a time, the emptiest first. A segment whose rewrite would free too little space is left alone until less of
//! it is needed.
//!
//! A candidate is *expiring* if retention or compaction will trim most of what it keeps, and so free it without a copy. Those are
//! rewritten only while the files are in excess of their bound, the newest first, since it would stay longest.
//!
//! Invariants:
//! - INV-S8: a rewrite drops only records below their log's durable base, records of a log that a *place* event has
//!   emptied since, and events that a durable state extent in a later segment makes unnecessary;
//! - INV-S9: one segment is rewritten at a time, and a segment is never rewritten and freed at once;
//! - INV-S10: a rewrite that does not regroup frees at least as many bytes as it writes, unless the segment holds data
//!   of a deleted log.

use std::collections::{BTreeMap, BTreeSet};

use super::{Action, CommitMachine};
use crate::disk_share::{FOREGROUND_WEIGHT, upkeep_weight};
use crate::format::ALIGN;
use crate::format::rewritten::{FRAME_BYTES, FRAME_HEADER_BYTES, PIECE_HEADER_BYTES};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::rewrite::{LogNeed, RewriteFault, RewriteJob, RewritePlan, RewriteTotals};
use crate::usage::LogUse;

/// A segment is rewritten when its needed data takes at most this fraction of its file. With a half, disk use stays
/// below twice the needed data, and each byte copied frees at least one.
const KEPT_SHARE: (u64, u64) = (1, 2);
/// Replaces `KEPT_SHARE` for a segment with data of a deleted log. That data could otherwise stay forever, if the
/// segment's other logs are never trimmed. On a nearly full disk the higher `KEPT_SHARE_IN_NEED` applies instead, so
/// that even a small deletion frees space.
const KEPT_SHARE_AFTER_DELETION: (u64, u64) = (2, 3);
const KEPT_SHARE_IN_NEED: (u64, u64) = (7, 8);
/// Expiring candidates are left alone while the files take at most this many eighths of the size of their records.
const FILE_EIGHTHS: u64 = 13;
/// A candidate counts as not expiring if it keeps less than one part in this many, and has not shrunk for that part of
/// its age: a few slow logs hold it.
const STRAGGLER_PARTS: u64 = 8;
/// How long an expiring candidate waits while the excess is small. Logs with the same limits leave a segment at about the same time.
const SETTLE_US: u64 = 1_000_000;
/// The number of periodic `reclaim` calls for which rewriting pauses after a failure, whose cause may take a while to
/// clear.
const PAUSED_TICKS: u32 = 8;
/// How long a segment that could not be read is not rewritten. A read error may pass without any repair.
const UNREADABLE_PAUSE_US: u64 = 600_000_000;

/// A segment worth rewriting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    segment: u64,
    kept_bytes: u64,
    file_bytes: u64,
    /// The largest new file for which the rewrite is worthwhile.
    max_bytes: u64,
    regroups: bool,
    is_expiring: bool,
    /// The segment is to be regrouped now, whether or not it is expiring.
    is_regrouping_due: bool,
    /// The monotonic time at which `kept_bytes` last fell.
    since_us: u64,
}

impl Candidate {
    fn frees_space(&self) -> bool {
        file_bytes_for(self.kept_bytes) <= self.max_bytes
    }

    /// The disk space that the rewrite is expected to free.
    fn owed_bytes(&self) -> u64 {
        match self.frees_space() {
            true => self.file_bytes - file_bytes_for(self.kept_bytes),
            false => 0,
        }
    }

    /// `kept_bytes / file_bytes`, scaled by 2^32.
    fn share(&self) -> u64 {
        let scaled = u128::from(self.kept_bytes) << 32;
        u64::try_from(scaled / u128::from(self.file_bytes.max(1))).unwrap_or(u64::MAX)
    }
}

/// The segment rewrite in progress, and the candidates for the next rewrites.
#[derive(Debug, Default)]
pub(super) struct Rewriting {
    in_progress: Option<Candidate>,
    /// The candidates by segment.
    waiting: BTreeMap<u64, Candidate>,
    /// The share and segment of the candidates that are rewritten without an excess, the emptiest first.
    order: BTreeSet<(u64, u64)>,
    expiring: BTreeSet<u64>,
    /// The disk space that rewriting `waiting` would free, indexed by `Candidate::is_expiring`.
    waiting_bytes: [u64; 2],
    paused_ticks: u32,
    /// When the rewrites that met damage are tried again, unless a repair comes first.
    retries_at_us: Option<u64>,
    /// A log was repaired after the rewrite in progress was planned, so damage that fails it may be over already.
    has_missed_repair: bool,
    /// The monotonic time of the last `reclaim` call.
    now_us: u64,
}

impl Rewriting {
    /// The disk space that the running and the queued rewrites are to free.
    fn owed_bytes(&self, excess_bytes: u64) -> u64 {
        let mut bytes = self.waiting_bytes;
        if let Some(running) = &self.in_progress {
            bytes[usize::from(running.is_expiring)] += running.owed_bytes();
        }
        bytes[0] + bytes[1].min(excess_bytes)
    }

    pub(super) fn is_running(&self) -> bool {
        self.in_progress.is_some()
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_ticks > 0
    }

    /// Whether the segment is being rewritten, or waits for that.
    pub(super) fn has_candidate(&self, segment: u64) -> bool {
        let is_running = self
            .in_progress
            .is_some_and(|running| running.segment == segment);
        is_running || self.waiting.contains_key(&segment)
    }

    pub(super) fn on_time(&mut self, now_us: u64, is_tick: bool) {
        self.now_us = now_us;
        self.paused_ticks = self.paused_ticks.saturating_sub(is_tick.into());
    }

    /// Adds or updates a candidate, whose newest record is `age_us` old.
    fn note(&mut self, mut new: Candidate, age_us: u64) {
        let old = self.remove(new.segment);
        if let Some(old) = old.filter(|old| old.kept_bytes <= new.kept_bytes) {
            new.since_us = old.since_us;
        }
        let is_stuck = self.now_us >= new.since_us + SETTLE_US.max(age_us / STRAGGLER_PARTS);
        new.is_expiring &= !(is_stuck && new.kept_bytes < new.file_bytes / STRAGGLER_PARTS);
        self.waiting.insert(new.segment, new);
        if new.is_expiring && new.frees_space() {
            self.expiring.insert(new.segment);
        }
        if !new.is_expiring || new.is_regrouping_due {
            self.order.insert((new.share(), new.segment));
        }
        self.waiting_bytes[usize::from(new.is_expiring)] += new.owed_bytes();
    }

    pub(super) fn forget(&mut self, segment: u64) {
        self.remove(segment);
    }

    fn remove(&mut self, segment: u64) -> Option<Candidate> {
        let gone = self.waiting.remove(&segment)?;
        self.order.remove(&(gone.share(), segment));
        self.expiring.remove(&segment);
        self.waiting_bytes[usize::from(gone.is_expiring)] -= gone.owed_bytes();
        Some(gone)
    }

    /// Takes the next candidate that may start now: one that is owed before one that only regroups.
    fn pop(&mut self, has_excess: bool, is_urgent: bool) -> Option<Candidate> {
        let is_settled = |it: &&Candidate| {
            is_urgent || !it.is_expiring || it.since_us + SETTLE_US <= self.now_us
        };
        let emptiest = self
            .order
            .iter()
            .map(|it| &self.waiting[&it.1])
            .find(is_settled);
        let newest = self.expiring.iter().rev().take_while(|_| has_excess);
        let next = (emptiest.filter(|it| it.frees_space() && !it.is_expiring))
            .or_else(|| newest.map(|it| &self.waiting[it]).find(is_settled))
            .or(emptiest)?;
        self.remove(next.segment)
    }
}

/// Upper bound on the size of a rewritten file with `bytes` of pieces, including its header, partly filled frames and
/// padding.
fn file_bytes_for(bytes: u64) -> u64 {
    let per_frame = (FRAME_BYTES / 2) as u64;
    // A frame ends when the next piece does not fit, so frames are on average at least half full.
    let frames = bytes / per_frame + 1;
    SEGMENT_HEADER_BYTES + bytes + frames * (FRAME_HEADER_BYTES + ALIGN) as u64
}

impl CommitMachine {
    /// Reports that the segment's rewrite is durable and that no read uses the old file any more.
    pub fn on_segment_rewritten(&mut self, segment: u64, totals: &RewriteTotals) {
        let Some(noted) = self.end_rewriting(segment) else {
            return;
        };
        let logs = &mut self.logs;
        self.segments.on_rewritten(segment, totals, |id, bytes| {
            if let Some(log) = logs.by_id(id) {
                logs.get_mut(log).on_released(segment, bytes);
            }
        });
        if noted.regroups {
            self.segments.mark_regrouped(segment);
        }
        self.reclaim.examine_again(segment);
        self.stats.segments_rewritten += 1;
        self.stats.rewrite_copied_bytes += totals.file_bytes;
        self.stats.rewrite_returned_bytes += noted.file_bytes.saturating_sub(totals.file_bytes);
        self.reclaim.note_change();
        self.rewrite_next();
    }

    /// Reports that a rewrite failed and left the segment unchanged. `fault` is `None` for a transient cause, such as
    /// an I/O error; all rewriting then pauses for `PAUSED_TICKS` calls of `reclaim`.
    pub fn on_rewrite_failed(&mut self, segment: u64, fault: Option<RewriteFault>) {
        let Some(noted) = self.end_rewriting(segment) else {
            return;
        };
        // The segment may have become unneeded meanwhile. A lack of room is left to the sweep, which retries slowly.
        if fault != Some(RewriteFault::NoRoom) {
            self.reclaim.examine_again(segment);
        }
        match fault {
            Some(RewriteFault::Source(_)) => {
                self.segments.mark_damage(segment, false);
                let rewriting = &mut self.reclaim.rewriting;
                let retry_at_us = rewriting.now_us + UNREADABLE_PAUSE_US;
                rewriting.retries_at_us.get_or_insert(retry_at_us);
                if let Some(found) = self.segments.get_mut(segment) {
                    found.has_failed_rewrite = !self.reclaim.rewriting.has_missed_repair;
                }
            }
            Some(RewriteFault::NotWorth) => {
                if let Some(found) = self.segments.get_mut(segment) {
                    found.tried_at = noted.kept_bytes;
                }
            }
            // Drop the waiting candidates: they only regroup, so each needs room for a whole segment and would fail
            // too.
            Some(RewriteFault::NoRoom) if !self.rewrites_free_space() => {
                while let Some((_, segment)) = self.reclaim.rewriting.order.pop_first() {
                    self.reclaim.rewriting.forget(segment);
                }
            }
            // Go on to the next candidate, which may need less free space.
            Some(RewriteFault::NoRoom) => {}
            None => self.reclaim.rewriting.paused_ticks = PAUSED_TICKS,
        }
        self.rewrite_next();
    }

    /// Adds the patches of the plan's logs, with which the rewrite gets past repaired records.
    pub(crate) fn rewrite_job(&self, plan: Box<RewritePlan>) -> RewriteJob {
        let logs = plan
            .logs
            .iter()
            .filter_map(|need| self.logs.by_id(need.log));
        let patches = logs
            .map(|log| self.logs.get(log))
            .map(|state| (state.id, state.index.patches()))
            .filter(|(_, patches)| !patches.is_empty())
            .collect();
        RewriteJob { plan, patches }
    }

    /// The last unreadable record of a log was patched or dropped, so the rewrites that met damage are tried again.
    pub(super) fn retry_failed_rewrites(&mut self) {
        self.segments.forget_failed_rewrites();
        self.reclaim.rewriting.has_missed_repair = true;
    }

    pub(super) fn retry_due_rewrites(&mut self, now_us: u64) {
        let retries_at_us = &mut self.reclaim.rewriting.retries_at_us;
        if retries_at_us.take_if(|at_us| now_us >= *at_us).is_some() {
            self.segments.forget_failed_rewrites();
        }
    }

    #[cfg(test)]
    pub(crate) fn segments_for_tests(&mut self) -> &mut crate::usage::SegmentTable {
        &mut self.segments
    }

    fn end_rewriting(&mut self, segment: u64) -> Option<Candidate> {
        self.demand.forget(segment);
        let in_progress = &mut self.reclaim.rewriting.in_progress;
        in_progress.take_if(|noted| noted.segment == segment)
    }

    pub(super) fn is_being_rewritten(&self, segment: u64) -> bool {
        let in_progress = &self.reclaim.rewriting.in_progress;
        in_progress.is_some_and(|noted| noted.segment == segment)
    }

    /// Estimated bytes that one log's data in `segment` would take after a rewrite.
    pub(super) fn kept_bytes(&self, segment: u64, entry: LogUse) -> u64 {
        let Some(log) = self.logs.by_id(entry.log) else {
            if let Some(closed) = self.closed_logs.get(&entry.log) {
                return entry.kept_bytes(false, closed.restated_in <= segment);
            }
            let released = self.moved.released_below(entry.log);
            return entry.kept_bytes(Some(entry.end) > released, false);
        };
        let state = self.logs.get(log);
        let keeps_events = state.restated_in <= segment && entry.has_events();
        let kept = entry.kept_bytes(entry.end > state.base, keeps_events);
        match kept {
            0 => 0,
            kept => kept + (state.encoded_name.len() + PIECE_HEADER_BYTES) as u64,
        }
    }

    /// Records whether the disk is nearly full, and this core's part of its free space.
    pub(crate) fn on_space(&mut self, is_low: bool, free_bytes: u64) {
        self.reclaim.free_bytes = Some(free_bytes);
        if !std::mem::replace(&mut self.reclaim.is_low_on_space, is_low) && is_low {
            self.reclaim.note_change();
        }
    }

    /// The space that obsolete data may take before it endangers the disk.
    pub(super) fn room_bytes(&self) -> u64 {
        self.reclaim.free_bytes.unwrap_or(u64::MAX) / 2
    }

    pub(super) fn is_short_of_space(&self) -> bool {
        self.reclaim.is_low_on_space || self.space.is_exhausted
    }

    /// By how much the files exceed their bound. The bound falls to the size of the records as the disk fills.
    pub(super) fn excess_bytes(&self) -> u64 {
        let held = self.held_bytes();
        let bound = match self.is_short_of_space() {
            true => held,
            false => (held / 8 * FILE_EIGHTHS).min(held.saturating_add(self.room_bytes())),
        };
        let unwritten = self.config.segment_bytes.saturating_sub(self.durable_end);
        self.segment_bytes().saturating_sub(bound + unwritten)
    }

    pub(super) fn owed_by_rewrites(&self) -> u64 {
        self.reclaim.rewriting.owed_bytes(self.excess_bytes())
    }

    /// Whether a rewrite that frees disk space, rather than only regrouping, is running or about to.
    pub(super) fn rewrites_free_space(&self) -> bool {
        self.reclaim.rewriting.paused_ticks == 0 && self.owed_by_rewrites() > 0
    }

    /// Makes an examined segment a candidate, if rewriting it is worthwhile. If it keeps too much for a rewrite to free
    /// space, returns by how many bytes. `limited_bytes` of `kept_bytes` belong to logs that get trimmed.
    pub(super) fn consider_rewriting(
        &mut self,
        segment: u64,
        (kept_bytes, limited_bytes): (u64, u64),
        regroups: bool,
        wall_us: u64,
    ) -> Option<u64> {
        if self.is_being_rewritten(segment) {
            return None;
        }
        let found = self.segments.get(segment)?;
        let (kept, of) = match (found.has_deleted_log, self.reclaim.is_low_on_space) {
            (false, _) => KEPT_SHARE,
            (true, false) => KEPT_SHARE_AFTER_DELETION,
            (true, true) => KEPT_SHARE_IN_NEED,
        };
        let mut noted = Candidate {
            segment,
            kept_bytes,
            file_bytes: found.file_bytes,
            max_bytes: found.file_bytes / of * kept,
            regroups,
            is_expiring: limited_bytes > kept_bytes / 2 && !found.has_deleted_log,
            is_regrouping_due: self.is_regrouping_due(segment, found.newest_time_us, wall_us),
            since_us: self.reclaim.rewriting.now_us,
        };
        // Do not regroup while freeing a deleted log's space: a regrouped file is larger, and may not fit the disk.
        noted.regroups &= !(found.has_deleted_log && noted.frees_space());
        noted.is_regrouping_due &= noted.regroups;
        let is_new = found.tried_at == 0 || kept_bytes / 3 < found.tried_at / 4;
        if is_new && (noted.frees_space() || noted.is_regrouping_due) {
            let age_us = wall_us.saturating_sub(found.newest_time_us);
            self.reclaim.rewriting.note(noted, age_us);
        } else {
            self.reclaim.rewriting.forget(segment);
        }
        (!noted.frees_space()).then(|| file_bytes_for(kept_bytes) - noted.max_bytes)
    }

    /// Starts rewriting the next candidate, unless a rewrite is running.
    pub(super) fn rewrite_next(&mut self) {
        let may_start = !self.is_ending() && self.reclaim.rewriting.paused_ticks == 0;
        while !self.reclaim.rewriting.is_running() && may_start {
            let excess_bytes = self.excess_bytes();
            // Commits would run ahead while candidates settle, and then be slowed all the more.
            let is_urgent = self.is_short_of_space()
                || upkeep_weight(excess_bytes, self.config.segment_bytes) >= FOREGROUND_WEIGHT;
            let rewriting = &mut self.reclaim.rewriting;
            // Readers go first, unless space has to be freed at once.
            let next = (self.demand.segments())
                .filter(|_| !is_urgent)
                .find_map(|segment| rewriting.remove(segment));
            let Some(noted) = next.or_else(|| rewriting.pop(excess_bytes > 0, is_urgent)) else {
                return;
            };
            // A due segment may no longer be needed at all. If it is, its examination makes it a candidate again.
            if self.reclaim.due.contains(&noted.segment) {
                continue;
            }
            if let Some(plan) = self.plan_rewriting(noted) {
                self.reclaim.rewriting.in_progress = Some(noted);
                self.reclaim.rewriting.has_missed_repair = false;
                let plan = Box::new(plan);
                self.expect_reuse();
                self.outbox.push_back(Action::Rewrite { plan });
            }
        }
    }

    /// Decides what to keep of each log in the segment. `None` if the segment cannot be rewritten safely now.
    fn plan_rewriting(&mut self, noted: Candidate) -> Option<RewritePlan> {
        let segment = noted.segment;
        let found = self.segments.get(segment)?;
        let is_leaving = self.reclaim.leaving == Some(segment);
        let is_written = segment >= self.durable_segment || self.writes_out.reach(segment);
        if found.hides_unknown || found.has_failed_rewrite || is_written || is_leaving {
            return None;
        }
        let mut logs = Vec::with_capacity(found.logs.len());
        for entry in &found.logs {
            let (base, drops_events) =
                match self.logs.by_id(entry.log).map(|log| self.logs.get(log)) {
                    Some(state) if state.damage.is_some() => return None,
                    Some(state) => (state.base, state.restated_in > segment),
                    None => match self.closed_logs.get(&entry.log) {
                        Some(closed) => (u64::MAX, closed.restated_in > segment),
                        None => (self.moved.released_below(entry.log)?, true),
                    },
                };
            let records_above = match entry.end > base {
                true => base,
                false => u64::MAX,
            };
            logs.push(LogNeed {
                log: entry.log,
                records_above,
                drops_events,
            });
        }
        Some(RewritePlan {
            segment,
            whole: found.whole(self.durable_group),
            logs,
            file_bytes: found.file_bytes,
            expected_bytes: file_bytes_for(noted.kept_bytes),
            max_bytes: match noted.regroups {
                // Regrouping may drop nothing, and adds a piece header to each extent, so allow the file to grow.
                true => file_bytes_for(found.file_bytes + found.file_bytes / 4),
                false => noted.max_bytes,
            },
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_emptiest_candidate_comes_first_and_then_the_newest_expiring_one() {
        let mut rewriting = Rewriting::default();
        for (segment, kept_bytes, is_expiring, since_us) in [
            (1, 900, false, 0),
            (2, 500, false, 0),
            (3, 100, true, 0),
            (4, 700, false, 0),
            (5, 200, true, 0),
            (6, 200, true, 5),
            (1, 600, false, 5),
        ] {
            let candidate = Candidate {
                segment,
                kept_bytes,
                file_bytes: 1 << 20,
                max_bytes: 1 << 19,
                regroups: false,
                is_expiring,
                is_regrouping_due: false,
                since_us,
            };
            rewriting.note(candidate, 0);
        }
        rewriting.on_time(SETTLE_US, false);
        let mut take = |has_excess, is_urgent| {
            let next = || Some(rewriting.pop(has_excess, is_urgent)?.segment);
            Vec::from_iter(std::iter::from_fn(next))
        };
        assert_eq!(take(false, false), [2, 1, 4]);
        assert_eq!(take(true, false), [5, 3]);
        assert_eq!(take(true, true), [6]);
        assert_eq!(rewriting.owed_bytes(u64::MAX), 0);
    }
}
