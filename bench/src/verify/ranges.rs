//! The public form of a set of sequence numbers.

use storage_uring::offsets::Offsets;

/// Ranges that neither touch nor overlap. Memory grows with the gaps, not with the numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RangeSet(Offsets);

impl RangeSet {
    /// Adds `start..end`, merging it with the ranges that it touches or overlaps.
    pub fn insert(&mut self, start: u64, end: u64) {
        self.0.insert(start..end);
    }

    /// Whether `n` is in the set.
    pub fn contains(&self, n: u64) -> bool {
        self.0.contains(n)
    }

    /// How many numbers the set contains.
    pub fn len(&self) -> u64 {
        self.0.count()
    }

    /// Whether the set is empty.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ranges, ascending.
    pub fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        self.0.iter().map(|range| (range.start, range.end))
    }

    /// How many numbers of this set are not in `other`.
    pub fn missing_from(&self, other: &RangeSet) -> u64 {
        self.len() - self.0.intersection(&other.0).count()
    }
}
