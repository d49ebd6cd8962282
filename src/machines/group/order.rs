//! Ordered groups, which finish the records of a shard in the order of its log.
//!
//! Invariant GRP-7: an ordered group delivers its first unfinished record next, and only while none of its records is
//! claimed, delayed or becoming a dead letter. So one batch is in flight, at one member.

use super::machine::{DeliveryState, Group};
use super::settle::EntryWrite;

impl Group {
    /// Whether an ordered group has to wait before it delivers anything more.
    pub(super) fn awaits_batch(&self) -> bool {
        let settles_record = |write: &EntryWrite| {
            matches!(write, EntryWrite::Bury { .. } | EntryWrite::Finish { .. })
        };
        self.is_ordered && (!self.due.is_empty() || self.entry_writes.values().any(settles_record))
    }

    pub(super) fn is_claimed(&self, offset: u64) -> bool {
        self.delivery(offset)
            .is_some_and(|delivery| matches!(delivery.state, DeliveryState::Claimed { .. }))
    }

    pub(super) fn is_delayed(&self, offset: u64) -> bool {
        self.delivery(offset)
            .is_some_and(|delivery| matches!(delivery.state, DeliveryState::Delayed { .. }))
    }

    /// Whether an ordered group has taken this record back from its member, or has yet to hand it out again.
    pub(super) fn is_taken_back(&self, offset: u64) -> bool {
        self.is_ordered
            && self.delivery(offset).is_some_and(|delivery| {
                matches!(delivery.state, DeliveryState::Ready | DeliveryState::Taken)
            })
    }

    /// Whether a record that is claimed, delayed or due for redelivery lies before this one.
    pub(super) fn follows_unfinished(&self, offset: u64) -> bool {
        let mut earlier = self
            .open
            .range(..offset)
            .chain(self.redriven.range(..offset));
        earlier.any(|(at, _)| !matches!(self.entry_writes.get(at), Some(EntryWrite::Finish { .. })))
    }

    /// Whether the member of an ordered group still works on an earlier record of this one's batch.
    pub(super) fn follows_claim(&self, offset: u64) -> bool {
        self.is_ordered && self.claimed().any(|claimed| claimed < offset)
    }

    /// The claim of `offset` has ended unfinished. An ordered group takes back the later records of its batch, without
    /// counting their deliveries.
    pub(super) fn take_back_after(&mut self, offset: u64) {
        if !self.is_ordered {
            return;
        }
        for later in Vec::from_iter(self.claimed().filter(|claimed| *claimed > offset)) {
            self.give_back(later);
        }
    }

    fn claimed(&self) -> impl Iterator<Item = u64> + '_ {
        self.due.claims.iter().map(|(_, offset)| *offset)
    }
}
