//! One core's disk: the real storage state machine, and a model of what its logs should hold.
//!
//! Every change goes to the machine (`SimStorage`) and to a plain in-memory image of its log. The checkers read the
//! images. This module checks that the data which the machine reads or recovers equals the images.

pub(crate) mod delegate;
mod gather;
mod machine;
mod rot;
mod seam;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use felix_uring_protocol::ids::ShardId;
use storage_uring::sim::violation::broken;
use storage_uring::{AppendError, CommitError, Loss, ReadBatch};

use super::random::Choices;
use machine::Observed;

pub(crate) use super::log::{Began, Change, LogImage, LogKey, SimLog};
pub(crate) use machine::SimStorage;

/// The token (an id that matches a completion to its change) of retention's trims. The event loop gets no completion
/// for them.
pub(crate) const TRIM_TOKEN: u64 = u64::MAX;

/// Pending reads: the log, offset, byte limit and id of each.
pub(super) type Reads = Vec<(storage_uring::LogRef, u64, usize, u64)>;

#[derive(Debug, Clone)]
struct Operation {
    key: LogKey,
    change: Change,
    token: u64,
    /// The records' timestamp, if the broker's event loop submitted this append; `None` if it came through
    /// `Journal::submit`.
    time_us: Option<u64>,
    /// An append's record labels, by index of the record. The images do not model labels.
    labels: Vec<(usize, Vec<u8>)>,
}

impl Operation {
    fn new(key: LogKey, change: Change, token: u64) -> Self {
        let labels = Vec::new();
        Self {
            key,
            change,
            token,
            time_us: None,
            labels,
        }
    }
}

/// An operation that has completed or failed.
#[derive(Debug)]
pub(crate) struct Done {
    pub key: LogKey,
    pub change: Change,
    pub is_ok: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Refusal {
    /// A write or sync failed since the process started.
    Failed,
    DiskFull,
    /// The log is damaged and accepts only a `Change::Place`, which starts its rebuild.
    Damaged,
}

/// How the commit group in flight will end.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GroupEnd {
    Synced,
    /// The write or its sync failed; any part of it may have reached the disk.
    Failed,
}

/// One core's storage, with images of its logs as they are on disk and as the process sees them.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    storage: SimStorage,
    disk: BTreeMap<LogKey, LogImage>,
    /// The logs including pending changes. A log without an entry equals its image in `disk`. Cleared by a restart.
    seen: BTreeMap<LogKey, LogImage>,
    pending: VecDeque<Operation>,
    /// Operations whose write or sync failed. Some may still have reached the disk, where recovery will find them.
    failed: Vec<Operation>,
    /// Logs whose bytes on disk were corrupted.
    damaged: BTreeSet<LogKey>,
}

impl Journal {
    /// The image of the log as it is on disk, with every change that was synced or that recovery found.
    pub(crate) fn on_disk(&self, key: LogKey) -> Option<&LogImage> {
        self.disk.get(&key)
    }

    /// The time and label of each record of a log, by offset, as the device has them.
    pub(super) fn stamps(&self, key: LogKey) -> BTreeMap<u64, storage_uring::Stamp> {
        let (mut disk, mut stamps) = (self.storage.disk(), BTreeMap::new());
        let mut offsets = self.on_disk(key).map_or(0..0, |it| it.base..it.tail());
        while let Some(log) = disk.find(key).filter(|_| !offsets.is_empty()) {
            let batch = disk.read(log, offsets.start, 1 << 20).unwrap_or_default();
            for (indexes, stamp) in batch.runs() {
                stamps.extend(indexes.map(|it| (offsets.start + it as u64, stamp.clone())));
            }
            offsets.start += batch.records.len().max(1) as u64;
        }
        stamps
    }

    pub(crate) fn logs_on_disk(&self) -> impl Iterator<Item = (&LogKey, &LogImage)> {
        self.disk.iter()
    }

    /// The image of the log as the broker process sees it, including changes that are not yet durable.
    pub(crate) fn seen(&self, key: LogKey) -> LogImageRef<'_> {
        LogImageRef(self.seen.get(&key).or_else(|| self.disk.get(&key)))
    }

    /// The end offset of the durable records, lowered by any pending truncation or rebuild.
    pub(crate) fn durable_tail(&self, key: LogKey) -> u64 {
        let tail = self.disk.get(&key).map_or(0, LogImage::tail);
        let of_log = self.pending.iter().filter(|o| o.key == key);
        of_log.map(|o| lowest_kept(&o.change)).fold(tail, u64::min)
    }

    /// Replaces a log while the broker is stopped, as a restore from a backup does.
    pub(super) fn replace(&mut self, key: LogKey, image: LogImage) {
        self.disk.insert(key, image);
        // `restore` writes every log anew, without the history entries of generations that end at the log's base. Drop
        // those entries from the images too.
        for image in self.disk.values_mut().filter(|image| image.exists) {
            image.apply(&Change::RaiseBase { base: image.base });
        }
        self.damaged.remove(&key);
        self.storage.disk().restore(&self.disk, key, &self.damaged);
        for key in &self.damaged {
            self.storage.disk().corrupt(*key);
        }
        self.recover(|| false);
    }

    /// Corrupts an event of a log while the broker is stopped.
    pub(crate) fn damage(&mut self, key: LogKey) {
        self.damaged.insert(key);
        self.storage.disk().corrupt(key);
        self.recover(|| false);
    }

    /// Corrupts a log while the broker is stopped, by flipping a bit where `bytes` occur on the disk.
    pub(super) fn damage_bytes(&mut self, key: LogKey, bytes: &[u8]) {
        self.damaged.insert(key);
        self.storage.disk().flip_bit(bytes);
        self.recover(|| false);
    }

    /// Whether recovery found the log damaged and no rebuild has started since.
    pub(crate) fn is_damaged(&self, key: LogKey) -> bool {
        let is_rebuild = |o: &Operation| o.key == key && matches!(o.change, Change::Place { .. });
        self.damaged.contains(&key) && !self.pending.iter().any(is_rebuild)
    }

    pub(crate) fn has_failed(&self) -> bool {
        self.storage.disk().has_failed()
    }

    /// Whether a change of this log has failed since the process started.
    pub(crate) fn has_failed_log(&self, key: LogKey) -> bool {
        // Ignore failed trims, since no acknowledgement depends on a trim.
        let mut of_log = self.failed.iter().filter(|o| o.key == key);
        of_log.any(|o| !matches!(o.change, Change::RaiseBase { .. }))
    }

    /// Queues a change, which completes with a later commit group.
    pub(crate) fn submit(
        &mut self,
        key: LogKey,
        change: Change,
        token: u64,
        disk_is_full: bool,
    ) -> Result<(), Refusal> {
        self.set_full(disk_is_full);
        let queued = self
            .storage
            .disk()
            .submit(Operation::new(key, change, token));
        self.replay(false);
        queued.map_err(|error| match error {
            AppendError::Failed => Refusal::Failed,
            AppendError::DiskFull => Refusal::DiskFull,
            AppendError::Damaged => Refusal::Damaged,
            other => panic!("{key:?} refuses a change: {other}"),
        })
    }

    /// Starts to write the next commit group, whose size the commit machine decides. False if there is nothing to
    /// start.
    pub(crate) fn start_group(&mut self, _most: usize) -> bool {
        self.storage.disk().start_writes()
    }

    /// How much longer the commit interval holds the next commit group back.
    pub(crate) fn paced_for_us(&self) -> Option<u64> {
        self.storage.disk().paced_for_us()
    }

    /// The bytes that the device is writing.
    pub(crate) fn bytes_in_flight(&self) -> usize {
        let disk = self.storage.disk();
        let sizes = disk
            .sim
            .pending
            .iter()
            .map(|pending| match &pending.action {
                storage_uring::machine::Action::Write { data, .. } => data.len(),
                _ => 0,
            });
        sizes.sum()
    }

    /// Ends the commit group in flight, and returns its operations.
    pub(crate) fn finish_group(&mut self, end: GroupEnd, choices: &mut Choices) -> Vec<Done> {
        match end {
            GroupEnd::Synced => self.storage.disk().finish_writes(choices.chance(20)),
            GroupEnd::Failed => self.storage.disk().fail_writes(libc::EIO),
        }
        self.replay(false)
    }

    /// The device has no space for the commit group in flight: that group is undone, with all queued changes.
    pub(crate) fn finish_without_space(&mut self) -> Vec<Done> {
        self.storage.disk().fail_writes(libc::ENOSPC);
        self.replay(false)
    }

    /// Cuts the power. A random subset of the sectors of in-flight and failed writes reaches the disk.
    pub(crate) fn crash(&mut self, choices: &mut Choices) {
        let per_mille = *choices.pick(&[0, 500, 900, 1000]);
        self.recover(|| choices.chance(per_mille));
    }

    /// Returns a handle to this disk for a newly started event loop, and records the ids of the simulated `shards`.
    pub(crate) fn storage(&self, shards: Vec<ShardId>) -> SimStorage {
        self.storage.disk().shards = shards;
        self.storage.clone()
    }

    pub(crate) fn set_time(&mut self, now_us: u64) {
        self.storage.disk().sim.now_us = now_us;
    }

    pub(crate) fn set_full(&mut self, is_full: bool) {
        self.storage.disk().is_full = is_full;
    }

    /// The offset past which the event loop does not let retention trim this log.
    pub(crate) fn retention_bound(&self, key: LogKey) -> u64 {
        let disk = self.storage.disk();
        disk.find(key)
            .map_or(0, |log| disk.sim.machine.retention_bound(log))
    }

    /// The offset below which records exceed retention's age limit. Age is measured on the clock that the event loop
    /// last set with `set_retention_time`.
    pub(crate) fn expired_below(&mut self, key: LogKey) -> u64 {
        let mut disk = self.storage.disk();
        let time_us = disk.retention_origin_us + disk.sim.now_us;
        let is_limited = |log: &_| disk.sim.machine.retention(*log).age_us > 0;
        let log = disk.find(key).filter(is_limited);
        log.map_or(0, |log| disk.sim.machine.expired_below(log, time_us))
    }

    /// Notes that the retention limits allow a trim to `end`. The event loop may still forbid that trim.
    pub(crate) fn note_due(&mut self, key: LogKey, end: u64) {
        let mut disk = self.storage.disk();
        if let Some(log) = disk.find(key) {
            let due = disk.due.entry(log).or_default();
            *due = end.max(*due);
        }
    }

    /// Retention trims a log, at most to its durable tail. False when nothing is trimmed.
    pub(crate) fn trim(&mut self, key: LogKey, base: u64) -> bool {
        let base = base.min(self.durable_tail(key));
        let is_event = |o: &Operation| o.key == key && !matches!(o.change, Change::Append { .. });
        let (change, token) = (Change::RaiseBase { base }, TRIM_TOKEN);
        base > self.seen(key).base()
            && !self.pending.iter().any(is_event)
            && self
                .storage
                .disk()
                .submit(Operation::new(key, change, token))
                .is_ok()
    }

    /// Whether completions or finished reads are waiting for the event loop to poll them.
    pub(crate) fn has_completions(&self) -> bool {
        let disk = self.storage.disk();
        !disk.completions.is_empty() || !disk.finished_reads.is_empty()
    }

    pub(crate) fn pending_reads(&self) -> usize {
        self.storage.disk().reads.len()
    }

    /// Removes and returns the reads in flight, so that they cannot complete until they are resumed.
    pub(super) fn suspend_reads(&mut self) -> Reads {
        std::mem::take(&mut self.storage.disk().reads)
    }

    pub(super) fn resume_reads(&mut self, reads: Reads) {
        self.storage.disk().reads.extend(reads);
    }

    pub(crate) fn finish_read(&mut self, index: usize) {
        let mut disk = self.storage.disk();
        let (log, from, max_bytes, ticket) = disk.reads.remove(index);
        let result = disk.read(log, from, max_bytes);
        if let Err(error) = &result {
            disk.count_failed_read(from, error);
        }
        disk.finished_reads.push_back((ticket, result));
    }

    /// The oldest change that [`Self::seen`] does not include yet.
    pub(crate) fn peek_submitted(&self) -> Option<(LogKey, Change)> {
        self.storage
            .disk()
            .observed
            .iter()
            .find_map(|step| match step {
                Observed::Queued(operation) => Some((operation.key, operation.change.clone())),
                _ => None,
            })
    }

    /// Applies the machine's queued and completed operations to the images. With `one_change`, stops after the
    /// first queued one.
    pub(super) fn replay(&mut self, one_change: bool) -> Vec<Done> {
        let mut ended = Vec::new();
        let storage = self.storage.clone();
        for step in std::iter::from_fn(|| storage.disk().observed.pop_front()) {
            match step {
                Observed::Queued(operation) => {
                    self.on_queued(operation);
                    if one_change {
                        return ended;
                    }
                }
                Observed::Ended(result) => ended.push(self.on_ended(result)),
                Observed::Read(key, batch) => self.check_read(key, &batch),
            }
        }
        for key in ended
            .iter()
            .map(|done| done.key)
            .filter(|key| !self.damaged.contains(key))
        {
            let state = self.storage.disk().state(key);
            let difference = self
                .on_disk(key)
                .and_then(|image| state_difference(&state, image));
            if let Some(invariant) = difference {
                let expected = self.on_disk(key);
                broken(
                    invariant,
                    format_args!("{key:?} has {state:?}, not {expected:?}"),
                );
            }
        }
        ended
    }

    fn on_queued(&mut self, operation: Operation) {
        let key = operation.key;
        let from_disk = || self.disk.get(&key).cloned().unwrap_or_default();
        let image = self.seen.entry(key).or_insert_with(from_disk);
        let tail = image.tail();
        if matches!(operation.change, Change::Append { first, .. } if first != tail) {
            broken(1, format_args!("{operation:?} is not at the tail {tail}"));
        }
        image.apply(&operation.change);
        self.pending.push_back(operation);
    }

    fn on_ended(&mut self, result: Result<(), CommitError>) -> Done {
        let operation = self
            .pending
            .pop_front()
            .expect("one completion for each operation");
        let key = operation.key;
        match result {
            Ok(()) => {
                self.disk.entry(key).or_default().apply(&operation.change);
                if matches!(operation.change, Change::Place { .. }) {
                    self.damaged.remove(&key);
                }
            }
            Err(CommitError::DiskFull) => drop(self.seen.remove(&key)),
            Err(CommitError::StorageFailed) => self.failed.push(operation.clone()),
        }
        Done {
            key,
            change: operation.change,
            is_ok: result.is_ok(),
        }
    }

    fn check_read(&self, key: LogKey, batch: &ReadBatch) {
        let image = LogImageRef(self.on_disk(key));
        for (offset, record) in (batch.first_offset..).zip(&batch.records) {
            if image.record(offset) != Some(record) {
                broken(
                    5,
                    format_args!("{key:?} reads a record at {offset} that is not stored there"),
                );
            }
        }
    }

    /// Restarts the machine, and checks that each log holds all its synced changes and a prefix of the unsynced ones.
    fn recover(&mut self, sector_survives: impl FnMut() -> bool) {
        self.replay(false);
        self.storage.disk().restart(sector_survives);
        self.seen.clear();
        let unsynced: Vec<_> = self
            .failed
            .drain(..)
            .chain(self.pending.drain(..))
            .collect();
        let mut keys: BTreeSet<_> = self.disk.keys().chain(&self.damaged).copied().collect();
        keys.extend(unsynced.iter().map(|o| o.key));
        for key in keys {
            let of_log = unsynced.iter().filter(|o| o.key == key);
            self.check_recovered(key, of_log.flat_map(|o| o.change.steps()));
        }
    }

    fn check_recovered(&mut self, key: LogKey, mut unsynced: impl Iterator<Item = Change>) {
        let (found, loss) = self.storage.disk().recovered(key);
        let is_rotten = loss == Some(Loss::Records) && self.storage.disk().rotten.contains(&key);
        if loss.is_some() && !is_rotten {
            if !self.damaged.contains(&key) {
                broken(6, format_args!("{key:?} is intact and recovery refuses it"));
            }
            return;
        }
        let empty = LogImage::default();
        loop {
            let image = self.disk.get(&key).unwrap_or(&empty);
            let has_records = match is_rotten {
                true => self.storage.disk().is_damaged_copy(key, image),
                false => found.records == image.records,
            };
            let is_wrong = self.damaged.contains(&key) || !has_records;
            let Some(invariant) = is_wrong.then_some(6).or(state_difference(&found, image)) else {
                return;
            };
            let Some(change) = unsynced.next() else {
                broken(
                    invariant,
                    format_args!("{key:?} is recovered as {found:?}, not {image:?}"),
                );
            };
            // A damaged log accepts no change before the `Place` that rebuilds it. So if any change survived the crash,
            // the log is no longer damaged.
            self.damaged.remove(&key);
            self.disk.entry(key).or_default().apply(&change);
        }
    }
}

/// If the logs differ in base, accepted generation or generation history: the number of the invariant (in
/// `docs/internals/invariants.md`) that this breaks.
fn state_difference(found: &LogImage, expected: &LogImage) -> Option<u8> {
    let differences = [
        (4, found.base != expected.base),
        (8, found.accepted != expected.accepted),
        (12, found.history != expected.history),
    ];
    differences
        .into_iter()
        .find_map(|(invariant, differs)| differs.then_some(invariant))
}

/// The offset from which a change removes existing records; `u64::MAX` if it removes none from the end.
fn lowest_kept(change: &Change) -> u64 {
    match change {
        Change::Truncate { to } => *to,
        Change::Place { base } => *base,
        Change::Append { .. }
        | Change::Accept { .. }
        | Change::Begin { .. }
        | Change::RaiseBase { .. } => u64::MAX,
    }
}

/// A log as its process sees it. A log that does not exist reads as empty at offset 0.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LogImageRef<'a>(Option<&'a LogImage>);

impl<'a> LogImageRef<'a> {
    pub(crate) fn image(self) -> Option<&'a LogImage> {
        self.0
    }

    pub(crate) fn base(self) -> u64 {
        self.0.map_or(0, |image| image.base)
    }

    pub(crate) fn tail(self) -> u64 {
        self.0.map_or(0, LogImage::tail)
    }

    pub(crate) fn accepted(self) -> u64 {
        self.0.map_or(0, |image| image.accepted)
    }

    pub(crate) fn history(self) -> &'a [Began] {
        self.0.map_or(&[], |image| &image.history)
    }

    pub(crate) fn record(self, offset: u64) -> Option<&'a Bytes> {
        self.0.and_then(|image| image.record(offset))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: LogKey = LogKey {
        shard: 0,
        log: SimLog::Stream,
    };

    fn append(journal: &mut Journal, first: u64, n: u64) {
        let records = (0..n)
            .map(|i| Bytes::from(format!("r{}", first + i)))
            .collect();
        let change = Change::Append {
            generation: 0,
            first,
            records,
        };
        journal.submit(KEY, change, first, false).unwrap();
    }

    #[test]
    fn only_a_sync_makes_durable_and_a_crash_keeps_a_group_whole_or_not_at_all() {
        let mut seen = std::collections::BTreeSet::new();
        for seed in 0..20 {
            let mut choices = Choices::new(seed, 2);
            let mut journal = Journal::default();
            append(&mut journal, 0, 2);
            assert!(journal.start_group(8));
            assert_eq!(journal.durable_tail(KEY), 0);
            journal.finish_group(GroupEnd::Synced, &mut choices);
            assert_eq!(journal.durable_tail(KEY), 2);
            append(&mut journal, 2, 2);
            append(&mut journal, 4, 2);
            assert!(journal.start_group(2));
            append(&mut journal, 6, 1);
            assert_eq!(journal.seen(KEY).tail(), 7);
            journal.crash(&mut choices);
            let tail = journal.durable_tail(KEY);
            assert!((2..=6).contains(&tail), "what was not in the group is gone");
            seen.insert(tail);
        }
        assert_eq!(seen.into_iter().collect::<Vec<_>>(), [2, 6]);
    }

    #[test]
    fn a_failed_sync_is_final_until_the_process_ends() {
        let mut choices = Choices::new(1, 2);
        let mut journal = Journal::default();
        append(&mut journal, 0, 1);
        journal.start_group(8);
        append(&mut journal, 1, 1);
        let done = journal.finish_group(GroupEnd::Failed, &mut choices);
        assert!(done.iter().all(|done| !done.is_ok) && done.len() == 2);
        assert_eq!(journal.durable_tail(KEY), 0);
        let again = journal.submit(KEY, Change::Accept { generation: 1 }, 9, false);
        assert_eq!(again, Err(Refusal::Failed));
        journal.crash(&mut choices);
        assert!(!journal.has_failed());
    }

    #[test]
    fn a_damaged_log_is_usable_only_once_its_rebuild_is_durable() {
        let mut choices = Choices::new(3, 2);
        let mut journal = Journal::default();
        append(&mut journal, 0, 2);
        journal.start_group(8);
        journal.finish_group(GroupEnd::Synced, &mut choices);
        journal.damage(KEY);
        let accept = Change::Accept { generation: 4 };
        let refused = journal.submit(KEY, accept.clone(), 1, false);
        assert_eq!(refused, Err(Refusal::Damaged));
        let place = Change::Place { base: 5 };
        assert_eq!(journal.submit(KEY, place.clone(), 2, false), Ok(()));
        assert!(!journal.is_damaged(KEY));
        journal.crash(&mut choices);
        assert!(journal.is_damaged(KEY), "nothing of it was in flight");
        assert_eq!(journal.submit(KEY, place, 3, false), Ok(()));
        assert_eq!(journal.submit(KEY, accept, 4, false), Ok(()));
        journal.start_group(8);
        journal.finish_group(GroupEnd::Synced, &mut choices);
        journal.crash(&mut choices);
        assert!(!journal.is_damaged(KEY));
        assert_eq!(journal.seen(KEY).tail(), 5);
    }

    #[test]
    fn history_follows_truncation_base_and_placing() {
        let mut image = LogImage::default();
        let begin = |generation| Change::Begin {
            generation,
            leader: 0,
        };
        let records = |n| Change::Append {
            generation: 0,
            first: 0,
            records: vec![Bytes::new(); n],
        };
        image.apply(&begin(1));
        image.apply(&records(5));
        image.apply(&begin(2));
        image.apply(&begin(3));
        let starts = |image: &LogImage| -> Vec<_> {
            let entries = image.history.iter();
            entries.map(|e| (e.generation, e.start)).collect()
        };
        assert_eq!(starts(&image), [(1, 0), (3, 5)]);
        image.apply(&records(3));
        image.apply(&begin(4));
        image.apply(&Change::Truncate { to: 7 });
        assert_eq!(starts(&image), [(1, 0), (3, 5)]);
        image.apply(&Change::RaiseBase { base: 5 });
        assert_eq!(starts(&image), [(3, 5)]);
        image.apply(&Change::Place { base: 50 });
        assert_eq!((image.tail(), image.accepted), (50, 4));
        assert!(image.history.is_empty());
    }
}
