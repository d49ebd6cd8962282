//! The segment table: what each segment of a core log holds of each log.
//!
//! There is one entry per log and segment. The commit machine keeps the table up to date as groups become durable;
//! recovery rebuilds it from disk.
//!
//! A log needs a segment while its base is below the entry's end offset. A truncation lowers that end offset only to
//! the new tail, even if it removes all of the entry's records. The segment is still needed, because reads of older
//! records follow back pointers through the truncated extents.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};

use crate::format::Place;
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::freed::FreedRun;
use crate::format::group::GroupHeader;
use crate::format::rewritten::{PIECE_HEADER_BYTES, Rewritten};
use crate::name::LogId;
use crate::rewrite::RewriteTotals;
use crate::segment_index::Span;

#[cfg(test)]
thread_local! {
    /// Counts the entries that were looked up, as a measure of work.
    pub(crate) static VISITS: std::cell::Cell<u64> = const { std::cell::Cell::new(0) };
}

/// What one segment holds of one log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogUse {
    /// The id of the log that this entry describes.
    pub log: LogId,
    /// One past the last offset. The log needs the segment while its base is below this.
    pub end: u64,
    /// Bytes of the log's records; 0 once they are trimmed.
    pub bytes: u64,
    /// Number of the log's record extents, trimmed or not.
    pub extents: u32,
    /// Bytes of the log's events and state extents.
    pub event_bytes: u32,
}

impl LogUse {
    /// Whether the segment holds events or state extents of the log.
    pub fn has_events(&self) -> bool {
        self.event_bytes > 0
    }

    /// Estimated bytes that this entry takes in a rewritten file, with all or none of its records and of its events. It
    /// can be too low: a rewrite also copies some truncated records, and keeps all *truncate* and *place* events.
    pub fn kept_bytes(&self, keeps_records: bool, keeps_events: bool) -> u64 {
        let mut kept = 0;
        if keeps_records {
            let around = (EXTENT_HEADER_BYTES + PIECE_HEADER_BYTES) as u64;
            kept += self.bytes + u64::from(self.extents) * around;
        }
        if keeps_events {
            // Add a piece header for each event. Their number is at most `events / EXTENT_HEADER_BYTES`.
            let events = u64::from(self.event_bytes);
            kept += events + events / EXTENT_HEADER_BYTES as u64 * PIECE_HEADER_BYTES as u64;
        }
        kept
    }
}

/// The data on one commit group that `SegmentTable::on_group` needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupUse {
    /// The group's number.
    pub group: u64,
    /// Segment and position at which the core log ended before the group.
    pub link: (u64, u64),
    /// Position one past the group.
    pub end: u64,
    /// The latest record time in the group, in microseconds since 1970; 0 without records.
    pub time_us: u64,
    /// Length of the segment's file.
    pub file_bytes: u64,
}

impl GroupUse {
    pub(crate) fn of(position: u64, header: &GroupHeader, file_bytes: u64) -> Self {
        Self {
            group: header.group,
            link: header.link(),
            end: position + header.total_len,
            // Ignore the time of a group without records: it would delay the expiry of the segment's records.
            time_us: match header.records {
                0 => 0,
                _ => header.time_us,
            },
            file_bytes,
        }
    }
}

/// Caches the index of a log's entry in the current segment's `logs`. The default refers to no segment.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UseSlot {
    segment: u64,
    at: usize,
}

/// The table's data on one segment: its range of commit groups, its size, any damage, and the logs in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SegmentUse {
    /// First group in the segment.
    pub first_group: u64,
    /// Last group in the segment.
    pub last_group: u64,
    /// Segment and position at which the core log ended before this segment.
    pub link: (u64, u64),
    /// Position one past the last group.
    pub end: u64,
    /// The latest record time in the segment, in microseconds since 1970.
    pub newest_time_us: u64,
    /// Length of its file.
    pub file_bytes: u64,
    /// How many bytes a rewrite of this segment was estimated to keep, when one was last abandoned for freeing too
    /// little; 0 if none was.
    pub tried_at: u64,
    /// Part of the segment is unreadable.
    pub is_damaged: bool,
    /// The damage may hide any log's data, so `logs` may be incomplete. The segment is never rewritten, and is
    /// freed only once the damage is repaired or accepted.
    pub(crate) hides_unknown: bool,
    /// A rewrite found damage in needed data. The rewrite is retried once any log is repaired or emptied.
    pub(crate) has_failed_rewrite: bool,
    /// The segment has records of a log that was emptied after the file was written.
    pub(crate) has_deleted_log: bool,
    /// How many more bytes trims must release before the segment is worth examining again.
    pub(crate) slack_bytes: u64,
    /// An entry for each log in the segment; sorted by id once the next segment is begun.
    pub logs: Vec<LogUse>,
}

impl SegmentUse {
    /// The metadata for a rewrite of this segment, planned while `durable_group` is the highest durable group.
    pub fn whole(&self, durable_group: u64) -> Rewritten {
        Rewritten {
            first_group: self.first_group,
            last_group: self.last_group,
            link: self.link,
            end: self.end,
            newest_time_us: self.newest_time_us,
            durable_group,
        }
    }

    /// The segment as an entry of the list of freed segments.
    pub(crate) fn as_run(&self, seq: u64) -> FreedRun {
        let (prev_segment, prev_end) = self.link;
        FreedRun {
            first_seq: seq,
            last_seq: seq,
            prev_segment,
            prev_end,
            first_group: self.first_group,
            last_group: self.last_group,
        }
    }
}

/// One entry of a log, with its place in the table.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Part {
    pub segment: u64,
    /// The entry's index in the segment's `logs`.
    pub at: usize,
    pub entry: LogUse,
    /// The latest record time of any log in the segment.
    pub newest_us: u64,
}

/// For each log, the segments in which it has an entry, ascending.
#[derive(Debug, Default)]
struct SegmentsByLog(HashMap<LogId, VecDeque<u64>>);

impl SegmentsByLog {
    fn push(&mut self, log: LogId, seq: u64) {
        self.0.entry(log).or_default().push_back(seq);
    }

    fn remove(&mut self, log: LogId, seq: u64) {
        let Some(list) = self.0.get_mut(&log) else {
            return;
        };
        if let Ok(at) = list.binary_search(&seq) {
            list.remove(at);
        }
        if list.is_empty() {
            self.0.remove(&log);
            if self.0.len() < self.0.capacity() / 8 {
                self.0.shrink_to(2 * self.0.len());
            }
        }
    }

    fn after(&self, log: LogId, seq: u64) -> impl Iterator<Item = &u64> {
        let list = self.0.get(&log).into_iter();
        list.flat_map(move |list| list.range(list.partition_point(|it| *it <= seq)..))
    }
}

/// The segments of one core directory that hold groups.
#[derive(Debug, Default)]
pub struct SegmentTable {
    segments: BTreeMap<u64, SegmentUse>,
    /// The sequence of the segment being written. `slots` has the index of each log's entry in that segment's `logs`.
    current: u64,
    slots: HashMap<LogId, usize>,
    by_log: SegmentsByLog,
    /// Sum of the bytes of all entries.
    held_bytes: u64,
    /// Sum of the lengths of all files.
    file_bytes: u64,
    /// Segments whose extents a rewrite has sorted by log.
    regrouped: BTreeSet<u64>,
    /// No log suffers from the damage that recovery found in these segments.
    pub(crate) is_damage_accepted: bool,
}

impl SegmentTable {
    /// A table of segments that are all sealed.
    pub fn new(segments: BTreeMap<u64, SegmentUse>) -> Self {
        let mut table = Self {
            segments,
            ..Self::default()
        };
        for (seq, segment) in &mut table.segments {
            table.file_bytes += segment.file_bytes;
            segment.logs.sort_unstable_by_key(|entry| entry.log);
            for entry in &segment.logs {
                table.held_bytes += entry.bytes;
                table.by_log.push(entry.log, *seq);
            }
        }
        table
    }

    /// The same table with its newest segment sealed too.
    pub(crate) fn into_finished(self) -> Self {
        Self {
            regrouped: self.regrouped,
            is_damage_accepted: self.is_damage_accepted,
            ..Self::new(self.segments)
        }
    }

    pub(crate) fn mark_regrouped(&mut self, seq: u64) {
        self.regrouped.insert(seq);
    }

    pub(crate) fn is_regrouped(&self, seq: u64) -> bool {
        self.regrouped.contains(&seq)
    }

    pub(crate) fn get(&self, seq: u64) -> Option<&SegmentUse> {
        self.segments.get(&seq)
    }

    /// Consumes the table and returns its segments, by sequence.
    #[cfg(test)]
    pub(crate) fn into_segments(self) -> BTreeMap<u64, SegmentUse> {
        self.segments
    }

    /// All segments, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = (u64, &SegmentUse)> {
        self.segments.iter().map(|(seq, segment)| (*seq, segment))
    }

    /// The oldest segment from `seq` on.
    pub(crate) fn next_from(&self, seq: u64) -> Option<u64> {
        self.segments.range(seq..).next().map(|(seq, _)| *seq)
    }

    /// The table's data on segment `seq`.
    pub fn get_mut(&mut self, seq: u64) -> Option<&mut SegmentUse> {
        self.segments.get_mut(&seq)
    }

    /// Forgets a segment.
    pub fn remove(&mut self, seq: u64) {
        self.regrouped.remove(&seq);
        if let Some(gone) = self.segments.remove(&seq) {
            self.file_bytes = self.file_bytes.saturating_sub(gone.file_bytes);
            for entry in &gone.logs {
                self.held_bytes -= entry.bytes;
                self.by_log.remove(entry.log, seq);
            }
        }
    }

    /// Number of segments.
    pub fn len(&self) -> usize {
        self.segments.len()
    }

    /// Whether the table has no segments.
    pub fn is_empty(&self) -> bool {
        self.segments.is_empty()
    }

    /// Bytes of untrimmed records.
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    /// The segments that hold anything of the log, oldest first.
    pub(crate) fn segments_of(&self, log: LogId) -> impl DoubleEndedIterator<Item = u64> + '_ {
        self.by_log.0.get(&log).into_iter().flatten().copied()
    }

    pub(crate) fn is_only_segment(&self, log: LogId, seq: u64) -> bool {
        self.segments_of(log).eq([seq])
    }

    /// The log's entries in the segments after `seq`, oldest first.
    pub(crate) fn parts_after(&self, log: LogId, seq: u64) -> impl Iterator<Item = Part> + '_ {
        self.by_log.after(log, seq).filter_map(move |seq| {
            #[cfg(test)]
            VISITS.set(VISITS.get() + 1);
            let segment = self.segments.get(seq)?;
            let at = match *seq == self.current {
                true => *self.slots.get(&log)?,
                false => segment.logs.binary_search_by_key(&log, |it| it.log).ok()?,
            };
            Some(Part {
                segment: *seq,
                at,
                entry: *segment.logs.get(at)?,
                newest_us: segment.newest_time_us,
            })
        })
    }

    /// The log's entries that end above `offset`, oldest segment first.
    fn entries_above(&self, log: LogId, offset: u64) -> impl Iterator<Item = Part> + '_ {
        self.parts_after(log, 0)
            .filter(move |it| it.entry.end > offset)
    }

    /// Total bytes of the log's entries that end above `offset`.
    pub(crate) fn bytes_above(&self, log: LogId, offset: u64) -> u64 {
        let entries = self.entries_above(log, offset);
        entries.map(|it| it.entry.bytes).sum()
    }

    /// For each entry of the log that ends above `offset`: the segment, its latest record time, and the entry's end
    /// offset.
    pub(crate) fn parts_of(
        &self,
        log: LogId,
        offset: u64,
    ) -> impl Iterator<Item = (u64, u64, u64)> + '_ {
        let entries = self.entries_above(log, offset);
        entries.map(|it| (it.segment, it.newest_us, it.entry.end))
    }

    /// Sets the record bytes of entry `at` in segment `seq`.
    pub(crate) fn set_bytes(&mut self, seq: u64, at: usize, bytes: u64) {
        let segment = self.segments.get_mut(&seq);
        if let Some(entry) = segment.and_then(|segment| segment.logs.get_mut(at)) {
            self.held_bytes = self.held_bytes - entry.bytes + bytes;
            entry.bytes = bytes;
        }
    }

    /// Sets the length of a segment's file.
    pub(crate) fn set_file_bytes(&mut self, seq: u64, bytes: u64) {
        if let Some(segment) = self.segments.get_mut(&seq) {
            self.file_bytes = (self.file_bytes + bytes).saturating_sub(segment.file_bytes);
            segment.file_bytes = bytes;
        }
    }

    /// Updates a segment's entries after its rewrite. Calls `on_dropped` with each log whose `LogUse::bytes` fell, and
    /// by how much.
    pub(crate) fn on_rewritten(
        &mut self,
        seq: u64,
        totals: &RewriteTotals,
        mut on_dropped: impl FnMut(LogId, u64),
    ) {
        self.set_file_bytes(seq, totals.file_bytes);
        let Some(segment) = self.segments.get_mut(&seq) else {
            return;
        };
        segment.tried_at = 0;
        (segment.is_damaged, segment.has_deleted_log) = (false, false);
        let mut dropped = 0;
        segment.logs.retain_mut(|entry| {
            let kept = totals.kept.get(&entry.log).copied();
            let left = kept.unwrap_or_default();
            // Saturating: the new file may hold records that were trimmed during the rewrite, which `entry.bytes` no
            // longer counts.
            let gone = entry.bytes.saturating_sub(left.bytes);
            if gone > 0 {
                on_dropped(entry.log, gone);
                dropped += gone;
            }
            entry.bytes -= gone;
            entry.extents = left.extents;
            entry.event_bytes = left.event_bytes;
            if kept.is_none() {
                self.by_log.remove(entry.log, seq);
            }
            kept.is_some()
        });
        segment.logs.shrink_to_fit();
        self.held_bytes -= dropped;
    }

    /// Marks a segment as damaged, so that it is not freed before the damage is repaired or accepted.
    pub(crate) fn mark_damaged(&mut self, seq: u64) {
        self.mark_damage(seq, true);
    }

    pub(crate) fn mark_damage(&mut self, seq: u64, hides_unknown: bool) {
        let segment = self.segments.entry(seq).or_default();
        segment.is_damaged = true;
        segment.hides_unknown |= hides_unknown;
    }

    /// Adds a durable group, and makes its segment the current one.
    pub(crate) fn on_group(&mut self, seq: u64, group: &GroupUse) {
        if self.current != seq {
            if let Some(done) = self.segments.get_mut(&self.current) {
                done.logs.sort_unstable_by_key(|entry| entry.log);
                done.logs.shrink_to_fit();
            }
            self.current = seq;
            self.slots.clear();
        }
        let segment = self.segments.entry(seq).or_insert_with(|| SegmentUse {
            first_group: group.group,
            link: group.link,
            ..SegmentUse::default()
        });
        self.file_bytes += group.file_bytes.saturating_sub(segment.file_bytes);
        segment.file_bytes = segment.file_bytes.max(group.file_bytes);
        segment.last_group = group.group;
        segment.end = group.end;
        segment.newest_time_us = segment.newest_time_us.max(group.time_us);
    }

    /// Adds a log's records up to offset `end` to the current segment. `slot` caches the log's entry; the caller keeps
    /// one for each log.
    #[inline]
    pub fn on_records(&mut self, log: LogId, slot: &mut UseSlot, end: u64, bytes: u64) {
        self.held_bytes += bytes;
        let entry = self.entry(log, slot);
        entry.end = end;
        entry.bytes += bytes;
        entry.extents = entry.extents.saturating_add(1);
    }

    /// Adds a patch that ends at offset `end` to the current segment. Its bytes do not count, because those of the
    /// damaged records still do, and too high a size would make retention trim too much.
    pub(crate) fn on_patch(&mut self, log: LogId, end: u64) {
        let entry = self.entry(log, &mut UseSlot::default());
        entry.end = entry.end.max(end);
        entry.extents = entry.extents.saturating_add(1);
    }

    /// As [`Self::on_records`] for each extent of `span`, a run of one log's extents from a segment index.
    pub(crate) fn on_span(&mut self, span: &Span) {
        if span.prev == Place::PATCH {
            return self.on_patch(span.log, span.end_offset());
        }
        self.held_bytes += u64::from(span.bytes);
        let entry = self.entry(span.log, &mut UseSlot::default());
        entry.end = span.end_offset();
        entry.bytes += u64::from(span.bytes);
        entry.extents = entry.extents.saturating_add(span.extents);
    }

    /// Whether the segment is in the table and is not marked as damaged.
    pub(crate) fn is_intact(&self, seq: u64) -> bool {
        self.segments.get(&seq).is_some_and(|it| !it.is_damaged)
    }

    /// Adds an event or state extent of `bytes` to the current segment.
    pub fn on_event(&mut self, log: LogId, slot: &mut UseSlot, bytes: usize) {
        let entry = self.entry(log, slot);
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        entry.event_bytes = entry.event_bytes.saturating_add(bytes);
    }

    #[inline(always)]
    fn entry(&mut self, log: LogId, known: &mut UseSlot) -> &mut LogUse {
        let current = self.current;
        let segment = self.segments.entry(current).or_default();
        if known.segment != current {
            let at = *self.slots.entry(log).or_insert_with(|| {
                self.by_log.push(log, current);
                segment.logs.push(LogUse {
                    log,
                    end: 0,
                    bytes: 0,
                    extents: 0,
                    event_bytes: 0,
                });
                segment.logs.len() - 1
            });
            *known = UseSlot {
                segment: current,
                at,
            };
        }
        &mut segment.logs[known.at]
    }

    /// Handles a truncation of the log to `tail`. Returns the bytes to subtract from its size: all bytes of each entry
    /// that ended above `tail`. How many of them lie below `tail` is unknown, and too high a size would make retention
    /// trim too much.
    pub(crate) fn on_truncate(&mut self, log: LogId, tail: u64) -> u64 {
        let mut given_up = 0;
        self.each_of(log, |entry| {
            let reaches_below = entry.end <= tail && entry.bytes > 0;
            if entry.end > tail {
                given_up += std::mem::take(&mut entry.bytes);
                entry.end = tail;
            }
            // Stop at an entry that the truncation does not reach: those in older segments end at still lower offsets.
            // That does not follow from an entry without bytes, which may hold only patches.
            !reaches_below
        });
        self.held_bytes -= given_up;
        given_up
    }

    /// Lowers one entry's end to `end`, because its log later moved to another core and was truncated there. As in
    /// `on_truncate`, the entry's bytes no longer count.
    pub(crate) fn cut_entry(&mut self, seq: u64, at: usize, end: u64) {
        self.set_bytes(seq, at, 0);
        let segment = self.segments.get_mut(&seq);
        if let Some(entry) = segment.and_then(|segment| segment.logs.get_mut(at)) {
            entry.end = entry.end.min(end);
        }
    }

    pub(crate) fn forget_failed_rewrites(&mut self) {
        for segment in self.segments.values_mut() {
            segment.has_failed_rewrite = false;
        }
    }

    /// The log was emptied: nothing of it is needed.
    pub(crate) fn on_place(&mut self, log: LogId) {
        // The damage that stopped a rewrite may have been in this log's records.
        self.forget_failed_rewrites();
        for (seq, segment) in &mut self.segments {
            let slot = match *seq == self.current {
                true => self.slots.get(&log).copied(),
                false => segment.logs.binary_search_by_key(&log, |it| it.log).ok(),
            };
            segment.has_deleted_log |= slot.is_some_and(|at| segment.logs[at].end > 0);
        }
        let mut given_up = 0;
        self.each_of(log, |entry| {
            given_up += std::mem::take(&mut entry.bytes);
            entry.end = 0;
            true
        });
        self.held_bytes -= given_up;
    }

    /// Calls `on_entry` for the log's entries, newest segment first, until it returns false.
    fn each_of(&mut self, log: LogId, mut on_entry: impl FnMut(&mut LogUse) -> bool) {
        for (seq, segment) in self.segments.iter_mut().rev() {
            let slot = if *seq == self.current {
                self.slots.get(&log).copied()
            } else {
                segment
                    .logs
                    .binary_search_by_key(&log, |entry| entry.log)
                    .ok()
            };
            if let Some(slot) = slot
                && !on_entry(&mut segment.logs[slot])
            {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ends(table: &SegmentTable, log: LogId) -> Vec<u64> {
        let of = |segment: &SegmentUse| {
            let entry = segment.logs.iter().find(|entry| entry.log == log);
            entry.map(|entry| entry.end)
        };
        table
            .iter()
            .filter_map(|(_, segment)| of(segment))
            .collect()
    }

    fn group(seq: u64) -> GroupUse {
        GroupUse {
            group: seq,
            link: (seq - 1, 4096),
            end: 8192,
            time_us: seq,
            file_bytes: 65_536,
        }
    }

    #[test]
    fn what_a_rewriting_dropped_no_longer_counts() {
        let (a, b, c) = (LogId(1), LogId(2), LogId(3));
        let mut table = SegmentTable::default();
        table.on_group(1, &group(1));
        for log in [a, b, c] {
            table.on_records(log, &mut UseSlot::default(), 10, 100);
            table.on_records(log, &mut UseSlot::default(), 20, 100);
            table.on_event(log, &mut UseSlot::default(), 72);
        }
        table.on_group(2, &group(2));
        let mut totals = RewriteTotals {
            file_bytes: 8192,
            ..RewriteTotals::default()
        };
        for (log, bytes) in [(a, 100), (b, 200)] {
            let kept = totals.kept.entry(log).or_default();
            (kept.bytes, kept.extents) = (bytes, 1);
        }
        // Log `b` is trimmed during the rewrite: its bytes must not be subtracted twice.
        table.set_bytes(1, 1, 0);
        let mut dropped = Vec::new();
        table.on_rewritten(1, &totals, |log, bytes| dropped.push((log, bytes)));
        assert_eq!(dropped, [(a, 100), (c, 200)]);
        assert_eq!(table.held_bytes(), 100);
        let left = table.get_mut(1).expect("held");
        assert_eq!(left.file_bytes, 8192);
        let entries: Vec<_> = left
            .logs
            .iter()
            .map(|it| (it.log, it.bytes, it.end))
            .collect();
        assert_eq!(entries, [(a, 100, 20), (b, 0, 20)]);
        assert!(left.logs.iter().all(|entry| !entry.has_events()));
    }

    #[test]
    fn truncation_lowers_end_offsets_and_an_emptied_log_needs_no_segment() {
        let (a, b) = (LogId(9), LogId(2));
        let mut table = SegmentTable::default();
        for seq in 1..=3 {
            table.on_group(seq, &group(seq));
            table.on_records(a, &mut UseSlot::default(), seq * 10, 100);
            table.on_records(b, &mut UseSlot::default(), seq, 10);
        }
        assert_eq!(table.held_bytes(), 330);
        // The two entries that ended above the new tail no longer count towards `held_bytes`.
        assert_eq!(table.on_truncate(a, 15), 200);
        assert_eq!(table.held_bytes(), 130);
        assert_eq!(table.on_truncate(a, 15), 0);
        assert_eq!(ends(&table, a), [10, 15, 15]);
        table.on_records(a, &mut UseSlot::default(), 17, 20);
        assert_eq!(ends(&table, a), [10, 15, 17]);
        assert_eq!(ends(&table, b), [1, 2, 3]);
        table.on_place(a);
        assert_eq!(ends(&table, a), [0, 0, 0]);
        assert_eq!(ends(&table, b), [1, 2, 3]);
    }
}
