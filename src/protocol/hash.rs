//! The hash of names and of the maps that have them as keys.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

/// A fast multiply-rotate hash without collision resistance. It is for maps whose keys come from the catalog, where
/// clients cannot choose names that collide.
#[derive(Debug, Default)]
pub struct NameHasher(u64);

/// A map whose keys come from the catalog, and so need no collision-resistant hash.
pub type NameMap<K, V> = HashMap<K, V, BuildHasherDefault<NameHasher>>;
/// A set of names.
pub type NameSet<K> = std::collections::HashSet<K, BuildHasherDefault<NameHasher>>;

impl NameHasher {
    #[inline]
    fn word(&mut self, word: u64) {
        self.0 = (self.0.rotate_left(23) ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

/// Up to seven bytes as a little-endian number. Copying them into a word would cost a `memcpy` call and a
/// store-forwarding stall, so both ends are loaded and may overlap.
#[inline]
fn short_word(bytes: &[u8]) -> u64 {
    if let (Some(low), Some(high)) = (bytes.first_chunk(), bytes.last_chunk()) {
        let high = u64::from(u32::from_le_bytes(*high)) << (8 * (bytes.len() - 4));
        return high | u64::from(u32::from_le_bytes(*low));
    }
    let Some(last) = bytes.len().checked_sub(1) else {
        return 0;
    };
    let placed = |at: usize| u64::from(bytes[at]) << (8 * at);
    placed(0) | placed(last / 2) | placed(last)
}

impl Hasher for NameHasher {
    #[inline]
    fn write(&mut self, bytes: &[u8]) {
        let (words, rest) = bytes.as_chunks();
        for word in words {
            self.word(u64::from_le_bytes(*word));
        }
        self.word(short_word(rest));
    }

    #[inline]
    fn write_u8(&mut self, value: u8) {
        self.word(u64::from(value));
    }

    #[inline]
    fn write_u32(&mut self, value: u32) {
        self.word(u64::from(value));
    }

    #[inline]
    fn write_u64(&mut self, value: u64) {
        self.word(value);
    }

    #[inline]
    fn write_usize(&mut self, value: usize) {
        self.word(value as u64);
    }

    #[inline]
    fn finish(&self) -> u64 {
        self.0 ^ (self.0 >> 32)
    }
}

/// The state with which [`fnv1a`] begins.
pub const FNV_OFFSET: u64 = 0xCBF2_9CE4_8422_2325;

/// Goes on with the 64-bit FNV-1a `hash` over `bytes`.
#[inline]
pub fn fnv1a(mut hash: u64, bytes: &[u8]) -> u64 {
    for byte in bytes {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01B3);
    }
    hash
}

/// Spreads every input bit over the whole word (the finaliser of splitmix64).
#[inline]
pub fn mix(mut hash: u64) -> u64 {
    hash = (hash ^ (hash >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    hash = (hash ^ (hash >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    hash ^ (hash >> 31)
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_short_word_has_every_byte_in_its_place() {
        let bytes = [0x81, 0x42, 0x24, 0x18, 0xf0, 0x0f, 0x55];
        for len in 0..=bytes.len() {
            let mut word = [0; 8];
            word[..len].copy_from_slice(&bytes[..len]);
            assert_eq!(super::short_word(&bytes[..len]), u64::from_le_bytes(word));
        }
    }
}
