//! Decodes what a subscriber receives: a broker's event stream, or the frames of the fan-out probe (a baseline server).
//!
//! The decoder does no I/O, so the load generator can receive both formats with the same code.

use anyhow::{Result, bail};
use bytes::{Buf, Bytes, BytesMut};
use felix_uring_protocol::wire::client::messages::Answer;
use felix_uring_protocol::wire::client::{FrameReader, Payloads, ReadLimits, ToClient};

use crate::client::next_frame;
use crate::relay_frames::HEADER_BYTES;

/// A decoded message for a subscriber.
#[derive(Debug)]
pub(super) enum Delivery {
    /// The subscription is active: it gets everything published from now on.
    Ready,
    /// Consecutive records.
    Records {
        /// The first record's offset, if the server sent it.
        offset: Option<u64>,
        payloads: Vec<Bytes>,
    },
}

/// The decoder of the QUIC stream on which a subscriber receives its events.
pub(super) enum EventDecoder {
    /// For a broker's events.
    Felix(FrameReader),
    /// For the fan-out probe's frames.
    Bare(BytesMut),
}

impl EventDecoder {
    /// A decoder for a broker's event stream.
    pub(super) fn felix() -> Self {
        Self::Felix(FrameReader::new(ReadLimits::AUTHENTICATED))
    }

    /// Buffers received bytes.
    pub(super) fn push(&mut self, chunk: Bytes) {
        match self {
            Self::Felix(reader) => reader.push(chunk),
            Self::Bare(buffer) => buffer.extend_from_slice(&chunk),
        }
    }

    /// Decodes the next complete message.
    pub(super) fn decode_next(&mut self) -> Result<Option<Delivery>> {
        Ok(match self {
            Self::Felix(reader) => match next_frame(reader)? {
                None => None,
                Some(ToClient::Events(batch)) => Some(Delivery::Records {
                    offset: batch.base_offset,
                    payloads: batch.payloads,
                }),
                Some(ToClient::Answer(Answer::EventStreamHello(_))) => Some(Delivery::Ready),
                Some(other) => bail!("not an event: {other:?}"),
            },
            Self::Bare(buffer) => {
                let length = buffer.first_chunk().map_or(0, |it| u32::from_be_bytes(*it)) as usize;
                if buffer.len() < HEADER_BYTES + length {
                    return Ok(None);
                }
                buffer.advance(HEADER_BYTES);
                if length == 0 {
                    return Ok(Some(Delivery::Ready));
                }
                let payloads = Payloads::from_wire_section(buffer.split_to(length).freeze())?;
                Some(Delivery::Records {
                    offset: None,
                    payloads: payloads.iter_bytes().collect(),
                })
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RecordMaker;
    use bytes::BufMut;
    use felix_uring_protocol::wire::client::messages::EventStreamHello;
    use felix_uring_protocol::wire::client::{EventBatch, encode_message};

    fn decoded(mut listener: EventDecoder, bytes: &[u8]) -> Vec<(Option<u64>, usize)> {
        let mut decoded = Vec::new();
        for byte in bytes {
            listener.push(Bytes::copy_from_slice(&[*byte]));
            while let Some(delivery) = listener.decode_next().unwrap() {
                decoded.push(match delivery {
                    Delivery::Ready => (None, 0),
                    Delivery::Records { offset, payloads } => (offset, payloads.len()),
                });
            }
        }
        decoded
    }

    #[test]
    fn both_protocols_are_decoded_however_they_are_split() {
        let mut felix = encode_message(&EventStreamHello { subscription_id: 3 })
            .unwrap()
            .to_vec();
        let batch = EventBatch {
            base_offset: Some(40),
            payloads: vec![Bytes::from_static(b"a"), Bytes::new()],
            ..EventBatch::default()
        };
        felix.extend_from_slice(&batch.encode().unwrap());
        assert_eq!(
            decoded(EventDecoder::felix(), &felix),
            [(None, 0), (Some(40), 2)]
        );

        let section = RecordMaker::new(1, 30).section(0, 0, 0, 3);
        let mut bare = vec![0; HEADER_BYTES];
        bare.put_u32(section.len() as u32);
        bare.put_u64(1);
        bare.extend_from_slice(&section);
        assert_eq!(
            decoded(EventDecoder::Bare(BytesMut::new()), &bare),
            [(None, 0), (None, 3)]
        );
    }
}
