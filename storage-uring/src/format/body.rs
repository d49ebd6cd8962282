//! Bodies of events: what follows the header and the log's name in an extent that holds no records.
//!
//! A body ends with its own CRC, so that recovery can trust an event even if other parts of its commit group are
//! damaged. Like a record's CRC, it also covers the log id and the offset.

use super::extent::ExtentHeader;
use super::{get_u32, put_u32, record_seed};
use crate::name::LogId;

/// Longest name of a leader.
pub(crate) const MAX_LEADER_BYTES: usize = 255;
/// Bytes of a body's checksum.
pub(crate) const CRC_BYTES: usize = 4;

/// Bytes in the body of a *begin* event.
pub(crate) fn leader_body_len(leader: &str) -> usize {
    leader.len() + CRC_BYTES
}

/// Writes the body of a *begin* event.
pub(crate) fn encode_leader(out: &mut [u8], log: LogId, offset: u64, leader: &str) {
    out[..leader.len()].copy_from_slice(leader.as_bytes());
    seal(&mut out[..leader.len() + CRC_BYTES], log, offset);
}

/// The leader that a *begin* event names. `bytes` starts at the extent's header.
pub(crate) fn decode_leader<'a>(header: &ExtentHeader, bytes: &'a [u8]) -> Option<&'a str> {
    let content = opened(header, bytes)?;
    (content.len() <= MAX_LEADER_BYTES)
        .then(|| std::str::from_utf8(content).ok())
        .flatten()
}

/// Fills in the checksum at the end of a body.
pub(crate) fn seal(body: &mut [u8], log: LogId, offset: u64) {
    let end = body.len() - CRC_BYTES;
    let crc = super::crc::append(record_seed(log, offset), &body[..end]);
    put_u32(body, end, crc);
}

/// An event's body without its checksum; `None` if the body is incomplete or the checksum does not match.
pub(crate) fn opened<'a>(header: &ExtentHeader, bytes: &'a [u8]) -> Option<&'a [u8]> {
    let body = bytes.get(header.records_at()..header.total_len())?;
    let end = body.len().checked_sub(CRC_BYTES)?;
    let crc = super::crc::append(record_seed(header.log, header.first_offset), &body[..end]);
    (crc == get_u32(body, end)).then(|| &body[..end])
}
