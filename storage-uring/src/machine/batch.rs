//! What a read returns: payloads, and a time and a label for each run of consecutive records that share them.

use std::ops::Range;

use bytes::Bytes;

/// Records read from one log.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ReadBatch {
    /// Offset of the first record.
    pub first_offset: u64,
    /// Payloads in offset order.
    pub records: Vec<Bytes>,
    /// The offset at which the next read continues.
    pub next_offset: u64,
    /// Times and labels by ascending offset; each applies up to the next. See [`Self::runs`].
    pub stamps: Vec<Stamp>,
}

/// The time and label that a run of consecutive records shares.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stamp {
    /// Offset of the run's first record.
    pub first_offset: u64,
    /// When the records were appended, in microseconds since 1970. On a follower, this may be when the leader appended
    /// them.
    pub time_us: u64,
    /// The label that the records were appended with; empty if there is none.
    pub label: Bytes,
}

impl ReadBatch {
    /// An empty batch at `offset`.
    pub fn empty_at(offset: u64) -> Self {
        Self {
            first_offset: offset,
            next_offset: offset,
            ..Self::default()
        }
    }

    /// The indexes into `records` of each run, with its stamp.
    pub fn runs(&self) -> impl Iterator<Item = (Range<usize>, &Stamp)> {
        let index = |stamp: &Stamp| {
            let ahead = stamp.first_offset.saturating_sub(self.first_offset);
            ahead.min(self.records.len() as u64) as usize
        };
        let ends = self.stamps.iter().skip(1).map(index);
        let runs = self.stamps.iter().zip(ends.chain([self.records.len()]));
        runs.map(move |(stamp, end)| (index(stamp)..end, stamp))
            .filter(|(records, _)| !records.is_empty())
    }

    /// At most `count` records from the offset `from` on.
    ///
    /// # Panics
    /// If `from` is not an offset of the batch, nor its end.
    pub fn slice(&self, from: u64, count: usize) -> Self {
        let records = &self.records[(from - self.first_offset) as usize..];
        let records = records[..count.min(records.len())].to_vec();
        let next_offset = from + records.len() as u64;
        Self {
            first_offset: from,
            records,
            next_offset,
            stamps: self.stamps_between(from, next_offset),
        }
    }

    pub(crate) fn stamps_from(&self, offset: u64) -> Vec<Stamp> {
        self.stamps_between(offset, u64::MAX)
    }

    fn stamps_between(&self, offset: u64, end: u64) -> Vec<Stamp> {
        let later = self.stamps.partition_point(|it| it.first_offset <= offset);
        let stamps = self.stamps[later.saturating_sub(1)..].iter();
        let mut stamps = Vec::from_iter(stamps.take_while(|it| it.first_offset < end).cloned());
        if let Some(first) = stamps.first_mut() {
            first.first_offset = offset;
        }
        stamps
    }

    /// Adds the next record, whose payload and label lie in `bytes`.
    #[inline]
    pub(crate) fn push(
        &mut self,
        bytes: &Bytes,
        payload: Range<usize>,
        time_us: u64,
        label: Range<usize>,
    ) {
        let is_same = |last: &Stamp| last.time_us == time_us && last.label == bytes[label.clone()];
        if !self.stamps.last().is_some_and(is_same) {
            self.stamps.push(Stamp {
                first_offset: self.next_offset,
                time_us,
                label: bytes.slice(label),
            });
        }
        self.records.push(bytes.slice(payload));
        self.next_offset += 1;
    }
}
