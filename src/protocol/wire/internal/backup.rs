//! The request and the answer with which `felix-uring backup` reads and restores logs.

use bytes::{BufMut, Bytes, BytesMut};

use super::codes::{ReplicaLog, wire_codes};
use super::encode::put_shard_ref;
use super::error::BodyError;
use super::message::ShardRef;
use super::source::FieldSource;
use crate::ids::CorrelationId;

wire_codes! {
    /// What a [`BackupRequest`] asks for.
    BackupOp: u8 {
        /// The committed offsets of a leader's log. The answer's data is the log's generation history.
        Bounds = 1,
        /// One block of a leader's records from `offset` on, and below the offset `argument`.
        Read = 2,
        /// Starts or resumes a log that begins at `offset`, for the restore whose id is `argument`.
        Open = 3,
        /// Stores the block in `data` at `offset`, for the restore whose id is `argument`.
        Append = 4,
        /// Fails if `Open` would refuse the log because of its records. Changes nothing.
        Check = 5,
        /// Fails unless the broker has a route to the shard. An `argument` other than 0 asks about the broker instead.
        Route = 6,
    }
}

/// Kind 0x4620.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BackupRequest {
    pub correlation: CorrelationId,
    pub shard: ShardRef,
    pub log: ReplicaLog,
    pub op: BackupOp,
    pub offset: u64,
    pub argument: u64,
    pub data: Bytes,
}

/// Kind 0x4621, after the correlation id.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BackupAnswer {
    /// The log start offset.
    pub base: u64,
    /// One past the last durable record of the log.
    pub end: u64,
    pub data: Bytes,
}

impl BackupRequest {
    pub(super) fn read<S: FieldSource>(
        correlation: CorrelationId,
        fields: &mut S,
    ) -> Result<Self, S::Error> {
        let unknown = |_| BodyError::BadValue { field: "op" };
        Ok(Self {
            correlation,
            shard: fields.shard_ref()?,
            log: fields.log()?,
            op: fields.code("op", BackupOp::from_code, unknown)?,
            offset: fields.u64("offset")?,
            argument: fields.u64("argument")?,
            data: fields.bytes("data")?,
        })
    }

    /// Writes the fields between the correlation id and the bytes of `data`.
    pub(super) fn put_head(&self, out: &mut BytesMut) {
        put_shard_ref(&self.shard, out);
        out.put_slice(&[self.log.code(), self.op.code()]);
        out.put_u64(self.offset);
        out.put_u64(self.argument);
        out.put_u32(self.data.len() as u32);
    }
}

impl BackupAnswer {
    pub(super) fn read<S: FieldSource>(fields: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            base: fields.u64("base_offset")?,
            end: fields.u64("log_end")?,
            data: fields.bytes("data")?,
        })
    }

    /// Writes the fields between the correlation id and the bytes of `data`.
    pub(super) fn put_head(&self, out: &mut BytesMut) {
        out.put_u64(self.base);
        out.put_u64(self.end);
        out.put_u32(self.data.len() as u32);
    }
}
