//! The id of an event: the next offset of every shard that is followed, so that any gateway can resume from it.
//!
//! The offsets of a stream's shards lie close together, even where they are large. So an id has the first shard's number
//! and offset, and then each other shard's difference from that offset, all in hexadecimal with dots between them.

use std::fmt;
use std::ops::Range;

use crate::problem::Problem;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct EventId {
    first_shard: u32,
    offsets: Vec<u64>,
}

impl EventId {
    pub(super) fn new(first_shard: u32, offsets: Vec<u64>) -> Self {
        Self {
            first_shard,
            offsets,
        }
    }

    /// The id must be one of exactly these shards.
    pub(super) fn parse(text: &[u8], shards: &Range<u32>) -> Result<Self, Problem> {
        let parse = || {
            let mut numbers = str::from_utf8(text).ok()?.split('.');
            let first_shard = u32::from_str_radix(numbers.next()?, 16).ok()?;
            let first = u64::from_str_radix(numbers.next()?, 16).ok()?;
            let others = numbers
                .map(|number| first.checked_add_signed(i64::from_str_radix(number, 16).ok()?));
            let offsets = Option::from_iter([Some(first)].into_iter().chain(others))?;
            Some(Self {
                first_shard,
                offsets,
            })
        };
        let id =
            parse().filter(|id| id.first_shard == shards.start && id.offsets.len() == shards.len());
        id.ok_or_else(|| Problem::invalid("Last-Event-ID is not the id of an event of these shards; leave it out to begin anew"))
    }

    pub(super) fn offset(&self, shard: u32) -> u64 {
        self.offsets[(shard - self.first_shard) as usize]
    }

    pub(super) fn advance(&mut self, shard: u32, offset: u64) {
        self.offsets[(shard - self.first_shard) as usize] = offset;
    }
}

impl fmt::Display for EventId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let first = self.offsets[0];
        write!(formatter, "{:x}.{first:x}", self.first_shard)?;
        for &offset in &self.offsets[1..] {
            let sign = if offset < first { "-" } else { "" };
            write!(formatter, ".{sign}{:x}", offset.abs_diff(first))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_read_back_only_for_its_own_shards() {
        let id = EventId::new(0, vec![1 << 50, 0, (1 << 50) + 17, i64::MAX as u64]);
        let text = id.to_string();
        assert_eq!(EventId::parse(text.as_bytes(), &(0..4)).unwrap(), id);
        for shards in [0..3, 0..5, 1..5] {
            assert!(EventId::parse(text.as_bytes(), &shards).is_err());
        }
        for text in ["", "0", "0.5.-6", "0.5.", "0.5.x"] {
            assert!(EventId::parse(text.as_bytes(), &(0..2)).is_err(), "{text}");
        }
    }
}
