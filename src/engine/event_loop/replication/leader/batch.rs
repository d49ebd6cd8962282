//! Records in the form in which they travel, kept for the next follower of the same log.

use std::collections::VecDeque;

use bytes::BytesMut;
use felix_uring_catalog::NameMap;
use felix_uring_machines::cache::record::copied_version;
use felix_uring_machines::replication::types::is_main;
use felix_uring_machines::stream::{marks_bytes, marks_in};
use felix_uring_protocol::wire::internal::{EncodeError, Payloads, RecordRole, ReplicaLog};
use storage_uring::{LogRef, ReadBatch};

/// Batches kept beyond their turn, for a follower that is a little behind.
const RECENT_BATCHES: usize = 4;
/// Small batches share an allocation of this size. One in flight keeps all of it alive, so it must not be much larger
/// than what a frame counts for in the window.
const BUFFER_BYTES: usize = 8 << 10;

/// Records in the form in which they travel.
#[derive(Clone)]
pub(super) struct Batch {
    pub payloads: Payloads,
    pub checksum: u64,
}

impl Batch {
    /// Encodes the records into `shared`, unless they are too large for it.
    pub(super) fn of(
        log: ReplicaLog,
        read: &ReadBatch,
        shared: &mut BytesMut,
    ) -> Result<Self, EncodeError> {
        let bytes = Payloads::section_bytes(&read.records) + marks_bytes(read);
        let buffer = match bytes > BUFFER_BYTES / 2 {
            true => &mut BytesMut::with_capacity(bytes),
            false => {
                if shared.capacity() < bytes {
                    *shared = BytesMut::with_capacity(BUFFER_BYTES);
                }
                shared
            }
        };
        let marks = is_main(log).then(|| marks_in(read, buffer));
        let payloads = Payloads::from_records(&read.records, buffer)?.with_marks(marks);
        let checksum = payloads.batch_checksum();
        Ok(Self { payloads, checksum })
    }

    /// As it goes to a follower that takes no marks: without publishers and times, if that is all it loses.
    pub(super) fn for_older_follower(mut self, log: ReplicaLog) -> Self {
        let Some(marks) = self.payloads.marks() else {
            return self;
        };
        // An older broker would misread such records, so they never go without their marks.
        let needs_marks = match log {
            ReplicaLog::Cache => self.payloads.iter().any(|it| copied_version(it).is_some()),
            _ => marks.iter().any(|(mark, _)| mark.role != RecordRole::Plain),
        };
        if !needs_marks {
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use felix_uring_machines::stream::{PLAIN_LABEL_BYTES, marks_of, plain_label};
    use storage_uring::Stamp;

    use super::*;

    fn read_of(payload: Vec<u8>, publisher: &str) -> ReadBatch {
        let label = Bytes::copy_from_slice(plain_label(publisher, &mut [0; PLAIN_LABEL_BYTES]));
        ReadBatch {
            records: vec![payload.into()],
            stamps: vec![Stamp {
                first_offset: 0,
                time_us: 7,
                label,
            }],
            ..ReadBatch::default()
        }
    }

    #[test]
    fn small_batches_share_allocations_also_around_large_ones() {
        let mut shared = BytesMut::new();
        let size = |it: u8| if it % 10 == 9 { BUFFER_BYTES } else { 100 };
        let reads =
            Vec::from_iter((0..200).map(|it| read_of(vec![it; size(it)], &format!("p{it}"))));
        let encode = |it| Batch::of(ReplicaLog::Stream, it, &mut shared).unwrap();
        let batches = Vec::from_iter(reads.iter().map(encode));

        let (mut allocations, mut end) = (0, std::ptr::null());
        for (read, Batch { payloads, .. }) in reads.iter().zip(&batches) {
            let alone = Payloads::from_slices(&read.records).unwrap();
            assert_eq!(*payloads, alone.with_marks(Some(marks_of(read))));
            if read.records[0].len() == 100 {
                let times = payloads.marks().unwrap().times.as_ref().unwrap();
                allocations += usize::from(times.as_ptr() != end);
                end = payloads.as_wire().as_ptr_range().end;
            }
        }
        assert!(allocations <= 3, "{allocations}");
    }
}
