//! One interface to the in-memory state of any [`CacheLog`]: cache values, counters, group positions or dead letters.
//!
//! The driver asks that state, the *index*, to serve a request such as a get or a put. For a write, the index *stages*
//! (encodes) a record. The driver appends the record, and then reports it as applied (durable) or abandoned.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::limits::MAX_SNAPSHOT_KEYS;
use felix_uring_protocol::wire::client::messages::CacheCondition;

use super::compact::{Copy, LogUse};
use super::key_map::UNDIVIDED_KEYS;
use super::watch::{WatchFilter, WatchOpened, WatchStart};
use super::{
    Applied, CacheIndex, CacheLog, CacheRequest, CounterIndex, Lookup, Operation, RecordFault,
    StagedAdd, StagedWrite,
};
use crate::Failure;

/// The in-memory index of one log: its keys, with their values or counter sums.
#[derive(Debug)]
// There is only one `LogIndex` per log, so the enum's size hardly matters; boxing would change the public API.
#[allow(clippy::large_enum_variant)]
pub enum LogIndex {
    Values(CacheIndex),
    Counters(CounterIndex),
}

/// A record that is encoded but not yet durable.
#[derive(Debug)]
pub enum Staged {
    Value(StagedWrite),
    Add(StagedAdd),
}

/// The result of `LogIndex::serve`: the answer to a cache request, or a record to append first.
#[derive(Debug)]
pub enum Served {
    /// What a get found, and unless that is a miss, the value's version and the offset of its put.
    Found(Lookup, Option<(u64, u64)>),
    Sum(Option<i64>),
    /// A delete of a missing key, which writes nothing.
    Absent,
    /// A record to append.
    Write(Staged),
    /// The condition of a conditional write does not hold. Carries the key's current version, if it has a value.
    Unmet(Option<u64>),
    /// The starting point of a watch (a subscription to changes of keys).
    Watch(WatchOpened),
}

/// The result of applying a durable record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Written {
    Value(Applied),
    /// The counter's sum after the add.
    Sum(i64),
}

impl Staged {
    pub fn record(&self) -> &Bytes {
        match self {
            Self::Value(write) => write.record(),
            Self::Add(add) => add.record(),
        }
    }

    pub fn key(&self) -> Arc<str> {
        match self {
            Self::Value(write) => write.key(),
            Self::Add(add) => add.key(),
        }
    }
}

/// Makes the same call on whichever kind of index a log has.
macro_rules! either {
    ($log:expr, $index:ident => $call:expr) => {
        match $log {
            LogIndex::Values($index) => $call,
            LogIndex::Counters($index) => $call,
        }
    };
}

impl LogIndex {
    /// The state of a log that starts at `base`, before its first record is read.
    pub fn new(log: CacheLog, base: u64) -> Self {
        match log {
            CacheLog::Values => Self::Values(CacheIndex::new(base)),
            CacheLog::Cursors => Self::Values(CacheIndex::of_cursors(base)),
            CacheLog::DeadLetters => Self::Values(CacheIndex::of_dead_letters(base)),
            CacheLog::Counters => Self::Counters(CounterIndex::new(base)),
        }
    }

    /// The offset of the next record to apply.
    pub fn next_offset(&self) -> u64 {
        either!(self, index => index.next_offset())
    }

    /// How many records are staged and neither applied nor abandoned.
    pub fn staged(&self) -> usize {
        either!(self, index => index.staged())
    }

    pub fn keys(&self) -> usize {
        either!(self, index => index.keys())
    }

    /// The bytes of memory that the keys take, without their values.
    pub fn index_bytes(&self) -> usize {
        either!(self, index => index.index_bytes())
    }

    /// Memory the values take.
    pub fn resident_bytes(&self) -> usize {
        self.values().map_or(0, CacheIndex::resident_bytes)
    }

    /// The key-value index; `None` for a counter log.
    pub fn values(&self) -> Option<&CacheIndex> {
        match self {
            Self::Values(index) => Some(index),
            Self::Counters(_) => None,
        }
    }

    /// The key-value index; `None` for a counter log.
    pub fn values_mut(&mut self) -> Option<&mut CacheIndex> {
        match self {
            Self::Values(index) => Some(index),
            Self::Counters(_) => None,
        }
    }

    /// Applies a stored record while the index is loaded from the log.
    pub fn replay(&mut self, offset: u64, record: &[u8]) -> Result<(), RecordFault> {
        either!(self, index => index.replay(offset, record))
    }

    /// Frees about a millisecond's worth of an index that is no longer used, and that is good for nothing else afterwards.
    /// Returns whether more is left. Dropping a million keys at once would stall the core.
    pub fn free_some(&mut self) -> bool {
        either!(self, index => index.free_some())
    }

    /// The fault, if a counter's final sum is out of range. Call it after the whole log has been replayed.
    pub fn fault(&self) -> Option<RecordFault> {
        match self {
            Self::Values(_) => None,
            Self::Counters(index) => index.check().err(),
        }
    }

    /// Answers from the durable state, or stages a record. Fails with `NotReady` for a counter operation on a key-value
    /// index or the reverse, and for a conditional write while a write to its key is in flight. With `is_full`, writes
    /// that would add a key are refused.
    pub fn serve(
        &mut self,
        request: &CacheRequest,
        now_ms: u64,
        is_full: bool,
    ) -> Result<Served, Failure> {
        let key = &request.key;
        if let (Some(index), Some(condition)) = (self.values(), request.condition()) {
            let version = index.version(key, now_ms);
            match version.map_or(CacheCondition::Absent, CacheCondition::Version) {
                _ if index.is_staged(key) => return Err(Failure::NotReady),
                found if found != condition => return Ok(Served::Unmet(version)),
                _ => {}
            }
        }
        match (self, &request.operation) {
            (Self::Values(index), &Operation::Watch { is_prefix, start }) => {
                let key = Arc::clone(key);
                let snapshot = match start {
                    WatchStart::Latest | WatchStart::At(_) => None,
                    WatchStart::Retained => {
                        let held = index.snapshot(
                            &WatchFilter { key, is_prefix },
                            now_ms,
                            MAX_SNAPSHOT_KEYS,
                        );
                        Some(held.ok_or(Failure::SnapshotTooLarge)?.into())
                    }
                };
                let end = index.next_offset();
                Ok(Served::Watch(WatchOpened { end, snapshot }))
            }
            (Self::Values(index), Operation::Get | Operation::GetVersioned) => {
                let (found, put) = index.find(key, now_ms);
                Ok(Served::Found(found, put))
            }
            (Self::Counters(index), Operation::CounterGet) => Ok(Served::Sum(index.get(key))),
            (Self::Values(index), Operation::Delete | Operation::DeleteIf { .. }) => Ok(index
                .stage_delete(key, now_ms)
                .map_or(Served::Absent, |write| Served::Write(Staged::Value(write)))),
            (Self::Values(index), Operation::Put { .. } | Operation::PutIf { .. })
                if is_full && !index.contains(key) =>
            {
                Err(Failure::IndexFull)
            }
            (
                Self::Values(index),
                Operation::Put { value, ttl_ms } | Operation::PutIf { value, ttl_ms, .. },
            ) => {
                let write = index.stage_put(key, value, *ttl_ms, now_ms);
                Ok(Served::Write(Staged::Value(write)))
            }
            (Self::Counters(index), Operation::CounterAdd { .. })
                if is_full && index.get(key).is_none() =>
            {
                Err(Failure::IndexFull)
            }
            (Self::Counters(index), Operation::CounterAdd { delta }) => index
                .stage_add(key, *delta)
                .map(|add| Served::Write(Staged::Add(add)))
                .map_err(|_| Failure::Overflow),
            (Self::Values(_), Operation::CounterAdd { .. } | Operation::CounterGet)
            | (Self::Counters(_), _) => Err(Failure::NotReady),
        }
    }

    /// Applies a record that is durable at `offset`; `None` if it was staged by another kind of index.
    pub fn applied(&mut self, staged: Staged, offset: u64, now_ms: u64) -> Option<Written> {
        match (self, staged) {
            (Self::Values(index), Staged::Value(write)) => {
                Some(Written::Value(index.applied(write, offset, now_ms)))
            }
            (Self::Counters(index), Staged::Add(add)) => {
                Some(Written::Sum(index.applied(add, offset)))
            }
            (Self::Values(_), Staged::Add(_)) | (Self::Counters(_), Staged::Value(_)) => None,
        }
    }

    /// Drops a staged record that was not written. The caller must also abandon all records staged after it.
    pub fn abandoned(&mut self, staged: Staged) {
        match (self, staged) {
            (Self::Values(index), Staged::Value(write)) => index.abandoned(write),
            (Self::Counters(index), Staged::Add(add)) => index.abandoned(add),
            // Cannot happen: a record is staged by the index of its own log.
            (Self::Values(_), Staged::Add(_)) | (Self::Counters(_), Staged::Value(_)) => {}
        }
    }

    /// The log's size, and how much of it is live.
    pub fn log_use(&self) -> &LogUse {
        either!(self, index => index.log_use())
    }

    /// Starts a compaction pass and returns the offset to which it will trim: that of the next record to apply.
    pub fn begin_compaction(&mut self) -> u64 {
        either!(self, index => index.begin_compaction())
    }

    /// The offsets of the records that compaction has to read, or none if there are too many to list in one turn.
    pub fn live_offsets(&self) -> Vec<u64> {
        match self.keys() <= UNDIVIDED_KEYS {
            true => either!(self, index => index.offsets().collect()),
            false => Vec::new(),
        }
    }

    /// Ends a compaction pass. `raised` says that the log was trimmed to the offset from `begin_compaction`.
    pub fn end_compaction(&mut self, raised: bool) {
        either!(self, index => index.end_compaction(raised))
    }

    /// Stages compaction's copy of an old record, if the record still holds its key's current value.
    pub fn stage_copy(&mut self, offset: u64, record: &Bytes) -> Result<Copy<Staged>, RecordFault> {
        match self {
            Self::Values(index) => Ok(index.stage_copy(offset, record)?.map(Staged::Value)),
            Self::Counters(index) => Ok(index.stage_checkpoint(record)?.map(Staged::Add)),
        }
    }
}
