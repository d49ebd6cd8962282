//! Chooses the QUIC stream on which a request to a peer travels.
//!
//! A stream is ordered, so whatever is written behind a large batch waits for it. Half of the streams take small
//! requests and half large ones; within its half a request takes the stream with the fewest unanswered bytes. Nothing
//! orders different streams, so requests that depend on each other are pinned to one stream by the caller.

use std::ops::Range;

use crate::shares::Tenant;

/// The most streams of a connection, not counting those kept for replication.
pub(crate) const MAX_STREAMS: usize = 8;

/// Streams of a connection that are kept for replication.
const REPLICATION_STREAMS: usize = 8;

/// The most streams of a connection, including those kept for replication.
pub const ALL_STREAMS: usize = MAX_STREAMS + REPLICATION_STREAMS;
/// The first of the streams kept for replication. Forwarded requests never use them, so the two kinds of traffic do not
/// block each other.
pub const REPLICATION_SLOT: StreamSlot = StreamSlot(MAX_STREAMS as u8);

/// The index of one of a connection's streams; stream 0 carries the Hello handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct StreamSlot(pub u8);

impl StreamSlot {
    /// The stream for a tenant's replication. It never changes, so the batches of a log stay in order.
    pub fn of_replication(Tenant(number): Tenant) -> Self {
        Self(REPLICATION_SLOT.0 + (number.saturating_sub(1) % REPLICATION_STREAMS) as u8)
    }

    pub(super) fn is_for_replication(self) -> bool {
        (MAX_STREAMS..ALL_STREAMS).contains(&usize::from(self.0))
    }
}

/// Unanswered bytes on each stream.
#[derive(Debug, Clone)]
pub struct Streams {
    unanswered_bytes: [u64; ALL_STREAMS],
    count: usize,
    large_request_bytes: u32,
}

impl Streams {
    /// `count` is clamped to 1 ..= [`MAX_STREAMS`].
    pub fn new(count: u8, large_request_bytes: u32) -> Self {
        Self {
            unanswered_bytes: [0; ALL_STREAMS],
            count: usize::from(count).clamp(1, MAX_STREAMS),
            large_request_bytes,
        }
    }

    /// Chooses a stream for a request, and adds the request's size to that stream's unanswered bytes.
    #[inline]
    pub fn place(&mut self, bytes: u32, pin: Option<StreamSlot>) -> StreamSlot {
        let slot = match pin {
            Some(pin) if usize::from(pin.0) < self.count || pin.is_for_replication() => pin,
            Some(_) | None => self.least_loaded(bytes),
        };
        self.unanswered_bytes[usize::from(slot.0)] += u64::from(bytes);
        slot
    }

    /// Subtracts the size of an answered or failed request from its stream's unanswered bytes.
    pub fn remove(&mut self, slot: StreamSlot, bytes: u32) {
        let unanswered = &mut self.unanswered_bytes[usize::from(slot.0)];
        *unanswered = unanswered.saturating_sub(u64::from(bytes));
    }

    /// Unanswered bytes on all streams.
    pub fn total_bytes(&self) -> u64 {
        self.unanswered_bytes.iter().sum()
    }

    /// Chooses among the streams for requests of this size by the hash `key`, not by load. A caller can thus pin a
    /// request to a stream before a connection exists.
    pub fn by_key(&self, bytes: u32, key: u64) -> StreamSlot {
        let class = self.size_class(bytes);
        StreamSlot((class.start + key as usize % class.len()) as u8)
    }

    #[inline]
    fn least_loaded(&self, bytes: u32) -> StreamSlot {
        let class = self.size_class(bytes);
        let best = class.min_by_key(|&i| self.unanswered_bytes[i]).unwrap_or(0);
        StreamSlot(best as u8)
    }

    /// The streams that take requests of this size; at least one.
    fn size_class(&self, bytes: u32) -> Range<usize> {
        let small_streams = self.count.div_ceil(2);
        match (bytes > self.large_request_bytes, self.count) {
            (_, 1) => 0..1,
            (false, _) => 0..small_streams,
            (true, _) => small_streams..self.count,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_replicate_on_different_streams() {
        let mut streams = Streams::new(2, 1000);
        let mut place = |it| {
            streams
                .place(1, Some(StreamSlot::of_replication(Tenant(it))))
                .0
        };
        assert_eq!([1, 2, 8, 9, 1].map(&mut place), [8, 9, 15, 8, 8]);
    }

    #[test]
    fn small_requests_never_queue_behind_large_ones() {
        for count in 2..=8 {
            let mut streams = Streams::new(count, 1000);
            let [large, small] = [1001, 1000].map(|bytes| {
                let both = |key| [streams.place(bytes, None), streams.by_key(bytes, key)];
                (0..20).flat_map(both).collect::<Vec<_>>()
            });
            assert!(large.iter().all(|l| !small.contains(l)), "{count} streams");
        }
    }

    #[test]
    fn the_least_loaded_stream_of_the_class_is_taken() {
        let mut streams = Streams::new(4, 1000);
        assert_eq!(streams.place(10, None), StreamSlot(0));
        assert_eq!(streams.place(5, None), StreamSlot(1));
        assert_eq!(streams.place(5, None), StreamSlot(1));
        assert_eq!(streams.place(5, None), StreamSlot(0));
        streams.remove(StreamSlot(1), 5);
        assert_eq!(streams.place(5, None), StreamSlot(1));
        assert_eq!(streams.total_bytes(), 25);
    }

    #[test]
    fn the_stream_of_replication_takes_only_what_is_pinned_to_it() {
        for count in 1..=MAX_STREAMS as u8 {
            let mut streams = Streams::new(count, 1000);
            for _ in 0..50 {
                assert_ne!(streams.place(10, None), REPLICATION_SLOT);
                assert_ne!(streams.place(5000, None), REPLICATION_SLOT);
            }
            assert_eq!(streams.place(10, Some(REPLICATION_SLOT)), REPLICATION_SLOT);
        }
    }

    #[test]
    fn a_pin_wins_over_the_size_class_and_a_foreign_pin_is_ignored() {
        let mut streams = Streams::new(4, 1000);
        assert_eq!(streams.place(5000, Some(StreamSlot(1))), StreamSlot(1));
        assert_eq!(streams.place(5, Some(StreamSlot(7))), StreamSlot(0));
        let mut single = Streams::new(0, 1000);
        assert_eq!(single.place(5000, None), StreamSlot(0));
    }
}
