//! Fast CRC-32C for records and headers.
//!
//! A record's checksum covers its log's id, its offset and all its bytes but the checksum itself. Records are often
//! small, and there are millions a second: for a small record, the `crc32c` crate spends more on set-up, alignment and
//! calls than on arithmetic. All code paths give the same value.

#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod accelerated;
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
mod instructions;

/// Other processors are left to the `crc32c` crate.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
mod accelerated {
    pub(super) fn of_record(_: u64, _: u64, _: u32, _: &[u8]) -> Option<u32> {
        None
    }

    pub(super) fn of_parts(_: u64, _: u64, _: u32, _: &[u8], _: &[u8]) -> Option<u32> {
        None
    }

    pub(super) fn append(_: u32, _: &[u8]) -> Option<u32> {
        None
    }

    pub(super) fn skip(_: u32, _: usize) -> Option<u32> {
        None
    }
}

use super::record::RECORD_HEADER_BYTES;
use super::{get_u32, put_u64};
use crate::name::LogId;

/// The checksum of a record: `len` is its first field, `rest` what follows the checksum field.
pub(super) fn of_record(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    accelerated::of_record(log, offset, len, rest)
        .unwrap_or_else(|| general(log, offset, len, rest))
}

/// [`of_record`] for a record whose `rest` is `head` followed by `payload`.
#[inline]
pub(super) fn of_parts(log: u64, offset: u64, len: u32, head: &[u8], payload: &[u8]) -> u32 {
    accelerated::of_parts(log, offset, len, head, payload)
        .unwrap_or_else(|| crc32c::crc32c_append(of_record(log, offset, len, head), payload))
}

#[inline]
pub(crate) fn of(bytes: &[u8]) -> u32 {
    append(0, bytes)
}

/// Continues `crc` over `bytes`.
#[inline]
pub(crate) fn append(crc: u32, bytes: &[u8]) -> u32 {
    accelerated::append(crc, bytes).unwrap_or_else(|| crc32c::crc32c_append(crc, bytes))
}

/// Computes the CRC-32C of a commit group's body without reading long payloads again. A CRC is linear, so a payload's
/// contribution can be derived from its record's checksum.
pub(crate) struct BodyCrc {
    crc: u32,
    /// `crc` covers the group up to this position.
    at: usize,
}

impl BodyCrc {
    /// Below this average record size, checksumming the payloads is faster than deriving their contribution.
    const SKIP_FROM_BYTES: usize = 256;

    pub(crate) fn new(at: usize) -> Self {
        Self { crc: 0, at }
    }

    /// Extends the CRC over an extent's records, which fill `group[at..]`; small records are left to a later call or
    /// `finish`. The bytes before `at` must not change any more.
    #[inline]
    pub(crate) fn on_records(
        &mut self,
        group: &[u8],
        mut at: usize,
        log: LogId,
        offsets: std::ops::Range<u64>,
    ) {
        if group.len() - at < (offsets.end - offsets.start) as usize * Self::SKIP_FROM_BYTES {
            return;
        }
        for offset in offsets {
            let (len, own) = (get_u32(group, at), get_u32(group, at + 4));
            let payload_at = at + RECORD_HEADER_BYTES;
            let own_before = of_record(log.0, offset, len, &group[at + 8..payload_at]);
            let before = append(self.crc, &group[self.at..payload_at]);
            let Some(shifted) = accelerated::skip(before ^ own_before, len as usize) else {
                return;
            };
            at = payload_at + len as usize;
            (self.crc, self.at) = (shifted ^ own, at);
        }
    }

    pub(crate) fn finish(self, group: &[u8]) -> u32 {
        append(self.crc, &group[self.at..])
    }
}

fn general(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    let mut head = [0u8; 20];
    put_u64(&mut head, 0, log);
    put_u64(&mut head, 8, offset);
    head[16..].copy_from_slice(&len.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&head), rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_has_the_same_sum_when_its_payloads_are_skipped() {
        let payload: Vec<u8> = (0..9000u32).map(|i| (i * 7 + i / 251) as u8).collect();
        for len in (0..payload.len()).step_by(7) {
            let (mut group, mut body) = (vec![3; 30_000], BodyCrc::new(128));
            let (start, mut end) = (200 + len, 200 + len);
            for (offset, len) in (5..).zip([len, 0, 300]) {
                end += crate::format::record::encode(
                    &mut group[end..],
                    LogId(9),
                    offset,
                    1,
                    &payload[..len],
                );
            }
            body.on_records(&group[..end], start, LogId(9), 5..8);
            assert_eq!(body.finish(&group), crc32c::crc32c(&group[128..]), "{len}");
        }
    }

    #[test]
    fn every_code_path_gives_the_same_checksum() {
        let bytes: Vec<u8> = (0..20_010u32).map(|i| (i * 7 + i / 251) as u8).collect();
        for len in (0..80)
            .chain(240..300)
            .chain(4080..4110)
            .chain([1200, 20_000])
        {
            for start in 0..(bytes.len() - len).min(9) {
                let rest = &bytes[start..start + len];
                let (log, offset) = (0x0123_4567_89ab_cdef, 0xfedc_ba98 + len as u64);
                let sum = of_record(log, offset, len as u32, rest);
                assert_eq!(sum, general(log, offset, len as u32, rest), "{start}+{len}");
                let (head, payload) = rest.split_at(len.min(8 + start));
                assert_eq!(
                    sum,
                    of_parts(log, offset, len as u32, head, payload),
                    "{start}+{len}"
                );
                assert_eq!(of(rest), crc32c::crc32c(rest), "{start}+{len}");
            }
        }
    }

    #[test]
    fn the_checksum_equals_that_of_the_concatenated_bytes() {
        let mut row = Vec::new();
        row.extend_from_slice(&5u64.to_le_bytes());
        row.extend_from_slice(&9u64.to_le_bytes());
        row.extend_from_slice(&3u32.to_le_bytes());
        row.extend_from_slice(b"whatever follows");
        let sum = of_record(5, 9, 3, b"whatever follows");
        assert_eq!(sum, crc32c::crc32c(&row));
    }
}
