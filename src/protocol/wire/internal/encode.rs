//! Messages to bytes.
//!
//! Text, credentials and payload sections are bounded where they are made, so the one thing left
//! to refuse here is a body over the limit.

use bytes::{BufMut, Bytes, BytesMut};

use super::AckMode;
use super::error::EncodeError;
use super::header::{CORRELATION_BYTES, HEADER_BYTES, Header};
use super::kind::Kind;
use super::message::{CacheOp, Message, Records, ShardRef};
use super::payloads::Payloads;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Offset};
use crate::limits::MAX_INTERNAL_BODY_BYTES;
use crate::wire::client::messages::CacheCondition;

const PREFIX_BYTES: usize = 4;
/// Room for the header, the fixed fields and names of the usual length.
const HEAD_CAPACITY: usize = 128;
/// A [`ShardRef`] without its three names.
const SHARD_REF_FIXED_BYTES: usize = 3 * PREFIX_BYTES + 4 + 8;

/// The whole frame in one buffer of its own.
pub fn encode(message: &Message) -> Result<Bytes, EncodeError> {
    let mut out = BytesMut::new();
    encode_into(message, &mut out)?;
    Ok(out.freeze())
}

/// Appends the whole frame to `out`; on an error `out` is as it was. For answers that leave
/// together.
pub fn encode_into(message: &Message, out: &mut BytesMut) -> Result<(), EncodeError> {
    let start = out.len();
    out.reserve(likely_bytes(message));
    if let Some(data) = put_head(message, out) {
        out.put_slice(data);
    }
    put_trailer(message, out);
    let header = header(message.kind(), out.len() - start - HEADER_BYTES)
        .inspect_err(|_| out.truncate(start))?;
    out[start..][..HEADER_BYTES].copy_from_slice(&header);
    Ok(())
}

impl Message {
    /// The frame in pieces that are sent in order, so that records are not copied. A message without records is whole
    /// in the first piece.
    pub fn parts(&self) -> Result<[Bytes; 3], EncodeError> {
        self.parts_in(&mut BytesMut::with_capacity(HEAD_CAPACITY))
    }

    /// [`Self::parts`] with the first and last pieces split off a buffer that serves many frames.
    pub fn parts_in(&self, scratch: &mut BytesMut) -> Result<[Bytes; 3], EncodeError> {
        scratch.clear();
        let data = put_head(self, scratch).cloned().unwrap_or_default();
        let head_bytes = scratch.len();
        put_trailer(self, scratch);
        let header = header(self.kind(), scratch.len() - HEADER_BYTES + data.len())
            .inspect_err(|_| scratch.clear())?;
        scratch[..HEADER_BYTES].copy_from_slice(&header);
        let mut head = scratch.split().freeze();
        let trailer = if head.len() > head_bytes {
            head.split_off(head_bytes)
        } else {
            Bytes::new()
        };
        Ok([head, data, trailer])
    }
}

/// A forwarded publish in three pieces that are sent one behind the other: the header and fixed
/// fields, the payload section as it is, the credential as it is (empty without one, which makes
/// it kind 1). Neither payloads nor credential are copied.
pub fn forward_publish_parts(
    correlation: CorrelationId,
    shard: &ShardRef,
    ack: AckMode,
    payloads: &Payloads,
    credential: Option<&Credential>,
) -> Result<[Bytes; 3], EncodeError> {
    let mut scratch = BytesMut::new();
    forward_publish_parts_in(&mut scratch, correlation, shard, ack, payloads, credential)
}

/// [`forward_publish_parts`] with the first piece split off `scratch`, so that many forwards
/// share one allocation.
pub fn forward_publish_parts_in(
    scratch: &mut BytesMut,
    correlation: CorrelationId,
    shard: &ShardRef,
    ack: AckMode,
    payloads: &Payloads,
    credential: Option<&Credential>,
) -> Result<[Bytes; 3], EncodeError> {
    let (kind, credential) = match credential {
        Some(credential) => (Kind::AuthorizedForwardPublish, credential.as_wire().clone()),
        None => (Kind::ForwardPublish, Bytes::new()),
    };
    let head_bytes = CORRELATION_BYTES + shard_ref_bytes(shard) + 1;
    let header = header(
        kind,
        head_bytes + payloads.as_wire().len() + credential.len(),
    )?;
    scratch.reserve(HEADER_BYTES + head_bytes);
    scratch.put_slice(&header);
    scratch.put_u64(correlation.0);
    put_shard_ref(shard, scratch);
    scratch.put_u8(ack.code());
    Ok([
        scratch.split().freeze(),
        payloads.as_wire().clone(),
        credential,
    ])
}

/// A records batch in two pieces: everything up to the checksum, and the payload section as it
/// is. The checksum sent is `records.checksum`.
pub fn records_parts(records: &Records) -> Result<[Bytes; 2], EncodeError> {
    let head_bytes = CORRELATION_BYTES + shard_ref_bytes(&records.shard) + 8 + 8;
    let section = records.payloads.as_wire();
    let header = header(Kind::records(records.log), head_bytes + section.len())?;
    let mut head = BytesMut::with_capacity(HEADER_BYTES + head_bytes);
    head.put_slice(&header);
    head.put_u64(records.correlation.0);
    put_records_head(records, &mut head);
    Ok([head.freeze(), section.clone()])
}

/// A `ForwardPublishOk` frame, without allocating.
pub fn publish_ok_frame(
    correlation: CorrelationId,
    first_offset: Offset,
    last_offset: Offset,
) -> [u8; 36] {
    fixed_frame(
        Kind::ForwardPublishOk,
        [correlation.0, first_offset.0, last_offset.0],
    )
}

/// A `ReplicateOk` frame, without allocating.
pub fn replicate_ok_frame(correlation: CorrelationId, durable_offset: Offset) -> [u8; 28] {
    fixed_frame(Kind::ReplicateOk, [correlation.0, durable_offset.0])
}

/// A frame whose body is `WORDS` numbers; `FRAME` is 12 + 8 * `WORDS`.
fn fixed_frame<const WORDS: usize, const FRAME: usize>(
    kind: Kind,
    words: [u64; WORDS],
) -> [u8; FRAME] {
    const { assert!(FRAME == HEADER_BYTES + 8 * WORDS) };
    let mut frame = [0; FRAME];
    let header = Header {
        kind: kind.code(),
        length_bytes: 8 * WORDS as u32,
    };
    frame[..HEADER_BYTES].copy_from_slice(&header.to_bytes());
    frame[HEADER_BYTES..].copy_from_slice(words.map(u64::to_be_bytes).as_flattened());
    frame
}

pub(super) fn header(kind: Kind, body_bytes: usize) -> Result<[u8; HEADER_BYTES], EncodeError> {
    if body_bytes > MAX_INTERNAL_BODY_BYTES as usize {
        return Err(EncodeError::BodyTooLarge { bytes: body_bytes });
    }
    Ok(Header {
        kind: kind.code(),
        length_bytes: body_bytes as u32,
    }
    .to_bytes())
}

/// About the size of the frame, so that a buffer need not grow, and be copied, once it holds a large value.
fn likely_bytes(message: &Message) -> usize {
    let variable_bytes = match message {
        Message::ForwardPublish(m) => {
            shard_ref_bytes(&m.shard)
                + m.payloads.as_wire().len()
                + credential_bytes(m.credential.as_ref())
        }
        Message::CacheOp(m) => {
            shard_ref_bytes(&m.shard)
                + m.key.len()
                + m.value.len()
                + credential_bytes(m.credential.as_ref())
        }
        Message::CacheOk(m) => m.value.as_ref().map_or(0, Bytes::len),
        Message::ConditionalOk(m) => m.value.as_ref().map_or(0, Bytes::len),
        _ => 0,
    };
    HEAD_CAPACITY + variable_bytes
}

/// Writes a blank header and the fields before the message's records. Returns those records, if it has any.
fn put_head<'m>(message: &'m Message, out: &mut BytesMut) -> Option<&'m Bytes> {
    out.put_bytes(0, HEADER_BYTES);
    out.put_u64(message.correlation().0);
    match message {
        Message::ForwardPublish(m) => {
            put_shard_ref(&m.shard, out);
            out.put_u8(m.ack.code());
            return Some(m.payloads.as_wire());
        }
        Message::ForwardPublishOk {
            first_offset,
            last_offset,
            ..
        } => {
            out.put_u64(first_offset.0);
            out.put_u64(last_offset.0);
        }
        Message::ForwardPublishError(m) | Message::CacheError(m) => {
            out.put_u16(m.code.code());
            put_text(&m.detail, out);
        }
        Message::NotLeader(m) => {
            put_text(&m.node_id, out);
            put_text(&m.advertise_addr, out);
            out.put_u64(m.generation.0);
        }
        Message::Hello(m) | Message::HelloOk(m) => put_text(&m.node_id, out),
        Message::Records(m) => {
            put_records_head(m, out);
            return Some(m.payloads.as_wire());
        }
        Message::MarkedRecords(m) => {
            put_records_head(&m.records, out);
            return Some(m.records.payloads.as_wire());
        }
        Message::Bootstrap(m) => {
            put_shard_ref(&m.shard, out);
            out.put_u64(m.base_offset.0);
        }
        Message::Rebuild(m) => {
            put_shard_ref(&m.shard, out);
            out.put_u8(m.log.code());
            out.put_u64(m.base_offset.0);
        }
        Message::ReplicateOk { durable_offset, .. } => out.put_u64(durable_offset.0),
        Message::ReplicateError(m) => {
            out.put_u16(m.code.code());
            out.put_u64(m.expected_offset.0);
            put_text(&m.detail, out);
        }
        Message::CacheOp(m) => put_cache_op(m, out),
        Message::CacheOk(m) => put_optional_bytes(m.value.as_deref(), out),
        Message::ConditionalOp(op, condition) => {
            put_cache_op(op, out);
            if op.credential.is_none() {
                out.put_u32(0);
            }
            match condition {
                None => out.put_u8(0),
                Some(CacheCondition::Absent) => out.put_u8(1),
                Some(CacheCondition::Version(version)) => {
                    out.put_u8(2);
                    out.put_u64(*version);
                }
            }
        }
        Message::ConditionalOk(m) => {
            out.put_u8(m.applied.into());
            put_optional_u64(m.version, out);
            put_optional_bytes(m.value.as_deref(), out);
        }
        Message::Status {
            shard,
            log,
            confirm,
            ..
        } => {
            put_shard_ref(shard, out);
            out.put_slice(&[log.code(), u8::from(*confirm)]);
        }
        Message::StatusOk { status, .. } => {
            out.put_u64(status.base);
            out.put_u64(status.tail);
            out.put_u64(status.commit);
            out.put_u64(status.generation_start);
            put_optional_u64(status.generation.map(|generation| generation.0), out);
        }
        Message::Trim(m) => {
            put_shard_ref(&m.shard, out);
            out.put_u8(m.log.code());
            out.put_u64(m.base_offset.0);
        }
        Message::Survey { known, .. } => out.put_u64(*known),
        Message::SurveyOk { report, .. } => put_prefixed(report, out),
        Message::GroupNames { names, .. } => put_prefixed(names, out),
        Message::Directory {
            storage,
            is_accepted,
            ..
        } => {
            out.put_u64(*storage);
            out.put_u8(u8::from(*is_accepted));
        }
        Message::Fence { shard, log, .. } => {
            put_shard_ref(shard, out);
            out.put_u8(log.code());
        }
        Message::Backup(request) => {
            request.put_head(out);
            return Some(&request.data);
        }
        Message::BackupOk(_, answer) => {
            answer.put_head(out);
            return Some(&answer.data);
        }
        Message::Fetch(request) => request.put(out),
        Message::FetchOk(_, answer) => {
            answer.put_head(out);
            return Some(&answer.data);
        }
        Message::MultiRecords(_, batches) => {
            out.put_u32(batches.len() as u32);
            batches.iter().for_each(|batch| batch.put(out));
        }
        Message::MultiRecordsOk(_, answers) => {
            out.put_u32(answers.len() as u32);
            answers.iter().for_each(|answer| answer.put(out));
        }
        Message::SharedRun(run) => out.put_slice(&run.fields()),
        Message::SharedRunProbe(_) => {}
        Message::RunAnswer(answer) => answer.put(out),
    }
    None
}

/// Writes the fields after the message's records.
fn put_trailer(message: &Message, out: &mut BytesMut) {
    if let Message::ForwardPublish(m) = message {
        put_credential(m.credential.as_ref(), out);
    } else if let Message::MarkedRecords(m) = message {
        m.put_trailer(out);
    }
}

pub(super) fn put_optional_u64(number: Option<u64>, out: &mut BytesMut) {
    out.put_u8(number.is_some().into());
    if let Some(number) = number {
        out.put_u64(number);
    }
}

fn put_optional_bytes(bytes: Option<&[u8]>, out: &mut BytesMut) {
    out.put_u8(bytes.is_some().into());
    if let Some(bytes) = bytes {
        put_prefixed(bytes, out);
    }
}

fn put_cache_op(m: &CacheOp, out: &mut BytesMut) {
    put_shard_ref(&m.shard, out);
    out.put_u8(m.op.code());
    put_text(&m.key, out);
    out.put_u64(m.ttl_ms);
    put_prefixed(&m.value, out);
    put_credential(m.credential.as_ref(), out);
}

fn put_records_head(m: &Records, out: &mut BytesMut) {
    put_shard_ref(&m.shard, out);
    out.put_u64(m.first_offset.0);
    out.put_u64(m.checksum);
}

pub(super) fn put_shard_ref(shard: &ShardRef, out: &mut BytesMut) {
    put_text(&shard.tenant, out);
    put_text(&shard.namespace, out);
    put_text(&shard.stream, out);
    out.put_u32(shard.shard);
    out.put_u64(shard.generation.0);
}

fn shard_ref_bytes(shard: &ShardRef) -> usize {
    SHARD_REF_FIXED_BYTES + shard.tenant.len() + shard.namespace.len() + shard.stream.len()
}

fn put_text(text: &Text, out: &mut BytesMut) {
    put_prefixed(text.as_str().as_bytes(), out);
}

fn put_credential(credential: Option<&Credential>, out: &mut BytesMut) {
    if let Some(credential) = credential {
        out.put_slice(credential.as_wire());
    }
}

fn credential_bytes(credential: Option<&Credential>) -> usize {
    credential.map_or(0, |credential| credential.as_wire().len())
}

/// A length that overflows its prefix also breaks the bound of a body, so such a frame is never sent.
pub(super) fn put_prefixed(bytes: &[u8], out: &mut impl BufMut) {
    out.put_u32(bytes.len() as u32);
    out.put_slice(bytes);
}

/// Unsigned LEB128: seven bits a byte, the lowest first, with the top bit set in all bytes but the last. The cursor
/// log stores numbers in this form too.
#[inline]
pub fn put_varint(mut value: u64, out: &mut Vec<u8>) {
    while value >= 0x80 {
        out.push(value as u8 | 0x80);
        value >>= 7;
    }
    out.push(value as u8);
}
