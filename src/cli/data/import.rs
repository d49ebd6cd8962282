//! Reads a line of JSON for `publish --from-json`: what `consume --json` prints, or a dump of kcat or rpk.

use std::borrow::Cow;

use felix_uring_client::Layout;
use felix_uring_protocol::text::without_byte_order_mark;
use felix_uring_protocol::wire::client::Blob;
use felix_uring_protocol::wire::routing::Routing;
use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

/// Makes rpk print keys and values without loss.
const RPK_FORMAT: &str =
    r#"'{"key_base64":"%k{base64}","partition":%p,"payload_base64":"%v{base64}"}\n'"#;

#[derive(Deserialize)]
struct JsonInput {
    shard: Option<u32>,
    shards: Option<u32>,
    #[serde(default)]
    routing: Routing,
    key: Option<Value>,
    key_base64: Option<Blob>,
    partition: Option<u32>,
    #[serde(default, deserialize_with = "even_if_null")]
    payload: Option<Option<String>>,
    payload_base64: Option<Blob>,
    /// What rpk calls the payload.
    #[serde(default, deserialize_with = "even_if_null")]
    value: Option<Value>,
    /// `rpk topic consume --meta-only` prints this in place of the value.
    value_size: Option<IgnoredAny>,
    topic: Option<IgnoredAny>,
    offset: Option<IgnoredAny>,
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
    Key(Vec<u8>),
    /// The record's key is not known, but led to this shard of another stream.
    Shard {
        shard: u32,
        source: Option<Layout>,
    },
    /// The record has no key, so any shard will do that keeps the order of its partition.
    Partition(u32),
}

/// What a line of JSON has and its record will lack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Dropped {
    Headers,
    Time,
    Tombstone,
}

impl Dropped {
    /// Continues "line 7".
    pub(super) fn warning(self) -> &'static str {
        match self {
            Self::Headers => {
                "has headers, which records here do not have; to keep them, put them into the payload"
            }
            Self::Time => {
                "has a time, but records get the time of their publish; to keep it, put it into the payload"
            }
            Self::Tombstone => {
                "is a tombstone, which streams here do not have; such lines become empty records"
            }
        }
    }
}

/// The record in one line of input.
pub(super) struct Line<'a> {
    pub payload: Cow<'a, [u8]>,
    pub destination: Destination,
    pub dropped: Vec<Dropped>,
}

/// `None` for a blank line. An error continues "line 7".
pub(super) fn parse_json(line: &[u8]) -> Result<Option<Line<'static>>, String> {
    // Each of several concatenated files may begin with a byte-order mark, so any line can have one.
    let line = without_byte_order_mark(line);
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let mut input: JsonInput = serde_json::from_slice(line).map_err(|error| {
        let why = error.to_string().replace("at line 1 ", "at ");
        if error.is_eof() {
            return not_a_record(&format!(
                "{why}; put each record on one line, with `jq -c` or rpk's --pretty-print=false"
            ));
        }
        not_a_record(&why)
    })?;
    input.refuse_damage()?;
    let mut dropped = Vec::new();
    let headers = input.headers.take();
    if headers.is_some_and(|headers| headers != json!([]) && headers != json!({})) {
        dropped.push(Dropped::Headers);
    }
    if input.ts.is_some() || input.timestamp.is_some() {
        dropped.push(Dropped::Time);
    }
    let destination = input.take_destination()?;
    let payload = input.into_payload()?;
    if payload.is_none() {
        dropped.push(Dropped::Tombstone);
    }
    Ok(Some(Line {
        payload: payload.unwrap_or_default().into(),
        destination,
        dropped,
    }))
}

fn not_a_record(why: &str) -> String {
    format!("is not a record of `consume --json`: {why}")
}

impl JsonInput {
    /// rpk writes U+FFFD for each byte that is not UTF-8, so its JSON does not hold an Avro or Protobuf record.
    fn refuse_damage(&self) -> Result<(), String> {
        let is_damaged = |field: &Option<Value>| {
            let text = field.as_ref().and_then(Value::as_str);
            text.is_some_and(|text| text.contains(char::REPLACEMENT_CHARACTER))
        };
        let is_dump = self.topic.is_some() || self.value.is_some();
        let field = if is_damaged(&self.value) {
            "value"
        } else if is_dump && is_damaged(&self.key) {
            "key"
        } else {
            return Ok(());
        };
        Err(format!(
            "has U+FFFD in its {field}, which rpk writes in place of bytes that are not UTF-8; \
             dump the topic again with `rpk topic consume --format {RPK_FORMAT}`"
        ))
    }

    /// A key goes first, so that the record joins those that are published with its key later.
    fn take_destination(&mut self) -> Result<Destination, String> {
        // rpk's format cannot tell an empty key from none.
        if let Some(Blob(key)) = self.key_base64.take().filter(|key| !key.0.is_empty()) {
            return Ok(Destination::Key(key.into()));
        }
        let key = match self.key.take() {
            Some(Value::String(key)) => key,
            Some(Value::Number(key)) => key.to_string(),
            Some(_) => return Err(not_a_record("its key is neither text nor a number")),
            None => return Ok(self.keyless_destination()),
        };
        Ok(Destination::Key(
            without_byte_order_mark(key.as_bytes()).into(),
        ))
    }

    fn keyless_destination(&self) -> Destination {
        let Some(shard) = self.shard else {
            return Destination::Partition(self.partition.unwrap_or(0));
        };
        let routing = self.routing;
        let source = self.shards.map(|shards| Layout { shards, routing });
        Destination::Shard { shard, source }
    }

    /// `None` for a tombstone.
    fn into_payload(self) -> Result<Option<Vec<u8>>, String> {
        let is_from_rpk = self.topic.is_some() && self.offset.is_some() && self.timestamp.is_some();
        match (self.payload, self.payload_base64, self.value) {
            (Some(Some(text)), None, _) | (None, None, Some(Value::String(text))) => {
                Ok(Some(text.into()))
            }
            (None | Some(None), Some(Blob(bytes)), _) => Ok(Some(bytes.into())),
            (Some(None), None, None | Some(Value::Null)) | (None, None, Some(Value::Null)) => {
                Ok(None)
            }
            (None, None, None) if self.value_size.is_some() => Err(
                "has only the size of its value; dump the topic again without rpk's --meta-only"
                    .into(),
            ),
            // rpk leaves the value out of a tombstone.
            (None, None, None) if is_from_rpk => Ok(None),
            _ => Err(not_a_record(
                "it needs either payload or value as text, or payload_base64",
            )),
        }
    }
}
