//! Kinds 0x4612 and 0x4613: batches of several logs for one follower, and the one answer to them all.

use std::ops::Range;
use std::sync::LazyLock;

use bytes::{BufMut, Bytes, BytesMut};

use super::codes::{ErrorCode, ReplicaLog};
use super::decode::Fields;
use super::error::BodyError;
use super::kind::Kind;
use super::marks::{Mark, Marks, MarksView, RecordRole, TIME_BYTES};
use super::payloads::{COUNT_BYTES, Payloads, PayloadsIter};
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

/// The fields of a batch between its names and its payloads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchHead {
    pub log: ReplicaLog,
    pub shard: u32,
    pub generation: Generation,
    pub first_offset: u64,
    pub checksum: u64,
    pub commit: Option<u64>,
}

/// A [`LogBatch`] that stays in its frame. Each method that takes a `body` needs the one that it was read from.
#[derive(Debug, Clone)]
pub struct BatchInFrame {
    pub names: Option<Box<[Text; 3]>>,
    pub head: BatchHead,
    count: u32,
    /// Positions in the body.
    payloads_at: u32,
    marks_at: u32,
    marks_end: u32,
    has_times: bool,
    is_plain: bool,
}

fn read_names<S: FieldSource>(from: &mut S) -> Result<Option<Box<[Text; 3]>>, S::Error> {
    from.optional("names_present", "tenant_id", |from, _| {
        from.names().map(Box::new)
    })
}

impl BatchHead {
    #[inline]
    fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            log: from.log()?,
            shard: from.u32("shard")?,
            generation: Generation(from.u64("generation")?),
            first_offset: from.u64("first_offset")?,
            checksum: from.u64("checksum")?,
            commit: from.optional("commit_present", "commit_offset", S::u64)?,
        })
    }

    /// Writes what precedes a batch's payloads.
    #[inline]
    pub(super) fn put(&self, names: Option<[&str; 3]>, out: &mut BytesMut) {
        out.extend_from_slice(&[names.is_some().into()]);
        for name in names.into_iter().flatten() {
            super::encode::put_prefixed(name.as_bytes(), out);
        }
        let mut fixed = [0; 30];
        fixed[0] = self.log.code();
        fixed[1..5].copy_from_slice(&self.shard.to_be_bytes());
        fixed[5..13].copy_from_slice(&self.generation.0.to_be_bytes());
        fixed[13..21].copy_from_slice(&self.first_offset.to_be_bytes());
        fixed[21..29].copy_from_slice(&self.checksum.to_be_bytes());
        fixed[29] = self.commit.is_some().into();
        out.extend_from_slice(&fixed);
        if let Some(commit) = self.commit {
            out.extend_from_slice(&commit.to_be_bytes());
        }
    }

    fn into_batch(self, names: Option<Box<[Text; 3]>>, payloads: Payloads) -> LogBatch {
        LogBatch {
            names,
            log: self.log,
            shard: self.shard,
            generation: self.generation,
            first_offset: self.first_offset,
            checksum: self.checksum,
            commit: self.commit,
            payloads,
        }
    }
}

impl BatchInFrame {
    /// Validates a whole body of kind 0x4612, and returns its batches.
    pub fn read_all(body: Bytes) -> Result<Vec<Self>, BodyError> {
        let mut fields = Fields::new(body);
        fields.correlation()?;
        let batches = decode_list(&mut fields, Self::read)?;
        fields.finish().map(|()| batches)
    }

    #[inline]
    fn read(fields: &mut Fields) -> Result<Self, BodyError> {
        let names = read_names(fields)?;
        let head = BatchHead::read(fields)?;
        let payloads_at = fields.position() as u32;
        let (count, section_bytes) = Payloads::measure(fields.rest())?;
        fields.skip(section_bytes, "payloads")?;
        let marks_at = fields.position() as u32;
        let mut rest = fields.rest();
        let mut is_plain = true;
        for _ in 0..count {
            is_plain &= Mark::take(&mut rest)?.role == RecordRole::Plain;
        }
        fields.skip(fields.rest().len() - rest.len(), "marks")?;
        let marks_end = fields.position() as u32;
        let has_times = fields.flag("times_present")?;
        if has_times {
            fields.skip(TIME_BYTES * count as usize, "times")?;
        }
        Ok(Self {
            names,
            head,
            count,
            payloads_at,
            marks_at,
            marks_end,
            has_times,
            is_plain,
        })
    }

    /// Whether all its records have the role [`RecordRole::Plain`].
    pub fn is_plain(&self) -> bool {
        self.is_plain
    }

    pub fn record_count(&self) -> u64 {
        self.count.into()
    }

    /// The size of its payloads, marks and times.
    #[inline]
    pub fn wire_bytes(&self) -> usize {
        (self.marks_end - self.payloads_at) as usize + self.times().len()
    }

    #[inline]
    fn times(&self) -> Range<usize> {
        let start = self.marks_end as usize + 1;
        start..start + usize::from(self.has_times) * TIME_BYTES * self.count as usize
    }

    #[inline]
    pub fn records<'a>(&self, body: &'a [u8]) -> PayloadsIter<'a> {
        PayloadsIter::of(
            &body[self.payloads_at as usize..self.marks_at as usize],
            self.count,
        )
    }

    #[inline]
    pub fn marks<'a>(&self, body: &'a [u8]) -> MarksView<'a> {
        MarksView {
            section: &body[self.marks_at as usize..self.marks_end as usize],
            times: &body[self.times()],
        }
    }

    pub fn passes_checksum(&self, body: &[u8]) -> bool {
        let content = &body[self.payloads_at as usize..self.marks_end as usize];
        checksum_of(content, (self.marks_at - self.payloads_at) as usize) == self.head.checksum
    }

    pub fn to_batch(&self, body: &Bytes) -> LogBatch {
        let section = body.slice(self.payloads_at as usize..self.marks_at as usize);
        let marks = Marks::of_frame(
            Kind::MultiRecords,
            body.slice(self.marks_at as usize..self.marks_end as usize),
            self.has_times.then(|| body.slice(self.times())),
        );
        let payloads = Payloads::unmarked(section, self.count).with_marks(marks);
        self.head.into_batch(self.names.clone(), payloads)
    }
}

/// The batch checksum of a payload section that is followed by its marks, which begin at `marks_at`.
pub(super) fn checksum_of(content: &[u8], marks_at: usize) -> u64 {
    let has_marks = content[marks_at..].iter().any(|byte| *byte != 0);
    let end = if has_marks { content.len() } else { marks_at };
    // A new hasher would ask for the CPU's features each time.
    static EMPTY: LazyLock<crc32fast::Hasher> = LazyLock::new(crc32fast::Hasher::new);
    let mut hasher = EMPTY.clone();
    hasher.update(&content[COUNT_BYTES..end]);
    hasher.finalize().into()
}

impl LogBatch {
    /// Reads the fields before the marks.
    pub(super) fn read<S: FieldSource>(from: &mut S) -> Result<Self, S::Error> {
        let names = read_names(from)?;
        Ok(BatchHead::read(from)?.into_batch(names, from.payloads()?))
    }

    pub(super) fn decode(fields: &mut Fields) -> Result<Self, BodyError> {
        Ok(BatchInFrame::read(fields)?.to_batch(fields.body()))
    }

    pub(super) fn put(&self, out: &mut BytesMut) {
        let names = self
            .names
            .as_ref()
            .map(|names| names.each_ref().map(Text::as_str));
        let head = BatchHead {
            log: self.log,
            shard: self.shard,
            generation: self.generation,
            first_offset: self.first_offset,
            checksum: self.checksum,
            commit: self.commit,
        };
        head.put(names, out);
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
        out.extend_from_slice(&[self.refusal.is_some().into()]);
        if let Some(code) = self.refusal {
            out.put_u16(code.code());
        }
        out.extend_from_slice(&self.offset.to_be_bytes());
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
