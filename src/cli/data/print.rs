//! Payloads on standard output: as they are, made safe for a terminal, or as JSON.

use std::io::{self, IsTerminal, Write};

use bytes::Bytes;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_server::logging::one_line;
use serde::{Deserialize, Serialize};
use serde_json::Value;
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
    payload: Option<String>,
    payload_base64: Option<Blob>,
}

/// Where a line of JSON wants its record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Destination {
    Shard(u32),
    /// The line has a key too, which decides nothing.
    ShardBesideKey(u32),
    Key(Vec<u8>),
}

/// The destination and the payload of a line in [`Format::Json`]; `None` for a blank line.
pub(super) fn parse_json(line: &[u8]) -> Result<Option<(Destination, Vec<u8>)>, String> {
    // Each of several concatenated files may begin with a byte-order mark.
    let line = line.strip_prefix("\u{feff}".as_bytes()).unwrap_or(line);
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let input: JsonInput = serde_json::from_slice(line)
        .map_err(|error| error.to_string().replace("at line 1 ", "at "))?;
    // A key goes before a partition, so that the record joins those that are published with its key later.
    let destination = match (input.shard, input.key) {
        (Some(shard), None) => Destination::Shard(shard),
        (Some(shard), Some(_)) => Destination::ShardBesideKey(shard),
        (None, Some(Value::String(key))) => Destination::Key(key.into()),
        (None, Some(Value::Number(key))) => Destination::Key(key.to_string().into()),
        (None, Some(_)) => return Err("its key is neither text nor a number".into()),
        (None, None) => Destination::Shard(input.partition.unwrap_or(0)),
    };
    match (input.payload, input.payload_base64) {
        (Some(text), None) => Ok(Some((destination, text.into()))),
        (None, Some(Blob(bytes))) => Ok(Some((destination, bytes.into()))),
        _ => Err("it needs either payload or payload_base64".into()),
    }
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
