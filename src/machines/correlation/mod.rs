//! The requests in flight on one connection to another broker. Each occupies a *slot* of a table, which holds the
//! caller's data for it (its *context*).
//!
//! Hands out correlation ids, matches answers to them, and expires what was never answered. It
//! does not send anything and knows nothing of what a request means beyond the answers it allows.
//!
//! Invariants:
//! * An id is a slot's index and its reuse counter. The counter grows each time a slot is freed, so a late or repeated
//!   answer never reaches another request (48 bits: no wrap in the life of a connection).
//! * Each context passed to `reserve` is returned exactly once: by `complete`, `take`, `expire` or `fail_all`.
//! * All operations on one request are O(1): the occupied slots form a list in the order of their deadlines.
//! * Id 0 is never handed out; the Hello handshake uses it.

#[cfg(test)]
mod tests;

use felix_uring_protocol::ids::CorrelationId;

use super::outcome::PeerCode;
use super::{MonoTime, prefetch};

/// The most slots that a table can have. A slot's index is the low 16 bits of a correlation id.
pub const MAX_SLOTS: usize = 1 << SLOT_BITS;
const SLOT_BITS: u32 = 16;
const NIL: u32 = u32::MAX;

/// A class of requests between brokers that all allow the same kinds of answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Family {
    /// A forwarded publish (message kinds 1 and 22).
    Publish,
    /// A forwarded cache operation (message kinds 11 and 23).
    Cache,
    /// A batch of records that a leader ships to a follower (message kinds 7, 14, 16, 18 and 20).
    ReplicateRecords,
    /// A request to bootstrap or rebuild a follower's log (message kinds 10, 15, 17, 19, 21 and 24).
    ReplicateControl,
    /// The handshake of a connection (message kind 5).
    Hello,
    /// A forwarded cache get, cache delete or counter get. Unlike `Cache`, it carries no client's value that could be
    /// invalid, so a `Malformed` answer shows that the peer is faulty.
    CacheKey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AnswerShape {
    ForwardPublishOk,
    ForwardPublishError(PeerCode),
    NotLeader,
    HelloOk,
    ReplicateOk,
    ReplicateError(PeerCode),
    ForwardCacheOk,
    ForwardCacheError(PeerCode),
}

impl Family {
    /// Whether a request of this family may be answered by `shape`.
    ///
    /// A peer that does not know a kind cannot know its family, so `UnsupportedKind` is accepted in any of the three
    /// error messages. Every other code must come in the error message of the request's family. Hello has no error
    /// message of its own, and accepts any.
    pub const fn allows(self, shape: AnswerShape) -> bool {
        use AnswerShape::*;
        match shape {
            ForwardPublishError(PeerCode::UnsupportedKind)
            | ReplicateError(PeerCode::UnsupportedKind)
            | ForwardCacheError(PeerCode::UnsupportedKind) => true,
            ForwardPublishError(_) => matches!(self, Self::Publish | Self::Hello),
            ForwardCacheError(_) => matches!(self, Self::Cache | Self::CacheKey | Self::Hello),
            ReplicateError(_) => matches!(
                self,
                Self::ReplicateRecords | Self::ReplicateControl | Self::Hello
            ),
            ForwardPublishOk => matches!(self, Self::Publish),
            ForwardCacheOk => matches!(self, Self::Cache | Self::CacheKey),
            NotLeader => matches!(self, Self::Publish | Self::Cache | Self::CacheKey),
            HelloOk => matches!(self, Self::Hello),
            ReplicateOk => matches!(self, Self::ReplicateRecords | Self::ReplicateControl),
        }
    }
}

/// Every slot is taken: the request is not sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("all {capacity} in-flight slots are taken")]
pub struct InFlightFull {
    pub capacity: usize,
}

/// The result of matching an answer to the requests in flight.
#[derive(Debug, PartialEq, Eq)]
pub enum Completion<C> {
    /// The answer belongs to the request with this context.
    Matched(C),
    /// Nothing in flight has that id: a late or repeated answer. Drop it.
    Late,
    /// The request's family does not allow this answer. The request's outcome is unknown; the connection must close.
    Violation(C),
}

#[derive(Debug)]
struct Slot<C> {
    generation: u64,
    /// An occupied slot's neighbours in the deadline list. A free slot uses only `next`, for the free list.
    prev: u32,
    next: u32,
    live: Option<Live<C>>,
}

impl<C> Slot<C> {
    /// The id of the request in this slot, which has the given index.
    fn id(&self, index: u32) -> CorrelationId {
        CorrelationId(self.generation << SLOT_BITS | u64::from(index))
    }
}

#[derive(Debug)]
struct Live<C> {
    context: C,
    family: Family,
    deadline: MonoTime,
}

/// The table of one connection's requests in flight. Memory grows with use, up to `capacity` slots.
#[derive(Debug)]
pub struct Slots<C> {
    slots: Vec<Slot<C>>,
    capacity: usize,
    free_head: u32,
    oldest: u32,
    newest: u32,
    live_count: usize,
    late_answers: u64,
}

impl<C> Slots<C> {
    /// An empty table for at most `capacity` requests (clamped to 1 ..= [`MAX_SLOTS`]).
    pub fn new(capacity: usize) -> Self {
        Self {
            slots: Vec::new(),
            capacity: capacity.clamp(1, MAX_SLOTS),
            free_head: NIL,
            oldest: NIL,
            newest: NIL,
            live_count: 0,
            late_answers: 0,
        }
    }

    /// Requests in flight.
    pub fn len(&self) -> usize {
        self.live_count
    }

    pub fn is_empty(&self) -> bool {
        self.live_count == 0
    }

    /// Whether the next `reserve` would be refused.
    pub fn is_full(&self) -> bool {
        self.live_count == self.capacity
    }

    /// Answers dropped because their request was no longer in flight.
    pub fn late_answers(&self) -> u64 {
        self.late_answers
    }

    /// When the oldest request expires.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        self.live(self.oldest).map(|live| live.deadline)
    }

    /// Takes a slot for a request.
    ///
    /// Timeouts are uniform, so deadlines arrive in order. A `deadline` earlier than that of the newest request is
    /// raised to match, so a request may expire late but never early.
    pub fn reserve(
        &mut self,
        context: C,
        family: Family,
        deadline: MonoTime,
    ) -> Result<CorrelationId, InFlightFull> {
        if self.is_full() {
            return Err(InFlightFull {
                capacity: self.capacity,
            });
        }
        let index = self.take_free();
        let live = Live {
            context,
            family,
            deadline,
        };
        Ok(self.link_last(index, live))
    }

    /// Gives a request a later deadline, as [`Self::reserve`] would. It keeps its id.
    pub(super) fn postpone(&mut self, id: CorrelationId, deadline: MonoTime) {
        let Some(index) = self.find(id) else {
            return;
        };
        if let Some(live) = self.unlink(index) {
            self.link_last(index, Live { deadline, ..live });
        }
    }

    /// Occupies a slot, at the end of the deadline list.
    #[inline(always)]
    fn link_last(&mut self, index: u32, mut live: Live<C>) -> CorrelationId {
        if let Some(newest) = self.live(self.newest) {
            live.deadline = live.deadline.max(newest.deadline);
        }
        let newest = self.newest;
        let slot = &mut self.slots[index as usize];
        slot.live = Some(live);
        slot.prev = newest;
        slot.next = NIL;
        let id = slot.id(index);
        match newest {
            NIL => self.oldest = index,
            _ => self.slots[newest as usize].next = index,
        }
        self.newest = index;
        self.live_count += 1;
        id
    }

    /// Matches an answer to its request and frees the slot.
    pub fn complete(&mut self, id: CorrelationId, shape: AnswerShape) -> Completion<C> {
        let Some(index) = self.find(id) else {
            self.late_answers += 1;
            return Completion::Late;
        };
        let Some(live) = self.release(index) else {
            return Completion::Late;
        };
        if live.family.allows(shape) {
            Completion::Matched(live.context)
        } else {
            Completion::Violation(live.context)
        }
    }

    /// Frees a request's slot without an answer, as when the request was never sent, and returns its context.
    pub fn take(&mut self, id: CorrelationId) -> Option<C> {
        let index = self.find(id)?;
        self.release(index).map(|live| live.context)
    }

    /// The context of a request in flight.
    pub fn get(&self, id: CorrelationId) -> Option<&C> {
        let index = self.find(id)?;
        self.live(index).map(|live| &live.context)
    }

    pub(super) fn get_mut(&mut self, id: CorrelationId) -> Option<&mut C> {
        let index = self.find(id)?;
        let live = self.slots[index as usize].live.as_mut()?;
        Some(&mut live.context)
    }

    /// The requests in flight, in the order of their deadlines.
    pub(super) fn ids(&self) -> Vec<CorrelationId> {
        let mut ids = Vec::with_capacity(self.live_count);
        let mut index = self.oldest;
        while let Some(slot) = self.slots.get(index as usize) {
            ids.push(slot.id(index));
            index = slot.next;
        }
        ids
    }

    /// The oldest request, if its deadline is not after `now`.
    pub(super) fn first_overdue(&self, now: MonoTime) -> Option<CorrelationId> {
        (self.next_deadline()? <= now).then(|| self.slots[self.oldest as usize].id(self.oldest))
    }

    /// Removes, oldest first, every request whose deadline is not after `now`. Requests that the
    /// caller does not consume from the iterator stay in flight.
    pub fn expire(&mut self, now: MonoTime) -> impl Iterator<Item = (CorrelationId, C)> + '_ {
        std::iter::from_fn(move || {
            self.first_overdue(now)?;
            self.release_oldest()
        })
    }

    /// Takes out every request, oldest first: the connection is gone.
    pub(crate) fn fail_all(&mut self) -> impl Iterator<Item = (CorrelationId, C)> + '_ {
        std::iter::from_fn(move || self.release_oldest())
    }

    fn release_oldest(&mut self) -> Option<(CorrelationId, C)> {
        let index = self.oldest;
        let id = self.slots.get(index as usize)?.id(index);
        let live = self.release(index)?;
        Some((id, live.context))
    }

    fn live(&self, index: u32) -> Option<&Live<C>> {
        self.slots.get(index as usize)?.live.as_ref()
    }

    fn find(&self, id: CorrelationId) -> Option<u32> {
        let index = (id.0 & (MAX_SLOTS as u64 - 1)) as u32;
        let slot = self.slots.get(index as usize)?;
        (slot.live.is_some() && slot.generation == id.0 >> SLOT_BITS).then_some(index)
    }

    fn take_free(&mut self) -> u32 {
        match self.free_head {
            NIL => {
                self.slots.push(Slot {
                    generation: 1,
                    prev: NIL,
                    next: NIL,
                    live: None,
                });
                (self.slots.len() - 1) as u32
            }
            index => {
                self.free_head = self.slots[index as usize].next;
                if let Some(next) = self.slots.get(self.free_head as usize) {
                    prefetch(next);
                }
                index
            }
        }
    }

    fn release(&mut self, index: u32) -> Option<Live<C>> {
        let live = self.unlink(index)?;
        let slot = &mut self.slots[index as usize];
        slot.generation += 1;
        slot.next = self.free_head;
        self.free_head = index;
        Some(live)
    }

    /// Empties a slot and takes it out of the deadline list.
    #[inline(always)]
    fn unlink(&mut self, index: u32) -> Option<Live<C>> {
        let slot = self.slots.get_mut(index as usize)?;
        let live = slot.live.take()?;
        let (prev, next) = (slot.prev, slot.next);
        match prev {
            NIL => self.oldest = next,
            _ => self.slots[prev as usize].next = next,
        }
        match next {
            NIL => self.newest = prev,
            _ => self.slots[next as usize].prev = prev,
        }
        self.live_count -= 1;
        Some(live)
    }
}
