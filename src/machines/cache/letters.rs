//! Each key of a dead-letter log names a consumer group and an offset. This module indexes the keys by group, so that
//! loading or counting one group's dead letters does not scan all the keys.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use crate::group::entry::{DeadEntry, dead_key, of_dead_key};

#[derive(Debug, Default)]
pub(super) struct Letters {
    by_group: HashMap<Box<str>, Entries>,
    /// Keys that cannot be parsed. `keys_of` returns them for every group, so that loading any group detects the
    /// damage.
    unreadable: BTreeSet<Arc<str>>,
}

/// The offsets of one group's entries.
#[derive(Debug, Default)]
struct Entries {
    all: BTreeSet<u64>,
    redriven: BTreeSet<u64>,
}

impl Letters {
    /// Adds an entry, or changes its state.
    pub(super) fn insert(&mut self, key: &str, value: &[u8]) {
        let Ok((offset, group)) = of_dead_key(key) else {
            self.unreadable.insert(key.into());
            return;
        };
        let entries = self.by_group.entry(group.into()).or_default();
        entries.all.insert(offset);
        if let Ok((DeadEntry::Redriven, _)) = DeadEntry::of_value(value) {
            entries.redriven.insert(offset);
        } else {
            entries.redriven.remove(&offset);
        }
    }

    pub(super) fn remove(&mut self, key: &str) {
        let Ok((offset, group)) = of_dead_key(key) else {
            self.unreadable.remove(key);
            return;
        };
        let Some(entries) = self.by_group.get_mut(group) else {
            return;
        };
        entries.all.remove(&offset);
        entries.redriven.remove(&offset);
        if entries.all.is_empty() {
            self.by_group.remove(group);
        }
    }

    pub(super) fn keys_of<'a>(&'a self, group: &'a str) -> impl Iterator<Item = Arc<str>> + 'a {
        let entries = self.by_group.get(group).into_iter();
        let offsets = entries.flat_map(|entries| &entries.all);
        let keys = offsets.map(move |offset| dead_key(group, *offset));
        keys.chain(self.unreadable.iter().cloned())
    }

    pub(super) fn count_dead(&self, group: Option<&str>) -> usize {
        let dead = |entries: &Entries| entries.all.len() - entries.redriven.len();
        match group {
            Some(group) => self.by_group.get(group).map_or(0, dead),
            None => self.by_group.values().map(dead).sum(),
        }
    }

    pub(super) fn among(&self, group: &str, offsets: Range<u64>) -> impl Iterator<Item = u64> + '_ {
        let entries = self.by_group.get(group).filter(|_| !offsets.is_empty());
        let among = entries.map(|entries| entries.all.range(offsets));
        among.into_iter().flatten().copied()
    }

    pub(super) fn first_redriven(&self, group: &str, offsets: Range<u64>) -> Option<u64> {
        let entries = self.by_group.get(group).filter(|_| !offsets.is_empty())?;
        entries.redriven.range(offsets).next().copied()
    }

    pub(super) fn count_redriven(&self, group: &str, offsets: Range<u64>) -> usize {
        let entries = self.by_group.get(group).filter(|_| !offsets.is_empty());
        entries.map_or(0, |entries| entries.redriven.range(offsets).count())
    }
}
