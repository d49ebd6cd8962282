//! Records in the form in which they travel, kept for the next follower of the same log.

use std::collections::VecDeque;

use storage_uring::{LogRef, ReadBatch};

use crate::catalog::NameMap;
use crate::proto::cache::record::copied_version;
use crate::proto::replication::types::is_main;
use crate::proto::stream::{marks_of, Label};
use crate::wire::internal::{EncodeError, Payloads, RecordRole, ReplicaLog};

/// Batches kept beyond their turn, for a follower that is a little behind.
const RECENT_BATCHES: usize = 4;

/// Records in the form in which they travel.
#[derive(Clone)]
pub(super) struct Batch {
    pub payloads: Payloads,
    pub checksum: u64,
    /// It holds records that an older broker would misread, so it never goes without its marks.
    needs_marks: bool,
}

impl Batch {
    pub(super) fn of(log: ReplicaLog, read: &ReadBatch) -> Result<Self, EncodeError> {
        let marks = is_main(log).then(|| marks_of(read));
        let payloads = Payloads::from_records(&read.records)?.with_marks(marks);
        let needs_marks = match log {
            ReplicaLog::Cache => read.records.iter().any(|it| copied_version(it).is_some()),
            _ => read
                .runs()
                .any(|(_, it)| Label::of(it).mark.role != RecordRole::Plain),
        };
        let checksum = payloads.batch_checksum();
        Ok(Self {
            payloads,
            checksum,
            needs_marks,
        })
    }

    /// As it goes to a follower that takes no marks: without publishers and times, if that is all it loses.
    pub(super) fn for_older_follower(mut self) -> Self {
        if self.payloads.marks().is_some() && !self.needs_marks {
            self.payloads = self.payloads.with_marks(None);
            self.checksum = self.payloads.batch_checksum();
        }
        self
    }
}

/// The newest batches of a core: the followers of a log take the same records one after the
/// other, which are then copied and checksummed once.
#[derive(Default)]
pub(super) struct RecentBatches {
    kept: VecDeque<(LogRef, u64, Batch)>,
    /// The first batch of each log in this turn. A commit holds records of many logs, and the windows bound them.
    of_turn: NameMap<LogRef, (u64, Batch)>,
}

impl RecentBatches {
    pub(super) fn get(&self, log: LogRef, first: u64) -> Option<Batch> {
        if let Some((_, batch)) = self.of_turn.get(&log).filter(|it| it.0 == first) {
            return Some(batch.clone());
        }
        let found = self
            .kept
            .iter()
            .find(|(of, at, _)| (*of, *at) == (log, first));
        found.map(|(_, _, batch)| batch.clone())
    }

    pub(super) fn keep(&mut self, log: LogRef, first: u64, batch: &Batch) {
        self.of_turn
            .entry(log)
            .or_insert_with(|| (first, batch.clone()));
        if self.kept.len() >= RECENT_BATCHES {
            self.kept.pop_front();
        }
        self.kept.push_back((log, first, batch.clone()));
    }

    pub(super) fn end_turn(&mut self) {
        self.of_turn.clear();
    }

    /// A log was truncated or rebuilt: what its offsets named may have changed.
    pub(super) fn forget(&mut self, log: LogRef) {
        self.of_turn.remove(&log);
        self.kept.retain(|(of, _, _)| *of != log);
    }
}
