//! One pass over the unreadable records of a log. Each range is read again, measured, and requested from one replica
//! after the other.

use std::ops::Range;

use crate::wire::internal::FetchAnswer;

/// What the driver does next. Its outcome is the next input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Read this record from the local disk.
    Read(u64),
    /// Request these records from the replica with this index, and store those that it supplies.
    Fetch(usize, Range<u64>),
    Done,
}

/// What came of a [`Step::Fetch`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Supply {
    /// The records below this offset are repaired.
    Stored(u64),
    /// The replica has no usable copy below this offset.
    Lacks(u64),
    /// The replica has the leader's record at that offset, which is not known to be the damaged one.
    Doubtful,
    /// The replica may have a copy, but it did not arrive or was not stored.
    Unknown,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Seeking,
    Rereading,
    /// Reading on, to find where the damage ends.
    Measuring,
    Fetching(usize),
}

#[derive(Debug)]
pub struct Pass {
    stage: Stage,
    /// The records in work. The pass is finished with all below them.
    range: Range<u64>,
    /// For each other replica, the offset below which it is not asked again in this pass.
    useless_below: Vec<u64>,
    /// Every replica has answered so far.
    is_conclusive: bool,
    lost: Vec<Range<u64>>,
    doubtful: Vec<u64>,
}

impl Pass {
    pub fn new(other_replicas: usize) -> Self {
        Self {
            stage: Stage::Seeking,
            range: 0..0,
            useless_below: vec![0; other_replicas],
            is_conclusive: true,
            lost: Vec::new(),
            doubtful: Vec::new(),
        }
    }

    /// `unreadable` is the storage's current list.
    pub fn next(&mut self, unreadable: &[Range<u64>]) -> Step {
        while matches!(self.stage, Stage::Fetching(_)) && !self.range.is_empty() {
            let from = self.range.start;
            if let Some(source) = self.useless_below.iter().position(|it| *it <= from) {
                self.stage = Stage::Fetching(source);
                return Step::Fetch(source, self.range.clone());
            }
            let end = self
                .useless_below
                .iter()
                .fold(self.range.end, |end, it| end.min(*it));
            match self.lost.last_mut() {
                _ if !self.is_conclusive => {}
                Some(last) if last.end == from => last.end = end,
                _ => self.lost.push(from..end),
            }
            self.range.start = end;
        }
        if self.stage == Stage::Measuring {
            return Step::Read(self.range.end);
        }
        let Some(next) = unreadable.iter().find(|it| it.end > self.range.start) else {
            return Step::Done;
        };
        (self.stage, self.range) = (Stage::Rereading, next.start.max(self.range.start)..next.end);
        Step::Read(self.range.start)
    }

    /// `is_damaged` is false if the record was read, or is not in the log.
    pub fn on_read(&mut self, is_damaged: bool) {
        match (self.stage, is_damaged) {
            (Stage::Measuring, true) => self.range.end += 1,
            (Stage::Measuring, false) => self.stage = Stage::Fetching(0),
            (_, true) => self.stage = Stage::Measuring,
            (_, false) => (self.stage, self.range.start) = (Stage::Seeking, self.range.start + 1),
        }
    }

    pub fn on_supply(&mut self, supply: Supply) {
        let Stage::Fetching(source) = self.stage else {
            return;
        };
        if supply == Supply::Doubtful {
            self.doubtful.push(self.range.start);
        }
        match supply {
            Supply::Stored(end) => self.range.start = end,
            Supply::Lacks(end) => self.useless_below[source] = end,
            Supply::Doubtful | Supply::Unknown => {
                (self.useless_below[source], self.is_conclusive) = (u64::MAX, false)
            }
        }
    }

    pub fn wanted(&self) -> Range<u64> {
        self.range.clone()
    }

    /// The first record that is still unreadable because the copy of another replica was doubtful.
    pub fn irreparable(&self, unreadable: &[Range<u64>]) -> Option<u64> {
        let mut doubtful = self.doubtful.iter().copied();
        doubtful.find(|at| unreadable.iter().any(|it| it.contains(at)))
    }

    /// The records of which every replica has said that it has no usable copy.
    pub fn into_lost(self) -> Vec<Range<u64>> {
        self.lost
    }
}

impl Supply {
    /// Judges an answer that holds no record at `from`.
    pub fn of_empty(answer: &FetchAnswer, from: u64) -> Self {
        if from >= answer.tail {
            Self::Lacks(u64::MAX)
        } else if answer.is_damaged {
            // A closed log may hold a good copy that it does not serve.
            Self::Unknown
        } else if answer.is_unreadable || from < answer.base {
            Self::Lacks(answer.base.max(from + 1))
        } else {
            Self::Unknown
        }
    }
}

/// The offset below which two replicas at one generation are known to hold the same records from `from` on (FIX-1).
/// `trusts_commits` is false once an operator has chosen a leader that may lack committed records.
pub fn same_below(
    ours: &FetchAnswer,
    theirs: &FetchAnswer,
    from: u64,
    trusts_commits: bool,
) -> u64 {
    let [own, other] = [ours, theirs].map(|it| match trusts_commits {
        true => it.settled(),
        false => it.matched.unwrap_or(0),
    });
    // Logs cannot be matched past a record that has to be compared and is unreadable. There it is enough that one side
    // has the leader's record, and that both got theirs from the log of one generation.
    let is_leaders = from < own.max(other) && ours.writer.is_some() && ours.writer == theirs.writer;
    own.min(other).max(from + u64::from(is_leaders))
}
