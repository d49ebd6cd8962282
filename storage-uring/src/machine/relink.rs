//! Reaches the records before an unreadable extent header.
//!
//! A read follows back pointers, so a lost header hides the earlier extents of its index interval, although they are
//! intact and may be the last copies. A search of the segments finds the newest of them, and the interval is split there.

use super::{CommitMachine, LogRef};
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::group::{GroupHeader, GROUP_HEADER_BYTES};
use crate::format::rewritten::{piece_at, FrameHeader, FRAME_HEADER_BYTES};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{DataUuid, Place, ALIGN};
use crate::name::LogId;
use crate::recovery::Window;

/// A search for the record extent of a log that precedes an unreadable one.
#[derive(Debug)]
pub(crate) struct Search {
    uuid: DataUuid,
    log: LogId,
    /// The first extent of the interval. No truncation lies within an interval, so all its extents count.
    first: Place,
    /// The segments to search, newest first, each with the position below which the extent lies.
    limits: Vec<Place>,
}

impl CommitMachine {
    /// Plans the search after a read of `offset` has failed at the header at `broken`. `None` if that hides nothing.
    pub(crate) fn plan_search(&self, log: LogRef, offset: u64, broken: Place) -> Option<Search> {
        let (state, core) = (self.logs.get(log), self.config.core);
        let first = state
            .index
            .first_of_interval(offset)
            .filter(|it| *it != broken)?;
        let mut limits = Vec::new();
        if (first.core, broken.core) == (core, core) {
            let holders = self.segments.parts_of(state.id, offset).map(|part| part.0);
            for seq in holders.filter(|seq| (first.segment..broken.segment).contains(seq)) {
                limits.push(Place::new(core, seq, self.segments.get(seq)?.end as u32));
            }
        }
        limits.push(broken);
        limits.reverse();
        Some(Search {
            uuid: self.config.uuid,
            log: state.id,
            first,
            limits,
        })
    }

    /// Applies the result of a search. The log must not have been truncated since it was planned.
    pub(crate) fn relink(
        &mut self,
        log: LogRef,
        offset: u64,
        broken: Place,
        (found, end): (Place, u64),
    ) {
        let state = self.logs.get_mut(log);
        state
            .index
            .split(offset, (found, end.min(state.durable_tail)), broken);
    }
}

impl Search {
    /// Returns the extent's location and end offset. Blocks while it reads the segments that `open` supplies.
    pub(crate) fn run(&self, open: impl Fn(Place) -> Option<Window>) -> Option<(Place, u64)> {
        let mut limits = self.limits.iter();
        limits.find_map(|limit| self.newest_in(&mut open(*limit)?, *limit))
    }

    fn newest_in(&self, window: &mut Window, limit: Place) -> Option<(Place, u64)> {
        let has_first = (self.first.core, self.first.segment) == (limit.core, limit.segment);
        let wanted = if has_first { self.first.position } else { 0 }..limit.position;
        let mut newest = None;
        each_extent(&self.uuid, limit, window, |position, extent| {
            let is_linked = extent.kind == ExtentKind::Records && extent.prev != Place::PATCH;
            if extent.log == self.log && is_linked && wanted.contains(&position) {
                newest = newest.max(Some((position, extent.end_offset())));
            }
        });
        newest.map(|(position, end)| (Place { position, ..limit }, end))
    }
}

/// Visits the extents that a valid group or frame header leads to. It never searches for extent headers themselves,
/// because a payload may look like one.
fn each_extent(
    uuid: &DataUuid,
    limit: Place,
    window: &mut Window,
    mut visit: impl FnMut(u32, &ExtentHeader),
) {
    let (here, mut position) = ((limit.core, limit.segment), SEGMENT_HEADER_BYTES);
    while position < window.len() {
        let head = window.get(position, GROUP_HEADER_BYTES);
        position += match (
            GroupHeader::decode(uuid, head),
            FrameHeader::decode(uuid, head),
        ) {
            (Ok(_), _) if position >= u64::from(limit.position) => return,
            (Ok(group), _) if (group.core, group.segment) == here => {
                let (bytes, mut at) = (
                    window.get(position, group.used_len as usize),
                    GROUP_HEADER_BYTES,
                );
                while let Some(Ok(extent)) = bytes.get(at..).map(ExtentHeader::decode) {
                    visit((position + at as u64) as u32, &extent);
                    at += extent.total_len();
                }
                group.total_len
            }
            (_, Ok(frame)) if (frame.core, frame.seq) == here => {
                let (bytes, mut at) = (
                    window.get(position, frame.used_len as usize),
                    FRAME_HEADER_BYTES,
                );
                while let Some((piece, next)) = piece_at(uuid, frame.seq, bytes, at) {
                    if let Ok(extent) = ExtentHeader::decode(piece.bytes) {
                        visit(piece.position, &extent);
                    }
                    at = next;
                }
                frame.total_len()
            }
            _ => ALIGN as u64,
        };
    }
}
