//! A block: consecutive records of one log with their metadata and times, as they travel and as they are stored.

use bytes::{BufMut, Bytes};
use felix_uring_protocol::wire::internal::{Marks, Payloads};
use storage_uring::ReadBatch;

use super::{FormatError, digest};
use crate::stream::{Label, marks_of};

/// The payload bytes that a broker reads for one block, unless the first record is larger.
pub const BLOCK_BYTES: usize = 1 << 20;
pub const BLOCK_RECORDS: usize = 16_384;

/// A validated block of at least one record.
#[derive(Debug, Clone)]
pub struct Block {
    bytes: Bytes,
    pub payloads: Payloads,
    pub marks: Marks,
}

impl Block {
    pub fn decode(bytes: Bytes) -> Result<Self, FormatError> {
        Self::parse(bytes).ok_or(FormatError::Damaged("a block does not hold whole records"))
    }

    fn parse(bytes: Bytes) -> Option<Self> {
        let (payloads, end) = Payloads::parse_at(&bytes, 0).ok()?;
        let mut times = bytes.slice(end..);
        let section = times.split_to(Marks::measure(&times, payloads.len()).ok()?);
        let is_whole = !payloads.is_empty() && times.len() == 8 * payloads.len();
        let marks = Marks {
            section,
            is_hashed: true,
            times: Some(times),
        };
        is_whole.then_some(Self {
            bytes,
            payloads,
            marks,
        })
    }

    /// `None` if there are no records.
    pub(super) fn of_records<'a>(
        records: impl Iterator<Item = (impl AsRef<[u8]>, Label<'a>)>,
    ) -> Option<Self> {
        let (mut payloads, mut marks, mut times) = (Vec::new(), Vec::new(), Vec::new());
        for (payload, label) in records {
            payloads.push(payload);
            label.mark.put(&mut marks);
            times.put_u64(label.time_us);
        }
        Self::parse(encode(&payloads, &marks, &times))
    }

    pub(super) fn records(&self) -> impl Iterator<Item = (&[u8], Label<'_>)> {
        let labels = self.marks.iter().map(|(mark, time)| Label {
            is_replicated: true,
            mark,
            time_us: time.unwrap_or(0),
        });
        self.payloads.iter().zip(labels)
    }

    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The number of records.
    pub fn count(&self) -> u64 {
        self.payloads.len() as u64
    }

    /// The block without its first `count` records; `None` if none is left.
    pub fn skip(self, count: u64) -> Option<Self> {
        match count {
            0 => Some(self),
            _ => Self::of_records(self.records().skip(count as usize)),
        }
    }

    /// A digest of the last record and its append time. Two logs that agree in this at one offset share their history
    /// up to it.
    pub fn fingerprint(&self) -> u64 {
        let last = self.records().last();
        last.map_or(0, |(payload, label)| {
            digest(&[&label.time_us.to_be_bytes(), payload])
        })
    }
}

/// Encodes the first records of a read as a block.
pub fn encode_batch(mut batch: ReadBatch) -> Bytes {
    batch.records.truncate(BLOCK_RECORDS);
    let marks = marks_of(&batch);
    encode(
        &batch.records,
        &marks.section,
        &marks.times.unwrap_or_default(),
    )
}

fn encode(payloads: &[impl AsRef<[u8]>], marks: &[u8], times: &[u8]) -> Bytes {
    let payload_bytes: usize = payloads.iter().map(|it| 4 + it.as_ref().len()).sum();
    let mut out = Vec::with_capacity(4 + payload_bytes + marks.len() + times.len());
    out.put_u32(payloads.len() as u32);
    for payload in payloads {
        out.put_u32(payload.as_ref().len() as u32);
        out.put_slice(payload.as_ref());
    }
    out.put_slice(marks);
    out.put_slice(times);
    out.into()
}
