//! Payloads on standard output: as they are, made safe for a terminal, or as JSON.

use std::io::{self, IsTerminal, Write};

use felix_uring_client::{Attempt, Client, Layout, Record, format_time_us};
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::routing::Routing;
use felix_uring_server::logging::one_line;
use serde::Serialize;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Format {
    Raw,
    Escaped,
    /// Each line names the layout of its stream, so that `publish` can tell whether a copy would split keys.
    Json(Layout),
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

/// Text that cannot steer a terminal.
pub(super) fn escaped(bytes: &[u8]) -> String {
    let pieces = bytes.utf8_chunks();
    pieces
        .map(|it| one_line(it.valid()).into_owned() + &it.invalid().escape_ascii().to_string())
        .collect()
}
