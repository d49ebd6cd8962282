//! Detects lost parts of a core log: before a segment, or at the end, where only the end marker reveals them.
//!
//! Invariant: if the newest commit groups were lost, new groups skip their numbers. The end marker names the last
//! skipped number as reached until such a new group is durable, so every later start finds the loss again.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::chain::Segment;
use super::scan::{CoreScan, Damage, SURVIVORS_MAX, Scanner};
use crate::end_marker::EndMarker;
use crate::format::segment::SEGMENT_HEADER_BYTES;

/// Most boot epochs that one loss is assumed to span. Bounds the loop in `report_stretch` against a corrupt epoch.
const EPOCHS_MAX: u64 = 64;

/// Where the scan stood when it came to a segment: the end of the core log, and the number of the next group.
pub(super) struct Start {
    pub link: (u64, u64),
    pub group: u64,
}

impl CoreScan {
    /// The end marker to store for the broker run that follows this scan. If the log ends in a closing group, the
    /// marker names the group before it: a closing group holds no data, so losing it is no damage.
    pub(crate) fn next_marker(&self, next_segment: u64) -> EndMarker {
        let closing = u64::from(self.orderly_stop && !self.lost_end);
        EndMarker {
            durable_segment: self.end.0,
            ..EndMarker::at_start(next_segment, self.next_group.saturating_sub(1 + closing))
        }
    }
}

impl Scanner<'_> {
    /// Reports that commit groups are missing before `self.segments[at]`.
    pub(super) fn report_gap(&mut self, at: usize, reason: &'static str, epoch: u64) {
        self.out.keeps_tail = true;
        if self.note_place(at, 0) {
            return;
        }
        let segment = &self.segments[at];
        let until = segment.born.map_or(0, |(born, _)| born.saturating_sub(1));
        let file = segment.file.clone();
        let next_group = segment.first_group_with_freed().or_else(|| {
            let later = self.find_later_groups(at, SEGMENT_HEADER_BYTES, 0).ok()?;
            Some(self.group_after_loss(at, later.first()?))
        });
        self.report_stretch(
            file,
            SEGMENT_HEADER_BYTES,
            reason,
            until.max(epoch),
            next_group,
        );
    }

    /// Reports a loss if the core log ends before the point that the end marker or a rewritten segment proves was
    /// durable. `present` holds the sequences of the segments that have a file.
    pub(super) fn check_end(&mut self, present: &BTreeSet<u64>) {
        let is_reported = self.missing_at == Some(self.out.next_group);
        if is_reported {
            self.out.lost_end = true;
            self.out.next_group += 1;
        }
        let reason = if self.out.next_group <= self.vouched {
            "the log ends before a group that was durable"
        } else if !is_reported && self.lacks_newest_segment(present) {
            "the newest segments are missing"
        } else {
            return;
        };
        self.out.keeps_tail = true;
        self.out.lost_end = true;
        if !self.out.cuts.is_empty() {
            // Recovery cuts nothing off a damaged core log, so the torn tail stays on disk. Skip the torn tail's group
            // numbers too, so that the next start cannot take its groups for the lost ones.
            self.out.next_group = self.out.next_group.saturating_add(SURVIVORS_MAX as u64 + 1);
        }
        self.out.next_group = self.out.next_group.max(self.vouched).saturating_add(1);
        let (end, position) = self.out.end;
        let last = self.segments.iter().find(|segment| segment.seq == end);
        let file = match last {
            Some(last) => {
                // Marking the last segment as damaged keeps it from being freed: its end shows later starts which
                // groups are lost.
                self.out.uses.mark_damaged(end);
                last.file.clone()
            }
            None => format!("core-log/{}", self.out.core).into(),
        };
        let since = self.options.since;
        let until = since.marker.map_or(self.epoch, |_| since.epoch);
        self.report_stretch(file, position, reason, until, None);
    }

    /// Counts the groups that are lost in or next to a damaged segment as its own. Once it is freed, the `freed` list
    /// then leads across the loss.
    pub(super) fn bridge_damage(&mut self, starts: &[Start]) {
        let out = &mut self.out;
        for (at, (segment, start)) in self.segments.iter().zip(starts).enumerate() {
            let Some(used) = out
                .uses
                .get_mut(segment.seq)
                .filter(|used| used.hides_unknown)
            else {
                continue;
            };
            let follows_gap = out.places.contains(&(segment.seq, 0));
            let own = segment
                .link()
                .zip(segment.first_group())
                .filter(|_| !follows_gap);
            (used.link, used.first_group) = own.unwrap_or((start.link, start.group));
            let next = self
                .segments
                .get(at + 1)
                .filter(|next| next.seq <= out.end.0);
            let next_group = next.map_or(Some(out.next_group), Segment::first_group_with_freed);
            used.last_group = match next_group {
                Some(group) => group.saturating_sub(1),
                None => used.last_group.max(used.first_group),
            };
            used.first_group = used.first_group.min(used.last_group);
            out.uses.set_file_bytes(segment.seq, segment.len);
        }
    }

    fn lacks_newest_segment(&self, present: &BTreeSet<u64>) -> bool {
        let Some(marker) = self.options.since.marker else {
            return false;
        };
        let end = self.out.end.0;
        if end < marker.durable_segment {
            return true;
        }
        if self.out.orderly_stop && end >= marker.first_segment {
            // The last run shut down cleanly, and wrote nothing after its closing group.
            return false;
        }
        (marker.first_segment.max(end + 1)..marker.next_segment).any(|seq| !present.contains(&seq))
    }

    /// Reports a lost part of the core log, as a loss in each boot epoch from that of the last group found to `until`.
    fn report_stretch(
        &mut self,
        file: std::path::PathBuf,
        position: u64,
        reason: &str,
        until: u64,
        next_group: Option<u64>,
    ) {
        let detail: Arc<str> = format!("{reason} ({} at {position})", file.display()).into();
        let first = self.epoch.max(1);
        self.note_loss(first, &detail, next_group);
        for epoch in first.max(until.saturating_sub(EPOCHS_MAX))..until {
            self.note_loss(epoch + 1, &detail, next_group);
        }
        self.out.damages.push(Damage {
            core: self.out.core,
            file,
            position,
            logs: Vec::new(),
            reason: reason.to_owned(),
        });
    }
}
