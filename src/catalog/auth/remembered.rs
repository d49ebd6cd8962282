//! The tokens that verified recently, so that the next stream of a connection, or the next forwarded request, costs no
//! signature check.

use std::hash::{BuildHasher, RandomState};

use super::verify::Verified;
use crate::NameMap;

/// A cache of `max_entries` tokens, which bounds its memory because the size of a token is bounded.
///
/// It evicts only when it is full, by the CLOCK rule with a hand that jumps. A plain hand, like LRU, would always evict
/// the token that is needed next when a few too many clients take turns.
#[derive(Debug)]
pub(super) struct Remembered {
    entries: Vec<Entry>,
    /// Indexes into `entries`. The keys are keyed hashes already.
    slots: NameMap<u64, usize>,
    max_entries: usize,
    /// The state of the generator that moves the hand. It is not seeded, so that simulations repeat.
    hand: u64,
    hasher: RandomState,
}

struct Entry {
    key: u64,
    token: Box<str>,
    verified: Verified,
    /// The token has been used since the hand last passed it.
    is_used: bool,
}

impl std::fmt::Debug for Entry {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Entry({} bytes hidden)", self.token.len())
    }
}

/// How many bytes at a token's end are hashed: they are the signature, which differs between
/// any two tokens that verify.
const HASHED_TAIL_BYTES: usize = 32;
/// Of Knuth's linear congruential generator for 64 bits.
const HAND_MULTIPLIER: u64 = 6_364_136_223_846_793_005;

impl Remembered {
    pub(super) fn new(max_entries: usize) -> Self {
        Self {
            entries: Vec::new(),
            slots: NameMap::default(),
            max_entries,
            hand: 0,
            hasher: RandomState::new(),
        }
    }

    fn key(&self, token: &str) -> u64 {
        let bytes = token.as_bytes();
        let tail = &bytes[bytes.len().saturating_sub(HASHED_TAIL_BYTES)..];
        self.hasher.hash_one(tail)
    }

    /// What is known of a token that verified before. Compares the whole token.
    pub(super) fn get(&mut self, token: &str) -> Option<Verified> {
        let slot = *self.slots.get(&self.key(token))?;
        let entry = &mut self.entries[slot];
        if *entry.token != *token {
            return None;
        }
        entry.is_used = true;
        Some(entry.verified.clone())
    }

    /// Remembers a token that has just verified.
    pub(super) fn insert(&mut self, token: &str, verified: Verified) {
        if self.max_entries == 0 {
            return;
        }
        let key = self.key(token);
        self.remove_key(key);
        if self.entries.len() >= self.max_entries {
            let victim = self.choose_victim();
            self.remove_key(self.entries[victim].key);
        }
        self.slots.insert(key, self.entries.len());
        self.entries.push(Entry {
            key,
            token: token.into(),
            verified,
            is_used: false,
        });
    }

    fn choose_victim(&mut self) -> usize {
        self.hand = self.hand.wrapping_mul(HAND_MULTIPLIER).wrapping_add(1);
        // The high bits of such a generator are the random ones.
        let mut slot = (self.hand >> 32) as usize % self.entries.len();
        while std::mem::take(&mut self.entries[slot].is_used) {
            slot = (slot + 1) % self.entries.len();
        }
        slot
    }

    /// Forgets one token, which has expired.
    pub(super) fn remove(&mut self, token: &str) {
        self.remove_key(self.key(token));
    }

    fn remove_key(&mut self, key: u64) {
        let Some(slot) = self.slots.remove(&key) else {
            return;
        };
        self.entries.swap_remove(slot);
        if let Some(moved) = self.entries.get(slot) {
            self.slots.insert(moved.key, slot);
        }
    }

    /// Forgets everything: keys may have been withdrawn.
    pub(super) fn clear(&mut self) {
        self.entries.clear();
        self.slots.clear();
    }

    /// Entries and bytes held.
    pub(super) fn size(&self) -> (usize, usize) {
        let bytes = self.entries.iter().map(|entry| entry.token.len()).sum();
        (self.entries.len(), bytes)
    }
}
