//! The record of an atomic commit: an event, and the changes of the shard's state that go with it.
//!
//! ```text
//! version u8 = 1 | event | changes
//! change: 0 (put) | key | value, or 1 (delete) | key
//! ```
//!
//! Event, key and value are each a little-endian u32 length and as many bytes.

use bytes::BufMut;

use felix_uring_protocol::wire::client::messages::StateChange;

pub const COMMIT_VERSION: u8 = 1;
const PUT: u8 = 0;
const DELETE: u8 = 1;

/// A stored commit.
#[derive(Debug, Clone)]
pub struct CommitRecord<'a> {
    pub event: &'a [u8],
    changes: &'a [u8],
}

fn take<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (len, rest) = bytes.split_first_chunk()?;
    let (taken, rest) = rest.split_at_checked(u32::from_le_bytes(*len) as usize)?;
    *bytes = rest;
    Some(taken)
}

fn put(out: &mut Vec<u8>, bytes: &[u8]) {
    out.put_u32_le(bytes.len() as u32);
    out.put_slice(bytes);
}

impl<'a> CommitRecord<'a> {
    /// Encodes a commit. Its event, keys and values come from one client frame, so their lengths fit a `u32`.
    pub fn encode(event: &[u8], changes: &[StateChange]) -> Vec<u8> {
        let mut out = vec![COMMIT_VERSION];
        put(&mut out, event);
        for change in changes {
            match change {
                StateChange::Put { key, value } => Self::encode_put(&mut out, key, &value.0),
                StateChange::Delete { key } => {
                    out.put_u8(DELETE);
                    put(&mut out, key.as_bytes());
                }
            }
        }
        out
    }

    pub(super) fn encode_put(out: &mut Vec<u8>, key: &str, value: &[u8]) {
        out.put_u8(PUT);
        put(out, key.as_bytes());
        put(out, value);
    }

    /// The bytes after the changes that the iterator has consumed.
    pub(super) fn rest(&self) -> &'a [u8] {
        self.changes
    }

    /// Parses a commit. A record with another layout is treated as one event without changes; followers
    /// refuse such records (see [`Self::is_valid`]).
    pub fn read(record: &'a [u8]) -> Self {
        Self::split(record).unwrap_or(Self {
            event: record,
            changes: &[],
        })
    }

    fn split(record: &'a [u8]) -> Option<Self> {
        let mut changes = record.strip_prefix(&[COMMIT_VERSION])?;
        let event = take(&mut changes)?;
        Some(Self { event, changes })
    }

    /// Whether `record` is a well-formed commit with no trailing bytes.
    pub(crate) fn is_valid(record: &'a [u8]) -> bool {
        Self::split(record).is_some_and(|mut it| {
            while it.next().is_some() {}
            it.changes.is_empty()
        })
    }

    /// The value that the commit leaves under `key`; `None` if it deletes the key or does not change it.
    pub fn value_of(self, key: &str) -> Option<&'a [u8]> {
        self.filter(|(changed, _)| *changed == key).last()?.1
    }
}

/// The changes in order: a key, and its value unless it is deleted.
impl<'a> Iterator for CommitRecord<'a> {
    type Item = (&'a str, Option<&'a [u8]>);

    fn next(&mut self) -> Option<Self::Item> {
        let (operation, mut rest) = self.changes.split_first()?;
        let key = std::str::from_utf8(take(&mut rest)?).ok()?;
        let value = match *operation {
            PUT => Some(take(&mut rest)?),
            DELETE => None,
            _ => return None,
        };
        self.changes = rest;
        Some((key, value))
    }
}
