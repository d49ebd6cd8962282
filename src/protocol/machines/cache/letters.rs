//! Each key of a dead-letter log names a consumer group and an offset. This module indexes the keys by group, so that
//! loading one group's dead letters does not scan all the keys.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use crate::machines::group::entry::{dead_key, of_dead_key};

#[derive(Debug, Default)]
pub(super) struct Letters {
    by_group: HashMap<Box<str>, BTreeSet<u64>>,
    /// Keys that cannot be parsed. `keys_of` returns them for every group, so that loading any group detects the
    /// damage.
    unreadable: BTreeSet<Arc<str>>,
}

impl Letters {
    pub(super) fn insert(&mut self, key: &str) {
        match of_dead_key(key) {
            Ok((offset, group)) => self
                .by_group
                .entry(group.into())
                .or_default()
                .insert(offset),
            Err(_) => self.unreadable.insert(key.into()),
        };
    }

    pub(super) fn remove(&mut self, key: &str) {
        let Ok((offset, group)) = of_dead_key(key) else {
            self.unreadable.remove(key);
            return;
        };
        let offsets = self.by_group.get_mut(group);
        if offsets.is_some_and(|it| it.remove(&offset) && it.is_empty()) {
            self.by_group.remove(group);
        }
    }

    pub(super) fn keys_of<'a>(&'a self, group: &'a str) -> impl Iterator<Item = Arc<str>> + 'a {
        let offsets = self.by_group.get(group).into_iter().flatten();
        let keys = offsets.map(move |offset| dead_key(group, *offset));
        keys.chain(self.unreadable.iter().cloned())
    }
}
