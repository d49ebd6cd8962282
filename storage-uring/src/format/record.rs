//! One record: a 16-byte header, an optional label, and the payload.
//!
//! A label is a few bytes of metadata that the caller stores with a record. Consecutive records of an extent with the
//! same label store it once: the later ones point back to the first.

use std::ops::Range;

use super::{crc, get_u16, get_u32, put_u32, put_u64};
use crate::name::LogId;

/// Bytes of a record's header, which precedes its label, if any, and its payload.
pub const RECORD_HEADER_BYTES: usize = 16;
/// The value of the header's kind byte in a record without a label.
pub(crate) const RECORD_KIND_PAYLOAD: u8 = 0;
const KIND_OWN_LABEL: u8 = 1;
const KIND_SHARED_LABEL: u8 = 2;

/// Longest label, in bytes.
pub const MAX_LABEL_BYTES: usize = 512;

/// Whether a new record has no label, stores its own, or shares an earlier record's.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Label<'a> {
    None,
    Own(&'a [u8]),
    /// Shares the label of the record that starts this many bytes before this one.
    Shared(u16),
}

/// Why a record was not accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RecordFault {
    /// The bytes end before the record does.
    Short,
    /// The checksum does not match.
    Checksum,
    /// The record's kind byte, which says how its label is stored, has an unknown value.
    Kind(u8),
}

/// Appends a record into `out`, which must have room, and returns the bytes used.
#[cfg(test)]
pub(crate) fn encode(
    out: &mut [u8],
    log: LogId,
    offset: u64,
    time_delta_us: u32,
    payload: &[u8],
) -> usize {
    encode_labelled(out, log, offset, time_delta_us, Label::None, payload)
}

#[inline]
pub(crate) fn encode_labelled(
    out: &mut [u8],
    log: LogId,
    offset: u64,
    time_delta_us: u32,
    label: Label<'_>,
    payload: &[u8],
) -> usize {
    let (kind, number, start) = match label {
        Label::None => (RECORD_KIND_PAYLOAD, 0, RECORD_HEADER_BYTES),
        Label::Shared(back) => (KIND_SHARED_LABEL, back, RECORD_HEADER_BYTES),
        Label::Own(label) => {
            let start = RECORD_HEADER_BYTES + label.len();
            out[RECORD_HEADER_BYTES..start].copy_from_slice(label);
            (KIND_OWN_LABEL, label.len() as u16, start)
        }
    };
    let total = start + payload.len();
    put_u32(out, 0, (total - RECORD_HEADER_BYTES) as u32);
    // Write these eight bytes in one store: the checksum loads them as one word, which would stall after smaller
    // stores.
    let word = u64::from(kind) | u64::from(number) << 16 | u64::from(time_delta_us) << 32;
    put_u64(out, 8, word);
    // Checksum `payload`, not its copy in `out`: reading the copy would stall the CPU until the stores complete.
    let len = (total - RECORD_HEADER_BYTES) as u32;
    let crc = crc::of_parts(log.0, offset, len, &out[8..start], payload);
    out[start..total].copy_from_slice(payload);
    put_u32(out, 4, crc);
    total
}

/// Where a record's payload lies in the bytes it was decoded from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RecordSpan {
    /// Start of the payload.
    pub start: usize,
    /// One past the payload, also one past the record.
    pub end: usize,
    /// The record's append time, in microseconds after the time in its extent's header.
    pub time_delta_us: u32,
}

/// Decodes and checks the record at `at`.
pub fn decode(bytes: &[u8], at: usize, log: LogId, offset: u64) -> Result<RecordSpan, RecordFault> {
    let span = skip(bytes, at)?;
    let record = &bytes[at..span.end];
    if checksum(record, log, offset) != get_u32(record, 4) {
        return Err(RecordFault::Checksum);
    }
    if record[8] > KIND_SHARED_LABEL {
        return Err(RecordFault::Kind(record[8]));
    }
    Ok(span)
}

/// The span of the record at `at`, without verifying its checksum; used to step over unwanted records.
#[inline]
pub fn skip(bytes: &[u8], at: usize) -> Result<RecordSpan, RecordFault> {
    let header = bytes
        .get(at..at + RECORD_HEADER_BYTES)
        .ok_or(RecordFault::Short)?;
    let len = get_u32(header, 0) as usize;
    let start = at + RECORD_HEADER_BYTES;
    let end = start.checked_add(len).ok_or(RecordFault::Short)?;
    let start = match header[8] {
        KIND_OWN_LABEL => start + usize::from(get_u16(header, 10)),
        _ => start,
    };
    if end > bytes.len() || start > end {
        return Err(RecordFault::Short);
    }
    Ok(RecordSpan {
        start,
        end,
        time_delta_us: get_u32(header, 12),
    })
}

/// The position of the record that stores the label of the record at `at`. The record at `at` must have passed
/// [`skip`].
#[inline]
pub(crate) fn label_holder(bytes: &[u8], at: usize) -> Option<usize> {
    match bytes[at + 8] {
        KIND_OWN_LABEL => Some(at),
        KIND_SHARED_LABEL => Some(at.wrapping_sub(get_u16(bytes, at + 10).into())),
        _ => None,
    }
}

/// The byte range of the label stored in the record at `at`, whose payload is at `span`.
#[inline]
pub(crate) fn own_label(at: usize, span: &RecordSpan) -> Range<usize> {
    at + RECORD_HEADER_BYTES..span.start
}

/// The record's checksum. It also covers the log id and offset, so that a record read from the wrong place is rejected.
fn checksum(record: &[u8], log: LogId, offset: u64) -> u32 {
    crc::of_record(log.0, offset, get_u32(record, 0), &record[8..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn round_trip_binds_log_offset_and_every_bit() {
        let log = LogId(42);
        for payload in [&b""[..], b"x", &[0u8; 700]] {
            let mut bytes = vec![0u8; RECORD_HEADER_BYTES + payload.len()];
            assert_eq!(encode(&mut bytes, log, 5, 17, payload), bytes.len());
            let span = decode(&bytes, 0, log, 5).expect("decodes");
            assert_eq!(&bytes[span.start..span.end], payload);
            assert_eq!(span.time_delta_us, 17);
            assert_eq!(decode(&bytes, 0, log, 6), Err(RecordFault::Checksum));
            assert_eq!(decode(&bytes, 0, LogId(43), 5), Err(RecordFault::Checksum));
            for bit in 0..bytes.len() * 8 {
                let mut bad = bytes.clone();
                bad[bit / 8] ^= 1 << (bit % 8);
                assert!(decode(&bad, 0, log, 5).is_err(), "bit {bit}");
            }
        }
    }
}
