//! Cache gets, puts and their answers without serde, whose generality would be a tenth of what they cost.

use base64::Engine;
use bytes::Bytes;

use super::messages::{CacheGet, CacheOk, CachePut, Malformed, with_header};
use super::{
    EncodeError, HEADER_BYTES, Request,
    blob::{self, Blob},
};

/// Enough for the header, the field names and both numbers.
const FIXED_BYTES: usize = 192;

/// The same result as [`Request::decode`] gives.
pub(super) fn decode_request(body: &[u8]) -> Result<Request, Malformed> {
    decode_usual(body).map_or_else(|| Request::decode(body), Ok)
}

/// Reads a get or a put as clients write it: fields in the usual order, no spaces, no escapes. `None` for anything else.
fn decode_usual(body: &[u8]) -> Option<Request> {
    let (verb, rest) = body
        .strip_prefix(br#"{"type":"cache_"#)?
        .split_at_checked(3)?;
    let rest = rest
        .strip_prefix(br#"","tenant_id":""#)?
        .strip_suffix(b"}")?;
    let rest = std::str::from_utf8(rest).ok()?;
    let (tenant_id, rest) = text_before(rest, r#"","namespace":""#)?;
    let (namespace, rest) = text_before(rest, r#"","cache":""#)?;
    let (cache, rest) = text_before(rest, r#"","key":""#)?;
    let (key, rest) = text_before(rest, r#"",""#)?;
    match verb {
        b"get" => Some(Request::CacheGet(CacheGet {
            request_id: Some(number(rest.strip_prefix(r#"request_id":"#)?)?),
            tenant_id: tenant_id.to_owned(),
            namespace: namespace.to_owned(),
            cache: cache.to_owned(),
            key: key.to_owned(),
        })),
        b"put" => {
            let rest = rest.strip_prefix(r#"value":""#)?;
            // Base64 has nothing that JSON escapes, so the decoder refuses a value that does.
            let (value, rest) = rest.split_at(memchr::memchr(b'"', rest.as_bytes())?);
            let rest = rest.strip_prefix(r#"","request_id":"#)?;
            let (request_id, rest) = rest.split_at(rest.bytes().position(|byte| byte == b',')?);
            let ttl_ms = match rest.strip_prefix(r#","ttl_ms":"#)? {
                "null" => None,
                digits => Some(number(digits)?),
            };
            Some(Request::CachePut(CachePut {
                request_id: Some(number(request_id)?),
                value: Blob(blob::standard().decode(value).ok()?.into()),
                ttl_ms,
                tenant_id: tenant_id.to_owned(),
                namespace: namespace.to_owned(),
                cache: cache.to_owned(),
                key: key.to_owned(),
            }))
        }
        _ => None,
    }
}

/// JSON allows neither a plus sign nor leading zeros, but `parse` does.
fn number(digits: &str) -> Option<u64> {
    Some(digits)
        .filter(|digits| !digits.starts_with(['+', '0']))?
        .parse()
        .ok()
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

/// A [`CacheValue`](super::messages::CacheValue) that borrows its fields.
pub struct ValueView<'a> {
    /// Tenant, namespace and cache.
    pub scope: [&'a str; 3],
    pub key: &'a str,
    pub value: Option<&'a [u8]>,
    pub request_id: Option<u64>,
    pub version: Option<u64>,
}

impl ValueView<'_> {
    /// The same frame as [`Answer::encode`](super::Answer::encode) gives.
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let [tenant_id, namespace, cache] = self.scope;
        let texts = [
            (r#"{"type":"cache_value","tenant_id":"#, tenant_id),
            (r#","namespace":"#, namespace),
            (r#","cache":"#, cache),
            (r#","key":"#, self.key),
        ];
        let text_bytes: usize = texts.iter().map(|(_, text)| text.len()).sum();
        let value_bytes = self.value.map_or(0, |value| value.len().div_ceil(3) * 4);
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
        if let Some(value) = self.value {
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

impl CacheOk {
    /// The same frame as [`Answer::encode`](super::Answer::encode) gives.
    #[doc(hidden)]
    pub fn encode(&self) -> Result<Bytes, EncodeError> {
        let mut digits = itoa::Buffer::new();
        let request_id = digits.format(self.request_id).as_bytes();
        let head = br#"{"type":"cache_ok","request_id":"#;
        with_header([&[0; HEADER_BYTES], &head[..], request_id, b"}"].concat())
    }
}

fn json_error(error: impl ToString) -> EncodeError {
    EncodeError::Json(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_with_any_byte_changed_added_or_removed_reads_as_with_serde() {
        for usual in [
            r#"{"type":"cache_get","tenant_id":"t1","namespace":"n","cache":"c","key":"é","request_id":18446744073709551615}"#,
            r#"{"type":"cache_put","tenant_id":"t","namespace":"n","cache":"c","key":"k","value":"a/8=","request_id":7,"ttl_ms":null}"#,
            r#"{"type":"cache_put","tenant_id":"t","namespace":"n","cache":"c","key":"","value":"","request_id":7,"ttl_ms":15}"#,
        ] {
            let usual = usual.as_bytes();
            assert!(decode_usual(usual).is_some());
            for at in 0..usual.len() {
                for rest in [&usual[at..], &usual[at + 1..]] {
                    for byte in (0..=u8::MAX).map(Some).chain([None]) {
                        let body = [&usual[..at], byte.as_slice(), rest].concat();
                        if let Some(request) = decode_usual(&body) {
                            assert_eq!(Ok(request), Request::decode(&body));
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn a_get_is_answered_as_with_serde() {
        for (key, value, number) in [
            ("k", Some("v"), Some(0)),
            ("\"é\n", None, None),
            ("", Some(""), Some(u64::MAX)),
        ] {
            let view = ValueView {
                scope: ["t", "n", "c"],
                key,
                value: value.map(str::as_bytes),
                request_id: number,
                version: number,
            };
            let answer = super::super::messages::CacheValue {
                tenant_id: "t".into(),
                namespace: "n".into(),
                cache: "c".into(),
                key: key.into(),
                value: value.map(|value| Blob(value.into())),
                request_id: number,
                version: number,
            };
            assert_eq!(view.encode(), super::super::Answer::from(answer).encode());
        }
    }

    #[test]
    fn a_put_is_answered_as_with_serde() {
        for request_id in [0, u64::MAX] {
            let answer = CacheOk { request_id };
            assert_eq!(answer.encode(), super::super::Answer::from(answer).encode());
        }
    }
}
