//! The keys of a stream shard's state, and which records hold their values.

use std::collections::btree_map::{BTreeMap, Entry};

use crate::proto::cache::KeyMap;

/// The approximate memory of one entry of `Keys::records`.
const RECORD_BYTES: usize = 24;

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

#[derive(Debug, Default)]
pub(super) struct Keys {
    places: KeyMap<Place>,
    /// How many current values each record holds.
    records: BTreeMap<u64, u32>,
    live: usize,
    most: usize,
}

impl Keys {
    pub(super) fn bytes(&self) -> usize {
        self.places.bytes() + self.records.len() * RECORD_BYTES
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

    pub(super) fn set(&mut self, key: &str, place: Option<Place>) {
        let old = self.places.insert(key, place.unwrap_or(DELETED));
        self.most = self.most.max(self.places.len());
        self.release(old);
        if let Some(place) = place {
            *self.records.entry(place.at).or_default() += 1;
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
            *values.get_mut() -= 1;
            if *values.get() == 0 {
                values.remove();
            }
        }
    }

    /// The first record at or above `from` that holds a current value.
    pub(super) fn first_record(&self, from: u64) -> Option<u64> {
        self.records.range(from..).next().map(|(at, _)| *at)
    }
}
