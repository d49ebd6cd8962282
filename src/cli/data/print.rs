//! Payloads on standard output: as they are, made safe for a terminal, or as JSON.

use std::io::{self, IsTerminal, Write};

use bytes::Bytes;
use felix_uring_client::{Attempt, Client};
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::routing::Routing;
use felix_uring_server::logging::one_line;
use serde::Serialize;
use time::OffsetDateTime;
use time::macros::format_description;

use super::layout::Layout;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Raw,
    Escaped,
    /// Each line names the layout of its stream, so that `publish` can tell whether a copy would split keys.
    Json(Layout),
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
    shards: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    routing: Option<Routing>,
    offset: u64,
    time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<Blob>,
}

impl Format {
    pub(super) async fn of(client: &Client, is_json: bool) -> Attempt<Self> {
        if is_json {
            return Ok(Self::Json(Layout::of(client).await?));
        }
        Ok(Self::plain())
    }

    pub(super) fn plain() -> Self {
        if io::stdout().is_terminal() {
            Self::Escaped
        } else {
            Self::Raw
        }
    }

    pub(super) fn write_line(self, out: &mut Vec<u8>, record: &Record) -> io::Result<()> {
        match self {
            Self::Raw => out.extend_from_slice(&record.payload),
            Self::Escaped => out.extend(escaped(&record.payload).bytes()),
            Self::Json(layout) => {
                let payload = std::str::from_utf8(&record.payload).ok();
                let json = serde_json::to_string(&JsonRecord {
                    shard: record.shard,
                    shards: layout.shards,
                    routing: Some(layout.routing).filter(|routing| *routing != Routing::Modulo),
                    offset: record.offset,
                    time: format_time_us(record.time_us),
                    payload,
                    payload_base64: payload.is_none().then(|| Blob(record.payload.clone())),
                })?;
                out.extend(one_line(&json).bytes());
            }
        }
        out.write_all(b"\n")
    }
}

/// `None` for a time beyond the year 9999.
pub(super) fn format_time_us(time_us: u64) -> Option<String> {
    let form =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
    let time = OffsetDateTime::from_unix_timestamp_nanos(i128::from(time_us) * 1000).ok()?;
    time.format(form).ok()
}

/// Text that cannot steer a terminal.
pub(super) fn escaped(bytes: &[u8]) -> String {
    let pieces = bytes.utf8_chunks();
    pieces
        .map(|it| one_line(it.valid()).into_owned() + &it.invalid().escape_ascii().to_string())
        .collect()
}
