//! The simulator's in-memory log (`LogImage`), and the appends, truncations and other writes to it (`Change`).

use bytes::Bytes;
use felix_uring_protocol::wire::internal::ReplicaLog;

/// The most entries in a generation history; the oldest are dropped first.
pub(crate) const HISTORY_BOUND: usize = 1024;

/// One log of one shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct LogKey {
    /// The shard's index in the simulated catalog.
    pub shard: usize,
    pub log: SimLog,
}

impl LogKey {
    pub(super) fn new(shard: usize, log: SimLog) -> Self {
        Self { shard, log }
    }
}

/// [`ReplicaLog`] with `Ord`, so that maps keyed by it iterate in the same order in every run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum SimLog {
    Stream,
    Cache,
    GroupCursors,
    GroupDeadLetters,
    Counters,
}

impl SimLog {
    pub(crate) fn of(log: ReplicaLog) -> Self {
        match log {
            ReplicaLog::Stream => Self::Stream,
            ReplicaLog::Cache => Self::Cache,
            ReplicaLog::GroupCursors => Self::GroupCursors,
            ReplicaLog::GroupDeadLetters => Self::GroupDeadLetters,
            ReplicaLog::Counters => Self::Counters,
        }
    }

    /// Whether this is a shard's main log, and not a companion log.
    pub(crate) fn is_main(self) -> bool {
        matches!(self, Self::Stream | Self::Cache)
    }

    pub(crate) fn wire(self) -> ReplicaLog {
        match self {
            Self::Stream => ReplicaLog::Stream,
            Self::Cache => ReplicaLog::Cache,
            Self::GroupCursors => ReplicaLog::GroupCursors,
            Self::GroupDeadLetters => ReplicaLog::GroupDeadLetters,
            Self::Counters => ReplicaLog::Counters,
        }
    }
}

/// An entry of a log's generation history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Began {
    pub generation: u64,
    pub start: u64,
    /// The leader's index in the simulated catalog.
    pub leader: usize,
}

/// One log in memory: its records, base, accepted generation and generation history.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct LogImage {
    /// Whether any change has ever been applied to the log.
    pub exists: bool,
    pub base: u64,
    pub records: Vec<Bytes>,
    /// The generation with which each record was appended.
    pub generations: Vec<u64>,
    /// The highest accepted generation, which never falls.
    pub accepted: u64,
    pub history: Vec<Began>,
}

impl LogImage {
    pub(crate) fn tail(&self) -> u64 {
        self.base + self.records.len() as u64
    }

    pub(crate) fn record(&self, offset: u64) -> Option<&Bytes> {
        self.records.get(offset.checked_sub(self.base)? as usize)
    }

    /// The newest generation in the history, and the end offset. To replace a leader, an operator promotes the replica
    /// with the highest pair.
    pub(crate) fn rank(&self) -> (u64, u64) {
        let generation = self.history.last().map_or(0, |entry| entry.generation);
        (generation, self.tail())
    }

    /// The `Change`s that recreate this log's records, base, generation history and accepted generation in an empty
    /// log.
    pub(super) fn changes(&self) -> Vec<Change> {
        let oldest = self
            .history
            .first()
            .map_or(self.base, |entry| entry.start.min(self.base));
        let mut changes = vec![Change::Place { base: oldest }];
        for first in oldest..=self.tail() {
            let begun = self.history.iter().filter(|entry| entry.start == first);
            changes.extend(begun.map(
                |&Began {
                     generation, leader, ..
                 }| Change::Begin { generation, leader },
            ));
            if first < self.tail() {
                let records = vec![self.record(first).cloned().unwrap_or_default()];
                changes.push(Change::Append {
                    generation: 0,
                    first,
                    records,
                });
            }
        }
        changes.push(Change::RaiseBase { base: self.base });
        changes.push(Change::Accept {
            generation: self.accepted,
        });
        changes
    }

    pub(crate) fn apply(&mut self, change: &Change) {
        self.exists = true;
        match change {
            Change::Append {
                generation,
                records,
                ..
            } => {
                for record in records {
                    self.records.push(record.clone());
                    self.generations.push(*generation);
                }
            }
            Change::Truncate { to } => {
                let keep = to.saturating_sub(self.base) as usize;
                self.records.truncate(keep);
                self.generations.truncate(keep);
                self.history.retain(|entry| entry.start < *to);
            }
            Change::Accept { generation } => self.accepted = self.accepted.max(*generation),
            Change::Begin { generation, leader } => {
                let tail = self.tail();
                self.accepted = self.accepted.max(*generation);
                self.history.retain(|entry| entry.start < tail);
                let last = self.history.last().map(|entry| entry.generation);
                if last.is_some_and(|last| last >= *generation) {
                    return;
                }
                self.history.push(Began {
                    generation: *generation,
                    start: tail,
                    leader: *leader,
                });
                let over = self.history.len().saturating_sub(HISTORY_BOUND);
                self.history.drain(..over);
            }
            Change::Place { base } => {
                self.base = *base;
                self.records.clear();
                self.generations.clear();
                self.history.clear();
            }
            Change::RaiseBase { base } => {
                let drop = (base.saturating_sub(self.base) as usize).min(self.records.len());
                self.records.drain(..drop);
                self.generations.drain(..drop);
                self.base += drop as u64;
                let base = self.base;
                while self.history.len() > 1 && self.history[1].start <= base {
                    self.history.remove(0);
                }
            }
        }
    }
}

/// One write to a log: an append, or an event such as a truncation.
#[derive(Debug, Clone)]
pub(crate) enum Change {
    Append {
        generation: u64,
        first: u64,
        records: Vec<Bytes>,
    },
    Truncate {
        to: u64,
    },
    Accept {
        generation: u64,
    },
    Begin {
        generation: u64,
        leader: usize,
    },
    Place {
        base: u64,
    },
    RaiseBase {
        base: u64,
    },
}

impl Change {
    /// Splits a change into the parts that reach the disk atomically: a crash may tear a batch between two records.
    pub(super) fn steps(&self) -> Vec<Self> {
        let Self::Append {
            generation,
            first,
            records,
        } = self
        else {
            return vec![self.clone()];
        };
        let single = |(first, record): (u64, &Bytes)| Self::Append {
            generation: *generation,
            first,
            records: vec![record.clone()],
        };
        (*first..).zip(records).map(single).collect()
    }
}
