//! Byte layouts of the core log. `docs/storage-format.md` describes them byte by byte.
//!
//! Pure encoding and decoding: no files, no clocks. Every integer is little-endian. Decoders take bytes that
//! came from a disk, so they answer with a typed fault and never panic.
//!
//! Invariants: the 512-byte sector in which a header starts is never all zeros; everything a decoder returns was
//! covered by a CRC that matched.

pub(crate) mod body;
pub(crate) mod crc;
pub mod extent;
pub mod freed;
pub mod group;
pub(crate) mod piece_order;
pub mod record;
pub(crate) mod reuse;
pub mod rewritten;
pub mod segment;

use crate::name::LogId;

/// Alignment of every file offset, length and buffer. Logical blocks may be 512 bytes, but file systems and
/// many devices work in 4096.
pub const ALIGN: usize = 4096;
/// Smallest unit a device writes atomically.
pub(crate) const SECTOR: usize = 512;
/// The format version that this build writes, which the layouts in this module describe.
pub(crate) const FORMAT_VERSION: u32 = 2;
/// Version of a data directory as a whole. From 4 on, records may have labels. Earlier builds would mistake such
/// records for damage, so the version makes those builds refuse the directory.
pub(crate) const DIRECTORY_VERSION: u32 = 4;

/// Oldest version that is still read. Version 1 lacks *accept* and *begin* events and the event count in extent
/// headers; its other fields are laid out as in version 2.
pub(crate) const OLDEST_VERSION: u32 = 1;

/// Whether this build can read that format version.
pub(crate) const fn is_known_version(version: u32) -> bool {
    OLDEST_VERSION <= version && version <= FORMAT_VERSION
}

/// The unique id of a data directory. It seeds header checksums, so that a header from another directory is rejected.
pub type DataUuid = [u8; 16];

/// Why a header was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeaderFault {
    /// Too few bytes to hold a header.
    Short,
    /// The first bytes are not the magic of this kind of header.
    Magic,
    /// The magic is right and the checksum is not.
    Checksum,
    /// The checksum is right and the version is one this build does not know.
    Version(u32),
    /// The checksum is right and a field contradicts another.
    Field,
}

/// Rounds up to the alignment.
pub const fn align_up(value: u64) -> u64 {
    value.next_multiple_of(ALIGN as u64)
}

/// Number of all-zero 512-byte sectors in `bytes`; a trailing partial sector counts when all its bytes are 0.
pub(crate) fn zero_sectors(bytes: &[u8]) -> u32 {
    let mut zero = 0;
    for sector in bytes.chunks(SECTOR) {
        // The first byte rules out almost every sector, which saves the full comparison.
        if sector[0] == 0 && is_zero(sector) {
            zero += 1;
        }
    }
    zero
}

/// Whether every byte is zero. Compares slices, which is many times faster than a loop over bytes.
pub(crate) fn is_zero(bytes: &[u8]) -> bool {
    static ZEROS: [u8; ALIGN] = [0; ALIGN];
    bytes
        .chunks(ALIGN)
        .all(|chunk| *chunk == ZEROS[..chunk.len()])
}

#[inline]
fn get_array<const N: usize>(bytes: &[u8], at: usize) -> [u8; N] {
    *bytes[at..at + N].first_chunk().expect("N bytes were cut")
}

#[inline]
pub(crate) fn get_u16(bytes: &[u8], at: usize) -> u16 {
    u16::from_le_bytes(get_array(bytes, at))
}

#[inline]
pub(crate) fn get_u32(bytes: &[u8], at: usize) -> u32 {
    u32::from_le_bytes(get_array(bytes, at))
}

#[inline]
pub(crate) fn get_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(get_array(bytes, at))
}

#[inline]
pub(crate) fn put_u16(bytes: &mut [u8], at: usize, value: u16) {
    bytes[at..at + 2].copy_from_slice(&value.to_le_bytes());
}

#[inline]
pub(crate) fn put_u32(bytes: &mut [u8], at: usize, value: u32) {
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
}

#[inline]
pub(crate) fn put_u64(bytes: &mut [u8], at: usize, value: u64) {
    bytes[at..at + 8].copy_from_slice(&value.to_le_bytes());
}

/// The disk location of an extent: core directory, segment and byte position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Place {
    /// Sequence of the segment within its core's directory; 0 is no segment.
    pub segment: u64,
    /// Byte position of an extent header in that segment.
    pub position: u32,
    /// Core directory the segment is in.
    pub core: u16,
}

impl Place {
    /// No location. A log's first extent has this as the pointer to its previous extent.
    pub const NONE: Place = Place::new(0, 0, 0);

    /// The back pointer that marks a record extent as a patch: a copy of damaged records below the log's tail.
    pub(crate) const PATCH: Place = Place::new(0, 0, u32::MAX);

    pub(crate) const fn new(core: u16, segment: u64, position: u32) -> Self {
        Self {
            segment,
            position,
            core,
        }
    }

    /// Whether this is a real location rather than [`Place::NONE`].
    pub fn is_some(self) -> bool {
        self.segment != 0
    }
}

/// Seed of the checksum of an event's body. It covers the log id and offset, so that a body read from the wrong place
/// fails its checksum. A record's checksum is seeded the same way.
pub(crate) fn record_seed(log: LogId, offset: u64) -> u32 {
    let mut seed = [0u8; 16];
    seed[..8].copy_from_slice(&log.0.to_le_bytes());
    seed[8..].copy_from_slice(&offset.to_le_bytes());
    crc32c::crc32c(&seed)
}

/// Checks that `bytes` has at least `len` bytes and starts with `magic`.
fn check_magic(bytes: &[u8], len: usize, magic: u64) -> Result<(), HeaderFault> {
    match get_u64(bytes.get(..len).ok_or(HeaderFault::Short)?, 0) == magic {
        true => Ok(()),
        false => Err(HeaderFault::Magic),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn zero_sectors_are_counted_per_sector() {
        let mut bytes = vec![0u8; 4096];
        assert_eq!(zero_sectors(&bytes), 8);
        bytes[511] = 1;
        bytes[512] = 1;
        assert_eq!(zero_sectors(&bytes), 6);
        assert_eq!(zero_sectors(&bytes[..1025]), 1);
        assert_eq!(zero_sectors(&[]), 0);
    }
}
