//! Packs the extents that a rewrite keeps into the frames of the new file.

use std::collections::VecDeque;
use std::ops::Range;

use crate::format::piece_order::{PieceKey, PieceOrder};
use crate::format::rewritten::{
    FRAME_BYTES, FRAME_HEADER_BYTES, FrameHeader, PIECE_HEADER_BYTES, Piece, push_piece,
};
use crate::format::{ALIGN, DataUuid};
use crate::name::LogId;

/// In a regrouped file, a frame may end once it is this long. Frames are kept short because a reader reads whole
/// frames.
pub(crate) const SHORT_FRAME_BYTES: usize = 16 << 10;
/// A frame ends early (see `SHORT_FRAME_BYTES`) only if its padding is at most its length divided by this.
const PADDING_PARTS: usize = 16;

/// An extent that is not packed yet. `bytes` is its range in the buffer: the log's name, then the extent.
struct Waiting {
    key: PieceKey,
    log: LogId,
    records: u32,
    name_len: u32,
    bytes: Range<usize>,
}

/// Buffers extents and packs them into frames: in their original order, or sorted by log within each *window* (16 MiB
/// of the original segment).
pub(super) struct FrameWriter {
    uuid: DataUuid,
    order: PieceOrder,
    buffer: Vec<u8>,
    waiting: VecDeque<Waiting>,
    /// This many extents at the front of `waiting` are in their final order.
    sorted: usize,
    /// Header of the frame that is being filled.
    header: FrameHeader,
    first_log: LogId,
    /// In a regrouped file, the bytes that are left of the run of one log's extents that is being packed.
    run_bytes: usize,
    frame: Vec<u8>,
    output: Vec<u8>,
}

impl FrameWriter {
    /// `first` is the header of the first frame, with its counts at zero.
    pub(super) fn new(uuid: DataUuid, order: PieceOrder, first: FrameHeader) -> Self {
        Self {
            uuid,
            order,
            buffer: Vec::new(),
            waiting: VecDeque::new(),
            sorted: 0,
            header: first,
            first_log: LogId(0),
            run_bytes: 0,
            frame: vec![0; FRAME_HEADER_BYTES],
            output: Vec::new(),
        }
    }

    /// Buffers an extent. If it is its log's first in the new file and lacks the log's name, pass that as `name`, to be
    /// written before it; otherwise `name` is empty.
    pub(super) fn push(&mut self, log: LogId, records: u32, name: &[u8], extent: Piece<'_>) {
        let key = self.order.key(log, extent.position);
        let starts_window = (self.waiting.back()).is_some_and(|it| it.key.window() != key.window());
        if starts_window {
            self.sort();
        }
        let start = self.buffer.len();
        self.buffer.extend_from_slice(name);
        self.buffer.extend_from_slice(extent.bytes);
        self.waiting.push_back(Waiting {
            key,
            log,
            records,
            name_len: name.len() as u32,
            bytes: start..self.buffer.len(),
        });
        if self.order == PieceOrder::ByPosition {
            self.sorted = self.waiting.len();
        }
    }

    /// Sorts the waiting extents and releases them to [`Self::write_sorted`]. Call it when their window is complete.
    pub(super) fn sort(&mut self) {
        self.waiting.make_contiguous()[self.sorted..].sort_unstable_by_key(|it| it.key);
        self.sorted = self.waiting.len();
    }

    /// Packs sorted extents until it has packed `max_bytes` or none is left. Returns the bytes packed.
    pub(super) fn write_sorted(&mut self, max_bytes: usize) -> usize {
        let mut written = 0;
        while self.sorted > 0 && written < max_bytes {
            let Some(next) = self.waiting.pop_front() else {
                break;
            };
            self.sorted -= 1;
            written += next.bytes.len();
            if self.run_bytes == 0 {
                let sorted = self.waiting.range(..self.sorted);
                let run =
                    std::iter::once(&next).chain(sorted.take_while(|later| later.log == next.log));
                self.run_bytes = run.map(|extent| extent.bytes.len()).sum();
            }
            self.write(&next);
            self.run_bytes -= next.bytes.len();
        }
        if written > 0 && self.sorted == 0 {
            self.discard_written();
        }
        written
    }

    fn discard_written(&mut self) {
        let first = self.waiting.front();
        let written = first.map_or(self.buffer.len(), |it| it.bytes.start);
        self.buffer.drain(..written);
        for it in &mut self.waiting {
            it.bytes = it.bytes.start - written..it.bytes.end - written;
        }
    }

    fn write(&mut self, extent: &Waiting) {
        let pieces = 1 + u32::from(extent.name_len > 0);
        if self.is_full_for(
            extent.log,
            extent.bytes.len() + pieces as usize * PIECE_HEADER_BYTES,
        ) {
            self.end_frame(false);
        }
        let (name, bytes) = self.buffer[extent.bytes.clone()].split_at(extent.name_len as usize);
        let position = extent.key.position();
        let mut push = |position, bytes| {
            let piece = Piece { position, bytes };
            push_piece(&self.uuid, self.header.seq, &mut self.frame, piece);
        };
        if !name.is_empty() {
            push(0, name);
        }
        push(position, bytes);
        if self.header.pieces == 0 {
            (self.header.first_position, self.first_log) = (position, extent.log);
        }
        self.header.pieces += pieces;
        self.header.records = self.header.records.saturating_add(extent.records);
    }

    fn is_full_for(&self, log: LogId, bytes: usize) -> bool {
        let len = self.frame.len();
        let padded = len.next_multiple_of(ALIGN);
        // The frame in which one log's run ends and the next begins is read for both, so it is kept to a block.
        let is_near_other_log = self.run_bytes <= ALIGN || log != self.first_log;
        let ends_well = self.order == PieceOrder::ByLog
            && (padded >= SHORT_FRAME_BYTES || is_near_other_log)
            && len + bytes > padded
            && padded - len <= padded / PADDING_PARTS;
        self.header.pieces > 0 && (ends_well || len + bytes > FRAME_BYTES)
    }

    pub(super) fn end_frame(&mut self, is_last: bool) {
        let header = FrameHeader {
            is_last,
            ..self.header
        };
        header.seal_in_order(&self.uuid, &mut self.frame, self.order, self.first_log);
        self.output.extend_from_slice(&self.frame);
        self.frame.truncate(FRAME_HEADER_BYTES);
        self.header.index += 1;
        self.header.pieces = 0;
        self.header.records = 0;
        self.header.first_position = 0;
    }

    /// Bytes that the file grows by if the current frame is its last.
    pub(super) fn pending_bytes(&self) -> u64 {
        (self.output.len() + self.frame.len().next_multiple_of(ALIGN)) as u64
    }

    /// The frames that have ended since the last call.
    pub(super) fn take_output(&mut self) -> Vec<u8> {
        std::mem::take(&mut self.output)
    }
}
