//! Kind 0x4611: several forwarded publishes to shards of one stream, which share its names and one credential.
//!
//! Each publish has its own correlation id and is answered like one of kind 22.

use std::collections::VecDeque;

use bytes::{BufMut, Bytes};

use super::decode::Fields;
use super::error::BodyError;
use super::header::{HEADER_BYTES, Header};
use super::kind::ExtensionKind;
use super::payloads::Payloads;
use super::source::FieldSource;
use super::text::{Credential, Text};
use crate::ids::{CorrelationId, Generation};

/// A frame with more publishes does not decode.
pub(super) const MAX_PUBLISHES: usize = 256;
/// A sender ends a frame at this size, so that the owner can begin while the rest is in flight.
pub(super) const FULL_BYTES: usize = 8 << 10;

/// One publish of the frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardPublish {
    pub correlation: CorrelationId,
    pub shard: u32,
    pub generation: Generation,
    pub payloads: Payloads,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MultiPublish {
    /// Tenant, namespace and stream.
    pub names: [Text; 3],
    pub credential: Credential,
    /// Never empty when decoded.
    pub publishes: VecDeque<ShardPublish>,
}

impl ShardPublish {
    #[inline]
    pub(super) fn read<S: FieldSource>(id: CorrelationId, from: &mut S) -> Result<Self, S::Error> {
        Ok(Self {
            correlation: id,
            shard: from.u32("shard")?,
            generation: Generation(from.u64("generation")?),
            payloads: from.payloads()?,
        })
    }
}

impl MultiPublish {
    /// `first` is the frame's correlation id, which is that of its first publish.
    pub(super) fn decode(first: CorrelationId, fields: &mut Fields) -> Result<Self, BodyError> {
        let names = fields.names()?;
        let credential = fields.credential()?;
        let (mut publishes, mut correlation) = (VecDeque::with_capacity(32), first);
        loop {
            publishes.push_back(ShardPublish::read(correlation, fields)?);
            if fields.rest().is_empty() {
                return Ok(Self {
                    names,
                    credential,
                    publishes,
                });
            }
            if publishes.len() == MAX_PUBLISHES {
                return Err(BodyError::BadValue { field: "publishes" });
            }
            correlation = fields.correlation()?;
        }
    }
}

pub(super) fn put_names(names: [&str; 3], out: &mut Vec<u8>) {
    for name in names {
        out.put_u32(name.len() as u32);
        out.put_slice(name.as_bytes());
    }
}

/// Writes what follows a publish's correlation id.
#[inline]
pub(super) fn put_publish(
    shard: u32,
    generation: Generation,
    payloads: &Payloads,
    out: &mut Vec<u8>,
) {
    out.extend_from_slice(&shard.to_be_bytes());
    out.extend_from_slice(&generation.0.to_be_bytes());
    out.extend_from_slice(payloads.as_wire());
}

/// Builds one frame at a time. Payloads are copied, so it is for small publishes.
#[derive(Debug, Default)]
#[doc(hidden)]
pub struct MultiPublishWriter {
    frame: Vec<u8>,
    publishes: usize,
}

impl MultiPublishWriter {
    /// Whether the frame should be taken before the next publish.
    #[doc(hidden)]
    pub fn is_full(&self) -> bool {
        self.frame.len() >= FULL_BYTES || self.publishes == MAX_PUBLISHES
    }

    /// Adds a publish. The names, of at most `MAX_STR_BYTES` each, and the credential are written with a frame's first.
    #[doc(hidden)]
    pub fn push(
        &mut self,
        names: [&str; 3],
        credential: &Credential,
        correlation: CorrelationId,
        shard: u32,
        generation: Generation,
        payloads: &Payloads,
    ) {
        let frame = &mut self.frame;
        if self.publishes == 0 {
            frame.put_bytes(0, HEADER_BYTES);
            frame.put_u64(correlation.0);
            put_names(names, frame);
            frame.put_slice(credential.as_wire());
        } else {
            frame.put_u64(correlation.0);
        }
        put_publish(shard, generation, payloads, frame);
        self.publishes += 1;
    }

    /// Ends the frame; `None` if it has no publish.
    #[doc(hidden)]
    pub fn take(&mut self) -> Option<Bytes> {
        if std::mem::take(&mut self.publishes) == 0 {
            return None;
        }
        Some(take_frame(ExtensionKind::MultiPublish, &mut self.frame))
    }
}

/// Copies the frame out of a writer's buffer, which begins with room for the header, and empties that buffer.
pub(super) fn take_frame(kind: ExtensionKind, buffer: &mut Vec<u8>) -> Bytes {
    let header = Header {
        kind: kind.code(),
        length_bytes: (buffer.len() - HEADER_BYTES) as u32,
    };
    buffer[..HEADER_BYTES].copy_from_slice(&header.to_bytes());
    let frame = Bytes::copy_from_slice(buffer);
    buffer.clear();
    frame
}

#[cfg(test)]
mod tests {
    use super::super::{Extension, hex, json};
    use super::*;

    fn publish(n: u32) -> ShardPublish {
        ShardPublish {
            correlation: CorrelationId(u64::from(n) + 7),
            shard: n * 3,
            generation: Generation(n.into()),
            payloads: Payloads::from_slices(vec![[n as u8; 5]; n as usize % 3]).unwrap(),
        }
    }

    fn body_of(count: u32) -> (MultiPublish, Bytes) {
        let message = MultiPublish {
            names: ["t", "n", "s"].map(Text::shortened),
            credential: Credential::new("token").unwrap(),
            publishes: (0..count).map(publish).collect(),
        };
        let [frame, ..] = Extension::MultiPublish(message.clone()).parts().unwrap();
        (message, frame.slice(HEADER_BYTES..))
    }

    #[test]
    fn a_frame_round_trips_and_a_cut_inside_a_publish_does_not_decode() {
        let (message, body) = body_of(4);
        let decode = |end| Extension::decode(ExtensionKind::MultiPublish, body.slice(..end));
        assert_eq!(decode(body.len()), Ok(Extension::MultiPublish(message)));
        let whole: Vec<usize> = (0..body.len()).filter(|end| decode(*end).is_ok()).collect();
        // A correlation id alone is the probe.
        let ends = [8].into_iter().chain((1..4).map(|it| body_of(it).1.len()));
        assert_eq!(whole, ends.collect::<Vec<_>>());
    }

    #[test]
    fn a_frame_round_trips_through_json() {
        let [frame, ..] = Extension::MultiPublish(body_of(4).0).parts().unwrap();
        let line = hex::to_hex(&frame);
        let mut decoded = json::decode_line(&line);
        assert_eq!(decoded["message"]["publishes"][2]["shard"], 6);
        assert_eq!(json::encode_line(&decoded.to_string()), Ok(line));
        decoded["message"]["correlation_id"] = 1.into();
        assert!(json::encode_line(&decoded.to_string()).is_err());
    }

    #[test]
    fn the_number_of_publishes_is_bounded() {
        let decodes =
            |count| Extension::decode(ExtensionKind::MultiPublish, body_of(count).1).is_ok();
        assert!(decodes(MAX_PUBLISHES as u32) && !decodes(MAX_PUBLISHES as u32 + 1));
    }
}
