//! Rescues generations and log names from a damaged commit group or frame, so that a flipped bit cannot lower a log's
//! accepted generation and so unfence a deposed leader.
//!
//! Extent headers have checksums of their own, and one flipped bit in a header is found by flipping each bit in turn.
//! Nothing else is taken from the damaged group or frame: its logs stay refused.

use super::scan::{Scanner, note_name};
use crate::format::extent::{EXTENT_HEADER_BYTES, ExtentHeader};
use crate::format::group::GROUP_HEADER_BYTES;
use crate::format::rewritten::{FRAME_HEADER_BYTES, PIECE_HEADER_BYTES, piece_at};
use crate::format::{get_u16, is_zero};
use crate::name::MAX_NAME_BYTES;

/// Decodes `bytes`. If that fails, retries with each single bit of the first `len` bytes flipped.
pub(super) fn corrected<T>(
    bytes: &mut [u8],
    len: usize,
    decode: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    if let Some(whole) = decode(bytes) {
        return Some(whole);
    }
    for bit in 0..len.min(bytes.len()) * 8 {
        bytes[bit / 8] ^= 1 << (bit % 8);
        if let Some(mended) = decode(bytes) {
            return Some(mended);
        }
        bytes[bit / 8] ^= 1 << (bit % 8);
    }
    None
}

impl Scanner<'_> {
    /// Notes the generation of every extent whose header can be recovered from the group or frame at `position`.
    pub(super) fn rescue_generations(&mut self, at: usize, position: u64, epoch: u64) {
        if self.segments[at].rewritten.is_none() {
            let mut position = position + GROUP_HEADER_BYTES as u64;
            while let Some(len) = self.rescue_extent(at, position, epoch) {
                position += len;
            }
            return;
        }
        let (uuid, seq) = (self.uuid, self.segments[at].seq);
        let piece_len = |bytes: &[u8]| piece_at(&uuid, seq, bytes, 0).map(|(_, len)| len as u64);
        let mut position = position + FRAME_HEADER_BYTES as u64;
        while position < self.segments[at].len {
            let mut bytes = self.segments[at]
                .window
                .get(position, PIECE_HEADER_BYTES)
                .to_vec();
            let Some(len) = corrected(&mut bytes, PIECE_HEADER_BYTES, piece_len) else {
                return;
            };
            self.rescue_extent(at, position + PIECE_HEADER_BYTES as u64, epoch);
            position += len;
        }
    }

    /// Notes the log name and generation in the extent header at `position`. Returns the extent's length, if readable.
    fn rescue_extent(&mut self, at: usize, position: u64, epoch: u64) -> Option<u64> {
        let segment = Some(&mut self.segments[at]).filter(|it| position < it.len)?;
        if is_zero(segment.window.written(position, EXTENT_HEADER_BYTES)) {
            return None;
        }
        let mut bytes = segment
            .window
            .get(position, EXTENT_HEADER_BYTES + MAX_NAME_BYTES)
            .to_vec();
        let name_len = usize::from(get_u16(bytes.get(..EXTENT_HEADER_BYTES)?, 60));
        let decode = |bytes: &[u8]| ExtentHeader::decode(bytes).ok();
        let extent = corrected(&mut bytes, EXTENT_HEADER_BYTES + name_len, decode)?;
        note_name(&mut self.out.chapters, &extent, &bytes);
        self.out.chapters.on_rescued(&extent, epoch);
        Some(extent.total_len() as u64)
    }
}
