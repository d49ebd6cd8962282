//! Copy records, which repeat a stream shard's key-value state and the states of its idempotent producers, so that
//! retention may trim the originals. A copy record takes an offset but is not delivered as an event.
//!
//! ```text
//! a commit with an empty event and a put for each key | 2 | events end u64 | last commit + 1, or 0: u64 |
//! the version of each key: u64 | producers | perhaps a checkpoint
//! ```
//!
//! Numbers are little-endian. The record is labelled as a commit, and the label names a publisher that no client can
//! be. A follower that runs an older release refuses it because of the bytes after the puts.

use bytes::{Buf, BufMut};
use felix_uring_protocol::wire::internal::{Mark, RecordRole};

use super::checkpoint::Checkpoint;
use super::commit::CommitRecord;
use super::floor::HeadTrim;
use super::producers::Snapshot;

/// The byte that follows the last put. It cannot be mistaken for a change of a key, which begins with 0 (put) or 1
/// (delete).
const TRAILER: u8 = 2;

pub const COPY_MARK: Mark<'static> = Mark {
    role: RecordRole::Commit,
    // Not UTF-8, so it cannot equal a client's publisher name, which comes from the client's token.
    publisher: Some(b"\xFFcopy"),
};

#[derive(Debug, Clone, Default)]
pub(super) struct CopyRecord<K> {
    /// The offset after the last event before this record. Only copy records lie between that offset and this record.
    pub events_end: u64,
    pub last_commit: Option<u64>,
    /// Each key with its version: the offset of the commit that wrote its value.
    pub keys: Vec<(K, u64)>,
    pub producers: Vec<Snapshot>,
    pub checkpoint: Option<Checkpoint>,
    /// Stored in place of the event, which older releases ignore.
    pub trim: Option<HeadTrim>,
}

impl<K> CopyRecord<K> {
    /// Whether this is an [`empty_copy`], which stands for a lost record.
    pub(super) fn is_placeholder(&self) -> bool {
        self.keys.is_empty()
            && self.producers.is_empty()
            && self.checkpoint.is_none()
            && self.trim.is_none()
    }
}

impl CopyRecord<&str> {
    /// Encodes the copy record. `values` holds the value of each of `keys`, in the same order.
    pub(super) fn encode(&self, values: &[&[u8]]) -> Vec<u8> {
        let trim = self.trim.as_ref().map(HeadTrim::encode);
        let mut out = CommitRecord::encode(&trim.unwrap_or_default(), &[]);
        for ((key, _), value) in self.keys.iter().zip(values) {
            CommitRecord::encode_put(&mut out, key, value);
        }
        out.put_u8(TRAILER);
        out.put_u64_le(self.events_end);
        out.put_u64_le(self.last_commit.map_or(0, |it| it + 1));
        self.keys.iter().for_each(|it| out.put_u64_le(it.1));
        self.producers.iter().for_each(|it| it.put(&mut out));
        if let Some(checkpoint) = &self.checkpoint {
            Snapshot::of_checkpoint(checkpoint).put(&mut out);
        }
        out
    }
}

impl<'a, K: From<&'a str>> CopyRecord<K> {
    /// Decodes a copy record; `None` if it is malformed or has trailing bytes.
    pub(super) fn decode(record: &'a [u8]) -> Option<Self> {
        let mut commit = CommitRecord::read(record);
        let puts = commit.by_ref().map(|(key, value)| value.map(|_| key));
        let keys: Vec<&str> = puts.collect::<Option<_>>()?;
        let mut rest = commit.rest().strip_prefix(&[TRAILER])?;
        let mut number = || rest.try_get_u64_le().ok();
        let mut copy = Self {
            events_end: number()?,
            last_commit: number()?.checked_sub(1),
            keys: Vec::with_capacity(keys.len()),
            producers: Vec::new(),
            checkpoint: None,
            trim: HeadTrim::decode(commit.event),
        };
        for key in keys {
            copy.keys.push((key.into(), number()?));
        }
        while !rest.is_empty() {
            let snapshot = Snapshot::take(&mut rest)?;
            match snapshot.as_checkpoint() {
                None => copy.producers.push(snapshot),
                checkpoint => copy.checkpoint = checkpoint,
            }
        }
        Some(copy)
    }
}

/// A copy record of nothing, for a run of them that starts at `events_end`.
pub fn empty_copy(events_end: u64) -> Vec<u8> {
    let copy = CopyRecord::<&str> {
        events_end,
        ..CopyRecord::default()
    };
    copy.encode(&[])
}

/// Whether a record that is labelled as a commit is well-formed: as a copy record for `COPY_MARK`, else as a commit.
pub fn is_valid_commit(mark: Mark<'_>, record: &[u8]) -> bool {
    match mark == COPY_MARK {
        true => CopyRecord::<&str>::decode(record).is_some(),
        false => CommitRecord::is_valid(record),
    }
}

/// For a restore that keeps only the offsets `kept`: re-encodes the copy record `record` with only the values that were
/// written below `kept.start`, since their commits are not restored. `None` if there are no such values.
pub(crate) fn copy_of_trimmed_state(record: &[u8], kept: std::ops::Range<u64>) -> Option<Vec<u8>> {
    let copy = CopyRecord::<&str>::decode(record)?;
    let values = CommitRecord::read(record).filter_map(|(_, value)| value);
    let entries = copy.keys.into_iter().zip(values);
    let (keys, values): (Vec<_>, Vec<_>) = entries
        .filter(|((_, version), _)| *version < kept.start)
        .unzip();
    let reduced = CopyRecord {
        events_end: kept.end,
        last_commit: copy.last_commit.filter(|it| *it < kept.end),
        keys,
        ..CopyRecord::default()
    };
    (!values.is_empty()).then(|| reduced.encode(&values))
}

/// Re-encodes a copy record for a log whose offsets have all moved up by `shift`.
pub(crate) fn shifted_copy(record: &[u8], shift: u64) -> Option<Vec<u8>> {
    let mut copy = CopyRecord::<&str>::decode(record)?;
    let of_checkpoint = copy.checkpoint.iter_mut().flat_map(|it| {
        let ends = it.older_copies.iter_mut().map(|it| &mut it.0);
        ends.chain([&mut it.floor])
    });
    std::iter::once(&mut copy.events_end)
        .chain(&mut copy.last_commit)
        .chain(copy.keys.iter_mut().map(|it| &mut it.1))
        .chain(copy.producers.iter_mut().flat_map(Snapshot::offsets_mut))
        .chain(of_checkpoint)
        .chain(
            copy.trim
                .iter_mut()
                .flat_map(|it| [&mut it.at, &mut it.before]),
        )
        .try_for_each(|it| {
            it.checked_add(shift)
                .filter(|sum| *sum < u64::MAX)
                .map(|sum| *it = sum)
        })?;
    let values = CommitRecord::read(record).filter_map(|(_, value)| value);
    Some(copy.encode(&Vec::from_iter(values)))
}
