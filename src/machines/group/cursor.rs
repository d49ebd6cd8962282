//! The value of a group's record in the cursor log. docs/storage-format.md has the byte layout.
//!
//! A value is either *whole*, or an *update* that adds to the values before it, so that an ack need not store all of a
//! large progress again. Every value is true by itself: a reader that has only an update, as older releases do, knows
//! the position and fewer finished records, which only causes redeliveries.
//!
//! After the position come 12-byte cells. A failure count takes one cell: the record's offset and the count. The count
//! of lost records is a cell with the offset [`LOST_OFFSET`]. All else is one list of numbers, split into four-byte
//! pieces that go in cells with the offset [`NO_OFFSET`]. Older releases drop what they do not know of that list, so they
//! neither act on it nor write an outdated copy back.

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::limits::MAX_RECORD_BYTES;
use felix_uring_protocol::wire::internal::put_varint;

use super::entry::{POSITION_BYTES, of_position_value, position_value};
use super::progress::Progress;

pub(super) const CELL_BYTES: usize = 12;
const PIECE_BYTES: usize = 4;
const NO_OFFSET: u64 = u64::MAX;
const LOST_OFFSET: u64 = u64::MAX - 1;
/// The format version at the start of the list. A list of another version is ignored, which only causes redeliveries.
const LAYOUT: u64 = 1;
/// The most failure counts that get a cell, where 0.7.0 finds them. The others are in the list's second part.
const COUNT_CELLS: usize = 256;
/// Begins the list's second part. It is too long for a number, so 0.7.0 stops reading there.
const DIVIDER: [u8; 10] = [0x80; 10];
const IS_UPDATE: u64 = 1;
const IS_REPLAYING: u64 = 2;
/// The size at which the list takes no more numbers, so that the value fits in a record.
const MAX_LIST_BYTES: usize = (MAX_RECORD_BYTES as usize - (64 << 10)) / CELL_BYTES * PIECE_BYTES;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Cursor {
    pub position: u64,
    pub generation: Generation,
    /// In an update, a failure count of 0 removes the earlier one.
    pub progress: Progress,
    pub lost: u64,
    /// The numbers of the claims and delays; see `claims.rs`.
    pub claims: Vec<u64>,
    pub is_update: bool,
}

impl Cursor {
    /// A whole value that has only a position.
    pub(crate) fn at(position: u64, generation: Generation) -> Self {
        Self {
            position,
            generation,
            progress: Progress::default(),
            lost: 0,
            claims: Vec::new(),
            is_update: false,
        }
    }

    pub(crate) fn decode(value: &[u8]) -> Option<Self> {
        let (position, generation) = of_position_value(value).ok()?;
        let mut cursor = Self::at(position, generation);
        cursor.lost = stored_lost(value);
        let counts = cells(value).filter(|(offset, _)| *offset < LOST_OFFSET);
        let counts = counts.map(|(offset, mut count)| (offset, count.get_u32_le()));
        let mut counts = Vec::from_iter(counts);
        let pieces = cells(value).filter(|(offset, _)| *offset == NO_OFFSET);
        let list = Vec::from_iter(pieces.flat_map(|(_, piece)| piece).copied());
        let mut list = &list[..];
        if take_varint(&mut list) == Some(LAYOUT) {
            cursor.decode_first_part(&mut list);
            cursor.decode_second_part(&mut list, &mut counts);
        }
        cursor.progress.failures = counts.into_iter().collect();
        Some(cursor)
    }

    /// Reads up to the end of the list, or through the divider. `None` ends either part.
    fn decode_first_part(&mut self, list: &mut &[u8]) -> Option<()> {
        self.progress.skipped = take_varint(list)?;
        let mut end = self.position;
        loop {
            let gap = take_varint(list)?;
            match take_varint(list)? {
                // The zeros that fill the last cell are no number of the claims.
                0 => self.claims.extend(gap.checked_sub(1)),
                length => {
                    let range = range_after(&mut end, gap, length);
                    self.progress.finished.insert(range);
                }
            }
        }
    }

    fn decode_second_part(&mut self, list: &mut &[u8], counts: &mut Vec<(u64, u32)>) -> Option<()> {
        let flags = take_varint(list)?;
        self.is_update = flags & IS_UPDATE != 0;
        self.progress.is_replaying = flags & IS_REPLAYING != 0;
        let discards = &mut self.progress.discards;
        discards.forgotten_below = take_varint(list)?;
        let mut end = 0;
        for _ in 0..take_varint(list)? {
            let range = range_after(&mut end, take_varint(list)?, take_varint(list)?);
            discards.offsets.insert(range);
        }
        let mut offset = 0_u64;
        loop {
            // The zeros that fill the last cell end the counts.
            offset = offset.checked_add(take_varint(list)?.checked_sub(1)?)?;
            counts.push((offset, take_varint(list)? as u32));
        }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let mut value = BytesMut::from(position_value(self.position, self.generation));
        let count_cells = if self.is_update { 0 } else { COUNT_CELLS };
        for (offset, count) in self.progress.failures.iter().take(count_cells) {
            value.put_u64_le(*offset);
            value.put_u32_le(*count);
        }
        if self.lost > 0 {
            value.put_u64_le(LOST_OFFSET);
            value.put_u32_le(u32::try_from(self.lost).unwrap_or(u32::MAX));
        }
        let mut list = self.encode_list(count_cells);
        list.resize(list.len().next_multiple_of(PIECE_BYTES), 0);
        value.reserve(list.len() / PIECE_BYTES * CELL_BYTES);
        for piece in list.chunks(PIECE_BYTES) {
            value.put_u64_le(NO_OFFSET);
            value.put_slice(piece);
        }
        value.freeze()
    }

    /// A list that would be too long loses failure counts first, then claims, and then finished ranges.
    fn encode_list(&self, count_cells: usize) -> Vec<u8> {
        let progress = &self.progress;
        let has_counts = progress.failures.len() > count_cells;
        let second_part = self.begin_second_part(has_counts);
        let is_empty = progress.skipped == 0 && progress.finished.is_empty();
        if is_empty && self.claims.is_empty() && second_part.is_empty() {
            return Vec::new();
        }
        let mut list = Vec::new();
        put_pair(&mut list, (LAYOUT, progress.skipped));
        let finished = pairs_of(progress.finished.iter(), self.position);
        // One more, to tell each from the padding.
        let claims = self.claims.iter().map(|number| (number + 1, 0));
        let room = MAX_LIST_BYTES.saturating_sub(second_part.len());
        put_pairs(&mut list, finished.chain(claims), room);
        list.extend(second_part);
        let counts = progress.failures.iter().skip(count_cells);
        let counts = counts.scan(0, |previous, (offset, count)| {
            let distance = offset - std::mem::replace(previous, *offset);
            Some((distance.saturating_add(1), u64::from(*count)))
        });
        put_pairs(&mut list, counts, MAX_LIST_BYTES);
        list
    }

    /// The second part up to its failure counts; empty if the value needs none.
    fn begin_second_part(&self, has_counts: bool) -> Vec<u8> {
        let discards = &self.progress.discards;
        let flags = (u64::from(self.is_update) * IS_UPDATE)
            | (u64::from(self.progress.is_replaying) * IS_REPLAYING);
        if flags == 0 && !has_counts && *discards == Default::default() {
            return Vec::new();
        }
        let mut part = DIVIDER.to_vec();
        put_pair(&mut part, (flags, discards.forgotten_below));
        put_varint(discards.offsets.iter().len() as u64, &mut part);
        put_pairs(&mut part, pairs_of(discards.offsets.iter(), 0), usize::MAX);
        part
    }

    /// Adds the update that follows this value in the log.
    pub(crate) fn merge(&mut self, update: Self) {
        self.position = update.position;
        self.generation = update.generation;
        self.lost = update.lost;
        self.claims = update.claims;
        self.progress.merge(update.progress);
        self.progress.finished.remove_below(self.position);
    }

    /// Forgets all about the offsets from `end` on, whose records are lost or replaced.
    pub(crate) fn cut(&mut self, end: u64) {
        if self.position > end {
            self.position = end;
            self.progress.skipped = 0;
        }
        self.progress.failures.split_off(&end);
        self.progress.finished.remove(&(end..u64::MAX));
        self.progress.discards.cut(end);
    }

    /// Follows a stream whose records have moved up by `shift`. The claims end.
    pub(crate) fn shift(&mut self, shift: u64) {
        let moved = |offset: u64| offset.saturating_add(shift).min(LOST_OFFSET - 1);
        let moved_range = |range: Range<u64>| moved(range.start)..moved(range.end);
        let progress = &mut self.progress;
        let counts = progress.failures.iter();
        progress.failures = counts.map(|(at, count)| (moved(*at), *count)).collect();
        progress.finished = progress.finished.iter().map(moved_range).collect();
        let discards = &mut progress.discards;
        discards.offsets = discards.offsets.iter().map(moved_range).collect();
        if discards.forgotten_below > 0 {
            discards.forgotten_below = moved(discards.forgotten_below);
        }
        self.position = moved(self.position);
        self.claims.clear();
    }
}

/// The offset and the four bytes of each cell of a value.
fn cells(value: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let cells = value.get(POSITION_BYTES..).unwrap_or_default();
    let (cells, _) = cells.as_chunks::<CELL_BYTES>();
    cells.iter().map(|cell| {
        let mut rest = cell.as_slice();
        (rest.get_u64_le(), rest)
    })
}

/// The count of lost records in a value.
pub(super) fn stored_lost(value: &[u8]) -> u64 {
    let cell = cells(value).find(|(offset, _)| *offset == LOST_OFFSET);
    cell.map_or(0, |(_, mut count)| count.get_u32_le().into())
}

/// Each range as its distance from the end of the one before, or from `start`, and its length.
fn pairs_of(
    ranges: impl Iterator<Item = Range<u64>>,
    start: u64,
) -> impl Iterator<Item = (u64, u64)> {
    ranges.scan(start, |end, range| {
        let gap = range.start - std::mem::replace(end, range.end);
        Some((gap, range.end - range.start))
    })
}

/// The range that one of those pairs stands for. Moves `end` to its end.
fn range_after(end: &mut u64, gap: u64, length: u64) -> Range<u64> {
    let start = end.saturating_add(gap);
    *end = start.saturating_add(length);
    start..*end
}

/// Adds pairs until the list has `room` bytes.
fn put_pairs(list: &mut Vec<u8>, pairs: impl Iterator<Item = (u64, u64)>, room: usize) {
    for pair in pairs {
        if list.len() >= room {
            return;
        }
        put_pair(list, pair);
    }
}

fn put_pair(list: &mut Vec<u8>, (first, second): (u64, u64)) {
    put_varint(first, list);
    put_varint(second, list);
}

/// Reads what [`put_varint`] wrote.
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
