//! Frames as JSON, for operators' captures and for test vectors.
//!
//! One line in, one line out. Byte strings are lower-case hex, 64-bit numbers decimal strings
//! (many JSON readers lose precision past 2^53), smaller numbers and enumerations JSON numbers by
//! their wire value, an absent value `null`. Not on any data path.

mod records;
mod run;

use std::ops::RangeInclusive;

use bytes::Bytes;
use serde_json::{Map, Value, json};

use super::codes::ErrorCode;
use super::decode::decode_frame;
use super::encode::encode;
use super::error::{BodyError, EncodeError};
use super::hex::{HexError, from_hex, to_hex};
use super::kind::Kind;
use super::message::{CacheOp, Message, Records, ShardRef};
use super::payloads::Payloads;
use super::source::FieldSource;
use super::text::{Credential, Text};
use super::{BatchAnswer, LogBatch, MAX_SHARED_BATCHES, MarkedRecords, RunAnswer, SharedRun};
use crate::ids::CorrelationId;
use crate::wire::client::messages::CacheCondition;

/// One frame in hex to one JSON object: `{"ok":true,"kind":..,"message":{..}}`, with
/// `checksum_ok` on records frames, or `{"ok":false,"error":..,"handling":..,"detail":..}`. A
/// line that is not hex has no `handling`.
pub fn decode_line(line: &str) -> Value {
    let frame = match from_hex(line.trim()) {
        Ok(frame) => Bytes::from(frame),
        Err(error) => return LineError::from(error).to_json(),
    };
    let message = match decode_frame(frame) {
        Ok(message) => message,
        Err(error) => {
            return json!({
                "ok": false,
                "error": error.name(),
                "handling": error.handling().name(),
                "correlation_id": error.correlation().map(|id| id.to_string()),
                "detail": error.to_string(),
            });
        }
    };
    let kind = message.kind().code();
    let mut object = json!({"ok": true, "kind": kind, "message": message_to_json(&message)});
    if let Message::Records(records) | Message::MarkedRecords(MarkedRecords { records, .. }) =
        &message
    {
        object["checksum_ok"] = json!(records.checksum == records.payloads.batch_checksum());
    }
    object
}

/// One `{"kind":N,"message":{..}}` line to one frame in hex.
pub fn encode_line(line: &str) -> Result<String, LineError> {
    let value: Value =
        serde_json::from_str(line).map_err(|error| LineError::NotJson(error.to_string()))?;
    let line = Object::of(&value, "line")?;
    let kind = line.number::<u16>("kind")?;
    let kind = Kind::from_code(kind).ok_or(LineError::UnknownKind(kind))?;
    let mut fields = line.object("message")?;
    let correlation = fields.correlation()?;
    Ok(to_hex(&encode(&fields.message(kind, correlation)?)?))
}

/// Why a line gives no frame.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LineError {
    #[error(transparent)]
    NotHex(#[from] HexError),
    #[error("not JSON: {0}")]
    NotJson(String),
    #[error("kind {0} is not known here")]
    UnknownKind(u16),
    #[error("field {0} is missing")]
    Missing(&'static str),
    #[error("field {field} is not {expected}")]
    WrongType {
        field: &'static str,
        expected: &'static str,
    },
    #[error("field {field} has no value {code}")]
    UnknownCode { field: &'static str, code: u16 },
    #[error("kind {0:?} carries no credential")]
    UnexpectedCredential(Kind),
    #[error(transparent)]
    Encode(#[from] EncodeError),
}

impl LineError {
    /// A stable name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::NotHex(_) => "not-hex",
            Self::NotJson(_) => "not-json",
            Self::UnknownKind(_) => "unknown-kind",
            Self::Missing(_) => "missing-field",
            Self::WrongType { .. } => "wrong-type",
            Self::UnknownCode { .. } => "unknown-code",
            Self::UnexpectedCredential(_) => "unexpected-credential",
            Self::Encode(_) => "cannot-encode",
        }
    }

    /// The line printed in place of a result.
    pub fn to_json(&self) -> Value {
        json!({"ok": false, "error": self.name(), "detail": self.to_string()})
    }
}

fn message_to_json(message: &Message) -> Value {
    let mut object = match message {
        Message::ForwardPublish(m) => with_credential(
            json!({
                "shard": shard_to_json(&m.shard),
                "ack": m.ack.code(),
                "payloads": payloads_to_json(&m.payloads),
            }),
            m.credential.as_ref(),
        ),
        Message::ForwardPublishOk {
            first_offset,
            last_offset,
            ..
        } => json!({
            "first_offset": first_offset.to_string(),
            "last_offset": last_offset.to_string(),
        }),
        Message::ForwardPublishError(m) | Message::CacheError(m) => json!({
            "code": m.code.code(),
            "detail": m.detail.as_str(),
        }),
        Message::NotLeader(m) => json!({
            "node_id": m.node_id.as_str(),
            "advertise_addr": m.advertise_addr.as_str(),
            "generation": m.generation.to_string(),
        }),
        Message::Hello(m) | Message::HelloOk(m) => json!({
            "node_id": m.node_id.as_str(),
        }),
        Message::Records(m) => records_to_json(m),
        Message::MarkedRecords(m) => records::marked_to_json(m),
        Message::Bootstrap(m) => json!({
            "shard": shard_to_json(&m.shard),
            "base_offset": m.base_offset.to_string(),
        }),
        Message::Rebuild(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "base_offset": m.base_offset.to_string(),
        }),
        Message::ReplicateOk { durable_offset, .. } => json!({
            "durable_offset": durable_offset.to_string(),
        }),
        Message::ReplicateError(m) => json!({
            "code": m.code.code(),
            "expected_offset": m.expected_offset.to_string(),
            "detail": m.detail.as_str(),
        }),
        Message::CacheOp(m) => cache_op_to_json(m),
        Message::CacheOk(m) => json!({
            "value": m.value.as_ref().map(|value| to_hex(value)),
        }),
        Message::ConditionalOp(op, condition) => {
            let mut object = cache_op_to_json(op);
            object["credential"] = json!(op.credential.as_ref().map_or("", Credential::as_str));
            object["condition"] = match condition {
                None => json!({"type": "unconditional"}),
                Some(CacheCondition::Absent) => json!({"type": "absent"}),
                Some(CacheCondition::Version(it)) => {
                    json!({"type": "version", "version": it.to_string()})
                }
            };
            object
        }
        Message::ConditionalOk(m) => json!({
            "applied": m.applied,
            "version": m.version.map(|it| it.to_string()),
            "value": m.value.as_deref().map(to_hex),
        }),
        Message::Status {
            shard,
            log,
            confirm,
            ..
        } => json!({"shard": shard_to_json(shard), "log": log.code(), "confirm": confirm}),
        Message::StatusOk { status, .. } => json!({
            "base_offset": status.base.to_string(),
            "log_end": status.tail.to_string(),
            "commit_offset": status.commit.to_string(),
            "generation_start": status.generation_start.to_string(),
            "generation": status.generation.map(|it| it.to_string()),
        }),
        Message::Trim(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "base_offset": m.base_offset.to_string(),
        }),
        Message::Survey { known, .. } => json!({"known": known.to_string()}),
        Message::SurveyOk { report, .. } => json!({"report": to_hex(report)}),
        Message::GroupNames { names, .. } => json!({"names": to_hex(names)}),
        Message::Directory {
            storage,
            is_accepted,
            ..
        } => json!({"storage": storage.to_string(), "accepted": is_accepted}),
        Message::Fence { shard, log, .. } => {
            json!({"shard": shard_to_json(shard), "log": log.code()})
        }
        Message::Backup(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "op": m.op.code(),
            "offset": m.offset.to_string(),
            "argument": m.argument.to_string(),
            "data": to_hex(&m.data),
        }),
        Message::BackupOk(_, m) => json!({
            "base_offset": m.base.to_string(),
            "log_end": m.end.to_string(),
            "data": to_hex(&m.data),
        }),
        Message::Fetch(m) => json!({
            "shard": shard_to_json(&m.shard),
            "log": m.log.code(),
            "form": m.form.code(),
            "from": m.from.to_string(),
            "end": m.end.to_string(),
        }),
        Message::FetchOk(_, m) => json!({
            "generation": m.generation.to_string(),
            "base_offset": m.base.to_string(),
            "log_end": m.tail.to_string(),
            "commit_offset": m.commit.to_string(),
            "next_offset": m.next.to_string(),
            "damaged": m.is_damaged,
            "unreadable": m.is_unreadable,
            "matched_offset": m.matched.map(|it| it.to_string()),
            "record_generation": m.writer.map(|it| it.to_string()),
            "data": to_hex(&m.data),
        }),
        Message::MultiRecords(_, batches) => {
            json!({"batches": Value::from_iter(batches.iter().map(records::batch_to_json))})
        }
        Message::MultiRecordsOk(_, answers) => json!({
            "answers": Value::from_iter(answers.iter().map(|it| json!({
                "code": it.refusal.map(|it| it.code()),
                "offset": it.offset.to_string(),
            }))),
        }),
        Message::SharedRun(m) => run::to_json(m),
        Message::SharedRunProbe(_) => json!({"sections": null}),
        Message::RunAnswer(m) => run::answer_to_json(m),
    };
    object["correlation_id"] = json!(message.correlation().to_string());
    object
}

fn records_to_json(m: &Records) -> Value {
    json!({
        "shard": shard_to_json(&m.shard),
        "first_offset": m.first_offset.to_string(),
        "checksum": m.checksum.to_string(),
        "payloads": payloads_to_json(&m.payloads),
    })
}

fn cache_op_to_json(m: &CacheOp) -> Value {
    with_credential(
        json!({
            "shard": shard_to_json(&m.shard),
            "op": m.op.code(),
            "key": m.key.as_str(),
            "ttl_ms": m.ttl_ms.to_string(),
            "value": to_hex(&m.value),
        }),
        m.credential.as_ref(),
    )
}

fn with_credential(mut message: Value, credential: Option<&Credential>) -> Value {
    if let Some(credential) = credential {
        message["credential"] = json!(credential.as_str());
    }
    message
}

fn shard_to_json(shard: &ShardRef) -> Value {
    json!({
        "tenant_id": shard.tenant.as_str(),
        "namespace": shard.namespace.as_str(),
        "stream": shard.stream.as_str(),
        "shard": shard.shard,
        "generation": shard.generation.to_string(),
    })
}

fn payloads_to_json(payloads: &Payloads) -> Value {
    payloads.iter().map(to_hex).collect()
}

fn wrong(field: &'static str, expected: &'static str) -> LineError {
    LineError::WrongType { field, expected }
}

fn number_of(value: &Value) -> Option<u64> {
    match value {
        Value::String(digits) => digits.parse().ok(),
        value => value.as_u64(),
    }
}

/// A JSON object whose fields are read by name and type.
struct Object<'a>(&'a Map<String, Value>);

impl<'a> Object<'a> {
    fn of(value: &'a Value, field: &'static str) -> Result<Self, LineError> {
        value.as_object().map(Self).ok_or(wrong(field, "an object"))
    }

    fn field(&self, field: &'static str) -> Result<&'a Value, LineError> {
        self.0.get(field).ok_or(LineError::Missing(field))
    }

    fn object(&self, field: &'static str) -> Result<Object<'a>, LineError> {
        Object::of(self.field(field)?, field)
    }

    fn str(&self, field: &'static str) -> Result<&'a str, LineError> {
        self.field(field)?.as_str().ok_or(wrong(field, "a string"))
    }

    fn list(&self, field: &'static str, len: RangeInclusive<usize>) -> Result<&[Value], LineError> {
        match self.field(field)? {
            Value::Array(list) if len.contains(&list.len()) => Ok(list),
            _ => Err(wrong(field, "a list of a length that the frame allows")),
        }
    }

    fn condition(&self) -> Result<Option<CacheCondition>, LineError> {
        match self.str("type")? {
            "unconditional" => Ok(None),
            "absent" => Ok(Some(CacheCondition::Absent)),
            "version" => Ok(Some(CacheCondition::Version(self.number("version")?))),
            _ => Err(wrong("type", "unconditional, absent or version")),
        }
    }

    /// A number, as itself or as a decimal string.
    fn number<N: TryFrom<u64>>(&self, field: &'static str) -> Result<N, LineError> {
        number_of(self.field(field)?)
            .and_then(|number| N::try_from(number).ok())
            .ok_or(wrong(field, "an unsigned number of its width"))
    }
}

impl FieldSource for Object<'_> {
    type Error = LineError;

    fn u64(&mut self, field: &'static str) -> Result<u64, LineError> {
        self.number(field)
    }

    fn u32(&mut self, field: &'static str) -> Result<u32, LineError> {
        self.number(field)
    }

    fn varint<T: TryFrom<u64>>(&mut self, field: &'static str) -> Result<T, LineError> {
        self.number(field)
    }

    fn flag(&mut self, field: &'static str) -> Result<bool, LineError> {
        let flag = self.field(field)?.as_bool();
        flag.ok_or(wrong(field, "true or false"))
    }

    fn text(&mut self, field: &'static str) -> Result<Text, LineError> {
        Ok(Text::new(self.str(field)?)?)
    }

    fn bytes(&mut self, field: &'static str) -> Result<Bytes, LineError> {
        Ok(Bytes::from(from_hex(self.str(field)?)?))
    }

    fn payloads(&mut self) -> Result<Payloads, LineError> {
        let wrong = wrong("payloads", "a list of hex strings");
        let list = self.field("payloads")?.as_array().ok_or(wrong.clone())?;
        let mut payloads = Vec::with_capacity(list.len());
        for payload in list {
            payloads.push(from_hex(payload.as_str().ok_or(wrong.clone())?)?);
        }
        Ok(Payloads::from_slices(payloads)?)
    }

    /// The kind says whether there must be one; dropping one silently would send a weaker kind.
    fn credential_of(&mut self, kind: Kind) -> Result<Option<Credential>, LineError> {
        match kind.is_authorized() {
            true => Ok(Some(Credential::new(self.str("credential")?)?)),
            false if self.0.contains_key("credential") => {
                Err(LineError::UnexpectedCredential(kind))
            }
            false => Ok(None),
        }
    }

    fn code<T>(
        &mut self,
        field: &'static str,
        from_code: impl Fn(u8) -> Option<T>,
        _: impl Fn(u8) -> BodyError,
    ) -> Result<T, Self::Error> {
        let byte: u8 = self.number(field)?;
        let code = byte.into();
        from_code(byte).ok_or(LineError::UnknownCode { field, code })
    }

    fn error_code(&mut self) -> Result<ErrorCode, LineError> {
        let (field, code) = ("code", self.number("code")?);
        ErrorCode::from_code(code).ok_or(LineError::UnknownCode { field, code })
    }

    fn is_present(&mut self, _: &'static str, field: &'static str) -> Result<bool, LineError> {
        Ok(!self.field(field)?.is_null())
    }

    fn shard_ref(&mut self) -> Result<ShardRef, LineError> {
        self.object("shard")?.shard_fields()
    }

    fn marked_records(
        &mut self,
        kind: Kind,
        correlation: CorrelationId,
    ) -> Result<MarkedRecords, LineError> {
        self.records_with_marks(kind, correlation)
    }

    fn conditional_op(&mut self, correlation: CorrelationId) -> Result<Message, LineError> {
        let mut op = self.bare_cache_op(correlation)?;
        let credential = Some(self.str("credential")?).filter(|it| !it.is_empty());
        op.credential = credential.map(Credential::new).transpose()?;
        let condition = self.object("condition")?.condition()?;
        Ok(Message::ConditionalOp(Box::new(op), condition))
    }

    fn shared_run(&mut self, correlation: CorrelationId) -> Result<Option<SharedRun>, LineError> {
        self.optional("sections_present", "sections", |object, _| {
            run::from_json(correlation, object)
        })
    }

    fn run_answer(&mut self, correlation: CorrelationId) -> Result<RunAnswer, LineError> {
        run::answer_from_json(correlation, self)
    }

    fn log_batches(&mut self) -> Result<Vec<LogBatch>, LineError> {
        let read = |batch| Object::of(batch, "batches")?.log_batch();
        let batches = self.list("batches", 0..=MAX_SHARED_BATCHES)?;
        batches.iter().map(read).collect()
    }

    fn batch_answers(&mut self) -> Result<Vec<BatchAnswer>, LineError> {
        let read = |it| BatchAnswer::read(&mut Object::of(it, "answers")?);
        self.list("answers", 0..=MAX_SHARED_BATCHES)?
            .iter()
            .map(read)
            .collect()
    }
}
