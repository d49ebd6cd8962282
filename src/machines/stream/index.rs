//! A leader's in-memory index of one stream shard's idempotent producers and key-value state.
//!
//! The index covers everything that this leader appended. Older records are read backwards (the *scan*), and only as
//! far as a lookup needs, because the first record found for a producer or key is its newest. Checkpoints and skip hints
//! bound the scan.
//!
//! The scan keeps tombstones, to ignore the older values of deleted keys. If memory for keys runs out, the log is
//! *replayed* forwards instead, which needs no tombstones.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use felix_uring_protocol::wire::internal::{Mark, RecordRole};
use storage_uring::ReadBatch;

use super::checkpoint::{Backlog, Copies};
use super::commit::CommitRecord;
use super::copy::CopyRecord;
use super::floor::HeadTrim;
use super::keys::{Keys, Place, copy_size};
use super::label::{Label, Labels};
use super::limits::IndexLimits;
use super::plan::{Plan, Sequenced};
use super::producers::{Producers, Unread, Verdict};
use super::scan::{Found, Scan};
use crate::Failure;

/// The most producers in one copy record, which keeps it below 700 KiB.
const PRODUCERS_PER_COPY: usize = 512;
/// The most keys that the description of a loss names.
const MAX_NAMED_KEYS: usize = 100;

/// The result of looking up a key in a stream's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateAt {
    /// The offset of the commit that wrote the key; `None` if it has no value.
    pub version: Option<u64>,
    /// The offset of the record that holds its value.
    pub held_at: Option<u64>,
    /// The offset of the last commit.
    pub as_of: Option<u64>,
}

#[derive(Debug, Default)]
pub struct StreamIndex {
    pub(super) limits: IndexLimits,
    scan: Scan,
    producers: Producers,
    keys: Keys,
    copies: Copies,
    pub(super) backlog: Backlog,
    /// Only plain records have been seen: no commit, producer batch or copy record.
    is_plain: bool,
    last_commit: Option<u64>,
    /// The newest head trim, which checkpoints repeat.
    trim: Option<HeadTrim>,
    /// The index is incomplete: it ran out of memory for keys while reading the log.
    lacks_keys: bool,
    /// The offsets that the forward replay has yet to read, once it has begun.
    replay: Option<Range<u64>>,
    end: u64,
}

impl StreamIndex {
    /// An empty index of a log that has no commit, producer batch or copy record from `end` on.
    pub fn new(end: u64, limits: IndexLimits) -> Self {
        Self {
            limits,
            scan: Scan::new(end, limits),
            is_plain: true,
            end,
            ..Self::default()
        }
    }

    /// The offset from which the log holds no commit, producer batch or copy record.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn producers(&self) -> usize {
        self.producers.len()
    }

    pub fn state_bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Whether keys were left out for lack of memory.
    pub fn lacks_keys(&self) -> bool {
        self.lacks_keys
    }

    /// Whether so many keys were deleted that rebuilding the index may save much memory.
    pub fn is_sparse(&self) -> bool {
        self.keys.is_sparse()
    }

    pub fn forget_oldest_producers(&mut self) {
        self.producers.forget_oldest();
    }

    /// The offset below which the log has not been scanned.
    pub fn unread_end(&self) -> u64 {
        self.scan.below
    }

    /// Whether a log that starts at `base` has been scanned completely.
    pub(crate) fn knows_all(&self, base: u64) -> bool {
        self.scan.below <= base
    }

    /// Whether the records seen so far include no commit, producer batch or copy record.
    pub(crate) fn is_plain(&self) -> bool {
        self.is_plain
    }

    /// Whether a write that is conditional on being appended at offset `expected` may proceed: `expected` is `tail`, or
    /// only copy records lie between the two. `None` until more of the log has been read.
    pub fn is_next(&self, expected: u64, base: u64, tail: u64) -> Option<bool> {
        let is_last_unread = self.scan.below >= tail && !self.knows_all(base);
        (expected >= tail || !is_last_unread)
            .then(|| (self.events_end(tail)..=tail).contains(&expected))
    }

    /// Decides for each batch whether to append it, answer it as a duplicate or refuse it. `None` until
    /// more of the log, which starts at `base`, has been scanned.
    pub fn plan(&self, of: &Sequenced, publisher: &str, base: u64, now_us: u64) -> Option<Plan> {
        let is_recent = self.scan.done_bytes < self.limits.recent_bytes
            || self.scan.reached_us > before(now_us, self.limits.recent);
        let unread = match is_recent {
            _ if self.knows_all(base) => Unread::Nothing,
            true => Unread::Recent,
            false => Unread::Old,
        };
        let mut plan = Plan {
            verdicts: Vec::with_capacity(of.batches.len()),
            labels: Labels::with_capacity(of.batches.len(), publisher.len()),
            records: 0,
            duplicates_end: 0,
        };
        let (producer, publisher) = (of.producer, Some(publisher.as_bytes()));
        for (sequence, batch) in of.numbered() {
            let verdict = match plan.records {
                0 => self.producers.decide(producer, sequence, batch, unread)?,
                _ => Verdict::WHOLE,
            };
            match verdict {
                Verdict::Append { skip, .. } => {
                    let len = (batch.len() - skip) as u32;
                    let roles = [
                        RecordRole::Opens {
                            producer,
                            sequence,
                            len,
                        },
                        RecordRole::Continues,
                    ];
                    for (index, role) in (plan.records..).zip(roles).take(len as usize) {
                        plan.labels.push(index, Mark { role, publisher }, None);
                    }
                    plan.records += len as usize;
                }
                Verdict::Duplicate { end, .. } => plan.duplicates_end = end,
                Verdict::Refuse(_) => {}
            }
            plan.verdicts.push(verdict);
        }
        Some(plan)
    }

    /// Updates the producer's state after the records that `plan` selected were appended at offset `at`.
    pub fn on_appended(&mut self, of: &Sequenced, plan: &Plan, mut at: u64, now_us: u64) {
        if plan.records == 0 {
            return;
        }
        let producer = self.producers.entry(of.producer);
        for (verdict, (sequence, batch)) in plan.verdicts.iter().zip(of.numbered()) {
            if let Verdict::Append { skip, .. } = verdict {
                producer.on_appended(sequence, batch, at, now_us);
                at += (batch.len() - skip) as u64;
                (self.end, self.is_plain) = (at, false);
            }
        }
    }

    /// Whether the commit `record` names a key that the index does not hold yet.
    pub fn lacks_key_of(&self, record: &[u8]) -> bool {
        CommitRecord::read(record).any(|(key, _)| self.keys.get(key).is_none())
    }

    /// Indexes the keys of the commit `record`, which was appended at `offset` to a log that starts at `base`.
    pub fn on_commit(&mut self, offset: u64, record: &[u8], base: u64) {
        let knows_all = self.knows_all(base) && !self.lacks_keys && self.next_replayed().is_none();
        for (key, value) in CommitRecord::read(record) {
            let (version, at) = (offset, offset);
            match value {
                None if knows_all => self.keys.remove(key),
                _ => self.keys.set(
                    key,
                    value.map(|it| (Place { version, at }, copy_size(key, it))),
                ),
            };
        }
        (self.last_commit, self.end, self.is_plain) = (Some(offset), offset + 1, false);
    }

    /// The record of `trim` was appended.
    pub fn on_head_trim(&mut self, trim: HeadTrim) {
        self.end = trim.at + 1;
        self.trim = Some(trim);
    }

    /// Looks up `key`; `Ok(None)` until more of the log has been read. Fails if the key may have been left
    /// out for lack of memory.
    pub fn state(&self, key: &str, base: u64) -> Result<Option<StateAt>, Failure> {
        // During a replay, trust only values appended after its start: a record not yet replayed may overwrite an older
        // value.
        let unsure = self.replay.as_ref().filter(|it| !it.is_empty());
        let is_sure =
            |it: &Option<Place>| it.zip(unsure).is_none_or(|(it, left)| it.at >= left.end);
        let place = match self.keys.get(key).filter(is_sure) {
            Some(place) => place.filter(|it| it.at >= base),
            None if self.lacks_keys => return Err(Failure::IndexFull),
            None if !self.knows_all(base) || unsure.is_some() => return Ok(None),
            None => None,
        };
        Ok(Some(StateAt {
            version: place.map(|it| it.version),
            held_at: place.map(|it| it.at),
            as_of: self.last_commit,
        }))
    }

    /// Tells an operator which of the state's keys depend on the records at `offsets`. `None` if the index has not seen
    /// those records.
    pub fn describe_loss(&self, offsets: Range<u64>) -> Option<String> {
        if self.scan.below > offsets.start || self.lacks_keys || self.next_replayed().is_some() {
            return None;
        }
        let count = self.keys.count_in(offsets.clone());
        let mut named = Vec::from_iter(self.keys.held_in(offsets).take(count.min(MAX_NAMED_KEYS)));
        named.sort_unstable();
        Some(match count - named.len() {
            _ if count == 0 => "no key's current value".to_owned(),
            0 => format!("the current values of the keys {named:?}"),
            more => format!("the current values of the keys {named:?} and of {more} more"),
        })
    }

    /// The offset of the backward scan's next read; `None` once every record from `base` on has been scanned.
    pub fn next_read(&mut self, base: u64) -> Option<u64> {
        (self.scan.below > base).then(|| self.scan.next_read(base))
    }

    /// How many bytes to read at [`Self::next_read`], at most `max`.
    pub fn read_bytes(&self, max: usize) -> usize {
        self.scan.read_bytes().clamp(1, max as u64) as usize
    }

    /// Appends have added `bytes` to what a new leader would read.
    pub fn add_backlog(&mut self, bytes: u64) {
        self.backlog.bytes += bytes;
    }

    /// Indexes the records read at [`Self::next_read`]. If `is_full` (no memory is left for keys), no further keys are
    /// added, now or later.
    pub fn on_records(&mut self, batch: &ReadBatch, is_full: bool) {
        let Some((findings, backlog)) = self.scan.on_records(batch) else {
            return;
        };
        self.add_backlog(backlog);
        for found in findings {
            self.is_plain = false;
            match found {
                Found::Batch(Some((id, sequence, len)), run) => {
                    self.producers.on_found(id, sequence, len, run)
                }
                Found::Batch(None, _) => {}
                Found::Commit(at, keys) => {
                    self.last_commit.get_or_insert(at);
                    for (key, size) in keys.iter().rev() {
                        let place = size.map(|size| (Place { version: at, at }, size));
                        self.on_found_key(key, place, is_full);
                    }
                }
                Found::Copy(at, bytes, copy) => {
                    self.on_found_copy(at, bytes, &copy);
                    self.last_commit = self.last_commit.or(copy.last_commit);
                    for &(ref key, version) in &copy.keys {
                        let value = (Place { version, at }, bytes / copy.keys.len());
                        self.on_found_key(key, Some(value), is_full);
                    }
                    for producer in &copy.producers {
                        self.producers.on_found_copy(at, producer);
                    }
                }
            }
        }
        self.scan.end_at_floor();
    }

    fn on_found_copy(&mut self, at: u64, bytes: usize, copy: &CopyRecord<Box<str>>) {
        self.trim = self.trim.take().or_else(|| copy.trim.clone());
        // A trim record is a client's write, so a conditional write must not pass over it.
        let is_trim_record = copy.trim.as_ref().is_some_and(|it| it.at == at);
        if is_trim_record || self.scan.floor.is_some_and(|floor| at < floor) {
            return;
        }
        self.copies.note(copy.events_end, at, bytes);
        self.backlog.checkpoint_bytes += bytes as u64;
        if copy.is_placeholder() {
            // The lost record may have been one of the checkpoint's copies, whose originals lie below its floor.
            (self.scan.floor, self.copies.older) = (None, Vec::new());
        } else if let (None, Some(checkpoint)) = (self.scan.floor, &copy.checkpoint) {
            self.scan.floor = Some(checkpoint.floor.min(at));
            self.copies.older.clone_from(&checkpoint.older_copies);
        }
    }

    fn on_found_key(&mut self, key: &str, place: Option<(Place, usize)>, is_full: bool) {
        if self.keys.get(key).is_none() {
            self.lacks_keys |= is_full;
            if !self.lacks_keys {
                self.keys.set(key, place);
            }
        }
    }
}

/// The operations with which [`super::Carry`] preserves values and producers in copy records before a trim.
impl StreamIndex {
    /// Ends the scan, because the caller knows that the unread records are plain.
    pub(super) fn skip_unread(&mut self) {
        self.scan = Scan::new(0, self.limits);
    }

    /// Clears the keys to rebuild them by a forward replay, which needs no entries for deleted keys.
    /// Returns false if a replay has been tried before.
    pub(super) fn begin_replay(&mut self, base: u64) -> bool {
        let is_first = self.replay.is_none();
        if is_first {
            (self.keys, self.lacks_keys) = (Keys::default(), false);
            self.replay = Some(base..self.end);
        }
        is_first
    }

    /// The offset of the forward replay's next read, whose records go to [`Self::on_replayed`].
    pub(super) fn next_replayed(&self) -> Option<u64> {
        let left = self.replay.as_ref().filter(|_| !self.lacks_keys)?;
        (!left.is_empty()).then_some(left.start)
    }

    /// Applies the next records of the forward replay. The replay fails if `is_full` (no memory is left for keys).
    pub(super) fn on_replayed(&mut self, batch: &ReadBatch, is_full: bool) {
        self.lacks_keys = is_full;
        let Some(left) = self.replay.as_mut().filter(|_| !is_full) else {
            return;
        };
        let records = batch.records.iter().zip(Label::of_each(batch));
        for (at, (record, label)) in (batch.first_offset..left.end).zip(records) {
            if label.mark.role != RecordRole::Commit {
                continue;
            }
            let copied = CopyRecord::<&str>::decode(record).map_or(Vec::new(), |it| it.keys);
            let versions = copied
                .into_iter()
                .map(|it| it.1)
                .chain(std::iter::repeat(at));
            for ((key, value), version) in CommitRecord::read(record).zip(versions) {
                let known = self.keys.get(key);
                match value {
                    _ if known.is_some_and(|it| it.is_none_or(|it| it.at >= left.end)) => {}
                    Some(value) => self
                        .keys
                        .set(key, Some((Place { version, at }, copy_size(key, value)))),
                    None => self.keys.remove(key),
                }
            }
        }
        left.start = batch.next_offset;
    }

    /// The backlog at which the next checkpoint is due.
    pub(super) fn backlog_limit(&self) -> u64 {
        self.backlog
            .limit(self.limits.checkpoint_bytes, self.keys.live_bytes())
    }

    pub(super) fn has_commits(&self) -> bool {
        self.last_commit.is_some()
    }

    /// The offset of the first record at or above `from` that holds some key's current value.
    pub(super) fn first_value(&self, from: u64) -> Option<u64> {
        self.keys.first_record(from)
    }

    /// The offset of the oldest record that is needed to recover the state of an unexpired producer.
    pub(super) fn first_producer(&self, now_us: u64) -> Option<u64> {
        let since_us = before(now_us, self.limits.producer_life);
        self.producers.needs(since_us).map(|(_, at)| at).min()
    }

    /// The unexpired producers whose state is recovered from a record below `end`, sorted for determinism.
    pub(super) fn producers_below(&self, end: u64, now_us: u64) -> Vec<u64> {
        let since_us = before(now_us, self.limits.producer_life);
        let needs = self.producers.needs(since_us).filter(|(_, at)| *at < end);
        let mut ids: Vec<u64> = needs.map(|(id, _)| id).collect();
        ids.sort_unstable();
        ids
    }

    /// One past the last record below `end` that is not a copy record.
    pub(super) fn events_end(&self, end: u64) -> u64 {
        self.copies.events_end(end)
    }

    /// The approximate bytes of copy records in a log that starts at `base`.
    pub fn copied_bytes(&self, base: u64) -> u64 {
        self.copies.bytes(base)
    }

    pub(super) fn on_trimmed(&mut self, base: u64) {
        self.copies.on_trimmed(base);
    }

    fn empty_copy<'a>(&self, tail: u64) -> CopyRecord<&'a str> {
        CopyRecord {
            events_end: self.events_end(tail),
            last_commit: self.last_commit,
            ..CopyRecord::default()
        }
    }

    /// Encodes copy records, to be appended at `tail`, of the current values in `batch` below offset
    /// `end`.
    pub(super) fn copy_values(&self, batch: &ReadBatch, end: u64, tail: u64) -> Vec<Vec<u8>> {
        let (mut copies, mut copy) = (Vec::new(), self.empty_copy(tail));
        let (mut values, mut bytes) = (Vec::new(), 0);
        let records = batch.records.iter().zip(Label::of_each(batch));
        for (at, (record, label)) in (batch.first_offset..end).zip(records) {
            if label.mark.role != RecordRole::Commit {
                continue;
            }
            // A commit may change a key more than once; the map keeps only the last change.
            for (key, value) in CommitRecord::read(record).collect::<BTreeMap<_, _>>() {
                let place = self.keys.get(key).flatten().filter(|it| it.at == at);
                let Some((place, value)) = place.zip(value) else {
                    continue;
                };
                let size = copy_size(key, value);
                if bytes > 0 && bytes + size > self.limits.copy_bytes {
                    copies.push(copy.encode(&values));
                    (copy, values, bytes) = (self.empty_copy(tail), Vec::new(), 0);
                }
                copy.keys.push((key, place.version));
                values.push(value);
                bytes += size;
            }
        }
        copies.extend((bytes > 0).then(|| copy.encode(&values)));
        copies
    }

    /// Removes up to `PRODUCERS_PER_COPY` producers from `ids` and encodes them as one copy record, to be
    /// appended at `tail`.
    pub(super) fn copy_producers(&self, ids: &mut Vec<u64>, tail: u64) -> Option<Vec<u8>> {
        let mut copy = self.empty_copy(tail);
        let taken = ids.drain(ids.len().saturating_sub(PRODUCERS_PER_COPY)..);
        copy.producers = taken.filter_map(|id| self.producers.snapshot(id)).collect();
        (!copy.producers.is_empty()).then(|| copy.encode(&[]))
    }

    /// Encodes the copy record that ends a checkpoint, to be appended at `tail`. The index must be complete.
    pub(super) fn checkpoint(&self, base: u64, tail: u64, now_us: u64) -> Vec<u8> {
        let needed = self
            .first_value(base)
            .into_iter()
            .chain(self.first_producer(now_us));
        let mut copy = self.empty_copy(tail);
        copy.trim.clone_from(&self.trim);
        copy.checkpoint = Some(self.copies.checkpoint(base, needed.fold(tail, u64::min)));
        copy.encode(&[])
    }

    /// Indexes a copy record that was appended at offset `at`. True if it ends a checkpoint.
    pub(super) fn on_copy(&mut self, at: u64, record: &[u8]) -> bool {
        let Some(copy) = CopyRecord::<&str>::decode(record) else {
            return false;
        };
        for &(key, version) in &copy.keys {
            let value = (Place { version, at }, record.len() / copy.keys.len());
            self.keys.set(key, Some(value));
        }
        for producer in &copy.producers {
            self.producers.on_copied(at, producer);
        }
        let is_checkpoint = copy.checkpoint.is_some();
        if let Some(checkpoint) = copy.checkpoint {
            self.copies.on_checkpoint(checkpoint);
        }
        self.copies.note(copy.events_end, at, record.len());
        self.end = at + 1;
        is_checkpoint
    }
}

fn before(now_us: u64, span: Duration) -> u64 {
    now_us.saturating_sub(span.as_micros() as u64)
}
