//! Hides what a reused segment's file held before, so that its readers can treat it like a new one: an unchanged sector
//! reads as zeros. See [`crate::format::reuse`].

use super::generations::corrected;
use super::source::Window;
use crate::format::group::{GROUP_HEADER_BYTES, GroupHeader, resembles_header};
use crate::format::reuse::{self, FINGERPRINT_BYTES, Overwrite, fingerprint};
use crate::format::segment::SegmentHeader;
use crate::format::{ALIGN, SECTOR};

/// What a [`Window`] has read of its file's trailer.
#[derive(Default)]
pub(super) struct Trailer {
    is_located: bool,
    /// Where the trailer begins; `None` if the file has none.
    position: Option<u64>,
    /// The file's header, if it is readable.
    segment: Option<SegmentHeader>,
    block_at: Option<u64>,
    block: Vec<u8>,
    /// The result of the last `written`.
    masked: Vec<u8>,
}

impl Trailer {
    /// Zeroes the first sector of `masked` if it begins a group of an earlier segment. That is old content, which shows
    /// because it or its fingerprint is damaged. It must not pass for the damaged header of an acknowledged group.
    fn hide_old_header(&mut self) {
        let (Some(segment), Some(sector)) = (self.segment, self.masked.get_mut(..SECTOR)) else {
            return;
        };
        if !resembles_header(sector, segment.seq, 0) {
            return;
        }
        let decode = |bytes: &[u8]| GroupHeader::decode(&segment.uuid, bytes).ok();
        let mut bytes = sector[..GROUP_HEADER_BYTES].to_vec();
        let header = corrected(&mut bytes, GROUP_HEADER_BYTES, decode);
        if header.is_some_and(|old| old.core == segment.core && old.segment < segment.seq) {
            sector.fill(0);
        }
    }
}

impl Window {
    /// The length of the file without its trailer.
    pub(crate) fn data_len(&mut self) -> u64 {
        self.trailer_position().unwrap_or(self.len())
    }

    /// Like `get`, with zeros for unchanged sectors. A group's header always shows. Its body may have been written with
    /// the old bytes in places, so read that with `group`.
    pub(crate) fn written(&mut self, position: u64, len: usize) -> &[u8] {
        let Some(data_len) = self.trailer_position() else {
            return self.get(position, len);
        };
        let skipped = position as usize % SECTOR;
        let start = position - skipped as u64;
        let wanted = (skipped + len).next_multiple_of(SECTOR);
        self.mask(start, wanted.min(data_len.saturating_sub(start) as usize));
        if position.is_multiple_of(ALIGN as u64) {
            self.trailer.hide_old_header();
        }
        let masked = self.trailer.masked.get(skipped..).unwrap_or_default();
        &masked[..len.min(masked.len())]
    }

    /// The used bytes of a group that may be damaged. If it is unfinished, old extents cannot pass for its own.
    pub(crate) fn group(&mut self, position: u64, header: &GroupHeader) -> &[u8] {
        let used = header.used_len as usize;
        let shows_old_bytes = self.trailer_position().is_some()
            && !header.body_matches(self.get(position, used))
            && self.is_unfinished(position, header);
        if shows_old_bytes {
            self.written(position, used)
        } else {
            self.get(position, used)
        }
    }

    /// Whether the group with this valid header is cut short or has unwritten sectors.
    pub(super) fn is_unfinished(&mut self, position: u64, header: &GroupHeader) -> bool {
        let used = header.used_len as usize;
        let group = self.get(position, used);
        match group.get(..used).and_then(Overwrite::decode) {
            Some(overwrite) => {
                self.mask(position, used.next_multiple_of(SECTOR)) > overwrite.unchanged_sectors
            }
            None => header.shows_unwritten_sectors(group),
        }
    }

    /// Copies whole sectors into `masked`, zeroes the unchanged ones, and returns their number.
    fn mask(&mut self, start: u64, len: usize) -> u32 {
        let mut masked = std::mem::take(&mut self.trailer.masked);
        masked.clear();
        masked.extend_from_slice(self.get(start, len));
        let mut unchanged = 0;
        for (number, sector) in (start / SECTOR as u64..).zip(masked.as_chunks_mut().0) {
            if self.old_fingerprint(number) == Some(fingerprint(sector)) {
                *sector = [0; SECTOR];
                unchanged += 1;
            }
        }
        self.trailer.masked = masked;
        unchanged
    }

    /// Reads only the block of the table that it needs: a start looks at one sector of most segments.
    fn old_fingerprint(&mut self, sector: u64) -> Option<u32> {
        let position = self.trailer_position()? + sector * FINGERPRINT_BYTES as u64;
        let within = position as usize % ALIGN;
        let block_at = position - within as u64;
        if self.trailer.block_at != Some(block_at) {
            self.trailer.block = self.read_block(block_at);
            self.trailer.block_at = Some(block_at);
        }
        let entry = self.trailer.block.get(within..)?.first_chunk()?;
        Some(u32::from_le_bytes(*entry))
    }

    fn trailer_position(&mut self) -> Option<u64> {
        if !self.trailer.is_located {
            self.trailer.position = self.locate_trailer();
            self.trailer.is_located = true;
        }
        self.trailer.position
    }

    fn locate_trailer(&mut self) -> Option<u64> {
        let len = self.len();
        let block = self.get(0, ALIGN);
        if let Ok(header) = SegmentHeader::decode(block) {
            // When recovery shortens a file, the trailer goes with the old content.
            let has_trailer = header.file_bytes(block).min(len) > header.segment_bytes;
            self.trailer.segment = Some(header);
            return has_trailer.then_some(header.segment_bytes);
        }
        let last_block = (len / ALIGN as u64).checked_sub(1)?;
        reuse::decode_footer(&self.read_block(last_block * ALIGN as u64), len)
    }
}
