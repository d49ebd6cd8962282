//! What the index of a cursor log knows beyond its keys and values: the groups' names in order, and the progress of the
//! groups whose records are updates (see `group/cursor.rs`).

use std::collections::{BTreeSet, HashMap};
use std::ops::Bound;
use std::sync::OnceLock;

use bytes::Bytes;
use felix_uring_protocol::limits::MAX_RECORD_BYTES;

use crate::group::cursor::Cursor;

/// A value of this size is kept decoded, so that each report of the group's lag need not decode it.
const LARGE_BYTES: usize = 1024;
/// The memory of one range or failure count.
const ITEM_BYTES: usize = 32;
/// The least that one takes in a stored value.
const STORED_ITEM_BYTES: usize = 6;

#[derive(Debug, Default)]
pub(super) struct Cursors {
    /// In order, so that a page of a listing need not visit all groups.
    names: BTreeSet<Box<str>>,
    decoded: HashMap<Box<str>, Decoded>,
    decoded_items: usize,
}

/// A group's whole value, with all updates since.
#[derive(Debug)]
struct Decoded {
    cursor: Cursor,
    /// `None` while there is no update. Otherwise `cursor` as a whole value, once somebody has needed that.
    merged: Option<OnceLock<Bytes>>,
    /// The value of the group's latest write, if no other was in flight when it began.
    staged: Option<Bytes>,
}

impl Cursors {
    /// Applies a put that follows the value `before`. Returns whether it is an update, which needs the earlier records.
    pub(super) fn insert(&mut self, name: &str, value: &[u8], before: Option<&Bytes>) -> bool {
        if before.is_none() {
            self.names.insert(name.into());
        }
        let earlier = self.take_decoded(name);
        // Loading the group reports a value that does not decode.
        let Some(cursor) = Cursor::decode(value) else {
            return false;
        };
        if !cursor.is_update {
            if value.len() >= LARGE_BYTES {
                self.keep_decoded(name, cursor, None);
            }
            return false;
        }
        // The whole value is missing if the log has been trimmed past it.
        let earlier = earlier.or_else(|| Cursor::decode(before?));
        let mut whole = earlier.unwrap_or_else(|| Cursor::at(0, cursor.generation));
        whole.merge(cursor);
        self.keep_decoded(name, whole, Some(OnceLock::new()));
        true
    }

    pub(super) fn remove(&mut self, name: &str) {
        self.names.remove(name);
        self.take_decoded(name);
    }

    fn take_decoded(&mut self, name: &str) -> Option<Cursor> {
        let cursor = self.decoded.remove(name)?.cursor;
        self.decoded_items -= cursor.progress.items();
        Some(cursor)
    }

    fn keep_decoded(&mut self, name: &str, cursor: Cursor, merged: Option<OnceLock<Bytes>>) {
        self.decoded_items += cursor.progress.items();
        let decoded = Decoded {
            cursor,
            merged,
            staged: None,
        };
        self.decoded.insert(name.into(), decoded);
    }

    /// Call it whenever a write of the group begins, with the value if it is the only one in flight.
    pub(super) fn set_staged(&mut self, name: &str, value: Option<Bytes>) {
        if let Some(decoded) = self.decoded.get_mut(name) {
            decoded.staged = value;
        }
    }

    /// The whole value with which compaction replaces a group's records, if some of them are updates.
    ///
    /// It follows an update in flight in the log, so it includes that. A busy group always has one, and would otherwise
    /// never be compacted. `None` if another write is in flight.
    pub(super) fn copy(&self, name: &str, is_staged: bool) -> Option<Bytes> {
        if !is_staged {
            return self.merged(name).cloned();
        }
        let decoded = self.decoded.get(name)?;
        let staged = Cursor::decode(decoded.staged.as_ref()?);
        let update = staged.filter(|staged| staged.is_update)?;
        let mut whole = decoded.cursor.clone();
        whole.merge(update);
        Some(whole.encode())
    }

    /// The whole value of a group whose latest record is an update.
    pub(super) fn merged(&self, name: &str) -> Option<&Bytes> {
        let decoded = self.decoded.get(name)?;
        let merged = decoded.merged.as_ref()?;
        Some(merged.get_or_init(|| decoded.cursor.encode()))
    }

    pub(super) fn decoded(&self, name: &str) -> Option<&Cursor> {
        self.decoded.get(name).map(|decoded| &decoded.cursor)
    }

    /// The least size of the whole value of a group that has updates.
    pub(super) fn least_bytes(&self, name: &str) -> u32 {
        let items = self
            .decoded(name)
            .map_or(0, |cursor| cursor.progress.items());
        (items * STORED_ITEM_BYTES).min(MAX_RECORD_BYTES as usize) as u32
    }

    pub(super) fn names_after<'a>(&'a self, after: &'a str) -> impl Iterator<Item = &'a str> {
        let later = (Bound::Excluded(after), Bound::Unbounded);
        self.names.range::<str, _>(later).map(|name| &**name)
    }

    /// The memory of the decoded values.
    pub(super) fn bytes(&self) -> usize {
        self.decoded_items * ITEM_BYTES
    }
}
