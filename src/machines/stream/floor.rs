//! Head trims. A client raises a shard's *floor*, below which nothing can be read, by appending a *trim record*.
//!
//! A trim record is a copy record with a [`HeadTrim`], so it is replicated, repaired and backed up like any
//! other. Floors only rise, so the newest one says all, and every checkpoint repeats it. A replica notes those that it
//! appends, and searches backwards for one among the records that it had at its start.

use bytes::{Buf, Bytes};
use felix_uring_protocol::wire::internal::{Mark, RecordRole};
use storage_uring::ReadBatch;

use super::commit::CommitRecord;
use super::copy::{COPY_MARK, CopyRecord};
use super::hint::RECORD_OVERHEAD_BYTES;
use super::label::{Label, hint_of};
use super::limits::IndexLimits;
use super::scan::{Found, Scan};

/// The longest note of a trim. It is kept in memory, and repeated in checkpoints.
pub const MAX_TRIM_NOTE_BYTES: usize = 16 << 10;
/// So many bytes of plain records without a skip hint were written by a release that had neither hints nor trims.
const UNHINTED_BYTES: u64 = 4 << 20;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HeadTrim {
    /// The offset of the trim record.
    pub at: u64,
    /// The lowest offset that stays readable; at most `at`.
    pub before: u64,
    /// The client's note for readers that come too late.
    pub note: Bytes,
}

impl HeadTrim {
    /// The trim record, to be appended at `at`.
    pub fn record(&self) -> Vec<u8> {
        let copy = CopyRecord::<&str> {
            events_end: self.at + 1,
            trim: Some(self.clone()),
            ..CopyRecord::default()
        };
        copy.encode(&[])
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        [
            &self.at.to_le_bytes()[..],
            &self.before.to_le_bytes(),
            &self.note,
        ]
        .concat()
    }

    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        let (at, before) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
        (before <= at).then(|| Self {
            at,
            before,
            note: Bytes::copy_from_slice(bytes),
        })
    }

    /// The newest trim in an append.
    #[inline(always)]
    pub fn among<'a>(
        records: impl Iterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
    ) -> Option<Self> {
        // The publisher of a copy begins with a byte that no other one has.
        if !labels.iter().any(|(_, label)| label.get(2) == Some(&0xFF)) {
            return None;
        }
        Self::among_copies(records, labels)
    }

    #[cold]
    fn among_copies<'a>(
        records: impl Iterator<Item = &'a [u8]> + Clone,
        labels: &[(usize, &[u8])],
    ) -> Option<Self> {
        let is_copy = |mut label: &[u8]| Mark::take(&mut label) == Ok(COPY_MARK);
        let mut runs = labels
            .iter()
            .enumerate()
            .rev()
            .filter(|(_, it)| is_copy(it.1));
        runs.find_map(|(run, (start, _))| {
            let end = labels.get(run + 1).map_or(usize::MAX, |it| it.0);
            let copies = records.clone().take(end).skip(*start);
            copies
                .filter_map(|it| Self::decode(CommitRecord::read(it).event))
                .last()
        })
    }
}

/// The trims in one replica of a shard.
#[derive(Debug, Default)]
pub struct Floor {
    newest: Option<HeadTrim>,
    /// The committed trim before `newest`, if `is_own`.
    previous: Option<HeadTrim>,
    /// This broker appended `newest` as the leader.
    is_own: bool,
}

impl Floor {
    /// The newest trim, committed or not.
    pub fn newest(&self) -> Option<&HeadTrim> {
        self.newest.as_ref()
    }

    /// A trim was appended or found. A leader appends its own only once the one before is committed.
    pub fn on_trim(&mut self, trim: HeadTrim, is_own: bool) {
        if self.newest.as_ref().is_none_or(|it| it.at < trim.at) {
            self.previous = self.newest.replace(trim).filter(|_| is_own);
            self.is_own = is_own;
        }
    }

    /// The trim in force if the log is committed below `committed`.
    pub fn in_force(&self, committed: u64) -> Option<&HeadTrim> {
        self.newest
            .iter()
            .chain(&self.previous)
            .find(|it| it.at < committed)
    }

    /// Whether an earlier leader may have acknowledged a trim that this one has yet to commit. Until then it can
    /// neither show nor deny the records.
    pub fn is_in_doubt(&self, committed: u64) -> bool {
        !self.is_own && self.newest.as_ref().is_some_and(|it| it.at >= committed)
    }
}

/// Searches a log backwards for its newest trim.
#[derive(Debug)]
pub struct TrimSearch {
    scan: Scan,
    /// The plain records read since the last skip hint or other record, and the size of the smallest.
    unhinted: Option<(u64, u64)>,
}

impl TrimSearch {
    pub fn new(end: u64, limits: IndexLimits) -> Self {
        Self {
            scan: Scan::new(end, limits),
            unhinted: None,
        }
    }

    /// The offset and size of the next read; `None` once the search of a log that starts at `base` has ended.
    pub fn next_read(&mut self, base: u64) -> Option<(u64, usize)> {
        let from = (self.scan.below > base).then(|| self.scan.next_read(base))?;
        Some((from, self.scan.read_bytes().clamp(1, 1 << 20) as usize))
    }

    /// Takes the records read at [`Self::next_read`], and returns the trim once it is found.
    pub fn on_records(&mut self, batch: &ReadBatch) -> Option<HeadTrim> {
        let is_old = self.count_unhinted(batch) > UNHINTED_BYTES;
        let (findings, _) = self.scan.on_records(batch)?;
        let last = findings.into_iter().find_map(|found| match found {
            Found::Copy(_, _, copy) if copy.trim.is_some() || copy.checkpoint.is_some() => {
                Some(copy)
            }
            Found::Copy(..) | Found::Batch(..) | Found::Commit(..) => None,
        });
        if last.is_some() || is_old {
            self.scan.below = 0;
        }
        last?.trim
    }

    /// Counts every record as the smallest, because hints are placed by the size of a batch's first record.
    fn count_unhinted(&mut self, batch: &ReadBatch) -> u64 {
        let is_bare =
            |label: &[u8]| Label::role_of(label) == RecordRole::Plain && hint_of(label).is_none();
        let unread = self.scan.below.saturating_sub(batch.first_offset) as usize;
        for record in batch.records.iter().take(unread) {
            let (count, smallest) = self.unhinted.get_or_insert((0, u64::MAX));
            *count += 1;
            *smallest = (RECORD_OVERHEAD_BYTES + record.len() as u64).min(*smallest);
        }
        self.unhinted
            .take_if(|_| !batch.stamps.iter().all(|it| is_bare(&it.label)));
        self.unhinted
            .map_or(0, |(count, smallest)| count * smallest)
    }
}

#[cfg(test)]
mod tests {
    use super::super::Labels;
    use super::*;

    fn trim(at: u64, before: u64) -> HeadTrim {
        HeadTrim {
            at,
            before,
            note: Bytes::from_static(b"note"),
        }
    }

    #[test]
    fn a_trim_hides_nothing_until_it_is_committed() {
        let mut floor = Floor::default();
        floor.on_trim(trim(5, 3), false);
        assert!(floor.is_in_doubt(5) && !floor.is_in_doubt(6));
        floor.on_trim(trim(9, 8), true);
        assert!(!floor.is_in_doubt(9));
        assert_eq!(floor.in_force(9), Some(&trim(5, 3)));
        assert_eq!(floor.in_force(10), Some(&trim(9, 8)));
    }

    #[test]
    fn a_restore_at_new_offsets_moves_the_floor() {
        let moved = super::super::shifted_copy(&trim(5, 3).record(), 100);
        assert_eq!(moved, Some(trim(105, 103).record()));
    }

    #[test]
    fn a_client_cannot_publish_a_trim_record() {
        let records = [trim(5, 3).record(), trim(6, 6).record()];
        let mut labels = Labels::default();
        labels.push(0, COPY_MARK, Some(1));
        labels.push(
            1,
            Mark {
                publisher: Some(b"copy"),
                ..COPY_MARK
            },
            None,
        );
        assert_eq!(
            HeadTrim::among(records.iter().map(Vec::as_slice), &labels.runs()),
            Some(trim(5, 3))
        );
    }

    #[test]
    fn a_long_log_of_an_older_release_is_not_read_whole() {
        let (mut search, mut read) = (TrimSearch::new(1 << 30, IndexLimits::default()), 0);
        while let Some((from, bytes)) = search.next_read(0) {
            let mut batch = ReadBatch::empty_at(from);
            batch.records = vec![Bytes::from_static(&[0; 1000]); bytes.div_ceil(1000)];
            batch.next_offset += batch.records.len() as u64;
            batch.stamps.push(storage_uring::Stamp {
                first_offset: from,
                time_us: 0,
                label: Bytes::new(),
            });
            assert_eq!(search.on_records(&batch), None);
            read += bytes as u64;
            assert!(read < 2 * UNHINTED_BYTES);
        }
    }
}
