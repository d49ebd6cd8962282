//! Bytes to messages.

use bytes::{Buf, Bytes};

use super::codes::ErrorCode;
use super::error::{BodyError, DecodeError, FatalReason};
use super::header::{HEADER_BYTES, Header, correlation_of};
use super::kind::Kind;
use super::marked_records::MarkedRecords;
use super::message::Message;
use super::multi_records::{BatchAnswer, LogBatch, decode_list};
use super::payloads::Payloads;
use super::run::RunAnswer;
use super::shared_run::SharedRun;
use super::source::FieldSource;
use super::text::{Credential, Text};
use crate::ids::CorrelationId;
use crate::limits::MAX_INTERNAL_BODY_BYTES;
use crate::wire::client::messages::CacheCondition;

/// Decodes bytes that are exactly one frame. The message's payloads and text are slices of it.
pub fn decode_frame(mut frame: Bytes) -> Result<Message, DecodeError> {
    let have = frame.len();
    let truncated = |need| DecodeError::Truncated { have, need };
    let header = frame.first_chunk().ok_or(truncated(HEADER_BYTES))?;
    let header = Header::parse(header, MAX_INTERNAL_BODY_BYTES)?;
    let need = HEADER_BYTES + header.length_bytes as usize;
    if have < need {
        return Err(truncated(need));
    }
    if have > need {
        return Err(DecodeError::BytesAfterFrame { extra: have - need });
    }
    frame.advance(HEADER_BYTES);
    match Kind::from_code(header.kind) {
        Some(kind) => decode_body(kind, frame),
        None => Err(match correlation_of(&frame) {
            Some(correlation) => DecodeError::UnknownKind {
                kind: header.kind,
                correlation,
            },
            None => no_correlation(header.kind, frame.len()),
        }),
    }
}

/// Decodes a body whose kind is known from its header.
pub fn decode_body(kind: Kind, body: Bytes) -> Result<Message, DecodeError> {
    let Some(correlation) = correlation_of(&body) else {
        return Err(no_correlation(kind.code(), body.len()));
    };
    let mut fields = Fields {
        body,
        at: super::header::CORRELATION_BYTES,
    };
    fields
        .message(kind, correlation)
        .and_then(|message| fields.finish().map(|()| message))
        .map_err(|error| DecodeError::Body {
            kind,
            correlation,
            error,
        })
}

fn no_correlation(kind: u16, body_bytes: usize) -> DecodeError {
    DecodeError::Fatal(FatalReason::NoCorrelationId {
        kind,
        length_bytes: body_bytes as u32,
    })
}

/// A cursor over a body. `at` never passes the end.
pub(super) struct Fields {
    body: Bytes,
    at: usize,
}

impl Fields {
    pub(super) fn new(body: Bytes) -> Self {
        Self { body, at: 0 }
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.body[self.at..]
    }

    pub(super) fn credential(&mut self) -> Result<Credential, BodyError> {
        let start = self.at;
        self.bytes("credential")?;
        Credential::from_wire(self.body.slice(start..self.at))
    }

    /// How many bytes have been read.
    pub(super) fn position(&self) -> usize {
        self.at
    }

    pub(super) fn body(&self) -> &Bytes {
        &self.body
    }

    pub(super) fn take(&mut self, need: usize, field: &'static str) -> Result<Bytes, BodyError> {
        let start = self.at;
        self.skip(need, field)?;
        Ok(self.body.slice(start..self.at))
    }

    #[inline]
    pub(super) fn skip(&mut self, need: usize, field: &'static str) -> Result<(), BodyError> {
        let left = self.body.len() - self.at;
        if need > left {
            return Err(BodyError::PastEnd { field, need, left });
        }
        self.at += need;
        Ok(())
    }

    #[inline]
    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8, BodyError> {
        self.array(field).map(u8::from_be_bytes)
    }

    #[inline(always)]
    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], BodyError> {
        let rest = self.rest();
        let (need, left) = (N, rest.len());
        let Some(&bytes) = rest.first_chunk::<N>() else {
            return Err(BodyError::PastEnd { field, need, left });
        };
        self.at += N;
        Ok(bytes)
    }

    pub(super) fn finish(&self) -> Result<(), BodyError> {
        match self.body.len() - self.at {
            0 => Ok(()),
            extra => Err(BodyError::TrailingBytes { extra }),
        }
    }
}

impl FieldSource for Fields {
    type Error = BodyError;

    #[inline(always)]
    fn u64(&mut self, field: &'static str) -> Result<u64, BodyError> {
        self.array(field).map(u64::from_be_bytes)
    }

    #[inline(always)]
    fn u32(&mut self, field: &'static str) -> Result<u32, BodyError> {
        self.array(field).map(u32::from_be_bytes)
    }

    #[inline(always)]
    fn varint<T: TryFrom<u64>>(&mut self, field: &'static str) -> Result<T, BodyError> {
        let mut value = 0;
        for shift in (0..u64::BITS).step_by(7) {
            let byte = self.u8(field)?;
            let bits = u64::from(byte & 0x7F);
            // A last byte of 0 would be a second encoding of the same number.
            if bits << shift >> shift != bits || (byte == 0 && shift > 0) {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                return T::try_from(value).map_err(|_| BodyError::BadValue { field });
            }
        }
        Err(BodyError::BadValue { field })
    }

    fn flag(&mut self, field: &'static str) -> Result<bool, BodyError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            value => Err(BodyError::BadPresence { value }),
        }
    }

    fn text(&mut self, field: &'static str) -> Result<Text, BodyError> {
        Text::from_wire(self.bytes(field)?, field)
    }

    fn bytes(&mut self, field: &'static str) -> Result<Bytes, BodyError> {
        let need = self.u32(field)? as usize;
        self.take(need, field)
    }

    #[inline]
    fn payloads(&mut self) -> Result<Payloads, BodyError> {
        let (payloads, end) = Payloads::parse_at(&self.body, self.at)?;
        self.at = end;
        Ok(payloads)
    }

    fn error_code(&mut self) -> Result<ErrorCode, BodyError> {
        let code = u16::from_be_bytes(self.array("code")?);
        ErrorCode::from_code(code).ok_or(BodyError::UnknownErrorCode { code })
    }

    fn code<T>(
        &mut self,
        field: &'static str,
        from_code: impl Fn(u8) -> Option<T>,
        unknown: impl Fn(u8) -> BodyError,
    ) -> Result<T, Self::Error> {
        let code = self.u8(field)?;
        from_code(code).ok_or_else(|| unknown(code))
    }

    fn is_present(&mut self, flag: &'static str, _: &'static str) -> Result<bool, BodyError> {
        self.flag(flag)
    }

    fn credential_of(&mut self, kind: Kind) -> Result<Option<Credential>, BodyError> {
        kind.is_authorized().then(|| self.credential()).transpose()
    }

    fn marked_records(
        &mut self,
        kind: Kind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, BodyError> {
        MarkedRecords::decode(kind, correlation, self)
    }

    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Message, BodyError> {
        let mut op = self.bare_cache_op(correlation)?;
        match self.rest().starts_with(&[0; 4]) {
            true => _ = self.u32("credential")?,
            false => op.credential = Some(self.credential()?),
        }
        let condition = match self.u8("condition")? {
            0 => None,
            1 => Some(CacheCondition::Absent),
            2 => Some(CacheCondition::Version(self.u64("version")?)),
            _ => return Err(BodyError::BadValue { field: "condition" }),
        };
        Ok(Message::ConditionalOp(Box::new(op), condition))
    }

    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Option<SharedRun>, BodyError> {
        if self.rest().is_empty() {
            return Ok(None);
        }
        SharedRun::decode(correlation, self).map(Some)
    }

    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, BodyError> {
        RunAnswer::decode(correlation, self)
    }

    fn log_batches(&mut self) -> Result<Vec<LogBatch>, BodyError> {
        decode_list(self, LogBatch::decode)
    }

    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, BodyError> {
        decode_list(self, BatchAnswer::read)
    }
}
