//! A set of offsets that consists of a few ranges.

use std::ops::Range;

/// The ranges ascend, and no two overlap or touch.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Offsets(Vec<Range<u64>>);

impl Offsets {
    pub(crate) fn insert(&mut self, new: Range<u64>) {
        if new.is_empty() {
            return;
        }
        let first = self.0.partition_point(|it| it.end < new.start);
        let after = self.0.partition_point(|it| it.start <= new.end);
        let joined = self.0[first..after]
            .iter()
            .fold(new, |all, it| all.start.min(it.start)..all.end.max(it.end));
        self.0.splice(first..after, [joined]);
    }

    pub(crate) fn remove(&mut self, gone: &Range<u64>) {
        if !gone.is_empty() {
            self.0 = self.iter().flat_map(|it| outside(it, gone)).collect();
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Range<u64>> + '_ {
        self.0.iter().cloned()
    }
}

impl FromIterator<Range<u64>> for Offsets {
    fn from_iter<I: IntoIterator<Item = Range<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        ranges.into_iter().for_each(|it| set.insert(it));
        set
    }
}

/// The parts of `range` below and above `gone`.
pub(crate) fn outside(range: Range<u64>, gone: &Range<u64>) -> impl Iterator<Item = Range<u64>> {
    let below = range.start..range.end.min(gone.start);
    let above = range.start.max(gone.end)..range.end;
    [below, above].into_iter().filter(|it| !it.is_empty())
}
