//! A cache *watch* is a subscription to changes of keys. This file has its filter, starting point and events.
//!
//! The offset of a change is the version that it gave its key. Records that compaction has copied
//! are not changes.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::client::messages::CacheEvent;

use super::record::{ValueRecord, copied_version};
use super::values::NO_OP_KEY;

/// Where a watch starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchStart {
    /// With the next change.
    Latest,
    /// With the current values.
    Retained,
    /// With the change at this offset.
    At(u64),
}

/// A key's current value, as its version and the offset of the record that holds it.
pub type Held = (u64, u64);

/// The starting point of a new watch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchOpened {
    /// The offset of the next change.
    pub end: u64,
    /// The values as of `end` by ascending version, if the watch starts with them.
    pub snapshot: Option<Arc<[Held]>>,
}

/// One key, or all keys with a prefix.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchFilter {
    pub key: Arc<str>,
    pub is_prefix: bool,
}

impl WatchFilter {
    pub fn matches(&self, key: &str) -> bool {
        match self.is_prefix {
            true => key.starts_with(&*self.key),
            false => key == &*self.key,
        }
    }
}

/// The key that a record changes. `None` for compaction's copies, undecodable records, and the deletes of `NO_OP_KEY`
/// that a leader writes only to get a record of its generation into the log.
pub fn changed_key(record: &[u8]) -> Option<&str> {
    match ValueRecord::decode(record).ok()? {
        ValueRecord::Put { key, .. } => copied_version(record).is_none().then_some(key),
        ValueRecord::Delete { key } => (!key.starts_with(NO_OP_KEY)).then_some(key),
    }
}

/// The event that a watching client receives for the record at `offset`; `None` if the record cannot be decoded.
pub fn event_of(offset: u64, record: &Bytes) -> Option<CacheEvent> {
    let (key, value, expires_at_ms) = match ValueRecord::decode(record).ok()? {
        ValueRecord::Put {
            key,
            expires_at_ms,
            value,
        } => (key, Some(value), expires_at_ms),
        ValueRecord::Delete { key } => (key, None, 0),
    };
    Some(CacheEvent {
        key: key.to_owned(),
        value: value.map(|value| Blob(record.slice_ref(value))),
        offset: copied_version(record).unwrap_or(offset),
        expires_at_millis: (expires_at_ms != 0).then_some(expires_at_ms),
    })
}
