//! Payloads on standard output: as they are, made safe for a terminal, or as JSON.

use std::borrow::Cow;
use std::io::{self, IsTerminal, Write};

use bytes::Bytes;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_server::logging::one_line;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{json, Value};
use time::macros::format_description;
use time::OffsetDateTime;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Raw,
    Escaped,
    Json,
}

pub(super) struct Record {
    pub shard: u32,
    pub offset: u64,
    pub time_us: u64,
    pub payload: Bytes,
}

#[derive(Serialize)]
struct JsonRecord<'a> {
    shard: u32,
    offset: u64,
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<Blob>,
}

/// What `publish` reads of a [`JsonRecord`], or of another tool's dump.
#[derive(Deserialize)]
struct JsonInput {
    shard: Option<u32>,
    key: Option<Value>,
    partition: Option<u32>,
    #[serde(default, deserialize_with = "even_if_null")]
    payload: Option<Option<String>>,
    payload_base64: Option<Blob>,
    /// What rpk calls the payload.
    #[serde(default, deserialize_with = "even_if_null")]
    value: Option<Value>,
    headers: Option<Value>,
    /// The record's time, from kcat or rpk.
    ts: Option<IgnoredAny>,
    timestamp: Option<IgnoredAny>,
}

/// Tells a field that is null from one that is missing.
fn even_if_null<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    field: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(field).map(Some)
}

/// Where a line of JSON wants its record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Shard(u32),
    Key(Vec<u8>),
}

/// What a line of JSON has and its record will lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dropped {
    KeyBesideShard,
    Headers,
    Time,
    Tombstone,
}

impl Dropped {
    /// Continues "line 7".
    pub(super) fn warning(self) -> &'static str {
        match self {
            Self::KeyBesideShard => "has both `shard` and `key`; such lines go to their shard, so remove `shard` to route them by key",
            Self::Headers => "has headers, which records here do not have; to keep them, put them into the payload",
            Self::Time => "has a time, but records get the time of their publish; to keep it, put it into the payload",
            Self::Tombstone => "is a tombstone, which streams here do not have; such lines become empty records",
        }
    }
}

/// The record in one line of input.
pub(super) struct Line<'a> {
    pub payload: Cow<'a, [u8]>,
    pub destination: Destination,
    pub dropped: Vec<Dropped>,
}

/// The record of a line in [`Format::Json`]; `None` for a blank line.
pub(super) fn parse_json(line: &[u8]) -> Result<Option<Line<'static>>, String> {
    // Each of several concatenated files may begin with a byte-order mark.
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let input: JsonInput = serde_json::from_slice(line)
        .map_err(|error| error.to_string().replace("at line 1 ", "at "))?;
    let mut dropped = Vec::new();
    if input.shard.is_some() && input.key.is_some() {
        dropped.push(Dropped::KeyBesideShard);
    }
    if (input.headers).is_some_and(|headers| headers != json!([]) && headers != json!({})) {
        dropped.push(Dropped::Headers);
    }
    if input.ts.is_some() || input.timestamp.is_some() {
        dropped.push(Dropped::Time);
    }
    // A key goes before a partition, so that the record joins those that are published with its key later.
    let destination = match (input.shard, input.key) {
        (Some(shard), _) => Destination::Shard(shard),
        (None, Some(Value::String(key))) => Destination::Key(key.into()),
        (None, Some(Value::Number(key))) => Destination::Key(key.to_string().into()),
        (None, Some(_)) => return Err("its key is neither text nor a number".into()),
        (None, None) => Destination::Shard(input.partition.unwrap_or(0)),
    };
    let payload: Vec<u8> = match (input.payload, input.payload_base64, input.value) {
        (Some(Some(text)), None, _) | (None, None, Some(Value::String(text))) => text.into(),
        (None | Some(None), Some(Blob(bytes)), _) => bytes.into(),
        (Some(None), None, None | Some(Value::Null)) | (None, None, Some(Value::Null)) => {
            dropped.push(Dropped::Tombstone);
            Vec::new()
        }
        _ => return Err("it needs either payload or value as text, or payload_base64".into()),
    };
    Ok(Some(Line {
        payload: payload.into(),
        destination,
        dropped,
    }))
}

impl Format {
    pub(super) fn of(is_json: bool) -> Self {
        match (is_json, io::stdout().is_terminal()) {
            (true, _) => Self::Json,
            (false, true) => Self::Escaped,
            (false, false) => Self::Raw,
        }
    }

    pub(super) fn write_line(self, out: &mut Vec<u8>, record: &Record) -> io::Result<()> {
        match self {
            Self::Raw => out.extend_from_slice(&record.payload),
            Self::Escaped => out.extend(escaped(&record.payload).bytes()),
            Self::Json => {
                let form = format_description!(
                    "[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z"
                );
                let time =
                    OffsetDateTime::from_unix_timestamp_nanos(i128::from(record.time_us) * 1000);
                let payload = std::str::from_utf8(&record.payload).ok();
                let json = serde_json::to_string(&JsonRecord {
                    shard: record.shard,
                    offset: record.offset,
                    time: time.ok().and_then(|it| it.format(form).ok()),
                    payload,
                    payload_base64: payload.is_none().then(|| Blob(record.payload.clone())),
                })?;
                out.extend(one_line(&json).bytes());
            }
        }
        out.write_all(b"\n")
    }
}

/// Text that cannot steer a terminal.
pub(super) fn escaped(bytes: &[u8]) -> String {
    let pieces = bytes.utf8_chunks();
    pieces
        .map(|it| one_line(it.valid()).into_owned() + &it.invalid().escape_ascii().to_string())
        .collect()
}
