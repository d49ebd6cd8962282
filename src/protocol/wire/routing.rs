//! Which shard a key belongs to.
//!
//! A pure function of the key's bytes, the shard count and the stream's mapping. Every broker and
//! every version must agree on it forever: a record routed elsewhere lands in the wrong log and
//! nothing downstream notices.

use crate::hash::{FNV_OFFSET, fnv1a, mix};

named_enum! {
    /// How a stream maps key hashes to shards; fixed when the stream is created.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Routing {
        /// Hash modulo the shard count. The default, and what every cache uses.
        #[default]
        Modulo = "modulo",
        /// Jump consistent hash (Lamping and Veach).
        JumpHash = "jump_hash",
    }
    /// How it is spelled.
    pub const fn name;
}

impl Routing {
    /// The mapping a configuration or a message spells.
    pub fn from_name(name: &str) -> Option<Self> {
        Self::VARIANTS.into_iter().find(|it| it.name() == name)
    }
}

/// The shard of a key among `shards`. No key, or no choice, is shard 0; an empty key is a key.
pub fn shard_for_key(key: Option<&[u8]>, shards: u32, routing: Routing) -> u32 {
    let Some(key) = key else { return 0 };
    if shards <= 1 {
        return 0;
    }
    let hash = key_hash(key);
    match routing {
        // The same remainder without a division, which takes longer than the hash.
        Routing::Modulo if shards.is_power_of_two() => hash as u32 & (shards - 1),
        // The remainder is below `shards`, so it fits.
        Routing::Modulo => (hash % u64::from(shards)) as u32,
        Routing::JumpHash => jump(hash, shards),
    }
}

/// FNV-1a, 64 bits, then a finishing mix: FNV alone leaves the low bits of short keys uneven.
pub fn key_hash(key: &[u8]) -> u64 {
    mix(fnv1a(FNV_OFFSET, key))
}

fn jump(mut hash: u64, shards: u32) -> u32 {
    let mut shard = 0u64;
    let mut next = 0u64;
    while next < u64::from(shards) {
        shard = next;
        hash = hash.wrapping_mul(2_862_933_555_777_941_757).wrapping_add(1);
        // Truncation toward zero is part of the definition.
        next = ((shard + 1) as f64 * ((1u64 << 31) as f64 / ((hash >> 33) + 1) as f64)) as u64;
    }
    // `shard` was below `shards` when it was taken.
    shard as u32
}
