//! A wait-free single-producer, single-consumer queue whose memory follows its length.
//!
//! The queue is a chain of small ring buffers. While the receiver keeps up, one ring is used over and over.
//! When that ring is full, its last slot takes the link to a new one, and the receiver frees each ring as it
//! leaves it. [`crate::mesh`] bounds the length.

use rtrb::{Consumer, Producer, RingBuffer};

const RING_SLOTS: usize = 32;

enum Slot<T> {
    Item(T),
    Link(Consumer<Slot<T>>),
}

pub(crate) struct Sender<T>(Producer<Slot<T>>);

pub(crate) struct Receiver<T>(Consumer<Slot<T>>);

/// An empty queue. Its first ring has room for the link alone, because many lanes are never used.
pub(crate) fn lane<T>() -> (Sender<T>, Receiver<T>) {
    let (producer, consumer) = RingBuffer::new(1);
    (Sender(producer), Receiver(consumer))
}

impl<T> Sender<T> {
    pub(crate) fn push(&mut self, item: T) {
        if self.0.slots() == 1 {
            let (producer, consumer) = RingBuffer::new(RING_SLOTS);
            self.fill(Slot::Link(consumer));
            self.0 = producer;
        }
        self.fill(Slot::Item(item));
    }

    fn fill(&mut self, slot: Slot<T>) {
        let pushed = self.0.push(slot);
        assert!(pushed.is_ok(), "INV: one slot is kept free for the link");
    }

    /// Whether the receiver was dropped.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_abandoned()
    }
}

impl<T> Receiver<T> {
    pub(crate) fn pop(&mut self) -> Option<T> {
        loop {
            match self.0.pop().ok()? {
                Slot::Item(item) => return Some(item),
                Slot::Link(next) => self.0 = next,
            }
        }
    }
}

impl<T> Drop for Receiver<T> {
    /// Dropped link by link, a long chain would overflow the stack.
    fn drop(&mut self) {
        while self.pop().is_some() {}
    }
}
