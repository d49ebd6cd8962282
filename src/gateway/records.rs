//! Records as JSON, and the pages of a shard.

use base64::Engine;
use felix_uring_client::{Record, format_time_us};
use felix_uring_protocol::wire::client::blob;
use schemars::JsonSchema;
use serde::Serialize;

use crate::body::{Answer, json_answer};
use crate::problem::Problem;
use crate::query::{LIMIT, SHARD};
use crate::request::Call;

const USUAL_PAGE_RECORDS: u64 = 100;

/// A record. It has `payload` if its bytes are UTF-8, and otherwise `payload_base64`.
#[derive(Serialize, JsonSchema)]
#[schemars(rename = "Record")]
pub(crate) struct RecordJson<'a> {
    shard: u32,
    offset: u64,
    /// When its leader stored it, as in RFC 3339.
    time: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    payload_base64: Option<String>,
}

impl<'a> From<&'a Record> for RecordJson<'a> {
    fn from(record: &'a Record) -> Self {
        let payload = std::str::from_utf8(&record.payload).ok();
        Self {
            shard: record.shard,
            offset: record.offset,
            time: format_time_us(record.time_us).unwrap_or_default(),
            payload,
            payload_base64: payload
                .is_none()
                .then(|| blob::standard().encode(&record.payload)),
        }
    }
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct Page<'a> {
    /// Empty at the end of the shard.
    records: Vec<RecordJson<'a>>,
    /// The `from` of the next page.
    next_offset: u64,
}

#[derive(Serialize, JsonSchema)]
pub(crate) struct StreamInfo {
    shards: u32,
}

/// Asks a broker, since the session alone does not show that its token is still valid.
pub(crate) async fn describe(call: Call<'_>) -> Result<Answer, Problem> {
    call.session.check_layout().await?;
    let shards = call.session.layout.shards;
    Ok(json_answer(&StreamInfo { shards }))
}

pub(crate) async fn page(call: Call<'_>) -> Result<Answer, Problem> {
    let client = &call.session.client;
    let shards = client.shards(call.query.number(&SHARD))?;
    if shards.len() > 1 {
        let detail = format!(
            "a page is of one shard; add shard=0 to shard={}",
            shards.end - 1
        );
        return Err(Problem::invalid(detail));
    }
    let from = call
        .query
        .start()?
        .dated(client, shards.start)
        .await?
        .position;
    let limit = call.query.number(&LIMIT).unwrap_or(USUAL_PAGE_RECORDS);
    let (records, next_offset) = client.read_page(shards.start, from, limit).await?;
    let records = records.iter().map(RecordJson::from).collect();
    Ok(json_answer(&Page {
        records,
        next_offset,
    }))
}
