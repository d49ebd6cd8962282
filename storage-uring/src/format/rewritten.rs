//! The layout of a rewritten segment, which holds frames of pieces instead of groups.
//!
//! Each extent that is kept lies in a *piece* together with its position in the original segment; indexes, and each
//! extent's pointer to its predecessor, keep using that position. Pieces are packed into *frames*, 4096-aligned. Each
//! frame's header repeats the segment's metadata, so that a damaged first block does no harm.
//!
//! Invariants: the pieces of a file are in the `PieceOrder` that its format version implies, and their positions lie in
//! the original segment; every byte is covered by a checksum that is seeded with the data directory's uuid, or is
//! padding.

use super::crc;
use super::piece_order::PieceOrder;
use super::segment::{MAX_SEGMENT_BYTES, SEGMENT_HEADER_BYTES};
use super::{
    ALIGN, DataUuid, HeaderFault, align_up, get_u16, get_u32, get_u64, put_u16, put_u32, put_u64,
};
use crate::name::LogId;

/// Version in the header of a rewritten segment and its frames: builds that do not know it refuse the file.
pub(crate) const REWRITTEN_VERSION: u32 = 3;
/// First eight bytes of a frame.
pub(crate) const FRAME_MAGIC: u64 = u64::from_le_bytes(*b"FXFRAME1");
/// Bytes of a frame's header; the pieces follow directly.
pub const FRAME_HEADER_BYTES: usize = 128;
/// Bytes of a piece's header; the extent follows.
pub(crate) const PIECE_HEADER_BYTES: usize = 12;
/// A frame is full once it has this many bytes. To locate extents, readers keep one position per frame in memory.
pub(crate) const FRAME_BYTES: usize = 64 * 1024;
const CRC_AT: usize = FRAME_HEADER_BYTES - 4;
/// Where a frame's header stores the log id of the frame's first extent. Used only in files that are sorted by log.
const FIRST_LOG_AT: usize = 116;
/// The frame is the last of its file.
const FLAG_LAST: u32 = 1;

/// Metadata of the original segment, stored in the rewritten file's header and in every frame's header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rewritten {
    /// Number of the first commit group in the original segment.
    pub first_group: u64,
    /// Number of the last commit group in the original segment.
    pub last_group: u64,
    /// The segment and position at which the core log ended before the first group.
    pub link: (u64, u64),
    /// Position one past the last group.
    pub end: u64,
    /// The latest record time in the segment, in microseconds since 1970.
    pub newest_time_us: u64,
    /// The highest durable group of the core log when the rewrite was planned. Recovery must find every group up to
    /// it, because they hold the events that made the dropped data obsolete.
    pub durable_group: u64,
}

impl Rewritten {
    #[cfg(test)]
    pub(super) const BYTES: usize = 56;

    /// Whether both describe the same original segment, possibly in different rewrites.
    pub(crate) fn is_same_segment(&self, other: &Self) -> bool {
        let durable_group = other.durable_group;
        Self {
            durable_group,
            ..*self
        } == *other
    }

    pub(super) fn encode(&self, out: &mut [u8]) {
        let fields = [
            self.first_group,
            self.last_group,
            self.link.0,
            self.link.1,
            self.end,
            self.newest_time_us,
            self.durable_group,
        ];
        for (at, field) in fields.into_iter().enumerate() {
            put_u64(out, at * 8, field);
        }
    }

    /// Decodes the fields; `None` if they contradict each other or `seq`, the segment's sequence number.
    pub(super) fn decode(bytes: &[u8], seq: u64) -> Option<Self> {
        let found = Self {
            first_group: get_u64(bytes, 0),
            last_group: get_u64(bytes, 8),
            link: (get_u64(bytes, 16), get_u64(bytes, 24)),
            end: get_u64(bytes, 32),
            newest_time_us: get_u64(bytes, 40),
            durable_group: get_u64(bytes, 48),
        };
        let is_sane = found.first_group > 0
            && found.first_group <= found.last_group
            && found.last_group <= found.durable_group
            && found.durable_group < u64::MAX
            && found.link.0 < seq
            && (SEGMENT_HEADER_BYTES..=MAX_SEGMENT_BYTES).contains(&found.end);
        is_sane.then_some(found)
    }
}

/// Decoded header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameHeader {
    /// Number of the core whose directory holds the segment.
    pub core: u16,
    /// Number of cores in the run that created the segment.
    pub core_count: u16,
    /// Sequence of the segment.
    pub seq: u64,
    /// Boot epoch that created the original segment, and wrote every group in it.
    pub boot_epoch: u64,
    /// Metadata of the original segment.
    pub whole: Rewritten,
    /// Number of the frame in its file, from 0.
    pub index: u32,
    /// Whether this is the last frame of its file.
    pub is_last: bool,
    /// Bytes in use, header included; the rest up to the next block is zero.
    pub used_len: u32,
    /// Number of pieces in the frame.
    pub pieces: u32,
    /// Number of records in the frame.
    pub records: u32,
    /// Original position of the frame's first extent; 0 if it holds none.
    pub first_position: u32,
    /// CRC-32C of the used bytes after the header.
    pub body_crc: u32,
}

impl FrameHeader {
    /// Bytes that the frame takes on disk, including header and padding.
    pub fn total_len(&self) -> u64 {
        align_up(u64::from(self.used_len))
    }

    /// Fills in length and checksum of the body from `frame`, pads it to whole blocks, and writes the header.
    #[cfg(test)]
    pub(crate) fn seal(self, uuid: &DataUuid, frame: &mut Vec<u8>) -> Self {
        self.seal_in_order(uuid, frame, PieceOrder::ByPosition, LogId(0))
    }

    pub(crate) fn seal_in_order(
        mut self,
        uuid: &DataUuid,
        frame: &mut Vec<u8>,
        order: PieceOrder,
        first_log: LogId,
    ) -> Self {
        self.used_len = frame.len() as u32;
        self.body_crc = crc::of(&frame[FRAME_HEADER_BYTES..]);
        frame.resize(frame.len().next_multiple_of(ALIGN), 0);
        frame[..FRAME_HEADER_BYTES].fill(0);
        put_u64(frame, 0, FRAME_MAGIC);
        put_u32(frame, 8, order.version());
        put_u16(frame, 12, self.core);
        put_u16(frame, 14, self.core_count);
        put_u64(frame, 16, self.seq);
        put_u64(frame, 24, self.boot_epoch);
        self.whole.encode(&mut frame[32..]);
        put_u32(frame, 88, self.index);
        put_u32(frame, 92, if self.is_last { FLAG_LAST } else { 0 });
        put_u32(frame, 96, self.used_len);
        put_u32(frame, 100, self.pieces);
        put_u32(frame, 104, self.records);
        put_u32(frame, 108, self.first_position);
        put_u32(frame, 112, self.body_crc);
        if order == PieceOrder::ByLog {
            put_u64(frame, FIRST_LOG_AT, first_log.0);
        }
        let crc = header_crc(uuid, frame);
        put_u32(frame, CRC_AT, crc);
        self
    }

    /// Decodes a frame's header. The caller must check that `seq` and `index` are those of the frame that it meant to
    /// read.
    pub fn decode(uuid: &DataUuid, bytes: &[u8]) -> Result<Self, HeaderFault> {
        super::check_magic(bytes, FRAME_HEADER_BYTES, FRAME_MAGIC)?;
        if header_crc(uuid, bytes) != get_u32(bytes, CRC_AT) {
            return Err(HeaderFault::Checksum);
        }
        let version = get_u32(bytes, 8);
        if PieceOrder::of_version(version).is_none() {
            return Err(HeaderFault::Version(version));
        }
        let seq = get_u64(bytes, 16);
        let header = Self {
            core: get_u16(bytes, 12),
            core_count: get_u16(bytes, 14),
            seq,
            boot_epoch: get_u64(bytes, 24),
            whole: Rewritten::decode(&bytes[32..], seq).ok_or(HeaderFault::Field)?,
            index: get_u32(bytes, 88),
            is_last: get_u32(bytes, 92) & FLAG_LAST != 0,
            used_len: get_u32(bytes, 96),
            pieces: get_u32(bytes, 100),
            records: get_u32(bytes, 104),
            first_position: get_u32(bytes, 108),
            body_crc: get_u32(bytes, 112),
        };
        let is_sane = header.used_len as usize >= FRAME_HEADER_BYTES
            && u64::from(header.used_len) <= MAX_SEGMENT_BYTES
            && u64::from(header.first_position) < header.whole.end;
        is_sane.then_some(header).ok_or(HeaderFault::Field)
    }

    /// Whether the body of `frame` matches the checksum in this header.
    pub fn body_matches(&self, frame: &[u8]) -> bool {
        let body = frame.get(FRAME_HEADER_BYTES..self.used_len as usize);
        body.is_some_and(|body| crc::of(body) == self.body_crc)
    }
}

/// The log of the first extent, from the bytes of a valid frame header.
pub(crate) fn first_log(header: &[u8]) -> LogId {
    LogId(get_u64(header, FIRST_LOG_AT))
}

fn header_crc(uuid: &DataUuid, bytes: &[u8]) -> u32 {
    let mut covered = [0; 16 + CRC_AT];
    covered[..16].copy_from_slice(uuid);
    covered[16..].copy_from_slice(&bytes[..CRC_AT]);
    crc::of(&covered)
}

/// The content of one piece of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Piece<'a> {
    /// Position of the extent in the original segment. 0 means that the piece holds only a log's name, because the
    /// extent that carried the name was dropped.
    pub position: u32,
    /// The extent as it was written, or the encoded name.
    pub bytes: &'a [u8],
}

/// Appends a piece to a frame that is being built.
pub(crate) fn push_piece(uuid: &DataUuid, seq: u64, frame: &mut Vec<u8>, piece: Piece<'_>) {
    let at = frame.len();
    frame.resize(at + PIECE_HEADER_BYTES, 0);
    put_u32(frame, at, piece.position);
    put_u32(frame, at + 4, piece.bytes.len() as u32);
    let crc = piece_crc(uuid, seq, &frame[at..at + 8]);
    put_u32(frame, at + 8, crc);
    frame.extend_from_slice(piece.bytes);
}

/// The piece at `at` in a frame's used bytes, and where the next one begins; `None` if its header is damaged. A piece
/// that claims to extend past `used` is returned truncated.
pub(crate) fn piece_at<'a>(
    uuid: &DataUuid,
    seq: u64,
    used: &'a [u8],
    at: usize,
) -> Option<(Piece<'a>, usize)> {
    let found = unverified_piece_at(used, at)?;
    (piece_crc(uuid, seq, &used[at..at + 8]) == get_u32(used, at + 8)).then_some(found)
}

/// Like [`piece_at`], but does not verify the checksum of the piece's header.
pub(crate) fn unverified_piece_at(used: &[u8], at: usize) -> Option<(Piece<'_>, usize)> {
    let header = used.get(at..at.checked_add(PIECE_HEADER_BYTES)?)?;
    let start = at + PIECE_HEADER_BYTES;
    let end = start.checked_add(get_u32(header, 4) as usize)?;
    let piece = Piece {
        position: get_u32(header, 0),
        bytes: &used[start..end.min(used.len())],
    };
    Some((piece, end))
}

fn piece_crc(uuid: &DataUuid, seq: u64, fields: &[u8]) -> u32 {
    let mut covered = [0; 32];
    covered[..16].copy_from_slice(uuid);
    put_u64(&mut covered, 16, seq);
    covered[24..].copy_from_slice(fields);
    crc::of(&covered)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: DataUuid = [9; 16];

    fn sample() -> (FrameHeader, Vec<u8>) {
        let mut frame = vec![0; FRAME_HEADER_BYTES];
        for (position, len) in [(0, 20), (4224, 100), (9000, 5000)] {
            let bytes = vec![position as u8 | 1; len];
            let bytes = &bytes;
            push_piece(&UUID, 4, &mut frame, Piece { position, bytes });
        }
        let header = FrameHeader {
            core: 1,
            core_count: 2,
            seq: 4,
            boot_epoch: 6,
            whole: Rewritten {
                first_group: 10,
                last_group: 19,
                link: (3, 8192),
                end: 65_536,
                newest_time_us: 77,
                durable_group: 24,
            },
            index: 2,
            is_last: true,
            used_len: 0,
            pieces: 3,
            records: 5,
            first_position: 4224,
            body_crc: 0,
        };
        let header = header.seal(&UUID, &mut frame);
        (header, frame)
    }

    #[test]
    fn round_trip_and_every_flipped_bit() {
        let (header, frame) = sample();
        assert_eq!(FrameHeader::decode(&UUID, &frame), Ok(header));
        assert_eq!(frame.len() as u64, header.total_len());
        assert!(header.body_matches(&frame));
        assert!(FrameHeader::decode(&[1; 16], &frame).is_err());
        for bit in 0..FRAME_HEADER_BYTES * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(FrameHeader::decode(&UUID, &bad).is_err(), "bit {bit}");
        }
        for byte in FRAME_HEADER_BYTES..header.used_len as usize {
            let mut bad = frame.clone();
            bad[byte] ^= 4;
            assert!(!header.body_matches(&bad), "byte {byte}");
        }
        assert!(!header.body_matches(&frame[..4096]));
    }

    #[test]
    fn pieces_are_bound_to_their_segment_and_end_with_the_frame() {
        let (header, frame) = sample();
        let used = &frame[..header.used_len as usize];
        let mut at = FRAME_HEADER_BYTES;
        let mut found = Vec::new();
        while let Some((piece, next)) = piece_at(&UUID, 4, used, at) {
            found.push((piece.position, piece.bytes.len()));
            at = next;
        }
        assert_eq!(found, [(0, 20), (4224, 100), (9000, 5000)]);
        assert_eq!(at, used.len());
        assert_eq!(piece_at(&UUID, 5, used, FRAME_HEADER_BYTES), None);
        let cut = piece_at(&UUID, 4, &used[..150], FRAME_HEADER_BYTES);
        assert_eq!(cut.map(|(piece, _)| piece.bytes.len()), Some(10));
        assert_eq!(piece_at(&UUID, 4, used, usize::MAX), None);
    }
}
