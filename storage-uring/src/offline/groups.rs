//! Lists the commit groups of a segment file, or the frames of a rewritten one, for `Reader::inspect`.

use super::{GroupView, SegmentView};
use crate::datadir::Meta;
use crate::error::StorageError;
use crate::format::ALIGN;
use crate::format::group::GROUP_HEADER_BYTES;
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::recovery::{Window, live_header};

/// Calls `on_group` for each commit group or frame in the segment, skipping those with an unreadable header.
pub(super) fn each(
    meta: &Meta,
    view: &SegmentView,
    window: &mut Window,
    on_group: &mut impl FnMut(&SegmentView, &GroupView),
) -> Result<(), StorageError> {
    if view.rewritten_groups.is_some() {
        each_frame(meta, view, window, on_group);
        return Ok(());
    }
    let mut position = SEGMENT_HEADER_BYTES;
    while position < view.file_bytes {
        let bytes = window.written(position, GROUP_HEADER_BYTES);
        let found = live_header(&meta.uuid, view.core, view.segment, &view.file, bytes)?;
        let Some(header) = found else {
            position += ALIGN as u64;
            continue;
        };
        let group = GroupView {
            position,
            total_len: header.total_len,
            used_len: header.used_len,
            group: header.group,
            durable_group: header.durable_group,
            boot_epoch: header.boot_epoch,
            extents: header.extents,
            records: header.records,
            closing: header.flags & crate::format::group::GROUP_FLAG_CLOSE != 0,
            body_matches: header.body_matches(window.get(position, header.total_len as usize)),
        };
        on_group(view, &group);
        position += header.total_len.max(ALIGN as u64);
    }
    Ok(())
}

fn each_frame(
    meta: &Meta,
    view: &SegmentView,
    window: &mut Window,
    on_group: &mut impl FnMut(&SegmentView, &GroupView),
) {
    let mut position = SEGMENT_HEADER_BYTES;
    while position < view.file_bytes {
        let found = FrameHeader::decode(&meta.uuid, window.get(position, FRAME_HEADER_BYTES));
        let here = found
            .ok()
            .filter(|header| (header.seq, header.core) == (view.segment, view.core));
        let Some(header) = here else {
            position += ALIGN as u64;
            continue;
        };
        let used_len = u64::from(header.used_len);
        let frame = GroupView {
            position,
            total_len: header.total_len(),
            used_len,
            group: header.whole.last_group,
            durable_group: header.whole.last_group,
            boot_epoch: header.boot_epoch,
            extents: header.pieces,
            records: header.records,
            closing: false,
            body_matches: header.body_matches(window.get(position, used_len as usize)),
        };
        on_group(view, &frame);
        position += header.total_len();
    }
}
