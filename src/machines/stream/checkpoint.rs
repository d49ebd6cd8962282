//! Checkpoints, which end a new leader's backward scan.
//!
//! The leader copies all values and producers to the tail of the log, and then appends one more copy record with a
//! [`Checkpoint`]. That describes only records below its own and is replicated like them, so it is true on every replica
//! that has it.

use std::collections::BTreeMap;

/// The approximate storage overhead of a copy record, beyond its payload.
const COPY_OVERHEAD_BYTES: u64 = 128;
/// The most entries of [`Checkpoint::older_copies`].
const OLDER_COPIES: usize = 32;
/// A checkpoint is due when the backlog is this many times its size. The last one is part of the backlog, so checkpoints
/// add about a quarter at most to what clients write.
const BACKLOG_RATIO: u64 = 5;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Checkpoint {
    /// No record below this offset holds a current value or the state of an unexpired producer.
    pub floor: u64,
    /// The end offset and the bytes of groups of copy records below `floor`, ascending. The scan does not reach those
    /// records, and a byte limit must not count them.
    pub older_copies: Vec<(u64, u64)>,
}

/// What a new leader would have to read.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Backlog {
    pub bytes: u64,
    /// The size of the last checkpoint's copy records, as an estimate of the next one's.
    pub checkpoint_bytes: u64,
}

impl Backlog {
    /// The backlog at which a checkpoint of `value_bytes` of state is due.
    pub(super) fn limit(&self, min_bytes: u64, value_bytes: u64) -> u64 {
        min_bytes + BACKLOG_RATIO * self.checkpoint_bytes.max(value_bytes)
    }
}

/// A run of consecutive copy records. It counts only those that the index has seen so far.
#[derive(Debug, Default)]
struct CopyRun {
    end: u64,
    records: u64,
    bytes: u64,
}

/// Where a log has copy records.
#[derive(Debug, Default)]
pub(super) struct Copies {
    /// By their first offset.
    runs: BTreeMap<u64, CopyRun>,
    /// See [`Checkpoint::older_copies`].
    pub older: Vec<(u64, u64)>,
}

impl Copies {
    pub(super) fn note(&mut self, events_end: u64, at: u64, bytes: usize) {
        let run = self.runs.entry(events_end.min(at)).or_default();
        (run.end, run.records) = (run.end.max(at + 1), run.records + 1);
        run.bytes += bytes as u64 + COPY_OVERHEAD_BYTES;
    }

    /// One past the last record below `end` that is not a copy record.
    pub(super) fn events_end(&self, end: u64) -> u64 {
        let run = self.runs.range(..end).next_back();
        run.filter(|(_, it)| it.end >= end)
            .map_or(end, |(start, _)| *start)
    }

    /// The approximate bytes of copy records in a log that starts at `base`. A group of older ones counts until all of
    /// it is trimmed, so retention errs towards keeping events.
    pub(super) fn bytes(&self, base: u64) -> u64 {
        let kept = |run: &CopyRun| {
            run.bytes.div_ceil(run.records) * run.records.min(run.end.saturating_sub(base))
        };
        let older = self.older.iter().filter(|it| it.0 > base).map(|it| it.1);
        self.runs.values().map(kept).chain(older).sum()
    }

    pub(super) fn on_trimmed(&mut self, base: u64) {
        // Keep the last run of copy records even if it was trimmed: `events_end` may still need its first offset.
        while self.runs.len() > 1 {
            match self.runs.first_entry().filter(|it| it.get().end <= base) {
                Some(run) => run.remove(),
                None => return,
            };
        }
    }

    /// The checkpoint of a log that starts at `base` and needs nothing below `floor`.
    pub(super) fn checkpoint(&self, base: u64, floor: u64) -> Checkpoint {
        let runs = self.runs.values().map(|it| (it.end, it.bytes));
        let all = self.older.iter().copied().chain(runs);
        let mut older: Vec<(u64, u64)> = Vec::new();
        for group in all.filter(|(end, _)| base < *end && *end <= floor) {
            older.push(group);
            if older.len() > OLDER_COPIES {
                let smallest = (1..older.len()).min_by_key(|at| older[at - 1].1 + older[*at].1);
                let first = smallest.map_or(0, |at| at - 1);
                let (_, bytes) = older.remove(first);
                older[first].1 += bytes;
            }
        }
        Checkpoint {
            floor,
            older_copies: older,
        }
    }

    /// The leader has appended `checkpoint`.
    pub(super) fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        self.runs.retain(|_, run| run.end > checkpoint.floor);
        self.older = checkpoint.older_copies;
    }
}
