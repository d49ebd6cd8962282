//! The answer to a cache get, written without serde, which would scan field names and base64 for characters to escape.

use base64::Engine;
use bytes::Bytes;

use super::messages::{with_header, CacheValue};
use super::{blob, EncodeError, HEADER_BYTES};

/// Enough for the header, the field names and both numbers.
const FIXED_BYTES: usize = 192;

impl CacheValue {
    /// The same frame as [`Answer::encode`](super::Answer::encode) gives.
    pub(crate) fn encode(&self) -> Result<Bytes, EncodeError> {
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
            serde_json::to_writer(&mut frame, text).map_err(json_error)?;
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
