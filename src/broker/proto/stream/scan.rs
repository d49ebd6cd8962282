//! Scans a log backwards for producer batches, commits and copy records.
//!
//! Storage reads only forwards, so the scan takes one range of offsets at a time, notes what is in it without keeping
//! payloads, and returns these findings newest first. Ranges grow while their records are small.

use crc32fast::Hasher;
use storage_uring::ReadBatch;

use super::commit::CommitRecord;
use super::copy::CopyRecord;
use super::label::Label;
use crate::wire::internal::RecordRole;

const MAX_RANGE_RECORDS: u64 = 1 << 16;
/// After a range with more bytes than this, the next range is halved.
const RANGE_BYTES: u64 = 4 << 20;
/// The storage overhead of a record, beyond its payload.
const RECORD_OVERHEAD_BYTES: u64 = 16;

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
    /// A commit's offset and the keys that it changes, each with whether it is deleted.
    Commit(u64, Vec<(Box<str>, bool)>),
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
    range_records: u64,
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
    found: Vec<Found>,
}

impl Scan {
    pub(super) fn new(below: u64, range_records: u64) -> Self {
        Self {
            below,
            reached_us: u64::MAX,
            range_records,
            ..Self::default()
        }
    }

    /// The offset to read next. `base` is the log's start offset, and must be less than `self.below`.
    pub(super) fn next_read(&mut self, base: u64) -> u64 {
        self.range.take_if(|range| range.next < base);
        let from = self.below.saturating_sub(self.range_records).max(base);
        let range = self.range.get_or_insert_with(|| ScanRange {
            from,
            next: from,
            ..ScanRange::default()
        });
        range.next
    }

    /// Scans the records read at [`Self::next_read`]. Once the range is complete, returns its findings, newest first.
    pub(super) fn on_records(&mut self, batch: &ReadBatch) -> Vec<Found> {
        let Some(range) = self
            .range
            .as_mut()
            .filter(|it| it.next == batch.first_offset)
        else {
            return Vec::new();
        };
        let records = batch.records.iter().zip(Label::of_each(batch));
        for (offset, (record, label)) in (range.next..self.below).zip(records) {
            range.take(offset, record, label);
        }
        let Some(mut range) = self.range.take_if(|range| range.next == self.below) else {
            return Vec::new();
        };
        if let (Some(Found::Batch(_, run)), Some(rest)) =
            (range.found.last_mut(), self.unopened.take())
        {
            if run.end() == rest.first {
                run.crc.combine(&rest.crc);
                (run.count, run.bytes) = (run.count + rest.count, run.bytes + rest.bytes);
            }
        }
        range.found.reverse();
        if let Some(Found::Batch(None, run)) = range.found.last() {
            self.unopened = Some(run.clone());
        }
        self.range_records = match range.bytes < RANGE_BYTES {
            true => (self.range_records * 2).min(MAX_RANGE_RECORDS),
            false => self.range_records.div_ceil(2),
        };
        (self.below, self.done_bytes) = (range.from, self.done_bytes + range.bytes);
        self.reached_us = range.first_us.unwrap_or(self.reached_us);
        range.found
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
                let keys =
                    CommitRecord::read(record).map(|(key, value)| (key.into(), value.is_none()));
                return self.found.push(Found::Commit(offset, keys.collect()));
            }
            (RecordRole::Continues, Some(Found::Batch(_, run))) if run.end() == offset => {
                return run.push(record)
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
