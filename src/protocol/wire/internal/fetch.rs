//! The request that reads a range of any replica's log, as records or as digests, and its answer.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::codes::{ReplicaLog, wire_codes};
use super::encode::{put_optional_u64, put_shard_ref};
use super::error::BodyError;
use super::message::ShardRef;
use super::source::FieldSource;
use crate::ids::{CorrelationId, Generation};

wire_codes! {
    /// The form in which a [`FetchAnswer`] holds the records.
    FetchForm: u8 {
        /// One block, as in a backup: payloads, metadata and times.
        Records = 1,
        /// Their size, and digests that are equal on replicas with equal records.
        Digest = 2,
        /// No records. The leader of the request's generation lets a damaged replica open again.
        Reopen = 3,
        /// No records. The leader answers the first range of which no replica has a good copy as `base..next`. If it knows
        /// which keys of a stream's state depend on that range, `data` says so as text.
        NextLoss = 4,
        /// No records. The leader gives up the first of these lost records, and answers them as `base..next`.
        AcceptLoss = 5,
        /// No records. The successor of a cache's leader answers the offsets that it has yet to load as `base..next`. The
        /// range is empty once a hand-over has nothing to wait for.
        Unloaded = 6,
    }
}

/// Kind 0x4622. With an empty range it asks only for the replica's offsets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FetchRequest {
    pub correlation: CorrelationId,
    /// Its generation counts only with [`FetchForm::Reopen`]. The answer names the replica's.
    pub shard: ShardRef,
    pub log: ReplicaLog,
    pub form: FetchForm,
    pub from: u64,
    pub end: u64,
}

/// Kind 0x4623, after the correlation id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FetchAnswer {
    /// The shard's generation in the broker's catalog; 0 if that lacks the shard.
    pub generation: Generation,
    /// The log start offset.
    pub base: u64,
    /// One past the last durable record.
    pub tail: u64,
    /// The commit offset that the replica knows; 0 if it knows none.
    pub commit: u64,
    /// Below this offset the log is known to equal that of the leader of `generation`. An open leader names its tail.
    pub matched: Option<u64>,
    /// The generation of the first requested record, or of the last record if the log ends before that.
    pub writer: Option<Generation>,
    /// The log is closed because of damage, so its offsets may say less than it once held.
    pub is_damaged: bool,
    /// The first record that is not in `data` is held but cannot be read.
    pub is_unreadable: bool,
    /// One past the last record in `data`. It may lie before the end of the requested range. If the first of
    /// the requested [`FetchForm::Records`] is unreadable, so are all below this offset.
    pub next: u64,
    /// The records from the requested offset up to `next`; empty if there are none.
    pub data: Bytes,
}

impl FetchRequest {
    /// A request for the durable records among `offsets`, committed or not.
    pub fn new(
        correlation: CorrelationId,
        shard: ShardRef,
        log: ReplicaLog,
        form: FetchForm,
        offsets: Range<u64>,
    ) -> Self {
        Self {
            correlation,
            shard,
            log,
            form,
            from: offsets.start,
            end: offsets.end,
        }
    }

    pub(super) fn read<S: FieldSource>(
        correlation: CorrelationId,
        fields: &mut S,
    ) -> Result<Self, S::Error> {
        let unknown = |_| BodyError::BadValue { field: "form" };
        Ok(Self {
            correlation,
            shard: fields.shard_ref()?,
            log: fields.log()?,
            form: fields.code("form", FetchForm::from_code, unknown)?,
            from: fields.u64("from")?,
            end: fields.u64("end")?,
        })
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        put_shard_ref(&self.shard, out);
        out.put_slice(&[self.log.code(), self.form.code()]);
        out.put_u64(self.from);
        out.put_u64(self.end);
    }
}

impl FetchAnswer {
    /// The offset below which the records are committed or matched. Those above may be a former leader's surplus.
    pub fn settled(&self) -> u64 {
        self.commit.max(self.matched.unwrap_or(0))
    }

    pub(super) fn read<S: FieldSource>(fields: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            generation: Generation(fields.u64("generation")?),
            base: fields.u64("base_offset")?,
            tail: fields.u64("log_end")?,
            commit: fields.u64("commit_offset")?,
            next: fields.u64("next_offset")?,
            is_damaged: fields.flag("damaged")?,
            is_unreadable: fields.flag("unreadable")?,
            matched: fields.optional("present", "matched_offset", S::u64)?,
            writer: fields
                .optional("present", "record_generation", S::u64)?
                .map(Generation),
            data: fields.bytes("data")?,
        })
    }

    /// Writes the fields between the correlation id and the bytes of `data`.
    pub(super) fn put_head(&self, out: &mut BytesMut) {
        for number in [
            self.generation.0,
            self.base,
            self.tail,
            self.commit,
            self.next,
        ] {
            out.put_u64(number);
        }
        out.put_slice(&[self.is_damaged, self.is_unreadable].map(u8::from));
        put_optional_u64(self.matched, out);
        put_optional_u64(self.writer.map(|writer| writer.0), out);
        out.put_u32(self.data.len() as u32);
    }
}
