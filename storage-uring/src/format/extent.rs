//! The header of an extent: one log's part of a commit group. An extent holds consecutive records, a snapshot of the
//! log's state, or one *control event* (a change other than an append, such as a truncation).

use super::{HeaderFault, Place, crc, get_u16, get_u32, get_u64, put_u32, put_u64};
use crate::name::{LogId, LogKind, LogName, MAX_NAME_BYTES};

const MAGIC: u32 = u32::from_le_bytes(*b"FXEX");
/// Bytes of an extent header; the log's name (if present) and then the records follow.
pub(crate) const EXTENT_HEADER_BYTES: usize = 72;
const CRC_AT: usize = EXTENT_HEADER_BYTES - 4;
const FLAG_NAMED: u8 = 1;

/// What an extent says about its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u16)]
pub enum ExtentKind {
    /// Records `[first_offset, first_offset + record_count)` were appended.
    Records = 1,
    /// The log was truncated to `first_offset`.
    Truncate = 2,
    /// The log is empty and starts at `first_offset`.
    Place = 3,
    /// The log was trimmed: its base (log start offset) is `first_offset`.
    Base = 4,
    /// The log accepted the leader of `generation`.
    Accept = 5,
    /// From `first_offset` on, records are appended under `generation`; the body names its leader.
    Begin = 6,
    /// A snapshot of the log's state. `first_offset` is its tail; the body has its base, commit offset and generations.
    State = 7,
}

impl ExtentKind {
    /// Whether the extent is an event, which changes the log's state.
    pub(crate) fn is_change(self) -> bool {
        match self {
            Self::Truncate | Self::Place | Self::Base | Self::Accept | Self::Begin => true,
            Self::Records | Self::State => false,
        }
    }

    fn from_u16(value: u16) -> Option<Self> {
        Some(match value {
            1 => Self::Records,
            2 => Self::Truncate,
            3 => Self::Place,
            4 => Self::Base,
            5 => Self::Accept,
            6 => Self::Begin,
            7 => Self::State,
            _ => return None,
        })
    }
}

/// Decoded extent header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ExtentHeader {
    /// Kind of extent.
    pub kind: ExtentKind,
    /// What the log holds, such as a stream's records or a cache's values.
    pub log_kind: LogKind,
    /// The id of the log that the extent belongs to.
    pub log: LogId,
    /// The offset of the first record. For extents without records, see `ExtentKind`.
    pub first_offset: u64,
    /// Generation the records were appended under.
    pub generation: u64,
    /// Wall-clock microseconds of the first append in the extent.
    pub time_us: u64,
    /// The location of the log's previous record extent. Readers follow these back pointers from an index entry.
    pub prev: Place,
    /// Number of records.
    pub record_count: u32,
    /// Bytes of the records (or of the event's body) after the name.
    pub records_len: u32,
    /// Number of events that the log has had, including this extent if it is one. A gap reveals a lost event. Format
    /// version 1 wrote 0.
    pub changes: u32,
    /// Bytes of the log's name; 0 if an earlier extent in the segment carries it.
    pub name_len: u16,
}

impl ExtentHeader {
    /// Bytes of header, name and records.
    pub fn total_len(&self) -> usize {
        EXTENT_HEADER_BYTES + usize::from(self.name_len) + self.records_len as usize
    }

    /// Bytes before the first record.
    pub(crate) fn records_at(&self) -> usize {
        EXTENT_HEADER_BYTES + usize::from(self.name_len)
    }

    /// One past the last offset.
    pub fn end_offset(&self) -> u64 {
        self.first_offset
            .saturating_add(u64::from(self.record_count))
    }

    /// Writes the header. The name must already follow it in `out`, because the checksum covers the name.
    #[inline]
    pub fn encode(&self, out: &mut [u8]) {
        // One check of the length instead of one for each word.
        assert!(out.len() >= EXTENT_HEADER_BYTES, "a header has room");
        let flags = if self.name_len > 0 { FLAG_NAMED } else { 0 };
        // Store whole words, because the checksum loads words: loading a word that was just stored in parts stalls the
        // CPU for longer than the checksum takes.
        let words = [
            u64::from(MAGIC)
                | u64::from(self.kind as u16) << 32
                | u64::from(self.log_kind as u8) << 48
                | u64::from(flags) << 56,
            self.log.0,
            self.first_offset,
            self.generation,
            self.time_us,
            self.prev.segment,
            u64::from(self.prev.position) | u64::from(self.record_count) << 32,
            u64::from(self.records_len)
                | u64::from(self.name_len) << 32
                | u64::from(self.prev.core) << 48,
        ];
        for (at, word) in words.into_iter().enumerate() {
            put_u64(out, at * 8, word);
        }
        put_u32(out, 64, self.changes);
        let crc = checksum(out, usize::from(self.name_len));
        put_u32(out, CRC_AT, crc);
    }

    /// The log that the header at the start of `bytes` names, whether or not its checksum matches.
    pub(crate) fn unverified_log(bytes: &[u8]) -> Option<LogId> {
        (bytes.len() >= EXTENT_HEADER_BYTES).then(|| LogId(get_u64(bytes, 8)))
    }

    /// Decodes the header at the start of `bytes` and verifies its checksum, which also covers the log's name.
    pub fn decode(bytes: &[u8]) -> Result<Self, HeaderFault> {
        if bytes.len() < EXTENT_HEADER_BYTES {
            return Err(HeaderFault::Short);
        }
        if get_u32(bytes, 0) != MAGIC {
            return Err(HeaderFault::Magic);
        }
        let name_len = get_u16(bytes, 60);
        let end = EXTENT_HEADER_BYTES + usize::from(name_len);
        if usize::from(name_len) > MAX_NAME_BYTES || bytes.len() < end {
            return Err(HeaderFault::Short);
        }
        if checksum(bytes, usize::from(name_len)) != get_u32(bytes, CRC_AT) {
            return Err(HeaderFault::Checksum);
        }
        let kind = ExtentKind::from_u16(get_u16(bytes, 4)).ok_or(HeaderFault::Field)?;
        let log_kind = LogKind::from_u8(bytes[6]).ok_or(HeaderFault::Field)?;
        let header = Self {
            kind,
            log_kind,
            log: LogId(get_u64(bytes, 8)),
            first_offset: get_u64(bytes, 16),
            generation: get_u64(bytes, 24),
            time_us: get_u64(bytes, 32),
            prev: Place {
                segment: get_u64(bytes, 40),
                position: get_u32(bytes, 48),
                core: get_u16(bytes, 62),
            },
            record_count: get_u32(bytes, 52),
            records_len: get_u32(bytes, 56),
            changes: get_u32(bytes, 64),
            name_len,
        };
        if header
            .first_offset
            .checked_add(u64::from(header.record_count))
            .is_none()
        {
            return Err(HeaderFault::Field);
        }
        Ok(header)
    }

    /// The name after the header, if the extent carries one that matches its log id.
    pub fn name(&self, bytes: &[u8]) -> Option<LogName> {
        let raw = bytes.get(EXTENT_HEADER_BYTES..self.records_at())?;
        let name = LogName::decode(raw)?;
        (LogId::of_encoded(raw) == self.log && name.kind == self.log_kind).then_some(name)
    }
}

#[inline]
fn checksum(bytes: &[u8], name_len: usize) -> u32 {
    let fixed = crc::of(&bytes[..CRC_AT]);
    if name_len == 0 {
        return fixed;
    }
    crc32c::crc32c_append(
        fixed,
        &bytes[EXTENT_HEADER_BYTES..EXTENT_HEADER_BYTES + name_len],
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_and_bit_flips() {
        let name = LogName {
            kind: LogKind::Cache,
            tenant: "t".into(),
            namespace: "n".into(),
            name: "x".into(),
            shard: 1,
        };
        let raw = name.encode();
        let header = ExtentHeader {
            kind: ExtentKind::Records,
            log_kind: LogKind::Cache,
            log: name.id(),
            first_offset: 100,
            generation: 3,
            time_us: 55,
            prev: Place {
                segment: 8,
                position: 4224,
                core: 2,
            },
            record_count: 4,
            records_len: 400,
            changes: 5,
            name_len: raw.len() as u16,
        };
        let mut bytes = vec![0u8; EXTENT_HEADER_BYTES + raw.len()];
        bytes[EXTENT_HEADER_BYTES..].copy_from_slice(&raw);
        header.encode(&mut bytes);
        assert_eq!(ExtentHeader::decode(&bytes), Ok(header));
        assert_eq!(header.name(&bytes), Some(name));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(ExtentHeader::decode(&bad).is_err(), "bit {bit}");
        }
        for cut in 0..bytes.len() {
            assert!(ExtentHeader::decode(&bytes[..cut]).is_err());
        }
    }
}
