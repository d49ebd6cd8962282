//! One pass over the unreadable records of a log. For each stretch of them it reads the first record again, reads on to
//! where the damage ends, and requests the stretch from one replica after the other.
//!
//! A failed read reports all records that share its fault, so the work grows with the damaged extents, not with their
//! records.

use std::ops::Range;

use storage_uring::offsets::Offsets;

use felix_uring_protocol::wire::internal::FetchAnswer;

/// The most reads behind damage before what they have found is fetched, so that readers need not wait for all of them.
const PROBES_AT_ONCE: u32 = 32;
/// Damaged ranges with at most this many records between them are one stretch.
const NEAR_RECORDS: u64 = 1024;

/// What the driver does next. Its outcome is the next input.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// Read from the local disk, starting at this record.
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

#[derive(Debug)]
pub struct Pass {
    step: Step,
    /// The storage's list when `step` was chosen.
    unreadable: Offsets,
    /// The records that have failed a read of this pass or of a recent one. Only these can be called lost.
    confirmed: Offsets,
    /// No record below this offset is read again.
    reread_below: u64,
    /// An offset in, or just behind, a stretch whose end has not been found.
    probe: Option<u64>,
    probed_below: u64,
    probes_left: u32,
    /// The pass is finished with all records below this offset.
    done_below: u64,
    /// For each other replica, the offset below which it is not asked again in this pass.
    useless_below: Vec<u64>,
    /// Every replica has answered so far.
    is_conclusive: bool,
    lost: Offsets,
    doubtful: Vec<u64>,
}

impl Pass {
    /// The records in `confirmed` are not read again.
    pub fn new(other_replicas: usize, confirmed: Offsets) -> Self {
        Self {
            step: Step::Done,
            unreadable: Offsets::default(),
            confirmed,
            reread_below: 0,
            probe: None,
            probed_below: 0,
            probes_left: PROBES_AT_ONCE,
            done_below: 0,
            useless_below: vec![0; other_replicas],
            is_conclusive: true,
            lost: Offsets::default(),
            doubtful: Vec::new(),
        }
    }

    /// `unreadable` is the storage's current list.
    pub fn next(&mut self, unreadable: Offsets) -> Step {
        self.confirmed = self.confirmed.intersection(&unreadable);
        self.unreadable = unreadable;
        self.probe = self.probe.map(|from| self.end_of_stretch(from));
        let mut step = self.next_probe().or_else(|| self.next_repair());
        if step.is_none() {
            self.probes_left = PROBES_AT_ONCE;
            step = self.next_probe();
        }
        self.step = step.unwrap_or(Step::Done);
        self.step.clone()
    }

    fn end_of_stretch(&self, from: u64) -> u64 {
        let mut end = from;
        for range in self.unreadable.within(from..u64::MAX) {
            if range.start - end > NEAR_RECORDS {
                break;
            }
            end = range.end;
        }
        end
    }

    fn next_probe(&mut self) -> Option<Step> {
        let probes_left = self.probes_left.checked_sub(1)?;
        let from = self
            .probe
            .take()
            .filter(|from| *from >= self.probed_below)?;
        self.probes_left = probes_left;
        self.probed_below = from + 1;
        Some(Step::Read(from))
    }

    /// Passes over the records for which no replica is left to ask.
    fn next_repair(&mut self) -> Option<Step> {
        loop {
            let from = self
                .unreadable
                .within(self.done_below..u64::MAX)
                .next()?
                .start;
            let Some(confirmed_end) = self.confirmed.end_of(from) else {
                if from >= self.reread_below {
                    self.reread_below = from + 1;
                    return Some(Step::Read(from));
                }
                // Its read has failed at a later record, so it is left to the next pass.
                self.done_below = from + 1;
                continue;
            };
            if let Some(source) = self.useless_below.iter().position(|below| *below <= from) {
                return Some(Step::Fetch(source, from..self.end_of_stretch(from)));
            }
            self.done_below = self
                .useless_below
                .iter()
                .copied()
                .fold(confirmed_end, u64::min);
            if self.is_conclusive {
                self.lost.insert(from..self.done_below);
            }
        }
    }

    /// `failed` has the records that the read, or any other since the last call, has found unreadable.
    pub fn on_read(&mut self, failed: &Offsets) {
        self.confirmed.extend(failed.iter());
        if let Step::Read(from) = self.step
            && failed.contains(from)
        {
            self.probe = Some(from);
        }
    }

    pub fn on_supply(&mut self, supply: Supply) {
        let Step::Fetch(source, wanted) = &self.step else {
            return;
        };
        self.done_below = wanted.start;
        if supply == Supply::Doubtful {
            self.doubtful.push(wanted.start);
        }
        match supply {
            Supply::Stored(end) => self.done_below = end,
            Supply::Lacks(end) => self.useless_below[*source] = end,
            Supply::Doubtful | Supply::Unknown => {
                self.useless_below[*source] = u64::MAX;
                self.is_conclusive = false;
            }
        }
    }

    /// The records of the fetch in flight.
    pub fn wanted(&self) -> Range<u64> {
        match &self.step {
            Step::Fetch(_, wanted) => wanted.clone(),
            Step::Read(_) | Step::Done => 0..0,
        }
    }

    /// How many of these fetched records were unreadable.
    pub fn damaged_among(&self, offsets: Range<u64>) -> u64 {
        self.unreadable.count_within(offsets)
    }

    pub fn confirmed(&self) -> &Offsets {
        &self.confirmed
    }

    /// The first record that is still unreadable because the copy of another replica was doubtful.
    pub fn irreparable(&self) -> Option<u64> {
        self.doubtful
            .iter()
            .copied()
            .find(|offset| self.confirmed.contains(*offset))
    }

    /// The records of which every replica has said that it has no usable copy.
    pub fn into_lost(self) -> Offsets {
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
            Self::Lacks(answer.base.max(answer.next).max(from + 1))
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
    let known_below = |replica: &FetchAnswer| {
        if trusts_commits {
            replica.settled()
        } else {
            replica.matched.unwrap_or(0)
        }
    };
    let own = known_below(ours);
    let other = known_below(theirs);
    // Logs cannot be matched past a record that has to be compared and is unreadable. There it is enough that one side
    // has the leader's record, and that both got theirs from the log of one generation.
    let is_leaders = from < own.max(other) && ours.writer.is_some() && ours.writer == theirs.writer;
    if is_leaders && ours.writer == Some(ours.generation) {
        // No later generation exists, so the same holds for the records that follow.
        return own.max(other);
    }
    own.min(other).max(from + u64::from(is_leaders))
}
