//! `proto::repair` of 0.3.0. Its `Pass` measures damage record by record, and the broker no longer uses it.

#![allow(deprecated)]

use std::ops::Range;

pub use felix_uring_protocol::machines::repair::{
    EndVerdict, Role, Step, Supply, judge_end, placeholders, same_below,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Seeking,
    Rereading,
    /// Reading on, to find where the damage ends.
    Measuring,
    Fetching(usize),
}

#[derive(Debug)]
#[deprecated(since = "0.4.0", note = "brokers repair by ranges")]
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
