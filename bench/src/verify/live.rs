//! Checks a shard's records while they are being published, before retention trims them.
//!
//! Checksums and order are checked on arrival. Whether a record had to be there is decided at the end, from the ranges
//! of sequence numbers that arrived, so memory grows with the gaps and not with the records.

use std::collections::HashMap;

use super::check::{Seen, VerifyCounts};
use super::ledger::{placement, Ledger};
use crate::record::parse_record;

/// What a subscriber has seen of one shard.
pub(crate) struct LiveCheck {
    run: u64,
    batch: u64,
    shard: u32,
    next: u64,
    skipped: u64,
    counts: VerifyCounts,
    seen: HashMap<u32, Seen>,
    placement_sum: u64,
}

impl LiveCheck {
    /// A check of the records from offset `from` on, for a run with batches of `batch` records.
    pub(crate) fn new(run: u64, batch: u32, shard: u32, from: u64) -> Self {
        Self {
            run,
            batch: batch.into(),
            shard,
            next: from,
            skipped: 0,
            counts: VerifyCounts::default(),
            seen: HashMap::new(),
            placement_sum: 0,
        }
    }

    pub(crate) fn shard(&self) -> u32 {
        self.shard
    }

    /// The offset after the last record that arrived.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// The offsets that were never delivered, because retention trimmed them first.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Checks consecutive records from offset `base` on. The `hidden` offsets before them hold no event.
    pub(crate) fn on_batch(&mut self, base: u64, hidden: u64, payloads: &[impl AsRef<[u8]>]) {
        self.skipped += base.saturating_sub(self.next + hidden);
        self.next = base + payloads.len() as u64;
        for (offset, payload) in (base..).zip(payloads) {
            self.on_record(offset, payload.as_ref());
        }
    }

    fn on_record(&mut self, offset: u64, payload: &[u8]) {
        let shard = self.shard;
        self.counts.checked += 1;
        let id = match parse_record(payload) {
            Ok(id) if id.run == self.run && id.shard == shard => id,
            other => {
                self.counts.corrupt += 1;
                let finding = format!("shard {shard} offset {offset} holds {other:?}");
                return self.counts.find(finding);
            }
        };
        if id.sequence % self.batch == 0 {
            let placed = placement(id.writer, id.sequence, offset);
            self.placement_sum = self.placement_sum.wrapping_add(placed);
        }
        let seen = self.seen.entry(id.writer).or_default();
        seen.note(id, offset, &mut self.counts);
    }

    /// The faults that show without the outcomes of the publishes.
    pub(crate) fn into_faults(self) -> VerifyCounts {
        VerifyCounts {
            checked: 0,
            ..self.counts
        }
    }

    /// Compares all that arrived since offset 0 with the outcomes of the publishes. Skipped records are not `missing`.
    pub(crate) fn finish(mut self, ledger: &Ledger) -> VerifyCounts {
        let (shard, counts) = (self.shard, &mut self.counts);
        let (mut absent, mut unsent) = (0, 0);
        for (writer, outcomes) in ledger.writers_of(shard) {
            let seen = self.seen.remove(&writer).unwrap_or_default();
            let (all, sent_to) = (&seen.sequences, outcomes.sent_to);
            let beyond = all.iter().map(|it| it.1.saturating_sub(it.0.max(sent_to)));
            let beyond: u64 = beyond.sum();
            let refused = all.len() - all.missing_from(&outcomes.refused);
            absent += outcomes.acked.missing_from(all);
            unsent += beyond;
            counts.refused_present += refused;
            counts.unknown_present += all.missing_from(&outcomes.acked) - refused - beyond;
        }
        unsent += self.seen.values().map(|it| it.sequences.len()).sum::<u64>();
        counts.corrupt += unsent;
        counts.missing = absent.saturating_sub(self.skipped);
        for (records, what) in [
            (counts.missing, "acknowledged records were not delivered"),
            (counts.refused_present, "refused records were delivered"),
            (unsent, "records were delivered that nobody sent"),
        ] {
            if records > 0 {
                counts.find(format!("shard {shard}: {records} {what}"));
            }
        }
        // The sum of placements is comparable only if exactly the acknowledged batches arrived.
        let known = &ledger.shards()[shard as usize];
        let is_comparable = counts.is_clean()
            && absent + counts.unknown_present == 0
            && known.placed_batches * self.batch == known.acked_records;
        if is_comparable && known.placement_sum != self.placement_sum {
            counts.misplaced += 1;
            counts.find(format!(
                "shard {shard}: a batch does not lie at the offset its answer named"
            ));
        }
        self.counts
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RecordMaker;
    use bytes::BytesMut;

    /// Sequences 0 to 3 are acknowledged at those offsets, 4 is refused, and the outcome of 5 is unknown. Delivers
    /// `(offset, sequence)` pairs.
    fn check(delivered: impl IntoIterator<Item = (u64, u64)>) -> (u64, VerifyCounts) {
        let mut ledger = Ledger::new(7, 1, 1);
        (0..6).for_each(|it| ledger.on_sent(0, 0, it));
        (0..4).for_each(|it| ledger.on_acked(0, 0, it, Some(it)));
        ledger.on_refused(0, 0, 4);
        let mut check = LiveCheck::new(7, 1, 0, 0);
        for (offset, sequence) in delivered {
            let mut record = BytesMut::new();
            RecordMaker::new(7, 40).put(&mut record, 0, 0, sequence);
            check.on_batch(offset, 0, &[record]);
        }
        (check.skipped(), check.finish(&ledger))
    }

    fn log(sequences: &[u64]) -> VerifyCounts {
        check((0..).zip(sequences.iter().copied())).1
    }

    #[test]
    fn each_kind_of_fault_is_found() {
        assert!(log(&[0, 1, 2, 3]).is_clean());
        let unknown = log(&[0, 1, 2, 3, 5]);
        assert!(unknown.is_clean() && unknown.unknown_present == 1);
        assert_eq!(log(&[0, 1, 3]).missing, 1);
        assert_eq!(log(&[0, 1, 2]).missing, 1);
        assert_eq!(log(&[0, 1, 1, 2, 3]).duplicated, 1);
        assert_eq!(log(&[0, 2, 1, 3]).reordered, 1);
        assert_eq!(log(&[0, 1, 2, 3, 4]).refused_present, 1);
        assert_eq!(log(&[0, 1, 2, 3, 6]).corrupt, 1);
        assert_eq!(check([(0, 0), (1, 1), (2, 2), (4, 3)]).1.misplaced, 1);
        let mut damaged = LiveCheck::new(7, 1, 0, 0);
        damaged.on_batch(0, 0, &[[0; 40]]);
        assert_eq!(damaged.into_faults().corrupt, 1);
    }

    #[test]
    fn records_that_were_trimmed_unread_are_skipped_and_not_missing() {
        let (skipped, counts) = check([(0, 0), (3, 3)]);
        assert_eq!((skipped, counts.checked, counts.is_clean()), (2, 2, true));
    }
}
