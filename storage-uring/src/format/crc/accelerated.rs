//! CRC-32C with the processor's own instructions. Each entry returns `None` where those are missing or would not pay.

use super::instructions::{
    MAX_BYTES, add_u8, add_u16, add_u32, add_u64, has_crc, has_multiply, multiply,
};

/// From this length on, `in_thirds` is faster than one sequential pass, despite the cost of combining its three CRCs.
const THIRDS_FROM: usize = 256;

#[inline]
fn takes(bytes: &[u8]) -> bool {
    bytes.len() <= MAX_BYTES && has_crc()
}

#[inline]
pub(super) fn of_record(log: u64, offset: u64, len: u32, rest: &[u8]) -> Option<u32> {
    // SAFETY: `takes` has detected the instructions.
    takes(rest).then(|| unsafe { record(log, offset, len, rest) })
}

#[inline]
pub(super) fn of_parts(
    log: u64,
    offset: u64,
    len: u32,
    head: &[u8],
    payload: &[u8],
) -> Option<u32> {
    // SAFETY: `takes` has detected the instructions.
    takes(payload).then(|| unsafe { parts(log, offset, len, head, payload) })
}

#[inline]
pub(super) fn append(crc: u32, bytes: &[u8]) -> Option<u32> {
    // SAFETY: `takes` has detected the instructions.
    takes(bytes).then(|| !unsafe { advance(!crc, bytes) })
}

/// Advances a CRC register over `len` zero bytes.
#[inline]
pub(super) fn skip(register: u32, len: usize) -> Option<u32> {
    // SAFETY: both kinds of instructions were just detected.
    (has_crc() && has_multiply()).then(|| unsafe { shift(register, len) })
}

#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
fn record(log: u64, offset: u64, len: u32, rest: &[u8]) -> u32 {
    !advance(begin(log, offset, len), rest)
}

#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
fn parts(log: u64, offset: u64, len: u32, head: &[u8], payload: &[u8]) -> u32 {
    !advance(more(begin(log, offset, len), head), payload)
}

/// The register after what a record's checksum covers before the record's own bytes.
#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
#[inline]
fn begin(log: u64, offset: u64, len: u32) -> u32 {
    let crc = add_u64(u64::from(u32::MAX), log);
    add_u32(add_u64(crc, offset) as u32, len)
}

#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
#[inline]
fn advance(register: u32, bytes: &[u8]) -> u32 {
    if bytes.len() >= THIRDS_FROM && has_multiply() {
        // SAFETY: this function already requires the CRC instructions, and the other one was just detected.
        unsafe { in_thirds(register, bytes) }
    } else {
        more(register, bytes)
    }
}

/// Like [`more`], but splits `bytes` into three parts and interleaves their CRCs: the CRC instruction takes three
/// cycles, but one can start in every cycle.
#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2,pclmulqdq"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc,aes"))]
fn in_thirds(register: u32, bytes: &[u8]) -> u32 {
    let third = bytes.len() / 24 * 8;
    let words = |nth: usize| bytes[nth * third..][..third].as_chunks().0.iter();
    let (mut a, mut b, mut c) = (u64::from(register), 0, 0);
    for ((first, second), last) in words(0).zip(words(1)).zip(words(2)) {
        a = add_u64(a, u64::from_le_bytes(*first));
        b = add_u64(b, u64::from_le_bytes(*second));
        c = add_u64(c, u64::from_le_bytes(*last));
    }
    let joined = shift(a as u32, 2 * third) ^ shift(b as u32, third) ^ c as u32;
    more(joined, &bytes[3 * third..])
}

/// Advances `register`, a CRC without its final inversion, over `bytes`.
#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc"))]
#[inline]
fn more(register: u32, bytes: &[u8]) -> u32 {
    let step = |crc, word: &[u8; 8]| add_u64(crc, u64::from_le_bytes(*word));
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
        crc = add_u32(crc, u32::from_le_bytes(*four));
        rest = behind;
    }
    if let Some((two, behind)) = rest.split_first_chunk() {
        crc = add_u16(crc, u16::from_le_bytes(*two));
        rest = behind;
    }
    if let Some(byte) = rest.first() {
        crc = add_u8(crc, *byte);
    }
    crc
}

/// The CRC register after `len` more zero bytes.
#[cfg_attr(target_arch = "x86_64", target_feature(enable = "sse4.2,pclmulqdq"))]
#[cfg_attr(target_arch = "aarch64", target_feature(enable = "crc,aes"))]
fn shift(register: u32, len: usize) -> u32 {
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
        crc = add_u64(0, multiply(crc, FACTORS[step - 1].into()));
        words -= step;
    }
    crc as u32
}
