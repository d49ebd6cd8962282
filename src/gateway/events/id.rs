//! The id of an event: the next offset of every shard that is followed, so that any gateway can resume from it.
//!
//! It travels with every event and has to fit a header. So it holds the differences between neighbouring shards, which
//! are small even where offsets are large, as a protobuf message in base64.

use std::fmt;
use std::ops::Range;

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use prost::Message;

use crate::problem::Problem;

#[derive(Message)]
pub(super) struct EventId {
    #[prost(uint32, tag = "1")]
    first_shard: u32,
    /// Each shard's offset, less that of the shard before it.
    #[prost(sint64, repeated, tag = "2")]
    steps: Vec<i64>,
}

impl EventId {
    pub(super) fn new(first_shard: u32, offsets: &[u64]) -> Self {
        let before = [0].iter().chain(offsets);
        let steps = offsets.iter().zip(before);
        Self {
            first_shard,
            steps: steps
                .map(|(offset, before)| offset.wrapping_sub(*before).cast_signed())
                .collect(),
        }
    }

    /// The offsets in an id, which must be one of exactly these shards.
    pub(super) fn offsets_in(text: &[u8], shards: &Range<u32>) -> Result<Vec<u64>, Problem> {
        let bytes = BASE64_URL_SAFE_NO_PAD.decode(text).unwrap_or_default();
        let id = Self::decode(&bytes[..]).unwrap_or_default();
        if id.first_shard != shards.start || id.steps.len() != shards.len() {
            return Err(Problem::invalid(
                "Last-Event-ID is not the id of an event of these shards; leave it out to begin anew",
            ));
        }
        let offsets = id.steps.into_iter().scan(0_u64, |offset, step| {
            *offset = offset.wrapping_add_signed(step);
            Some(*offset)
        });
        Ok(offsets.collect())
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&BASE64_URL_SAFE_NO_PAD.encode(self.encode_to_vec()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_back_only_for_its_own_shards() {
        let offsets = [1 << 50, 0, (1 << 50) + 17, i64::MAX as u64];
        let text = EventId::new(0, &offsets).to_string();
        assert_eq!(
            EventId::offsets_in(text.as_bytes(), &(0..4)).unwrap(),
            offsets
        );
        for shards in [0..3, 0..5, 1..5] {
            assert!(EventId::offsets_in(text.as_bytes(), &shards).is_err());
        }
        for text in ["", "0", "41", &text[..text.len() - 1]] {
            assert!(
                EventId::offsets_in(text.as_bytes(), &(0..4)).is_err(),
                "{text}"
            );
        }
    }

    #[test]
    fn the_id_of_4096_uneven_shards_leaves_room_for_a_token() {
        let offsets = (0..4096).map(|shard| (1 << 50) + shard % 2 * 100_000_000);
        let id = EventId::new(0, &Vec::from_iter(offsets)).to_string();
        assert!(
            id.len() < crate::limits::MAX_HEADER_BYTES * 3 / 4,
            "{}",
            id.len()
        );
    }
}
