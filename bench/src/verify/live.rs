//! Checks a shard's records while they are being published, before retention trims them.
//!
//! Checksums and order are checked on arrival. Whether a record had to be there is decided later, from the ranges of
//! sequence numbers that arrived. Refusals and trims leave gaps between those ranges. Each `Checkpoint` closes the gaps
//! before it, so memory grows neither with the records nor with the refusals.

use std::collections::{HashMap, VecDeque};

use super::check::{Seen, VerifyCounts};
use super::ledger::{Checkpoint, Ledger, WriterLedger, placement};
use super::unverified::Unverified;
use crate::record::parse_record;

/// The most checkpoints that wait for a lagging subscriber. Later ones are dropped.
const MAX_WAITING: usize = 16;
const TRIMMED: &str = "retention trimmed them before they were read; keep more, or lower --rate";
const LATE: &str = "they were published before their shard could be subscribed to";
const NO_OFFSETS: &str = "they were not delivered, and their acknowledgements named no offset";

/// What a subscriber has seen of one shard.
pub(crate) struct LiveCheck {
    run: u64,
    batch: u64,
    shard: u32,
    /// Whether other clients also write to the stream. If so, their records count as `foreign`, not `corrupt`.
    is_shared: bool,
    /// The offset at which the check began.
    from: Option<u64>,
    next: u64,
    skipped: u64,
    counts: VerifyCounts,
    /// The sequences that have arrived, and those that a checkpoint has settled.
    seen: HashMap<u32, Seen>,
    placement_sum: u64,
    waiting: VecDeque<Checkpoint>,
    /// Acknowledged records that had not arrived when they were settled.
    absent: u64,
    /// The refused records of dropped checkpoints. Later checkpoints list them as acknowledged.
    dropped_refusals: u64,
}

impl LiveCheck {
    /// A check of the records from offset `from` on, for a run with batches of `batch` records.
    pub(crate) fn new(run: u64, batch: u32, shard: u32, from: u64) -> Self {
        Self {
            is_shared: false,
            from: Some(from),
            next: from,
            ..Self::shared(run, batch, shard)
        }
    }

    /// A check of a shard that others also write to. It begins with [`Self::begin_at`].
    pub(crate) fn shared(run: u64, batch: u32, shard: u32) -> Self {
        Self {
            run,
            batch: batch.into(),
            shard,
            is_shared: true,
            from: None,
            next: 0,
            skipped: 0,
            counts: VerifyCounts::default(),
            seen: HashMap::new(),
            placement_sum: 0,
            waiting: VecDeque::new(),
            absent: 0,
            dropped_refusals: 0,
        }
    }

    pub(crate) fn shard(&self) -> u32 {
        self.shard
    }

    pub(crate) fn begin_at(&mut self, offset: u64) {
        self.from = Some(offset);
        self.next = offset;
    }

    /// The offset after the last record that arrived; `None` before the check has begun.
    pub(crate) fn next(&self) -> Option<u64> {
        self.from.map(|_| self.next)
    }

    /// The offsets that were never delivered, because retention trimmed them first.
    pub(crate) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// The log now starts at `start`, above records that it has not delivered.
    pub(crate) fn on_trimmed(&mut self, start: u64) {
        self.skipped += start - self.next;
        self.next = start;
    }

    /// The log now ends at `end`, below records that it has delivered.
    pub(crate) fn on_truncated(&mut self, end: u64) {
        self.counts.missing += self.next - end;
        self.counts.find(format!(
            "shard {}: the log was cut from offset {} back to {end}; a failover can do that unless the stream's consistency is quorum",
            self.shard, self.next
        ));
        self.next = end;
    }

    /// Checks consecutive records from offset `base` on. The `hidden` offsets before them hold no event.
    pub(crate) fn on_batch(&mut self, base: u64, hidden: u64, payloads: &[impl AsRef<[u8]>]) {
        self.skipped += base.saturating_sub(self.next + hidden);
        self.next = base + payloads.len() as u64;
        for (offset, payload) in (base..).zip(payloads) {
            self.on_record(offset, payload.as_ref());
        }
        self.settle_reached();
    }

    fn on_record(&mut self, offset: u64, payload: &[u8]) {
        let shard = self.shard;
        let id = match parse_record(payload) {
            Ok(id) if id.run == self.run && id.shard == shard => id,
            other if self.is_shared && !other.is_ok_and(|id| id.run == self.run) => {
                self.counts.foreign += 1;
                return;
            }
            other => {
                self.counts.checked += 1;
                self.counts.corrupt += 1;
                let finding = format!("shard {shard} offset {offset} holds {other:?}");
                return self.counts.find(finding);
            }
        };
        self.counts.checked += 1;
        if id.sequence % self.batch == 0 {
            let placed = placement(id.writer, id.sequence, offset);
            self.placement_sum = self.placement_sum.wrapping_add(placed);
        }
        let seen = self.seen.entry(id.writer).or_default();
        seen.note(id, offset, &mut self.counts);
    }

    /// The checkpoint is settled once the records up to its end have arrived.
    pub(crate) fn on_checkpoint(&mut self, checkpoint: Checkpoint) {
        if self.waiting.len() < MAX_WAITING {
            self.waiting.push_back(checkpoint);
        } else {
            let writers = checkpoint.writers.iter();
            self.dropped_refusals += writers.map(|(_, it)| it.refused.len()).sum::<u64>();
        }
        self.settle_reached();
    }

    fn settle_reached(&mut self) {
        let reached = self.waiting.iter();
        let reached = reached.take_while(|checkpoint| checkpoint.end_offset <= self.next);
        self.settle_first(reached.count());
    }

    fn settle_first(&mut self, checkpoints: usize) {
        for _ in 0..checkpoints {
            let first = self.waiting.pop_front().into_iter();
            for (writer, outcomes) in first.flat_map(|checkpoint| checkpoint.writers) {
                self.settle(writer, &outcomes);
            }
        }
    }

    /// Counts the records that contradict their outcomes. All records with an outcome then count as seen, so that none
    /// is counted again.
    fn settle(&mut self, writer: u32, outcomes: &WriterLedger) {
        let seen = &mut self.seen.entry(writer).or_default().sequences;
        self.absent += outcomes.acked.missing_from(seen);
        self.counts.refused_present += outcomes.refused.len() - outcomes.refused.missing_from(seen);
        for (start, end) in outcomes.acked.iter().chain(outcomes.refused.iter()) {
            seen.insert(start, end);
        }
    }

    /// The faults that show without the outcomes of the publishes.
    pub(crate) fn into_faults(self) -> VerifyCounts {
        VerifyCounts {
            checked: 0,
            ..self.counts
        }
    }

    /// Compares all that arrived with the outcomes of the publishes. An acknowledged record that did not arrive is
    /// `missing`, unless it may lie at an offset that was not read. `why_stopped` excuses the offsets after the last
    /// one that was.
    pub(crate) fn finish(
        mut self,
        ledger: &Ledger,
        why_stopped: Option<&str>,
    ) -> (VerifyCounts, Unverified) {
        let shard = self.shard;
        self.settle_first(self.waiting.len());
        let mut unsent = 0;
        for (writer, outcomes) in ledger.writers_of(shard) {
            self.settle(writer, outcomes);
            let seen = self.seen.remove(&writer).unwrap_or_default().sequences;
            let past_sent =
                |(start, end): (u64, u64)| end.saturating_sub(start.max(outcomes.sent_to));
            let beyond: u64 = seen.iter().map(past_sent).sum();
            let answered = outcomes.acked.len() + outcomes.refused.len();
            self.counts.unknown_present += seen.len() - answered - beyond;
            unsent += beyond;
        }
        unsent += self.seen.values().map(|it| it.sequences.len()).sum::<u64>();
        let absent = self.absent.saturating_sub(self.dropped_refusals);
        let unverified = self.excuse(absent, ledger, why_stopped);
        let missing = absent - unverified.records;
        let counts = &mut self.counts;
        counts.corrupt += unsent;
        counts.missing += missing;
        for (records, what) in [
            (missing, "acknowledged records were not delivered"),
            (counts.refused_present, "refused records were delivered"),
            (unsent, "records were delivered that nobody sent"),
        ] {
            if records > 0 {
                counts.find(format!("shard {shard}: {records} {what}"));
            }
        }
        // The sum of placements is comparable only if exactly the acknowledged batches arrived.
        let is_comparable =
            counts.is_clean() && absent + counts.unknown_present == 0 && ledger.has_offsets(shard);
        if is_comparable && ledger.shards()[shard as usize].placement_sum != self.placement_sum {
            counts.misplaced += 1;
            counts.find(format!(
                "shard {shard}: a batch does not lie at the offset its answer named"
            ));
        }
        (self.counts, unverified)
    }

    /// As many of the `absent` records as fit the offsets that were not read.
    fn excuse(&self, absent: u64, ledger: &Ledger, why_stopped: Option<&str>) -> Unverified {
        let known = &ledger.shards()[self.shard as usize];
        let before = self.from.zip(known.first_offset);
        let before = before.map_or(0, |(from, first)| from.saturating_sub(first));
        let after = why_stopped.map(|why| (known.end_offset.saturating_sub(self.next), why));
        let anywhere = (!ledger.has_offsets(self.shard)).then_some((absent, NO_OFFSETS));
        let unread = [(self.skipped, TRIMMED), (before, LATE)].into_iter();
        let mut unverified = Unverified::default();
        for (offsets, why) in unread.chain(after).chain(anywhere) {
            unverified.add(offsets.min(absent - unverified.records), why);
        }
        unverified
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
            check.on_batch(offset, 0, &[record(7, sequence)]);
        }
        let (counts, unverified) = check.finish(&ledger, None);
        (unverified.records, counts)
    }

    fn record(run: u64, sequence: u64) -> BytesMut {
        let mut record = BytesMut::new();
        RecordMaker::new(run, 40).put(&mut record, 0, 0, sequence);
        record
    }

    /// Sequences 0 to 5 are acknowledged at the even offsets from 100 on.
    fn shared_ledger() -> Ledger {
        let mut ledger = Ledger::new(7, 1, 1);
        for sequence in 0..6 {
            ledger.on_sent(0, 0, sequence);
            ledger.on_acked(0, 0, sequence, Some(100 + 2 * sequence));
        }
        ledger
    }

    /// Delivers these records of `shared_ledger`, each followed by another client's.
    fn shared_check(from: u64, sequences: &[u64]) -> LiveCheck {
        let mut check = LiveCheck::shared(7, 1, 0);
        check.begin_at(from);
        for &sequence in sequences {
            let foreign = [record(8, sequence), BytesMut::from("hello")];
            let batch = [record(7, sequence), foreign[sequence as usize % 2].clone()];
            check.on_batch(100 + 2 * sequence, 0, &batch);
        }
        check
    }

    #[test]
    fn unread_records_of_a_shared_stream_are_unverified_with_their_reason() {
        let finish = |check: LiveCheck| check.finish(&shared_ledger(), Some("down"));
        let (counts, unverified) = finish(shared_check(100, &[0, 1, 2, 3, 4, 5]));
        assert_eq!((counts.checked, counts.foreign), (6, 6));
        assert!(counts.is_clean() && unverified.records == 0);
        for (check, reason, records) in [
            (shared_check(100, &[0, 3, 4, 5]), TRIMMED, 2),
            (shared_check(102, &[1, 2, 3, 4, 5]), LATE, 1),
            (shared_check(100, &[0, 1, 2]), "down", 3),
            (LiveCheck::shared(7, 1, 0), "down", 6),
        ] {
            let (counts, unverified) = finish(check);
            assert!(counts.is_clean(), "{counts:?}");
            assert_eq!(unverified.reasons, [(reason.into(), records)].into());
        }
    }

    #[test]
    fn a_loss_in_a_shared_stream_is_missing() {
        let mut replaced = shared_check(100, &[0, 1, 2, 3, 4]);
        replaced.on_batch(110, 0, &[record(8, 0)]);
        let mut cut = shared_check(100, &[0, 1, 2, 3, 4, 5]);
        cut.on_truncated(111);
        for check in [replaced, cut] {
            let (counts, unverified) = check.finish(&shared_ledger(), Some("down"));
            assert_eq!((counts.missing, unverified.records), (1, 0));
        }
    }

    /// Every other record is refused, with a checkpoint after each hundred. The subscriber reads after every `period`
    /// of them. Record 500 is lost, and the refused record 3 is stored in its place.
    fn half_refused(period: u64) -> (Ledger, LiveCheck) {
        let (mut ledger, mut check) = (Ledger::new(7, 1, 1), LiveCheck::new(7, 1, 0, 0));
        let mut log = Vec::new();
        for sequence in 0..4000 {
            ledger.on_sent(0, 0, sequence);
            if sequence % 2 == 0 {
                ledger.on_acked(0, 0, sequence, Some(log.len() as u64));
            } else {
                ledger.on_refused(0, 0, sequence);
            }
            if (sequence % 2 == 0 && sequence != 500) || sequence == 3 {
                log.push(record(7, sequence));
            }
            if (sequence + 1) % 100 == 0 {
                check.on_checkpoint(ledger.take_checkpoints().remove(0));
            }
            if (sequence + 1) % (100 * period) == 0 {
                check.on_batch(check.next, 0, &log[check.next as usize..]);
            }
            assert!(check.waiting.len() <= MAX_WAITING);
        }
        (ledger, check)
    }

    #[test]
    fn checkpoints_close_the_gaps_of_refusals_and_hide_no_fault() {
        let (ledger, check) = half_refused(1);
        let outcomes = ledger.writer(0, 0).unwrap();
        let sets = [
            &outcomes.acked,
            &outcomes.refused,
            &check.seen[&0].sequences,
        ];
        assert_eq!(sets.map(|set| set.iter().count()), [1, 0, 1]);
        for (ledger, check) in [(ledger, check), half_refused(40)] {
            let (counts, _) = check.finish(&ledger, None);
            assert_eq!((counts.missing, counts.refused_present), (1, 1));
            assert_eq!(counts.duplicated + counts.unknown_present, 0);
        }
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
