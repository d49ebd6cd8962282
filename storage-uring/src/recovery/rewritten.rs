//! Recovery of a rewritten segment.
//!
//! The new file was durable before it replaced the original, so any fault in it is damage, never a torn write. A
//! damaged frame is salvaged piece by piece. Where pieces cannot be identified, every log that may have written to the
//! segment counts as possibly damaged. Records that the rewrite dropped are not taken for a loss, because they lie
//! below their logs' bases.

use std::sync::Arc;

use super::repair::records_are_good;
use super::scan::{Scanner, note_log, note_name, note_use};
use crate::format::extent::{ExtentHeader, ExtentKind};
use crate::format::piece_order::{PieceKey, PieceOrder};
use crate::format::rewritten::{FRAME_HEADER_BYTES, FrameHeader, Piece, Rewritten, piece_at};
use crate::format::segment::SEGMENT_HEADER_BYTES;
use crate::format::{ALIGN, Place};
use crate::name::{LogId, LogName};
use crate::rewrite::{FrameTable, RewrittenMap};
use crate::usage::GroupUse;

/// The state of the scan of one rewritten segment.
struct Pass {
    at: usize,
    seq: u64,
    epoch: u64,
    whole: Rewritten,
    order: PieceOrder,
    /// Sort key of the last extent; keys must ascend.
    last: PieceKey,
}

/// What is wrong with a frame.
#[derive(Default)]
struct Faults {
    /// Some pieces cannot be attributed to a log.
    has_unknown: bool,
    /// Logs with a damaged extent in the frame.
    logs: Vec<String>,
}

impl Scanner<'_> {
    /// Scans one rewritten segment. Always returns true (scan the next segment too), because a rewritten segment cannot
    /// have a torn tail.
    pub(super) fn scan_rewritten(&mut self, at: usize, whole: &Rewritten) -> bool {
        self.enter(at);
        let segment = &self.segments[at];
        let (seq, len, limit) = (segment.seq, segment.len, segment.limit);
        let epoch = segment.born.map_or(self.epoch, |(epoch, _)| epoch);
        self.note_groups(seq, whole, len);
        let follows = self.expected.is_none_or(|it| it == whole.first_group);
        if !follows || epoch < self.epoch || limit.is_some_and(|limit| limit != whole.end) {
            let reason = "a rewritten segment does not fit the segments around it";
            self.rewritten_damage(at, SEGMENT_HEADER_BYTES, reason, epoch);
        }
        self.epoch = self.epoch.max(epoch);
        self.expected = Some(whole.last_group + 1);
        self.out.next_group = whole.last_group + 1;
        self.out.orderly_stop = false;
        self.out.end = (seq, whole.end);
        let mut pass = Pass {
            at,
            seq,
            epoch,
            whole: *whole,
            order: PieceOrder::ByPosition,
            last: PieceKey::default(),
        };
        let is_own = self
            .frame_of(&pass, &self.segments[at].first_header)
            .is_some();
        if is_own && self.take_indexed_frames(at, epoch).is_some() {
            return true;
        }
        let mut table = FrameTable::default();
        let (mut position, mut index) = (SEGMENT_HEADER_BYTES, 0);
        loop {
            let header = match self.frame_at(&pass, position) {
                Some(header) if header.index == index => header,
                _ => {
                    let reason = "a frame of a rewritten segment is not readable";
                    self.rewritten_damage(at, position, reason, epoch);
                    let next = self.next_frame(&pass, position, index);
                    let Some((next, header)) = next else { break };
                    position = next;
                    header
                }
            };
            let bytes = self.segments[at].window.get(position, FRAME_HEADER_BYTES);
            table.add(&header, bytes, position);
            pass.order = table.order;
            self.take_frame(&mut pass, &header, position);
            position += header.total_len();
            index = header.index.saturating_add(1);
            if header.is_last {
                break;
            }
        }
        self.note_map(seq, whole.end, table, len);
        true
    }

    pub(super) fn note_map(&mut self, seq: u64, end: u64, table: FrameTable, file_bytes: u64) {
        if table.order == PieceOrder::ByLog {
            self.out.uses.mark_regrouped(seq);
        }
        let map = RewrittenMap::new(self.uuid, seq, end, table, file_bytes);
        self.out.maps.insert(seq, Arc::new(map));
    }

    fn note_groups(&mut self, seq: u64, whole: &Rewritten, file_bytes: u64) {
        for group in [whole.first_group, whole.last_group] {
            let group = GroupUse {
                group,
                link: whole.link,
                end: whole.end,
                time_us: whole.newest_time_us,
                file_bytes,
            };
            self.out.uses.on_group(seq, &group);
        }
    }

    fn rewritten_damage(&mut self, at: usize, position: u64, reason: &'static str, epoch: u64) {
        self.out.keeps_tail = true;
        let next_group = self.segments[at]
            .rewritten
            .map(|whole| whole.last_group + 1);
        self.report_damage(at, position, reason, epoch, next_group);
    }

    /// The header of the frame at `position`, if it is valid and belongs to this segment.
    fn frame_at(&mut self, pass: &Pass, position: u64) -> Option<FrameHeader> {
        let window = &mut self.segments[pass.at].window;
        let bytes = window.get(position, FRAME_HEADER_BYTES).to_vec();
        self.frame_of(pass, &bytes)
    }

    fn frame_of(&self, pass: &Pass, bytes: &[u8]) -> Option<FrameHeader> {
        let core = self.out.core;
        let header = FrameHeader::decode(&self.uuid, bytes).ok()?;
        let is_here = (header.seq, header.core) == (pass.seq, core)
            && header.boot_epoch == pass.epoch
            && header.whole == pass.whole;
        is_here.then_some(header)
    }

    /// The next valid frame at or after `position` whose number is at least `index`.
    fn next_frame(&mut self, pass: &Pass, position: u64, index: u32) -> Option<(u64, FrameHeader)> {
        let mut blocks = (position..self.segments[pass.at].len).step_by(ALIGN);
        blocks.find_map(|at| Some((at, self.frame_at(pass, at).filter(|it| it.index >= index)?)))
    }

    fn take_frame(&mut self, pass: &mut Pass, header: &FrameHeader, position: u64) {
        let window = &mut self.segments[pass.at].window;
        let frame = window.get(position, header.used_len as usize).to_vec();
        let is_whole = header.body_matches(&frame);
        let mut faults = Faults::default();
        let mut at = FRAME_HEADER_BYTES;
        for _ in 0..header.pieces {
            let Some((piece, next)) = piece_at(&self.uuid, pass.seq, &frame, at) else {
                faults.has_unknown = true;
                break;
            };
            at = next;
            self.take_piece(pass, &piece, is_whole, &mut faults);
        }
        self.out.counts.groups += 1;
        self.out.counts.records += u64::from(header.records);
        self.out.counts.bytes += header.total_len();
        let reason = match is_whole {
            true => "a frame with a matching checksum holds data that cannot be decoded",
            false => "a frame of a rewritten segment does not match its checksum",
        };
        if faults.has_unknown {
            self.rewritten_damage(pass.at, position, reason, pass.epoch);
        }
        // Report a checksum mismatch even if no log lost records: the damage may be in a log's name.
        if !faults.logs.is_empty() || (!is_whole && !faults.has_unknown) {
            self.out.keeps_tail = true;
            self.report_known_damage(pass.at, position, faults.logs, reason, true);
        }
    }

    fn take_piece(
        &mut self,
        pass: &mut Pass,
        piece: &Piece<'_>,
        is_whole: bool,
        faults: &mut Faults,
    ) {
        if piece.position == 0 {
            // A piece at position 0 is a log's name. It needs no check: a damaged name hashes to an id that no extent
            // uses.
            if let Some(name) = LogName::decode(piece.bytes) {
                let id = LogId::of_encoded(piece.bytes);
                self.out.chapters.names.entry(id).or_insert(name);
            }
            return;
        }
        let Ok(extent) = ExtentHeader::decode(piece.bytes) else {
            faults.has_unknown = true;
            return;
        };
        let key = pass.order.key(extent.log, piece.position);
        let follows = key > pass.last && u64::from(piece.position) < pass.whole.end;
        let fits = follows && extent.total_len() == piece.bytes.len();
        let place = Place::new(self.out.core, pass.seq, piece.position);
        let is_good = fits && (is_whole || records_are_good(piece.bytes, &extent));
        pass.last = pass.last.max(key);
        note_name(&mut self.out.chapters, &extent, piece.bytes);
        let is_taken = is_good && {
            note_use(&mut self.out, &extent, pass.seq);
            let chapters = &mut self.out.chapters;
            chapters.on_extent(pass.epoch, &extent, place, piece.bytes)
        };
        if !is_taken {
            if fits && extent.kind == ExtentKind::Records {
                // The intact records of the extent are still read from this segment.
                note_use(&mut self.out, &extent, pass.seq);
            }
            let file = self.segments[pass.at].file.display();
            let detail: Arc<str> = format!("an extent of {file} is not readable").into();
            let chapters = &mut self.out.chapters;
            chapters.on_damaged(
                &extent,
                fits.then_some((place, piece.bytes)),
                pass.epoch,
                &detail,
            );
            note_log(chapters, extent.log, None, &mut faults.logs);
        }
    }
}
