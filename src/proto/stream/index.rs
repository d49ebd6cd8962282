//! What a leader knows of one stream shard's producers and state.
//!
//! It knows all it has appended itself. What lies below it reads backwards, and only as far as a
//! question needs: the newest record about a producer or a key is the first that it meets.

use storage_uring::ReadBatch;

use super::commit::CommitRecord;
use super::label::Labels;
use super::producers::{Producers, Unread, Verdict};
use super::scan::{Found, Scan};
use crate::proto::cache::{CacheFailure, KeyMap};
use crate::wire::client::messages::RefusedReason;
use crate::wire::internal::{Mark, Payloads, RecordRole};

/// Bounds of the indexes of one core.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IndexLimits {
    /// Producers remembered, each once for every shard it writes to.
    pub producers: usize,
    /// Memory of the state's keys.
    pub state_bytes: usize,
    /// How far back a producer's first batch is looked for.
    pub recent_bytes: u64,
    /// Records of the first range that is read.
    pub first_range: u64,
}

impl Default for IndexLimits {
    fn default() -> Self {
        Self {
            producers: crate::limits::MAX_PRODUCERS_PER_CORE,
            state_bytes: crate::limits::STATE_INDEX_BYTES_PER_CORE,
            recent_bytes: crate::limits::FIRST_BATCH_SEARCH_BYTES,
            first_range: 256,
        }
    }
}

/// Batches of one producer under consecutive sequences, none of them empty.
#[derive(Debug)]
pub struct Sequenced {
    pub producer: u64,
    pub first_sequence: u64,
    pub batches: Vec<Payloads>,
}

/// The offset of a stored batch if it has one, or why it was not stored.
pub type Produced = Result<Option<u64>, RefusedReason>;

/// What to append for some [`Sequenced`] batches.
pub(crate) struct Plan {
    verdicts: Vec<Verdict>,
    pub labels: Labels,
    /// Records to append.
    pub records: usize,
    /// The duplicates among the batches lie below.
    pub duplicates_end: u64,
}

/// Where a key of the state stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StateAt {
    /// The offset of the commit that wrote it; `None` if it has no value.
    pub version: Option<u64>,
    /// The offset of the last commit.
    pub as_of: Option<u64>,
}

#[derive(Debug)]
pub(crate) struct StreamIndex {
    limits: IndexLimits,
    scan: Scan,
    producers: Producers,
    /// The commit that changed each key last, unless it deleted it.
    keys: KeyMap<Option<u64>>,
    last_commit: Option<u64>,
    /// Keys of older commits were left out for want of memory.
    lacks_keys: bool,
    end: u64,
}

impl Sequenced {
    fn numbered(&self) -> impl Iterator<Item = (u64, &Payloads)> {
        let sequences = (0..).map(|later| self.first_sequence.saturating_add(later));
        sequences.zip(&self.batches)
    }
}

impl Plan {
    pub fn payloads<'a>(&self, of: &'a Sequenced) -> Vec<&'a [u8]> {
        let mut payloads = Vec::with_capacity(self.records);
        for (verdict, batch) in self.verdicts.iter().zip(&of.batches) {
            if let Verdict::Append { skip, .. } = verdict {
                payloads.extend(batch.iter().skip(*skip));
            }
        }
        payloads
    }

    /// What each batch comes to if the records are appended at `at`.
    pub fn outcomes(&self, of: &Sequenced, mut at: u64) -> Vec<Produced> {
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

    pub fn duplicates(&self) -> usize {
        let verdicts = self.verdicts.iter();
        verdicts
            .filter(|it| matches!(it, Verdict::Duplicate { .. }))
            .count()
    }
}

impl StreamIndex {
    /// Of a log that has no batch of a producer and no commit from `end` on.
    pub fn new(end: u64, limits: IndexLimits) -> Self {
        Self {
            limits,
            scan: Scan::new(end, limits.first_range),
            producers: Producers::default(),
            keys: KeyMap::default(),
            last_commit: None,
            lacks_keys: false,
            end,
        }
    }

    /// No batch of a producer and no commit lies at or above it.
    pub fn end(&self) -> u64 {
        self.end
    }

    pub fn producers(&self) -> usize {
        self.producers.len()
    }

    pub fn state_bytes(&self) -> usize {
        self.keys.bytes()
    }

    /// Whether keys were left out for want of memory.
    pub fn lacks_keys(&self) -> bool {
        self.lacks_keys
    }

    pub fn forget_oldest_producers(&mut self) {
        self.producers.forget_oldest();
    }

    /// The records that have not been read end here.
    pub fn unread_end(&self) -> u64 {
        self.scan.below
    }

    /// `None` until more of the log, which starts at `base`, has been read.
    pub fn plan(&self, of: &Sequenced, publisher: &str, base: u64) -> Option<Plan> {
        let unread = match self.scan.done_bytes < self.limits.recent_bytes {
            _ if self.scan.below <= base => Unread::Nothing,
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

    /// The plan's records were appended at `at`.
    pub fn on_appended(&mut self, of: &Sequenced, plan: &Plan, mut at: u64) {
        if plan.records == 0 {
            return;
        }
        let producer = self.producers.entry(of.producer);
        for (verdict, (sequence, batch)) in plan.verdicts.iter().zip(of.numbered()) {
            if let Verdict::Append { skip, .. } = verdict {
                producer.on_appended(sequence, batch, at);
                at += (batch.len() - skip) as u64;
                self.end = at;
            }
        }
    }

    /// Whether a commit would make the index larger.
    pub fn lacks_key_of(&self, record: &[u8]) -> bool {
        CommitRecord::read(record).any(|(key, _)| !self.keys.contains_key(key))
    }

    /// A commit was appended to a log that starts at `base`.
    pub fn on_commit(&mut self, offset: u64, record: &[u8], base: u64) {
        let knows_all = self.scan.below <= base;
        for (key, value) in CommitRecord::read(record) {
            match value {
                None if knows_all => self.keys.remove(key),
                _ => self.keys.insert(key, value.map(|_| offset)),
            };
        }
        (self.last_commit, self.end) = (Some(offset), offset + 1);
    }

    /// `None` until more of the log has been read. A key goes with the commit that wrote it.
    pub fn state(&self, key: &str, base: u64) -> Result<Option<StateAt>, CacheFailure> {
        let version = match self.keys.get(key) {
            Some(version) => version.filter(|at| *at >= base),
            None if self.lacks_keys => return Err(CacheFailure::IndexFull),
            None if self.scan.below > base => return Ok(None),
            None => None,
        };
        let as_of = self.last_commit;
        Ok(Some(StateAt { version, as_of }))
    }

    /// Where to read next; `None` when everything from `base` on has been read.
    pub fn next_read(&mut self, base: u64) -> Option<u64> {
        (self.scan.below > base).then(|| self.scan.next_read(base))
    }

    /// What was read at [`Self::next_read`]. With `is_full` no further keys are taken, now or later.
    pub fn on_records(&mut self, batch: &ReadBatch, is_full: bool) {
        for found in self.scan.on_records(batch) {
            match found {
                Found::Batch(Some(opens), run) => self.producers.on_found(opens, run),
                Found::Batch(None, _) => {}
                Found::Commit(offset, keys) => {
                    self.last_commit.get_or_insert(offset);
                    for (key, is_deleted) in keys.iter().rev() {
                        if !self.keys.contains_key(key) {
                            self.lacks_keys |= is_full;
                            if !self.lacks_keys {
                                self.keys.insert(key, (!is_deleted).then_some(offset));
                            }
                        }
                    }
                }
            }
        }
    }
}
