//! Chooses the segments to rewrite without their obsolete data, and what to keep of them.
//!
//! A sweep collects the sealed segments of which little is needed, the *candidates*. When the sweep ends they are
//! rewritten one at a time, the emptiest first. A segment whose rewrite would free too little space is left alone until
//! less of it is needed.
//!
//! Invariants:
//! - INV-S8: a rewrite drops only records below their log's durable base, records of a log that a *place* event has
//!   emptied since, and events that a durable state extent in a later segment makes unnecessary;
//! - INV-S9: one segment is rewritten at a time, and a segment is never rewritten and freed at once;
//! - INV-S10: a rewrite that does not regroup frees at least as many bytes as it writes, unless the segment holds data
//!   of a deleted log.

use super::{Action, CommitMachine};
use crate::format::rewritten::{FRAME_BYTES, FRAME_HEADER_BYTES, PIECE_HEADER_BYTES};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::ALIGN;
use crate::rewrite::{LogNeed, RewriteFault, RewritePlan, RewriteTotals};
use crate::usage::LogUse;

/// A segment is rewritten when its needed data takes at most this fraction of its file. With a half, disk use stays
/// below twice the needed data, and each byte copied frees at least one.
const KEPT_SHARE: (u64, u64) = (1, 2);
/// Replaces `KEPT_SHARE` for a segment with data of a deleted log. That data could otherwise stay for ever, if the
/// segment's other logs are never trimmed. On a nearly full disk the higher `KEPT_SHARE_IN_NEED` applies instead, so
/// that even a small deletion frees space.
const KEPT_SHARE_AFTER_DELETION: (u64, u64) = (2, 3);
const KEPT_SHARE_IN_NEED: (u64, u64) = (7, 8);
/// Most candidates collected in one sweep. Beyond that, an emptier segment replaces the fullest candidate.
const NOTED_MAX: usize = 64;
/// The number of sweeps for which rewriting pauses after a failed rewrite, since the cause may take a while to clear.
const PAUSED_SWEEPS: u32 = 8;

/// A segment worth rewriting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Candidate {
    segment: u64,
    kept_bytes: u64,
    file_bytes: u64,
    /// The largest new file for which the rewrite is worthwhile.
    max_bytes: u64,
    regroups: bool,
}

impl Candidate {
    fn frees_space(&self) -> bool {
        file_bytes_for(self.kept_bytes) <= self.max_bytes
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
    /// Candidates from the last complete sweep, the emptiest last.
    waiting: Vec<Candidate>,
    /// Candidates from the current sweep.
    noted: Vec<Candidate>,
    /// Sweeps left before rewriting resumes after a failed rewrite.
    paused_sweeps: u32,
}

impl Rewriting {
    /// Whether a rewrite that frees disk space, rather than only regrouping, is running or queued.
    pub(super) fn frees_space(&self) -> bool {
        let mut all = self.in_progress.iter().chain(&self.waiting);
        all.any(Candidate::frees_space)
    }

    pub(super) fn on_sweep_done(&mut self) {
        self.waiting = std::mem::take(&mut self.noted);
        self.paused_sweeps = self.paused_sweeps.saturating_sub(1);
        if self.paused_sweeps > 0 {
            self.waiting.clear();
        }
        self.waiting
            .sort_by_key(|noted| std::cmp::Reverse(noted.share()));
    }

    fn note(&mut self, new: Candidate) {
        self.noted.retain(|it| it.segment != new.segment);
        if self.noted.len() == NOTED_MAX {
            let fullest = self.noted.iter().enumerate();
            let fullest = fullest.max_by_key(|(_, noted)| noted.share());
            match fullest.map(|(at, noted)| (at, noted.share())) {
                Some((at, share)) if share > new.share() => drop(self.noted.swap_remove(at)),
                _ => return,
            }
        }
        self.noted.push(new);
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
    /// an I/O error; all rewriting then pauses for `PAUSED_SWEEPS` sweeps.
    pub fn on_rewrite_failed(&mut self, segment: u64, fault: Option<RewriteFault>) {
        let Some(noted) = self.end_rewriting(segment) else {
            return;
        };
        match fault {
            Some(RewriteFault::Source(_)) => {
                self.segments.mark_damage(segment, false);
                if let Some(found) = self.segments.get_mut(segment) {
                    found.has_failed_rewrite = true;
                }
            }
            Some(RewriteFault::NotWorth) => {
                if let Some(found) = self.segments.get_mut(segment) {
                    found.tried_at = noted.kept_bytes;
                }
            }
            // Drop the waiting candidates: they only regroup, so each needs room for a whole segment and would fail
            // too.
            Some(RewriteFault::NoRoom) if !self.reclaim.rewriting.frees_space() => {
                self.reclaim.rewriting.waiting.clear();
            }
            // Go on to the next candidate, which may need less free space.
            Some(RewriteFault::NoRoom) => {}
            None => {
                self.reclaim.rewriting.waiting.clear();
                self.reclaim.rewriting.paused_sweeps = PAUSED_SWEEPS;
            }
        }
        self.rewrite_next();
    }

    #[cfg(test)]
    pub(crate) fn segments_for_tests(&mut self) -> &mut crate::usage::SegmentTable {
        &mut self.segments
    }

    fn end_rewriting(&mut self, segment: u64) -> Option<Candidate> {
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

    /// Records whether the disk is nearly full.
    #[cfg(feature = "runtime")]
    pub(crate) fn on_low_space(&mut self, is_low: bool) {
        if !std::mem::replace(&mut self.reclaim.is_low_on_space, is_low) && is_low {
            self.reclaim.note_change();
        }
    }

    /// Makes a segment that the sweep has examined a candidate, if rewriting it is worthwhile.
    pub(super) fn consider_rewriting(
        &mut self,
        segment: u64,
        kept_bytes: u64,
        regroups: bool,
        is_regrouping_due: bool,
    ) {
        if self.is_being_rewritten(segment) {
            return;
        }
        let Some(found) = self.segments.get_mut(segment) else {
            return;
        };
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
        };
        // Do not regroup while freeing a deleted log's space: a regrouped file is larger, and may not fit the disk.
        noted.regroups &= !(found.has_deleted_log && noted.frees_space());
        let is_new = found.tried_at == 0 || kept_bytes / 3 < found.tried_at / 4;
        if is_new && (noted.frees_space() || noted.regroups && is_regrouping_due) {
            self.reclaim.rewriting.note(noted);
        }
    }

    /// Starts rewriting the next candidate, unless a rewrite is running.
    pub(super) fn rewrite_next(&mut self) {
        let is_ending = self.failure.is_some() || self.close_requested;
        while self.reclaim.rewriting.in_progress.is_none() && !is_ending {
            let Some(noted) = self.reclaim.rewriting.waiting.pop() else {
                return;
            };
            // The sweep may have begun to free the segment since it became a candidate.
            let is_leaving = self.reclaim.leaving == Some(noted.segment);
            if let Some(plan) = self.plan_rewriting(noted).filter(|_| !is_leaving) {
                self.reclaim.rewriting.in_progress = Some(noted);
                let plan = Box::new(plan);
                self.outbox.push_back(Action::Rewrite { plan });
            }
        }
    }

    /// Decides what to keep of each log in the segment. `None` if the segment cannot be rewritten safely now.
    fn plan_rewriting(&mut self, noted: Candidate) -> Option<RewritePlan> {
        let segment = noted.segment;
        let found = self.segments.get(segment)?;
        // Two sweeps may have chosen the segment, and the first rewrite may be done already.
        let is_as_noted = found.file_bytes == noted.file_bytes
            && !(noted.regroups && self.segments.is_regrouped(segment));
        let is_written = segment >= self.durable_segment || self.writes_out.reach(segment);
        if found.hides_unknown || found.has_failed_rewrite || is_written || !is_as_noted {
            return None;
        }
        let mut logs = Vec::with_capacity(found.logs.len());
        for entry in &found.logs {
            let (base, drops_events) =
                match self.logs.by_id(entry.log).map(|log| self.logs.get(log)) {
                    Some(state) if state.damage.is_some() => return None,
                    Some(state) => (state.base, state.restated_in > segment),
                    None => (self.moved.released_below(entry.log)?, true),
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
    fn the_emptiest_come_first_and_the_fullest_are_left_out() {
        let mut rewriting = Rewriting::default();
        for segment in 1..=NOTED_MAX as u64 + 10 {
            rewriting.note(Candidate {
                segment,
                kept_bytes: 1000 - segment,
                file_bytes: 1 << 20,
                max_bytes: 1 << 19,
                regroups: false,
            });
        }
        rewriting.note(Candidate {
            segment: 500,
            kept_bytes: 999,
            file_bytes: 1 << 20,
            max_bytes: 1 << 19,
            regroups: false,
        });
        assert!(!rewriting.frees_space());
        rewriting.on_sweep_done();
        let order: Vec<u64> = std::iter::from_fn(|| rewriting.waiting.pop())
            .map(|noted| noted.segment)
            .collect();
        let emptiest: Vec<u64> = (11..=NOTED_MAX as u64 + 10).rev().collect();
        assert_eq!(order, emptiest);
    }
}
