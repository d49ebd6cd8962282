//! The progress that a consumer group stores with its position: counts of failed deliveries, the records finished out
//! of order, and the number of trimmed records that it skipped, which members are told.
//!
//! Progress is part of every write of the position, so a seek (a client's request to move the position) replaces both
//! atomically. It is also written shortly after it changes. No request waits for it: losing it in a crash only causes
//! redeliveries.
//!
//! Progress is encoded as 12-byte cells. A failure count takes one cell: the record's offset and the count. All other
//! progress is one byte string, split into four-byte pieces that go in cells with the offset [`NO_OFFSET`]. Older
//! releases, which know only failure counts, drop such cells when they read a group, so they neither act on them nor
//! write outdated ones back. Each number of the stored claims is written as an empty range, for the same reason.
//! The count of lost records is a cell with the offset [`LOST_OFFSET`], which older releases take for the failure count of
//! a record that never comes.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use storage_uring::offsets::Offsets;

use super::claims::Claims;
use super::entry::{KnownEnds, POSITION_BYTES, of_position_value, position_value};
use super::machine::Group;
use crate::ids::Generation;
use crate::machines::MonoTime;

pub(super) const CELL_BYTES: usize = 12;
const NO_OFFSET: u64 = u64::MAX;
const LOST_OFFSET: u64 = u64::MAX - 1;
/// The format version at the start of the byte string. A string of another version is ignored, which only causes
/// redeliveries.
const LAYOUT: u64 = 1;
/// The most failure counts stored. Those of the lowest offsets are kept, since they hold the position back.
const MAX_COUNTS: usize = 256;
/// Changed progress is written after a delay, so that several changes share one write. The delay is that for retrying a
/// failed write (`GroupLimits::write_retry`), divided by this.
const SAVES_PER_RETRY: u32 = 4;

/// Failed deliveries by offset.
pub(crate) type Failures = BTreeMap<u64, u32>;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Progress {
    pub failures: Failures,
    /// Finished records at or past the position. An unsettled record lies between any two ranges, so
    /// `GroupLimits::unsettled` bounds their number.
    pub finished: Offsets,
    /// Records just below the position that were trimmed before the group came to them.
    pub skipped: u64,
}

impl Progress {
    /// Decodes the progress that is stored with a group's position. Drops offsets at or past the start of a later
    /// generation (given by `ends`), since a failover may have replaced those records.
    pub fn decode(value: Option<&[u8]>, ends: &KnownEnds) -> Self {
        let (value, mut progress) = (value.unwrap_or_default(), Self::default());
        let Ok((position, generation)) = of_position_value(value) else {
            return progress;
        };
        let end = ends.end_of(generation);
        let failures = cells(value).filter(|(offset, _)| *offset < end.min(LOST_OFFSET));
        progress.failures = failures
            .map(|(offset, mut count)| (offset, count.get_u32_le()))
            .collect();
        let mut numbers = numbers(value).into_iter();
        if numbers.next() != Some(LAYOUT) || position > end {
            return progress;
        }
        progress.skipped = numbers.next().unwrap_or(0);
        let mut at = position;
        // The zeros that fill the last cell read as an empty range.
        while let Some((gap, length)) = numbers.next().zip(numbers.next()) {
            let start = at.saturating_add(gap);
            at = start.saturating_add(length);
            progress.finished.insert(start..at.min(end));
        }
        progress
    }

    #[cfg(test)]
    pub(crate) fn encode(&self, position: u64, generation: Generation) -> Bytes {
        self.encode_with_claims(position, generation, &Claims::default(), 0)
    }

    /// The value that a restore stores in place of `saved`. The count of lost records stays, and the claims end.
    pub(crate) fn encode_in_place_of(
        &self,
        saved: &[u8],
        position: u64,
        generation: Generation,
    ) -> Bytes {
        self.encode_with_claims(position, generation, &Claims::default(), stored_lost(saved))
    }

    fn encode_with_claims(
        &self,
        position: u64,
        generation: Generation,
        claims: &Claims,
        lost: u64,
    ) -> Bytes {
        let claims = claims.to_numbers();
        let mut value = BytesMut::from(position_value(position, generation));
        for (offset, count) in &self.failures {
            value.put_u64_le(*offset);
            value.put_u32_le(*count);
        }
        if lost > 0 {
            value.put_u64_le(LOST_OFFSET);
            value.put_u32_le(u32::try_from(lost).unwrap_or(u32::MAX));
        }
        if self.skipped == 0 && self.finished.iter().len() == 0 && claims.is_empty() {
            return value.freeze();
        }
        let (mut string, mut at) = (Vec::new(), position);
        put_varint(&mut string, LAYOUT);
        put_varint(&mut string, self.skipped);
        for range in self.finished.iter() {
            put_varint(&mut string, range.start - at);
            put_varint(&mut string, range.end - range.start);
            at = range.end;
        }
        for number in claims {
            // One more, to tell it from the padding.
            put_varint(&mut string, number + 1);
            put_varint(&mut string, 0);
        }
        string.resize(string.len().next_multiple_of(4), 0);
        for piece in string.chunks(4) {
            value.put_u64_le(NO_OFFSET);
            value.put_slice(piece);
        }
        value.freeze()
    }
}

/// The offset and the four bytes of each cell of a stored position.
fn cells(value: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let cells = value.get(POSITION_BYTES..).unwrap_or_default();
    let (cells, _) = cells.as_chunks::<CELL_BYTES>();
    cells.iter().map(|cell| {
        let mut rest = cell.as_slice();
        (rest.get_u64_le(), rest)
    })
}

/// The numbers in the byte string of a stored position.
fn numbers(value: &[u8]) -> Vec<u64> {
    let pieces = cells(value).filter(|(offset, _)| *offset == NO_OFFSET);
    let string = Vec::from_iter(pieces.flat_map(|(_, piece)| piece).copied());
    let mut rest = &string[..];
    std::iter::from_fn(|| take_varint(&mut rest)).collect()
}

/// The numbers of the claims that are stored with a position, and the offset from which a failover may have replaced
/// their records.
pub(super) fn stored_claims(value: &[u8], ends: &KnownEnds) -> (Vec<u64>, u64) {
    let end = of_position_value(value).map_or(0, |(_, generation)| ends.end_of(generation));
    let numbers = numbers(value);
    let [LAYOUT, _skipped, ranges @ ..] = &numbers[..] else {
        return (Vec::new(), end);
    };
    let pairs = ranges.as_chunks().0.iter();
    let empty = pairs.filter(|[_, length]| *length == 0);
    let claims = empty.filter_map(|[gap, _]| gap.checked_sub(1));
    (claims.collect(), end)
}

/// The count of lost records that is stored with a position.
pub(super) fn stored_lost(value: &[u8]) -> u64 {
    let cell = cells(value).find(|(offset, _)| *offset == LOST_OFFSET);
    cell.map_or(0, |(_, mut count)| count.get_u32_le().into())
}

/// Unsigned LEB128.
fn put_varint(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number as u8 | 0x80);
        number >>= 7;
    }
    bytes.push(number as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..u64::BITS).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

impl Group {
    /// The value to store for [`GroupAction::WriteCursor`](super::GroupAction::WriteCursor).
    pub fn cursor_value(&self, position: u64, generation: Generation) -> Bytes {
        match &self.cursor.writing {
            Some(write) => {
                write
                    .progress
                    .encode_with_claims(position, generation, &write.claims, write.lost)
            }
            None => position_value(position, generation),
        }
    }

    /// Writes unsaved progress at once, because this broker is about to stop serving the group.
    pub fn save(&mut self) {
        // Do not repeat a failed write: the shard may be moving because this disk is full, and retries would delay the
        // move.
        if !self.cursor.has_failed {
            self.write_progress();
        }
    }

    pub(super) fn write_progress(&mut self) {
        self.cursor.is_dirty |= self.cursor.has_progress;
        self.write_cursor();
    }

    pub(super) fn schedule_saving(&mut self, now: MonoTime) {
        if self.cursor.has_progress {
            let delay = self.limits.write_retry / SAVES_PER_RETRY;
            self.cursor.retry_at.get_or_insert(now + delay);
        }
    }

    pub(super) fn progress(&self) -> Progress {
        let mut finished = self.ahead.clone();
        // The finished ranges are the gaps between the unsettled offsets (`open`). The loop stops once no gap remains
        // below `next`, the first offset never delivered. So with in-order acks it ends at once, however many records
        // are claimed.
        let (mut from, mut left) = (self.position, self.open.len() as u64);
        for &open in self.open.keys() {
            if from + left == self.next {
                break;
            }
            finished.insert(from..open);
            (from, left) = (open + 1, left - 1);
        }
        finished.insert(from + left..self.next);
        let lowest = self.failures.iter().take(MAX_COUNTS);
        Progress {
            failures: lowest.map(|(offset, count)| (*offset, *count)).collect(),
            finished,
            skipped: match self.after_gap {
                Some(gap) if gap.offset == self.position => gap.skipped,
                None if self.open.is_empty() => self.skipped,
                Some(_) | None => 0,
            },
        }
    }

    pub(super) fn note_failure(&mut self, offset: u64) {
        if let Some(count) = self.delivery(offset).map(|delivery| delivery.attempts) {
            self.cursor.has_progress |= self.failures.insert(offset, count) != Some(count);
        }
    }

    pub(super) fn forget_failures(&mut self) {
        self.cursor.has_progress |= !std::mem::take(&mut self.failures).is_empty();
    }
}
