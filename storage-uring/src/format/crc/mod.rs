//! Fast CRC-32C for records and headers.
//!
//! A record's checksum covers its log's id, its offset and all its bytes but the checksum itself. Records are often
//! small, and there are millions a second: for a small record, the `crc32c` crate spends more on set-up, alignment and
//! calls than on arithmetic. All code paths give the same value.

use super::record::RECORD_HEADER_BYTES;
use super::{get_u32, put_u64};
use crate::name::LogId;

/// Above this length the `crc32c` crate, which computes three partial CRCs at once, is faster.
#[cfg(target_arch = "x86_64")]
const SHORT_MAX: usize = 4096;
/// From this length on, `in_thirds` is faster than one sequential pass, despite the cost of combining its three CRCs.
#[cfg(target_arch = "x86_64")]
const THIRDS_FROM: usize = 256;

/// The checksum of a record: `len` is its first field, `rest` what follows the checksum field.
pub(super) fn of_record(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if rest.len() <= SHORT_MAX && is_x86_feature_detected!("sse4.2") {
        // SAFETY: SSE 4.2 was just detected.
        return unsafe { short(log, offset, len, rest) };
    }
    general(log, offset, len, rest)
}

/// [`of_record`] for a record whose `rest` is `head` followed by `payload`.
#[inline]
pub(super) fn of_parts(log: u64, offset: u64, len: u32, head: &[u8], payload: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if payload.len() <= SHORT_MAX && is_x86_feature_detected!("sse4.2") {
        // SAFETY: SSE 4.2 was just detected.
        return unsafe { short_parts(log, offset, len, head, payload) };
    }
    crc32c::crc32c_append(of_record(log, offset, len, head), payload)
}

/// CRC-32C of a few bytes, such as a header.
#[inline]
pub(super) fn of_few(bytes: &[u8]) -> u32 {
    #[cfg(target_arch = "x86_64")]
    if bytes.len() <= SHORT_MAX && is_x86_feature_detected!("sse4.2") {
        // SAFETY: SSE 4.2 was just detected.
        return !unsafe { more(u32::MAX, bytes) };
    }
    crc32c::crc32c(bytes)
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
            let Some(shifted) = append_and_shift(
                self.crc,
                &group[self.at..payload_at],
                own_before,
                len as usize,
            ) else {
                return;
            };
            at = payload_at + len as usize;
            (self.crc, self.at) = (shifted ^ own, at);
        }
    }

    pub(crate) fn finish(self, group: &[u8]) -> u32 {
        crc32c::crc32c_append(self.crc, &group[self.at..])
    }
}

/// Continues `crc` over `bytes`, XORs it with `other`, and advances the result over `len` zero bytes. `None` on a CPU
/// that cannot do so quickly.
#[cfg_attr(not(target_arch = "x86_64"), allow(unused_variables))]
fn append_and_shift(crc: u32, bytes: &[u8], other: u32, len: usize) -> Option<u32> {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("sse4.2") && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: both CPU features were just detected.
        return Some(unsafe {
            let crc = match bytes.len() <= SHORT_MAX {
                true => !more(!crc, bytes),
                false => crc32c::crc32c_append(crc, bytes),
            };
            shift(crc ^ other, len)
        });
    }
    None
}

/// The CRC register after `len` more zero bytes.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn shift(register: u32, len: usize) -> u32 {
    use std::arch::x86_64::{
        _mm_clmulepi64_si128, _mm_crc32_u64, _mm_cvtsi128_si64, _mm_cvtsi64_si128,
    };
    /// Entry n - 1 is x^(64n - 33) modulo the CRC polynomial: the factor that advances a CRC over n zero words of 8
    /// bytes.
    static FACTORS: [u32; 512] = {
        let (mut table, mut power, mut bit) = ([0; 512], 1u32, 0);
        while bit < 64 * table.len() {
            if bit % 64 == 0 {
                table[bit / 64] = power;
            }
            power = (power >> 1) ^ ((power & 1) * 0x82f6_3b78);
            bit += 1;
        }
        table
    };
    let mut crc = u64::from(more(register, &[0; 7][..len % 8]));
    let mut words = len / 8;
    while words > 0 {
        let step = words.min(FACTORS.len());
        let factor = _mm_cvtsi64_si128(i64::from(FACTORS[step - 1]));
        let product = _mm_clmulepi64_si128::<0>(_mm_cvtsi64_si128(crc as i64), factor);
        crc = _mm_crc32_u64(0, _mm_cvtsi128_si64(product) as u64);
        words -= step;
    }
    crc as u32
}

fn general(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    let mut head = [0u8; 20];
    put_u64(&mut head, 0, log);
    put_u64(&mut head, 8, offset);
    head[16..].copy_from_slice(&len.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&head), rest)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn short(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    !append_short(begin(log, offset, len), rest)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
fn short_parts(log: u64, offset: u64, len: u32, head: &[u8], payload: &[u8]) -> u32 {
    !append_short(more(begin(log, offset, len), head), payload)
}

/// The register after what a record's checksum covers before the record's own bytes.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[inline]
fn begin(log: u64, offset: u64, len: u32) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u32, _mm_crc32_u64};
    let crc = _mm_crc32_u64(u64::from(u32::MAX), log);
    _mm_crc32_u32(_mm_crc32_u64(crc, offset) as u32, len)
}

#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[inline]
fn append_short(register: u32, bytes: &[u8]) -> u32 {
    match bytes.len() >= THIRDS_FROM && is_x86_feature_detected!("pclmulqdq") {
        // SAFETY: this function already requires SSE 4.2, and PCLMULQDQ was just detected.
        true => unsafe { in_thirds(register, bytes) },
        false => more(register, bytes),
    }
}

/// Like [`more`], but splits `bytes` into three parts and interleaves their CRCs: the CRC instruction takes three
/// cycles, but one can start in every cycle.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2,pclmulqdq")]
fn in_thirds(register: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::_mm_crc32_u64;
    let third = bytes.len() / 24 * 8;
    let words = |nth: usize| bytes[nth * third..][..third].as_chunks().0.iter();
    let (mut a, mut b, mut c) = (u64::from(register), 0, 0);
    for ((first, second), last) in words(0).zip(words(1)).zip(words(2)) {
        a = _mm_crc32_u64(a, u64::from_le_bytes(*first));
        b = _mm_crc32_u64(b, u64::from_le_bytes(*second));
        c = _mm_crc32_u64(c, u64::from_le_bytes(*last));
    }
    let joined = shift(a as u32, 2 * third) ^ shift(b as u32, third) ^ c as u32;
    more(joined, &bytes[3 * third..])
}

/// Advances `register`, a CRC without its final inversion, over `bytes`.
#[cfg(target_arch = "x86_64")]
#[target_feature(enable = "sse4.2")]
#[inline]
fn more(register: u32, bytes: &[u8]) -> u32 {
    use std::arch::x86_64::{_mm_crc32_u16, _mm_crc32_u32, _mm_crc32_u64, _mm_crc32_u8};
    let step = |crc, word: &[u8; 8]| _mm_crc32_u64(crc, u64::from_le_bytes(*word));
    // Few bytes would cost more in the control of a plain loop than in arithmetic.
    let (blocks, mut rest) = bytes.as_chunks::<32>();
    let mut crc = u64::from(register);
    for block in blocks {
        crc = block.as_chunks().0.iter().fold(crc, step);
    }
    if let Some((half, behind)) = rest.split_first_chunk::<16>() {
        crc = half.as_chunks().0.iter().fold(crc, step);
        rest = behind;
    }
    if let Some((word, behind)) = rest.split_first_chunk() {
        crc = step(crc, word);
        rest = behind;
    }
    let mut crc = crc as u32;
    if let Some((four, behind)) = rest.split_first_chunk() {
        crc = _mm_crc32_u32(crc, u32::from_le_bytes(*four));
        rest = behind;
    }
    if let Some((two, behind)) = rest.split_first_chunk() {
        crc = _mm_crc32_u16(crc, u16::from_le_bytes(*two));
        rest = behind;
    }
    if let Some(byte) = rest.first() {
        crc = _mm_crc32_u8(crc, *byte);
    }
    crc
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
                end += super::super::record::encode(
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
        let bytes: Vec<u8> = (0..5000u32).map(|i| (i * 7 + i / 251) as u8).collect();
        for len in (0..80).chain(240..300).chain(4080..4110).chain([1200]) {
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
                assert_eq!(of_few(rest), crc32c::crc32c(rest), "{start}+{len}");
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
