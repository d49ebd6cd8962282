//! The keys of a stream shard's state, and which records hold their values.

use std::collections::btree_map::{BTreeMap, Entry};
use std::ops::Range;

use crate::cache::KeyMap;

/// The approximate memory of one entry of `Keys::records`.
const RECORD_BYTES: usize = 24;
/// A search through all keys holds up the core.
const MAX_SEARCHED_KEYS: usize = 100_000;

/// Where a key's value is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Place {
    /// The offset of the commit that wrote the value.
    pub version: u64,
    /// The offset of the record that holds the value: that commit, or the newest copy record.
    pub at: u64,
}

/// A tombstone. Keys are loaded by reading the log from newest to oldest, so a delete must hide the older values that
/// are read after it.
const DELETED: Place = Place {
    version: u64::MAX,
    at: u64::MAX,
};

/// The bytes of a key and its value in a copy record. 17 of them encode the two lengths, the code for a put, and the
/// key's version.
pub(super) fn copy_size(key: &str, value: &[u8]) -> usize {
    key.len() + value.len() + 17
}

#[derive(Debug, Default)]
pub(super) struct Keys {
    places: KeyMap<Place>,
    /// How many current values each record holds, and their bytes.
    records: BTreeMap<u64, (u32, u32)>,
    live_bytes: u64,
    live: usize,
    most: usize,
}

impl Keys {
    pub(super) fn bytes(&self) -> usize {
        self.places.bytes() + self.records.len() * RECORD_BYTES
    }

    /// The approximate bytes of a copy of all current values.
    pub(super) fn live_bytes(&self) -> u64 {
        self.live_bytes
    }

    /// Whether the live keys are fewer than half of the map's peak size, so that rebuilding the map may save much
    /// memory.
    pub(super) fn is_sparse(&self) -> bool {
        2 * self.live < self.most
    }

    /// `None` for an unknown key, `Some(None)` for a deleted one.
    pub(super) fn get(&self, key: &str) -> Option<Option<Place>> {
        let place = *self.places.get(key)?;
        Some((place != DELETED).then_some(place))
    }

    /// `value` is the place and the [`copy_size`] of the key's value, or `None` for a tombstone.
    pub(super) fn set(&mut self, key: &str, value: Option<(Place, usize)>) {
        let old = self.places.insert(key, value.map_or(DELETED, |it| it.0));
        self.most = self.most.max(self.places.len());
        self.release(old);
        if let Some((place, size)) = value {
            let (count, bytes) = self.records.entry(place.at).or_default();
            let added = size.min((u32::MAX - *bytes) as usize) as u32;
            (*count, *bytes) = (*count + 1, *bytes + added);
            self.live_bytes += u64::from(added);
            self.live += 1;
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        let old = self.places.remove(key);
        self.release(old);
    }

    fn release(&mut self, old: Option<Place>) {
        if let Some(Entry::Occupied(mut values)) = old.map(|it| self.records.entry(it.at)) {
            self.live -= 1;
            // The size of each value would cost memory for each key, so the record's mean stands for it.
            let (count, bytes) = values.get_mut();
            let mean = *bytes / *count;
            (*count, *bytes) = (*count - 1, *bytes - mean);
            self.live_bytes -= u64::from(mean);
            if *count == 0 {
                values.remove();
            }
        }
    }

    /// How many current values the records at `offsets` hold.
    pub(super) fn count_in(&self, offsets: Range<u64>) -> usize {
        let records = self.records.range(offsets);
        records.map(|(_, (count, _))| *count as usize).sum()
    }

    /// Keys whose current values lie at `offsets`. The search is bounded, so in a large state it finds only some.
    pub(super) fn held_in(&self, offsets: Range<u64>) -> impl Iterator<Item = &str> {
        let searched = self.places.iter().take(MAX_SEARCHED_KEYS);
        searched
            .filter(move |(_, place)| offsets.contains(&place.at))
            .map(|(key, _)| key)
    }

    /// The first record at or above `from` that holds a current value.
    pub(super) fn first_record(&self, from: u64) -> Option<u64> {
        self.records.range(from..).next().map(|(at, _)| *at)
    }
}
