//! Sparse index of one log: an entry every `INDEX_EVERY_BYTES` of records.
//!
//! The extents from one entry up to the next form an *interval*. Each extent's header has a *back pointer* to the log's
//! previous extent. Readers *walk* these pointers, so the index stays small even if a log has many small extents. A log
//! without records holds no entries.
//!
//! Invariants: entries ascend by offset; the first entry's offset is at or below the log's base.

use std::collections::VecDeque;
use std::ops::Range;

use crate::format::Place;
use crate::machine::repair::Findings;
use crate::offsets::outside;
use crate::rewrite::Patches;
use crate::segment_index::Span;
use crate::survey::SegmentId;

/// Record bytes between two index entries of a log.
pub(crate) const INDEX_EVERY_BYTES: u64 = 32 * 1024;

/// One extent the index remembers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexEntry {
    /// First offset of the extent.
    pub offset: u64,
    /// Where the extent is.
    pub place: Place,
    /// The location of the log's previous extent that holds records.
    pub prev: Place,
}

/// Consecutive index intervals that lie close together in one segment, so that one disk read covers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stretch {
    /// The intervals, merged into one.
    pub interval: Interval,
    /// The oldest extent of the stretch.
    pub first: Place,
    /// The log's first extent after the stretch, if it is nearby in the same segment. The disk read of the stretch can
    /// stop where that extent starts.
    pub next: Option<Place>,
}

impl Stretch {
    /// Bytes from the start of the stretch's oldest extent to the start of its newest.
    pub(crate) fn span_bytes(&self) -> u64 {
        u64::from(self.interval.newest.position - self.first.position)
    }
}

/// The sparse index of one log, from offsets to locations on disk.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LogIndex {
    /// A deque, so that a trim does not move the entries that stay.
    entries: VecDeque<IndexEntry>,
    bytes_since_entry: u64,
    last: Option<Place>,
    /// Offsets for which `entries` do not count, ascending: each range is in one patch, or with `Place::NONE` nowhere.
    overlays: Vec<(Range<u64>, Place)>,
    /// Set if recovery refused the log and it can be reopened.
    pub(crate) findings: Option<Box<Findings>>,
}

/// The extents between two index entries. A read finds them by following back pointers from `newest`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Interval {
    /// Newest extent of the interval.
    pub newest: Place,
    /// Offsets from here on belong to the next interval.
    pub end: u64,
}

impl LogIndex {
    /// Notes a record extent that became durable. If its back pointer `prev` is not the newest extent in the index,
    /// `prev` leads to truncated data that may be unreadable. The extent then starts a new interval, so that walks stop
    /// at it and never follow `prev`.
    #[inline(always)]
    pub(crate) fn on_extent(&mut self, offset: u64, place: Place, prev: Place, record_bytes: u64) {
        let before = self.last.unwrap_or(prev);
        let is_full = self.bytes_since_entry >= INDEX_EVERY_BYTES;
        if self.entries.is_empty() || is_full || before != prev {
            if self.entries.len() == self.entries.capacity() {
                // Grow by a quarter: `Vec`'s doubling would leave up to half of a long log's index unused.
                let len = self.entries.len();
                self.entries.reserve_exact(len.clamp(4, 64).max(len / 4));
            }
            self.entries.push_back(IndexEntry {
                offset,
                place,
                prev: before,
            });
            self.bytes_since_entry = 0;
        }
        self.bytes_since_entry += record_bytes;
        self.last = Some(place);
    }

    /// Notes a span: consecutive record extents of this log in one segment, the first of them at `first`.
    pub(crate) fn on_span(&mut self, span: &Span, first: Place) {
        self.on_extent(span.first_offset, first, span.prev, u64::from(span.bytes));
        let position = span.last_position;
        self.last = Some(Place { position, ..first });
    }

    /// Appends `later`, an index of the same log's subsequent records.
    pub fn append(&mut self, mut later: LogIndex) {
        if self.entries.is_empty() {
            later.overlays = std::mem::take(&mut self.overlays);
            *self = later;
            return;
        }
        if let (Some(first), Some(last)) = (later.entries.front_mut(), self.last) {
            // Point to this index's last extent: the stored back pointer may lead to a truncated, unreadable extent.
            first.prev = last;
        }
        self.entries.extend(later.entries);
        self.bytes_since_entry = later.bytes_since_entry;
        self.last = later.last.or(self.last);
    }

    /// Forgets everything at or above `offset`, to which the log was truncated.
    pub(crate) fn on_truncate(&mut self, offset: u64) {
        let keep = self.entries.partition_point(|entry| entry.offset < offset);
        if let Some(first_cut) = self.entries.get(keep) {
            self.last = Some(first_cut.prev).filter(|prev| prev.is_some());
            self.entries.truncate(keep);
        }
        // The next extent starts an interval, so that no interval holds two records with one offset.
        self.bytes_since_entry = INDEX_EVERY_BYTES;
        self.remove_overlays(&(offset..u64::MAX));
        // If no entry was dropped, `last` still points to the newest extent, even if that is truncated. Readers walk
        // back from it to the kept records, and skip the truncated ones.
    }

    /// Forgets everything, because the log was emptied.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Drops the entries whose intervals lie wholly below `base`.
    pub(crate) fn on_base(&mut self, base: u64) {
        let first_needed = self
            .entries
            .partition_point(|entry| entry.offset <= base)
            .saturating_sub(1);
        self.entries.drain(..first_needed);
        self.remove_overlays(&(0..base));
    }

    /// Directs reads of `offsets` to the patch at `place`, or makes them fail if that is `Place::NONE`.
    pub(crate) fn overlay(&mut self, offsets: Range<u64>, place: Place) {
        self.remove_overlays(&offsets);
        let at = self
            .overlays
            .partition_point(|it| it.0.end <= offsets.start);
        self.overlays.insert(at, (offsets, place));
    }

    fn remove_overlays(&mut self, gone: &Range<u64>) {
        let left = |(offsets, place)| outside(offsets, gone).map(move |it| (it, place));
        self.overlays = self.overlays.drain(..).flat_map(left).collect();
    }

    /// The first overlay that ends above `offset`.
    fn next_overlay(&self, offset: u64) -> Option<&(Range<u64>, Place)> {
        self.overlays
            .get(self.overlays.partition_point(|it| it.0.end <= offset))
    }

    fn is_overlaid(&self, offset: u64) -> bool {
        self.next_overlay(offset)
            .is_some_and(|it| it.0.start <= offset)
    }

    /// The oldest extent of the interval through which `offset` is read.
    pub(crate) fn first_of_interval(&self, offset: u64) -> Option<Place> {
        let after = self.entries.partition_point(|entry| entry.offset <= offset);
        let entry = self.entries.range(..after).next_back()?;
        (!self.is_overlaid(offset)).then_some(entry.place)
    }

    /// The reach of a [`Self::stretch`] from `offset` that holds about `record_bytes`, or the rest of its segment.
    pub(crate) fn reach_for(&self, offset: u64, record_bytes: u64) -> u64 {
        let after = self.entries.partition_point(|entry| entry.offset <= offset);
        let first = after.saturating_sub(1);
        let intervals = record_bytes.div_ceil(INDEX_EVERY_BYTES) as usize;
        match (self.entries.get(first), self.entries.get(first + intervals)) {
            (Some(first), Some(beyond)) if beyond.prev.segment_id() == first.place.segment_id() => {
                u64::from(beyond.prev.position.saturating_sub(first.place.position))
            }
            _ => u64::MAX,
        }
    }

    /// Ends the interval that holds `offset` with the extent at `prev`, whose records end at `end`. The rest becomes an
    /// interval that starts at `place`. Returns false if those records lie below the interval.
    pub(crate) fn split(&mut self, offset: u64, (prev, end): (Place, u64), place: Place) -> bool {
        let after = self.entries.partition_point(|entry| entry.offset <= offset);
        let offset = self
            .entries
            .get(after)
            .map_or(end, |next| next.offset.min(end));
        let is_inside = after > 0 && self.entries[after - 1].offset < offset;
        if is_inside {
            self.entries.insert(
                after,
                IndexEntry {
                    offset,
                    place,
                    prev,
                },
            );
        }
        is_inside
    }

    /// The first offset of the oldest interval that may reach into a segment whose records end at or below `end`.
    pub(crate) fn start_in(&self, (core, seq): SegmentId, end: u64) -> u64 {
        let after = self.entries.partition_point(|entry| entry.offset < end);
        let mut older = self.entries.range(..after);
        let before = older.rfind(|entry| entry.place.core != core || entry.place.segment < seq);
        before.map_or(0, |entry| entry.offset)
    }

    /// Those `offsets` of the extent at `place` that no later extent of its segment has replaced after a truncation.
    pub(crate) fn unreplaced(&self, offsets: Range<u64>, place: Place) -> Range<u64> {
        let after = self
            .entries
            .partition_point(|entry| entry.offset <= offsets.start);
        let later = self
            .entries
            .range(after.saturating_sub(1)..)
            .take_while(|entry| entry.offset < offsets.end)
            .find(|entry| {
                entry.place.segment_id() == place.segment_id()
                    && entry.place.position > place.position
            });
        offsets.start..later.map_or(offsets.end, |entry| entry.offset)
    }

    /// The offsets that are read from patches in `segment`, each with the patch's location.
    pub(crate) fn patches_in(
        &self,
        segment: SegmentId,
    ) -> impl Iterator<Item = (Range<u64>, Place)> + '_ {
        self.overlays
            .iter()
            .filter(move |(_, place)| place.segment_id() == segment)
            .cloned()
    }

    /// All offsets that are read from patches.
    pub(crate) fn patches(&self) -> Patches {
        let stored = self.overlays.iter().filter(|(_, place)| place.is_some());
        stored.cloned().collect()
    }

    /// The offsets that are not read from their original extents.
    pub(crate) fn overlaid(&self) -> impl Iterator<Item = &Range<u64>> {
        self.overlays.iter().map(|(offsets, _)| offsets)
    }

    /// If `offset` is read from a patch outside `segment`, the end of that patch.
    pub(crate) fn patched_outside(&self, segment: SegmentId, offset: u64) -> Option<u64> {
        let (offsets, place) = self.next_overlay(offset)?;
        (offsets.start <= offset && place.segment_id() != segment).then_some(offsets.end)
    }

    /// Whether the index starts at or below `base`, and has no entry above `tail`.
    pub(crate) fn spans(&self, base: u64, tail: u64) -> bool {
        (self.is_overlaid(base) || self.first_of_interval(base).is_some())
            && self.entries.back().is_none_or(|it| it.offset <= tail)
    }

    /// Whether a patch, or the first interval that starts within `offsets`, lies in this core directory and segment.
    pub(crate) fn reads_from(&self, segment: (u16, u64), offsets: Range<u64>) -> bool {
        let first = self.entries.iter().find(|it| offsets.contains(&it.offset));
        let patches = self.overlays.iter().map(|it| it.1);
        let mut places = patches.chain(first.map(|it| it.place));
        places.any(|it| (it.core, it.segment) == segment)
    }

    pub(crate) fn shrink_to_fit(&mut self) {
        self.entries.shrink_to_fit();
    }

    /// Newest durable record extent.
    pub fn last(&self) -> Place {
        self.last.unwrap_or(Place::NONE)
    }

    /// The interval that holds `offset`; `tail` is the log's durable tail.
    pub fn interval(&self, offset: u64, tail: u64) -> Option<Interval> {
        let tail = match self.next_overlay(offset) {
            Some((offsets, place)) if offsets.start <= offset => {
                let (newest, end) = (*place, offsets.end.min(tail));
                return Some(Interval { newest, end });
            }
            Some((offsets, _)) => offsets.start.min(tail),
            None => tail,
        };
        let after = self.entries.partition_point(|entry| entry.offset <= offset);
        match self.entries.get(after) {
            Some(next) => Some(Interval {
                newest: next.prev,
                end: next.offset.min(tail),
            }),
            None => self.last.map(|newest| Interval { newest, end: tail }),
        }
    }

    /// The interval that holds `offset`, and the following ones that lie within `reach` bytes of its first extent.
    /// `None` if the first interval itself spans more than `reach` bytes or more than one segment.
    pub fn stretch(&self, offset: u64, tail: u64, reach: u64) -> Option<Stretch> {
        let after = self.entries.partition_point(|entry| entry.offset <= offset);
        let first = self.entries.get(after.checked_sub(1)?)?.place;
        let is_near = |place: Place| {
            (place.core, place.segment) == (first.core, first.segment)
                && place.position >= first.position
                && u64::from(place.position - first.position) <= reach
        };
        let far = self
            .entries
            .partition_point(|it| it.offset <= offset || is_near(it.place));
        // The stretch ends at the tail if all later entries are within `reach`, and otherwise with the last interval
        // that is wholly within `reach`.
        let (interval, next) = match self.entries.get(far) {
            None => {
                let newest = self.last?;
                (Interval { newest, end: tail }, None)
            }
            Some(beyond) if is_near(beyond.prev) => {
                let (newest, end) = (beyond.prev, beyond.offset.min(tail));
                (Interval { newest, end }, None)
            }
            Some(_) => {
                let last = self.entries.range(after..far).next_back()?;
                let (newest, end) = (last.prev, last.offset.min(tail));
                (Interval { newest, end }, Some(last.place))
            }
        };
        let is_plain = self
            .next_overlay(offset)
            .is_none_or(|it| it.0.start >= interval.end);
        (is_plain && is_near(interval.newest)).then_some(Stretch {
            interval,
            first,
            next,
        })
    }

    /// Entries held.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Whether no entry is held.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn place(position: u32) -> Place {
        Place {
            segment: 1,
            position,
            core: 0,
        }
    }

    #[test]
    fn a_trim_does_not_move_the_entries_that_stay() {
        let mut index = LogIndex::default();
        for at in 0..100 {
            index.on_extent(at.into(), place(4096 + at), index.last(), INDEX_EVERY_BYTES);
        }
        let newest = std::ptr::from_ref(&index.entries[99]);
        index.on_base(10);
        assert!(std::ptr::eq(newest, &index.entries[89]));
    }

    #[test]
    fn a_stretch_takes_what_is_near_and_nothing_else() {
        let mut index = LogIndex::default();
        let mut prev = Place::NONE;
        for i in 0..8u64 {
            // Extents 200 bytes apart, with the last three far after the others.
            let far = if i < 5 { 0 } else { 100_000 };
            let here = place(4096 + i as u32 * 200 + far);
            index.on_extent(i * 10, here, prev, INDEX_EVERY_BYTES);
            prev = here;
        }
        let stretch = |offset, reach| index.stretch(offset, 80, reach);
        let of = |newest: u32, end, first: u32, next: Option<u32>| {
            Some(Stretch {
                interval: Interval {
                    newest: place(newest),
                    end,
                },
                first: place(first),
                next: next.map(place),
            })
        };
        assert_eq!(stretch(0, 0), of(4096, 10, 4096, None));
        assert_eq!(stretch(5, 399), of(4296, 20, 4096, None));
        assert_eq!(stretch(15, 450), of(4696, 40, 4296, None));
        assert_eq!(stretch(0, 10_000), of(4896, 50, 4096, None));
        assert_eq!(stretch(55, 10_000), of(105_496, 80, 105_096, None));
        assert_eq!(stretch(0, 200_000), of(105_496, 80, 4096, None));
        assert_eq!(LogIndex::default().stretch(0, 0, 100), None);

        // The second interval has an extent far from its first, so the stretch ends before that interval.
        let mut index = LogIndex::default();
        index.on_extent(0, place(4096), Place::NONE, INDEX_EVERY_BYTES);
        index.on_extent(10, place(5000), place(4096), INDEX_EVERY_BYTES / 2);
        index.on_extent(20, place(90_000), place(5000), INDEX_EVERY_BYTES / 2);
        index.on_extent(30, place(91_000), place(90_000), INDEX_EVERY_BYTES);
        let ends_before = index.stretch(0, 40, 2000);
        assert_eq!(ends_before, of(4096, 10, 4096, Some(5000)));
        assert_eq!(index.stretch(10, 40, 2000), None);
    }

    /// Truncated extents may since have been damaged, so a walk must not visit them.
    #[test]
    fn records_after_a_truncation_do_not_link_to_truncated_ones() {
        let mut index = LogIndex::default();
        index.on_extent(0, place(4096), Place::NONE, 100);
        // The extent at 5000, with offsets 10..20, was truncated and is not in the index.
        let mut later = LogIndex::default();
        later.on_extent(10, place(6000), place(5000), 100);
        index.append(later);
        let newest = |offset| index.interval(offset, 20).map(|it| it.newest);
        assert_eq!(newest(5), Some(place(4096)));
        assert_eq!(newest(15), Some(place(6000)));
    }

    /// A walk must not visit the extents of an undone commit group, although no truncate event records that they were
    /// dropped.
    #[test]
    fn an_extent_that_points_to_an_unindexed_one_starts_a_new_entry() {
        let mut index = LogIndex::default();
        index.on_extent(0, place(4096), Place::NONE, 100);
        index.on_extent(10, place(6000), place(5000), 100);
        let newest = |index: &LogIndex, offset| index.interval(offset, 30).map(|it| it.newest);
        assert_eq!(newest(&index, 5), Some(place(4096)));
        assert_eq!(newest(&index, 15), Some(place(6000)));
        // After a truncation, walks still avoid the unindexed extent at 5000.
        index.on_truncate(4);
        assert_eq!(index.last(), place(4096));
        index.on_extent(4, place(8000), place(6000), 100);
        assert_eq!(newest(&index, 3), Some(place(4096)));
        assert_eq!(newest(&index, 4), Some(place(8000)));
    }

    #[test]
    fn intervals_lead_to_the_extent_before_the_next_entry() {
        let mut index = LogIndex::default();
        let mut prev = Place::NONE;
        for i in 0..8u64 {
            let here = place(4096 + i as u32 * 100);
            index.on_extent(i * 10, here, prev, INDEX_EVERY_BYTES / 2);
            prev = here;
        }
        assert_eq!(index.len(), 4);
        assert_eq!(
            index.interval(5, 80),
            Some(Interval {
                newest: place(4196),
                end: 20
            })
        );
        assert_eq!(
            index.interval(75, 80),
            Some(Interval {
                newest: place(4796),
                end: 80
            })
        );
        index.on_truncate(35);
        assert_eq!(
            index.interval(34, 35),
            Some(Interval {
                newest: place(4396),
                end: 35
            })
        );
        assert_eq!(index.len(), 2);
        index.on_base(25);
        assert_eq!(index.len(), 1);
    }
}
