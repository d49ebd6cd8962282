//! The public form of a set of sequence numbers.

use storage_uring::offsets::Offsets;

/// Ranges that neither touch nor overlap. Memory grows with the gaps, not with the numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct RangeSet {
    /// The end of the range that starts at 0. Numbers mostly come in order, and then only this is touched.
    prefix_end: u64,
    /// The other ranges.
    rest: Offsets,
}

impl RangeSet {
    /// Adds `start..end`, merging it with the ranges that it touches or overlaps.
    pub(crate) fn insert(&mut self, start: u64, end: u64) {
        if start > self.prefix_end {
            return self.rest.insert(start..end);
        }
        self.prefix_end = self.prefix_end.max(end);
        if !self.rest.is_empty() {
            self.prefix_end = self.rest.end_of(self.prefix_end).unwrap_or(self.prefix_end);
            self.rest.remove_below(self.prefix_end);
        }
    }

    /// Whether `n` is in the set.
    pub(crate) fn contains(&self, n: u64) -> bool {
        n < self.prefix_end || self.rest.contains(n)
    }

    /// How many numbers the set contains.
    pub(crate) fn len(&self) -> u64 {
        self.prefix_end + self.rest.count()
    }

    /// The ranges, ascending.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let prefix = (self.prefix_end > 0).then_some(0..self.prefix_end);
        prefix
            .into_iter()
            .chain(self.rest.iter())
            .map(|range| (range.start, range.end))
    }

    /// How many numbers of this set are not in `other`.
    pub(crate) fn missing_from(&self, other: &RangeSet) -> u64 {
        let in_other = |(start, end): (u64, u64)| {
            end.min(other.prefix_end).saturating_sub(start) + other.rest.count_within(start..end)
        };
        self.len() - self.iter().map(in_other).sum::<u64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_three_ranges_give_what_a_plain_set_gives() {
        let ranges = || (0..7).flat_map(|start| (start..7).map(move |end| (start, end)));
        let mut before = (RangeSet::default(), Offsets::default());
        for first in ranges() {
            for second in ranges() {
                for third in ranges() {
                    let mut set = RangeSet::default();
                    let mut plain = Offsets::default();
                    for (start, end) in [first, second, third] {
                        set.insert(start, end);
                        plain.insert(start..end);
                    }
                    assert!(set.iter().map(|(start, end)| start..end).eq(plain.iter()));
                    assert!((0..8).all(|n| set.contains(n) == plain.contains(n)));
                    let common = plain.intersection(&before.1).count();
                    assert_eq!(set.missing_from(&before.0), plain.count() - common);
                    before = (set, plain);
                }
            }
        }
    }
}
