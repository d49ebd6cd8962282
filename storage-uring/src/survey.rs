//! A *survey* lists the record extents that are left in a damaged segment. One read of the segment then serves all of
//! its logs, however many records they have there.

use std::ops::Range;

use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader};
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, piece_at};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, DataUuid, Place};
use crate::name::LogId;
use crate::offsets::Offsets;
use crate::recovery::{Window, corrupt_records};

/// A core directory and the sequence of a segment in it.
pub(crate) type SegmentId = (u16, u64);

impl Place {
    pub(crate) fn segment_id(self) -> SegmentId {
        (self.core, self.segment)
    }
}

pub(crate) struct SurveyedExtent {
    log: LogId,
    pub position: u32,
    pub offsets: Range<u64>,
    pub is_patch: bool,
    /// The log has no earlier extent in the segment, patches aside.
    pub is_first: bool,
    /// Those of its records that a read would refuse.
    pub corrupt: Offsets,
}

/// The extents ascend by log, then by position.
#[derive(Default)]
pub(crate) struct Survey(Vec<SurveyedExtent>);

impl Survey {
    /// Lists the extents that a valid group or frame header below `end` leads to. It never searches for extent headers
    /// themselves, because a payload may look like one.
    pub(crate) fn read(uuid: &DataUuid, segment: SegmentId, end: u64, window: &mut Window) -> Self {
        let mut survey = Self::default();
        let mut position = SEGMENT_HEADER_BYTES;
        while position < window.data_len().min(end) {
            let head = window.written(position, GROUP_HEADER_BYTES);
            position += match (
                GroupHeader::decode(uuid, head),
                FrameHeader::decode(uuid, head),
            ) {
                (Ok(group), _) if (group.core, group.segment) == segment => {
                    let bytes = window.group(position, &group);
                    let mut at = GROUP_HEADER_BYTES;
                    while let Some(Ok(extent)) = bytes.get(at..).map(ExtentHeader::decode) {
                        survey.add(
                            segment,
                            (position + at as u64) as u32,
                            &extent,
                            &bytes[at..],
                        );
                        at += extent.total_len();
                    }
                    group.total_len
                }
                (_, Ok(frame)) if (frame.core, frame.seq) == segment => {
                    let bytes = window.get(position, frame.used_len as usize);
                    let mut at = FRAME_HEADER_BYTES;
                    while let Some((piece, next)) = piece_at(uuid, frame.seq, bytes, at) {
                        if let Ok(extent) = ExtentHeader::decode(piece.bytes) {
                            survey.add(segment, piece.position, &extent, piece.bytes);
                        }
                        at = next;
                    }
                    frame.total_len()
                }
                _ => ALIGN as u64,
            };
        }
        survey
            .0
            .sort_unstable_by_key(|extent| (extent.log, extent.position));
        survey
    }

    fn add(&mut self, segment: SegmentId, position: u32, extent: &ExtentHeader, bytes: &[u8]) {
        if extent.kind == ExtentKind::Records {
            let is_patch = extent.prev == Place::PATCH;
            self.0.push(SurveyedExtent {
                log: extent.log,
                position,
                offsets: extent.first_offset..extent.end_offset(),
                is_patch,
                is_first: !is_patch && extent.prev.segment_id() != segment,
                corrupt: corrupt_records(bytes, extent),
            });
        }
    }

    /// The log's extents that start within `positions`, oldest first.
    pub(crate) fn extents_of(&self, log: LogId, positions: Range<u32>) -> &[SurveyedExtent] {
        let below = |position| {
            self.0
                .partition_point(|extent| (extent.log, extent.position) < (log, position))
        };
        self.0
            .get(below(positions.start)..below(positions.end))
            .unwrap_or_default()
    }

    pub(crate) fn extent_count(&self) -> usize {
        self.0.len()
    }
}
