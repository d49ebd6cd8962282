//! Writes that are durable on the leader and wait for a majority of the replicas.

use std::collections::VecDeque;

use crate::MonoTime;
use crate::rewind::Rewind;

/// The writes of one shard that wait for the commit offset, in log order. `W` identifies the writer
/// to answer.
///
/// Invariant: every write leaves the queue exactly once, as committed (*released*), expired or failed. A write keeps
/// waiting across a change of generation under the same leader.
#[derive(Debug)]
pub struct QuorumWaits<W> {
    waiting: VecDeque<Wait<W>>,
}

#[derive(Debug)]
struct Wait<W> {
    /// One past the last record of the write.
    end: u64,
    deadline: MonoTime,
    who: W,
}

impl<W> Default for QuorumWaits<W> {
    fn default() -> Self {
        Self {
            waiting: VecDeque::new(),
        }
    }
}

impl<W> QuorumWaits<W> {
    /// Queues a write whose records lie below `end`; it expires at `deadline`. Writes must be pushed in the order in
    /// which they became durable, with deadlines that never decrease.
    pub fn push(&mut self, end: u64, deadline: MonoTime, who: W) {
        self.waiting.rewind();
        self.waiting.push_back(Wait { end, deadline, who });
    }

    /// The next write that ends at or below the commit offset `commit_offset`.
    pub fn pop_released(&mut self, commit_offset: u64) -> Option<W> {
        self.pop_if(|wait| wait.end <= commit_offset)
    }

    /// The next write whose deadline has passed.
    pub fn pop_expired(&mut self, now: MonoTime) -> Option<W> {
        self.pop_if(|wait| wait.deadline <= now)
    }

    /// The next write, unconditionally; for when leadership is lost or the broker stops.
    pub fn pop_any(&mut self) -> Option<W> {
        self.pop_if(|_| true)
    }

    /// The earliest deadline of a waiting write.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        self.waiting.front().map(|wait| wait.deadline)
    }

    pub fn len(&self) -> usize {
        self.waiting.len()
    }

    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    fn pop_if(&mut self, is_over: impl FnOnce(&Wait<W>) -> bool) -> Option<W> {
        match self.waiting.front().is_some_and(is_over) {
            true => self.waiting.pop_front().map(|wait| wait.who),
            false => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_is_released_by_the_commit_offset_that_reaches_its_end() {
        let at = MonoTime::from_micros;
        let mut waits = QuorumWaits::default();
        waits.push(10, at(5), 'a');
        waits.push(12, at(6), 'b');
        assert_eq!(waits.pop_released(9), None);
        assert_eq!(waits.pop_released(11), Some('a'));
        assert_eq!(waits.pop_released(11), None);
        assert_eq!(waits.next_deadline(), Some(at(6)));
        assert_eq!(waits.pop_expired(at(5)), None);
        assert_eq!(waits.pop_expired(at(6)), Some('b'));
        waits.push(13, at(9), 'c');
        assert_eq!((waits.len(), waits.pop_any()), (1, Some('c')));
        assert!(waits.is_empty());
    }
}
