//! A set of offsets whose memory grows with its gaps, not with its size.

use std::collections::BTreeMap;
use std::ops::Range;

/// The end of each range by its start. No two ranges overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Offsets(BTreeMap<u64, u64>);

impl Offsets {
    /// Adds a range, and joins it with those that it touches.
    pub fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        if let Some(mut last) = self.0.last_entry().filter(|last| *last.get() == start) {
            last.insert(end);
            return;
        }
        while let Some((&from, &to)) = self.0.range(..=end).next_back() {
            if to < start {
                break;
            }
            self.0.remove(&from);
            start = start.min(from);
            end = end.max(to);
        }
        self.0.insert(start, end);
    }

    /// Returns how many offsets were removed.
    pub fn remove(&mut self, gone: &Range<u64>) -> u64 {
        let mut removed = 0;
        while let Some((&start, &end)) = self.0.range(..gone.end).next_back() {
            if end <= gone.start || gone.is_empty() {
                break;
            }
            self.0.remove(&start);
            removed += end.min(gone.end) - start.max(gone.start);
            for rest in outside(start..end, gone) {
                self.0.insert(rest.start, rest.end);
            }
        }
        removed
    }

    /// Removes the offsets below `bound`, and returns how many there were.
    pub fn remove_below(&mut self, bound: u64) -> u64 {
        self.remove(&(0..bound))
    }

    /// The end of the range that holds the offset.
    pub fn end_of(&self, offset: u64) -> Option<u64> {
        let (_, &end) = self.0.range(..=offset).next_back()?;
        (offset < end).then_some(end)
    }

    /// Whether a range holds the offset.
    pub fn contains(&self, offset: u64) -> bool {
        self.end_of(offset).is_some()
    }

    /// Whether there is no offset.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The ranges, in ascending order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|(start, end)| *start..*end)
    }

    /// The ranges, in ascending order, clipped to `bounds`.
    pub fn within(&self, bounds: Range<u64>) -> impl Iterator<Item = Range<u64>> + '_ {
        let before = self.0.range(..bounds.start).next_back();
        let inside = self.0.range(bounds.start..bounds.end.max(bounds.start));
        before
            .into_iter()
            .chain(inside)
            .map(move |(start, end)| bounds.start.max(*start)..bounds.end.min(*end))
            .filter(|range| !range.is_empty())
    }

    /// The number of offsets within `bounds`.
    pub fn count_within(&self, bounds: Range<u64>) -> u64 {
        self.within(bounds)
            .map(|range| range.end - range.start)
            .sum()
    }

    /// The number of offsets.
    pub fn count(&self) -> u64 {
        self.count_within(0..u64::MAX)
    }

    /// The offsets that are in both sets.
    pub fn intersection(&self, other: &Self) -> Self {
        self.iter().flat_map(|range| other.within(range)).collect()
    }
}

impl Extend<Range<u64>> for Offsets {
    fn extend<I: IntoIterator<Item = Range<u64>>>(&mut self, ranges: I) {
        ranges.into_iter().for_each(|range| self.insert(range));
    }
}

impl FromIterator<Range<u64>> for Offsets {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        set.extend(ranges);
        set
    }
}

impl From<Range<u64>> for Offsets {
    fn from(range: Range<u64>) -> Self {
        std::iter::once(range).collect()
    }
}

/// The parts of `range` below and above `gone`.
pub(crate) fn outside(
    range: Range<u64>,
    gone: &Range<u64>,
) -> impl Iterator<Item = Range<u64>> + use<> {
    let below = range.start..range.end.min(gone.start);
    let above = range.start.max(gone.end)..range.end;
    [below, above].into_iter().filter(|part| !part.is_empty())
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::sim::Rng;

    #[test]
    fn agrees_with_a_plain_set() {
        let mut rng = Rng(7);
        let mut set = Offsets::default();
        let mut plain = BTreeSet::new();
        for _ in 0..2000 {
            let start = rng.below(100);
            let range = start..start + rng.below(12);
            let held = plain.range(range.clone()).count() as u64;
            assert_eq!(set.count_within(range.clone()), held);
            assert_eq!(set.contains(start), plain.contains(&start));
            if rng.below(2) == 0 {
                set.insert(range.clone());
                plain.extend(range);
            } else {
                assert_eq!(set.remove(&range), held);
                plain.retain(|offset| !range.contains(offset));
            }
            assert!(set.iter().flatten().eq(plain.iter().copied()));
            assert!(set.iter().all(|range| !set.contains(range.end)));
        }
    }
}
