//! The segment thread, one for each core, which creates, frees and rewrites segment files.
//!
//! It keeps everything that blocks or allocates on the file system off the cores. A new file is zeroed (`fill`) and
//! synced as a *spare*. When the core needs a segment, a spare gets its header, is synced again and renamed to its
//! segment name, and the directory is synced, before the core is notified. The thread also watches the free space.
//!
//! To free a segment, it lists the segment in the `freed` file and then recycles the segment's file as a spare, or
//! removes it if there are enough spares (`recycling`). It rewrites segments of which little is needed (`rewriting`).
//!
//! Invariant: a segment handed out is zeroed or has a trailer, and is named, durable and, unless it uses the reserve,
//! fully allocated; a failed sync of a new file discards it, a failed sync of the directory fails the core log.

mod files;
mod fill;
mod freeing;
mod handle;
mod marking;
mod recycling;
mod reserve_file;
mod rewriting;
mod shortage;
mod spares;

use std::collections::VecDeque;
use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};

use crate::datadir::sync_dir;
use crate::disk_share::{DiskShare, FOREGROUND_WEIGHT, upkeep_weight};
use crate::end_marker::EndMarker;
use crate::faults::{FaultOp, FaultState};
use crate::format::reuse::Fingerprints;
use crate::own_blocks::own_bytes;
use crate::rewrite::RewriteJob;

pub use files::free_bytes;
use fill::Meter;
pub(crate) use handle::OldContent;
pub(crate) use handle::{PoolEvent, SegmentPool, SegmentPoolConfig};
pub use handle::{PoolGauges, RewrittenSegment};
pub(crate) use reserve_file::{restore_held_files, return_to_reserve};
use spares::{Refill, Spare};

/// How often the thread checks the free space and, on a full disk, retries creating a segment.
const TICK: Duration = Duration::from_millis(200);
/// How long the thread keeps a rewritten segment's old file open, so that reads in flight close it first. The last
/// close frees the file's blocks, which is too slow to happen on the core.
const CLOSE_AFTER: Duration = Duration::from_millis(300);
/// Capacity of the request and event queues; a core has only a few requests pending.
const QUEUE: usize = 16;
/// The number of ready segments that a core keeps beside the one it writes.
const READY_SEGMENTS: u64 = 2;

enum Request {
    Next,
    /// A segment takes no more writes, and its file has these fingerprints.
    Sealed(u64, Fingerprints),
    Free(FreeRequest),
    Rewrite(RewriteJob),
    /// The core no longer uses the file that the last rewrite replaced.
    Replaced,
    Stop,
}

/// A segment to free, with the new content of the `freed` file.
struct FreeRequest {
    seq: u64,
    record: Vec<u8>,
}

/// The state of the segment thread.
struct Worker {
    config: SegmentPoolConfig,
    next_seq: u64,
    next_spare: u64,
    /// The core directory, kept open so that syncing it cannot fail for lack of a file descriptor.
    dir: Option<File>,
    /// The end marker that is currently in the directory.
    marker: Option<EndMarker>,
    shortage: shortage::ShortageLog,
    /// The last attempt to create a file for a segment has met a quota.
    is_over_quota: bool,
    /// Used oldest first, so that deleted records do not linger in one.
    spares: VecDeque<Spare>,
    /// Files of freed segments without fingerprints, which must be zeroed before their next use.
    to_erase: Vec<PathBuf>,
    /// For this many more segments, freed files are expected to cover the demand.
    expected_files: usize,
    /// Takes the fingerprints of each `PoolEvent::Segment`, before that event. Without it, all segments are zeroed.
    fingerprints: Option<Sender<Fingerprints>>,
    to_free: VecDeque<FreeRequest>,
    /// When `replenish` last checked the held files; `None` if one has been used since.
    held_checked_at: Option<Instant>,
    /// 0 if there is no kept spare.
    kept_spare_bytes: u64,
    /// The segment to be rewritten.
    rewrite: Option<RewriteJob>,
    replaced: Option<rewriting::Replaced>,
    /// The origin of the times of a `DiskShare`.
    started: Instant,
    pending: usize,
    refill: Refill,
    meter: Meter,
    inbox: Receiver<Request>,
    outbox: Sender<PoolEvent>,
    wake: Box<dyn Fn() + Send>,
    gauges: Arc<PoolGauges>,
    faults: Option<FaultState>,
    /// Set once the thread has to end.
    stopped: bool,
}

impl Worker {
    fn new(
        config: SegmentPoolConfig,
        wake: Box<dyn Fn() + Send>,
    ) -> (Self, Sender<Request>, Receiver<PoolEvent>) {
        let (requests, inbox) = bounded(QUEUE);
        let (outbox, events) = bounded(QUEUE);
        let worker = Self {
            next_seq: config.first_seq,
            next_spare: 0,
            dir: File::open(config.data_dir.layout.core(config.core)).ok(),
            marker: None,
            shortage: shortage::ShortageLog::default(),
            is_over_quota: false,
            spares: VecDeque::new(),
            to_erase: Vec::new(),
            expected_files: 0,
            fingerprints: None,
            to_free: VecDeque::new(),
            held_checked_at: None,
            kept_spare_bytes: 0,
            rewrite: None,
            replaced: None,
            started: Instant::now(),
            pending: 0,
            refill: Refill::new(config.refill_below, config.spares),
            meter: Meter::new(Instant::now()),
            gauges: Arc::default(),
            faults: config.faults.clone().map(FaultState::new),
            config,
            inbox,
            outbox,
            wake,
            stopped: false,
        };
        (worker, requests, events)
    }

    fn run(mut self) {
        self.kept_spare_bytes = own_bytes(&self.kept_spare());
        self.check_free_space();
        while !self.stopped {
            self.replenish();
            let has_spare_to_hand_over = self.pending > 0 && !self.spares.is_empty();
            let is_stuck = self.gauges.no_space.load(Ordering::Relaxed) && !has_spare_to_hand_over;
            if self.rewrite.is_none() && (!self.has_to_make_spares() || is_stuck) {
                match self.inbox.recv_timeout(TICK) {
                    Ok(request) => self.take(request),
                    Err(RecvTimeoutError::Timeout) => self.check_free_space(),
                    Err(RecvTimeoutError::Disconnected) => self.stopped = true,
                }
            }
            self.serve();
            self.close_replaced_when_due(Instant::now());
            self.note_supply();
            if let Some(job) = self.rewrite.take().filter(|_| !self.stopped) {
                self.rewrite(&job);
            }
            if !self.stopped && self.has_to_make_spares() {
                self.add_spare();
            }
        }
        self.advance_marker(true);
        self.close_replaced();
        for spare in self
            .spares
            .iter()
            .map(|spare| &spare.path)
            .chain(&self.to_erase)
        {
            // Ignore errors: the next recovery removes any spare that is left.
            drop(std::fs::remove_file(spare));
        }
    }

    fn take(&mut self, request: Request) {
        match request {
            Request::Next => self.pending += 1,
            Request::Sealed(seq, fingerprints) => self.store_fingerprints(seq, &fingerprints),
            Request::Free(request) => self.to_free.push_back(request),
            Request::Rewrite(job) => self.rewrite = Some(job),
            Request::Replaced => {
                if let Some(replaced) = &mut self.replaced {
                    replaced.due = Some(Instant::now() + CLOSE_AFTER);
                }
            }
            Request::Stop => self.stopped = true,
        }
    }

    /// Receives the core's requests, frees segments, and gives the core the segments that it has requested, while
    /// spares last.
    fn serve(&mut self) {
        while let Ok(request) = self.inbox.try_recv() {
            self.take(request);
        }
        while let Some(request) = self.to_free.pop_front().filter(|_| !self.stopped) {
            self.free_segment(&request);
        }
        while self.pending > 0 && !self.spares.is_empty() && !self.stopped {
            self.hand_over();
        }
    }

    fn begin_job(&self) -> DiskShare {
        DiskShare::new(self.gauges.foreground.usage())
    }

    /// Charges a job's step of `bytes`, and serves the core until the next step is due. The job has at least the weight
    /// `least`, and more while space is owed: that work waits behind it.
    fn end_step(&mut self, share: &mut DiskShare, bytes: u64, least: u32) {
        self.gauges.upkeep_cost.fetch_add(bytes, Ordering::Relaxed);
        let debt_bytes = self.gauges.debt_bytes.load(Ordering::Relaxed);
        let weight = upkeep_weight(debt_bytes, self.config.segment_bytes);
        share.set_weights(weight.max(least), FOREGROUND_WEIGHT);
        share.charge(bytes, self.started.elapsed());
        loop {
            self.serve();
            let wait = share.poll_wait(self.gauges.foreground.usage(), self.started.elapsed());
            let Some(wait) = wait.filter(|_| !self.stopped) else {
                return;
            };
            match self.inbox.recv_timeout(wait) {
                Ok(request) => self.take(request),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => self.stopped = true,
            }
        }
    }

    fn sync_directory(&mut self) -> io::Result<()> {
        self.check_fault(FaultOp::SyncDirectory)?;
        self.sync_own_dir()
    }

    fn on_directory_error(&mut self, error: &io::Error) {
        let reason = format!("the segment directory cannot be synced: {error}");
        self.notify(PoolEvent::Failed(reason));
        self.stopped = true;
    }

    fn sync_own_dir(&self) -> io::Result<()> {
        match &self.dir {
            Some(dir) => dir.sync_all(),
            None => sync_dir(&self.config.data_dir.layout.core(self.config.core)),
        }
    }

    fn check_fault(&mut self, op: FaultOp) -> io::Result<()> {
        let faults = self.faults.as_mut();
        faults.map_or(Ok(()), |faults| faults.error_of_next(op))
    }

    fn notify(&self, event: PoolEvent) {
        // The send does not block for long: the core drains the queue, and so does `SegmentPool::drop`.
        if self.outbox.send(event).is_ok() {
            (self.wake)();
        }
    }

    fn open(&self, path: &Path, create: bool, dsync: bool) -> io::Result<File> {
        let mut flags = 0;
        if self.config.direct_io {
            flags |= libc::O_DIRECT;
        }
        if dsync {
            flags |= libc::O_DSYNC;
        }
        OpenOptions::new()
            .read(true)
            .write(true)
            .create_new(create)
            .custom_flags(flags)
            .open(path)
    }

    /// Free space of this core directory's file system, which may differ from that of other core directories.
    fn free_bytes(&self) -> io::Result<u64> {
        free_bytes(&self.config.data_dir.layout.core(self.config.core))
    }

    fn check_free_space(&self) {
        let dir = self.config.data_dir.layout.core(self.config.core);
        let Ok(space) = files::free_space(&dir) else {
            return;
        };
        self.gauges.set_shortage(self.find_shortage(&space));
        let free = space.bytes;
        self.gauges.free_bytes.store(free, Ordering::Relaxed);
        let low = free < self.config.low_space_bytes;
        if low && !self.gauges.low_space.swap(low, Ordering::Relaxed) {
            tracing::warn!(
                free,
                limit = self.config.low_space_bytes,
                "free space is low"
            );
        }
        self.gauges.low_space.store(low, Ordering::Relaxed);
    }
}

enum NameFault {
    /// The file could not be written or renamed.
    File(io::Error),
    /// The target name exists already.
    Taken(io::Error),
    /// The directory sync failed, so the new name may not survive a power cut.
    Directory(io::Error),
}

#[cfg(test)]
mod tests;
