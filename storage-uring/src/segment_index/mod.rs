//! The index of a sealed segment: what recovery would learn by reading it.
//!
//! An index is a cache. It exists only for durable groups, and recovery reads the segment if the index is missing,
//! corrupt or out of date. The commit machine builds the index as it commits, and [`verify`] builds an identical index
//! from the segment's bytes.

pub(crate) mod file;
pub(crate) mod fingerprints;
pub(crate) mod scrub;
pub(crate) mod verify;

use bytes::{Buf, BufMut};

use crate::format::Place;
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::index::INDEX_EVERY_BYTES;
use crate::name::LogId;
use crate::rewrite::FrameTable;

/// Consecutive record extents of one log in one segment, each pointing back to the one before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Span {
    pub log: LogId,
    pub first_offset: u64,
    /// The highest generation among the span's extents.
    pub generation: u64,
    /// Location of the log's record extent before this span.
    pub prev: Place,
    pub first_position: u32,
    pub last_position: u32,
    pub records: u32,
    pub bytes: u32,
    pub extents: u32,
    pub changes: u32,
}

impl Span {
    #[inline]
    pub(crate) fn of(extent: &ExtentHeader, position: u32) -> Self {
        Self {
            log: extent.log,
            first_offset: extent.first_offset,
            generation: extent.generation,
            prev: extent.prev,
            first_position: position,
            last_position: position,
            records: extent.record_count,
            bytes: extent.records_len,
            extents: 1,
            changes: extent.changes,
        }
    }

    pub(crate) fn end_offset(&self) -> u64 {
        self.first_offset.saturating_add(u64::from(self.records))
    }
}

/// The index in `spans` of the span that a log's next extent may extend. The caller keeps one for each log, and need
/// not reset it for a new segment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OpenSpan(Option<u32>);

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SegmentIndex {
    /// The header of the first group or frame. It identifies the data directory, core, segment and boot epoch.
    pub first_header: Vec<u8>,
    /// Position one past the segment's last commit group; for a rewritten segment, in the file before any rewrite.
    pub end: u64,
    pub newest_time_us: u64,
    /// The `GROUP_FLAG_*` bits of the last commit group, which tell whether it is a closing group.
    pub flags: u16,
    /// Number of groups or frames, and the totals of their records and bytes.
    pub groups: u64,
    pub records: u64,
    pub bytes: u64,
    pub frames: FrameTable,
    /// Ascending by first position.
    pub spans: Vec<Span>,
    /// Position, length and bytes of each extent that holds a log's event or state instead of records. An entry with
    /// position 0 holds a log's name.
    pieces: Vec<u8>,
}

impl SegmentIndex {
    /// Takes this index and leaves an empty one, preallocated for slightly more entries than this one has.
    pub(crate) fn take(&mut self) -> Self {
        let next = Self {
            spans: Vec::with_capacity(self.spans.len() * 9 / 8),
            pieces: Vec::with_capacity(self.pieces.len() * 9 / 8),
            ..Self::default()
        };
        std::mem::replace(self, next)
    }

    pub(crate) fn add_group(&mut self, position: u64, header: &GroupHeader, bytes: &[u8]) {
        self.count(bytes, header.records, header.total_len);
        self.end = position + header.total_len;
        self.flags = header.flags;
        if header.records > 0 {
            self.newest_time_us = self.newest_time_us.max(header.time_us);
        }
    }

    fn count(&mut self, header: &[u8], records: u32, bytes: u64) {
        if self.groups == 0 {
            self.first_header = header[..GROUP_HEADER_BYTES].to_vec();
        }
        self.groups += 1;
        self.records += u64::from(records);
        self.bytes += bytes;
    }

    /// Adds an extent to the index. `bytes` begins with the encoded extent.
    #[inline(always)] // For every append: the header stays in registers.
    pub(crate) fn add_extent(
        &mut self,
        open: &mut OpenSpan,
        extent: &ExtentHeader,
        place: Place,
        bytes: &[u8],
    ) {
        if extent.name_len > 0 {
            self.add_piece(0, &bytes[EXTENT_HEADER_BYTES..extent.records_at()]);
        }
        if extent.kind != ExtentKind::Records {
            open.0 = None;
            return self.add_piece(place.position, &bytes[..extent.total_len()]);
        }
        let continued = open
            .0
            .and_then(|at| self.spans.get_mut(at as usize))
            .filter(|span| {
                let position = span.last_position;
                u64::from(span.bytes) < INDEX_EVERY_BYTES
                    && extent.prev == Place { position, ..place }
                    && (span.log, span.changes) == (extent.log, extent.changes)
                    && span.end_offset() == extent.first_offset
            });
        if let Some(span) = continued {
            span.generation = span.generation.max(extent.generation);
            span.last_position = place.position;
            span.records = span.records.saturating_add(extent.record_count);
            span.bytes += extent.records_len;
            span.extents += 1;
        } else {
            open.0 = Some(self.spans.len() as u32);
            self.spans.push(Span::of(extent, place.position));
        }
    }

    #[cold]
    fn add_piece(&mut self, position: u32, bytes: &[u8]) {
        self.pieces.put_u32_le(position);
        self.pieces.put_u32_le(bytes.len() as u32);
        self.pieces.put_slice(bytes);
    }

    /// Restores the original order of `spans` and `pieces` after they were filled from a regrouped file.
    fn sort_by_position(&mut self) {
        self.spans.sort_unstable_by_key(|it| it.first_position);
        let mut pieces: Vec<_> = self.pieces().collect();
        pieces.sort_by_key(|(position, _)| *position);
        let mut sorted = Self::default();
        for (position, bytes) in pieces {
            sorted.add_piece(position, bytes);
        }
        self.pieces = sorted.pieces;
    }

    pub(crate) fn pieces(&self) -> impl Iterator<Item = (u32, &[u8])> {
        let mut rest = &self.pieces[..];
        std::iter::from_fn(move || {
            let (position, len) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
            Some((position, split(&mut rest, len as usize)?))
        })
    }
}

fn split<'a>(rest: &mut &'a [u8], len: usize) -> Option<&'a [u8]> {
    let first;
    (first, *rest) = rest.split_at_checked(len)?;
    Some(first)
}
