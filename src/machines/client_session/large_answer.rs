//! Encodes an answer with much stored data in steps, so that it does not hold a core for milliseconds.
//!
//! The answer is first encoded with its values and payloads left empty. Their base64 is then written into those places.

use std::collections::VecDeque;

use base64::Engine;
use bytes::{Buf, Bytes};
use memchr::memmem::Finder;

use felix_uring_protocol::limits::MAX_CLIENT_FRAME_BYTES;
use felix_uring_protocol::wire::client::{Answer, Blob, EncodeError, HEADER_BYTES, blob};

/// The bytes encoded in one step. A multiple of three, so that base64 pads only the last step of a value.
const STEP_BYTES: usize = 96 << 10;
/// With more stored data than this, encoding it apart is faster than serde, also in a single step.
const SMALL_BYTES: usize = 4 << 10;

#[derive(Debug)]
pub struct LargeAnswer {
    frame: Vec<u8>,
    /// The part of the JSON (encoded with empty values) not yet copied to `frame`. `field` precedes each value in it.
    rest: Bytes,
    field: Finder<'static>,
    values: VecDeque<Bytes>,
    is_in_value: bool,
}

fn values_of(answer: &mut Answer) -> (&'static [u8], Vec<&mut Blob>) {
    // Quotes are escaped within a JSON string, so no client-supplied text can match these patterns.
    let (value, payload) = (br#""value":""#, br#""payload":""#);
    match answer {
        Answer::CacheValue(it) => (value, it.value.iter_mut().collect()),
        Answer::CacheEvent(event) => (value, event.value.iter_mut().collect()),
        Answer::StateValue(it) => (value, it.value.iter_mut().collect()),
        Answer::StreamRecords(it) => (
            payload,
            it.records.iter_mut().map(|it| &mut it.payload).collect(),
        ),
        Answer::GroupRecords(it) => (
            payload,
            it.records.iter_mut().map(|it| &mut it.payload).collect(),
        ),
        _ => (value, Vec::new()),
    }
}

impl LargeAnswer {
    /// Whether a value of so many bytes takes several steps.
    pub fn takes_steps(bytes: usize) -> bool {
        bytes > STEP_BYTES
    }

    /// Moves the values out of `answer` to encode them in steps; `None` if they are too small for that to pay.
    pub fn take_from(answer: &mut Answer) -> Option<Result<Self, EncodeError>> {
        let (field, values) = values_of(answer);
        let value_bytes: usize = values.iter().map(|value| value.0.len()).sum();
        if value_bytes <= SMALL_BYTES {
            return None;
        }
        let values = values.into_iter().map(|it| std::mem::take(it).0).collect();
        Some(
            answer
                .encode()
                .and_then(|empty| Self::new(empty, field, values)),
        )
    }

    /// Encodes `answer` in one call. Unlike [`Answer::encode`], it does not search the base64 of large values for
    /// characters to escape, which takes longer than the encoding.
    pub fn encode_whole(mut answer: Answer) -> Result<Bytes, EncodeError> {
        let Some(mut large) = Self::take_from(&mut answer).transpose()? else {
            return answer.encode();
        };
        loop {
            if let Some(frame) = large.step() {
                return Ok(frame);
            }
        }
    }

    fn new(
        mut rest: Bytes,
        field: &'static [u8],
        values: VecDeque<Bytes>,
    ) -> Result<Self, EncodeError> {
        let mut header = [0; HEADER_BYTES];
        rest.copy_to_slice(&mut header);
        let len = rest.len()
            + values
                .iter()
                .map(|it| it.len().div_ceil(3) * 4)
                .sum::<usize>();
        if len > MAX_CLIENT_FRAME_BYTES as usize {
            return Err(EncodeError::BodyTooLarge { len });
        }
        header[HEADER_BYTES - 4..].copy_from_slice(&(len as u32).to_be_bytes());
        let mut frame = Vec::with_capacity(HEADER_BYTES + len);
        frame.extend(header);
        Ok(Self {
            frame,
            rest,
            field: Finder::new(field),
            values,
            is_in_value: false,
        })
    }

    /// Encodes one step. Returns the complete frame after the last one.
    pub fn step(&mut self) -> Option<Bytes> {
        let until = self.frame.len() + STEP_BYTES;
        while let Some(mut value) = self.values.pop_front() {
            if !self.is_in_value {
                let at = self.field.find(&self.rest);
                self.copy_text(at.map_or(0, |at| at + self.field.needle().len()));
            }
            let bytes = value.len().min(STEP_BYTES);
            let at = self.frame.len();
            self.frame.resize(at + bytes.div_ceil(3) * 4, 0);
            let encoded = blob::standard().encode_slice(&value[..bytes], &mut self.frame[at..]);
            encoded.expect("base64 takes four bytes for three");
            self.is_in_value = bytes < value.len();
            if self.is_in_value {
                value.advance(bytes);
                self.values.push_front(value);
            }
            if self.frame.len() >= until {
                return None;
            }
        }
        self.copy_text(self.rest.len());
        Some(std::mem::take(&mut self.frame).into())
    }

    fn copy_text(&mut self, bytes: usize) {
        self.frame.extend_from_slice(&self.rest[..bytes]);
        self.rest.advance(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use felix_uring_protocol::wire::client::messages::{
        CacheEvent, CacheValue, StreamRecord, StreamRecords,
    };

    #[test]
    fn the_steps_give_the_frame_of_the_whole_answer() {
        let blob = |bytes: usize| Blob((0..bytes).map(|at| (at % 251) as u8).collect());
        let misleading = r#"é"value":""payload":""#.to_owned();
        let record = |bytes| StreamRecord {
            offset: 7,
            payload: blob(bytes),
            publisher: Some(misleading.clone()),
            timestamp_micros: 1,
        };
        let page = StreamRecords {
            records: [1, 0, STEP_BYTES, 2 * STEP_BYTES + 1, 0, 5]
                .map(record)
                .into(),
            next_offset: 13,
            request_id: 2,
        };
        let value = CacheValue {
            tenant_id: "t".into(),
            namespace: "n".into(),
            cache: "c".into(),
            key: misleading.clone(),
            value: Some(blob(3 * STEP_BYTES + 2)),
            request_id: Some(1),
            version: Some(4),
        };
        let event = CacheEvent {
            key: misleading.clone(),
            value: Some(blob(2 * STEP_BYTES + 1)),
            offset: 9,
            expires_at_millis: Some(5),
        };
        for mut answer in [Answer::from(page), value.into(), event.into()] {
            let whole = answer.encode().unwrap();
            assert!(LargeAnswer::encode_whole(answer.clone()).unwrap() == whole);
            let mut large = LargeAnswer::take_from(&mut answer).unwrap().unwrap();
            assert_eq!(large.step(), None);
            assert!((0..10).find_map(|_| large.step()) == Some(whole));
        }
    }
}
