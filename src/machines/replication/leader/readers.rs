//! What readers of a log may see: subscribers and consumer groups, at the broker that leads its shard.
//!
//! Invariant I48: no reader of a `Quorum` shard sees a record at or past the commit offset.

/// The highest commit offset that this broker has shown to a shard's readers, over consecutive generations that
/// it led. A new generation starts without a commit offset, but what was committed before stays readable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ShownCommit(Option<u64>);

impl ShownCommit {
    /// Takes the leader's new commit offset and returns the highest so far, which readers see. A new generation's first
    /// commit offsets may be lower than the previous generation's.
    pub fn raise(&mut self, commit_offset: u64) -> u64 {
        let shown = self
            .0
            .map_or(commit_offset, |shown| shown.max(commit_offset));
        self.0 = Some(shown);
        shown
    }

    /// The highest commit offset passed to `raise`, if any.
    pub fn get(self) -> Option<u64> {
        self.0
    }
}

/// What limits how far a log's readers may read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HeldBackBy {
    /// Records must be durable on this broker.
    Durability,
    /// Records must be durable on this broker and committed.
    Commit(ShownCommit),
}

/// How far a log may be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Readable {
    /// Records below this offset may be read.
    Below(u64),
    /// No commit offset is known since this broker became the leader.
    NoCommitOffset,
}

impl Readable {
    /// The readable range of a log whose synced records end at `durable_tail`.
    pub fn of(held_back: HeldBackBy, durable_tail: u64) -> Self {
        match held_back {
            HeldBackBy::Durability => Self::Below(durable_tail),
            HeldBackBy::Commit(shown) => match shown.get() {
                Some(commit_offset) => Self::Below(commit_offset.min(durable_tail)),
                None => Self::NoCommitOffset,
            },
        }
    }

    /// One past the last record that may be shown; 0 while that is not known.
    pub fn end(self) -> u64 {
        match self {
            Self::Below(end) => end,
            Self::NoCommitOffset => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marked(marks: &[u64]) -> HeldBackBy {
        let mut shown = ShownCommit::default();
        for commit_offset in marks {
            shown.raise(*commit_offset);
        }
        HeldBackBy::Commit(shown)
    }

    #[test]
    fn readers_of_a_log_that_waits_for_nobody_see_what_is_durable() {
        assert_eq!(Readable::of(HeldBackBy::Durability, 7), Readable::Below(7));
    }

    #[test]
    fn readers_see_nothing_at_or_past_the_commit_offset() {
        assert_eq!(Readable::of(marked(&[5]), 7), Readable::Below(5));
        assert_eq!(Readable::of(marked(&[9]), 7), Readable::Below(7));
        assert_eq!(Readable::of(marked(&[]), 7), Readable::NoCommitOffset);
        assert_eq!(Readable::of(marked(&[]), 7).end(), 0);
    }

    #[test]
    fn a_commit_offset_of_a_new_generation_takes_nothing_back() {
        assert_eq!(Readable::of(marked(&[5, 3]), 7), Readable::Below(5));
        assert_eq!(Readable::of(marked(&[5, 6]), 7), Readable::Below(6));
    }
}
