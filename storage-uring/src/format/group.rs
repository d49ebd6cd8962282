//! The header of a commit group: what one aligned synced write stores.
//!
//! A group is valid only if its header has the expected segment, boot epoch and group number, and only in the data
//! directory whose uuid seeds its checksum. `durable_group` is the highest group known durable when this one was built;
//! the group *vouches* for all groups up to it. `prev_segment`/`prev_end` say where the core log ended before this
//! group, so that recovery ignores any cut-off or undone groups that still lie between that position and this group.

use super::reuse::Overwrite;
use super::{
    ALIGN, DataUuid, FORMAT_VERSION, HeaderFault, get_u16, get_u32, get_u64, is_known_version,
    put_u16, put_u32, put_u64, zero_sectors,
};

/// The first eight bytes of a commit group's header.
pub(crate) const GROUP_MAGIC: u64 = u64::from_le_bytes(*b"FXGROUP1");
/// Bytes of the header; the extents follow directly.
pub(crate) const GROUP_HEADER_BYTES: usize = 128;
const CRC_AT: usize = GROUP_HEADER_BYTES - 4;
/// Flag of the closing group, which an orderly stop writes. It holds no extents and proves all earlier groups durable.
pub(crate) const GROUP_FLAG_CLOSE: u16 = 1;

/// Decoded group header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GroupHeader {
    /// Bytes on disk, a multiple of 4096.
    pub total_len: u64,
    /// Bytes in use, header included; the rest is zero.
    pub used_len: u64,
    /// Segment the group was written to.
    pub segment: u64,
    /// Boot epoch that wrote it.
    pub boot_epoch: u64,
    /// The group's number in the core log; consecutive across segments and restarts.
    pub group: u64,
    /// Highest group known durable when this one was built.
    pub durable_group: u64,
    /// Segment holding the group before this one; 0 for the first group of a core log.
    pub prev_segment: u64,
    /// The byte position in `prev_segment` at which the previous group ends.
    pub prev_end: u64,
    /// Number of extents.
    pub extents: u32,
    /// Number of records in all extents.
    pub records: u32,
    /// The latest timestamp of the group's records or, if it has none, of its log events (such as truncations), in
    /// microseconds since 1970.
    pub time_us: u64,
    /// Number of the core whose directory holds the group.
    pub core: u16,
    /// `GROUP_FLAG_*`.
    pub flags: u16,
    /// Number of all-zero sectors among the used bytes. In a zeroed segment, finding more means a torn write.
    pub zero_sectors: u32,
    /// CRC-32C of the used bytes after the header.
    pub body_crc: u32,
}

impl GroupHeader {
    /// The segment and position at which the core log ended before this group.
    pub fn link(&self) -> (u64, u64) {
        (self.prev_segment, self.prev_end)
    }

    /// Fills in the body checksum and zero-sector count from `group` and writes the header over its start.
    #[cfg(test)]
    pub(crate) fn seal(mut self, uuid: &DataUuid, group: &mut [u8]) -> Self {
        self.body_crc = super::crc::of(&group[GROUP_HEADER_BYTES..self.used_len as usize]);
        self.seal_summed(uuid, group)
    }

    /// Fills in the zero-sector count from `group` and writes the header, whose body checksum is set, over its start.
    pub(crate) fn seal_summed(mut self, uuid: &DataUuid, group: &mut [u8]) -> Self {
        let used = self.used_len as usize;
        // Leave out the first sector: the header is about to be written there, so that sector is never all zeros on
        // disk.
        self.zero_sectors = zero_sectors(&group[used.min(super::SECTOR)..used]);
        self.encode(uuid, group);
        self
    }

    fn encode(&self, uuid: &DataUuid, out: &mut [u8]) {
        out[..GROUP_HEADER_BYTES].fill(0);
        put_u64(out, 0, GROUP_MAGIC);
        put_u32(out, 8, FORMAT_VERSION);
        put_u32(out, 12, GROUP_HEADER_BYTES as u32);
        put_u64(out, 16, self.total_len);
        put_u64(out, 24, self.used_len);
        put_u64(out, 32, self.segment);
        put_u64(out, 40, self.boot_epoch);
        put_u64(out, 48, self.group);
        put_u64(out, 56, self.durable_group);
        put_u64(out, 64, self.prev_segment);
        put_u64(out, 72, self.prev_end);
        put_u32(out, 80, self.extents);
        put_u32(out, 84, self.records);
        put_u64(out, 88, self.time_us);
        put_u16(out, 96, self.core);
        put_u16(out, 98, self.flags);
        put_u32(out, 100, self.zero_sectors);
        put_u32(out, 104, self.body_crc);
        store_header_crc(uuid, out);
    }

    /// Decodes a header. The caller must check that the group belongs where it was read.
    pub fn decode(uuid: &DataUuid, bytes: &[u8]) -> Result<Self, HeaderFault> {
        super::check_magic(bytes, GROUP_HEADER_BYTES, GROUP_MAGIC)?;
        if header_crc(uuid, bytes) != get_u32(bytes, CRC_AT) {
            return Err(HeaderFault::Checksum);
        }
        let version = get_u32(bytes, 8);
        if !is_known_version(version) {
            return Err(HeaderFault::Version(version));
        }
        let header = Self {
            total_len: get_u64(bytes, 16),
            used_len: get_u64(bytes, 24),
            segment: get_u64(bytes, 32),
            boot_epoch: get_u64(bytes, 40),
            group: get_u64(bytes, 48),
            durable_group: get_u64(bytes, 56),
            prev_segment: get_u64(bytes, 64),
            prev_end: get_u64(bytes, 72),
            extents: get_u32(bytes, 80),
            records: get_u32(bytes, 84),
            time_us: get_u64(bytes, 88),
            core: get_u16(bytes, 96),
            flags: get_u16(bytes, 98),
            zero_sectors: get_u32(bytes, 100),
            body_crc: get_u32(bytes, 104),
        };
        header.check().map(|()| header)
    }

    fn check(&self) -> Result<(), HeaderFault> {
        let sane = self.total_len.is_multiple_of(ALIGN as u64)
            && self.total_len <= super::segment::MAX_SEGMENT_BYTES
            && self.used_len >= GROUP_HEADER_BYTES as u64
            && self.used_len <= self.total_len
            && self.total_len - self.used_len < ALIGN as u64
            && self.durable_group < self.group
            && self.group < u64::MAX;
        sane.then_some(()).ok_or(HeaderFault::Field)
    }

    /// Whether the body of `group` matches the checksum in this header and, in a reused segment, the digest.
    pub fn body_matches(&self, group: &[u8]) -> bool {
        let used = self.used_len as usize;
        group.len() >= used
            && super::crc::of(&group[GROUP_HEADER_BYTES..used]) == self.body_crc
            && Overwrite::decode(group).is_none_or(|overwrite| overwrite.matches(&group[..used]))
    }

    /// Whether the bytes `group` look like an unfinished write: too short, or with more zero sectors than this header
    /// says. This holds only for a segment that was zeroed before its use.
    pub(crate) fn shows_unwritten_sectors(&self, group: &[u8]) -> bool {
        let used = self.used_len as usize;
        if group.len() < used {
            return true;
        }
        used > super::SECTOR && zero_sectors(&group[super::SECTOR..used]) > self.zero_sectors
    }
}

pub(super) fn store_header_crc(uuid: &DataUuid, header: &mut [u8]) {
    let crc = header_crc(uuid, header);
    put_u32(header, CRC_AT, crc);
}

fn header_crc(uuid: &DataUuid, bytes: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(uuid), &bytes[..CRC_AT])
}

/// Whether bytes that do not decode as a header still look like a damaged one: the magic differs in at most 8 bits, or
/// the segment and group fields have the expected values.
pub(crate) fn resembles_header(bytes: &[u8], segment: u64, group: u64) -> bool {
    if bytes.len() < GROUP_HEADER_BYTES {
        return false;
    }
    let magic_bits = (get_u64(bytes, 0) ^ GROUP_MAGIC).count_ones();
    magic_bits <= 8 || (get_u64(bytes, 32) == segment && get_u64(bytes, 48) == group)
}

#[cfg(test)]
mod tests {
    use super::*;

    const UUID: DataUuid = [9; 16];

    fn sample(body: usize) -> (GroupHeader, Vec<u8>) {
        let used = GROUP_HEADER_BYTES + body;
        let mut bytes = vec![0u8; used.next_multiple_of(ALIGN)];
        for (i, byte) in bytes[GROUP_HEADER_BYTES..used].iter_mut().enumerate() {
            *byte = (i % 251) as u8;
        }
        let header = GroupHeader {
            total_len: bytes.len() as u64,
            used_len: used as u64,
            segment: 4,
            boot_epoch: 2,
            group: 77,
            durable_group: 75,
            prev_segment: 3,
            prev_end: 8192,
            extents: 2,
            records: 11,
            time_us: 123,
            core: 1,
            ..GroupHeader::default()
        };
        let header = header.seal(&UUID, &mut bytes);
        (header, bytes)
    }

    #[test]
    fn round_trip_and_header_bit_flips() {
        let (header, bytes) = sample(9000);
        assert_eq!(GroupHeader::decode(&UUID, &bytes), Ok(header));
        assert!(header.body_matches(&bytes));
        for bit in 0..GROUP_HEADER_BYTES * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(GroupHeader::decode(&UUID, &bad).is_err(), "bit {bit}");
            assert!(resembles_header(&bad, 4, 77), "bit {bit}");
        }
        assert_eq!(
            GroupHeader::decode(&[1; 16], &bytes),
            Err(HeaderFault::Checksum)
        );
    }

    #[test]
    fn lost_sectors_are_evidence_and_flipped_bits_are_not() {
        let (header, bytes) = sample(9000);
        let mut flipped = bytes.clone();
        flipped[5000] ^= 1;
        assert!(!header.body_matches(&flipped));
        assert!(!header.shows_unwritten_sectors(&flipped));
        let mut torn = bytes.clone();
        torn[4096..4608].fill(0);
        assert!(header.shows_unwritten_sectors(&torn));
        assert!(header.shows_unwritten_sectors(&bytes[..8000]));
    }

    #[test]
    fn legitimate_zero_sectors_are_not_evidence() {
        let mut bytes = vec![0u8; 8192];
        let header = GroupHeader {
            total_len: 8192,
            used_len: 8000,
            segment: 1,
            group: 1,
            ..GroupHeader::default()
        }
        .seal(&UUID, &mut bytes);
        assert_eq!(header.zero_sectors, 15);
        assert!(header.body_matches(&bytes));
        let mut flipped = bytes.clone();
        flipped[7000] = 1;
        assert!(!header.body_matches(&flipped));
        assert!(!header.shows_unwritten_sectors(&flipped));
    }
}
