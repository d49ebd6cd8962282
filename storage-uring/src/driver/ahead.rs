//! Read-ahead for sequential readers of data that is no longer in memory.
//!
//! A reader that starts where an earlier read ended counts as sequential. The next *stretches* (offset ranges) of its
//! log are then read while the reader processes the previous stretch, several at once if they are short, so that the
//! disk and the reader do not wait for each other. A stretch's records beyond the requested bytes are kept for the next
//! request. Read-ahead begins only once a reader has come some way, since one that takes a little from each of
//! many logs in turn would come back too late for it.
//!
//! Invariants: at most `READS_AHEAD_MAX` stretches and `BYTES_AHEAD_MAX` bytes are held; a stretch is returned only
//! for the offset it begins at, and only while no event has changed the log since.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use super::ring::Slot;
use crate::error::ReadError;
use crate::format::record::RECORD_HEADER_BYTES;
use crate::machine::{LogRef, ReadBatch};

/// Most stretches that are being read ahead or waiting for their reader.
const READS_AHEAD_MAX: usize = 32;
/// Most bytes in all stretches together.
const BYTES_AHEAD_MAX: u64 = 8 << 20;
/// How many end offsets of earlier reads are remembered, to recognise sequential readers.
const ENDS_MAX: usize = 64;
/// How many recent read results are cached, for readers that use a result's first records and request the rest again. A
/// result above `ANSWER_BYTES_MAX` is not cached.
const ANSWERS_MAX: usize = 4;
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// After this long, a stretch that no reader has taken may be evicted.
const STALE_AFTER_US: u64 = 500_000;

/// Identifies a state of a log, so that stale read-ahead is not used. `changes` counts the log's events, but can repeat
/// a value after an event is undone. So `cuts`, which counts truncations and never falls, is compared too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Version {
    pub log: LogRef,
    pub changes: u32,
    pub cuts: u32,
}

/// A stretch: a range of a log's offsets that is read ahead.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Ahead {
    pub version: Version,
    pub from: u64,
    /// One past the last offset planned for the stretch. A very long record can make the read stop before that.
    pub end: u64,
    /// Estimated memory use.
    pub bytes: u64,
}

/// What is known of a reader at the end of its last read.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Trail {
    pub last_record_bytes: usize,
    /// The payload that it has read without a gap.
    pub sequential_bytes: usize,
}

/// Receives the result of a read-ahead.
pub(super) type AheadSlot = Slot<Result<ReadBatch, ReadError>>;

struct AheadEntry {
    ahead: Ahead,
    since_us: u64,
    slot: Rc<RefCell<AheadSlot>>,
}

#[derive(Default)]
pub(super) struct ReadsAhead {
    entries: Vec<AheadEntry>,
    /// Log and offset where reads ended; oldest first.
    ends: VecDeque<((LogRef, u64), Trail)>,
    /// Number of read-aheads still in flight.
    running: usize,
    /// The latest small read results, cached until the next periodic call of `on_tick`.
    answers: VecDeque<(Version, ReadBatch)>,
}

impl ReadsAhead {
    /// Removes and returns the stretch that begins at `from`, if there is one.
    pub(super) fn take(
        &mut self,
        version: Version,
        from: u64,
    ) -> Option<(Ahead, Rc<RefCell<AheadSlot>>)> {
        let at = self.position(version, from)?;
        let AheadEntry { ahead, slot, .. } = self.entries.swap_remove(at);
        Some((ahead, slot))
    }

    /// The stretch that is being read from this offset on, if there is one.
    pub(super) fn find(&self, version: Version, from: u64) -> Option<Ahead> {
        let at = self.position(version, from)?;
        Some(self.entries[at].ahead)
    }

    fn position(&self, version: Version, from: u64) -> Option<usize> {
        let is_it = |ahead: &Ahead| ahead.version == version && ahead.from == from;
        self.entries.iter().position(|entry| is_it(&entry.ahead))
    }

    /// If a read of `log` at `from` continues where an earlier one ended, forgets that end and returns its trail.
    pub(super) fn take_end(&mut self, log: LogRef, from: u64) -> Option<Trail> {
        let at = self.ends.iter().position(|(end, _)| *end == (log, from))?;
        self.ends.remove(at).map(|(_, trail)| trail)
    }

    /// Caches a small read result. A consumer group uses only the first few records of a result and then requests the
    /// rest again, which without this cache can cost one block read per record.
    pub(super) fn keep_answer(&mut self, version: Version, batch: &ReadBatch) {
        let mut sizes = batch
            .records
            .iter()
            .map(|it| it.len() + RECORD_HEADER_BYTES);
        if batch.records.len() > 1
            && sizes
                .try_fold(ANSWER_BYTES_MAX, usize::checked_sub)
                .is_some()
        {
            self.answers.truncate(ANSWERS_MAX - 1);
            self.answers.push_front((version, batch.clone()));
        }
    }

    /// If a cached read result contains offset `from`, returns its records from there on, up to `max_bytes`.
    pub(super) fn rest_of_answer(
        &self,
        version: Version,
        from: u64,
        max_bytes: usize,
    ) -> Option<ReadBatch> {
        let (_, kept) = self
            .answers
            .iter()
            .find(|(of, it)| *of == version && it.first_offset < from && from < it.next_offset)?;
        let mut rest = kept.slice(from, usize::MAX);
        split_off(&mut rest, max_bytes);
        Some(rest)
    }

    pub(super) fn on_tick(&mut self) {
        self.answers.clear();
    }

    /// Notes that a read of `log` ended at `next`.
    pub(super) fn ended(&mut self, log: LogRef, next: u64, trail: Trail) {
        if self.ends.len() == ENDS_MAX {
            self.ends.pop_front();
        }
        self.ends.push_back(((log, next), trail));
    }

    /// Registers a read-ahead and returns the slot for its result; `None` if the limits are reached.
    pub(super) fn begin(&mut self, ahead: Ahead, now_us: u64) -> Option<Rc<RefCell<AheadSlot>>> {
        while !self.has_room(ahead.bytes) {
            let stale = self.entries.iter().position(|it| it.is_stale(now_us))?;
            self.entries.swap_remove(stale);
        }
        let slot = Slot::new(None);
        self.entries.push(AheadEntry {
            ahead,
            since_us: now_us,
            slot: Rc::clone(&slot),
        });
        self.running += 1;
        Some(slot)
    }

    /// Keeps the unread rest of a stretch for its reader's next request, if there is room.
    pub(super) fn keep(&mut self, ahead: Ahead, rest: ReadBatch, now_us: u64) {
        if !self.has_room(ahead.bytes) {
            return;
        }
        self.entries.push(AheadEntry {
            ahead,
            since_us: now_us,
            slot: Slot::new(Some(Ok(rest))),
        });
    }

    /// Reserves `more` bytes for a stretch in flight, and returns whether they fit in `BYTES_AHEAD_MAX`. Always true
    /// once `take` has handed the stretch to its reader.
    pub(super) fn grow(&mut self, slot: &Rc<RefCell<AheadSlot>>, more: u64) -> bool {
        let is_it = |entry: &AheadEntry| Rc::ptr_eq(&entry.slot, slot);
        let Some(at) = self.entries.iter().position(is_it) else {
            return true;
        };
        let may = self.held_bytes() + more <= BYTES_AHEAD_MAX;
        if may {
            self.entries[at].ahead.bytes += more;
        }
        may
    }

    fn held_bytes(&self) -> u64 {
        self.entries.iter().map(|entry| entry.ahead.bytes).sum()
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.entries.len() < READS_AHEAD_MAX && self.held_bytes() + bytes <= BYTES_AHEAD_MAX
    }

    /// Stores the result of a read-ahead and wakes its reader.
    pub(super) fn end(
        &mut self,
        slot: &Rc<RefCell<AheadSlot>>,
        result: Result<ReadBatch, ReadError>,
    ) {
        self.running -= 1;
        slot.borrow_mut().fill(result);
    }

    /// Whether no read-ahead is in flight.
    pub(super) fn is_idle(&self) -> bool {
        self.running == 0
    }
}

impl AheadEntry {
    fn is_stale(&self, now_us: u64) -> bool {
        self.slot.borrow().result.is_some() && now_us >= self.since_us + STALE_AFTER_US
    }
}

/// Splits off and returns the records beyond `max_bytes` of payload. At least one record stays in `batch`.
pub(super) fn split_off(batch: &mut ReadBatch, max_bytes: usize) -> Option<ReadBatch> {
    let mut bytes = 0;
    let mut fits = |record: &bytes::Bytes| {
        bytes += record.len();
        bytes <= max_bytes
    };
    let kept = batch
        .records
        .iter()
        .take_while(|it| fits(it))
        .count()
        .max(1);
    if kept >= batch.records.len() {
        return None;
    }
    let records = batch.records.split_off(kept);
    let rest = ReadBatch {
        first_offset: batch.first_offset + kept as u64,
        records,
        next_offset: batch.next_offset,
        stamps: batch.stamps_from(batch.first_offset + kept as u64),
    };
    batch
        .stamps
        .retain(|it| it.first_offset < rest.first_offset);
    batch.next_offset = rest.first_offset;
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ahead(log: u32, from: u64) -> Ahead {
        Ahead {
            version: Version {
                log: LogRef(log),
                changes: 0,
                cuts: 0,
            },
            from,
            end: from + 10,
            bytes: 1000,
        }
    }

    fn answer(aheads: &mut ReadsAhead, slot: &Rc<RefCell<AheadSlot>>) {
        aheads.end(slot, Err(ReadError::LogDamaged));
    }

    #[test]
    fn only_a_read_that_continues_another_counts_as_sequential() {
        let mut ahead = ReadsAhead::default();
        let (log, other) = (LogRef(1), LogRef(2));
        let trail = Trail {
            last_record_bytes: 100,
            sequential_bytes: 300,
        };
        assert_eq!(ahead.take_end(log, 0), None);
        ahead.ended(log, 10, trail);
        assert_eq!(ahead.take_end(other, 10), None, "another log");
        assert_eq!(ahead.take_end(log, 11), None, "another offset");
        assert_eq!(ahead.take_end(log, 10), Some(trail));
        assert_eq!(ahead.take_end(log, 10), None, "one reader went on there");
        ahead.ended(log, 20, trail);
        for log in 3..3 + ENDS_MAX as u32 {
            ahead.ended(LogRef(log), 5, trail);
        }
        assert_eq!(ahead.take_end(log, 20), None, "forgotten for newer ones");
        assert!(ahead.ends.len() <= ENDS_MAX);
    }

    #[test]
    fn read_ahead_is_not_used_after_the_log_has_changed() {
        let mut aheads = ReadsAhead::default();
        let here = ahead(1, 10);
        let slot = aheads.begin(here, 0).expect("there is room");
        answer(&mut aheads, &slot);
        assert_eq!(aheads.find(here.version, 10), Some(here));
        let of = |change: fn(&mut Version)| {
            let mut version = here.version;
            change(&mut version);
            version
        };
        let others = [
            of(|it| it.log = LogRef(2)),
            of(|it| it.changes = 1),
            of(|it| it.cuts = 1),
        ];
        for other in others {
            assert!(aheads.take(other, 10).is_none(), "{other:?}");
        }
        assert!(aheads.take(here.version, 11).is_none(), "another offset");
        assert!(aheads.is_idle());
        assert!(aheads.take(here.version, 10).is_some());
        assert!(aheads.take(here.version, 10).is_none(), "taken once");
    }

    #[test]
    fn read_aheads_are_bounded_and_unused_ones_are_evicted() {
        let mut aheads = ReadsAhead::default();
        let slots: Vec<_> = (0..READS_AHEAD_MAX as u64)
            .map(|from| aheads.begin(ahead(1, from), 0).expect("there is room"))
            .collect();
        let (late, another) = (STALE_AFTER_US, ahead(2, 0));
        assert!(aheads.begin(another, late).is_none(), "none has ended");
        answer(&mut aheads, &slots[3]);
        assert!(aheads.begin(another, late - 1).is_none(), "too early");
        assert!(aheads.begin(another, late).is_some());
        let version = ahead(1, 0).version;
        assert!(aheads.take(version, 3).is_none());
        assert!(aheads.take(version, 4).is_some());
        // A few long stretches reach the byte limit too.
        let mut aheads = ReadsAhead::default();
        let long = |from| Ahead {
            bytes: BYTES_AHEAD_MAX / 2,
            ..ahead(1, from)
        };
        assert!(aheads.begin(long(0), 0).is_some());
        assert!(aheads.begin(long(1), 0).is_some());
        assert!(aheads.begin(ahead(1, 2), 0).is_none());
        // A stretch may grow only within the byte limit, unless a reader has taken it.
        let mut aheads = ReadsAhead::default();
        let slot = aheads.begin(ahead(1, 0), 0).expect("there is room");
        assert!(aheads.grow(&slot, BYTES_AHEAD_MAX / 2));
        assert!(!aheads.grow(&slot, BYTES_AHEAD_MAX / 2));
        assert!(aheads.begin(long(1), 0).is_none());
        assert!(aheads.take(ahead(1, 0).version, 0).is_some());
        assert!(aheads.grow(&slot, BYTES_AHEAD_MAX));
    }

    #[test]
    fn what_was_not_asked_for_is_kept() {
        let batch = || ReadBatch {
            first_offset: 7,
            records: [10, 20, 30, 40].map(|len| vec![0u8; len].into()).into(),
            next_offset: 11,
            stamps: Vec::new(),
        };
        let split = |max_bytes| {
            let mut first = batch();
            let rest = split_off(&mut first, max_bytes);
            let rest = rest.map(|rest| {
                assert_eq!(rest.first_offset, first.next_offset);
                assert_eq!(rest.next_offset, 11);
                rest.records.len()
            });
            assert_eq!(first.next_offset, 7 + first.records.len() as u64);
            (first.records.len(), rest)
        };
        assert_eq!(split(5), (1, Some(3)), "one at least");
        assert_eq!(split(30), (2, Some(2)));
        assert_eq!(split(99), (3, Some(1)));
        assert_eq!(split(100), (4, None));
        let mut aheads = ReadsAhead::default();
        let mut first = batch();
        let rest = split_off(&mut first, 30).expect("is left");
        aheads.keep(ahead(1, 9), rest, 0);
        let (_, slot) = aheads.take(ahead(1, 9).version, 9).expect("is kept");
        let kept = slot.borrow_mut().result.take();
        assert_eq!(kept.expect("is there").map(|it| it.records.len()), Ok(2));
        assert!(aheads.is_idle());
    }
}
