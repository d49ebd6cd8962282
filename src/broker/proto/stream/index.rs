//! A leader's in-memory index of one stream shard's idempotent producers and key-value state.
//!
//! The index covers everything that this leader appended. Older records are read backwards (the *scan*), and only as
//! far as a lookup needs, because the first record found for a producer or key is its newest.
//!
//! The scan keeps tombstones, to ignore the older values of deleted keys. If memory for keys runs out, the log is
//! *replayed* forwards instead, which needs no tombstones.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use storage_uring::ReadBatch;

use super::commit::CommitRecord;
use super::copy::CopyRecord;
use super::keys::{Keys, Place};
use super::label::{Label, Labels};
use super::producers::{Producers, Unread, Verdict};
use super::scan::{Found, Scan};
use crate::proto::cache::CacheFailure;
use crate::wire::client::messages::RefusedReason;
use crate::wire::internal::{Mark, Payloads, RecordRole};

/// The most producers in one copy record, which keeps it below 700 KiB.
const PRODUCERS_PER_COPY: usize = 512;
/// The approximate storage overhead of a copy record, beyond its payload.
const COPY_OVERHEAD_BYTES: u64 = 128;

/// Limits for the stream indexes of one core.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexLimits {
    /// The most producers remembered; a producer counts once for each shard that it writes to.
    pub producers: usize,
    /// The most memory, in bytes, for the keys of the streams' state.
    pub state_bytes: usize,
    /// How far back the log is searched for a duplicate of a producer's first batch: `recent_bytes` or
    /// `recent`, whichever reaches further.
    pub recent_bytes: u64,
    pub recent: Duration,
    /// How long after its last batch a producer's state is still preserved in copy records.
    pub producer_life: Duration,
    /// The most bytes of keys and values in one copy record, unless it has only one key.
    pub copy_bytes: usize,
    /// How many records the backward scan reads in its first step.
    pub first_range: u64,
}

impl Default for IndexLimits {
    fn default() -> Self {
        Self {
            producers: crate::limits::MAX_PRODUCERS_PER_CORE,
            state_bytes: crate::limits::STATE_INDEX_BYTES_PER_CORE,
            recent_bytes: crate::limits::FIRST_BATCH_SEARCH_BYTES,
            recent: crate::limits::FIRST_BATCH_SEARCH_TIME,
            producer_life: crate::limits::PRODUCER_LIFE,
            copy_bytes: 256 << 10,
            first_range: 256,
        }
    }
}

/// Non-empty batches of one producer, with consecutive sequence numbers.
#[derive(Debug)]
pub struct Sequenced {
    pub producer: u64,
    pub first_sequence: u64,
    pub batches: Vec<Payloads>,
}

/// The first offset of a producer's batch, or why it was refused. The offset is `None` if a resend completed a partly
/// stored batch and other records lie between the parts.
pub(crate) type Produced = Result<Option<u64>, RefusedReason>;

/// For each of the [`Sequenced`] batches, whether to append it; and the labels of the records to append.
pub(crate) struct Plan {
    verdicts: Vec<Verdict>,
    pub labels: Labels,
    /// The number of records to append.
    pub records: usize,
    /// The stored originals of duplicate batches lie below this offset.
    pub duplicates_end: u64,
}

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

/// A run of consecutive copy records. It counts only those that the index has seen so far.
#[derive(Debug, Default)]
struct CopyRun {
    end: u64,
    records: u64,
    bytes: u64,
}

#[derive(Debug, Default)]
pub(crate) struct StreamIndex {
    limits: IndexLimits,
    scan: Scan,
    producers: Producers,
    keys: Keys,
    /// Runs of consecutive copy records, by their first offset.
    copies: BTreeMap<u64, CopyRun>,
    /// Only plain records have been seen: no commit, producer batch or copy record.
    is_plain: bool,
    last_commit: Option<u64>,
    /// The index is incomplete: it ran out of memory for keys while reading the log.
    lacks_keys: bool,
    /// The offsets that the forward replay has yet to read, once it has begun.
    replay: Option<Range<u64>>,
    end: u64,
}

impl Sequenced {
    fn numbered(&self) -> impl Iterator<Item = (u64, &Payloads)> {
        let sequences = (0..).map(|later| self.first_sequence.saturating_add(later));
        sequences.zip(&self.batches)
    }
}

impl Plan {
    pub(crate) fn payloads<'a>(&self, of: &'a Sequenced) -> Vec<&'a [u8]> {
        let mut payloads = Vec::with_capacity(self.records);
        for (verdict, batch) in self.verdicts.iter().zip(&of.batches) {
            if let Verdict::Append { skip, .. } = verdict {
                payloads.extend(batch.iter().skip(*skip));
            }
        }
        payloads
    }

    /// The outcome of each batch if the records are appended at offset `at`.
    pub(crate) fn outcomes(&self, of: &Sequenced, mut at: u64) -> Vec<Produced> {
        let outcome = |(verdict, batch): (&Verdict, &Payloads)| match *verdict {
            Verdict::Append { skip, begun_at } => {
                let first = at - skip as u64;
                at += (batch.len() - skip) as u64;
                Ok((skip == 0 || begun_at == Some(first)).then_some(first))
            }
            Verdict::Duplicate { offset, .. } => Ok(offset),
            Verdict::Refuse(ref reason) => Err(reason.clone()),
        };
        self.verdicts.iter().zip(&of.batches).map(outcome).collect()
    }

    pub(crate) fn duplicates(&self) -> usize {
        let verdicts = self.verdicts.iter();
        verdicts
            .filter(|it| matches!(it, Verdict::Duplicate { .. }))
            .count()
    }
}

impl StreamIndex {
    /// An empty index of a log that has no commit, producer batch or copy record from `end` on.
    pub(crate) fn new(end: u64, limits: IndexLimits) -> Self {
        Self {
            limits,
            scan: Scan::new(end, limits.first_range),
            is_plain: true,
            end,
            ..Self::default()
        }
    }

    /// The offset from which the log holds no commit, producer batch or copy record.
    pub(crate) fn end(&self) -> u64 {
        self.end
    }

    pub(crate) fn producers(&self) -> usize {
        self.producers.len()
    }

    pub(crate) fn state_bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Whether keys were left out for lack of memory.
    pub(crate) fn lacks_keys(&self) -> bool {
        self.lacks_keys
    }

    /// Whether so many keys were deleted that rebuilding the index may save much memory.
    pub(crate) fn is_sparse(&self) -> bool {
        self.keys.is_sparse()
    }

    pub(crate) fn forget_oldest_producers(&mut self) {
        self.producers.forget_oldest();
    }

    /// The offset below which the log has not been scanned.
    pub(crate) fn unread_end(&self) -> u64 {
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
    pub(crate) fn is_next(&self, expected: u64, base: u64, tail: u64) -> Option<bool> {
        let is_last_unread = self.scan.below >= tail && !self.knows_all(base);
        (expected >= tail || !is_last_unread)
            .then(|| (self.events_end(tail)..=tail).contains(&expected))
    }

    /// Decides for each batch whether to append it, answer it as a duplicate or refuse it. `None` until
    /// more of the log, which starts at `base`, has been scanned.
    pub(crate) fn plan(
        &self,
        of: &Sequenced,
        publisher: &str,
        base: u64,
        now_us: u64,
    ) -> Option<Plan> {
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
    pub(crate) fn on_appended(&mut self, of: &Sequenced, plan: &Plan, mut at: u64, now_us: u64) {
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
    pub(crate) fn lacks_key_of(&self, record: &[u8]) -> bool {
        CommitRecord::read(record).any(|(key, _)| self.keys.get(key).is_none())
    }

    /// Indexes the keys of the commit `record`, which was appended at `offset` to a log that starts at `base`.
    pub(crate) fn on_commit(&mut self, offset: u64, record: &[u8], base: u64) {
        let knows_all = self.knows_all(base) && !self.lacks_keys && self.next_replayed().is_none();
        for (key, value) in CommitRecord::read(record) {
            let (version, at) = (offset, offset);
            match value {
                None if knows_all => self.keys.remove(key),
                _ => self.keys.set(key, value.map(|_| Place { version, at })),
            };
        }
        (self.last_commit, self.end, self.is_plain) = (Some(offset), offset + 1, false);
    }

    /// Looks up `key`; `Ok(None)` until more of the log has been read. Fails if the key may have been left
    /// out for lack of memory.
    pub(crate) fn state(&self, key: &str, base: u64) -> Result<Option<StateAt>, CacheFailure> {
        // During a replay, trust only values appended after its start: a record not yet replayed may overwrite an older
        // value.
        let unsure = self.replay.as_ref().filter(|it| !it.is_empty());
        let is_sure =
            |it: &Option<Place>| it.zip(unsure).is_none_or(|(it, left)| it.at >= left.end);
        let place = match self.keys.get(key).filter(is_sure) {
            Some(place) => place.filter(|it| it.at >= base),
            None if self.lacks_keys => return Err(CacheFailure::IndexFull),
            None if !self.knows_all(base) || unsure.is_some() => return Ok(None),
            None => None,
        };
        Ok(Some(StateAt {
            version: place.map(|it| it.version),
            held_at: place.map(|it| it.at),
            as_of: self.last_commit,
        }))
    }

    /// The offset of the backward scan's next read; `None` once every record from `base` on has been scanned.
    pub(crate) fn next_read(&mut self, base: u64) -> Option<u64> {
        (self.scan.below > base).then(|| self.scan.next_read(base))
    }

    /// Indexes the records read at [`Self::next_read`]. If `is_full` (no memory is left for keys), no further keys are
    /// added, now or later.
    pub(crate) fn on_records(&mut self, batch: &ReadBatch, is_full: bool) {
        for found in self.scan.on_records(batch) {
            self.is_plain = false;
            match found {
                Found::Batch(Some((id, sequence, len)), run) => {
                    self.producers.on_found(id, sequence, len, run)
                }
                Found::Batch(None, _) => {}
                Found::Commit(at, keys) => {
                    self.last_commit.get_or_insert(at);
                    for (key, is_deleted) in keys.iter().rev() {
                        let place = (!is_deleted).then_some(Place { version: at, at });
                        self.on_found_key(key, place, is_full);
                    }
                }
                Found::Copy(at, bytes, copy) => {
                    self.note_copy(copy.events_end, at, bytes);
                    self.last_commit = self.last_commit.or(copy.last_commit);
                    for &(ref key, version) in &copy.keys {
                        self.on_found_key(key, Some(Place { version, at }), is_full);
                    }
                    for producer in &copy.producers {
                        self.producers.on_found_copy(at, producer);
                    }
                }
            }
        }
    }

    fn on_found_key(&mut self, key: &str, place: Option<Place>, is_full: bool) {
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
        self.scan = Scan::new(0, self.limits.first_range);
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
            let changes: Vec<(&str, Option<u64>)> = match CopyRecord::decode(record) {
                Some(copy) => copy.keys.into_iter().map(|it| (it.0, Some(it.1))).collect(),
                None => CommitRecord::read(record)
                    .map(|it| (it.0, it.1.and(Some(at))))
                    .collect(),
            };
            for (key, version) in changes {
                let known = self.keys.get(key);
                match version {
                    _ if known.is_some_and(|it| it.is_none_or(|it| it.at >= left.end)) => {}
                    Some(version) => self.keys.set(key, Some(Place { version, at })),
                    None => self.keys.remove(key),
                }
            }
        }
        left.start = batch.next_offset;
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
        let run = self.copies.range(..end).next_back();
        run.filter(|(_, it)| it.end >= end)
            .map_or(end, |(start, _)| *start)
    }

    /// The approximate bytes of copy records in a log that starts at `base`.
    pub(crate) fn copied_bytes(&self, base: u64) -> u64 {
        let kept = |run: &CopyRun| {
            run.bytes.div_ceil(run.records) * run.records.min(run.end.saturating_sub(base))
        };
        self.copies.values().map(kept).sum()
    }

    pub(super) fn on_trimmed(&mut self, base: u64) {
        // Keep the last run of copy records even if it was trimmed: `events_end` may still need its first offset.
        while self.copies.len() > 1 {
            match self.copies.first_entry().filter(|it| it.get().end <= base) {
                Some(run) => run.remove(),
                None => return,
            };
        }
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
                // 17 bytes encode the lengths of the key and the value, the code for a put, and the key's version.
                let size = key.len() + value.len() + 17;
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

    /// Indexes a copy record that was appended at offset `at`.
    pub(super) fn on_copy(&mut self, at: u64, record: &[u8]) {
        let Some(copy) = CopyRecord::<&str>::decode(record) else {
            return;
        };
        for &(key, version) in &copy.keys {
            self.keys.set(key, Some(Place { version, at }));
        }
        for producer in &copy.producers {
            self.producers.on_copied(at, producer);
        }
        self.note_copy(copy.events_end, at, record.len());
        self.end = at + 1;
    }

    fn note_copy(&mut self, events_end: u64, at: u64, bytes: usize) {
        let run = self.copies.entry(events_end.min(at)).or_default();
        (run.end, run.records) = (run.end.max(at + 1), run.records + 1);
        run.bytes += bytes as u64 + COPY_OVERHEAD_BYTES;
    }
}

fn before(now_us: u64, span: Duration) -> u64 {
    now_us.saturating_sub(span.as_micros() as u64)
}
