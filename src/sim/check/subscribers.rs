//! Checks of subscriptions (I48). A subscriber gets each offset once, in order, and only when it is durable. On a
//! `Quorum` shard it gets only committed records, and all readers get the same bytes at an offset.

use std::collections::BTreeMap;

use bytes::Bytes;
use felix_uring_machines::subscription::{EndReason, Ended, StartRefusal};

use super::Judge;
use crate::core::stream_of;
use crate::disk::{Journal, LogKey};

/// Identifies one subscription.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Subscribed {
    pub number: usize,
    pub node: usize,
    pub shard: usize,
    /// The shard's readers see only records below its commit offset.
    pub is_marked: bool,
}

/// Records that are being delivered to a subscriber.
#[derive(Debug)]
pub(crate) struct Handed<'a> {
    pub first: u64,
    /// The number of offsets before `first` that the broker reports as skipped.
    pub skipped: u64,
    pub records: &'a [Bytes],
}

/// The checker's state for subscribers.
#[derive(Debug, Default)]
pub(crate) struct SubscribersWatch {
    /// Every record that a reader of a `Quorum` shard has received, by log and offset.
    pub(super) handed: BTreeMap<(LogKey, u64), Bytes>,
    /// The offset that each subscriber must get next.
    next: BTreeMap<usize, u64>,
    /// Hash of all deliveries to subscribers, in order.
    pub hash: u64,
}

impl SubscribersWatch {
    fn mix(&mut self, who: Subscribed, handed: &Handed) {
        let numbers = [who.number as u64, who.node as u64, handed.first];
        let bytes = handed.records.iter().flat_map(|record| record.iter());
        for number in numbers.into_iter().chain(bytes.map(|b| u64::from(*b))) {
            self.hash = (self.hash ^ number).wrapping_mul(0x9E37_79B9_7F4A_7C15);
            self.hash ^= self.hash >> 29;
        }
    }
}

impl Judge {
    pub(crate) fn on_subscribed(&mut self, who: Subscribed, start: u64) {
        self.count("subscriptions", 1);
        self.subscribers.next.insert(who.number, start);
    }

    /// Counts a subscription that was refused for its start offset.
    pub(crate) fn on_start_refused(&mut self) {
        self.count("subscriptions_refused", 1);
    }

    /// Checks a leader's refusal to resume a subscription where it left off. On a `Quorum` shard, delivered records are
    /// never lost: the offset may be past the commit offset (`NotShownYet`), but not past the log's end (`InFuture`).
    pub(crate) fn on_resume_refused(&mut self, who: Subscribed, refusal: StartRefusal) {
        match refusal {
            StartRefusal::NotShownYet { .. } => {
                self.count("subscriptions_refused_before_the_mark", 1);
            }
            StartRefusal::InFuture { .. } if who.is_marked => {
                self.fail(48, format!("{who:?} cannot go on: {refusal}"));
            }
            StartRefusal::InFuture { .. } | StartRefusal::TooOld { .. } => {}
        }
    }

    /// Checks records that are delivered to a subscriber.
    pub(crate) fn on_handed(&mut self, who: Subscribed, handed: &Handed, journal: &Journal) {
        self.count("subscriber_deliveries", handed.records.len() as u64);
        self.subscribers.mix(who, handed);
        let next = self.subscribers.next.get(&who.number).copied();
        // In simulations with subscribers, every record of a stream is visible to readers, so no offset may be skipped.
        if next != Some(handed.first) || handed.skipped != 0 {
            let (first, skipped) = (handed.first, handed.skipped);
            let seen = format!("{who:?} gets {first} after {skipped} skipped, not {next:?}");
            self.fail(48, seen);
        }
        let end = handed.first + handed.records.len() as u64;
        self.subscribers.next.insert(who.number, end);
        let key = stream_of(who.shard);
        for (offset, record) in (handed.first..).zip(handed.records) {
            let image = journal.on_disk(key);
            let is_durable = offset < journal.durable_tail(key)
                && image.and_then(|image| image.record(offset)) == Some(record);
            // A delivered record must be on the disk, unless it has been trimmed since it was read.
            if !is_durable && offset >= journal.seen(key).base() {
                self.fail(48, format!("{who:?} gets {offset}, which is not on disk"));
            }
            if who.is_marked {
                self.on_shown(who.node, (key, offset), record);
            }
        }
    }

    /// Checks that a record read from a `Quorum` shard is committed, and is the same for every reader.
    pub(crate) fn on_shown(&mut self, node: usize, (key, offset): (LogKey, u64), record: &Bytes) {
        let committed = self.replication.committed.get(&key);
        let is_known = committed.is_some_and(|committed| offset >= committed.base);
        let is_same = committed.and_then(|c| c.get(offset)) == Some(record);
        let tail = self.committed_tail(key);
        if offset >= tail || (is_known && !is_same) {
            let seen = format!("n{node} shows {offset} of {key:?}, of which {tail} are committed");
            self.fail(48, seen);
        }
        let place = self.subscribers.handed.entry((key, offset));
        let first = place.or_insert_with(|| record.clone());
        if first != record {
            let seen = format!("n{node} shows another record at {offset} of {key:?} than before");
            self.fail(48, seen);
        }
    }

    /// Checks an ended subscription's resume offset: it must be the first undelivered offset, or a later one if unread
    /// records were trimmed.
    pub(crate) fn on_subscription_ended(&mut self, who: Subscribed, ended: &Ended) {
        let next = self.subscribers.next.remove(&who.number);
        let resume = ended.resume_from.0;
        let is_right = match ended.reason {
            EndReason::Lagged => Some(resume) > next,
            _ => Some(resume) == next,
        };
        self.count(ended_as(&ended.reason), 1);
        if !is_right {
            let seen = format!("{who:?} ends with {ended:?} and had {next:?} to come");
            self.fail(48, seen);
        }
    }

    /// Checks that a subscriber has reached the end of the readable records after faults have stopped.
    pub(crate) fn on_last_place(&mut self, who: Subscribed, place: Option<u64>, durable: u64) {
        let end = match who.is_marked {
            true => self.committed_tail(stream_of(who.shard)),
            false => durable,
        };
        if place != Some(end) {
            let seen = format!("{who:?} is at {place:?} when all is quiet; the end is {end}");
            self.fail(40, seen);
        }
    }
}

fn ended_as(reason: &EndReason) -> &'static str {
    match reason {
        EndReason::ShardMoved { .. } => "subscriptions_ended_moved",
        EndReason::Lagged => "subscriptions_ended_lagged",
        EndReason::StoppedByClient => "subscriptions_ended_by_client",
        EndReason::StorageFailed => "subscriptions_ended_storage",
        EndReason::StreamDeleted | EndReason::Draining => "subscriptions_ended_otherwise",
    }
}
