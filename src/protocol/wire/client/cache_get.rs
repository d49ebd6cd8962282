//! A cache get and its answer without serde, whose generality would be a tenth of what a get costs.

use base64::Engine;
use bytes::Bytes;

use super::messages::{CacheGet, CacheValue, Malformed, with_header};
use super::{EncodeError, HEADER_BYTES, Request, blob};

/// Enough for the header, the field names and both numbers.
const FIXED_BYTES: usize = 192;

/// The same result as [`Request::decode`] gives.
pub(super) fn decode_request(body: &[u8]) -> Result<Request, Malformed> {
    match decode_get(body) {
        Some(get) => Ok(Request::CacheGet(get)),
        None => Request::decode(body),
    }
}

/// Reads a get as clients write it: fields in the usual order, no spaces, no escapes. `None` for anything else.
fn decode_get(body: &[u8]) -> Option<CacheGet> {
    let rest = body.strip_prefix(br#"{"type":"cache_get","tenant_id":""#)?;
    let rest = std::str::from_utf8(rest).ok()?;
    let (tenant_id, rest) = text_before(rest, r#"","namespace":""#)?;
    let (namespace, rest) = text_before(rest, r#"","cache":""#)?;
    let (cache, rest) = text_before(rest, r#"","key":""#)?;
    let (key, rest) = text_before(rest, r#"","request_id":"#)?;
    // JSON allows neither a plus sign nor leading zeros, but `parse` does.
    let digits = rest
        .strip_suffix('}')
        .filter(|it| !it.starts_with(['+', '0']))?;
    Some(CacheGet {
        request_id: Some(digits.parse().ok()?),
        tenant_id: tenant_id.to_owned(),
        namespace: namespace.to_owned(),
        cache: cache.to_owned(),
        key: key.to_owned(),
    })
}

/// The unescaped text that `json` begins with, if `end` follows it, and the rest after `end`.
#[inline(always)]
fn text_before<'a>(json: &'a str, end: &str) -> Option<(&'a str, &'a str)> {
    let (text, rest) = json.split_at(json.bytes().position(needs_escape)?);
    Some((text, rest.strip_prefix(end)?))
}

fn needs_escape(byte: u8) -> bool {
    matches!(byte, ..0x20 | b'"' | b'\\')
}

impl CacheValue {
    /// The same frame as [`Answer::encode`](super::Answer::encode) gives.
    #[doc(hidden)]
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let texts = [
            (r#"{"type":"cache_value","tenant_id":"#, &self.tenant_id),
            (r#","namespace":"#, &self.namespace),
            (r#","cache":"#, &self.cache),
            (r#","key":"#, &self.key),
        ];
        let text_bytes: usize = texts.iter().map(|(_, text)| text.len()).sum();
        let value_bytes = self
            .value
            .as_ref()
            .map_or(0, |it| it.0.len().div_ceil(3) * 4);
        let mut frame = Vec::with_capacity(FIXED_BYTES + text_bytes + value_bytes);
        frame.extend([0; HEADER_BYTES]);
        for (field, text) in texts {
            frame.extend_from_slice(field.as_bytes());
            if text.bytes().any(needs_escape) {
                serde_json::to_writer(&mut frame, text).map_err(json_error)?;
            } else {
                frame.push(b'"');
                frame.extend_from_slice(text.as_bytes());
                frame.push(b'"');
            }
        }
        if let Some(value) = &self.value {
            frame.extend_from_slice(br#","value":""#);
            let at = frame.len();
            frame.resize(at + value_bytes, 0);
            blob::standard()
                .encode_slice(value, &mut frame[at..])
                .map_err(json_error)?;
            frame.push(b'"');
        } else {
            frame.extend_from_slice(br#","value":null"#);
        }
        for (field, number) in [
            (r#","request_id":"#, self.request_id),
            (r#","version":"#, self.version),
        ] {
            if let Some(number) = number {
                frame.extend_from_slice(field.as_bytes());
                frame.extend_from_slice(itoa::Buffer::new().format(number).as_bytes());
            }
        }
        frame.push(b'}');
        with_header(frame)
    }
}

fn json_error(error: impl ToString) -> EncodeError {
    EncodeError::Json(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_get_with_any_byte_changed_added_or_removed_reads_as_with_serde() {
        let get = r#"{"type":"cache_get","tenant_id":"t1","namespace":"n","cache":"c","key":"é","request_id":18446744073709551615}"#;
        let get = get.as_bytes();
        assert!(decode_get(get).is_some());
        for at in 0..get.len() {
            for rest in [&get[at..], &get[at + 1..]] {
                for byte in (0..=u8::MAX).map(Some).chain([None]) {
                    let body = [&get[..at], byte.as_slice(), rest].concat();
                    assert_eq!(decode_request(&body), Request::decode(&body));
                }
            }
        }
    }
}
