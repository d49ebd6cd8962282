//! The binary publish batch.
//!
//! Prefixes by flag (request id and ack mode, producer and sequence, key), then the stream's
//! name, then the payload section, which stays one slice of the frame: a forward ships it as it
//! is. Whether the names mean anything is checked above the codec.
//!
//! Invariant: of an acked batch the request id is known even when nothing else can be read, since
//! an answer is owed to it.

use bytes::{BufMut, Bytes};

use super::body::{BodyError, Text};
use super::flags::PublishShape;
use super::frame::{EncodeError, FrameBuilder};
use crate::wire::internal::{self, Payloads};

/// One batch: one shard, one run of offsets, one answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublishBatch {
    /// The answer wanted; `None` wants none.
    pub ack: Option<AckRequest>,
    /// Makes the batch idempotent; needs `ack`.
    pub producer: Option<ProducerSequence>,
    /// Chooses the shard; an empty key is a key.
    pub key: Option<Bytes>,
    pub tenant_id: Text,
    pub namespace: Text,
    pub stream: Text,
    pub payloads: Payloads,
}

/// The answer a publish wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AckRequest {
    pub request_id: u64,
    pub granularity: AckGranularity,
}

/// Both mean one answer for the frame; the value is kept for the round trip.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckGranularity {
    PerMessage,
    PerBatch,
}

/// Where an idempotent batch stands in its producer's sequence.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProducerSequence {
    pub producer_id: u64,
    pub sequence: u64,
}

/// A batch that cannot be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("publish batch: {reason}")]
pub struct PublishError {
    /// The request to answer `invalid_request`; without one the batch is dropped.
    pub request_id: Option<u64>,
    pub reason: BodyError,
}

/// A [`PublishBatch`] that borrows its key and names from the frame.
#[derive(Debug)]
#[doc(hidden)]
pub struct PublishView<'a> {
    pub ack: Option<AckRequest>,
    pub producer: Option<ProducerSequence>,
    pub key: Option<&'a [u8]>,
    pub tenant_id: &'a str,
    pub namespace: &'a str,
    pub stream: &'a str,
    pub payloads: Payloads,
}

impl<'a> PublishView<'a> {
    /// Reads a body whose flags selected `shape`. Bytes behind the last payload are ignored.
    #[inline]
    pub fn read(shape: PublishShape, body: &'a Bytes) -> Result<Self, BodyError> {
        let rest = &mut &body[..];
        let ack = shape.acked.then(|| take_ack(rest)).transpose()?;
        let producer = shape.idempotent.then(|| take_producer(rest)).transpose()?;
        let key = shape
            .keyed
            .then(|| take_short(rest, "the key"))
            .transpose()?;
        Ok(Self {
            ack,
            producer,
            key,
            tenant_id: take_text(rest, "the tenant")?,
            namespace: take_text(rest, "the namespace")?,
            stream: take_text(rest, "the stream")?,
            payloads: payloads_at(body, body.len() - rest.len())?,
        })
    }
}

impl PublishBatch {
    /// Reads a body whose flags selected `shape`. Bytes behind the last payload are ignored.
    pub fn decode(shape: PublishShape, body: Bytes) -> Result<PublishBatch, PublishError> {
        let view = PublishView::read(shape, &body).map_err(|reason| {
            let request_id = body.first_chunk().filter(|_| shape.acked);
            let request_id = request_id.copied().map(u64::from_be_bytes);
            PublishError { request_id, reason }
        })?;
        Ok(PublishBatch {
            ack: view.ack,
            producer: view.producer,
            key: view.key.map(|key| body.slice_ref(key)),
            tenant_id: Text::within(&body, view.tenant_id),
            namespace: Text::within(&body, view.namespace),
            stream: Text::within(&body, view.stream),
            payloads: view.payloads,
        })
    }

    /// The flags this batch is sent with.
    pub fn shape(&self) -> PublishShape {
        PublishShape {
            acked: self.ack.is_some(),
            idempotent: self.producer.is_some(),
            keyed: self.key.is_some(),
        }
    }

    /// The frame in one piece.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let section = self.payloads.as_wire();
        let mut frame = self.encode_front(section.len())?;
        frame.bytes.put_slice(section);
        frame.finish(self.shape().flags())
    }

    /// The frame in two pieces: everything before the payloads, and the payload section itself,
    /// which is not copied.
    pub fn encode_parts(&self) -> Result<[Bytes; 2], EncodeError> {
        let section = self.payloads.as_wire();
        let front = self.encode_front(0)?;
        let front = front.finish_with_tail(self.shape().flags(), section.len())?;
        Ok([front, section.clone()])
    }

    fn encode_front(&self, spare: usize) -> Result<FrameBuilder, EncodeError> {
        if self.producer.is_some() && self.ack.is_none() {
            let why = "an idempotent publish must be acked";
            return Err(EncodeError::Contradiction(why));
        }
        let names = self.tenant_id.len() + self.namespace.len() + self.stream.len();
        let key = self.key.as_ref().map_or(0, Bytes::len);
        let mut frame = FrameBuilder::with_body_capacity(33 + names + key + spare);
        if let Some(ack) = self.ack {
            frame.bytes.put_u64(ack.request_id);
            frame.bytes.put_u8(match ack.granularity {
                AckGranularity::PerMessage => 1,
                AckGranularity::PerBatch => 2,
            });
        }
        if let Some(producer) = self.producer {
            frame.bytes.put_u64(producer.producer_id);
            frame.bytes.put_u64(producer.sequence);
        }
        if let Some(key) = &self.key {
            frame.put_short("the key", key)?;
        }
        frame.put_short("the tenant", self.tenant_id.as_bytes())?;
        frame.put_short("the namespace", self.namespace.as_bytes())?;
        frame.put_short("the stream", self.stream.as_bytes())?;
        Ok(frame)
    }
}

#[inline]
fn take_array<const N: usize>(rest: &mut &[u8], field: &'static str) -> Result<[u8; N], BodyError> {
    let (taken, behind) = rest
        .split_first_chunk()
        .ok_or(BodyError::Truncated { field })?;
    *rest = behind;
    Ok(*taken)
}

/// Takes bytes behind a two-byte length.
#[inline]
fn take_short<'a>(rest: &mut &'a [u8], field: &'static str) -> Result<&'a [u8], BodyError> {
    let len = u16::from_be_bytes(take_array(rest, field)?);
    rest.split_off(..usize::from(len))
        .ok_or(BodyError::Truncated { field })
}

#[inline]
fn take_text<'a>(rest: &mut &'a [u8], field: &'static str) -> Result<&'a str, BodyError> {
    let bytes = take_short(rest, field)?;
    // Names are short and mostly ASCII, which is checked without a call.
    if bytes.is_ascii() {
        // SAFETY: ASCII is UTF-8.
        return Ok(unsafe { std::str::from_utf8_unchecked(bytes) });
    }
    std::str::from_utf8(bytes).map_err(|_| BodyError::NotUtf8 { field })
}

#[inline]
fn take_ack(rest: &mut &[u8]) -> Result<AckRequest, BodyError> {
    let request_id = u64::from_be_bytes(take_array(rest, "the request id")?);
    let field = "the ack mode";
    let granularity = match take_array(rest, field)? {
        [1] => AckGranularity::PerMessage,
        [2] => AckGranularity::PerBatch,
        [value] => return Err(BodyError::Undefined { field, value }),
    };
    Ok(AckRequest {
        request_id,
        granularity,
    })
}

#[inline]
fn take_producer(rest: &mut &[u8]) -> Result<ProducerSequence, BodyError> {
    Ok(ProducerSequence {
        producer_id: u64::from_be_bytes(take_array(rest, "the producer id")?),
        sequence: u64::from_be_bytes(take_array(rest, "the sequence")?),
    })
}

/// The section that starts at `start`. It is cut off exactly, because it travels on as it is.
#[inline]
fn payloads_at(body: &Bytes, start: usize) -> Result<Payloads, BodyError> {
    match Payloads::parse_at(body, start) {
        Ok((payloads, _)) => Ok(payloads),
        Err(internal::BodyError::TooManyPayloads { count }) => {
            Err(BodyError::TooManyPayloads { count })
        }
        Err(_) => Err(BodyError::Truncated {
            field: "the payloads",
        }),
    }
}
