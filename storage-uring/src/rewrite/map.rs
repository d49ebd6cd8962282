//! Maps positions in the original segment to bytes of the rewritten file.
//!
//! Sparse: one entry for each frame. An extent is found by scanning the pieces of the frames that were read.

use std::ops::Range;

use crate::format::piece_order::{PieceKey, PieceOrder, WINDOW_BYTES};
use crate::format::rewritten::{
    FRAME_HEADER_BYTES, FrameHeader, first_log, piece_at, unverified_piece_at,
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
        let mut at = 0;
        while at < bytes.len() {
            let Ok(header) = FrameHeader::decode(&self.uuid, &bytes[at..]) else {
                at += ALIGN;
                continue;
            };
            let used = (at + header.used_len as usize).min(bytes.len());
            if header.seq == self.seq {
                self.gather_frame(&bytes[at..used], header.pieces, position, out);
            }
            at += header.total_len() as usize;
        }
    }

    fn gather_frame(&self, used: &[u8], pieces: u32, position: u64, out: &mut [u8]) {
        let mut next = FRAME_HEADER_BYTES;
        let end = position.saturating_add(out.len() as u64);
        for _ in 0..pieces {
            let at = next;
            let Some((piece, after)) = unverified_piece_at(used, at) else {
                return;
            };
            next = after;
            let start = u64::from(piece.position);
            let stop = start + piece.bytes.len() as u64;
            if piece.position == 0 || stop <= position || start >= end {
                continue;
            }
            // Verify the checksums of the wanted pieces only: a read skips dozens of pieces for each one that it needs.
            if piece_at(&self.uuid, self.seq, used, at).is_none() {
                return;
            }
            let (from, to) = (start.max(position), stop.min(end));
            let source = &piece.bytes[(from - start) as usize..(to - start) as usize];
            out[(from - position) as usize..(to - position) as usize].copy_from_slice(source);
        }
    }
}

fn narrow(position: u64) -> u32 {
    u32::try_from(position).unwrap_or(u32::MAX)
}
