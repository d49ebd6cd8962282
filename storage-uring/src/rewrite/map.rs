//! Maps positions in the original segment to bytes of the rewritten file.
//!
//! Sparse: one entry for each frame. An extent is found by scanning the pieces of the frames that were read.

use std::ops::Range;

use crate::format::extent::ExtentHeader;
use crate::format::piece_order::{PieceKey, PieceOrder, WINDOW_BYTES};
use crate::format::rewritten::{
    FRAME_HEADER_BYTES, FrameHeader, Piece, first_log, piece_at, unverified_piece_at,
};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, DataUuid};
use crate::name::LogId;

/// A frame's first extent, and the block of the file at which the frame begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FrameStart {
    /// The first extent's log if the file is regrouped (sorted by log); otherwise zero.
    pub log: LogId,
    pub position: u32,
    pub block: u32,
}

/// Where the frames of a rewritten segment are.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct FrameTable {
    pub order: PieceOrder,
    /// In file order, which is ascending by the sort key (`PieceKey`) of each frame's first extent.
    pub frames: Vec<FrameStart>,
}

impl FrameTable {
    /// Adds the frame that `bytes` begin with; call it in file order. A frame whose key does not ascend is left out,
    /// so its extents cannot be found.
    pub(crate) fn add(&mut self, header: &FrameHeader, bytes: &[u8], file_position: u64) {
        if self.frames.is_empty() {
            self.order = PieceOrder::of_header(bytes);
        }
        let Ok(block) = u32::try_from(file_position / ALIGN as u64) else {
            return;
        };
        let start = FrameStart {
            log: first_log(bytes),
            position: header.first_position,
            block,
        };
        let ascends = (self.frames.last()).is_none_or(|last| self.key(last) < self.key(&start));
        if start.position > 0 && ascends {
            self.frames.push(start);
        }
    }

    /// Whether the table has no frames.
    pub(crate) fn is_empty(&self) -> bool {
        self.frames.is_empty()
    }

    fn key(&self, frame: &FrameStart) -> PieceKey {
        self.order.key(frame.log, frame.position)
    }
}

/// Translates positions in the original segment to positions in the rewritten file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RewrittenMap {
    uuid: DataUuid,
    seq: u64,
    /// Position one past the last group of the original segment.
    end: u64,
    table: FrameTable,
    file_bytes: u64,
}

impl RewrittenMap {
    /// The map of segment `seq`, whose groups originally ended at `end` and whose file now has `file_bytes`.
    pub(crate) fn new(
        uuid: DataUuid,
        seq: u64,
        end: u64,
        mut table: FrameTable,
        file_bytes: u64,
    ) -> Self {
        table.frames.shrink_to_fit();
        Self {
            uuid,
            seq,
            end,
            table,
            file_bytes,
        }
    }

    /// Length of the file.
    pub fn file_bytes(&self) -> u64 {
        self.file_bytes
    }

    pub(crate) fn is_regrouped(&self) -> bool {
        self.table.order == PieceOrder::ByLog
    }

    /// How far beyond `position` the extents of `log` lay in the original segment that fit in about `file_bytes` here, but
    /// at most `wanted`.
    pub(crate) fn reach(&self, log: LogId, position: u64, wanted: u64, file_bytes: u64) -> u64 {
        let mut reach = self.end.saturating_sub(position).min(wanted);
        while reach > 0 && self.bytes_between(log, position, reach) > file_bytes {
            reach /= 2;
        }
        reach
    }

    /// The length of the [`Self::file_ranges`].
    pub(crate) fn bytes_between(&self, log: LogId, position: u64, len: u64) -> u64 {
        let ranges = self.file_ranges(log, position, len);
        ranges.map(|range| range.end - range.start).sum()
    }

    /// The ranges of the rewritten file, in order, that hold the extents of `log` that lay in `position..position +
    /// len` of the original segment.
    pub(crate) fn file_ranges(
        &self,
        log: LogId,
        position: u64,
        len: u64,
    ) -> impl DoubleEndedIterator<Item = Range<u64>> + '_ {
        let (order, last) = (self.table.order, self.last_position(position, len));
        let step = match order {
            PieceOrder::ByPosition => u64::MAX,
            PieceOrder::ByLog => WINDOW_BYTES,
        };
        (position / step..=last / step).map(move |window| {
            let from = position.max(window * step);
            let to = last.min(window * step + (step - 1));
            self.frames_between(order.key(log, narrow(from)), order.key(log, narrow(to)))
        })
    }

    fn last_position(&self, position: u64, len: u64) -> u64 {
        let end = position.saturating_add(len).min(self.end);
        end.saturating_sub(1).max(position)
    }

    fn frames_between(&self, first: PieceKey, last: PieceKey) -> Range<u64> {
        let frames = &self.table.frames;
        let up_to = |key| frames.partition_point(|it| self.table.key(it) <= key);
        let at = |frame: usize| Some(u64::from(frames.get(frame)?.block) * ALIGN as u64);
        let start = at(up_to(first).saturating_sub(1)).unwrap_or(SEGMENT_HEADER_BYTES);
        let end = at(up_to(last)).unwrap_or(self.file_bytes);
        start.min(end)..end
    }

    /// Reconstructs the extents of `log` in the `len` original bytes at `position`, up to the original end. Dropped data
    /// reads as zeros. `read` reads a part of the file.
    pub(crate) fn read<B: AsRef<[u8]>, E>(
        &self,
        log: LogId,
        position: u64,
        len: u64,
        mut read: impl FnMut(Range<u64>) -> Result<B, E>,
    ) -> Result<Vec<u8>, E> {
        let mut out = self.zeros(position, len);
        for range in self.file_ranges(log, position, len) {
            self.gather_into(read(range)?.as_ref(), position, &mut out);
        }
        Ok(out)
    }

    /// The buffer for [`Self::gather_into`].
    pub(crate) fn zeros(&self, position: u64, len: u64) -> Vec<u8> {
        let len = len.min(self.end.saturating_sub(position));
        vec![0; usize::try_from(len).unwrap_or(0)]
    }

    /// Copies the extents in the frames of `bytes` to their places in `out`, which begins at `position`.
    pub(crate) fn gather_into(&self, bytes: &[u8], position: u64, out: &mut [u8]) {
        let end = position.saturating_add(out.len() as u64);
        let span = |piece: &Piece<'_>| {
            let start = u64::from(piece.position);
            start..start + piece.bytes.len() as u64
        };
        let overlaps = |piece: &Piece<'_>| span(piece).end > position && span(piece).start < end;
        self.visit_pieces(bytes, overlaps, |piece| {
            let Range { start, end: stop } = span(&piece);
            let (from, to) = (start.max(position), stop.min(end));
            let source = &piece.bytes[(from - start) as usize..(to - start) as usize];
            out[(from - position) as usize..(to - position) as usize].copy_from_slice(source);
        });
    }

    /// Calls `visit` for each extent in the frames of `bytes` that claims to be of `log`, and began at one of `positions`.
    pub(crate) fn visit_extents<'a>(
        &self,
        bytes: &'a [u8],
        log: LogId,
        positions: &Range<u64>,
        visit: impl FnMut(Piece<'a>),
    ) {
        let is_wanted = |piece: &Piece<'_>| {
            positions.contains(&piece.position.into())
                && ExtentHeader::unverified_log(piece.bytes) == Some(log)
        };
        self.visit_pieces(bytes, is_wanted, visit);
    }

    /// Passes over what is not a frame of this segment, and over the rest of a frame once a wanted piece is damaged.
    fn visit_pieces<'a>(
        &self,
        bytes: &'a [u8],
        is_wanted: impl Fn(&Piece<'_>) -> bool,
        mut visit: impl FnMut(Piece<'a>),
    ) {
        let mut frame_at = 0;
        while frame_at < bytes.len() {
            let Ok(header) = FrameHeader::decode(&self.uuid, &bytes[frame_at..]) else {
                frame_at += ALIGN;
                continue;
            };
            let used = &bytes[frame_at..bytes.len().min(frame_at + header.used_len as usize)];
            frame_at += header.total_len() as usize;
            if header.seq != self.seq {
                continue;
            }
            let mut at = FRAME_HEADER_BYTES;
            for _ in 0..header.pieces {
                let Some((piece, next)) = unverified_piece_at(used, at) else {
                    break;
                };
                // Verify the checksums of the wanted pieces only: a read may skip dozens for each one that it needs.
                if piece.position != 0 && is_wanted(&piece) {
                    if piece_at(&self.uuid, self.seq, used, at).is_none() {
                        break;
                    }
                    visit(piece);
                }
                at = next;
            }
        }
    }
}

fn narrow(position: u64) -> u32 {
    u32::try_from(position).unwrap_or(u32::MAX)
}
