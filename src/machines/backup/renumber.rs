//! Moves a restored shard to offsets that its name has never given out.
//!
//! A log has no gaps, so new records can only start above the lost ones if the saved records move there too. Every
//! offset that a record mentions moves with them, except the versions of a cache's keys, which clients hold as tokens.

use std::ops::Range;

use bytes::Bytes;
use felix_uring_catalog::etcd::removal::MAX_FIRST_OFFSET;
use felix_uring_protocol::first_offsets::{OFFSET_STEP, OFFSETS_PER_USE, RESTORE_STEP};
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::Block;
use crate::cache::record::{ValueRecord, copied_version, copy_of};
use crate::group::cursor::Cursor;
use crate::group::entry::{dead_key, of_dead_key};
use crate::stream::shifted_copy;

/// The last offset that a use of a name may have given out, if it began at `first_offset`.
pub fn last_of_use(first_offset: u64) -> u64 {
    first_offset.saturating_add(OFFSETS_PER_USE - 1)
}

/// The first offset of the use of a name to which `offset` belongs, unless the catalog names a higher one.
pub fn start_of_use(offset: u64) -> u64 {
    offset - offset % OFFSETS_PER_USE
}

/// The first offset of the use after that one; `None` if the name has no offsets left.
pub fn start_of_next_use(offset: u64) -> Option<u64> {
    Some(start_of_use(offset).saturating_add(OFFSETS_PER_USE)).filter(|it| *it <= MAX_FIRST_OFFSET)
}

/// The first offset for a restore at `now_us` of a name that is known to have reached `highest`; `None` if the name has
/// no offsets left.
///
/// After the loss of a cluster, nobody knows of the restores and uses since the last backup, and they may have taken the
/// same range. So the clock chooses the place in the lower half of that range, with one offset for each microsecond.
pub fn start_of_restore(highest: u64, now_us: u64) -> Option<u64> {
    let place = now_us % (OFFSETS_PER_USE / 2);
    Some(start_of_next_use(highest)? + place - place % RESTORE_STEP)
}

/// Whether a log with these offsets has had no record since it was created or deleted. A log that retention has emptied
/// is in use, because only its end keeps its offsets from being given out again.
pub fn is_unused_log(offsets: &Range<u64>) -> bool {
    offsets.is_empty() && offsets.end.is_multiple_of(OFFSET_STEP)
}

/// Where a shard's log begins again once the records at `offsets` are deleted by hand. Replicas whose ends differ get the
/// same result, and so does a log that has stayed empty since such a deletion.
pub fn start_after_deletion(offsets: Range<u64>) -> u64 {
    if is_unused_log(&offsets) && offsets.end > 0 {
        return offsets.end;
    }
    (offsets.end + OFFSET_STEP / 2 + 1).next_multiple_of(OFFSET_STEP)
}

/// Rewrites the block that was saved at offset `first` of `log`, for a shard whose main log moves up by `shift`.
pub fn renumber(block: Block, log: ReplicaLog, first: u64, shift: u64) -> Option<Block> {
    let is_plain = || log == ReplicaLog::Stream && block.records().all(|it| !it.1.is_copy());
    if shift == 0 || is_plain() {
        return Some(block);
    }
    let records = (first..).zip(block.records());
    Block::of_records(records.map(|(offset, (record, label))| {
        let record = block.bytes().slice_ref(record);
        let rewritten = match log {
            ReplicaLog::Stream if label.is_copy() => shifted_copy(&record, shift).map(Bytes::from),
            ReplicaLog::Stream | ReplicaLog::Counters => None,
            ReplicaLog::Cache => with_version(&record, offset),
            ReplicaLog::GroupCursors => shifted_position(&record, shift),
            ReplicaLog::GroupDeadLetters => shifted_letter(&record, shift),
        };
        (rewritten.unwrap_or(record), label)
    }))
}

/// A put becomes a copy as compaction writes them, which states its version.
fn with_version(record: &Bytes, offset: u64) -> Option<Bytes> {
    matches!(ValueRecord::decode(record), Ok(ValueRecord::Put { .. }))
        .then(|| copy_of(record, copied_version(record).or(Some(offset))))
}

fn shifted_position(record: &[u8], shift: u64) -> Option<Bytes> {
    let mut record = ValueRecord::decode(record).ok()?;
    let ValueRecord::Put { value, .. } = &mut record else {
        return None;
    };
    let mut cursor = Cursor::decode(value)?;
    cursor.shift(shift);
    let shifted = cursor.encode();
    *value = &shifted;
    Some(record.encode())
}

fn shifted_letter(record: &[u8], shift: u64) -> Option<Bytes> {
    let mut record = ValueRecord::decode(record).ok()?;
    let (ValueRecord::Put { key, .. } | ValueRecord::Delete { key }) = &mut record;
    let (offset, group) = of_dead_key(key).ok()?;
    let shifted = dead_key(group, offset.saturating_add(shift));
    *key = &shifted;
    Some(record.encode())
}
