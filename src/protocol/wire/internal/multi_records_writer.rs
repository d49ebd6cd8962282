//! Encodes frames of kind 0x4612 straight from stored records.

use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::header::{CORRELATION_BYTES, HEADER_BYTES, Header};
use super::kind::Kind;
use super::marks::TIME_BYTES;
use super::multi_records::{BatchHead, LogBatch, checksum_of};
use super::payloads::{COUNT_BYTES, PREFIX_BYTES};
use crate::ids::CorrelationId;

/// Encodes what follows the head of a batch, one record at a time. It keeps all batches until [`Self::clear`].
#[derive(Debug, Default)]
pub struct BatchEncoder {
    bytes: Vec<u8>,
    /// Of the batch that is being encoded.
    start: usize,
    marks: Vec<u8>,
    times: Vec<u8>,
}

/// A batch in a [`BatchEncoder`].
#[derive(Debug, Clone)]
pub struct EncodedBatch {
    range: Range<usize>,
    pub checksum: u64,
    /// The size of its payload section.
    pub section_bytes: usize,
    /// The payloads' own bytes.
    pub payload_bytes: usize,
}

impl EncodedBatch {
    /// The size of its payloads, marks and times.
    pub fn wire_bytes(&self) -> usize {
        self.range.len() - 1
    }
}

impl BatchEncoder {
    /// Begins a batch, and discards one that was not finished.
    #[inline]
    pub fn begin(&mut self) {
        self.bytes.truncate(self.start);
        self.bytes.extend_from_slice(&[0; COUNT_BYTES]);
        self.marks.clear();
        self.times.clear();
    }

    /// Adds a record, whose `mark` is encoded already. The caller keeps the batch within the limits of a frame.
    #[inline]
    pub fn push(&mut self, payload: &[u8], mark: &[u8], time_us: u64) {
        self.bytes
            .extend_from_slice(&(payload.len() as u32).to_be_bytes());
        self.bytes.extend_from_slice(payload);
        self.marks.extend_from_slice(mark);
        self.times.extend_from_slice(&time_us.to_be_bytes());
    }

    #[inline]
    pub fn finish(&mut self) -> EncodedBatch {
        let start = self.start;
        let count = self.times.len() / TIME_BYTES;
        self.bytes[start..][..COUNT_BYTES].copy_from_slice(&(count as u32).to_be_bytes());
        let section_bytes = self.bytes.len() - start;
        self.bytes.extend_from_slice(&self.marks);
        let checksum = checksum_of(&self.bytes[start..], section_bytes);
        self.bytes.push(true.into());
        self.bytes.extend_from_slice(&self.times);
        self.start = self.bytes.len();
        EncodedBatch {
            range: start..self.start,
            checksum,
            section_bytes,
            payload_bytes: section_bytes - COUNT_BYTES - PREFIX_BYTES * count,
        }
    }

    /// Discards all batches, and keeps at most `kept_bytes` of their memory.
    pub fn clear(&mut self, kept_bytes: usize) {
        self.start = 0;
        self.bytes.clear();
        self.bytes.shrink_to(kept_bytes);
    }
}

/// Builds a frame. The caller keeps it within [`MAX_SHARED_BATCHES`](super::MAX_SHARED_BATCHES) and the size of a frame.
#[derive(Debug)]
pub struct MultiRecordsWriter {
    frame: BytesMut,
    count: u32,
}

impl MultiRecordsWriter {
    pub fn with_capacity(bytes: usize) -> Self {
        let mut frame = BytesMut::with_capacity(bytes);
        frame.put_bytes(0, HEADER_BYTES + CORRELATION_BYTES + size_of::<u32>());
        Self { frame, count: 0 }
    }

    pub fn push(&mut self, batch: &LogBatch) {
        batch.put(&mut self.frame);
        self.count += 1;
    }

    /// Adds a batch of `encoder`. `names` are as in [`LogBatch`].
    #[inline]
    pub fn push_encoded(
        &mut self,
        names: Option<[&str; 3]>,
        head: &BatchHead,
        encoder: &BatchEncoder,
        batch: &EncodedBatch,
    ) {
        head.put(names, &mut self.frame);
        self.frame
            .extend_from_slice(&encoder.bytes[batch.range.clone()]);
        self.count += 1;
    }

    /// The whole frame. It is copied only if it would keep more than twice its size allocated.
    pub fn finish(mut self, correlation: CorrelationId) -> Bytes {
        let header = Header {
            kind: Kind::MultiRecords.code(),
            length_bytes: (self.frame.len() - HEADER_BYTES) as u32,
        };
        let mut front = &mut self.frame[..];
        front.put_slice(&header.to_bytes());
        front.put_u64(correlation.0);
        front.put_u32(self.count);
        if self.frame.capacity() > 2 * self.frame.len() {
            return Bytes::copy_from_slice(&self.frame);
        }
        self.frame.freeze()
    }
}
