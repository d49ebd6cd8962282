//! Kinds 0x4612 and 0x4613: batches of several logs for one follower, and the one answer to them all.

use bytes::{BufMut, BytesMut};

use super::codes::{ErrorCode, ReplicaLog};
use super::decode::Fields;
use super::error::BodyError;
use super::kind::ExtensionKind;
use super::marks::Marks;
use super::payloads::Payloads;
use super::source::FieldSource;
use super::text::Text;
use crate::ids::Generation;

/// A frame with more batches does not decode.
pub const MAX_SHARED_BATCHES: usize = 256;

/// One batch of the frame. It means the same as one of kind 36 without generations; without times, as one of kind 32.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogBatch {
    /// Tenant, namespace and name; `None` repeats those of the batch before. Before the first they are empty.
    pub names: Option<Box<[Text; 3]>>,
    pub log: ReplicaLog,
    pub shard: u32,
    pub generation: Generation,
    pub first_offset: u64,
    pub checksum: u64,
    pub commit: Option<u64>,
    pub payloads: Payloads,
}

/// The answer to one batch: its durable offset, or a refusal and its expected offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchAnswer {
    pub refusal: Option<ErrorCode>,
    pub offset: u64,
}

impl LogBatch {
    /// Reads the fields before the marks.
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            names: from.optional("names_present", "tenant_id", |it, _| {
                it.names().map(Box::new)
            })?,
            log: from.log()?,
            shard: from.u32("shard")?,
            generation: Generation(from.u64("generation")?),
            first_offset: from.u64("first_offset")?,
            checksum: from.u64("checksum")?,
            commit: from.optional("commit_present", "commit_offset", S::u64)?,
            payloads: from.payloads()?,
        })
    }

    pub(super) fn decode(fields: &mut Fields) -> Result<Self, BodyError> {
        let mut batch = Self::read(fields)?;
        let count = batch.payloads.len();
        let section = fields.take(Marks::measure(fields.rest(), count)?, "marks")?;
        let times = fields.optional("times_present", "times", |it, name| {
            it.take(8 * count, name)
        })?;
        let marks = Marks::of_frame(ExtensionKind::MultiRecords, section, times);
        batch.payloads = batch.payloads.with_marks(marks);
        Ok(batch)
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.names.is_some().into());
        for name in self.names.iter().flat_map(|it| it.iter()) {
            super::encode::put_prefixed(name.as_str().as_bytes(), out);
        }
        out.put_u8(self.log.code());
        out.put_u32(self.shard);
        for number in [self.generation.0, self.first_offset, self.checksum] {
            out.put_u64(number);
        }
        out.put_u8(self.commit.is_some().into());
        if let Some(commit) = self.commit {
            out.put_u64(commit);
        }
        out.put_slice(self.payloads.as_wire());
        let marks = self.payloads.marks();
        match marks {
            Some(marks) => out.put_slice(&marks.section),
            None => out.put_bytes(0, self.payloads.len()),
        }
        let times = marks.and_then(|it| it.times.as_deref());
        out.put_u8(times.is_some().into());
        out.put_slice(times.unwrap_or_default());
    }
}

impl BatchAnswer {
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            refusal: from.optional("refused", "code", |it, _| it.error_code())?,
            offset: from.u64("offset")?,
        })
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        out.put_u8(self.refusal.is_some().into());
        if let Some(code) = self.refusal {
            out.put_u16(code.code());
        }
        out.put_u64(self.offset);
    }
}

/// Reads a count and that many items.
pub(super) fn decode_list<T>(
    fields: &mut Fields,
    read: impl Fn(&mut Fields) -> Result<T, BodyError>,
) -> Result<Vec<T>, BodyError> {
    let count = fields.u32("count")? as usize;
    if count > MAX_SHARED_BATCHES.min(fields.rest().len()) {
        return Err(BodyError::BadValue { field: "count" });
    }
    let mut items = Vec::with_capacity(count);
    for _ in 0..count {
        items.push(read(fields)?);
    }
    Ok(items)
}
