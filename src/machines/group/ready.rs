//! The records that are due for redelivery, in the two orders in which polls and probes take them.

use std::collections::{BTreeMap, BTreeSet};

/// A record that may be delivered. Those with fewer failed deliveries sort first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Candidate {
    pub failures: u32,
    pub offset: u64,
}

#[derive(Debug, Default)]
pub(super) struct ReadyQueue {
    /// The failures with which each offset is in `by_failures`.
    by_offset: BTreeMap<u64, u32>,
    by_failures: BTreeSet<Candidate>,
}

impl ReadyQueue {
    pub(super) fn insert(&mut self, offset: u64, failures: u32) {
        self.remove(offset);
        self.by_offset.insert(offset, failures);
        self.by_failures.insert(Candidate { failures, offset });
    }

    pub(super) fn remove(&mut self, offset: u64) {
        if let Some(failures) = self.by_offset.remove(&offset) {
            self.by_failures.remove(&Candidate { failures, offset });
        }
    }

    pub(super) fn len(&self) -> usize {
        self.by_offset.len()
    }

    pub(super) fn contains(&self, offset: u64) -> bool {
        self.by_offset.contains_key(&offset)
    }

    pub(super) fn lowest(&self) -> Option<u64> {
        self.by_offset.keys().next().copied()
    }

    pub(super) fn least_failed(&self) -> Option<Candidate> {
        self.by_failures.first().copied()
    }
}
