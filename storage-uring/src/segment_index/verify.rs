//! Reads a sealed segment, a group or frame at a time, and builds its index. The whole segment was durable, so any
//! invalid data is damage, not a torn tail. Finding the affected logs is left to recovery.

use std::collections::HashMap;

use super::{OpenSpan, SegmentIndex};
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::piece_order::{PieceKey, PieceOrder};
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, piece_at};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{DataUuid, Place};
use crate::name::LogId;
use crate::recovery::{Window, records_are_good};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Unverified {
    DamagedAt(u64),
    Interrupted,
}

/// Verifies the headers and checksums of a segment whose commit groups end at byte `end`. `goes_on` gets the number of
/// bytes read so far, and returns false to interrupt.
pub(crate) fn verify(
    uuid: &DataUuid,
    core: u16,
    seq: u64,
    end: u64,
    window: &mut Window,
    mut goes_on: impl FnMut(u64) -> bool,
) -> Result<SegmentIndex, Unverified> {
    let mut pass = Indexer::new(uuid, core, seq);
    let first = window.get(SEGMENT_HEADER_BYTES, GROUP_HEADER_BYTES);
    let (group, frame) = (
        GroupHeader::decode(uuid, first),
        FrameHeader::decode(uuid, first),
    );
    while pass.index.end != end {
        let position = SEGMENT_HEADER_BYTES + pass.index.bytes;
        let taken = match (&group, &frame) {
            (Ok(first), _) if position < end => pass.take_group(first, window, position),
            (_, Ok(first)) if first.whole.end == end => pass.take_frame(first, window, position),
            _ => None,
        };
        taken.ok_or(Unverified::DamagedAt(position))?;
        if !goes_on(pass.index.bytes) {
            return Err(Unverified::Interrupted);
        }
    }
    Ok(pass.finish())
}

/// Verifies the extents of a segment in the order of its file, and builds their index.
pub(crate) struct Indexer {
    uuid: DataUuid,
    /// Location of the extent that was indexed most recently.
    last: Place,
    last_key: PieceKey,
    index: SegmentIndex,
    open: HashMap<LogId, OpenSpan>,
}

impl Indexer {
    pub(crate) fn new(uuid: &DataUuid, core: u16, seq: u64) -> Self {
        Self {
            uuid: *uuid,
            last: Place::new(core, seq, 0),
            last_key: PieceKey::default(),
            index: SegmentIndex::default(),
            open: HashMap::new(),
        }
    }

    pub(crate) fn finish(mut self) -> SegmentIndex {
        if self.index.frames.order == PieceOrder::ByLog {
            self.index.sort_by_position();
        }
        self.index
    }

    fn take_group(
        &mut self,
        first: &GroupHeader,
        window: &mut Window,
        position: u64,
    ) -> Option<()> {
        let header =
            GroupHeader::decode(&self.uuid, window.get(position, GROUP_HEADER_BYTES)).ok()?;
        let bytes = window.get(position, header.used_len as usize);
        let fits = (header.core, header.segment) == (self.last.core, self.last.segment)
            && header.boot_epoch == first.boot_epoch
            && header.group.checked_sub(first.group) == Some(self.index.groups);
        if !fits || !header.body_matches(bytes) {
            return None;
        }
        self.index.add_group(position, &header, bytes);
        let mut at = GROUP_HEADER_BYTES;
        for _ in 0..header.extents {
            at += self
                .take_extent((position + at as u64) as u32, &bytes[at..])?
                .total_len();
        }
        Some(())
    }

    fn take_frame(
        &mut self,
        first: &FrameHeader,
        window: &mut Window,
        position: u64,
    ) -> Option<()> {
        let header =
            FrameHeader::decode(&self.uuid, window.get(position, FRAME_HEADER_BYTES)).ok()?;
        let bytes = window.get(position, header.used_len as usize);
        if (header.boot_epoch, header.whole) != (first.boot_epoch, first.whole) {
            return None;
        }
        self.add_frame(&header, bytes, |_| true)
    }

    /// Takes the next frame of a rewritten file, given as its used bytes. `None` if it is invalid, or `accepts` refuses one
    /// of its extents.
    pub(crate) fn add_frame(
        &mut self,
        header: &FrameHeader,
        bytes: &[u8],
        mut accepts: impl FnMut(&ExtentHeader) -> bool,
    ) -> Option<()> {
        let position = SEGMENT_HEADER_BYTES + self.index.bytes;
        let fits = (header.core, header.seq) == (self.last.core, self.last.segment)
            && u64::from(header.index) == self.index.groups;
        if !fits || !header.body_matches(bytes) {
            return None;
        }
        self.index.count(bytes, header.records, header.total_len());
        self.index.frames.add(header, bytes, position);
        if header.is_last {
            self.index.end = header.whole.end;
        }
        let mut at = FRAME_HEADER_BYTES;
        for _ in 0..header.pieces {
            let piece;
            (piece, at) = piece_at(&self.uuid, header.seq, bytes, at)?;
            if piece.position == 0 {
                self.index.add_piece(0, piece.bytes);
                continue;
            }
            let extent = self.take_extent(piece.position, piece.bytes)?;
            if extent.total_len() != piece.bytes.len() || !accepts(&extent) {
                return None;
            }
        }
        Some(())
    }

    /// Indexes the extent at the start of `bytes` and returns its header; `None` if it is malformed or out of order.
    fn take_extent(&mut self, position: u32, bytes: &[u8]) -> Option<ExtentHeader> {
        let extent = ExtentHeader::decode(bytes).ok()?;
        let bytes = bytes.get(..extent.total_len())?;
        let is_readable = extent.kind == ExtentKind::Records || records_are_good(bytes, &extent);
        let key = self.index.frames.order.key(extent.log, position);
        if !is_readable || key <= self.last_key {
            return None;
        }
        (self.last.position, self.last_key) = (position, key);
        let open = self.open.entry(extent.log).or_default();
        self.index.add_extent(open, &extent, self.last, bytes);
        Some(extent)
    }
}
