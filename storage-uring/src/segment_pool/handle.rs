//! The core's side of the *segment thread*, which creates, frees and rewrites its segment files: the thread's
//! configuration, the handle for requests, and the events that come back.

use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crossbeam_channel::{Receiver, Sender, bounded};
use parking_lot::Mutex;

use super::{FreeRequest, QUEUE, Request, Worker, marking};
use crate::config::SegmentZeros;
use crate::datadir::{DataDir, sync_dir};
use crate::disk_share::Foreground;
use crate::error::StorageError;
use crate::faults::FaultPlan;
use crate::format::reuse::Fingerprints;
use crate::rewrite::{RewriteFault, RewriteJob, RewritePlan, RewriteTotals, RewrittenMap};
use crate::segment_index::SegmentIndex;
use crate::segment_index::file::Stamp;
use crate::stats::Shortage;

/// Configuration of the segment thread.
#[derive(Clone)]
pub(crate) struct SegmentPoolConfig {
    /// The data directory.
    pub data_dir: Arc<DataDir>,
    /// The core whose log the thread serves.
    pub core: u16,
    /// Number of cores in this run.
    pub core_count: u16,
    /// Size of a segment file, in bytes.
    pub segment_bytes: u64,
    /// Number of spares: files kept ready to become segments.
    pub spares: usize,
    /// New spares are created once fewer than this are left; at least 1.
    pub refill_below: usize,
    /// Whether new files are zeroed by writing zeros, or only with `fallocate`.
    pub zeros: SegmentZeros,
    /// The reserve, in bytes: disk space that publishes may not use, kept for writes such as trims and rewrites.
    pub reserve_bytes: u64,
    /// The thread logs a warning when the file system has fewer free bytes than this.
    pub low_space_bytes: u64,
    /// Open files with O_DIRECT.
    pub direct_io: bool,
    /// Open segments with O_DSYNC.
    pub o_dsync: bool,
    /// Sequence of the first segment to make.
    pub first_seq: u64,
    /// Faults to inject in tests.
    pub faults: Option<FaultPlan>,
}

/// What becomes of the content of a file that is used again.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum OldContent {
    Erased,
    /// The caller passes fingerprints between the thread and its commit machine.
    Overwritten,
}

/// An event that the segment thread sends to its core.
#[derive(Debug)]
pub(crate) enum PoolEvent {
    /// A new segment is ready for the core to write to.
    Segment {
        /// The segment's sequence.
        seq: u64,
        /// The segment's file, open for writing.
        file: File,
        /// Whether it is a *reserve segment*: a sparse file, created on a full disk, whose writes use the space that
        /// `reserve_bytes` keeps back.
        from_reserve: bool,
    },
    /// A segment was requested and the disk has no space for it. Repeated periodically until there is space.
    NoSpace,
    /// A segment is now durably listed in the `freed` file, and the thread has tried to recycle or remove its file.
    Freed {
        /// The segment's sequence.
        seq: u64,
    },
    /// A `request_free` failed: the `freed` file could not be written, so the segment stays.
    NotFreed,
    /// A segment was rewritten, and the new file has durably replaced the old one.
    Rewritten(Box<RewrittenSegment>),
    /// A rewrite failed and left the segment unchanged.
    NotRewritten {
        /// The segment's sequence.
        seq: u64,
        /// Why the segment was not rewritten. `None` for a transient cause: an I/O error, or an interruption, for
        /// example of regrouping on a full disk.
        fault: Option<RewriteFault>,
    },
    /// The directory could not be synced, or a file with a new segment's name already exists. The thread stops, and the
    /// core log must take no more writes.
    Failed(String),
}

/// A segment that was rewritten.
#[derive(Debug)]
pub struct RewrittenSegment {
    /// The segment's sequence.
    pub seq: u64,
    /// The new file, open for reading.
    pub file: File,
    /// Translates the segment's original positions to the new file.
    pub map: RewrittenMap,
    /// The size of the new file, and how many bytes and extents of each log it holds.
    pub totals: RewriteTotals,
    /// For the scrub thread to store, which would otherwise read the whole file for it.
    pub(crate) index: Option<Box<(SegmentIndex, Stamp)>>,
}

/// Counters and flags that the segment thread and its core share.
#[derive(Debug, Default)]
pub struct PoolGauges {
    /// Free bytes of the file system.
    pub free_bytes: AtomicU64,
    /// Files that are ready to become segments.
    pub spares: AtomicU64,
    /// Whether the last attempt to create a spare failed, usually for lack of space, or had to use the reserve.
    pub no_space: AtomicBool,
    shortage: Mutex<Option<Shortage>>,
    /// Whether free space is below `low_space_bytes`.
    pub low_space: AtomicBool,
    /// New files that were discarded after an I/O error, such as a failed sync.
    pub sync_failures: AtomicU64,
    /// Segments that the thread has given to the core.
    pub segments_made: AtomicU64,
    /// Commit groups written so far, set by the core.
    pub commits: AtomicU64,
    /// Bytes committed so far, set by the core.
    pub committed_bytes: AtomicU64,
    /// The sum of the commits' durations, set by the core.
    pub(crate) commit_time_us: AtomicU64,
    /// The highest commit group that the next recovery must find. The core sets it, for the end marker.
    pub durable_group: AtomicU64,
    /// Segment of the newest durable group.
    pub durable_segment: AtomicU64,
    /// Whether the core cannot write its next commit group until it gets a new segment.
    pub is_waited_for: AtomicBool,
    /// Whether readers wait for a segment to be regrouped.
    pub(crate) has_read_demand: AtomicBool,
    /// Whether the core needs a reserve segment.
    pub(crate) needs_reserve: AtomicBool,
    /// How many segments the core has received. `needs_reserve` is stale until that equals `segments_made`.
    pub(crate) segments_received: AtomicU64,
    /// The bytes at the start of the newest reserve segment that have their blocks already.
    pub(crate) reserve_allocated_bytes: AtomicU64,
    /// Disk space that waits to be freed or rewritten, set by the core.
    pub(crate) debt_bytes: AtomicU64,
    pub(crate) foreground: Arc<Foreground>,
    /// The running total of the bytes that the thread has read, written and freed.
    pub(crate) upkeep_cost: AtomicU64,
    /// Spares that were zeroed wholly or partly with `fallocate` instead of by writing zeros.
    pub segments_allocated: AtomicU64,
    /// Freed segments whose file became a spare again.
    pub segments_recycled: AtomicU64,
    /// Failed attempts to free a segment.
    pub free_failures: AtomicU64,
    /// Attempts to rewrite a segment that failed.
    pub rewrite_failures: AtomicU64,
}

/// A handle to a core's segment thread. Dropping it stops the thread.
pub(crate) struct SegmentPool {
    requests: Sender<Request>,
    events: Receiver<PoolEvent>,
    fingerprints: Receiver<Fingerprints>,
    /// Counters and flags shared with the thread.
    pub gauges: Arc<PoolGauges>,
    thread: Option<std::thread::JoinHandle<()>>,
}

impl PoolGauges {
    pub(crate) fn shortage(&self) -> Option<Shortage> {
        *self.shortage.lock()
    }

    pub(super) fn set_shortage(&self, shortage: Option<Shortage>) {
        *self.shortage.lock() = shortage;
    }

    /// Call it on the core, for each event that it takes.
    pub(super) fn note_received(&self, event: &PoolEvent) {
        if matches!(event, PoolEvent::Segment { .. }) {
            self.needs_reserve.store(false, Ordering::Relaxed);
            // Released, so that the thread cannot see the count without the cleared flag.
            self.segments_received.fetch_add(1, Ordering::Release);
        }
    }

    /// Whether the core needs a reserve segment although it has received every segment so far.
    pub(super) fn take_need_of_reserve(&self) -> bool {
        let received = self.segments_received.load(Ordering::Acquire);
        received == self.segments_made.load(Ordering::Relaxed)
            && self.needs_reserve.swap(false, Ordering::Relaxed)
    }
}

impl SegmentPool {
    /// Starts the thread; `wake` is called after each event.
    pub(crate) fn start(
        config: SegmentPoolConfig,
        old_content: OldContent,
        wake: impl Fn() + Send + 'static,
    ) -> Result<Self, StorageError> {
        let dir = config.data_dir.layout.core(config.core);
        std::fs::create_dir_all(&dir).map_err(|error| StorageError::io("creating", &dir, error))?;
        let above = config.data_dir.layout.core_logs();
        sync_dir(&above).map_err(|error| StorageError::io("syncing", &above, error))?;
        let marker = marking::first_marker(&dir, config.first_seq)
            .map_err(|error| StorageError::io("writing the end marker in", &dir, error))?;
        config.data_dir.note_core(config.core);
        let (mut worker, requests, events) = Worker::new(config, Box::new(wake));
        worker.marker = Some(marker);
        let (sender, fingerprints) = bounded(QUEUE);
        worker.fingerprints = (old_content == OldContent::Overwritten).then_some(sender);
        let gauges = Arc::clone(&worker.gauges);
        let thread = crate::thread::spawn("felix-segments", move || worker.run())?;
        Ok(Self {
            requests,
            events,
            fingerprints,
            gauges,
            thread: Some(thread),
        })
    }

    /// Requests the next segment. Returns false if the request queue is full.
    pub(crate) fn request_next(&self) -> bool {
        self.requests.try_send(Request::Next).is_ok()
    }

    /// What the file of the last `PoolEvent::Segment` holds. With `OldContent::Overwritten`, call it once for each.
    pub(crate) fn take_fingerprints(&self) -> Fingerprints {
        let sent = self.fingerprints.try_recv();
        sent.expect("INV: fingerprints are sent before their segment")
    }

    /// Hands back the fingerprints of a sealed segment.
    pub(crate) fn on_sealed(&self, seq: u64, fingerprints: Fingerprints) {
        // If the queue is full, the segment's file is erased before its next use.
        drop(self.requests.try_send(Request::Sealed(seq, fingerprints)));
    }

    /// Requests that a segment be freed; `record` is the new `freed` file, which lists it. Returns false if the
    /// request queue is full.
    pub(crate) fn request_free(&self, seq: u64, record: Vec<u8>) -> bool {
        let request = Request::Free(FreeRequest { seq, record });
        self.requests.try_send(request).is_ok()
    }

    /// Requests a rewrite; only one may be pending. Returns false if the request queue is full.
    pub(crate) fn request_rewrite(&self, plan: Box<RewritePlan>) -> bool {
        self.request_job(plan.into())
    }

    pub(crate) fn request_job(&self, job: RewriteJob) -> bool {
        self.requests.try_send(Request::Rewrite(job)).is_ok()
    }

    /// Lets the thread close the file that the last rewrite replaced.
    pub(crate) fn close_replaced(&self) {
        // If the queue is full, the next rewrite or the end of the thread closes the file.
        drop(self.requests.try_send(Request::Replaced));
    }

    /// Blocks until the next event.
    pub(crate) fn wait_event(&self) -> PoolEvent {
        self.events
            .recv()
            .inspect(|event| self.gauges.note_received(event))
            .unwrap_or_else(|_| PoolEvent::Failed("the segment thread has ended".to_owned()))
    }

    /// The next event, if any.
    pub(crate) fn poll_event(&self) -> Option<PoolEvent> {
        let event = self.events.try_recv().ok()?;
        self.gauges.note_received(&event);
        Some(event)
    }
}

impl Drop for SegmentPool {
    fn drop(&mut self) {
        // If the queue is full, this waits for the thread to drain it. It fails only if the thread has ended.
        drop(self.requests.send(Request::Stop));
        // Unblocks a thread that is waiting to hand over an event.
        while self.events.try_recv().is_ok() {}
        if self.thread.take().is_some_and(|it| it.join().is_err()) {
            tracing::error!("the segment thread panicked");
        }
    }
}
