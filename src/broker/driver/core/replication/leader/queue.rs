//! The shards that have something to send to one broker, and how much is in flight to it.
//!
//! Bounds: each shard and follower is queued once; requests and bytes in flight
//! ([`SHIP_LANE_REQUESTS`], [`SHIP_LANE_BYTES`]); reads from the disk ([`SHIP_LANE_DISK_READS`]), none of
//! which begins while there is no room for what it brings. Tenants take turns, and share the requests and bytes.

use std::hash::Hash;

use crate::catalog::NameSet;
use crate::limits::{SHIP_LANE_BYTES, SHIP_LANE_DISK_READS, SHIP_LANE_REQUESTS};
use crate::proto::shares::{Cap, Pool, Queues, Tenant};

/// `P` names a shard and one of its followers.
#[derive(Debug)]
pub(super) struct ReplicationQueue<P> {
    ready: Queues<P>,
    queued: NameSet<P>,
    in_flight: InFlight,
    disk_reads: usize,
    waiting_reads: Queues<u64>,
}

impl<P> Default for ReplicationQueue<P> {
    fn default() -> Self {
        Self {
            ready: Queues::default(),
            queued: NameSet::default(),
            in_flight: InFlight::default(),
            disk_reads: 0,
            waiting_reads: Queues::default(),
        }
    }
}

impl<P: Copy + Eq + Hash> ReplicationQueue<P> {
    /// Whether anything waits for room.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || !self.waiting_reads.is_empty()
    }

    pub(super) fn contains(&self, place: P) -> bool {
        self.queued.contains(&place)
    }

    /// An entry that is queued already keeps its place.
    pub(super) fn push(&mut self, tenant: Tenant, place: P) {
        if self.queued.insert(place) {
            self.ready.push(tenant, place);
        }
    }

    /// The first entry of the next tenant with room for a request. `is_shared` says whether there are several tenants.
    pub(super) fn pop(&mut self, is_shared: bool) -> Option<P> {
        let place = self
            .ready
            .pop(|it| self.in_flight.has_room(it, is_shared))?;
        self.queued.remove(&place);
        Some(place)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&P) -> bool) {
        self.ready.retain(&keep);
        self.queued.retain(&keep);
    }

    /// A fetch has to go to the disk.
    pub(super) fn push_read(&mut self, tenant: Tenant, token: u64) {
        self.waiting_reads.push(tenant, token);
    }

    /// The next fetch that may begin; it counts as a read until [`Self::read_ended`].
    pub(super) fn pop_read(&mut self, is_shared: bool) -> Option<u64> {
        let may_read = self.disk_reads < SHIP_LANE_DISK_READS;
        let token = self
            .waiting_reads
            .pop(|it| may_read && self.in_flight.has_room(it, is_shared))?;
        self.disk_reads += 1;
        Some(token)
    }

    pub(super) fn read_ended(&mut self) {
        self.disk_reads = self.disk_reads.saturating_sub(1);
    }

    /// A request is in flight.
    pub(super) fn sent(&mut self, tenant: Tenant, bytes: u64) {
        self.in_flight.requests.take(tenant, 1);
        self.in_flight.bytes.take(tenant, bytes as usize);
    }

    /// A request has ended.
    pub(super) fn ended(&mut self, tenant: Tenant, bytes: u64) {
        self.in_flight.requests.release(tenant, 1);
        self.in_flight.bytes.release(tenant, bytes as usize);
    }
}

#[derive(Debug, Default)]
struct InFlight {
    requests: Pool,
    bytes: Pool,
}

impl InFlight {
    fn has_room(&self, tenant: Tenant, is_shared: bool) -> bool {
        let cap = |max| Cap { max, is_shared };
        self.requests.has_room(tenant, cap(SHIP_LANE_REQUESTS))
            && self.bytes.has_room(tenant, cap(SHIP_LANE_BYTES as usize))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: Tenant = Tenant(1);

    #[test]
    fn a_tenant_leaves_room_in_flight_to_another() {
        for (bytes, share) in [(1, 192), (1 << 20, 6)] {
            let mut queue = ReplicationQueue::default();
            (0..1000).for_each(|shard| queue.push(A, shard));
            let sent = std::iter::from_fn(|| queue.pop(true).map(|_| queue.sent(A, bytes)));
            assert_eq!(sent.count(), share);
            queue.push(Tenant(2), 1000);
            assert_eq!(queue.pop(true), Some(1000));
            queue.retain(|_| false);
            assert!(!queue.has_work());
        }
    }

    #[test]
    fn each_is_queued_once_however_often_it_is_put_there() {
        let mut queue = ReplicationQueue::default();
        for _ in 0..1000 {
            queue.push(A, 'a');
            queue.push(A, 'b');
        }
        assert!(queue.contains('a') && !queue.contains('c'));
        assert_eq!(
            (queue.pop(false), queue.pop(false), queue.pop(false)),
            (Some('a'), Some('b'), None)
        );
        assert!(!queue.contains('a') && !queue.has_work());
        queue.push(A, 'a');
        assert_eq!(queue.pop(false), Some('a'), "and may be queued again");
    }

    #[test]
    fn without_room_nobody_is_asked_and_nothing_is_read() {
        let mut queue = ReplicationQueue::default();
        queue.push(A, 'a');
        for token in 0..10 {
            queue.push_read(A, token);
        }
        queue.sent(A, SHIP_LANE_BYTES);
        assert_eq!((queue.pop(false), queue.pop_read(false)), (None, None));
        assert!(queue.has_work());
        queue.ended(A, SHIP_LANE_BYTES);
        let reads: Vec<u64> = std::iter::from_fn(|| queue.pop_read(false)).collect();
        assert_eq!(reads, (0..SHIP_LANE_DISK_READS as u64).collect::<Vec<_>>());
        queue.read_ended();
        assert_eq!(queue.pop_read(false), Some(SHIP_LANE_DISK_READS as u64));
        for _ in 0..SHIP_LANE_REQUESTS {
            queue.sent(A, 1);
        }
        assert_eq!(queue.pop(false), None);
        queue.ended(A, 1);
        assert_eq!(queue.pop(false), Some('a'));
    }
}
