//! Reused segments, whose groups are written over the content of a freed segment.
//!
//! In a new file an unwritten sector reads as zeros. In a reused one it is *unchanged*: it still has the *fingerprint*
//! that the file's *trailer* lists for it. A write may store the very bytes that a sector held, so each group says how
//! many of its sectors it leaves unchanged, and only a higher count shows a torn write.
//!
//! Fingerprints are not CRCs. A header followed by its own CRC contributes the same to an enclosing CRC whatever it
//! says, so a CRC cannot tell an old extent header from a new one in the same place.
//!
//! Invariant: the sector with a group's header is never unchanged.

use rapidhash::v3::rapidhash_v3;

use super::group::store_header_crc;
use super::segment::MAX_SEGMENT_BYTES;
use super::{ALIGN, DataUuid, SECTOR, align_up, get_u32, get_u64, put_u32, put_u64};

/// The format version in the header of a reused segment.
pub(crate) const REUSED_VERSION: u32 = 6;
pub(crate) const FINGERPRINT_BYTES: usize = 4;
const OF_ZEROS: u32 = fingerprint(&[0; SECTOR]);
const FOOTER_MAGIC: u64 = u64::from_le_bytes(*b"FXREUSE1");
/// Odd, so that a change of any one fingerprint changes the digest.
const DIGEST_FACTOR: u64 = 0x9e37_79b9_7f4a_7c15;

#[inline]
pub(crate) const fn fingerprint(sector: &[u8; SECTOR]) -> u32 {
    rapidhash_v3(sector) as u32
}

fn extend_digest(digest: u64, fingerprint: u32) -> u64 {
    digest
        .wrapping_mul(DIGEST_FACTOR)
        .wrapping_add(fingerprint.into())
}

fn table_bytes(segment_bytes: u64) -> u64 {
    segment_bytes / SECTOR as u64 * FINGERPRINT_BYTES as u64
}

/// The length of a reused segment's file, trailer included.
pub(crate) fn file_bytes(segment_bytes: u64) -> u64 {
    segment_bytes + align_up(table_bytes(segment_bytes)) + ALIGN as u64
}

/// The position of the trailer, if `block` is the footer of a file of `len` bytes. It stands in for a damaged header.
pub(crate) fn decode_footer(block: &[u8], len: u64) -> Option<u64> {
    super::check_magic(block, ALIGN, FOOTER_MAGIC).ok()?;
    let segment_bytes = get_u64(block, 8);
    (segment_bytes <= MAX_SEGMENT_BYTES && file_bytes(segment_bytes) == len)
        .then_some(segment_bytes)
}

/// The fields that a group's header has only in a reused segment. They cover its used sectors after the first.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Overwrite {
    pub unchanged_sectors: u32,
    digest: u64,
    /// Raised from 1 until the header's sector has a new fingerprint.
    nonce: u32,
}

impl Overwrite {
    /// Reads the fields from a valid group header; `None` if the group was written over zeros.
    pub(crate) fn decode(header: &[u8]) -> Option<Self> {
        let fields = Self {
            unchanged_sectors: get_u32(header, 108),
            digest: get_u64(header, 112),
            nonce: get_u32(header, 120),
        };
        (fields.nonce != 0).then_some(fields)
    }

    fn encode(&self, uuid: &DataUuid, header: &mut [u8]) {
        put_u32(header, 108, self.unchanged_sectors);
        put_u64(header, 112, self.digest);
        put_u32(header, 120, self.nonce);
        store_header_crc(uuid, header);
    }

    /// Whether the used bytes of a group are those that were written.
    pub(super) fn matches(&self, used: &[u8]) -> bool {
        let (whole, rest) = used.as_chunks::<SECTOR>();
        let mut padded = [0; SECTOR];
        padded[..rest.len()].copy_from_slice(rest);
        let sectors = whole.iter().chain((!rest.is_empty()).then_some(&padded));
        sectors.skip(1).map(fingerprint).fold(0, extend_digest) == self.digest
    }
}

/// The fingerprints of all sectors of a segment file. Those of its header mean nothing.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Fingerprints {
    sectors: Vec<[u8; FINGERPRINT_BYTES]>,
    /// The file held other bytes than zeros before its first group.
    is_reused: bool,
}

impl Fingerprints {
    pub(crate) fn of_zeros(segment_bytes: u64) -> Self {
        Self {
            sectors: vec![OF_ZEROS.to_le_bytes(); segment_bytes as usize / SECTOR],
            is_reused: false,
        }
    }

    /// For the reuse of a file with this content.
    pub(crate) fn of_content(content: &[u8]) -> Self {
        let sectors = content.as_chunks().0.iter().map(fingerprint);
        Self {
            sectors: sectors.map(u32::to_le_bytes).collect(),
            is_reused: true,
        }
    }

    /// For the reuse of a file with this `table`; `None` if that is of a segment of another size.
    pub(crate) fn of_table(table: &[u8], segment_bytes: u64) -> Option<Self> {
        (table.len() as u64 == table_bytes(segment_bytes)).then(|| Self {
            sectors: table.as_chunks().0.to_vec(),
            is_reused: true,
        })
    }

    pub(crate) fn is_reused(&self) -> bool {
        self.is_reused
    }

    pub(crate) fn table(&self) -> &[u8] {
        self.sectors.as_flattened()
    }

    /// The table and the footer. The table has no checksum, so that damage in it costs only the entries that it hits:
    /// their sectors count as written, which can turn a torn write into damage and never the reverse.
    pub(crate) fn trailer(&self) -> Vec<u8> {
        let table = self.table();
        let footer_at = table.len().next_multiple_of(ALIGN);
        let mut trailer = vec![0; footer_at + ALIGN];
        trailer[..table.len()].copy_from_slice(table);
        put_u64(&mut trailer, footer_at, FOOTER_MAGIC);
        put_u64(
            &mut trailer,
            footer_at + 8,
            (self.sectors.len() * SECTOR) as u64,
        );
        trailer
    }

    /// Records that a sealed and padded group of `used` bytes is written at `position`. In a reused segment, also adds
    /// the [`Overwrite`] fields to its header.
    pub(crate) fn on_group(
        &mut self,
        uuid: &DataUuid,
        position: u64,
        group: &mut [u8],
        used: usize,
    ) {
        let (sectors, _) = group.as_chunks_mut::<SECTOR>();
        let entries = &mut self.sectors[position as usize / SECTOR..][..sectors.len()];
        let (entries, padding) = entries.split_at_mut(used.div_ceil(SECTOR));
        padding.fill(OF_ZEROS.to_le_bytes());

        let mut overwrite = Overwrite::default();
        for (entry, sector) in entries[1..].iter_mut().zip(&sectors[1..]) {
            let new = fingerprint(sector);
            overwrite.unchanged_sectors += u32::from(*entry == new.to_le_bytes());
            overwrite.digest = extend_digest(overwrite.digest, new);
            *entry = new.to_le_bytes();
        }

        let header = &mut sectors[0];
        if !self.is_reused {
            entries[0] = fingerprint(header).to_le_bytes();
            return;
        }
        let old = entries[0];
        while entries[0] == old {
            overwrite.nonce += 1;
            overwrite.encode(uuid, header);
            entries[0] = fingerprint(header).to_le_bytes();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_stored_hash_never_changes() {
        let sector = std::array::from_fn(|at| at as u8);
        assert_eq!(
            [OF_ZEROS, fingerprint(&sector)],
            [2_763_585_585, 116_002_215]
        );
    }

    #[test]
    fn a_header_changes_its_sector_even_over_its_own_copy() {
        let mut old = vec![7; ALIGN];
        Fingerprints::of_content(&[1; ALIGN]).on_group(&[9; 16], 0, &mut old, SECTOR);
        let mut new = old.clone();
        Fingerprints::of_content(&old).on_group(&[9; 16], 0, &mut new, SECTOR);
        assert_ne!(old[..SECTOR], new[..SECTOR]);
    }
}
