//! What has become of the records that one phase publishes to one shard.

use std::ops::Range;

use crate::record::{RECORD_HEADER_BYTES, RecordFault, parse_record};
use crate::verify::RangeSet;

pub(super) struct Ledger {
    run: u64,
    shard: u32,
    /// The phase publishes the sequences below it.
    pub records: u64,
    /// Of those, how many have been handed to the publisher.
    pub published: u64,
    delivered: RangeSet,
    finished: RangeSet,
    pub finished_count: u64,
    /// The first offset and the sequences of each published batch.
    batches: Vec<(u64, Range<u64>)>,
    /// Unfinished records that retention has deleted.
    trimmed: RangeSet,
    pub trimmed_count: u64,
    /// Deliveries of a record after its first.
    pub repeats: u64,
    pub corrupt: u64,
}

impl Ledger {
    pub(super) fn new(run: u64, shard: u32, records: u64) -> Self {
        Self {
            run,
            shard,
            records,
            published: 0,
            delivered: RangeSet::default(),
            finished: RangeSet::default(),
            finished_count: 0,
            batches: Vec::new(),
            trimmed: RangeSet::default(),
            trimmed_count: 0,
            repeats: 0,
            corrupt: 0,
        }
    }

    /// Returns the record's sequence, unless it is damaged or another publisher's.
    pub(super) fn on_delivered(&mut self, payload: &[u8]) -> Option<u64> {
        if payload.len() < RECORD_HEADER_BYTES || !payload.starts_with(&self.run.to_be_bytes()) {
            return None;
        }
        let sequence = match parse_record(payload) {
            Ok(id) if id.shard == self.shard && id.sequence < self.published => id.sequence,
            Ok(_) | Err(RecordFault::Checksum | RecordFault::TooShort(_)) => {
                self.corrupt += 1;
                return None;
            }
        };
        self.repeats += u64::from(self.delivered.contains(sequence));
        self.delivered.insert(sequence, sequence + 1);
        Some(sequence)
    }

    pub(super) fn on_acknowledged(&mut self, sequence: u64) {
        if !self.finished.contains(sequence) {
            self.finished_count += 1;
            // Another worker held the record when it was trimmed.
            self.trimmed_count -= u64::from(self.trimmed.contains(sequence));
        }
        self.finished.insert(sequence, sequence + 1);
    }

    pub(super) fn on_published(&mut self, first_offset: u64, sequences: Range<u64>) {
        self.batches.push((first_offset, sequences));
    }

    /// Stops waiting for the records below the log start offset.
    pub(super) fn on_log_start(&mut self, log_start: u64) {
        for (first_offset, sequences) in &self.batches {
            let below = log_start.saturating_sub(*first_offset) as usize;
            for sequence in sequences.clone().take(below) {
                if !self.finished.contains(sequence) && !self.trimmed.contains(sequence) {
                    self.trimmed.insert(sequence, sequence + 1);
                    self.trimmed_count += 1;
                }
            }
        }
    }

    /// The records that are finished or trimmed.
    pub(super) fn settled(&self) -> u64 {
        self.finished_count + self.trimmed_count
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.records - self.settled()
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::record::RecordMaker;

    #[test]
    fn only_unfinished_records_below_the_log_start_count_as_trimmed() {
        let mut ledger = Ledger::new(7, 0, 8);
        // The second batch overtook the first.
        ledger.on_published(104, 0..4);
        ledger.on_published(100, 4..8);
        ledger.on_acknowledged(4);
        ledger.on_log_start(105);
        ledger.on_log_start(105);
        assert_eq!((ledger.trimmed_count, ledger.unfinished()), (4, 3));
        ledger.on_acknowledged(0);
        assert_eq!((ledger.trimmed_count, ledger.unfinished()), (3, 3));
    }

    #[test]
    fn a_repeat_does_not_make_up_for_a_missing_or_damaged_record() {
        let record = |run, shard, sequence| {
            let mut bytes = BytesMut::new();
            RecordMaker::new(run, 40).put(&mut bytes, 0, shard, sequence);
            bytes
        };
        let mut damaged = record(7, 1, 2);
        damaged[39] ^= 1;
        let mut ledger = Ledger::new(7, 1, 3);
        ledger.published = 3;
        let own = [record(7, 1, 0), record(7, 1, 1), record(7, 1, 1)];
        let (misplaced, foreign) = (record(7, 0, 2), record(8, 1, 2));
        for payload in own.iter().chain([&damaged, &misplaced, &foreign]) {
            if let Some(sequence) = ledger.on_delivered(payload) {
                ledger.on_acknowledged(sequence);
            }
        }
        let counts = (ledger.unfinished(), ledger.repeats, ledger.corrupt);
        assert_eq!(counts, (1, 1, 2));
    }
}
