//! Reads the frames of a QUIC stream.

use bytes::Bytes;
use felix_uring_protocol::wire::client::{
    Frame, FrameReader, Message, ReadEvent, ReadLimits, ToClient,
};
use quinn::RecvStream;
use serde::de::DeserializeOwned;

use crate::{Attempt, Fault};

/// The frames that arrive on a QUIC stream. Its reads can be cancelled without loss.
pub struct Frames {
    receive: RecvStream,
    reader: FrameReader,
}

impl Frames {
    pub(crate) fn new(receive: RecvStream) -> Self {
        Self {
            receive,
            reader: FrameReader::new(ReadLimits::AUTHENTICATED),
        }
    }

    async fn frame(&mut self) -> Attempt<Frame> {
        let frame = self.frame_within(usize::MAX).await?;
        frame.ok_or_else(|| Fault::lost("a frame cannot be read"))
    }

    /// `None` once more than `max_bytes` have arrived without a whole frame.
    pub(crate) async fn frame_within(&mut self, max_bytes: usize) -> Attempt<Option<Frame>> {
        let mut arrived = 0;
        loop {
            match self.reader.next() {
                Some(ReadEvent::Frame(frame)) => return Ok(Some(frame)),
                Some(_) => return Err(Fault::lost("a frame cannot be read")),
                None if arrived > max_bytes => return Ok(None),
                None => {}
            }
            let mut chunks = [const { Bytes::new() }; 32];
            let read = self
                .receive
                .read_chunks(&mut chunks)
                .await
                .map_err(Fault::lost)?;
            read.ok_or_else(|| Fault::lost("the broker has ended the request"))?;
            for chunk in chunks {
                arrived += chunk.len();
                self.reader.push(chunk);
            }
        }
    }

    pub async fn next(&mut self) -> Attempt<ToClient> {
        ToClient::decode(self.frame().await?).map_err(Fault::lost)
    }

    pub async fn expect<A: Message + DeserializeOwned>(&mut self) -> Attempt<A> {
        decode_as(self.frame().await?)
    }
}

/// Any other message than an `A` is a fault.
pub(crate) fn decode_as<A: Message + DeserializeOwned>(frame: Frame) -> Attempt<A> {
    #[derive(serde::Deserialize)]
    struct Envelope {
        r#type: String,
    }
    // Brokers write the type first, which saves a pass over a large answer.
    let after_type = (frame.body.strip_prefix(br#"{"type":""#))
        .and_then(|rest| rest.strip_prefix(A::TYPE.as_bytes()));
    let is_expected = after_type.is_some_and(|rest| rest.starts_with(b"\""))
        || serde_json::from_slice(&frame.body).is_ok_and(|Envelope { r#type }| r#type == A::TYPE);
    if is_expected {
        // One check of the whole text is much faster than serde's check of each string.
        let text = std::str::from_utf8(&frame.body).map_err(Fault::lost)?;
        serde_json::from_str(text).map_err(Fault::lost)
    } else {
        Err(ToClient::decode(frame).map_or_else(Fault::lost, Fault::of))
    }
}
