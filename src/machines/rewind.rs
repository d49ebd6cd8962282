//! Keeps the short queues of many shards in few cache lines.

use std::collections::VecDeque;

pub(super) trait Rewind {
    /// Lets an empty queue begin at the start of its buffer. Otherwise a queue that never holds more than one entry
    /// still walks through all of its memory, and misses the CPU cache at each step.
    fn rewind(&mut self);
}

impl<T> Rewind for VecDeque<T> {
    #[inline]
    fn rewind(&mut self) {
        if self.is_empty() {
            self.clear();
        }
    }
}
