//! What has become of the records that one phase publishes to one shard.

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
        self.finished_count += u64::from(!self.finished.contains(sequence));
        self.finished.insert(sequence, sequence + 1);
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.records - self.finished_count
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::record::RecordMaker;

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
