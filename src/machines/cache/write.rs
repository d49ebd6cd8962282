//! A staged write to a cache's log, and the results of reads and writes.

use std::sync::Arc;

use bytes::Bytes;

/// The result of looking up a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Lookup {
    Miss,
    Value(Bytes),
    /// An unexpired value that is not in memory. Read it from the put record at this offset of the cache's log.
    InLog {
        offset: u64,
    },
}

/// What applying a write did.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Applied {
    Stored,
    /// A delete was applied. Holds the key's previous value.
    Removed(Lookup),
    /// An expired entry was deleted.
    Expired,
    /// Compaction has moved an entry to a later offset, unchanged.
    Copied,
}

/// A write whose record is encoded but not yet durable.
#[derive(Debug)]
#[must_use = "a staged write is either applied or abandoned"]
pub struct StagedWrite {
    pub(super) record: Bytes,
    pub(super) key: Arc<str>,
    pub(super) change: Change,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Put {
        expires_at_ms: u64,
    },
    Delete,
    /// The delete of an expired entry.
    Expire,
    /// Compaction's copy of the put at offset `from`, so that the original can be trimmed.
    Copy {
        from: u64,
    },
}

impl StagedWrite {
    pub fn record(&self) -> &Bytes {
        &self.record
    }

    pub fn key(&self) -> Arc<str> {
        Arc::clone(&self.key)
    }
}
