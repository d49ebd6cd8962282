//! Reading the fields of a binary body, always within its bounds.

use std::fmt;
use std::ops::Deref;

use bytes::{Buf, Bytes};

use crate::limits::MAX_PAYLOADS;

/// Why a binary body cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
    #[error("the body ends inside {field}")]
    Truncated { field: &'static str },
    #[error("{field} is not UTF-8")]
    NotUtf8 { field: &'static str },
    #[error("{field} has the undefined value {value}")]
    Undefined { field: &'static str, value: u8 },
    #[error("{count} payloads do not fit in the {left} bytes left")]
    CountTooLarge { count: u32, left: usize },
    /// Well formed as far as it was looked at, but over a limit.
    #[error("a batch of {count} payloads is over the limit of {MAX_PAYLOADS}")]
    TooManyPayloads { count: u32 },
    #[error("{field} has no place in an answer of this status")]
    WrongStatus { field: &'static str },
}

/// A cheap clone of text inside a frame.
#[derive(Clone, PartialEq, Eq, Hash, Default)]
pub struct Text(Bytes);

impl Text {
    pub(super) fn from_bytes(field: &'static str, bytes: Bytes) -> Result<Text, BodyError> {
        // Names are short and mostly ASCII, which is checked without a call.
        match bytes.is_ascii() || std::str::from_utf8(&bytes).is_ok() {
            true => Ok(Text(bytes)),
            false => Err(BodyError::NotUtf8 { field }),
        }
    }

    /// `text`, which must be a part of `body`, without a copy.
    pub(super) fn within(body: &Bytes, text: &str) -> Text {
        Text(body.slice_ref(text.as_bytes()))
    }

    /// The text.
    pub fn as_str(&self) -> &str {
        // SAFETY: every constructor stores bytes of a `str` or bytes that were checked to be one,
        // and `Bytes` is immutable.
        unsafe { std::str::from_utf8_unchecked(&self.0) }
    }
}

impl From<&str> for Text {
    fn from(text: &str) -> Text {
        Text(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<String> for Text {
    fn from(text: String) -> Text {
        Text(Bytes::from(text))
    }
}

impl Deref for Text {
    type Target = str;

    fn deref(&self) -> &str {
        self.as_str()
    }
}

impl fmt::Debug for Text {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self.as_str(), f)
    }
}

/// Takes fields off the front of a body.
pub(super) struct Fields {
    rest: Bytes,
}

impl Fields {
    pub(super) fn new(body: Bytes) -> Fields {
        Fields { rest: body }
    }

    pub(super) fn left(&self) -> usize {
        self.rest.len()
    }

    pub(super) fn into_rest(self) -> Bytes {
        self.rest
    }

    fn need(&self, field: &'static str, len: usize) -> Result<(), BodyError> {
        if self.rest.len() < len {
            return Err(BodyError::Truncated { field });
        }
        Ok(())
    }

    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8, BodyError> {
        self.need(field, 1)?;
        Ok(self.rest.get_u8())
    }

    pub(super) fn u16(&mut self, field: &'static str) -> Result<u16, BodyError> {
        self.need(field, 2)?;
        Ok(self.rest.get_u16())
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, BodyError> {
        self.need(field, 4)?;
        Ok(self.rest.get_u32())
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, BodyError> {
        self.need(field, 8)?;
        Ok(self.rest.get_u64())
    }

    /// A field that the frame has only if one of its flags says so.
    pub(super) fn u64_if(
        &mut self,
        is_present: bool,
        field: &'static str,
    ) -> Result<Option<u64>, BodyError> {
        is_present.then(|| self.u64(field)).transpose()
    }

    pub(super) fn bytes(&mut self, field: &'static str, len: usize) -> Result<Bytes, BodyError> {
        self.need(field, len)?;
        Ok(self.rest.split_to(len))
    }

    /// Bytes behind a two-byte length.
    pub(super) fn short_bytes(&mut self, field: &'static str) -> Result<Bytes, BodyError> {
        let len = self.u16(field)?;
        self.bytes(field, usize::from(len))
    }

    /// Text behind a two-byte length.
    pub(super) fn short_text(&mut self, field: &'static str) -> Result<Text, BodyError> {
        Text::from_bytes(field, self.short_bytes(field)?)
    }

    /// A payload count, refused when that many entries of at least `entry_bytes` cannot follow.
    pub(super) fn count(&mut self, entry_bytes: usize) -> Result<usize, BodyError> {
        let count = self.u32("the payload count")?;
        let left = self.left();
        match usize::try_from(count) {
            Ok(fits) if fits <= left / entry_bytes => Ok(fits),
            _ => Err(BodyError::CountTooLarge { count, left }),
        }
    }
}
