//! Keeps the answers to one QUIC stream's publishes in request order, for a client that negotiated pipelined publishing
//! (`publish_window`) when it authenticated.

use std::collections::VecDeque;

use super::{Reply, Stored};

/// How many window entries an idle stream keeps allocated.
const IDLE_PLACES: usize = 16;

/// An answer that waits for earlier ones.
#[derive(Debug)]
pub(super) enum Held {
    /// The usual case, which takes no allocation.
    Stored(Stored),
    Other(Box<Reply>),
}

#[derive(Debug, Default)]
pub(super) struct Window {
    /// The sequence number (*place*) of the oldest unanswered publish.
    first: u64,
    /// One entry for each publish from `first` on, with its answer if that waits for earlier ones.
    held: VecDeque<Option<Held>>,
}

impl Window {
    /// Publishes whose answer has not been written.
    pub(super) fn len(&self) -> usize {
        self.held.len()
    }

    pub(super) fn reserve(&mut self) -> u64 {
        self.held.push_back(None);
        self.first + self.held.len() as u64 - 1
    }

    /// Whether the answer with sequence number `place` is the next to write. If so, it counts as written.
    pub(super) fn pass(&mut self, place: u64) -> bool {
        let is_next = place == self.first;
        if is_next {
            self.advance();
        }
        is_next
    }

    pub(super) fn hold(&mut self, place: u64, answer: Held) {
        self.held[(place - self.first) as usize] = Some(answer);
    }

    /// Removes the next answer to write, if it is ready and was waiting for earlier ones.
    #[inline]
    pub(super) fn pop(&mut self) -> Option<Held> {
        let answer = self.held.front_mut()?.take()?;
        self.advance();
        Some(answer)
    }

    #[inline]
    fn advance(&mut self) {
        self.held.pop_front();
        self.first += 1;
        if self.held.is_empty() {
            self.held.shrink_to(IDLE_PLACES);
        }
    }
}
