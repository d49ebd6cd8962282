//! Two changes that a restore makes to records: it ends a stream at a time, and it moves the state of consumer
//! groups to the generation of the restored stream.

use bytes::Bytes;
use felix_uring_protocol::ids::Generation;
use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{Block, SavedLog};
use crate::cache::record::ValueRecord;
use crate::group::cursor::Cursor;
use crate::group::entry::{DeadEntry, KnownEnds, of_dead_key};
use crate::stream::copy_of_trimmed_state;

/// Ends a stream's log before its first record that was appended at or after a time.
#[derive(Debug)]
pub struct TimeLimit {
    until_us: u64,
    base: u64,
    cut: Option<u64>,
}

impl TimeLimit {
    pub fn new(until_us: u64, base: u64) -> Self {
        Self {
            until_us,
            base,
            cut: None,
        }
    }

    /// The offset of the first record that was left out.
    pub fn cut(&self) -> Option<u64> {
        self.cut
    }

    /// The records to restore of the block at offset `first`. Beyond the cut these are only copies of state whose
    /// original commits were trimmed: such values were current at the cut, and exist nowhere else.
    pub fn apply(&mut self, first: u64, block: &Block) -> Option<Block> {
        Block::of_records(
            (first..)
                .zip(block.records())
                .filter_map(|(offset, (record, label))| {
                    if self.cut.is_none() && label.time_us < self.until_us {
                        return Some((block.bytes().slice_ref(record), label));
                    }
                    let kept = self.base..*self.cut.get_or_insert(offset);
                    let copy = label.is_copy().then(|| copy_of_trimmed_state(record, kept));
                    Some((Bytes::from(copy??), label))
                }),
        )
    }
}

/// Rewrites a block of group positions or dead letters for a stream that is restored up to the offset `end`.
///
/// Entries name the generation at which they were written, and apply only to records that the stream had then. The
/// restored stream has the single `generation`, so that rule is applied here, with the saved stream's history. A
/// record that does not decode is kept, and the broker reports it as the saved cluster did.
pub fn rebase_groups(
    block: &Block,
    log: ReplicaLog,
    stream: &SavedLog,
    end: u64,
    generation: Generation,
) -> Option<Block> {
    let history = KnownEnds::of(
        stream
            .history
            .iter()
            .map(|(it, start)| (Generation(*it), *start)),
    );
    let rebase = |record| {
        let ValueRecord::Put {
            key,
            expires_at_ms,
            value,
        } = ValueRecord::decode(record).ok()?
        else {
            return None;
        };
        let value = &if log == ReplicaLog::GroupCursors {
            let mut cursor = Cursor::decode(value)?;
            cursor.cut(end.min(history.end_of(cursor.generation)));
            cursor.generation = generation;
            cursor.claims.clear();
            cursor.encode()
        } else {
            let (entry, written_at) = DeadEntry::of_value(value).ok()?;
            match of_dead_key(key).ok()?.0 {
                offset if offset >= end => return Some(ValueRecord::Delete { key }.encode()),
                offset if offset < history.end_of(written_at) => entry.value(generation),
                // An older generation keeps the entry stale unless its group has passed it.
                _ => entry.value(Generation(0)),
            }
        };
        Some(
            ValueRecord::Put {
                key,
                expires_at_ms,
                value,
            }
            .encode(),
        )
    };
    Block::of_records(block.records().map(|(record, label)| {
        (
            rebase(record).unwrap_or_else(|| block.bytes().slice_ref(record)),
            label,
        )
    }))
}
