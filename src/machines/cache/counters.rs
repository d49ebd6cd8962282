//! The counters of one cache shard: exact signed sums.
//!
//! An add is *staged* until its record, a *delta*, is durable. It is checked against a sum that includes all earlier
//! staged adds, so an appended record can always be applied. An add that would overflow 64 bits is refused and nothing
//! is written. Adds are not deduplicated: a request that is sent twice is applied twice.
//!
//! Compaction appends a *checkpoint*, a record of the whole sum, for each counter, and trims the log to an offset
//! called the *cut*. The log may then start with deltas that precede their counter's checkpoint. Their partial sum may
//! wrap harmlessly, because the checkpoint replaces it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use bytes::Bytes;

use super::compact::{Copy, LogUse};
use super::key_map::KeyMap;
use super::record::{CounterRecord, HEAD_BYTES, RecordFault};

/// The sum would not fit 64 bits; nothing is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the sum would leave the range of a signed 64-bit number")]
pub struct Overflow;

/// An add or a checkpoint whose record is encoded but not yet durable.
#[derive(Debug)]
#[must_use = "a staged add is either applied or abandoned"]
pub struct StagedAdd {
    record: Bytes,
    key: Arc<str>,
    /// The amount added; 0 for a checkpoint.
    delta: i64,
    is_checkpoint: bool,
}

impl StagedAdd {
    pub fn record(&self) -> &Bytes {
        &self.record
    }

    pub fn key(&self) -> Arc<str> {
        Arc::clone(&self.key)
    }
}

#[derive(Debug, Clone, Copy)]
struct StagedSum {
    /// The sum once everything staged is applied.
    sum: i64,
    adds: u32,
    has_checkpoint: bool,
}

#[derive(Debug, Clone, Copy)]
struct Counter {
    sum: i64,
    /// The offset of the first record that the sum depends on: the latest checkpoint (a record of the whole sum), or
    /// the first delta.
    anchor: u64,
}

/// The sums of one shard.
#[derive(Debug, Default)]
pub struct CounterIndex {
    next_offset: u64,
    log_use: LogUse,
    sums: KeyMap<Counter>,
    /// Counters whose sum overflowed during replay. The log is damaged unless a later checkpoint replaces that sum.
    out_of_range: HashSet<Arc<str>>,
    staged: HashMap<Arc<str>, StagedSum>,
    staged_adds: usize,
}

impl CounterIndex {
    /// See [`super::LogIndex::free_some`].
    pub(super) fn free_some(&mut self) -> bool {
        self.sums.free_part()
    }

    /// An index without counters, for a log whose first offset is `base`.
    pub fn new(base: u64) -> Self {
        Self {
            next_offset: base,
            ..Self::default()
        }
    }

    /// The offset of the next record to apply.
    pub fn next_offset(&self) -> u64 {
        self.next_offset
    }

    /// How many adds are staged and neither applied nor abandoned.
    pub fn staged(&self) -> usize {
        self.staged_adds
    }

    pub fn keys(&self) -> usize {
        self.sums.len()
    }

    /// Memory the counters take, keys included.
    pub fn index_bytes(&self) -> usize {
        self.sums.bytes()
    }

    /// The durable sum; `None` if the counter was never written.
    pub fn get(&self, key: &str) -> Option<i64> {
        self.sums.get(key).map(|counter| counter.sum)
    }

    /// Stages an add. Fails if the sum, including the adds staged earlier, would overflow.
    pub(crate) fn stage_add(&mut self, key: &Arc<str>, delta: i64) -> Result<StagedAdd, Overflow> {
        let mut staged = self.staged_sum(key);
        staged.sum = staged.sum.checked_add(delta).ok_or(Overflow)?;
        let record = CounterRecord::Delta { key, delta }.encode();
        Ok(self.stage(key, staged, record, delta, false))
    }

    fn staged_sum(&self, key: &str) -> StagedSum {
        self.staged.get(key).copied().unwrap_or(StagedSum {
            sum: self.get(key).unwrap_or(0),
            adds: 0,
            has_checkpoint: false,
        })
    }

    fn stage(
        &mut self,
        key: &Arc<str>,
        mut staged: StagedSum,
        record: Bytes,
        delta: i64,
        is_checkpoint: bool,
    ) -> StagedAdd {
        staged.adds += 1;
        staged.has_checkpoint |= is_checkpoint;
        self.staged.insert(Arc::clone(key), staged);
        self.staged_adds += 1;
        StagedAdd {
            record,
            key: Arc::clone(key),
            delta,
            is_checkpoint,
        }
    }

    /// The log's size, and the bytes that compaction would keep: one checkpoint for each counter.
    pub fn log_use(&self) -> &LogUse {
        &self.log_use
    }

    /// Starts a compaction pass and returns its cut: the offset of the next record to apply.
    pub fn begin_compaction(&mut self) -> u64 {
        self.log_use.begin(self.next_offset, self.sums.len());
        self.next_offset
    }

    pub(super) fn offsets(&self) -> impl Iterator<Item = u64> + '_ {
        self.sums.iter().map(|(_, counter)| counter.anchor)
    }

    /// Ends a compaction pass. `raised` says that the log was trimmed to the cut.
    pub fn end_compaction(&mut self, raised: bool) {
        self.log_use.end(raised);
    }

    /// Stages a checkpoint for the counter of `record`, which lies below the cut, unless the
    /// counter has one above the cut or in flight. The checkpoint's sum includes the adds staged
    /// before it.
    pub(crate) fn stage_checkpoint(
        &mut self,
        record: &[u8],
    ) -> Result<Copy<StagedAdd>, RecordFault> {
        let (CounterRecord::Delta { key, .. } | CounterRecord::Checkpoint { key, .. }) =
            CounterRecord::decode(record)?;
        let counter = self.sums.get(key);
        if counter.is_none_or(|counter| !self.log_use.is_below_cut(counter.anchor)) {
            return Ok(Copy::Dead);
        }
        let key: Arc<str> = Arc::from(key);
        let staged = self.staged_sum(&key);
        if staged.has_checkpoint {
            return Ok(Copy::Busy);
        }
        let sum = staged.sum;
        let record = CounterRecord::Checkpoint { key: &key, sum }.encode();
        Ok(Copy::Staged(self.stage(&key, staged, record, 0, true)))
    }

    /// Applies an add that is durable at `offset`, and returns the new sum.
    pub fn applied(&mut self, add: StagedAdd, offset: u64) -> i64 {
        self.unstage(&add.key, 0);
        self.note_record(offset, add.record.len());
        let before = self.get(&add.key).unwrap_or(0);
        let sum = before.checked_add(add.delta);
        self.next_offset = offset + 1;
        let sum = sum.expect("CACHE-3: an add that was checked does not fit");
        self.set(&add.key, sum, offset, add.is_checkpoint);
        sum
    }

    /// Drops an unwritten add. The caller must drop all later adds too, because their overflow checks included it.
    pub fn abandoned(&mut self, add: StagedAdd) {
        self.unstage(&add.key, add.delta);
    }

    /// Applies a record of the log.
    pub fn replay(&mut self, offset: u64, record: &[u8]) -> Result<(), RecordFault> {
        self.note_record(offset, record.len());
        match CounterRecord::decode(record)? {
            CounterRecord::Delta { key, delta } => {
                let (sum, is_over) = self.get(key).unwrap_or(0).overflowing_add(delta);
                self.set(key, sum, offset, false);
                if is_over {
                    self.out_of_range.insert(Arc::from(key));
                }
            }
            CounterRecord::Checkpoint { key, sum } => {
                self.set(key, sum, offset, true);
                self.out_of_range.remove(key);
            }
        }
        self.next_offset = offset + 1;
        Ok(())
    }

    /// Fails if a counter's sum is out of range. Call it after the whole log has been replayed.
    pub fn check(&self) -> Result<(), RecordFault> {
        match self.out_of_range.is_empty() {
            true => Ok(()),
            false => Err(RecordFault::SumOutOfRange),
        }
    }

    fn note_record(&mut self, offset: u64, bytes: usize) {
        assert_eq!(offset, self.next_offset, "CACHE-1: a record out of order");
        self.log_use.appended(offset, bytes);
    }

    /// Sets a counter's sum as of the record at `offset`. `is_checkpoint` says that the record is a
    /// checkpoint.
    fn set(&mut self, key: &str, sum: i64, offset: u64, is_checkpoint: bool) {
        match self.sums.get_mut(key) {
            Some(counter) => {
                counter.sum = sum;
                if is_checkpoint {
                    self.log_use.moved(counter.anchor);
                    counter.anchor = offset;
                }
            }
            None => {
                self.log_use.added(HEAD_BYTES + key.len());
                let counter = Counter {
                    sum,
                    anchor: offset,
                };
                self.sums.insert(key, counter);
            }
        }
    }

    fn unstage(&mut self, key: &Arc<str>, undone: i64) {
        self.staged_adds -= 1;
        if let Some(staged) = self.staged.get_mut(key) {
            // The sum may wrap here. All later adds are abandoned too (CACHE-3), and subtracting them corrects it.
            staged.sum = staged.sum.wrapping_sub(undone);
            staged.adds -= 1;
            if staged.adds == 0 {
                self.staged.remove(key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_is_judged_against_what_is_staged_and_writes_nothing() {
        let key: Arc<str> = Arc::from("k");
        let mut index = CounterIndex::new(5);
        let first = index.stage_add(&key, i64::MAX).unwrap();
        assert_eq!(index.stage_add(&key, 1).unwrap_err(), Overflow);
        assert_eq!(index.get("k"), None, "nothing staged is visible");
        let second = index.stage_add(&key, i64::MIN).unwrap();
        assert_eq!(index.applied(first, 5), i64::MAX);
        assert_eq!(index.applied(second, 6), -1);
        assert_eq!(index.get("k"), Some(-1));
        assert_eq!(index.staged(), 0);
        let down = index.stage_add(&key, i64::MIN).unwrap_err();
        assert_eq!(down, Overflow);
    }

    #[test]
    fn what_is_undone_leaves_no_trace() {
        let key: Arc<str> = Arc::from("k");
        let mut index = CounterIndex::new(0);
        let first = index.stage_add(&key, -10).unwrap();
        let second = index.stage_add(&key, i64::MAX).unwrap();
        let third = index.stage_add(&key, 10).unwrap();
        for add in [first, second, third] {
            index.abandoned(add);
        }
        assert_eq!((index.get("k"), index.staged()), (None, 0));
        let add = index.stage_add(&key, i64::MIN).unwrap();
        assert_eq!(index.applied(add, 0), i64::MIN);
    }

    #[test]
    fn a_checkpoint_restates_the_sum_and_a_log_out_of_range_is_refused() {
        let mut index = CounterIndex::new(0);
        let delta = |delta| CounterRecord::Delta { key: "a", delta }.encode();
        index.replay(0, &delta(4)).unwrap();
        let checkpoint = CounterRecord::Checkpoint {
            key: "a",
            sum: i64::MAX,
        };
        index.replay(1, &checkpoint.encode()).unwrap();
        assert_eq!(index.get("a"), Some(i64::MAX));
        assert_eq!(index.check(), Ok(()));
        index.replay(2, &delta(1)).unwrap();
        assert_eq!(index.check(), Err(RecordFault::SumOutOfRange));
        // A partial sum may overflow if a later checkpoint replaces it.
        index.replay(3, &checkpoint.encode()).unwrap();
        assert_eq!((index.get("a"), index.check()), (Some(i64::MAX), Ok(())));
    }

    #[test]
    fn a_checkpoint_includes_the_adds_in_flight() {
        let mut index = CounterIndex::new(0);
        let first = CounterRecord::Delta { key: "k", delta: 4 }.encode();
        index.replay(0, &first).unwrap();
        index.begin_compaction();
        let _in_flight = index.stage_add(&Arc::from("k"), 3).unwrap();
        let Ok(Copy::Staged(checkpoint)) = index.stage_checkpoint(&first) else {
            panic!("the counter lies below the cut");
        };
        let expected = CounterRecord::Checkpoint { key: "k", sum: 7 };
        assert_eq!(*checkpoint.record(), expected.encode());
    }
}
