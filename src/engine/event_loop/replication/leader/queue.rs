//! The shards that have something to send to one broker, and how much is in flight to it.
//!
//! Bounds: each shard and follower is queued once; the bytes in flight, by the
//! window that the caller passes; reads from the disk, by their number and by the bytes that they
//! are likely to bring. No read begins while there is no room in flight. Tenants share the bytes by a fair queue.

use std::time::Duration;

use felix_uring_machines::scheduler::IN_FLIGHT_BYTES;
use felix_uring_machines::shares::{Cap, Pool, Queues, Tenant};
use felix_uring_protocol::limits::{SHIP_BATCH_BYTES, SHIP_LANE_DISK_READS};
use storage_uring::fair_queue::FairQueue;

/// Smaller batches would cost more than they carry.
const MIN_SHARE_BYTES: usize = 4 << 10;

/// Names a shard and one of its followers.
pub(super) trait Entry: Copy + Eq {
    /// A small number, which no two shards that are led at the same time share.
    fn index(self) -> usize;
}

#[derive(Debug)]
pub(super) struct ReplicationQueue<P> {
    ready: Queues<P>,
    /// By [`Entry::index`]: the newest entry in `ready`.
    queued: Vec<Option<P>>,
    in_flight: Pool,
    /// The bytes that each tenant has sent.
    order: FairQueue,
    disk_reads: usize,
    /// The size of the larger ones of the recent reads.
    read_bytes: usize,
    waiting_reads: Queues<u64>,
}

impl<P> Default for ReplicationQueue<P> {
    fn default() -> Self {
        Self {
            ready: Queues::default(),
            queued: Vec::new(),
            in_flight: Pool::default(),
            order: FairQueue::default(),
            disk_reads: 0,
            read_bytes: SHIP_BATCH_BYTES as usize,
            waiting_reads: Queues::default(),
        }
    }
}

impl<P: Entry> ReplicationQueue<P> {
    /// Whether anything waits for room.
    pub(super) fn has_work(&self) -> bool {
        !self.ready.is_empty() || self.has_reads()
    }

    pub(super) fn has_reads(&self) -> bool {
        !self.waiting_reads.is_empty()
    }

    /// How many entries are queued.
    pub(super) fn len(&self) -> usize {
        self.ready.len()
    }

    pub(super) fn in_flight_bytes(&self) -> usize {
        self.in_flight.total()
    }

    /// The size of a batch with which each shard that waits gets two turns within `capacity` bytes.
    ///
    /// Only a shard's own requests renew its lease. Behind full batches of many lagging shards, it would lapse.
    pub(super) fn share_of(&self, capacity: Option<usize>) -> usize {
        let shards = self.ready.len() + self.waiting_reads.len() + self.disk_reads + 1;
        capacity.map_or(usize::MAX, |bytes| {
            (bytes / 2 / shards).max(MIN_SHARE_BYTES)
        })
    }

    pub(super) fn contains(&self, place: P) -> bool {
        self.queued.get(place.index()) == Some(&Some(place))
    }

    /// An entry that is queued already keeps its place.
    pub(super) fn push(&mut self, tenant: Tenant, place: P) {
        if self.queued.len() <= place.index() {
            self.queued.resize(place.index() + 1, None);
        }
        if self.queued[place.index()].replace(place) != Some(place) {
            self.ready.push(tenant, place);
        }
    }

    /// The first entry of the next tenant with room for a request.
    pub(super) fn pop(&mut self, window: Cap) -> Option<P> {
        let place = self
            .ready
            .pop_fair(&mut self.order, |it| self.in_flight.has_room(it, window))?;
        self.queued[place.index()].take_if(|queued| *queued == place);
        Some(place)
    }

    pub(super) fn retain(&mut self, keep: impl Fn(&P) -> bool) {
        self.ready.retain(&keep);
        for queued in &mut self.queued {
            queued.take_if(|place| !keep(place));
        }
    }

    /// A fetch has to go to the disk.
    pub(super) fn push_read(&mut self, tenant: Tenant, token: u64) {
        self.waiting_reads.push(tenant, token);
    }

    /// The next fetch that may begin; it counts as a read until [`Self::read_ended`].
    pub(super) fn pop_read(&mut self, window: Cap, max_reads: usize) -> Option<u64> {
        // Even a small window allows a few reads, so that a slow one does not hold up all shards.
        let max_bytes = window
            .max
            .max(SHIP_LANE_DISK_READS * self.read_bytes)
            .min(IN_FLIGHT_BYTES);
        let may_read = self.disk_reads < max_reads && self.disk_reads * self.read_bytes < max_bytes;
        let token = self
            .waiting_reads
            .pop(|it| may_read && self.in_flight.has_room(it, window))?;
        self.disk_reads += 1;
        Some(token)
    }

    pub(super) fn read_ended(&mut self, bytes: usize) {
        self.read_bytes = bytes.max(self.read_bytes / 8 * 7);
        self.disk_reads = self.disk_reads.saturating_sub(1);
    }

    /// A request is in flight.
    pub(super) fn sent(&mut self, tenant: Tenant, bytes: u64) {
        self.order.charge(tenant.0, bytes, Duration::ZERO);
        self.in_flight.take(tenant, bytes as usize);
    }

    /// A request has ended.
    pub(super) fn ended(&mut self, tenant: Tenant, bytes: u64) {
        self.in_flight.release(tenant, bytes as usize);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Entry for usize {
        fn index(self) -> usize {
            self
        }
    }

    const A: Tenant = Tenant(1);
    const WHOLE: Cap = Cap {
        max: 8 << 20,
        is_shared: false,
    };
    const SHARED: Cap = Cap {
        is_shared: true,
        ..WHOLE
    };

    #[test]
    fn lagging_shards_share_what_a_slow_follower_takes() {
        let mut queue = ReplicationQueue::default();
        (0..31).for_each(|shard| queue.push(A, shard));
        (0..32).for_each(|fetch| queue.push_read(A, fetch));
        assert_eq!(queue.share_of(Some(8 << 20)), 64 << 10);
        assert_eq!(queue.share_of(Some(0)), MIN_SHARE_BYTES);
        assert_eq!(queue.share_of(None), usize::MAX);
    }

    #[test]
    fn a_tenant_leaves_room_in_flight_to_another() {
        for (bytes, share) in [(32 << 10, 192), (1 << 20, 6)] {
            let mut queue = ReplicationQueue::default();
            (0..1000).for_each(|shard| queue.push(A, shard));
            let sent = std::iter::from_fn(|| queue.pop(SHARED).map(|_| queue.sent(A, bytes)));
            assert_eq!(sent.count(), share);
            queue.push(Tenant(2), 1000);
            assert_eq!(queue.pop(SHARED), Some(1000));
            queue.retain(|_| false);
            assert!(!queue.has_work());
        }
    }

    #[test]
    fn tenants_get_equal_bytes_whatever_their_batches_hold() {
        let (mut queue, mut sent) = (ReplicationQueue::default(), [0, 0]);
        for _ in 0..1010 {
            (0..2).for_each(|it| queue.push(Tenant(it), it));
            let tenant = queue.pop(SHARED).unwrap();
            let bytes = [10, 1000][tenant];
            queue.sent(Tenant(tenant), bytes);
            queue.ended(Tenant(tenant), bytes);
            sent[tenant] += bytes;
        }
        assert_eq!(sent, [10_000, 10_000]);
    }

    #[test]
    fn small_reads_fill_the_disks_queue_and_large_ones_a_window() {
        for (bytes, expected) in [(16 << 10, 48), (1 << 20, 8)] {
            let (mut queue, mut reading) = (ReplicationQueue::<usize>::default(), 0);
            (0..1000).for_each(|token| queue.push_read(A, token));
            for _ in 0..100 {
                reading += std::iter::from_fn(|| queue.pop_read(WHOLE, 48)).count();
                queue.read_ended(bytes);
                reading -= 1;
            }
            assert_eq!(reading + 1, expected);
        }
    }

    #[test]
    fn each_is_queued_once_however_often_it_is_put_there() {
        let mut queue = ReplicationQueue::default();
        for _ in 0..1000 {
            queue.push(A, 1);
            queue.push(A, 2);
        }
        assert!(queue.contains(1) && !queue.contains(3));
        assert_eq!(
            (queue.pop(WHOLE), queue.pop(WHOLE), queue.pop(WHOLE)),
            (Some(1), Some(2), None)
        );
        assert!(!queue.contains(1) && !queue.has_work());
        queue.push(A, 1);
        assert_eq!(queue.pop(WHOLE), Some(1), "and may be queued again");
    }

    #[test]
    fn without_room_nobody_is_asked_and_nothing_is_read() {
        let mut queue = ReplicationQueue::default();
        queue.push(A, 1);
        for token in 0..10 {
            queue.push_read(A, token);
        }
        queue.sent(A, WHOLE.max as u64);
        assert_eq!((queue.pop(WHOLE), queue.pop_read(WHOLE, 4)), (None, None));
        assert!(queue.has_work());
        queue.ended(A, WHOLE.max as u64);
        let reads: Vec<u64> = std::iter::from_fn(|| queue.pop_read(WHOLE, 4)).collect();
        assert_eq!(reads, [0, 1, 2, 3]);
        queue.read_ended(0);
        assert_eq!(queue.pop_read(WHOLE, 4), Some(4));
        assert_eq!(queue.pop(WHOLE), Some(1));
    }
}
