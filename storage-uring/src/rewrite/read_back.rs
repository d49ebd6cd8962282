//! Verifies a rewritten file before it replaces the old one.

use super::map::{FrameTable, RewrittenMap};
use super::plan::RewritePlan;
use super::rewriter::{RewriteTotals, STEP_BYTES};
use crate::format::extent::ExtentHeader;
use crate::format::piece_order::{PieceKey, PieceOrder};
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, piece_at};
use crate::format::segment::{SEGMENT_HEADER_BYTES, SegmentHeader};
use crate::format::{ALIGN, DataUuid};
use crate::recovery::Window;

/// Reads a whole rewritten file and verifies its headers, its checksums and the order of its extents. Returns the map
/// from original to new positions and each log's count of kept bytes and extents, or `None` if the file is invalid.
/// Calls `on_step` with the bytes read, after about every [`STEP_BYTES`].
pub(crate) fn read_back(
    uuid: DataUuid,
    plan: &RewritePlan,
    file: &mut Window,
    mut on_step: impl FnMut(u64),
) -> Option<(RewrittenMap, RewriteTotals)> {
    let header = SegmentHeader::decode(file.get(0, ALIGN)).ok()?;
    let is_planned = header.seq == plan.segment && header.rewritten == Some(plan.whole);
    let mut position = SEGMENT_HEADER_BYTES;
    let mut step_start = position;
    let mut table = FrameTable::default();
    let mut totals = RewriteTotals::default();
    let (mut index, mut last) = (0, PieceKey::default());
    loop {
        let bytes = file.get(position, FRAME_HEADER_BYTES);
        let frame = FrameHeader::decode(&uuid, bytes).ok()?;
        let is_next = frame.index == index
            && frame.whole == plan.whole
            && (frame.seq, frame.core) == (header.seq, header.core)
            && frame.boot_epoch == header.boot_epoch;
        let bytes = file.get(position, frame.used_len as usize);
        if !is_planned || !is_next || !frame.body_matches(bytes) {
            return None;
        }
        let mut at = FRAME_HEADER_BYTES;
        for _ in 0..frame.pieces {
            let (piece, next) = piece_at(&uuid, header.seq, bytes, at)?;
            at = next;
            if piece.position > 0 {
                let extent = ExtentHeader::decode(piece.bytes).ok()?;
                let key = PieceOrder::of_header(bytes).key(extent.log, piece.position);
                let follows = std::mem::replace(&mut last, key) < key;
                let is_kept = plan.keeps(&extent) == Some(true);
                if extent.total_len() != piece.bytes.len() || !is_kept || !follows {
                    return None;
                }
                totals.note(&extent);
            }
        }
        table.add(&frame, bytes, position);
        position += frame.total_len();
        index += 1;
        if frame.is_last {
            break;
        }
        if position - step_start >= STEP_BYTES as u64 {
            on_step(position - step_start);
            step_start = position;
        }
    }
    totals.file_bytes = position;
    (position == file.len()).then(|| {
        let map = RewrittenMap::new(uuid, header.seq, plan.whole.end, table, position);
        (map, totals)
    })
}
