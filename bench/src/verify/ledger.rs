//! The outcome of each record of a run: acknowledged at an offset, refused, or unknown.
//!
//! A *writer* is a publishing QUIC stream; it numbers its records per shard. Invariant: no sequence number is reused,
//! even by a retry, so a refused record must never be found in the log, and one that was acknowledged must be found
//! once.

use std::collections::BTreeSet;

use felix_uring_catalog::NameMap;
use felix_uring_machines::prefetch;

use super::ranges::RangeSet;

/// Which of one writer's records for one shard were sent, acknowledged and refused.
#[derive(Debug, Clone, Default)]
pub(crate) struct WriterLedger {
    /// All sequences below this one were sent.
    pub sent_to: u64,
    /// Sequences that were acknowledged.
    pub acked: RangeSet,
    /// Sequences that were refused, and so must not be in the log.
    pub refused: RangeSet,
}

/// Where a ledger keeps a [`WriterLedger`]. With it, a batch is recorded without a search.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EntryId(u32);

/// A summary of one shard's acknowledgements.
#[derive(Debug, Clone, Default)]
pub(crate) struct ShardLedger {
    /// The lowest acknowledged offset.
    pub first_offset: Option<u64>,
    /// The offset after the highest acknowledged one.
    pub end_offset: u64,
    /// Records acknowledged.
    pub acked_records: u64,
    /// Batches whose answer carried an offset.
    pub placed_batches: u64,
    /// The sum of the `placement` hashes of the `placed_batches`. Recomputed from the log, it shows whether each batch
    /// is at its acknowledged offset, without keeping every answer.
    pub placement_sum: u64,
}

/// The outcomes in one shard up to some moment of a run, with which a subscriber can settle what it has seen.
#[derive(Debug)]
pub(crate) struct Checkpoint {
    /// No acknowledged record lies at or above this offset.
    pub(super) end_offset: u64,
    pub(super) writers: Vec<(u32, WriterLedger)>,
}

/// All publish outcomes of a run. Consecutive sequence numbers with the same outcome are stored as one range, so memory
/// does not grow with every record.
#[derive(Debug, Clone)]
pub(crate) struct Ledger {
    run: u64,
    batch: u32,
    shards: Vec<ShardLedger>,
    entries: Vec<WriterLedger>,
    /// By shard and writer. A caller without an [`EntryId`] looks up every batch twice, for which a tree is too slow.
    writers: NameMap<(u32, u32), EntryId>,
    /// The keys of `writers`, in order.
    keys: BTreeSet<(u32, u32)>,
}

impl Ledger {
    /// An empty ledger of a run with batches of `batch` records.
    pub(crate) fn new(run: u64, batch: u32, shards: u32) -> Self {
        Self {
            run,
            batch,
            shards: vec![ShardLedger::default(); shards as usize],
            entries: Vec::new(),
            writers: NameMap::default(),
            keys: BTreeSet::new(),
        }
    }

    /// The id of the load run, which each of its records contains.
    pub(crate) fn run(&self) -> u64 {
        self.run
    }

    /// Records in a batch.
    pub(crate) fn batch(&self) -> u32 {
        self.batch
    }

    /// The summary of each shard's acknowledgements.
    pub(crate) fn shards(&self) -> &[ShardLedger] {
        &self.shards
    }

    /// Writers with records in a shard, and their outcomes.
    pub(crate) fn writers_of(&self, shard: u32) -> impl Iterator<Item = (u32, &WriterLedger)> + '_ {
        self.keys
            .range((shard, 0)..=(shard, u32::MAX))
            .map(|key @ (_, writer)| (*writer, self.entry(self.writers[key])))
    }

    /// The outcomes of one writer in one shard.
    pub(crate) fn writer(&self, shard: u32, writer: u32) -> Option<&WriterLedger> {
        self.writers.get(&(shard, writer)).map(|id| self.entry(*id))
    }

    /// Finds or adds the entry of one writer in one shard.
    pub(crate) fn entry_id(&mut self, shard: u32, writer: u32) -> EntryId {
        *self.writers.entry((shard, writer)).or_insert_with(|| {
            self.keys.insert((shard, writer));
            self.entries.push(WriterLedger::default());
            EntryId(self.entries.len() as u32 - 1)
        })
    }

    fn entry(&self, id: EntryId) -> &WriterLedger {
        &self.entries[id.0 as usize]
    }

    pub(crate) fn entry_mut(&mut self, id: EntryId) -> &mut WriterLedger {
        &mut self.entries[id.0 as usize]
    }

    fn writer_mut(&mut self, shard: u32, writer: u32) -> &mut WriterLedger {
        let id = self.entry_id(shard, writer);
        self.entry_mut(id)
    }

    /// Starts to load into the CPU's cache what an acknowledgement will change.
    pub(crate) fn prefetch_for_ack(&self, id: EntryId, shard: u32) {
        prefetch(&self.entry(id).acked);
        prefetch(&self.shards[shard as usize]);
    }

    /// Records that the batch that starts at sequence number `first` was sent.
    #[cfg(test)]
    pub(crate) fn on_sent(&mut self, writer: u32, shard: u32, first: u64) {
        let end = first + u64::from(self.batch);
        let entry = self.writer_mut(shard, writer);
        entry.sent_to = entry.sent_to.max(end);
    }

    /// Records that a batch was acknowledged.
    #[cfg(test)]
    pub(crate) fn on_acked(&mut self, writer: u32, shard: u32, first: u64, offset: Option<u64>) {
        let id = self.entry_id(shard, writer);
        self.on_entry_acked(id, writer, shard, first, offset);
    }

    /// Records that a batch was acknowledged. `id` is the entry of this writer and shard.
    pub(crate) fn on_entry_acked(
        &mut self,
        id: EntryId,
        writer: u32,
        shard: u32,
        first: u64,
        offset: Option<u64>,
    ) {
        let records = u64::from(self.batch);
        self.entry_mut(id).acked.insert(first, first + records);
        let Some(known) = self.shards.get_mut(shard as usize) else {
            return;
        };
        known.acked_records += records;
        if let Some(offset) = offset {
            known.first_offset = Some(known.first_offset.map_or(offset, |o| o.min(offset)));
            known.end_offset = known.end_offset.max(offset + records);
            known.placed_batches += 1;
            known.placement_sum = known
                .placement_sum
                .wrapping_add(placement(writer, first, offset));
        }
    }

    /// Records that a batch was refused, with the guarantee that nothing was written.
    pub(crate) fn on_refused(&mut self, writer: u32, shard: u32, first: u64) {
        let end = first + u64::from(self.batch);
        self.writer_mut(shard, writer).refused.insert(first, end);
    }

    /// The number of records that were sent, but neither acknowledged nor refused.
    #[cfg(test)]
    pub(crate) fn unknown_records(&self) -> u64 {
        self.entries
            .iter()
            .map(|w| w.sent_to - w.acked.len() - w.refused.len())
            .sum()
    }

    /// The number of acknowledged records in all shards.
    pub(crate) fn acked_records(&self) -> u64 {
        self.shards.iter().map(|s| s.acked_records).sum()
    }

    /// Whether each acknowledgement in a shard named an offset.
    pub(super) fn has_offsets(&self, shard: u32) -> bool {
        let known = &self.shards[shard as usize];
        known.placed_batches * u64::from(self.batch) == known.acked_records
    }

    /// The outcomes so far, for each shard. From here on the ledger keeps the refused sequences among the `acked` ones,
    /// which closes the gap that each refusal left. It is then valid only for a check that was given the checkpoints.
    pub(crate) fn take_checkpoints(&mut self) -> Vec<Checkpoint> {
        let of_shard = |(shard, known): (u32, &ShardLedger)| Checkpoint {
            end_offset: if self.has_offsets(shard) {
                known.end_offset
            } else {
                u64::MAX
            },
            writers: Vec::new(),
        };
        let mut checkpoints: Vec<_> = (0..).zip(&self.shards).map(of_shard).collect();
        for (&(shard, writer), id) in self.writers.iter() {
            let outcomes = &mut self.entries[id.0 as usize];
            let writers = &mut checkpoints[shard as usize].writers;
            writers.push((writer, outcomes.clone()));
            for (start, end) in std::mem::take(&mut outcomes.refused).iter() {
                outcomes.acked.insert(start, end);
            }
        }
        checkpoints
    }

    /// Merges in the ledger of another part of the same run. The two ledgers must have no writer id in common.
    pub(crate) fn absorb(&mut self, mut other: Ledger) {
        for (mine, theirs) in self.shards.iter_mut().zip(other.shards) {
            mine.first_offset = match (mine.first_offset, theirs.first_offset) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
            mine.end_offset = mine.end_offset.max(theirs.end_offset);
            mine.acked_records += theirs.acked_records;
            mine.placed_batches += theirs.placed_batches;
            mine.placement_sum = mine.placement_sum.wrapping_add(theirs.placement_sum);
        }
        for ((shard, writer), id) in other.writers {
            *self.writer_mut(shard, writer) = std::mem::take(&mut other.entries[id.0 as usize]);
        }
    }
}

/// A hash of a batch's writer, first sequence and offset.
pub(super) fn placement(writer: u32, first_sequence: u64, offset: u64) -> u64 {
    let mut hash = u64::from(writer).wrapping_mul(0x9E37_79B9_7F4A_7C15);
    for word in [first_sequence, offset] {
        hash = (hash ^ word).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        hash ^= hash >> 29;
    }
    hash
}
