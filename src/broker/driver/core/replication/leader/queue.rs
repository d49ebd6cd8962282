//! The shards that have something to send to one broker, and how much is in flight to it.
//!
//! Bounds: each shard and follower is queued once; requests and bytes in flight
//! ([`SHIP_LANE_REQUESTS`], [`SHIP_LANE_BYTES`]); reads from the disk ([`SHIP_LANE_DISK_READS`]), none of
//! which begins while there is no room for what it brings.

use std::collections::VecDeque;
use std::hash::Hash;

use crate::catalog::NameSet;
use crate::limits::{SHIP_LANE_BYTES, SHIP_LANE_DISK_READS, SHIP_LANE_REQUESTS};

/// `P` names a shard and one of its followers.
#[derive(Debug)]
pub(super) struct ReplicationQueue<P> {
    ready: VecDeque<P>,
    queued: NameSet<P>,
    requests: usize,
    bytes: u64,
    disk_reads: usize,
    waiting_reads: VecDeque<u64>,
}

impl<P> Default for ReplicationQueue<P> {
    fn default() -> Self {
        Self {
            ready: VecDeque::new(),
            queued: NameSet::default(),
            requests: 0,
            bytes: 0,
            disk_reads: 0,
            waiting_reads: VecDeque::new(),
        }
    }
}

impl<P: Copy + Eq + Hash> ReplicationQueue<P> {
    /// Whether anything waits for room.
    pub fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.waiting_reads.is_empty()
    }

    pub fn contains(&self, place: P) -> bool {
        self.queued.contains(&place)
    }

    /// An entry that is queued already keeps its place.
    pub fn push(&mut self, place: P) {
        if self.queued.insert(place) {
            self.ready.push_back(place);
        }
    }

    /// The first entry, if there is room for a request.
    pub fn pop(&mut self) -> Option<P> {
        let place = self.has_room().then(|| self.ready.pop_front())??;
        self.queued.remove(&place);
        Some(place)
    }

    pub fn retain(&mut self, keep: impl Fn(&P) -> bool) {
        self.ready.retain(&keep);
        self.queued.retain(&keep);
    }

    /// A fetch has to go to the disk.
    pub fn push_read(&mut self, token: u64) {
        self.waiting_reads.push_back(token);
    }

    /// The next fetch that may begin; it counts as a read until [`Self::read_ended`].
    pub fn pop_read(&mut self) -> Option<u64> {
        let may_read = self.has_room() && self.disk_reads < SHIP_LANE_DISK_READS;
        let token = may_read.then(|| self.waiting_reads.pop_front())??;
        self.disk_reads += 1;
        Some(token)
    }

    pub fn read_ended(&mut self) {
        self.disk_reads = self.disk_reads.saturating_sub(1);
    }

    /// A request is in flight.
    pub fn sent(&mut self, bytes: u64) {
        self.requests += 1;
        self.bytes += bytes;
    }

    /// A request has ended.
    pub fn ended(&mut self, bytes: u64) {
        self.requests = self.requests.saturating_sub(1);
        self.bytes = self.bytes.saturating_sub(bytes);
    }

    fn has_room(&self) -> bool {
        self.requests < SHIP_LANE_REQUESTS && self.bytes < SHIP_LANE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_is_queued_once_however_often_it_is_put_there() {
        let mut queue = ReplicationQueue::default();
        for _ in 0..1000 {
            queue.push('a');
            queue.push('b');
        }
        assert!(queue.contains('a') && !queue.contains('c'));
        assert_eq!(
            (queue.pop(), queue.pop(), queue.pop()),
            (Some('a'), Some('b'), None)
        );
        assert!(!queue.contains('a') && !queue.has_work());
        queue.push('a');
        assert_eq!(queue.pop(), Some('a'), "and may be queued again");
    }

    #[test]
    fn without_room_nobody_is_asked_and_nothing_is_read() {
        let mut queue = ReplicationQueue::default();
        queue.push('a');
        for token in 0..10 {
            queue.push_read(token);
        }
        queue.sent(SHIP_LANE_BYTES);
        assert_eq!((queue.pop(), queue.pop_read()), (None, None));
        assert!(queue.has_work());
        queue.ended(SHIP_LANE_BYTES);
        let reads: Vec<u64> = std::iter::from_fn(|| queue.pop_read()).collect();
        assert_eq!(reads, (0..SHIP_LANE_DISK_READS as u64).collect::<Vec<_>>());
        queue.read_ended();
        assert_eq!(queue.pop_read(), Some(SHIP_LANE_DISK_READS as u64));
        for _ in 0..SHIP_LANE_REQUESTS {
            queue.sent(1);
        }
        assert_eq!(queue.pop(), None);
        queue.ended(1);
        assert_eq!(queue.pop(), Some('a'));
    }
}
