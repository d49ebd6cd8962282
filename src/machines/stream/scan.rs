//! Scans a log backwards for producer batches, commits and copy records.
//!
//! Storage reads only forwards, so the scan takes one range of offsets at a time, notes what is in it without keeping
//! payloads, and returns these findings newest first. Ranges grow while their records are small.
//! The scan jumps over plain records where a [skip hint](super::hint) allows, and ends at the floor of the newest
//! [checkpoint](super::checkpoint).

use crc32fast::Hasher;
use felix_uring_protocol::wire::internal::RecordRole;
use storage_uring::ReadBatch;

use super::commit::CommitRecord;
use super::copy::CopyRecord;
use super::hint::RECORD_OVERHEAD_BYTES;
use super::keys::copy_size;
use super::label::{Label, hint_of};
use super::limits::IndexLimits;

const MAX_RANGE_RECORDS: u64 = 1 << 16;
/// After a range with more than this fraction of a checkpoint's least backlog, the next range is halved. That bounds how
/// far the scan reads beyond a checkpoint.
const RANGE_FRACTION: u64 = 8;
/// The size of a read while the size of the records is unknown.
const FIRST_READ_BYTES: u64 = 64 << 10;

/// Consecutive records of one batch of an idempotent producer.
#[derive(Debug, Clone, Default)]
pub(super) struct Run {
    pub first: u64,
    pub count: u32,
    /// The CRC-32 of these records, each prefixed with its length, and how many bytes it covers.
    pub crc: Hasher,
    pub bytes: u64,
    /// When the first record was appended.
    pub time_us: u64,
}

impl Run {
    pub(super) fn end(&self) -> u64 {
        self.first + u64::from(self.count)
    }

    fn push(&mut self, record: &[u8]) {
        self.crc.update(&(record.len() as u32).to_be_bytes());
        self.crc.update(record);
        self.count += 1;
        self.bytes += 4 + record.len() as u64;
    }
}

#[derive(Debug)]
pub(super) enum Found {
    /// Records of one producer batch. The first field is its (producer id, sequence, record count), or `None` if the
    /// batch began below the range being scanned.
    Batch(Option<(u64, u64, u32)>, Run),
    /// A commit's offset and the keys that it changes, each with its [`copy_size`] unless it is deleted.
    Commit(u64, Vec<(Box<str>, Option<usize>)>),
    /// A copy record's offset, length in bytes and contents.
    Copy(u64, usize, Box<CopyRecord<Box<str>>>),
}

#[derive(Debug, Default)]
pub(super) struct Scan {
    /// The records from this offset on have been scanned.
    pub below: u64,
    /// The stored size of the records scanned so far.
    pub done_bytes: u64,
    /// When the record at `below` was appended.
    pub reached_us: u64,
    /// The floor of the checkpoint at which the scan will end, once it has found one.
    pub floor: Option<u64>,
    limits: IndexLimits,
    range_records: u64,
    /// The mean size of the records that were read last.
    record_bytes: Option<u64>,
    range: Option<ScanRange>,
    /// The records from `below` on that continue a batch whose first record has not been reached yet.
    unopened: Option<Run>,
}

#[derive(Debug, Default)]
struct ScanRange {
    from: u64,
    next: u64,
    bytes: u64,
    first_us: Option<u64>,
    /// The lowest offset that a skip hint names, if that is not above `from`.
    plain_from: Option<u64>,
    found: Vec<Found>,
}

impl Scan {
    pub(super) fn new(below: u64, limits: IndexLimits) -> Self {
        Self {
            below,
            reached_us: u64::MAX,
            limits,
            range_records: limits.first_range,
            ..Self::default()
        }
    }

    /// The offset to read next. `base` is the log's start offset, and must be less than `self.below`.
    pub(super) fn next_read(&mut self, base: u64) -> u64 {
        self.range.take_if(|range| range.next < base);
        let lowest = base.max(self.floor.unwrap_or(0));
        let from = self.below.saturating_sub(self.range_records).max(lowest);
        let range = self.range.get_or_insert_with(|| ScanRange {
            from,
            next: from,
            ..ScanRange::default()
        });
        range.next
    }

    /// How many bytes to read at [`Self::next_read`], so that the read ends soon after the range.
    pub(super) fn read_bytes(&self) -> u64 {
        let left = self.range.as_ref().map_or(0, |it| self.below - it.next);
        let known = self.record_bytes.map(|bytes| left * bytes * 9 / 8);
        known.unwrap_or(FIRST_READ_BYTES.min(self.limits.hint_bytes))
    }

    /// Ends the scan if it has reached the floor.
    pub(super) fn end_at_floor(&mut self) {
        if self.floor.is_some_and(|floor| self.below <= floor) {
            self.below = 0;
        }
    }

    /// Scans the records read at [`Self::next_read`]. Once the range is complete, returns its findings, newest first,
    /// and the bytes that it adds to the backlog.
    pub(super) fn on_records(&mut self, batch: &ReadBatch) -> Option<(Vec<Found>, u64)> {
        let range = self
            .range
            .as_mut()
            .filter(|it| it.next == batch.first_offset)?;
        let records = batch.records.iter().zip(Label::of_each(batch));
        for (offset, (record, label)) in (range.next..self.below).zip(records) {
            range.take(offset, record, label);
        }
        let stamps = batch
            .stamps
            .iter()
            .filter(|it| it.first_offset < range.next);
        let hints = stamps.filter_map(|it| hint_of(&it.label));
        range.plain_from = hints
            .filter(|it| *it <= range.from)
            .chain(range.plain_from)
            .min();
        self.record_bytes = range.bytes.checked_div(range.next - range.from);
        let mut range = self.range.take_if(|range| range.next == self.below)?;
        if let (Some(Found::Batch(_, run)), Some(rest)) =
            (range.found.last_mut(), self.unopened.take())
            && run.end() == rest.first
        {
            run.crc.combine(&rest.crc);
            (run.count, run.bytes) = (run.count + rest.count, run.bytes + rest.bytes);
        }
        range.found.reverse();
        if let Some(Found::Batch(None, run)) = range.found.last() {
            self.unopened = Some(run.clone());
        }
        self.range_records = match range.bytes < self.limits.checkpoint_bytes / RANGE_FRACTION {
            true => (self.range_records * 2).min(MAX_RANGE_RECORDS),
            false => self.range_records.div_ceil(2),
        };
        (self.below, self.done_bytes) = (range.from, self.done_bytes + range.bytes);
        self.reached_us = range.first_us.unwrap_or(self.reached_us);
        let mut backlog = range.bytes;
        if let Some(from) = range.plain_from {
            (self.below, self.range_records) = (from, self.limits.first_range);
            // Large plain records must not cause a checkpoint, which would not save their read.
            backlog = backlog.min(self.limits.hint_bytes);
        }
        Some((range.found, backlog))
    }
}

impl ScanRange {
    fn take(&mut self, offset: u64, record: &[u8], label: Label<'_>) {
        self.first_us.get_or_insert(label.time_us);
        self.next = offset + 1;
        self.bytes += RECORD_OVERHEAD_BYTES + record.len() as u64;
        let opens = match (label.mark.role, self.found.last_mut()) {
            (RecordRole::Plain | RecordRole::GenerationStart, _) => return,
            _ if label.is_copy() => {
                let copy = CopyRecord::decode(record).map(Box::new);
                let found = copy.map(|copy| Found::Copy(offset, record.len(), copy));
                return self.found.extend(found);
            }
            (RecordRole::Commit, _) => {
                let keys = CommitRecord::read(record)
                    .map(|(key, value)| (key.into(), value.map(|it| copy_size(key, it))));
                return self.found.push(Found::Commit(offset, keys.collect()));
            }
            (RecordRole::Continues, Some(Found::Batch(_, run))) if run.end() == offset => {
                return run.push(record);
            }
            (RecordRole::Continues, _) => None,
            (
                RecordRole::Opens {
                    producer,
                    sequence,
                    len,
                },
                _,
            ) => Some((producer, sequence, len)),
        };
        let mut run = Run {
            first: offset,
            time_us: label.time_us,
            ..Run::default()
        };
        run.push(record);
        self.found.push(Found::Batch(opens, run));
    }
}
