//! A hash map with string keys that never rehashes all its entries at once.
//!
//! A full hash map moves all its entries when it grows, which with millions of keys stalls a core for
//! hundreds of milliseconds. So a large map is divided into parts by key, and each part grows separately.
//!
//! Cost: a slot holds a short key ([`INLINE_KEY_BYTES`]), the value and a control byte, and between 7/16
//! and 7/8 of the slots are in use. With 24-byte values that is 56 to 112 bytes a key, 75 on average. A
//! longer key is on the heap. With ten million keys, a growing part moves 40,000, which takes a few
//! milliseconds.
//!
//! The hash that selects a key's part has a random seed (`secret`), so that a client cannot choose keys that all land
//! in one part.

use std::borrow::Borrow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, Hash, Hasher, RandomState};

/// Longest key without an allocation of its own.
const INLINE_KEY_BYTES: usize = 22;
/// The allocator's overhead for a key on the heap.
const HEAP_KEY_BYTES: usize = 16;
/// A map is divided into parts once it has this many keys.
pub(super) const UNDIVIDED_KEYS: usize = 1 << 13;
const PARTS: usize = 256;

/// An owned key, stored inline if it is short.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Key {
    /// The key's length, and its bytes padded with zeros.
    Inline(u8, [u8; INLINE_KEY_BYTES]),
    Heap(Box<str>),
}

impl Key {
    pub(super) fn as_bytes(&self) -> &[u8] {
        match self {
            Self::Inline(len, bytes) => &bytes[..usize::from(*len)],
            Self::Heap(key) => key.as_bytes(),
        }
    }

    pub(super) fn as_str(&self) -> &str {
        match self {
            // The bytes were copied from a `str`, so they are valid UTF-8.
            Self::Inline(..) => std::str::from_utf8(self.as_bytes()).unwrap_or_default(),
            Self::Heap(key) => key,
        }
    }

    /// The key's memory on the heap, including allocator overhead.
    pub(super) fn heap_bytes(&self) -> usize {
        match self {
            Self::Inline(..) => 0,
            Self::Heap(key) => key.len() + HEAP_KEY_BYTES,
        }
    }
}

impl From<&str> for Key {
    fn from(key: &str) -> Self {
        if key.len() > INLINE_KEY_BYTES {
            return Self::Heap(key.into());
        }
        let mut bytes = [0; INLINE_KEY_BYTES];
        bytes[..key.len()].copy_from_slice(key.as_bytes());
        Self::Inline(key.len() as u8, bytes)
    }
}

// Must equal the hash of the key's bytes, because lookups borrow the key as `[u8]`.
impl Hash for Key {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.as_bytes().hash(state);
    }
}

impl Borrow<[u8]> for Key {
    fn borrow(&self) -> &[u8] {
        self.as_bytes()
    }
}

/// A hash map from string keys to `V`, divided into parts when it is large.
#[derive(Debug)]
pub(crate) struct KeyMap<V> {
    /// Empty before the first key, then one part, and [`PARTS`] parts once the map is divided.
    parts: Vec<HashMap<Key, V>>,
    len: usize,
    /// The sum of the parts' `HashMap::capacity`, in entries.
    room: usize,
    heap_bytes: usize,
    secret: u64,
}

impl<V> Default for KeyMap<V> {
    fn default() -> Self {
        Self {
            parts: Vec::new(),
            len: 0,
            room: 0,
            heap_bytes: 0,
            secret: 0,
        }
    }
}

impl<V> KeyMap<V> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// The bytes of memory that the map takes, free slots included.
    pub(crate) fn bytes(&self) -> usize {
        // Each slot has one control byte, and the capacity is 7/8 of the slots.
        let slot = std::mem::size_of::<(Key, V)>() + 1;
        self.room * slot * 8 / 7 + self.heap_bytes
    }

    pub(crate) fn get(&self, key: &str) -> Option<&V> {
        let part = self.parts.get(self.place(key.as_bytes()))?;
        part.get(key.as_bytes())
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        let at = self.place(key.as_bytes());
        self.parts.get_mut(at)?.get_mut(key.as_bytes())
    }

    pub(crate) fn contains_key(&self, key: &str) -> bool {
        self.get(key).is_some()
    }

    /// Inserts a value and returns the key's previous one.
    pub(crate) fn insert(&mut self, key: &str, value: V) -> Option<V> {
        match self.parts.len() {
            0 => self.parts.push(HashMap::new()),
            1 if self.len >= UNDIVIDED_KEYS => self.divide(),
            _ => {}
        }
        let at = self.place(key.as_bytes());
        let part = &mut self.parts[at];
        let room = part.capacity();
        let old = match part.entry(Key::from(key)) {
            Entry::Occupied(mut held) => Some(held.insert(value)),
            Entry::Vacant(place) => {
                self.len += 1;
                self.heap_bytes += place.key().heap_bytes();
                place.insert(value);
                None
            }
        };
        self.room = self.room - room + part.capacity();
        old
    }

    pub(crate) fn remove(&mut self, key: &str) -> Option<V> {
        let at = self.place(key.as_bytes());
        let part = self.parts.get_mut(at)?;
        let room = part.capacity();
        let (key, value) = part.remove_entry(key.as_bytes())?;
        // A removal may leave a tombstone, which lowers the part's capacity.
        self.room = self.room - room + part.capacity();
        self.heap_bytes -= key.heap_bytes();
        self.len -= 1;
        Some(value)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&str, &V)> {
        let held = self.parts.iter().flatten();
        held.map(|(key, value)| (key.as_str(), value))
    }

    /// Whether the map has been divided. From then on every key stays in its part.
    pub(crate) fn is_divided(&self) -> bool {
        self.parts.len() > 1
    }

    /// The entries of one part; `None` past the last.
    pub(crate) fn part(&self, at: usize) -> Option<impl Iterator<Item = (&[u8], &V)>> {
        let part = self.parts.get(at)?.iter();
        Some(part.map(|(key, value)| (key.as_bytes(), value)))
    }

    /// Frees one part of a map that is no longer used. Returns whether any is left.
    pub(super) fn free_part(&mut self) -> bool {
        self.parts.pop();
        !self.parts.is_empty()
    }

    /// The part that a key belongs to.
    pub(crate) fn place(&self, key: &[u8]) -> usize {
        match self.parts.len() {
            0 | 1 => 0,
            _ => part_of(key, self.secret),
        }
    }

    fn divide(&mut self) {
        let whole = std::mem::take(&mut self.parts);
        self.secret = RandomState::new().hash_one(0u8);
        self.parts.resize_with(PARTS, HashMap::new);
        for (key, value) in whole.into_iter().flatten() {
            let at = part_of(key.as_bytes(), self.secret);
            self.parts[at].insert(key, value);
        }
        self.room = self.parts.iter().map(HashMap::capacity).sum();
    }
}

/// The index of the key's part, below [`PARTS`]. Keys spread evenly, whichever of their bytes differ.
fn part_of(key: &[u8], secret: u64) -> usize {
    // 2^64 divided by the golden ratio, made odd: multiplying by it mixes every bit into the upper ones.
    const SPREAD: u64 = 0x9E37_79B9_7F4A_7C15;
    let words = key.chunks(8).map(|bytes| {
        let mut word = [0; 8];
        word[..bytes.len()].copy_from_slice(bytes);
        u64::from_le_bytes(word)
    });
    let mixed = words.fold(secret ^ key.len() as u64, |mixed, word| {
        let mixed = (mixed ^ word).wrapping_mul(SPREAD);
        mixed ^ (mixed >> 32)
    });
    (mixed.wrapping_mul(SPREAD) >> 56) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A test key: every third one is too long to be stored inline.
    fn key(nth: usize) -> String {
        let tail = if nth.is_multiple_of(3) {
            "/of a length beyond that of a slot"
        } else {
            ""
        };
        format!("user:{nth:08}{tail}")
    }

    #[test]
    fn it_holds_the_same_before_and_after_it_is_divided() {
        let mut map = KeyMap::default();
        assert!(map.get("user:00000000").is_none() && map.iter().next().is_none());
        assert_eq!(map.bytes(), 0);
        assert_eq!(map.remove("user:00000000"), None);
        let keys = UNDIVIDED_KEYS + 1000;
        for nth in 0..keys {
            assert_eq!(map.insert(&key(nth), nth), None);
        }
        assert_eq!((map.len(), map.parts.len()), (keys, PARTS));
        for nth in 0..keys {
            let name = key(nth);
            assert_eq!(map.get(&name), Some(&nth));
            assert!(map.contains_key(&name));
        }
        assert!(!map.contains_key("user:99999999"));
        assert!(map.iter().all(|(name, nth)| *name == key(*nth)));
        let mut seen: Vec<usize> = map.iter().map(|(_, nth)| *nth).collect();
        seen.sort_unstable();
        assert!(seen.into_iter().eq(0..keys));
        for nth in 0..keys {
            *map.get_mut(&key(nth)).unwrap() += 1;
            assert_eq!(map.insert(&key(nth), nth), Some(nth + 1));
            assert_eq!(map.remove(&key(nth)), Some(nth));
            assert_eq!(map.remove(&key(nth)), None);
        }
        assert_eq!((map.len(), map.heap_bytes), (0, 0));
        let room: usize = map.parts.iter().map(HashMap::capacity).sum();
        assert_eq!(map.room, room);
    }

    #[test]
    fn short_keys_are_inline_and_their_memory_is_counted() {
        assert_eq!(std::mem::size_of::<Key>(), 24);
        for key in [
            "",
            "k",
            "exactly two and twenty",
            "\u{1F980} of more bytes than chars",
        ] {
            let held = Key::from(key);
            assert_eq!((held.as_str(), held.as_bytes()), (key, key.as_bytes()));
            assert_eq!(
                matches!(held, Key::Inline(..)),
                key.len() <= INLINE_KEY_BYTES
            );
        }
        let mut map = KeyMap::default();
        for nth in 0..1_000_000u64 {
            map.insert(&format!("user:{nth:08}"), [nth; 3]);
        }
        let a_key = map.bytes() / map.len();
        assert!((56..=112).contains(&a_key), "{a_key} bytes");
    }

    /// Dividing helps only if no part holds much more than its share, whatever the keys look like.
    #[test]
    fn keys_are_spread_evenly() {
        let shapes: [fn(usize) -> String; 5] = [
            |nth| nth.to_string(),
            |nth| format!("{nth:032x}"),
            |nth| format!("tenant-7/session/{:08}", nth * 64),
            |nth| format!("{nth:09}/profile/settings/theme"),
            |nth| "k".repeat(nth % 500) + &nth.to_string(),
        ];
        for (nth, shape) in shapes.into_iter().enumerate() {
            let mut held = [0usize; PARTS];
            for key in 0..PARTS * 400 {
                held[part_of(shape(key).as_bytes(), 0)] += 1;
            }
            let (least, most) = (held.iter().min(), held.iter().max());
            assert!(
                least > Some(&250) && most < Some(&600),
                "shape {nth}: {least:?} to {most:?}"
            );
        }
    }
}
