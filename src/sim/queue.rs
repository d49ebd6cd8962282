//! The event queue of virtual time. Events are ordered by time, and by insertion where times are
//! equal.

use std::collections::BTreeMap;

#[derive(Debug)]
pub(crate) struct Queue<E> {
    events: BTreeMap<(u64, u64), E>,
    made: u64,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self {
            events: BTreeMap::new(),
            made: 0,
        }
    }
}

impl<E> Queue<E> {
    /// Adds an event at an absolute virtual time in microseconds.
    pub(crate) fn push(&mut self, at_us: u64, event: E) {
        self.made += 1;
        self.events.insert((at_us, self.made), event);
    }

    /// The next event and its time.
    pub(crate) fn pop(&mut self) -> Option<(u64, E)> {
        self.events.pop_first().map(|((at, _), event)| (at, event))
    }

    /// Like `pop`, but leaves an event that is later than `end_us` in the queue.
    pub(super) fn pop_until(&mut self, end_us: u64) -> Option<(u64, E)> {
        let next = self
            .events
            .first_entry()
            .filter(|next| next.key().0 <= end_us)?;
        Some((next.key().0, next.remove()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_times_keep_their_order() {
        let mut queue = Queue::default();
        for (at, name) in [(5, "c"), (1, "a"), (5, "d"), (1, "b")] {
            queue.push(at, name);
        }
        let order: Vec<_> = std::iter::from_fn(|| queue.pop()).collect();
        assert_eq!(order, [(1, "a"), (1, "b"), (5, "c"), (5, "d")]);
        assert!(queue.pop().is_none());
    }
}
