//! Sizes a group's reads of its stream, so that a poll costs what it hands out.
//!
//! From memory, a read takes only the records that the poll wants. A read from the disk has a high fixed cost, so it grows
//! while the group keeps polling, and the group keeps what is left over for its next polls. A large read is also kept until it
//! is handed out, because its poll may first have to get room for the answer, and then asks again.
//!
//! Bound: [`MAX_KEPT_BYTES`], of which each group in memory gets an equal share.

use std::time::Duration;

use bytes::Bytes;
use felix_uring_machines::MonoTime;
use felix_uring_protocol::limits::USUAL_ANSWER_BYTES;
use storage_uring::ReadBatch;

/// The records that all groups of a core have read ahead.
pub(super) const MAX_KEPT_BYTES: usize = 32 << 20;
const MAX_READ_BYTES: usize = 1 << 20;
/// The size that is assumed for a record until one has been read.
const FIRST_RECORD_BYTES: usize = 1024;
/// What a kept record takes beyond its payload, with its time and label.
const RECORD_OVERHEAD_BYTES: usize = 96;
/// A group that has not read for so long discards the records that it has read ahead.
const KEPT_FOR: Duration = Duration::from_secs(5);

/// The reads of one group.
pub(super) struct ReadAhead {
    kept: ReadBatch,
    kept_bytes: usize,
    /// The least size of the next read of new records.
    window_bytes: usize,
    /// The mean size of the records that were read last.
    record_bytes: usize,
    used_at: MonoTime,
}

impl Default for ReadAhead {
    fn default() -> Self {
        Self {
            kept: ReadBatch::default(),
            kept_bytes: 0,
            window_bytes: 0,
            record_bytes: FIRST_RECORD_BYTES,
            used_at: MonoTime::ZERO,
        }
    }
}

impl ReadAhead {
    pub(super) fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// At most `wanted` records from `from` on, if they are kept.
    pub(super) fn take(&mut self, now: MonoTime, from: u64, wanted: usize) -> Option<ReadBatch> {
        self.used_at = now;
        let is_kept = (self.kept.first_offset..self.kept.next_offset).contains(&from);
        is_kept.then(|| self.kept.slice(from, wanted))
    }

    /// Frees the records below `undelivered` if no others are kept, or if the group holds more than its share.
    pub(super) fn release(&mut self, undelivered: u64, share_bytes: usize) {
        let left = self.kept.next_offset.saturating_sub(undelivered);
        if left == 0 {
            self.drop_kept();
        } else if self.kept_bytes > share_bytes && 2 * left <= self.kept.records.len() as u64 {
            self.kept = self.kept.slice(undelivered, usize::MAX);
            // Slices would hold on to the buffer of the whole read.
            let labels = self.kept.stamps.iter_mut().map(|stamp| &mut stamp.label);
            for bytes in self.kept.records.iter_mut().chain(labels) {
                *bytes = Bytes::copy_from_slice(bytes);
            }
            let sizes = self.kept.records.iter().map(Bytes::len);
            self.kept_bytes = sizes.map(|size| size + RECORD_OVERHEAD_BYTES).sum();
        }
    }

    /// The byte limit of a read for `wanted` records. Redeliveries are scattered, so nothing is read beyond them.
    pub(super) fn read_bytes(&mut self, wanted: usize, are_new: bool, share_bytes: usize) -> usize {
        let needed = match wanted {
            // A read returns at least one record.
            1 => 1,
            _ => wanted * (self.record_bytes + self.record_bytes / 4 + 1),
        };
        if !are_new {
            return needed.min(MAX_READ_BYTES);
        }
        let bytes = needed.max(self.window_bytes).min(MAX_READ_BYTES);
        let most_records = share_bytes / (self.record_bytes + RECORD_OVERHEAD_BYTES);
        let doubled = 2 * bytes.max(self.record_bytes);
        self.window_bytes = doubled.min(most_records * self.record_bytes);
        bytes
    }

    /// Returns the first `wanted` records of a read. Keeps the read if it may be needed again, and fits into `room_bytes`.
    pub(super) fn on_read(
        &mut self,
        batch: ReadBatch,
        wanted: usize,
        room_bytes: usize,
    ) -> ReadBatch {
        let count = batch.records.len();
        let payload_bytes: usize = batch.records.iter().map(|record| record.len()).sum();
        self.record_bytes = payload_bytes.div_ceil(count.max(1));
        let bytes = payload_bytes + count * RECORD_OVERHEAD_BYTES;
        if count <= wanted && bytes <= USUAL_ANSWER_BYTES {
            return batch;
        }
        let first = batch.slice(batch.first_offset, wanted);
        let follows_kept = batch.next_offset > self.kept.next_offset;
        if follows_kept && bytes <= room_bytes + self.kept_bytes {
            self.kept = batch;
            self.kept_bytes = bytes;
        }
        first
    }

    pub(super) fn expire(&mut self, now: MonoTime) {
        if now.since(self.used_at) >= KEPT_FOR {
            self.drop_kept();
            self.window_bytes = 0;
        }
    }

    fn drop_kept(&mut self) {
        self.kept = ReadBatch::default();
        self.kept_bytes = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RECORD_BYTES: usize = 100;

    /// The reads of a disk that returns as much as it is asked for, and the most bytes that were kept.
    #[derive(Default)]
    struct Cost {
        reads: usize,
        records: usize,
        most_kept_bytes: usize,
    }

    fn consume(records: u64, wanted: usize, pause: Duration, share_bytes: usize) -> Cost {
        let (mut ahead, mut cost) = (ReadAhead::default(), Cost::default());
        let (mut now, mut from) = (MonoTime::ZERO, 0);
        while from < records {
            let batch = ahead.take(now, from, wanted).unwrap_or_else(|| {
                let count = (ahead.read_bytes(wanted, true, share_bytes) / RECORD_BYTES).max(1);
                cost.reads += 1;
                cost.records += count;
                let payload = |offset| Bytes::from(format!("{offset:RECORD_BYTES$}"));
                let read = ReadBatch {
                    records: (from..).take(count).map(payload).collect(),
                    next_offset: from + count as u64,
                    ..ReadBatch::empty_at(from)
                };
                ahead.on_read(read, wanted, share_bytes)
            });
            assert!((1..=wanted).contains(&batch.records.len()));
            for (offset, record) in (from..).zip(&batch.records) {
                assert_eq!(record.trim_ascii(), offset.to_string().as_bytes());
            }
            from = batch.next_offset;
            ahead.release(from, share_bytes);
            cost.most_kept_bytes = cost.most_kept_bytes.max(ahead.kept_bytes());
            now = now + pause;
            ahead.expire(now);
        }
        cost
    }

    #[test]
    fn a_busy_group_reads_each_record_once_and_in_long_runs() {
        for wanted in [1, 32, 1000] {
            let cost = consume(100_000, wanted, Duration::ZERO, MAX_KEPT_BYTES);
            assert!(cost.reads < 30, "{wanted}: {} reads", cost.reads);
            assert!(cost.records < 111_000, "{wanted}: {} records", cost.records);
        }
    }

    #[test]
    fn a_large_read_is_kept_until_it_is_handed_out() {
        let mut ahead = ReadAhead::default();
        let now = MonoTime::ZERO;
        let read = ReadBatch {
            records: vec![Bytes::from_static(&[7; RECORD_BYTES]); 1000],
            next_offset: 1000,
            ..ReadBatch::empty_at(0)
        };
        ahead.on_read(read.clone(), 1000, MAX_KEPT_BYTES);
        ahead.release(0, 0);
        assert_eq!(ahead.take(now, 0, 1000), Some(read.clone()));
        ahead.release(990, 0);
        assert_eq!(
            ahead.kept_bytes(),
            10 * (RECORD_BYTES + RECORD_OVERHEAD_BYTES)
        );
        assert_eq!(ahead.take(now, 990, 1000), Some(read.slice(990, 10)));
        ahead.release(1000, 0);
        assert_eq!(ahead.kept_bytes(), 0);
    }

    #[test]
    fn a_slow_group_reads_nothing_ahead() {
        assert_eq!(consume(50, 1, KEPT_FOR, MAX_KEPT_BYTES).records, 50);
    }

    #[test]
    fn a_group_keeps_no_more_than_its_share() {
        let cost = consume(10_000, 8, Duration::ZERO, 20_000);
        assert!((10_000..=20_000).contains(&cost.most_kept_bytes));
        assert!(cost.records < 10_200, "{} records", cost.records);
    }
}
