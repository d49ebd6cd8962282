//! Reads from the disk, which tenants take in turns. Replication has a queue of its own.
//!
//! Bound: reads take a quarter of the queue depth at most.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_machines::scheduler::{Activity, IN_FLIGHT_BYTES};
use felix_uring_machines::shares::{Pool, Queues, Tenant};
use felix_uring_protocol::ids::ShardId;
use storage_uring::{LogRef, ReadError};

use super::{Context, ReadResult, Reader, Slots, clip};
use crate::event_loop::host::{Host, Storage};

/// Disk reads of one core in flight at once, however deep the queue: each holds a buffer.
const MAX_DISK_READS: usize = 192;

struct DiskRead {
    shard: Arc<ShardId>,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    reader: Reader,
    tenant: Tenant,
    /// What [`ReadBytes`] has counted for it.
    charged: usize,
}

/// The bytes that each tenant is reading. A read returns at least one record, however little it asks for, so it counts
/// for as much as the tenant's recent reads have returned beyond their request.
#[derive(Default)]
struct ReadBytes {
    in_flight: Pool,
    excess: Pool,
}

impl ReadBytes {
    fn is_full(&self, tenant: Tenant) -> bool {
        self.in_flight.held_by(tenant) >= IN_FLIGHT_BYTES
    }

    fn admits(&self, tenant: Tenant) -> bool {
        // The reads for each follower have a bound of their own.
        tenant == Tenant::NONE || !self.is_full(tenant)
    }

    /// Returns the bytes charged.
    fn on_start(&mut self, tenant: Tenant, max_bytes: usize) -> usize {
        let charged = max_bytes + self.excess.held_by(tenant);
        self.in_flight.take(tenant, charged);
        charged
    }

    fn on_end(&mut self, tenant: Tenant, charged: usize, excess: usize) {
        self.in_flight.release(tenant, charged);
        let old = self.excess.held_by(tenant);
        self.excess.replace(tenant, old, excess.max(old / 8 * 7));
    }
}

#[derive(Default)]
pub(super) struct DiskReads {
    queued: Queues<DiskRead>,
    started: Slots<DiskRead>,
    /// Reads for clients that wait for a slice. They keep their places meanwhile.
    finished: Queues<(DiskRead, ReadResult)>,
    places: Pool,
    bytes: ReadBytes,
    depth_wait: DepthWait,
}

/// The time that queued reads have waited although a greater queue depth would have started them.
#[derive(Default)]
struct DepthWait {
    /// Summed over the reads.
    total: Duration,
    /// How many reads wait, and since when.
    waiting: Option<(u32, Instant)>,
}

impl DepthWait {
    /// Call this when every read that may start has started. `places` is how many reads may be in flight.
    fn update<T>(&mut self, queued: &Queues<T>, bytes: &ReadBytes, places: usize, now: Instant) {
        if let Some((reads, since)) = self.waiting.take() {
            self.total += now.saturating_duration_since(since) * reads;
        }
        if queued.is_empty() || places == MAX_DISK_READS {
            return;
        }
        let tenants = queued.tenants().filter(|tenant| bytes.admits(*tenant));
        let reads = tenants.filter_map(|tenant| queued.of(tenant));
        self.waiting = Some((reads.map(VecDeque::len).sum::<usize>() as u32, now));
    }
}

impl<H: Host> Context<H> {
    /// Reads durable records, committed or not.
    pub(crate) fn read_disk(
        &mut self,
        shard: &Arc<ShardId>,
        log: LogRef,
        from: u64,
        max_bytes: usize,
        reader: Reader,
    ) {
        let tenant = match reader {
            Reader::Replica { .. } | Reader::Leader { .. } | Reader::BeforeStart { .. } => {
                Tenant::NONE
            }
            _ => self.tenant(&shard.tenant),
        };
        let shard = Arc::clone(shard);
        let read = DiskRead {
            shard,
            log,
            from,
            max_bytes,
            reader,
            tenant,
            charged: 0,
        };
        self.disk_reads.queued.push(tenant, read);
        self.start_disk_reads();
    }

    /// How many reads may be in flight. The rest of the ring is for commits and for reading ahead.
    pub(crate) fn max_disk_reads(&self) -> usize {
        (self.storage.queue_depth() / 4).clamp(1, MAX_DISK_READS)
    }

    fn start_disk_reads(&mut self) {
        let (cap, reads) = (self.cap(self.max_disk_reads()), &mut self.disk_reads);
        while let Some(mut read) = reads
            .queued
            .pop(|tenant| reads.places.has_room(tenant, cap) && reads.bytes.admits(tenant))
        {
            let (log, from, max_bytes) = (read.log, read.from, read.max_bytes);
            reads.places.take(read.tenant, 1);
            read.charged = reads.bytes.on_start(read.tenant, max_bytes);
            let token = reads.started.insert(read);
            self.storage.start_read(log, from, max_bytes, token);
        }
        reads
            .depth_wait
            .update(&reads.queued, &reads.bytes, cap.max, self.now);
    }

    /// How long reads have waited for a place that a greater queue depth would have given them.
    pub(crate) fn depth_wait_of_reads(&self) -> Duration {
        self.disk_reads.depth_wait.total
    }

    /// Whether a read of the log is queued, in flight or not yet answered.
    pub(crate) fn is_reading(&self, log: LogRef) -> bool {
        let reads = &self.disk_reads;
        let queued = reads.queued.iter().chain(reads.started.values());
        let finished = reads.finished.iter().map(|(read, _)| read);
        queued.chain(finished).any(|read| read.log == log)
    }

    pub(crate) fn has_finished_reads(&self) -> bool {
        self.has_runnable(&self.disk_reads.finished)
    }

    fn poll_finished_read(&mut self) -> Option<(DiskRead, ReadResult)> {
        while let Some((token, result)) = self.storage.poll_read() {
            let read = self.disk_reads.started.remove(token)?;
            if !matches!(read.reader, Reader::Request { .. } | Reader::Watcher { .. }) {
                return Some((read, result));
            }
            self.disk_reads.finished.push(read.tenant, (read, result));
        }
        if !self.has_finished_reads() {
            return None;
        }
        let mut finished = std::mem::take(&mut self.disk_reads.finished);
        let next = finished.pop(|tenant| self.start_slice(tenant, Activity::Reading));
        self.disk_reads.finished = finished;
        next
    }

    pub(crate) fn poll_disk_read(&mut self) -> Option<(Reader, ReadResult)> {
        let (read, result) = self.poll_finished_read()?;
        self.disk_reads.places.release(read.tenant, 1);
        let first = result.as_ref().ok().and_then(|it| it.records.first());
        let excess = first.map_or(0, |it| it.len().saturating_sub(read.max_bytes));
        self.disk_reads
            .bytes
            .on_end(read.tenant, read.charged, excess);
        self.start_disk_reads();
        match &result {
            Ok(_) | Err(ReadError::Trimmed { .. }) => {}
            // Repairs try damaged records again and again, and report them in ranges.
            Err(_) if matches!(read.reader, Reader::Repair(_) | Reader::Fetch(_)) => {}
            Err(error) => {
                tracing::error!(shard = %read.shard, from = read.from, %error, "a read failed")
            }
        }
        let end = self.storage.durable_tail(read.log);
        Some((read.reader, result.map(|batch| clip(batch, end))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_wait_for_the_depth_only_if_a_greater_one_would_start_them() {
        let waited_s = |places, in_flight_bytes| {
            let tenant = Tenant(1);
            let mut bytes = ReadBytes::default();
            bytes.on_start(tenant, in_flight_bytes);
            let mut queued = Queues::default();
            (0..3).for_each(|read| queued.push(tenant, read));
            let mut wait = DepthWait::default();
            let start = Instant::now();
            wait.update(&queued, &bytes, places, start);
            wait.update(&queued, &bytes, places, start + Duration::from_secs(2));
            wait.total.as_secs()
        };
        assert_eq!(waited_s(8, 0), 6);
        assert_eq!(waited_s(8, IN_FLIGHT_BYTES), 0);
        assert_eq!(waited_s(MAX_DISK_READS, 0), 0);
    }

    #[test]
    fn reads_of_one_record_count_for_what_recent_ones_returned() {
        let (mut bytes, tenant, other) = (ReadBytes::default(), Tenant(1), Tenant(2));
        // Returns whether the read kept the tenant's further reads waiting.
        let mut read = |tenant, excess| {
            let charged = bytes.on_start(tenant, 1);
            let is_full = bytes.is_full(tenant);
            bytes.on_end(tenant, charged, excess);
            is_full
        };
        assert!(!read(tenant, 11 << 20));
        assert!(!read(other, 0));
        assert!(read(tenant, 0));
        assert!(read(tenant, 0), "one small record ended the limit");
        assert!((0..20).any(|_| !read(tenant, 0)));
    }
}
