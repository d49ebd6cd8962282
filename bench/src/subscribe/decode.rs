//! Decodes what a subscriber receives: a broker's event stream, or the frames of the fan-out probe.
//!
//! Sans-IO, so that both cost the load loop the same.

use bytes::{Buf, Bytes, BytesMut};
use felix_uring::wire::client::messages::Answer;
use felix_uring::wire::client::{FrameReader, Payloads, ReadEvent, ReadLimits, ToClient};

use crate::relay::frames::HEADER_BYTES;

/// A decoded message for a subscriber.
#[derive(Debug)]
pub enum Delivery {
    /// The subscription is active: it gets everything published from now on.
    Ready,
    /// Consecutive records.
    Records {
        /// The first record's offset, if the server sent it.
        offset: Option<u64>,
        /// The records.
        payloads: Vec<Bytes>,
    },
    /// The subscription has failed, for this reason.
    Broken(String),
}

/// The decoder of a subscriber's stream.
pub enum EventDecoder {
    /// For a broker's events.
    Felix(FrameReader),
    /// For the fan-out probe's frames.
    Bare(BytesMut),
}

impl EventDecoder {
    /// An event stream of a broker.
    pub fn felix() -> Self {
        Self::Felix(FrameReader::new(ReadLimits::AUTHENTICATED))
    }

    /// Buffers received bytes.
    pub fn push(&mut self, chunk: Bytes) {
        match self {
            Self::Felix(reader) => reader.push(chunk),
            Self::Bare(buffer) => buffer.extend_from_slice(&chunk),
        }
    }

    /// Decodes the next complete message.
    pub fn hear(&mut self) -> Option<Delivery> {
        match self {
            Self::Felix(reader) => Some(match reader.next()? {
                ReadEvent::Frame(frame) => match ToClient::decode(frame) {
                    Ok(ToClient::Events(batch)) => Delivery::Records {
                        offset: batch.base_offset,
                        payloads: batch.payloads,
                    },
                    Ok(ToClient::Answer(Answer::EventStreamHello(_))) => Delivery::Ready,
                    Ok(ToClient::Answer(other)) => Delivery::Broken(other.type_name().to_owned()),
                    Ok(ToClient::Ack(_)) => Delivery::Broken("an ack".into()),
                    Err(error) => Delivery::Broken(error.to_string()),
                },
                ReadEvent::Oversize(_) => Delivery::Broken("an oversized frame".into()),
                ReadEvent::Fatal(reason) => Delivery::Broken(reason.to_string()),
            }),
            Self::Bare(buffer) => {
                let body_bytes = u32::from_be_bytes(*buffer.first_chunk::<4>()?) as usize;
                if buffer.len() < HEADER_BYTES + body_bytes {
                    return None;
                }
                buffer.advance(HEADER_BYTES);
                if body_bytes == 0 {
                    return Some(Delivery::Ready);
                }
                let section = buffer.split_to(body_bytes).freeze();
                Some(match Payloads::from_wire_section(section) {
                    Ok(payloads) => Delivery::Records {
                        offset: None,
                        payloads: payloads.iter_bytes().collect(),
                    },
                    Err(error) => Delivery::Broken(error.to_string()),
                })
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::RecordMaker;
    use bytes::BufMut;
    use felix_uring::wire::client::messages::EventStreamHello;
    use felix_uring::wire::client::{encode_message, EventBatch};

    fn heard(mut listener: EventDecoder, bytes: &[u8]) -> Vec<(Option<u64>, usize)> {
        let mut heard = Vec::new();
        for byte in bytes {
            listener.push(Bytes::copy_from_slice(&[*byte]));
            while let Some(delivery) = listener.hear() {
                heard.push(match delivery {
                    Delivery::Ready => (None, 0),
                    Delivery::Records { offset, payloads } => (offset, payloads.len()),
                    Delivery::Broken(why) => panic!("{why}"),
                });
            }
        }
        heard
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
            heard(EventDecoder::felix(), &felix),
            [(None, 0), (Some(40), 2)]
        );

        let section = RecordMaker::new(1, 30).section(0, 0, 0, 3);
        let mut bare = vec![0; HEADER_BYTES];
        bare.put_u32(section.len() as u32);
        bare.put_u64(1);
        bare.extend_from_slice(&section);
        assert_eq!(
            heard(EventDecoder::Bare(BytesMut::new()), &bare),
            [(None, 0), (None, 3)]
        );
    }
}
