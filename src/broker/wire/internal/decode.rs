//! Bytes to messages.

use bytes::{Buf, Bytes};

use super::codes::{AckMode, CacheOpKind, ErrorCode, ReplicaLog};
use super::error::{BodyError, DecodeError, FatalReason};
use super::header::{correlation_of, Header, HEADER_BYTES};
use super::kind::Kind;
use super::message::{
    Bootstrap, CacheOk, CacheOp, ForwardPublish, Hello, Message, NotLeader, Rebuild, Records,
    Refusal, ReplicateRefusal, ShardRef,
};
use super::payloads::Payloads;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Generation, Offset};
use crate::limits::MAX_INTERNAL_BODY_BYTES;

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

    fn message(&mut self, kind: Kind, correlation: CorrelationId) -> Result<Message, BodyError> {
        match kind {
            Kind::ForwardPublish => self.forward_publish(correlation, false),
            Kind::AuthorizedForwardPublish => self.forward_publish(correlation, true),
            Kind::ForwardPublishOk => Ok(Message::ForwardPublishOk {
                correlation,
                first_offset: self.offset("first_offset")?,
                last_offset: self.offset("last_offset")?,
            }),
            Kind::ForwardPublishError => {
                self.refusal(correlation).map(Message::ForwardPublishError)
            }
            Kind::NotLeader => Ok(Message::NotLeader(NotLeader {
                correlation,
                node_id: self.text("node_id")?,
                advertise_addr: self.text("advertise_addr")?,
                generation: Generation(self.u64("generation")?),
            })),
            Kind::Hello => self.hello(correlation).map(Message::Hello),
            Kind::HelloOk => self.hello(correlation).map(Message::HelloOk),
            Kind::ReplicateRecords => self.records(correlation, ReplicaLog::Stream),
            Kind::ReplicateCacheRecords => self.records(correlation, ReplicaLog::Cache),
            Kind::ReplicateGroupRecords => self.records(correlation, ReplicaLog::GroupCursors),
            Kind::ReplicateDeadLetterRecords => {
                self.records(correlation, ReplicaLog::GroupDeadLetters)
            }
            Kind::ReplicateCounterRecords => self.records(correlation, ReplicaLog::Counters),
            Kind::ReplicateBootstrap => self.bootstrap(correlation, ReplicaLog::Stream),
            Kind::ReplicateCacheBootstrap => self.bootstrap(correlation, ReplicaLog::Cache),
            Kind::ReplicateGroupBootstrap => self.bootstrap(correlation, ReplicaLog::GroupCursors),
            Kind::ReplicateDeadLetterBootstrap => {
                self.bootstrap(correlation, ReplicaLog::GroupDeadLetters)
            }
            Kind::ReplicateCounterBootstrap => self.bootstrap(correlation, ReplicaLog::Counters),
            Kind::ReplicateRebuild => Ok(Message::Rebuild(Rebuild {
                correlation,
                shard: self.shard_ref()?,
                log: self.log()?,
                base_offset: self.offset("base_offset")?,
            })),
            Kind::ReplicateOk => Ok(Message::ReplicateOk {
                correlation,
                durable_offset: self.offset("durable_offset")?,
            }),
            Kind::ReplicateError => Ok(Message::ReplicateError(ReplicateRefusal {
                correlation,
                code: self.error_code()?,
                expected_offset: self.offset("expected_offset")?,
                detail: self.text("detail")?,
            })),
            Kind::ForwardCacheOp => self.bare_cache_op(correlation).map(Message::CacheOp),
            Kind::AuthorizedForwardCacheOp => {
                let mut op = self.bare_cache_op(correlation)?;
                op.credential = Some(self.credential()?);
                Ok(Message::CacheOp(op))
            }
            Kind::ForwardCacheOk => self.cache_ok(correlation),
            Kind::ForwardCacheError => self.refusal(correlation).map(Message::CacheError),
        }
    }

    fn forward_publish(
        &mut self,
        correlation: CorrelationId,
        authorized: bool,
    ) -> Result<Message, BodyError> {
        let (shard, code) = (self.shard_ref()?, self.u8("ack")?);
        Ok(Message::ForwardPublish(ForwardPublish {
            correlation,
            shard,
            ack: AckMode::from_code(code).ok_or(BodyError::UnknownAckMode { code })?,
            payloads: self.payloads()?,
            credential: authorized.then(|| self.credential()).transpose()?,
        }))
    }

    fn records(
        &mut self,
        correlation: CorrelationId,
        log: ReplicaLog,
    ) -> Result<Message, BodyError> {
        self.batch(correlation, log).map(Message::Records)
    }

    pub(super) fn batch(
        &mut self,
        correlation: CorrelationId,
        log: ReplicaLog,
    ) -> Result<Records, BodyError> {
        Ok(Records {
            correlation,
            log,
            shard: self.shard_ref()?,
            first_offset: self.offset("first_offset")?,
            checksum: self.u64("checksum")?,
            payloads: self.payloads()?,
        })
    }

    fn bootstrap(
        &mut self,
        correlation: CorrelationId,
        log: ReplicaLog,
    ) -> Result<Message, BodyError> {
        Ok(Message::Bootstrap(Bootstrap {
            correlation,
            log,
            shard: self.shard_ref()?,
            base_offset: self.offset("base_offset")?,
        }))
    }

    /// The fields before the credential.
    pub(super) fn bare_cache_op(
        &mut self,
        correlation: CorrelationId,
    ) -> Result<CacheOp, BodyError> {
        let (shard, code) = (self.shard_ref()?, self.u8("op")?);
        Ok(CacheOp {
            correlation,
            shard,
            op: CacheOpKind::from_code(code).ok_or(BodyError::UnknownCacheOp { code })?,
            key: self.text("key")?,
            ttl_ms: self.u64("ttl_ms")?,
            value: self.prefixed("value")?,
            credential: None,
        })
    }

    fn cache_ok(&mut self, correlation: CorrelationId) -> Result<Message, BodyError> {
        let value = self
            .flag("present")?
            .then(|| self.prefixed("value"))
            .transpose()?;
        Ok(Message::CacheOk(CacheOk { correlation, value }))
    }

    fn hello(&mut self, correlation: CorrelationId) -> Result<Hello, BodyError> {
        Ok(Hello {
            correlation,
            node_id: self.text("node_id")?,
        })
    }

    fn refusal(&mut self, correlation: CorrelationId) -> Result<Refusal, BodyError> {
        Ok(Refusal {
            correlation,
            code: self.error_code()?,
            detail: self.text("detail")?,
        })
    }

    pub(super) fn shard_ref(&mut self) -> Result<ShardRef, BodyError> {
        Ok(ShardRef {
            tenant: self.text("tenant_id")?,
            namespace: self.text("namespace")?,
            stream: self.text("stream")?,
            shard: self.u32("shard")?,
            generation: Generation(self.u64("generation")?),
        })
    }

    pub(super) fn payloads(&mut self) -> Result<Payloads, BodyError> {
        let (payloads, end) = Payloads::parse_at(&self.body, self.at)?;
        self.at = end;
        Ok(payloads)
    }

    pub(super) fn rest(&self) -> &[u8] {
        &self.body[self.at..]
    }

    pub(super) fn credential(&mut self) -> Result<Credential, BodyError> {
        let start = self.at;
        self.prefixed("credential")?;
        Credential::from_wire(self.body.slice(start..self.at))
    }

    pub(super) fn text(&mut self, field: &'static str) -> Result<Text, BodyError> {
        Text::from_wire(self.prefixed(field)?, field)
    }

    pub(super) fn prefixed(&mut self, field: &'static str) -> Result<Bytes, BodyError> {
        let need = self.u32(field)? as usize;
        self.take(need, field)
    }

    pub(super) fn take(&mut self, need: usize, field: &'static str) -> Result<Bytes, BodyError> {
        let left = self.body.len() - self.at;
        if need > left {
            return Err(BodyError::PastEnd { field, need, left });
        }
        let bytes = self.body.slice(self.at..self.at + need);
        self.at += need;
        Ok(bytes)
    }

    pub(super) fn flag(&mut self, field: &'static str) -> Result<bool, BodyError> {
        match self.u8(field)? {
            0 => Ok(false),
            1 => Ok(true),
            value => Err(BodyError::BadPresence { value }),
        }
    }

    pub(super) fn log(&mut self) -> Result<ReplicaLog, BodyError> {
        let code = self.u8("log")?;
        ReplicaLog::from_code(code).ok_or(BodyError::UnknownReplicaLog { code })
    }

    fn error_code(&mut self) -> Result<ErrorCode, BodyError> {
        let code = u16::from_be_bytes(self.array("code")?);
        ErrorCode::from_code(code).ok_or(BodyError::UnknownErrorCode { code })
    }

    pub(super) fn offset(&mut self, field: &'static str) -> Result<Offset, BodyError> {
        self.u64(field).map(Offset)
    }

    pub(super) fn u64(&mut self, field: &'static str) -> Result<u64, BodyError> {
        self.array(field).map(u64::from_be_bytes)
    }

    pub(super) fn u32(&mut self, field: &'static str) -> Result<u32, BodyError> {
        self.array(field).map(u32::from_be_bytes)
    }

    pub(super) fn u8(&mut self, field: &'static str) -> Result<u8, BodyError> {
        self.array(field).map(u8::from_be_bytes)
    }

    fn array<const N: usize>(&mut self, field: &'static str) -> Result<[u8; N], BodyError> {
        let rest = self.body.get(self.at..).unwrap_or_default();
        let (need, left) = (N, rest.len());
        let Some(bytes) = rest.first_chunk::<N>() else {
            return Err(BodyError::PastEnd { field, need, left });
        };
        self.at += N;
        Ok(*bytes)
    }

    pub(super) fn finish(&self) -> Result<(), BodyError> {
        match self.body.len() - self.at {
            0 => Ok(()),
            extra => Err(BodyError::TrailingBytes { extra }),
        }
    }
}
