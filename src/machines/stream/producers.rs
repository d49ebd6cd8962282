//! The latest batches of each idempotent producer of one shard, and whether its next batch is new, a duplicate
//! or an error.
//!
//! A crash or a change of leader can leave only the first records of a batch in the log. When the batch is resent, the
//! rest is stored as a separate batch under the same sequence number. A new leader recovers producers by a *backward
//! scan* of its log.

use std::collections::{HashMap, VecDeque};

use bytes::{Buf, BufMut};
use crc32fast::Hasher;
use felix_uring_protocol::wire::client::messages::RefusedReason;
use felix_uring_protocol::wire::internal::Payloads;

use super::checkpoint::Checkpoint;
use super::scan::Run;

/// How many batches are remembered for each producer, as the client protocol specifies.
const REMEMBERED: u64 = 64;

/// What to do with a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Append the batch except its first `skip` records, which are already stored. If those are consecutive, `begun_at`
    /// is their first offset.
    Append {
        skip: usize,
        begun_at: Option<u64>,
    },
    /// The batch is already stored, below `end`. `offset` is `None` if its records are not consecutive.
    Duplicate {
        offset: Option<u64>,
        end: u64,
    },
    Refuse(RefusedReason),
}

impl Verdict {
    pub(super) const WHOLE: Self = Self::Append {
        skip: 0,
        begun_at: None,
    };
}

/// Which records the backward scan of the log has not read yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Unread {
    Nothing,
    /// Only records outside the window (an age and a number of bytes, set in `IndexLimits`) that is searched for a
    /// duplicate of a producer's first batch. Without that limit, every new producer would wait for the whole scan.
    Old,
    Recent,
}

#[derive(Debug, Clone, Copy)]
struct Batch {
    first: u64,
    len: u32,
    stored: u32,
    /// The CRC-32 of the stored records, each prefixed with its length.
    crc: u32,
    is_split: bool,
}

#[derive(Debug, Default)]
pub(super) struct Producer {
    /// The sequence number expected for the producer's next batch.
    next: u64,
    /// The producer's latest batches, at most `REMEMBERED`, oldest first.
    batches: VecDeque<Batch>,
    /// One past the offset of the producer's last record.
    end: u64,
    /// How many bytes the oldest known batch's CRC covers, for combining it with an earlier part of that batch. `None`
    /// once the scan can add no older batch.
    oldest_bytes: Option<u64>,
    /// When the producer's newest batch was appended.
    time_us: u64,
    /// The offset of this producer's newest copy record, or 0. Recovery needs none of its batches below that offset.
    copied_at: u64,
}

/// A producer's state as stored in a copy record.
#[derive(Debug, Clone)]
pub(super) struct Snapshot {
    id: u64,
    next: u64,
    end: u64,
    time_us: u64,
    /// The producer's remembered batches, oldest first.
    batches: Vec<Batch>,
}

impl Snapshot {
    /// A checkpoint is stored as the snapshot of a producer that has written nothing. Older releases replicate that, and
    /// take no batch from it.
    pub(super) fn of_checkpoint(checkpoint: &Checkpoint) -> Self {
        let group = |&(end, bytes): &(u64, u64)| Batch {
            first: end,
            len: (bytes >> 32) as u32,
            stored: 0,
            crc: bytes as u32,
            is_split: false,
        };
        Self {
            id: u64::MAX,
            next: 0,
            end: checkpoint.floor,
            time_us: 0,
            batches: checkpoint.older_copies.iter().map(group).collect(),
        }
    }

    pub(super) fn as_checkpoint(&self) -> Option<Checkpoint> {
        let group = |it: &Batch| (it.first, u64::from(it.len) << 32 | u64::from(it.crc));
        (self.id == u64::MAX && self.next == 0).then(|| Checkpoint {
            floor: self.end,
            older_copies: self.batches.iter().map(group).collect(),
        })
    }

    /// The offsets that the snapshot mentions.
    pub(super) fn offsets_mut(&mut self) -> impl Iterator<Item = &mut u64> {
        let batches = self.batches.iter_mut().map(|it| &mut it.first);
        batches.chain([&mut self.end])
    }

    pub(super) fn put(&self, out: &mut Vec<u8>) {
        for number in [self.id, self.next, self.end, self.time_us] {
            out.put_u64_le(number);
        }
        out.put_u8(self.batches.len() as u8);
        for batch in &self.batches {
            out.put_u64_le(batch.first);
            for number in [batch.len, batch.stored, batch.crc] {
                out.put_u32_le(number);
            }
            out.put_u8(batch.is_split.into());
        }
    }

    pub(super) fn take(bytes: &mut &[u8]) -> Option<Self> {
        let mut number = || bytes.try_get_u64_le().ok();
        let mut snapshot = Self {
            id: number()?,
            next: number()?,
            end: number()?,
            time_us: number()?,
            batches: Vec::new(),
        };
        for _ in 0..bytes.try_get_u8().ok()? {
            let batch = Batch {
                first: bytes.try_get_u64_le().ok()?,
                len: bytes.try_get_u32_le().ok()?,
                stored: bytes.try_get_u32_le().ok()?,
                crc: bytes.try_get_u32_le().ok()?,
                is_split: bytes.try_get_u8().ok()? != 0,
            };
            snapshot
                .batches
                .push(Some(batch).filter(|it| it.stored <= it.len)?);
        }
        Some(snapshot)
    }
}

#[derive(Debug, Default)]
pub(super) struct Producers {
    by_id: HashMap<u64, Producer>,
    /// Whether any producer was evicted. The backward scan then adds no producers: it could restore an evicted one
    /// without its newest batches, and so with a stale sequence number.
    has_forgotten: bool,
}

fn checksum_of_first(payloads: &Payloads, count: usize) -> u32 {
    let rest = payloads.iter().skip(count).map(|it| 4 + it.len());
    let section = payloads.as_wire();
    crc32fast::hash(&section[4..section.len() - rest.sum::<usize>()])
}

impl Producer {
    /// Records a batch that was appended at offset `at` after a [`Verdict::Append`].
    pub(super) fn on_appended(&mut self, sequence: u64, payloads: &Payloads, at: u64, now_us: u64) {
        self.time_us = now_us;
        let batches = &mut self.batches;
        let begun = (sequence < self.next).then(|| batches.pop_back()).flatten();
        let (len, skip) = (payloads.len() as u32, begun.map_or(0, |it| it.stored));
        let batch = Batch {
            first: begun.map_or(at, |it| it.first),
            len,
            stored: len,
            crc: payloads.batch_checksum() as u32,
            is_split: begun.is_some_and(|it| it.is_split || self.end != at),
        };
        if batches.is_empty() && self.oldest_bytes.is_some() {
            self.oldest_bytes = Some(payloads.as_wire().len() as u64 - 4);
        }
        if batches.len() as u64 == REMEMBERED {
            batches.pop_front();
            self.oldest_bytes = None;
        }
        batches.push_back(batch);
        (self.next, self.end) = (sequence.saturating_add(1), at + u64::from(len - skip));
    }

    /// The lowest offset that a new leader needs to restore this producer; `None` if it has not written since
    /// `since_us`.
    fn first_needed(&self, since_us: u64) -> Option<u64> {
        let oldest = self.batches.front().filter(|_| self.time_us >= since_us)?;
        Some(oldest.first.max(self.copied_at))
    }

    /// Adds a batch that the backward scan found below all known ones. Its stored records end at offset `end`,
    /// and its checksum covers `bytes` bytes.
    fn on_older(&mut self, sequence: u64, mut batch: Batch, end: u64, mut bytes: u64) {
        let Some(later_bytes) = self.oldest_bytes.take() else {
            return;
        };
        let (batches, back) = (&mut self.batches, self.next.wrapping_sub(sequence));
        let missing = batch.len - batch.stored;
        let is_rest = |it: &Batch| back == batches.len() as u64 && it.len == missing;
        if let Some(rest) = batches.front().copied().filter(is_rest) {
            let mut crc = Hasher::new_with_initial(batch.crc);
            crc.combine(&Hasher::new_with_initial_len(rest.crc, later_bytes));
            batch.crc = crc.finalize();
            batch.stored += rest.stored;
            batch.is_split |= rest.is_split || rest.first != end;
            bytes += later_bytes;
            batches.pop_front();
        }
        if back == batches.len() as u64 + 1 && back <= REMEMBERED {
            batches.push_front(batch);
            self.oldest_bytes = Some(bytes);
        }
    }
}

impl Producers {
    pub(super) fn len(&self) -> usize {
        self.by_id.len()
    }

    /// The verdict on a batch; `None` until more of the log has been scanned.
    pub(super) fn decide(
        &self,
        id: u64,
        sequence: u64,
        payloads: &Payloads,
        unread: Unread,
    ) -> Option<Verdict> {
        let unread = if self.has_forgotten {
            Unread::Nothing
        } else {
            unread
        };
        let refuse = |reason| Some(Verdict::Refuse(reason));
        let Some(producer) = self.by_id.get(&id) else {
            return match (sequence, unread) {
                (_, Unread::Recent) | (1.., Unread::Old) => None,
                (0, _) => Some(Verdict::WHOLE),
                (1.., _) => refuse(RefusedReason::UnknownProducer),
            };
        };
        let batches = &producer.batches;
        if sequence >= producer.next {
            let is_cut = batches.back().is_some_and(|it| it.stored < it.len);
            let expected = producer.next - u64::from(is_cut);
            return match sequence == expected {
                true => Some(Verdict::WHOLE),
                false => refuse(RefusedReason::SequenceGap { expected }),
            };
        }
        let back = producer.next - sequence;
        let may_learn = unread > Unread::Nothing && producer.oldest_bytes.is_some();
        let Some(at) = (batches.len() as u64).checked_sub(back) else {
            return match may_learn && back <= REMEMBERED {
                true => None,
                false => refuse(RefusedReason::SequenceExpired),
            };
        };
        let batch = batches[at as usize];
        let (len, stored) = (batch.len as usize, batch.stored as usize);
        if payloads.len() != len || checksum_of_first(payloads, stored) != batch.crc {
            // The mismatch may mean that the scan has found only the later part of a batch that was stored in two
            // parts.
            return match may_learn && at == 0 && payloads.len() > len {
                true => None,
                false => refuse(RefusedReason::SequenceReused),
            };
        }
        let offset = (!batch.is_split).then_some(batch.first);
        match (stored == len, back) {
            (true, _) => Some(Verdict::Duplicate {
                offset,
                end: producer.end,
            }),
            (false, 1) => Some(Verdict::Append {
                skip: stored,
                begun_at: offset,
            }),
            (false, _) => refuse(RefusedReason::SequenceExpired),
        }
    }

    /// The state of a producer that has appended a batch, created if necessary.
    pub(super) fn entry(&mut self, id: u64) -> &mut Producer {
        self.by_id.entry(id).or_default()
    }

    /// The backward scan found `run`, the stored part of a batch of `len` records, below all records known so
    /// far.
    pub(super) fn on_found(&mut self, id: u64, sequence: u64, len: u32, run: Run) {
        if self.has_forgotten {
            return;
        }
        let batch = Batch {
            first: run.first,
            len,
            stored: run.count.min(len),
            crc: run.crc.clone().finalize(),
            is_split: false,
        };
        self.found(id, sequence.saturating_add(1), run.end(), run.time_us)
            .on_older(sequence, batch, run.end(), run.bytes);
    }

    /// The backward scan found a producer's snapshot in the copy record at `at`, below all records known so far.
    pub(super) fn on_found_copy(&mut self, at: u64, copy: &Snapshot) {
        if self.has_forgotten {
            return;
        }
        let producer = self.found(copy.id, copy.next, copy.end, copy.time_us);
        for (sequence, batch) in (0..copy.next).rev().zip(copy.batches.iter().rev()) {
            producer.on_older(sequence, *batch, copy.end, 0);
        }
        // The snapshot holds every batch that the leader who wrote it remembered, so stop looking for older ones.
        (producer.oldest_bytes, producer.copied_at) = (None, producer.copied_at.max(at));
    }

    fn found(&mut self, id: u64, next: u64, end: u64, time_us: u64) -> &mut Producer {
        self.by_id.entry(id).or_insert_with(|| Producer {
            next,
            end,
            time_us,
            oldest_bytes: Some(0),
            ..Producer::default()
        })
    }

    /// The id and `Producer::first_needed` offset of each producer that has written since `since_us`.
    pub(super) fn needs(&self, since_us: u64) -> impl Iterator<Item = (u64, u64)> + '_ {
        let all = self.by_id.iter();
        all.filter_map(move |(id, it)| Some((*id, it.first_needed(since_us)?)))
    }

    pub(super) fn snapshot(&self, id: u64) -> Option<Snapshot> {
        self.by_id.get(&id).map(|it| Snapshot {
            id,
            next: it.next,
            end: it.end,
            time_us: it.time_us,
            batches: it.batches.iter().copied().collect(),
        })
    }

    /// A copy record with this producer's snapshot was appended at `at`.
    pub(super) fn on_copied(&mut self, at: u64, copy: &Snapshot) {
        self.entry(copy.id).copied_at = at;
    }

    /// Evicts the quarter of the producers that have been idle longest.
    pub(super) fn forget_oldest(&mut self) {
        let mut ends: Vec<u64> = self.by_id.values().map(|it| it.end).collect();
        if !ends.is_empty() {
            let (_, last, _) = ends.select_nth_unstable((self.by_id.len() - 1) / 4);
            self.by_id.retain(|_, it| it.end > *last);
            self.has_forgotten = true;
        }
    }
}
