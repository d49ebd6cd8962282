//! The reference model of a log: what it must hold after a sequence of operations.

use std::collections::VecDeque;
use std::rc::Rc;

use crate::machine::LogSeed;

/// One operation on a log. Each record is its own operation, because a batch may survive a power cut only in part.
#[derive(Debug, Clone)]
pub enum Op {
    /// Appends a record.
    Record(Rc<[u8]>),
    /// Truncates the log to this tail.
    Truncate(u64),
    /// Empties the log and restarts it at this offset.
    Place(u64),
    /// Trims everything below this offset.
    Base(u64),
    /// Raises the log's accepted generation to this one, if it is lower.
    Accept(u64),
    /// Records from the tail on are of this generation and leader.
    Begin(u64, &'static str),
}

impl Op {
    /// Whether both operations append the same payload, compared by pointer. Always false for events.
    fn is_same(&self, other: &Self) -> bool {
        matches!((self, other), (Self::Record(a), Self::Record(b)) if Rc::ptr_eq(a, b))
    }
}

/// A log in memory.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PlainLog {
    /// First offset held.
    pub base: u64,
    /// The records from `base` on.
    pub records: VecDeque<Rc<[u8]>>,
    /// Highest generation accepted.
    pub accepted: u64,
    /// The generation history: each generation with its start offset and leader.
    pub history: Vec<(u64, u64, &'static str)>,
}

impl PlainLog {
    /// One past the last record.
    pub fn tail(&self) -> u64 {
        self.base + self.records.len() as u64
    }

    /// Applies one operation.
    pub fn apply(&mut self, op: &Op) {
        match op {
            Op::Record(payload) => self.records.push_back(Rc::clone(payload)),
            Op::Truncate(to) => {
                self.records.truncate((to - self.base) as usize);
                self.history.retain(|(_, start, _)| start < to);
            }
            Op::Place(at) => {
                self.records.clear();
                self.history.clear();
                self.base = *at;
            }
            Op::Base(to) => {
                self.records.drain(..(to - self.base) as usize);
                self.base = *to;
                while self.history.len() > 1 && self.history[1].1 <= *to {
                    self.history.remove(0);
                }
            }
            Op::Accept(generation) => self.accepted = self.accepted.max(*generation),
            Op::Begin(generation, leader) => {
                let tail = self.tail();
                self.accepted = self.accepted.max(*generation);
                self.history.retain(|(_, start, _)| *start < tail);
                if self
                    .history
                    .last()
                    .is_none_or(|(last, _, _)| last < generation)
                {
                    self.history.push((*generation, tail, leader));
                }
            }
        }
    }

    /// The record at an offset, if it is held.
    pub fn record(&self, offset: u64) -> Option<&[u8]> {
        let at = offset.checked_sub(self.base)?;
        self.records.get(at as usize).map(|record| &record[..])
    }

    /// Whether a recovered log equals this one.
    pub fn is(&self, seed: &LogSeed, records: &[Vec<u8>]) -> bool {
        let found = seed.control.history.iter();
        let history = self.history.iter();
        (seed.base, seed.tail, seed.control.accepted) == (self.base, self.tail(), self.accepted)
            && found.len() == history.len()
            && found
                .zip(history)
                .all(|(a, b)| (a.generation, a.start, &*a.leader) == *b)
            && records.len() == self.records.len()
            && records
                .iter()
                .zip(&self.records)
                .all(|(a, b)| a[..] == b[..])
    }
}

/// The expected state of one log: what was acknowledged, and what was submitted beyond that.
#[derive(Debug, Clone, Default)]
pub struct Tracked {
    /// The log as acknowledged.
    pub acked: PlainLog,
    /// The operations submitted since, oldest first.
    pub pending: VecDeque<Op>,
    /// `acked` with all of `pending` applied.
    pub submitted: PlainLog,
    /// For each injected fault, the operations after `acked` that the fault made fail. They may still have reached the
    /// disk, so until a later commit group is durable, a recovered log may equal `acked` plus a prefix of one of these
    /// lists.
    pub refused: Vec<Vec<Op>>,
    /// How many of the oldest pending operations belong to a batch that failed after they were written. They stay in
    /// the log, but get no further completion.
    pub unclaimed: usize,
}

impl Tracked {
    /// Adds a submitted operation.
    pub fn submit(&mut self, op: Op) {
        self.submitted.apply(&op);
        self.pending.push_back(op);
    }

    /// Acknowledges the oldest `ops` pending operations.
    pub fn acknowledge(&mut self, ops: usize) {
        for _ in 0..ops + std::mem::take(&mut self.unclaimed) {
            let op = self.pending.pop_front().expect("was submitted");
            self.acked.apply(&op);
            // A later commit group is now durable, so recovery can no longer find the operations in `refused`. The
            // exception is a list that begins with `op`: `op` is then part of a partly written batch, whose failed
            // records recovery may still find.
            self.refused.retain_mut(|refused| {
                let is_next = refused.first().is_some_and(|first| first.is_same(&op));
                if is_next {
                    refused.remove(0);
                }
                is_next
            });
        }
    }

    /// Begins a new list in `refused`, for the operations that one fault is about to fail.
    pub(crate) fn begin_refusal(&mut self) {
        self.refused.push(Vec::new());
    }

    /// Fails the next `ops` pending operations. The first `stored` of them were written and stay in the log. Call it
    /// for each failed completion of one fault, then call `end_refusal`.
    pub fn refuse(&mut self, ops: usize, stored: usize) {
        let kept = self.unclaimed + stored;
        let end = self.unclaimed + ops;
        if self.refused.is_empty() {
            // `acknowledge` dropped this fault's empty list when an earlier group completed, so begin it again.
            self.begin_refusal();
        }
        let refused = self.refused.last_mut().expect("it has begun");
        if refused.is_empty() {
            refused.extend(self.pending.range(..self.unclaimed).cloned());
        }
        refused.extend(self.pending.range(self.unclaimed..end).cloned());
        self.pending.drain(kept..end);
        self.unclaimed = kept;
    }

    /// Recomputes `submitted` from `acked` and `pending`. Call it after the last `refuse` for one fault.
    pub(crate) fn end_refusal(&mut self) {
        self.submitted = self.acked.clone();
        for op in &self.pending {
            self.submitted.apply(op);
        }
    }

    /// Whether every submitted operation has its completion.
    pub fn is_answered(&self) -> bool {
        self.pending.len() == self.unclaimed
    }

    /// Whether a recovered log equals the acknowledged state plus some prefix of the later operations.
    pub fn allows(&self, seed: &LogSeed, records: &[Vec<u8>]) -> bool {
        self.any_state(|state| state.is(seed, records))
    }

    /// The number, in `docs/internals/invariants.md`, of the invariant that a recovered log breaks, given that `allows` rejects
    /// it. `cuts` is whether recovery cut a torn tail.
    pub(crate) fn broken_by(&self, seed: &LogSeed, records: &[Vec<u8>], cuts: bool) -> u8 {
        let held = |state: &PlainLog| {
            (state.base, state.tail()) == (seed.base, seed.tail)
                && records
                    .iter()
                    .zip(&state.records)
                    .all(|(a, b)| a[..] == b[..])
        };
        if seed.base + records.len() as u64 != seed.tail {
            1
        } else if seed.control.accepted < self.acked.accepted {
            8
        } else if self.any_state(held) {
            // The records are right, so the generation history must be wrong.
            12
        } else if cuts && !self.any_state(|state| state.tail() <= seed.tail) {
            6
        } else {
            4
        }
    }

    /// Whether `is_so` holds for the acknowledged state, or after some prefix of the pending or failed operations.
    fn any_state(&self, is_so: impl Fn(&PlainLog) -> bool) -> bool {
        let is_so_after = |mut ops: &mut dyn Iterator<Item = &Op>| {
            let mut state = self.acked.clone();
            Iterator::any(&mut ops, |op| {
                state.apply(op);
                is_so(&state)
            })
        };
        is_so(&self.acked)
            || is_so_after(&mut self.pending.iter())
            || (self.refused.iter()).any(|ops| is_so_after(&mut ops.iter()))
    }
}
