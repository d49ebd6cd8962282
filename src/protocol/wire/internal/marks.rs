//! The marks section: what travels with each replicated record besides its payload.

use std::ops::Range;

use bytes::{BufMut, Bytes};

use super::error::BodyError;
use super::kind::Kind;

const HAS_PUBLISHER: u8 = 0x80;
pub(super) const TIME_BYTES: usize = 8;

/// The part a record has in its log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum RecordRole {
    #[default]
    Plain,
    /// The first of `len` records of an idempotent producer's batch.
    Opens {
        producer: u64,
        sequence: u64,
        len: u32,
    },
    /// Of the same batch as the record before.
    Continues,
    /// Never written by this broker, whose generations take no offset.
    GenerationStart,
    /// An event together with changes of the shard's state.
    Commit,
}

/// The mark of one record.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[doc(hidden)]
pub struct Mark<'a> {
    pub role: RecordRole,
    /// At most 255 bytes.
    pub publisher: Option<&'a [u8]>,
}

#[inline]
fn take<'a>(bytes: &mut &'a [u8], need: usize) -> Result<&'a [u8], BodyError> {
    let (field, left) = ("marks", bytes.len());
    let past_end = BodyError::PastEnd { field, need, left };
    let (taken, rest) = bytes.split_at_checked(need).ok_or(past_end)?;
    *bytes = rest;
    Ok(taken)
}

/// Of at most eight big-endian bytes.
#[inline]
fn number(bytes: &[u8]) -> u64 {
    let mut word = [0; 8];
    word[8 - bytes.len()..].copy_from_slice(bytes);
    u64::from_be_bytes(word)
}

impl<'a> Mark<'a> {
    /// Takes one mark off the front.
    #[inline(always)]
    #[doc(hidden)]
    pub fn take(bytes: &mut &'a [u8]) -> Result<Self, BodyError> {
        // Nearly all records are plain and have a publisher.
        if let [HAS_PUBLISHER, len, rest @ ..] = *bytes
            && let Some((publisher, rest)) = rest.split_at_checked(usize::from(*len))
        {
            *bytes = rest;
            return Ok(Self {
                role: RecordRole::Plain,
                publisher: Some(publisher),
            });
        }
        Self::take_any(bytes)
    }

    #[inline(never)]
    fn take_any(bytes: &mut &'a [u8]) -> Result<Self, BodyError> {
        let first = take(bytes, 1)?[0];
        let role = match first & !HAS_PUBLISHER {
            0 => RecordRole::Plain,
            1 => RecordRole::Opens {
                producer: number(take(bytes, 8)?),
                sequence: number(take(bytes, 8)?),
                len: number(take(bytes, 4)?) as u32,
            },
            2 => RecordRole::Continues,
            3 => RecordRole::GenerationStart,
            4 => RecordRole::Commit,
            code => return Err(BodyError::UnknownMark { code }),
        };
        let mut publisher = None;
        if first & HAS_PUBLISHER != 0 {
            let len = take(bytes, 1)?[0];
            publisher = Some(take(bytes, len.into())?);
        }
        Ok(Self { role, publisher })
    }

    /// A publisher that is too long is left out: a shortened name might be somebody else's.
    #[doc(hidden)]
    pub fn put(&self, out: &mut impl BufMut) {
        let publisher = self.publisher.filter(|it| it.len() <= u8::MAX.into());
        let flag = publisher.map_or(0, |_| HAS_PUBLISHER);
        match self.role {
            RecordRole::Plain => out.put_u8(flag),
            RecordRole::Opens {
                producer,
                sequence,
                len,
            } => {
                out.put_u8(flag | 1);
                out.put_u64(producer);
                out.put_u64(sequence);
                out.put_u32(len);
            }
            RecordRole::Continues => out.put_u8(flag | 2),
            RecordRole::GenerationStart => out.put_u8(flag | 3),
            RecordRole::Commit => out.put_u8(flag | 4),
        }
        if let Some(publisher) = publisher {
            out.put_u8(publisher.len() as u8);
            out.put_slice(publisher);
        }
    }
}

/// The marks of a batch as they travel, one for each payload.
#[derive(Debug, Clone, PartialEq, Eq)]
#[doc(hidden)]
pub struct Marks {
    pub section: Bytes,
    /// Whether the batch checksum covers the section. It does unless no record has a mark, and on kind 25.
    pub is_hashed: bool,
    /// Big-endian microseconds since 1970, one for each payload.
    pub times: Option<Bytes>,
}

impl Marks {
    /// The metadata of a batch of that kind; `None` if it says nothing.
    pub(super) fn of_frame(kind: Kind, section: Bytes, times: Option<Bytes>) -> Option<Self> {
        let is_hashed = kind == Kind::MarkedRecords || section.iter().any(|byte| *byte != 0);
        (is_hashed || times.is_some()).then_some(Self {
            section,
            is_hashed,
            times,
        })
    }

    /// The bytes that `count` marks take at the front of `bytes`.
    #[doc(hidden)]
    pub fn measure(bytes: &[u8], count: usize) -> Result<usize, BodyError> {
        let mut rest = bytes;
        for _ in 0..count {
            Mark::take(&mut rest)?;
        }
        Ok(bytes.len() - rest.len())
    }

    /// The marks of the records at these indexes, which must exist.
    pub(super) fn slice(&self, Range { start, end }: Range<usize>) -> Self {
        let position = |index| Self::measure(&self.section, index).unwrap_or(self.section.len());
        let times = self.times.as_ref();
        Self {
            section: self.section.slice(position(start)..position(end)),
            is_hashed: self.is_hashed,
            times: times.map(|it| it.slice(start * TIME_BYTES..end * TIME_BYTES)),
        }
    }

    #[inline]
    #[doc(hidden)]
    pub fn wire_bytes(&self) -> usize {
        self.section.len() + self.times.as_ref().map_or(0, Bytes::len)
    }

    /// Each record's mark and time.
    #[doc(hidden)]
    #[inline]
    pub fn iter(&self) -> impl Iterator<Item = (Mark<'_>, Option<u64>)> {
        let mut rest = &self.section[..];
        let mut times = self.view().times();
        std::iter::from_fn(move || Some((Mark::take(&mut rest).ok()?, times.next())))
    }

    #[inline]
    pub fn view(&self) -> MarksView<'_> {
        MarksView {
            section: &self.section,
            times: self.times.as_deref().unwrap_or_default(),
        }
    }
}

/// [`Marks`] where they lie in a frame.
#[derive(Debug, Clone, Copy)]
#[doc(hidden)]
pub struct MarksView<'a> {
    pub(super) section: &'a [u8],
    /// Empty if the batch has none.
    pub(super) times: &'a [u8],
}

impl<'a> MarksView<'a> {
    /// The encoded mark and the time, if the batch is one record with a time.
    #[inline]
    #[doc(hidden)]
    pub fn single(self) -> Option<(&'a [u8], u64)> {
        Some((
            self.section,
            u64::from_be_bytes(self.times.try_into().ok()?),
        ))
    }

    /// Each record's mark as it is encoded, and its time.
    #[inline]
    #[doc(hidden)]
    pub fn encoded(self) -> impl Iterator<Item = (&'a [u8], Option<u64>)> {
        let mut rest = self.section;
        let mut times = self.times();
        std::iter::from_fn(move || {
            let from = rest;
            Mark::take(&mut rest).ok()?;
            Some((&from[..from.len() - rest.len()], times.next()))
        })
    }

    #[inline]
    fn times(self) -> impl Iterator<Item = u64> + 'a {
        let (times, _) = self.times.as_chunks();
        times.iter().copied().map(u64::from_be_bytes)
    }
}
