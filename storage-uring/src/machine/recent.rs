//! A ring of the newest durable commit groups, kept in memory for readers at the tail.
//!
//! Invariant: the groups are consecutive and end with the newest durable one. So all of a log's records from its oldest
//! one in memory on are in memory, and readers do not look for those on disk.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::OnceLock;

use bytes::Bytes;

use super::ReadBatch;
use super::group::ExtentMeta;
use super::logs::{LogRef, LogState, LogTable, prefetch};
use crate::format::extent::EXTENT_HEADER_BYTES;
use crate::format::record;
use crate::slab::Region;

/// How many emptied `RecentGroup::logs` vectors are kept for reuse.
const SPARE_LISTS: usize = 64;
/// Eviction goes through a group's `logs`, and prefetches the `LogState` this many entries ahead into the CPU cache.
pub(super) const PREFETCH_AHEAD: usize = 12;

/// Extent of a group that is still in memory.
#[derive(Debug, Clone, Copy)]
struct RecentExtent {
    first_offset: u64,
    /// The number of the commit group that holds the extent, as `RecentRing::first` counts groups.
    group: u32,
    record_count: u32,
    /// The byte position of the extent's first record in the commit group.
    records_at: u32,
    records_len: u32,
    time_us: u64,
}

/// A durable record, where it lies in memory.
#[derive(Debug, Clone, Copy)]
pub struct RecentRecord<'a> {
    /// The record's own bytes.
    pub payload: &'a [u8],
    /// The label that it was appended with; empty if there is none.
    pub label: &'a [u8],
    /// When it was appended, in microseconds since 1970.
    pub time_us: u64,
}

/// The extents of one log that are in memory, ascending by offset.
///
/// There is exactly one entry for each occurrence of the log in a `RecentGroup::logs`, so evicting a group just pops
/// the oldest entries. To keep it so, truncated extents stay as empty entries at the offset where the log continues.
#[derive(Debug, Default)]
pub(crate) struct RecentExtents(VecDeque<RecentExtent>);

impl RecentExtents {
    pub(crate) fn truncate(&mut self, offset: u64) {
        let kept = self.0.partition_point(|it| it.first_offset < offset);
        self.empty_from(kept, offset);
        if let Some(last) = kept.checked_sub(1).and_then(|at| self.0.get_mut(at)) {
            let count = u32::try_from(offset - last.first_offset).unwrap_or(u32::MAX);
            last.record_count = last.record_count.min(count);
        }
    }

    /// Empties every entry, because the log has been emptied and restarts at `offset`.
    pub(crate) fn restart(&mut self, offset: u64) {
        self.empty_from(0, offset);
    }

    /// The first offset in memory, if any. Earlier records must be read from disk.
    pub(crate) fn oldest_offset(&self) -> Option<u64> {
        self.0.front().map(|oldest| oldest.first_offset)
    }

    /// The index of the extent that holds `offset`, if that and the later ones take at most `max_bytes`.
    #[inline]
    pub(super) fn find_within(&self, offset: u64, max_bytes: usize) -> Option<usize> {
        let mut room = max_bytes;
        for (index, extent) in self.0.iter().enumerate().rev() {
            room = room.checked_sub(extent.records_len as usize)?;
            if extent.first_offset <= offset {
                return Some(index);
            }
        }
        None
    }

    fn empty_from(&mut self, from: usize, offset: u64) {
        for extent in self.0.range_mut(from..) {
            extent.first_offset = offset;
            extent.record_count = 0;
        }
    }

    fn forget_oldest(&mut self) {
        self.0.pop_front();
        if self.0.is_empty() && self.0.capacity() > 16 {
            self.0.shrink_to_fit();
        }
    }

    /// Prefetches into the CPU cache the memory to which the next `RecentExtent` will be pushed.
    #[inline]
    pub(crate) fn prefetch_end(&self) {
        let (first, second) = self.0.as_slices();
        let end = if second.is_empty() { first } else { second }
            .as_ptr_range()
            .end;
        prefetch(end);
    }
}

struct RecentGroup {
    region: Region,
    /// The region as `Bytes`, made by the first read, so that a group costs at most one allocation.
    bytes: OnceLock<Bytes>,
    /// The log of each record extent in the group; a log may appear several times.
    logs: Vec<LogRef>,
}

/// The newest durable groups, bounded by bytes.
#[derive(Default)]
pub(crate) struct RecentRing {
    groups: VecDeque<RecentGroup>,
    /// Number of the oldest group. Groups are numbered consecutively, wrapping at `u32::MAX`.
    first: u32,
    held_bytes: usize,
    limit_bytes: usize,
    /// The emptied `logs` vectors of evicted groups, for reuse.
    spare: Vec<Vec<LogRef>>,
}

impl RecentRing {
    pub(super) fn new(limit_bytes: usize) -> Self {
        Self {
            limit_bytes,
            ..Self::default()
        }
    }

    /// Whether a commit group of `len` bytes is small enough to be kept in the ring.
    pub(super) fn keeps(&self, len: usize) -> bool {
        len <= self.limit_bytes
    }

    /// Evicts the oldest groups until `len` more bytes fit, or none is left.
    pub(super) fn make_room(&mut self, len: usize, logs: &mut LogTable) {
        while self.held_bytes + len > self.limit_bytes {
            let Some(mut oldest) = self.groups.pop_front() else {
                break;
            };
            self.held_bytes -= oldest.region.len();
            self.first = self.first.wrapping_add(1);
            for (at, log) in oldest.logs.iter().enumerate() {
                if let Some(later) = oldest.logs.get(at + PREFETCH_AHEAD) {
                    logs.prefetch(*later);
                }
                logs.get_mut(*log).recent.forget_oldest();
            }
            oldest.logs.clear();
            if self.spare.len() < SPARE_LISTS {
                self.spare.push(oldest.logs);
            }
        }
    }

    /// Adds a group, after `make_room`. Call `add` for each of its record extents before adding the next group.
    pub(super) fn begin(&mut self, region: Region) {
        self.held_bytes += region.len();
        self.groups.push_back(RecentGroup {
            region,
            bytes: OnceLock::new(),
            logs: self.spare.pop().unwrap_or_default(),
        });
    }

    /// Adds an extent of the newest group.
    pub(super) fn add(&mut self, extent: &ExtentMeta, state: &mut LogState) {
        let Some(newest) = self.groups.len().checked_sub(1) else {
            return;
        };
        self.groups[newest].logs.push(extent.log);
        state.recent.0.push_back(RecentExtent {
            first_offset: extent.first_offset,
            record_count: extent.record_count,
            group: self.first.wrapping_add(newest as u32),
            records_at: extent.at + EXTENT_HEADER_BYTES as u32 + u32::from(extent.name_len),
            records_len: extent.records_len,
            time_us: extent.time_us,
        });
    }

    fn group(&self, number: u32) -> Option<&Bytes> {
        let at = number.wrapping_sub(self.first) as usize;
        let RecentGroup { region, bytes, .. } = self.groups.get(at)?;
        Some(bytes.get_or_init(|| Bytes::from_owner(region.clone())))
    }

    /// The records in `from..tail` that are in memory, up to `max_bytes` but at least one.
    pub(super) fn read(
        &self,
        log: &LogState,
        from: u64,
        tail: u64,
        max_bytes: usize,
    ) -> Option<ReadBatch> {
        let extents = &log.recent.0;
        let holds = |extent: &RecentExtent| extent.first_offset <= from;
        // Try the newest extents first: most readers are at the tail, and a binary search misses the CPU cache at
        // every step.
        let near_end = extents.iter().rev().take(4).position(holds);
        let first = match near_end {
            Some(back) => extents.len() - 1 - back,
            None => extents.partition_point(holds).checked_sub(1)?,
        };
        let mut batch = ReadBatch::empty_at(from);
        let mut taken_bytes = 0;
        for extent in extents.range(first..) {
            let end = (extent.first_offset + u64::from(extent.record_count)).min(tail);
            if extent.first_offset > batch.next_offset || end <= batch.next_offset {
                break;
            }
            let Some(group) = self.group(extent.group) else {
                break;
            };
            if !take_records(group, extent, end, max_bytes, &mut taken_bytes, &mut batch) {
                break;
            }
        }
        (!batch.records.is_empty()).then_some(batch)
    }

    /// See [`CommitMachine::visit_newest`](super::CommitMachine::visit_newest).
    #[inline]
    pub(super) fn visit_newest(
        &self,
        log: &LogState,
        offsets: Range<u64>,
        max_bytes: usize,
        mut each: impl FnMut(RecentRecord<'_>),
    ) -> Option<()> {
        let extents = &log.recent.0;
        let first = log.recent.find_within(offsets.start, max_bytes)?;
        let mut next = offsets.start;
        for extent in extents.range(first..) {
            if extent.first_offset != next {
                return None;
            }
            next = offsets.end.min(next + u64::from(extent.record_count));
            let group = self
                .groups
                .get(extent.group.wrapping_sub(self.first) as usize)?;
            let bytes = group.region.as_ref();
            let pass_on = |record: Located| {
                each(RecentRecord {
                    payload: &bytes[record.payload],
                    label: &bytes[record.label],
                    time_us: record.time_us,
                });
                true
            };
            walk(bytes, extent, next, pass_on).then_some(())?;
        }
        (next == offsets.end).then_some(())
    }
}

/// A record in a group: its offset, where its payload and its label lie, and its time.
struct Located {
    offset: u64,
    payload: Range<usize>,
    label: Range<usize>,
    time_us: u64,
}

/// Passes the records of an extent below `end` to `each`. Returns false as soon as that does, or a record is unreadable.
#[inline]
fn walk(
    group: &[u8],
    extent: &RecentExtent,
    end: u64,
    mut each: impl FnMut(Located) -> bool,
) -> bool {
    let records = &group[..(extent.records_at + extent.records_len) as usize];
    let mut at = extent.records_at as usize;
    let mut label = 0..0;
    for offset in extent.first_offset..end {
        let Ok(span) = record::skip(records, at) else {
            return false;
        };
        match record::label_holder(records, at) {
            Some(holder) if holder == at => label = record::own_label(at, &span),
            Some(_) => {}
            None => label = 0..0,
        }
        let record = Located {
            offset,
            payload: span.start..span.end,
            label: label.clone(),
            time_us: extent.time_us.saturating_add(span.time_delta_us.into()),
        };
        if !each(record) {
            return false;
        }
        at = span.end;
    }
    true
}

/// Adds the records of one extent to `batch` without copying them. Returns false once the byte limit is reached.
fn take_records(
    group: &Bytes,
    extent: &RecentExtent,
    end: u64,
    max_bytes: usize,
    taken_bytes: &mut usize,
    batch: &mut ReadBatch,
) -> bool {
    walk(group, extent, end, |record| {
        if record.offset < batch.next_offset {
            return true;
        }
        let len = record.payload.len();
        if *taken_bytes + len > max_bytes && !batch.records.is_empty() {
            return false;
        }
        *taken_bytes += len;
        batch.push(group, record.payload, record.time_us, record.label);
        true
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::Place;
    use crate::format::extent::ExtentKind;
    use crate::machine::logs::LogSeed;
    use crate::name::{LogKind, LogName};
    use crate::slab::SlabWriter;

    const GROUP_BYTES: usize = 4096;

    struct Rig {
        ring: RecentRing,
        logs: LogTable,
        tails: Vec<u64>,
    }

    impl Rig {
        fn new(logs: u32, groups: usize) -> Self {
            let mut table = LogTable::default();
            for shard in 0..logs {
                let name = LogName {
                    kind: LogKind::Stream,
                    tenant: "t".into(),
                    namespace: "n".into(),
                    name: "s".into(),
                    shard,
                };
                table.add(&name, LogSeed::default()).expect("fits");
            }
            Self {
                ring: RecentRing::new(groups * GROUP_BYTES),
                logs: table,
                tails: vec![0; logs as usize],
            }
        }

        /// A durable group with one extent of `count` records for each of `logs`; a record holds its offset.
        fn group(&mut self, logs: &[u32], count: u32) {
            let mut writer = SlabWriter::new(GROUP_BYTES);
            let mut used = 0;
            let mut extents = Vec::new();
            for &log in logs {
                let (at, first_offset) = (used as u32, self.tails[log as usize]);
                used += EXTENT_HEADER_BYTES;
                let records_from = used;
                for offset in first_offset..first_offset + u64::from(count) {
                    let id = self.logs.get(LogRef(log)).id;
                    let payload = offset.to_le_bytes();
                    used += record::encode(&mut writer.tail()[used..], id, offset, 0, &payload);
                }
                self.tails[log as usize] += u64::from(count);
                extents.push(ExtentMeta {
                    log: LogRef(log),
                    kind: ExtentKind::Records,
                    at,
                    first_offset,
                    record_count: count,
                    records_len: (used - records_from) as u32,
                    name_len: 0,
                    generation: 1,
                    time_us: 0,
                    latest_time_us: 0,
                    changes: 0,
                    tail_before: first_offset,
                    generation_before: 1,
                    place: Place::NONE,
                    prev: Place::NONE,
                });
            }
            let region = writer.split(GROUP_BYTES).freeze();
            self.ring.make_room(region.len(), &mut self.logs);
            self.ring.begin(region);
            for extent in &extents {
                self.ring.add(extent, self.logs.get_mut(extent.log));
            }
        }

        fn truncate(&mut self, log: u32, offset: u64) {
            self.tails[log as usize] = offset;
            self.logs.get_mut(LogRef(log)).recent.truncate(offset);
        }

        fn restart(&mut self, log: u32, offset: u64) {
            self.tails[log as usize] = offset;
            self.logs.get_mut(LogRef(log)).recent.restart(offset);
        }

        /// The offsets that reading from `from` to the tail gives.
        fn read(&self, log: u32, from: u64) -> Vec<u64> {
            let (mut at, mut offsets) = (from, Vec::new());
            let state = self.logs.get(LogRef(log));
            let tail = self.tails[log as usize];
            while let Some(batch) = self.ring.read(state, at, tail, 64) {
                assert_eq!(batch.first_offset, at);
                for (expected, record) in (at..).zip(&batch.records) {
                    assert_eq!(record[..], expected.to_le_bytes(), "log {log}");
                }
                offsets.extend(at..batch.next_offset);
                at = batch.next_offset;
            }
            offsets
        }

        fn assert_reads(&self, log: u32, range: std::ops::Range<u64>) {
            for from in range.clone() {
                let expected: Vec<u64> = (from..range.end).collect();
                assert_eq!(self.read(log, from), expected, "log {log} from {from}");
            }
            assert!(self.read(log, range.end).is_empty());
        }
    }

    #[test]
    fn what_was_cut_is_not_read_and_what_follows_is() {
        let mut rig = Rig::new(2, 4);
        rig.group(&[0, 1], 3);
        rig.group(&[0, 1], 3);
        rig.truncate(0, 2);
        rig.assert_reads(0, 0..2);
        rig.group(&[0], 4);
        rig.assert_reads(0, 0..6);
        rig.assert_reads(1, 0..6);
        rig.restart(0, 100);
        assert!(rig.read(0, 100).is_empty());
        rig.group(&[0, 1], 2);
        rig.assert_reads(0, 100..102);
        rig.assert_reads(1, 0..8);
    }

    #[test]
    fn evicting_groups_drops_only_their_extents() {
        let mut rig = Rig::new(2, 3);
        rig.group(&[0, 1, 0], 2);
        rig.truncate(0, 1);
        rig.group(&[0], 2);
        rig.group(&[1, 0], 1);
        rig.assert_reads(0, 0..4);
        // The ring holds three groups, so the first is evicted with its three extents: one of them truncated, one
        // empty.
        rig.group(&[1], 1);
        assert_eq!(rig.logs.get(LogRef(0)).recent.oldest_offset(), Some(1));
        rig.assert_reads(0, 1..4);
        rig.assert_reads(1, 2..4);
        for _ in 0..3 {
            rig.group(&[1], 1);
        }
        assert_eq!(rig.logs.get(LogRef(0)).recent.oldest_offset(), None);
        rig.assert_reads(1, 4..7);
    }

    #[test]
    fn group_numbers_wrap_around() {
        let mut rig = Rig::new(1, 2);
        rig.ring.first = u32::MAX - 1;
        for _ in 0..5 {
            rig.group(&[0], 2);
        }
        rig.assert_reads(0, 6..10);
    }
}
