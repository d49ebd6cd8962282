//! The retention limits that one broker has in force.

use std::collections::BTreeSet;

use felix_uring_catalog::StreamRetention;
use felix_uring_protocol::hash::FNV_OFFSET;
use felix_uring_protocol::hash::fnv1a;

/// A stream's retention limits. `None` selects the broker's default, and 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Limits {
    pub bytes: Option<u64>,
    pub age_us: Option<u64>,
}

impl From<StreamRetention> for Limits {
    fn from(declared: StreamRetention) -> Self {
        let micros = |age: std::time::Duration| u64::try_from(age.as_micros()).unwrap_or(u64::MAX);
        Self {
            bytes: declared.bytes,
            age_us: declared.age.map(micros),
        }
    }
}

impl Limits {
    pub fn or(self, defaults: Self) -> Self {
        Self {
            bytes: self.bytes.or(defaults.bytes),
            age_us: self.age_us.or(defaults.age_us),
        }
    }

    pub fn deletes(self) -> bool {
        self.bytes.max(self.age_us) > Some(0)
    }

    /// For each limit, the value of `self` or `other` that retains more. An unset limit yields to a set one.
    pub(super) fn most_generous(self, other: Self) -> Self {
        let longer = |own: Option<u64>, other: Option<u64>| match (own, other) {
            (Some(0), _) | (_, Some(0)) => Some(0),
            _ => own.max(other),
        };
        Self {
            bytes: longer(self.bytes, other.bytes),
            age_us: longer(self.age_us, other.age_us),
        }
    }
}

/// A row of a broker's table that stands for no stream, and says that the broker obeys head trims. A leader of 0.8.0
/// trims nothing while a follower lacks it.
pub const OBEYS_TRIMS: (u64, Limits) = (
    1,
    Limits {
        bytes: None,
        age_us: None,
    },
);

/// A row that says that the broker's table has a [`kept_groups_row`] for each work queue. 0.8.0 reads those only
/// beside this one.
pub const NAMES_KEPT_GROUPS: (u64, Limits) = (2, OBEYS_TRIMS.1);

/// The row that says for which groups a broker keeps the records of the work queue with this key.
pub fn kept_groups_row(queue: u64, groups: &BTreeSet<String>) -> (u64, Limits) {
    let mut key = fnv1a(FNV_OFFSET, &queue.to_be_bytes());
    for group in groups {
        key = fnv1a(key, &(group.len() as u64).to_be_bytes());
        key = fnv1a(key, group.as_bytes());
    }
    (key, Limits::default())
}

/// A broker's default retention limits, and the limits that its catalog sets for each stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LimitTable {
    pub defaults: Limits,
    /// Each stream's key and limits, in ascending order of [`stream_key`].
    pub(super) streams: Vec<(u64, Limits)>,
    /// A hash of the table, by which brokers detect that it has changed.
    pub digest: u64,
    has_limits: bool,
}

impl LimitTable {
    pub fn new(defaults: Limits, mut streams: Vec<(u64, Limits)>) -> Self {
        streams.sort_unstable_by_key(|(key, _)| *key);
        let rows = || streams.iter().copied().chain([(0, defaults)]);
        let words = rows().flat_map(|(key, it)| [key, word_of(it.bytes), word_of(it.age_us)]);
        Self {
            defaults,
            digest: words.fold(FNV_OFFSET, |hash, word| fnv1a(hash, &word.to_be_bytes())),
            has_limits: rows().any(|(_, limits)| limits.deletes()),
            streams,
        }
    }

    pub(crate) fn has_limits(&self) -> bool {
        self.has_limits
    }

    pub fn longest_age_us(&self) -> u64 {
        let ages = self.streams.iter().map(|(_, it)| it.age_us);
        ages.fold(self.defaults.age_us, Option::max).unwrap_or(0)
    }

    pub(super) fn has_row(&self, key: u64) -> bool {
        let found = self.streams.binary_search_by_key(&key, |(key, _)| *key);
        found.is_ok()
    }

    /// The table's limits for a stream. If the table lacks the stream, uses `declared`, the limits in this broker's own
    /// catalog. The table's defaults fill in unset limits.
    pub(super) fn limits(&self, stream: u64, declared: Limits) -> Limits {
        let at = self.streams.binary_search_by_key(&stream, |(key, _)| *key);
        at.map_or(declared, |at| self.streams[at].1)
            .or(self.defaults)
    }
}

/// The hash of a stream's name, which identifies it between brokers. Of all brokers' limits for a key, those that
/// retain the most apply, so a collision only keeps records longer.
pub fn stream_key(names: [&str; 3]) -> u64 {
    let parts = names.iter().flat_map(|name| [name.as_bytes(), &[0]]);
    parts.fold(FNV_OFFSET, fnv1a)
}

/// The wire encoding of a limit: `u64::MAX` stands for `None`.
pub(super) fn word_of(limit: Option<u64>) -> u64 {
    limit.map_or(u64::MAX, |limit| limit.min(u64::MAX - 1))
}
