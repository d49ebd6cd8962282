//! The first offset at or after a time: a binary search over reads of the log.
//!
//! Timestamps rise with offsets unless a leader's clock was behind. In that case the result is one of the
//! offsets at which they cross the requested time.

use storage_uring::ReadBatch;

use super::label::Label;

#[derive(Debug, Clone, Copy)]
pub struct TimeSearch {
    at_us: u64,
    /// The records below this offset are older than `at_us`.
    low: u64,
    /// The record at this offset is not older than `at_us`, or this is the end of the log.
    high: u64,
    end: u64,
}

impl TimeSearch {
    pub fn new(at_us: u64, base: u64, end: u64) -> Self {
        let (low, high) = (base, end);
        Self {
            at_us,
            low,
            high,
            end,
        }
    }

    /// Where to read next; `None` once [`Self::offset`] is the answer.
    pub fn next_read(&self) -> Option<u64> {
        (self.low < self.high).then(|| self.low + (self.high - self.low) / 2)
    }

    /// Narrows the search with the records, at least one, that were read at [`Self::next_read`].
    pub fn on_records(&mut self, batch: &ReadBatch) {
        let older = Label::of_each(batch)
            .take_while(|it| it.time_us < self.at_us)
            .count();
        let passed = (batch.first_offset + older as u64).min(self.high);
        if older > 0 {
            self.low = passed;
        }
        if older < batch.records.len() {
            self.high = passed;
        }
    }

    pub fn on_trimmed(&mut self, base: u64) {
        self.low = base;
    }

    /// The result; `None` if every record is older than the requested time.
    pub fn offset(&self) -> Option<u64> {
        (self.low < self.end).then_some(self.low)
    }
}
