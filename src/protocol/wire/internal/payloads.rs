//! A batch of payloads as the one contiguous section it travels as.
//!
//! The section is `u32 count`, then per payload `u32 length` and its bytes. The client
//! protocol's publish batch uses the identical section, so a forward ships the client's bytes
//! as they are. Invariant: the section was walked once from end to end at construction, so
//! [`Payloads::iter`] yields exactly [`Payloads::len`] slices.

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};

use super::error::{BodyError, EncodeError};
use super::marked_records::MAX_GENERATIONS;
use super::marks::Marks;
use crate::limits::{MAX_INTERNAL_BODY_BYTES, MAX_PAYLOADS};

pub(super) const COUNT_BYTES: usize = 4;
pub(super) const PREFIX_BYTES: usize = 4;
const FIELD: &str = "payloads";

/// A validated payload section. Cloning is a reference count.
#[derive(Clone, PartialEq, Eq)]
pub struct Payloads {
    section: Bytes,
    count: u32,
    trailer: Option<Arc<Trailer>>,
}

/// What travels with the payloads of a replicated batch.
#[derive(PartialEq, Eq)]
struct Trailer {
    marks: Option<Marks>,
    generations: Vec<(u64, u64)>,
}

impl Payloads {
    /// No payloads.
    pub const fn empty() -> Self {
        Self::unmarked(Bytes::from_static(&[0; COUNT_BYTES]), 0)
    }

    pub(super) const fn unmarked(section: Bytes, count: u32) -> Self {
        Self {
            section,
            count,
            trailer: None,
        }
    }

    /// Copies `payloads` into a new section.
    pub fn from_slices<I>(payloads: I) -> Result<Self, EncodeError>
    where
        I: IntoIterator,
        I::Item: AsRef<[u8]>,
    {
        let mut section = BytesMut::with_capacity(64);
        let count = Self::put_section(payloads, &mut section)?;
        Ok(Self::unmarked(section.freeze(), count))
    }

    /// The size of the section that holds these records.
    #[doc(hidden)]
    pub fn section_bytes(records: &[Bytes]) -> usize {
        let bytes: usize = records.iter().map(|it| PREFIX_BYTES + it.len()).sum();
        COUNT_BYTES + bytes
    }

    /// [`Self::from_slices`] in the spare capacity of `buffer`, whose content is discarded.
    #[doc(hidden)]
    pub fn from_records(records: &[Bytes], buffer: &mut BytesMut) -> Result<Self, EncodeError> {
        buffer.clear();
        let count = Self::put_section(records, buffer)?;
        Ok(Self::unmarked(buffer.split().freeze(), count))
    }

    /// Writes a section into an empty buffer, and returns its count.
    fn put_section(
        payloads: impl IntoIterator<Item = impl AsRef<[u8]>>,
        section: &mut BytesMut,
    ) -> Result<u32, EncodeError> {
        section.put_u32(0);
        let mut count = 0usize;
        for payload in payloads {
            let payload = payload.as_ref();
            count += 1;
            if count > MAX_PAYLOADS as usize {
                return Err(EncodeError::TooManyPayloads { count });
            }
            let bytes = section.len() + PREFIX_BYTES + payload.len();
            if bytes > MAX_INTERNAL_BODY_BYTES as usize {
                return Err(EncodeError::BodyTooLarge { bytes });
            }
            section.put_u32(payload.len() as u32);
            section.put_slice(payload);
        }
        section[..COUNT_BYTES].copy_from_slice(&(count as u32).to_be_bytes());
        Ok(count as u32)
    }

    /// Validates bytes that are one section and nothing else. No copy.
    pub fn from_wire_section(section: Bytes) -> Result<Self, BodyError> {
        let (payloads, end) = Self::parse_at(&section, 0)?;
        match section.len() - end {
            0 => Ok(payloads),
            extra => Err(BodyError::TrailingBytes { extra }),
        }
    }

    /// Validates the section that starts at `start` of `body` and returns it with the index of
    /// the byte behind it. No copy.
    #[inline]
    pub fn parse_at(body: &Bytes, start: usize) -> Result<(Self, usize), BodyError> {
        let (count, bytes) = Self::measure(body.get(start..).unwrap_or_default())?;
        let end = start + bytes;
        Ok((Self::unmarked(body.slice(start..end), count), end))
    }

    /// Validates the section at the front of `bytes`, and returns its count and its size.
    #[inline]
    pub(super) fn measure(bytes: &[u8]) -> Result<(u32, usize), BodyError> {
        let past_end = |need: usize, left: usize| BodyError::PastEnd {
            field: FIELD,
            need,
            left,
        };
        let Some((count, mut rest)) = bytes.split_first_chunk::<COUNT_BYTES>() else {
            return Err(past_end(COUNT_BYTES, bytes.len()));
        };
        let count = u32::from_be_bytes(*count);
        if count > MAX_PAYLOADS {
            return Err(BodyError::TooManyPayloads { count });
        }
        // Each payload costs at least its prefix. Checked before walking, so that a false count
        // costs nothing.
        if count as usize > rest.len() / PREFIX_BYTES {
            return Err(past_end(count as usize * PREFIX_BYTES, rest.len()));
        }
        for _ in 0..count {
            let Some((prefix, behind)) = rest.split_first_chunk::<PREFIX_BYTES>() else {
                return Err(past_end(PREFIX_BYTES, rest.len()));
            };
            let length = u32::from_be_bytes(*prefix) as usize;
            rest = behind
                .get(length..)
                .ok_or_else(|| past_end(length, behind.len()))?;
        }
        Ok((count, bytes.len() - rest.len()))
    }

    /// One section of these payloads and those of `rest`, which the caller keeps within the limits
    /// of a frame. Copies unless `rest` is empty.
    #[doc(hidden)]
    #[inline]
    pub fn followed_by(self, rest: &[Self]) -> Self {
        if rest.is_empty() {
            return self;
        }
        let all = || std::iter::once(&self).chain(rest);
        let count: u32 = all().map(|it| it.count).sum();
        let mut section = Vec::with_capacity(all().map(|it| it.section.len()).sum());
        section.put_u32(count);
        all().for_each(|it| section.extend_from_slice(&it.section[COUNT_BYTES..]));
        Self::unmarked(section.into(), count)
    }

    /// The same payloads with these marks, which are as many.
    #[doc(hidden)]
    pub fn with_marks(self, marks: Option<Marks>) -> Self {
        self.with_trailer(marks, Vec::new())
    }

    /// The same payloads and marks with a leader's generations and their first offsets, oldest first. Only as many of
    /// the newest are kept as a frame holds.
    #[doc(hidden)]
    pub fn with_generations(self, generations: &[(u64, u64)]) -> Self {
        let oldest = generations.len().saturating_sub(MAX_GENERATIONS as usize);
        let marks = self.marks().cloned();
        self.with_trailer(marks, generations[oldest..].to_vec())
    }

    fn with_trailer(self, marks: Option<Marks>, generations: Vec<(u64, u64)>) -> Self {
        let is_needed = marks.is_some() || !generations.is_empty();
        let trailer = is_needed.then(|| Arc::new(Trailer { marks, generations }));
        Self { trailer, ..self }
    }

    #[doc(hidden)]
    pub fn marks(&self) -> Option<&Marks> {
        self.trailer.as_ref()?.marks.as_ref()
    }

    #[doc(hidden)]
    pub fn generations(&self) -> &[(u64, u64)] {
        self.trailer.as_ref().map_or(&[], |it| &it.generations)
    }

    /// A copy of the payloads and marks at these indexes, which must exist.
    #[doc(hidden)]
    pub fn slice(&self, indexes: Range<usize>) -> Self {
        let payloads = self.iter().take(indexes.end).skip(indexes.start);
        let part = Self::from_slices(payloads).expect("INV: a part of a batch fits a frame");
        part.with_marks(self.marks().map(|it| it.slice(indexes)))
    }

    /// How many payloads there are.
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The payloads' own bytes, prefixes not counted.
    pub fn total_payload_bytes(&self) -> usize {
        self.section.len() - COUNT_BYTES - PREFIX_BYTES * self.count as usize
    }

    /// The section as it travels.
    pub fn as_wire(&self) -> &Bytes {
        &self.section
    }

    /// The payloads in order.
    #[inline]
    pub fn iter(&self) -> PayloadsIter<'_> {
        PayloadsIter::of(&self.section, self.count)
    }

    /// The payloads in order, as slices that keep the section alive.
    pub fn iter_bytes(&self) -> impl ExactSizeIterator<Item = Bytes> + '_ {
        self.iter().map(|payload| self.section.slice_ref(payload))
    }

    /// The batch checksum. The protocol hashes every payload behind its length prefix, which is
    /// the section without its count: one pass over contiguous bytes. Marks, if any, follow.
    pub fn batch_checksum(&self) -> u64 {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.section[COUNT_BYTES..]);
        if let Some(marks) = self.marks().filter(|marks| marks.is_hashed) {
            hasher.update(&marks.section);
        }
        u64::from(hasher.finalize())
    }

    /// A copy that does not keep the frame alive.
    pub fn detached(&self) -> Self {
        Self {
            section: Bytes::copy_from_slice(&self.section),
            count: self.count,
            trailer: self.trailer.clone(),
        }
    }
}

impl fmt::Debug for Payloads {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "Payloads({} of {} bytes)",
            self.count,
            self.total_payload_bytes()
        )
    }
}

impl<'a> IntoIterator for &'a Payloads {
    type Item = &'a [u8];
    type IntoIter = PayloadsIter<'a>;

    fn into_iter(self) -> PayloadsIter<'a> {
        self.iter()
    }
}

/// The payloads of a section, in order.
#[derive(Clone, Debug)]
pub struct PayloadsIter<'a> {
    rest: &'a [u8],
    left: usize,
}

impl<'a> PayloadsIter<'a> {
    /// `section` must have been validated, and hold `count` payloads.
    #[inline]
    pub(super) fn of(section: &'a [u8], count: u32) -> Self {
        Self {
            rest: &section[COUNT_BYTES..],
            left: count as usize,
        }
    }
}

impl<'a> Iterator for PayloadsIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        let (prefix, behind) = self.rest.split_first_chunk::<PREFIX_BYTES>()?;
        let (payload, rest) = behind.split_at_checked(u32::from_be_bytes(*prefix) as usize)?;
        self.rest = rest;
        Some(payload)
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl ExactSizeIterator for PayloadsIter<'_> {}

/// The batch checksum over payloads that are not in one section: CRC-32/ISO-HDLC over each
/// payload behind its big-endian length. Not the CRC-32C of the log on disk.
pub fn batch_checksum<I>(payloads: I) -> u64
where
    I: IntoIterator,
    I::Item: AsRef<[u8]>,
{
    let mut hasher = crc32fast::Hasher::new();
    for payload in payloads {
        let payload = payload.as_ref();
        hasher.update(&(payload.len() as u32).to_be_bytes());
        hasher.update(payload);
    }
    u64::from(hasher.finalize())
}
