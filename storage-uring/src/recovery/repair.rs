//! Handles an invalid commit group: records torn tails to cut, salvages the intact extents of a damaged group, and
//! reports what is lost.
//!
//! Changes no file; the `settle` module carries the cuts out.

use std::sync::Arc;

use super::events::UnknownLoss;
use super::scan::{Cut, Damage, Scanner, note_log, note_name, note_use};
use super::verdict::LaterGroup;
use crate::error::StorageError;
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, Place, record};
use crate::machine::control::{Change, Restated};
use crate::offsets::Offsets;
use crate::usage::GroupUse;

impl Scanner<'_> {
    pub(super) fn cut(
        &mut self,
        at: usize,
        position: u64,
        header: Option<&GroupHeader>,
        reason: &'static str,
    ) {
        let mut logs = Vec::new();
        if let Some(header) = header {
            let group = self.segments[at].window.group(position, header).to_vec();
            for (_, extent, _) in readable_extents(&group, header.extents) {
                note_log(
                    &self.out.chapters,
                    extent.log,
                    extent.name(&group),
                    &mut logs,
                );
            }
        }
        let end = self.used_end(at, position);
        if self.out.end.0 == self.segments[at].seq || position > SEGMENT_HEADER_BYTES {
            self.out.end = (self.segments[at].seq, position);
        } else {
            self.end_before(at);
        }
        self.out.cuts.push(Cut {
            core: self.out.core,
            file: self.segments[at].file.clone(),
            segment: self.segments[at].seq,
            position,
            dropped_bytes: end - position,
            logs,
            reason,
        });
    }

    /// Ends the core log at its last valid commit group, because `segments[at]` has none. Drops the segments after that
    /// group, and cuts any torn tail off the segment that holds it.
    pub(super) fn end_before(&mut self, at: usize) {
        let (end_seq, end) = self.out.end;
        let gone = self.segments[..=at].iter().filter(|it| it.seq > end_seq);
        self.out.mark_dead(gone);
        let Some(last) = self
            .segments
            .iter()
            .position(|segment| segment.seq == end_seq)
        else {
            return;
        };
        if self.segments[last].rewritten.is_some() {
            // A rewritten segment has no torn tail to cut, and `end` is a position in its original file, not the new
            // one.
            return;
        }
        let used_end = self.used_end(last, end);
        if used_end <= end {
            self.trim(last, end);
        } else {
            if self.segments[last].limit == Some(end) {
                self.out.linked_cut = Some(end_seq);
            }
            self.out.cuts.push(Cut {
                core: self.out.core,
                file: self.segments[last].file.clone(),
                segment: end_seq,
                position: end,
                dropped_bytes: used_end - end,
                logs: Vec::new(),
                reason: "a group was not completely written, nor acknowledged",
            });
        }
    }

    /// One past the last non-zero byte written to a segment.
    pub(super) fn used_end(&mut self, at: usize, position: u64) -> u64 {
        let segment = &mut self.segments[at];
        let mut end = position;
        let mut from = position;
        while from < segment.len {
            let bytes = segment.window.written(from, 1 << 20);
            if bytes.is_empty() {
                break;
            }
            if let Some(last) = bytes.iter().rposition(|byte| *byte != 0) {
                end = from + last as u64 + 1;
            }
            from += bytes.len() as u64;
        }
        end
    }

    /// Reports damage and salvages what it can. Returns the position at which the scan continues.
    pub(super) fn damaged(
        &mut self,
        at: usize,
        position: u64,
        header: Option<&GroupHeader>,
        reason: &'static str,
    ) -> Result<u64, StorageError> {
        if let Some(header) = header {
            self.salvage(at, position, header, reason);
            return Ok(position + header.total_len);
        }
        let bad_group = self.missing_group(at).unwrap_or(0);
        let next = self
            .find_later_groups(at, position, bad_group)?
            .first()
            .copied();
        let here = next.filter(|later| later.segment_at == at);
        let born = self.segments[at].born.map(|(epoch, _)| epoch);
        let epoch = born.unwrap_or(here.map_or(self.epoch, |later| later.header.boot_epoch));
        let next_group = next.map(|later| self.group_after_loss(at, &later));
        self.report_damage(at, position, reason, epoch, next_group);
        match here {
            Some(later) => {
                self.expected = Some(later.header.group);
                Ok(later.position)
            }
            None => {
                // The rest of this segment is lost. The scan resumes at the next group found, whatever its number.
                let segment = &self.segments[at];
                let end = segment
                    .limit
                    .unwrap_or(segment.len)
                    .max(position + ALIGN as u64);
                self.out.end = (segment.seq, end);
                self.expected = next.map(|later| later.header.group);
                self.resumes_at = next.map_or(0, |later| later.segment_at);
                let following = self.segments.get(at + 1);
                if following.is_some_and(|segment| segment.first_group() == Some(bad_group)) {
                    // The run after damage to the last group may have used its number again.
                    self.expected = Some(bad_group);
                    self.resumes_at = at + 1;
                }
                if next.is_none() {
                    self.out.next_group = bad_group.max(self.out.next_group) + 1;
                }
                Ok(end)
            }
        }
    }

    /// The first group that a loss in `segments[at]` has not taken: `later`, or a freed one just before it.
    pub(super) fn group_after_loss(&self, at: usize, later: &LaterGroup) -> u64 {
        let segment = &self.segments[later.segment_at];
        let begins_segment =
            later.segment_at > at && segment.first_group() == Some(later.header.group);
        segment
            .first_group_with_freed()
            .filter(|_| begins_segment)
            .unwrap_or(later.header.group)
    }

    /// Recovers the intact extents of a group with a bad body checksum, and refuses the logs of its damaged extents.
    pub(super) fn salvage(
        &mut self,
        at: usize,
        position: u64,
        header: &GroupHeader,
        reason: &'static str,
    ) {
        let segment = &mut self.segments[at];
        let seq = segment.seq;
        let group = segment.window.group(position, header).to_vec();
        let core = self.out.core;
        let used = GroupUse::of(position, header, segment.len);
        self.out.uses.on_group(seq, &used);
        let detail: Arc<str> =
            format!("{reason} ({} at {position})", segment.file.display()).into();
        let mut logs = Vec::new();
        let (mut seen, mut hides_unknown) = (0, false);
        for (extent_at, extent, good) in readable_extents(&group, header.extents) {
            seen += 1;
            note_name(&mut self.out.chapters, &extent, &group[extent_at..]);
            let place = Place::new(core, seq, (position + extent_at as u64) as u32);
            let bytes = &group[extent_at..];
            let is_taken = good && {
                note_use(&mut self.out, &extent, seq);
                let chapters = &mut self.out.chapters;
                chapters.on_extent(header.boot_epoch, &extent, place, bytes)
            };
            if !is_taken {
                match !good && extent.kind == ExtentKind::Records {
                    // The extent's header is intact and gives the damaged offsets. Note them, so that the segment can
                    // be freed once they are trimmed.
                    true => note_use(&mut self.out, &extent, seq),
                    false => hides_unknown = true,
                }
                self.out.chapters.on_damaged(
                    &extent,
                    Some((place, bytes)),
                    header.boot_epoch,
                    &detail,
                );
                note_log(&self.out.chapters, extent.log, None, &mut logs);
            }
        }
        self.note_group(seq, position, header);
        if seen < header.extents {
            self.report_damage(
                at,
                position,
                reason,
                header.boot_epoch,
                Some(header.group + 1),
            );
        } else if !logs.is_empty() {
            self.report_known_damage(at, position, logs, reason, hides_unknown);
        } else {
            // The damage is only in padding or unused header bytes: every record matches its own checksum.
            tracing::warn!(file = %self.segments[at].file.display(), position, "a commit group is damaged outside its records");
        }
    }

    /// `next_group` is the number of the first group after the damage, if one is known.
    pub(super) fn report_damage(
        &mut self,
        at: usize,
        position: u64,
        reason: &'static str,
        epoch: u64,
        next_group: Option<u64>,
    ) {
        if self.note_place(at, position) {
            return;
        }
        let file = self.segments[at].file.display();
        self.note_loss(
            epoch,
            &format!("{reason} ({file} at {position})").into(),
            next_group,
        );
        self.rescue_generations(at, position, epoch);
        self.report_known_damage(at, position, Vec::new(), reason, true);
    }

    /// Records the position of damage, and keeps its segment from being freed, so that later starts find the damage
    /// too. Returns true if an operator has listed this damage as accepted, so that it causes no log to be refused.
    pub(super) fn note_place(&mut self, at: usize, position: u64) -> bool {
        self.note_damaged_place(at, position, true)
    }

    fn note_damaged_place(&mut self, at: usize, position: u64, hides_unknown: bool) -> bool {
        let place = (self.segments[at].seq, position);
        self.out.uses.mark_damage(place.0, hides_unknown);
        self.out.places.insert(place);
        self.options
            .since
            .accepted
            .is_some_and(|accepted| accepted.contains(&place))
    }

    pub(super) fn note_loss(&mut self, epoch: u64, detail: &Arc<str>, next_group: Option<u64>) {
        let restated = self.options.since.restated;
        let loss = UnknownLoss {
            core: self.out.core,
            epoch,
            is_restated: next_group
                .zip(restated)
                .is_some_and(|(next, last)| next <= last + 1),
            detail: Arc::clone(detail),
        };
        self.out.chapters.on_unknown_loss(&loss);
        self.out.losses.push(loss);
    }

    pub(super) fn report_known_damage(
        &mut self,
        at: usize,
        position: u64,
        logs: Vec<String>,
        reason: &'static str,
        hides_unknown: bool,
    ) {
        if self.note_damaged_place(at, position, hides_unknown) {
            return;
        }
        self.out.damages.push(Damage {
            core: self.out.core,
            file: self.segments[at].file.clone(),
            position,
            logs,
            reason: reason.to_owned(),
        });
    }
}

/// A group's extents up to the first unreadable header, each with its position and whether its body is intact.
fn readable_extents(group: &[u8], count: u32) -> Vec<(usize, ExtentHeader, bool)> {
    let mut found = Vec::new();
    let mut at = GROUP_HEADER_BYTES;
    for _ in 0..count {
        let Some(bytes) = group.get(at..) else { break };
        let Ok(extent) = ExtentHeader::decode(bytes) else {
            break;
        };
        found.push((at, extent, records_are_good(bytes, &extent)));
        at += extent.total_len();
    }
    found
}

pub(crate) fn records_are_good(bytes: &[u8], extent: &ExtentHeader) -> bool {
    let Some(body) = bytes.get(..extent.total_len()) else {
        return false;
    };
    if extent.kind == ExtentKind::State {
        return Restated::decode(extent, body).is_some();
    }
    if extent.kind.is_change() {
        return Change::decode(extent, body).is_some();
    }
    let mut at = extent.records_at();
    for offset in extent.first_offset..extent.end_offset() {
        match record::decode(body, at, extent.log, offset) {
            Ok(span) => at = span.end,
            Err(_) => return false,
        }
    }
    at == body.len()
}

/// The offsets in a record extent that a read would refuse: for their own checksum, or that of the record with their label.
pub(crate) fn corrupt_records(bytes: &[u8], extent: &ExtentHeader) -> Offsets {
    let body = bytes.get(..extent.total_len()).unwrap_or_default();
    let (mut corrupt, mut at, mut holder) = (Offsets::default(), extent.records_at(), None);
    for offset in extent.first_offset..extent.end_offset() {
        let Ok(span) = record::skip(body, at) else {
            corrupt.insert(offset..extent.end_offset());
            break;
        };
        let is_good = record::decode(body, at, extent.log, offset).is_ok();
        let label = record::label_holder(body, at);
        if label == Some(at) {
            holder = label.filter(|_| is_good);
        }
        if !is_good || (label.is_some() && label != holder) {
            corrupt.insert(offset..offset + 1);
        }
        at = span.end;
    }
    corrupt
}
