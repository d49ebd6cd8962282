//! Collects the snapshots that *prefix watches* (subscriptions to all keys with a prefix) start with. A large cache is
//! scanned a slice at a time, so that the core is not stalled.
//!
//! One pass over the keys serves many prefixes, none of which begins with another. Writes go on meanwhile: a write to a
//! key that the pass has not reached yet first adds the key's old entry to the snapshot. So each snapshot shows the
//! cache as it was when the pass began.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use felix_uring_protocol::limits::MAX_SNAPSHOT_KEYS;

use super::watch::{Held, WatchOpened};
use crate::Failure;

/// The most entries that one call of `Scan::sort` puts in order.
const SORTED_PER_STEP: usize = 512;

/// A prefix, with the snapshot and starting offset for its watches.
pub(crate) type Scanned = (Arc<str>, Result<WatchOpened, Failure>);

#[derive(Debug)]
struct Prefix {
    text: Arc<str>,
    /// The entries collected so far. A heap yields them in order a few at a time, whereas a sort cannot be paused.
    found: BinaryHeap<Reverse<Held>>,
    sorted: Vec<Held>,
}

/// Prefixes in order, none of which begins with another.
#[derive(Debug, Default)]
pub struct Prefixes(Vec<Prefix>);

impl Prefixes {
    /// Adds a prefix, unless it is already present. Returns false if it extends, or is extended by, a different prefix
    /// of the set, and so must wait for the next pass.
    pub fn insert(&mut self, text: &Arc<str>) -> bool {
        let Err(at) = self.0.binary_search_by(|it| it.text.cmp(text)) else {
            return true;
        };
        let is_nested = self.find(text.as_bytes()).is_some()
            || self
                .0
                .get(at)
                .is_some_and(|it| it.text.starts_with(&**text));
        if !is_nested {
            let prefix = Prefix {
                text: Arc::clone(text),
                found: BinaryHeap::new(),
                sorted: Vec::new(),
            };
            self.0.insert(at, prefix);
        }
        !is_nested
    }

    fn find(&mut self, key: &[u8]) -> Option<&mut Prefix> {
        let after = self.0.partition_point(|it| it.text.as_bytes() <= key);
        let prefix = self.0.get_mut(after.checked_sub(1)?)?;
        key.starts_with(prefix.text.as_bytes()).then_some(prefix)
    }
}

/// One pass over the keys of a cache.
#[derive(Debug)]
pub(super) struct Scan {
    prefixes: Prefixes,
    end: u64,
    /// When the pass began. Entries that had expired by then are left out.
    pub began_ms: u64,
    /// The cache's hash map is split into numbered parts. Those below this index have been scanned.
    pub next_part: usize,
}

impl Scan {
    pub(super) fn new(prefixes: Prefixes, end: u64, began_ms: u64) -> Self {
        Self {
            prefixes,
            end,
            began_ms,
            next_part: 0,
        }
    }

    /// Adds a cache entry to the snapshot of the prefix that `key` matches, unless it was written after the pass began.
    /// The caller skips expired entries.
    pub(super) fn offer(&mut self, key: &[u8], held @ (_, offset): Held) {
        if let Some(prefix) = self.prefixes.find(key).filter(|_| offset < self.end)
            && prefix.found.len() <= MAX_SNAPSHOT_KEYS
        {
            prefix.found.push(Reverse(held));
        }
    }

    /// One step of sorting, after every key has been offered. Returns a prefix's snapshot when it is complete.
    pub(super) fn sort(&mut self) -> Option<Scanned> {
        let Prefix { found, sorted, .. } = self.prefixes.0.last_mut()?;
        let is_too_large = found.len() > MAX_SNAPSHOT_KEYS;
        if !is_too_large {
            sorted.reserve(found.len());
            let next = std::iter::from_fn(|| found.pop().map(|it| it.0));
            sorted.extend(next.take(SORTED_PER_STEP));
            if !found.is_empty() {
                return None;
            }
        }
        let Prefix { text, sorted, .. } = self.prefixes.0.pop()?;
        let opened = (!is_too_large).then(|| WatchOpened {
            end: self.end,
            snapshot: Some(sorted.into()),
        });
        Some((text, opened.ok_or(Failure::SnapshotTooLarge)))
    }

    pub(super) fn is_over(&self) -> bool {
        self.prefixes.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU64;

    use super::super::watch::WatchFilter;
    use super::super::{CacheIndex, Copy};
    use super::*;

    fn put(index: &mut CacheIndex, key: &str, ttl_ms: u64) -> bytes::Bytes {
        let write = index.stage_put(&key.into(), b"v", NonZeroU64::new(ttl_ms), 0);
        let record = write.record().clone();
        index.applied(write, index.next_offset(), 0);
        record
    }

    #[test]
    fn nested_prefixes_wait_for_another_pass() {
        let mut prefixes = Prefixes::default();
        let taken = ["ab", "b", "ab", "a", "abc", "", "ac"].map(|it| prefixes.insert(&it.into()));
        assert_eq!(taken, [true, true, true, false, false, false, true]);
    }

    #[test]
    fn a_snapshot_is_the_state_at_its_start_whatever_is_written_meanwhile() {
        const KEYS: u64 = 30_000;
        let (mut index, key) = (CacheIndex::new(0), |n| format!("{}-{n}", n % 3));
        let records: Vec<_> = (0..KEYS)
            .map(|n| put(&mut index, &key(n), u64::from(n % 7 == 0)))
            .collect();
        assert!(index.must_scan());
        let (mut prefixes, mut expected) = (Prefixes::default(), Vec::new());
        for key in ["1-", "0-"].map(Arc::<str>::from) {
            prefixes.insert(&key);
            let (prefix, is_prefix) = (Arc::clone(&key), true);
            let held = index.snapshot(&WatchFilter { key, is_prefix }, 5, MAX_SNAPSHOT_KEYS);
            let (end, snapshot) = (KEYS, held.map(Arc::from));
            expected.push((prefix, Ok(WatchOpened { end, snapshot })));
        }
        index.start_scan(prefixes, 5);
        let (mut results, mut changed) = (Vec::new(), 0..KEYS);
        while index.is_scanning() {
            results.extend(index.scan());
            for n in changed.by_ref().take(50) {
                let write = match n % 4 {
                    0 => index.stage_delete(&key(n).into(), 0),
                    1 => match index.stage_copy(n, &records[n as usize]) {
                        Ok(Copy::Staged(copy)) => Some(copy),
                        _ => None,
                    },
                    _ => Some(index.stage_put(&key(n + n % 2 * KEYS).into(), b"w", None, 0)),
                };
                index.applied(write.unwrap(), index.next_offset(), 0);
            }
        }
        assert!(changed.start > 10_000);
        assert!(results == expected);
    }
}
