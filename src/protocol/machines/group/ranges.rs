//! A set of offsets whose memory grows with its gaps, not with its size.

use std::collections::BTreeMap;
use std::ops::Range;

/// The end of each range by its start. No two ranges overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ranges(BTreeMap<u64, u64>);

impl Ranges {
    pub(crate) fn insert(&mut self, Range { mut start, mut end }: Range<u64>) {
        if start >= end {
            return;
        }
        while let Some((&from, &to)) = self.0.range(..=end).next_back() {
            if to < start {
                break;
            }
            self.0.remove(&from);
            (start, end) = (start.min(from), end.max(to));
        }
        self.0.insert(start, end);
    }

    /// The end of the range that holds the offset.
    pub(crate) fn end_of(&self, offset: u64) -> Option<u64> {
        let (_, &end) = self.0.range(..=offset).next_back()?;
        (offset < end).then_some(end)
    }

    pub fn contains(&self, offset: u64) -> bool {
        self.end_of(offset).is_some()
    }

    /// Removes the offsets below `bound`, and returns how many there were.
    pub(crate) fn remove_below(&mut self, bound: u64) -> u64 {
        let mut removed = 0;
        while let Some(first) = self.0.first_entry().filter(|it| *it.key() < bound) {
            let (start, end) = first.remove_entry();
            removed += end.min(bound) - start;
            self.insert(bound..end);
        }
        removed
    }

    /// The ranges, in ascending order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Range<u64>> + '_ {
        self.0.iter().map(|(start, end)| *start..*end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_merge_and_are_cut() {
        let mut set = Ranges::default();
        for range in [8..9, 2..4, 12..14, 5..5, 4..6, 7..13] {
            set.insert(range);
        }
        assert_eq!(Vec::from_iter(set.iter()), [2..6, 7..14]);
        assert_eq!(
            [5, 6, 7].map(|at| set.end_of(at)),
            [Some(6), None, Some(14)]
        );
        assert_eq!(set.remove_below(9), 6);
        assert_eq!((set.iter().len(), set.iter().next()), (1, Some(9..14)));
    }
}
