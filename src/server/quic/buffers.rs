//! Receive buffers that are passed on instead of copied.
//!
//! A large batch of datagrams is lent to its *readers* (the QUIC stack and the code that consumes its data) together
//! with its buffer, which is reused once every slice of it is dropped. A small batch is copied, so that a lone
//! acknowledgement does not pin 64 KiB.
//!
//! A `Pump` (a core's QUIC driver) starts with two buffers and gets more when a receive call fills all of them.
//!
//! Invariant: a pump has at most [`SLOTS`] + [`LENT_AT_MOST`] buffers. When all are lent to slow readers,
//! batches are copied: memory stays bounded by what flow control lets in.

use std::collections::VecDeque;
use std::io::IoSliceMut;

use bytes::BytesMut;

/// The most receive buffers (slots) that one receive call fills, each with one batch of datagrams.
pub(super) const SLOTS: usize = 16;
/// The initial number of slots. With only one, every receive call would fill all slots and cause more to be added.
const FIRST_SLOTS: usize = 2;
/// The kernel coalesces a batch into one datagram (GRO), so any batch fits 64 KiB.
pub(super) const BATCH_BYTES: usize = 64 * 1024;
/// Batches below this are copied.
const COPY_BELOW_BYTES: usize = 8 * 1024;
/// Most buffers that readers may hold at once.
const LENT_AT_MOST: usize = 64;

pub(super) struct ReceiveBuffers {
    /// Every slot has exactly `BATCH_BYTES` initialised bytes.
    slots: Vec<BytesMut>,
    /// A zero-length handle to each lent buffer, oldest first, with which `try_reclaim` gets the buffer back.
    lent: VecDeque<BytesMut>,
}

impl ReceiveBuffers {
    pub(super) fn new() -> Self {
        Self {
            slots: (0..FIRST_SLOTS)
                .map(|_| BytesMut::zeroed(BATCH_BYTES))
                .collect(),
            lent: VecDeque::new(),
        }
    }

    /// How many of [`Self::io_slices`] are backed by a buffer.
    pub(super) fn slot_count(&self) -> usize {
        self.slots.len()
    }

    /// Doubles the slots, up to [`SLOTS`].
    pub(super) fn grow(&mut self) {
        let count = (2 * self.slots.len()).min(SLOTS);
        self.slots
            .resize_with(count, || BytesMut::zeroed(BATCH_BYTES));
    }

    pub(super) fn io_slices(&mut self) -> [IoSliceMut<'_>; SLOTS] {
        let mut slots = self.slots.iter_mut();
        std::array::from_fn(|_| IoSliceMut::new(slots.next().map_or(&mut [], |s| &mut s[..])))
    }

    /// Takes a slot's first `length` bytes by lending its buffer. Copies instead if the batch is small or too many
    /// buffers are lent.
    pub(super) fn take(&mut self, slot: usize, length: usize) -> BytesMut {
        let length = length.min(BATCH_BYTES);
        if length >= COPY_BELOW_BYTES
            && let Some(fresh) = self.fresh()
        {
            let mut filled = std::mem::replace(&mut self.slots[slot], fresh);
            let batch = filled.split_to(length);
            filled.clear();
            self.lent.push_back(filled);
            return batch;
        }
        BytesMut::from(&self.slots[slot][..length])
    }

    fn fresh(&mut self) -> Option<BytesMut> {
        // Readers mostly release buffers in order, so trying to reclaim only the two oldest is usually enough.
        for _ in 0..self.lent.len().min(2) {
            let mut buffer = self.lent.pop_front()?;
            if buffer.try_reclaim(BATCH_BYTES) && buffer.capacity() == BATCH_BYTES {
                // SAFETY: the buffer is unique again and spans its whole allocation, all of whose
                // `BATCH_BYTES` bytes were initialised by `zeroed` and have only been overwritten since.
                unsafe { buffer.set_len(BATCH_BYTES) };
                return Some(buffer);
            }
            self.lent.push_back(buffer);
        }
        (self.lent.len() < LENT_AT_MOST).then(|| BytesMut::zeroed(BATCH_BYTES))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fill(buffers: &mut ReceiveBuffers, slot: usize, byte: u8, length: usize) {
        buffers.io_slices()[slot][..length].fill(byte);
    }

    #[test]
    fn a_buffer_comes_back_when_its_last_slice_is_dropped() {
        let mut buffers = ReceiveBuffers::new();
        fill(&mut buffers, 1, 7, 20_000);
        let mut batch = buffers.take(1, 20_000);
        let address = batch.as_ptr();
        let slice = batch.split_to(100).freeze();
        drop(batch);
        assert!(slice.iter().all(|&b| b == 7));
        // While a slice lives, its buffer is not used again.
        for round in 0..5 {
            fill(&mut buffers, 0, round, BATCH_BYTES);
            let other = buffers.take(0, BATCH_BYTES);
            assert_ne!(other.as_ptr(), address);
            assert!(slice.iter().all(|&b| b == 7), "round {round}");
        }
        drop(slice);
        let mut seen = false;
        for _ in 0..8 {
            fill(&mut buffers, 0, 1, BATCH_BYTES);
            seen |= buffers.take(0, BATCH_BYTES).as_ptr() == address;
        }
        assert!(seen, "the buffer is used again");
        assert!(buffers.lent.len() <= 4, "{}", buffers.lent.len());
        assert!(buffers.slots.iter().all(|s| s.len() == BATCH_BYTES));
    }

    #[test]
    fn slow_readers_bound_the_buffers() {
        let mut buffers = ReceiveBuffers::new();
        let mut held = Vec::new();
        for n in 0..200u8 {
            fill(&mut buffers, 1, n, 10_000);
            held.push(buffers.take(1, 10_000));
        }
        assert_eq!(buffers.lent.len(), LENT_AT_MOST);
        for (n, batch) in held.iter().enumerate() {
            assert!(batch.iter().all(|&b| usize::from(b) == n), "batch {n}");
        }
    }

    #[test]
    fn slots_are_allocated_as_they_are_needed() {
        let mut buffers = ReceiveBuffers::new();
        for expected in [2, 4, 8, 16, 16] {
            let with_room = buffers
                .io_slices()
                .iter()
                .filter(|it| !it.is_empty())
                .count();
            assert_eq!((buffers.slot_count(), with_room), (expected, expected));
            buffers.grow();
        }
    }

    #[test]
    fn small_batches_are_copied() {
        let mut buffers = ReceiveBuffers::new();
        fill(&mut buffers, 0, 9, 100);
        assert_eq!(&buffers.take(0, 100)[..], &[9; 100]);
        assert!(buffers.lent.is_empty());
    }
}
