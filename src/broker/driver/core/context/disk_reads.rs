//! Reads from the disk, which tenants take in turns. Replication has a queue of its own.
//!
//! Bound: reads take a quarter of the queue depth at most.

use std::sync::Arc;

use storage_uring::{LogRef, ReadError};

use super::{clip, Context, ReadResult, Reader, Slots};
use crate::driver::core::host::{Host, Storage};
use crate::ids::ShardId;
use crate::proto::shares::{Activity, Pool, Queues, Tenant};

/// Disk reads of one core in flight at once, however deep the queue: each holds a buffer.
const MAX_DISK_READS: usize = 192;
/// Bytes that one tenant reads at once while others use the core. The storage checks them between two turns.
const CONTENDED_READ_BYTES: usize = 1 << 20;

struct DiskRead {
    shard: Arc<ShardId>,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    reader: Reader,
    tenant: Tenant,
}

#[derive(Default)]
pub(super) struct DiskReads {
    queued: Queues<DiskRead>,
    started: Slots<DiskRead>,
    /// Reads for clients that wait for a slice. They keep their places meanwhile.
    finished: Queues<(DiskRead, ReadResult)>,
    places: Pool,
    bytes: Pool,
}

impl<H: Host> Context<H> {
    /// Reads durable records, committed or not.
    pub fn read_disk(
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
        };
        self.disk_reads.queued.push(tenant, read);
        self.start_disk_reads();
    }

    fn start_disk_reads(&mut self) {
        // The rest of the ring is for commits and for reading ahead.
        let cap = self.cap((self.storage.queue_depth() / 4).clamp(1, MAX_DISK_READS));
        let (is_contended, reads) = (self.is_contended(), &mut self.disk_reads);
        while let Some(read) = reads.queued.pop(|tenant| {
            let is_paced = is_contended && tenant != Tenant::NONE;
            reads.places.has_room(tenant, cap)
                && !(is_paced && reads.bytes.held_by(tenant) >= CONTENDED_READ_BYTES)
        }) {
            let (log, from, max_bytes) = (read.log, read.from, read.max_bytes);
            reads.places.take(read.tenant, 1);
            reads.bytes.take(read.tenant, max_bytes);
            let token = reads.started.insert(read);
            self.storage.start_read(log, from, max_bytes, token);
        }
    }

    pub fn has_finished_reads(&self) -> bool {
        !self.disk_reads.finished.is_empty()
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

    pub fn poll_disk_read(&mut self) -> Option<(Reader, ReadResult)> {
        let (read, result) = self.poll_finished_read()?;
        self.disk_reads.places.release(read.tenant, 1);
        self.disk_reads.bytes.release(read.tenant, read.max_bytes);
        self.start_disk_reads();
        match &result {
            Ok(_) | Err(ReadError::Trimmed { .. }) => {}
            Err(error) => {
                tracing::error!(shard = %read.shard, from = read.from, %error, "a read failed")
            }
        }
        let end = self.storage.durable_tail(read.log);
        Some((read.reader, result.map(|batch| clip(batch, end))))
    }
}
