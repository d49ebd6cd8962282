//! Configuration of a core's storage, with its defaults and bounds.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::error::StorageError;
use crate::faults::FaultPlan;
use crate::format::ALIGN;
use crate::format::segment::{MAX_SEGMENT_BYTES, MIN_SEGMENT_BYTES};
use crate::recovery::SURVIVORS_MAX;

/// How a write is made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyncMethod {
    /// The segment is open with O_DSYNC: a completed write is durable. One operation per commit.
    ODsync,
    /// A write, then an fdatasync.
    Fdatasync,
}

/// Whether a new segment file is filled with zeros or only allocated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SegmentZeros {
    /// Zeros are written in advance while the device has spare time, so that a commit needs no update of file system
    /// metadata. Zeroing is skipped while commits are large, or while a commit waits for the segment.
    WhileTheyPay,
    /// Segments are only allocated, so each write of a commit group also forces a write of the file system's journal.
    Never,
}

/// Configuration of one core's storage.
#[derive(Debug, Clone)]
pub struct StorageConfig {
    /// Data directory of the broker.
    pub dir: PathBuf,
    /// The number of the core that this storage belongs to, below `core_count`.
    pub core_index: u16,
    /// Number of cores in this run. Which core owns a log must depend only on the log's name and this number,
    /// unless the run has a [`Placement`](crate::Placement).
    pub core_count: u16,
    /// Size of a segment file: a multiple of 4096 from 256 KiB to 2 GiB.
    pub segment_bytes: u64,
    /// Size in bytes at which a commit group takes no further record.
    pub commit_max_bytes: usize,
    /// Queued bytes at which `append` itself starts a commit, while the caller is still appending. A low value pays the
    /// fixed cost of a write too often; a high one leaves the device idle while appends queue.
    pub early_commit_bytes: usize,
    /// How long a commit group may wait for more appends. With 0 it is committed as soon as `commits_in_flight` allows.
    pub commit_max_delay_us: u32,
    /// Most commit groups in flight to the device, 1 to 4.
    pub commits_in_flight: usize,
    /// How a commit becomes durable.
    pub sync: SyncMethod,
    /// Whether to bypass the page cache. Off only where the data directory does not support O_DIRECT.
    pub direct_io: bool,
    /// Largest single read or write, in bytes; a multiple of 4096.
    pub max_transfer_bytes: usize,
    /// Most bytes that may be appended and not yet durable.
    pub max_queued_bytes: usize,
    /// Number of spares: files kept ready to become segments.
    pub prewritten_segments: usize,
    /// Whether new files are filled with zeros or only allocated.
    pub segment_zeros: SegmentZeros,
    /// When fewer spares than this are ready, new ones are created until there are `prewritten_segments` again.
    pub refill_below_segments: usize,
    /// Bytes of durable commit groups kept in memory for readers.
    pub recent_bytes: usize,
    /// Most disk reads in flight at once. Further reads fail as overloaded.
    pub max_reads: usize,
    /// Size of the io_uring: the most reads, writes and flushes in the kernel at once.
    pub queue_depth: u32,
    /// Disk space, in bytes, that creating a segment must normally leave free. This reserve is only for freeing space
    /// on a full disk: for rewrites, and for a segment that takes writes such as trims.
    pub reserve_bytes: u64,
    /// Free bytes on the file system below which the storage reports that disk space is low.
    pub low_space_bytes: u64,
    /// Faults to inject; none in production.
    pub faults: Option<FaultPlan>,
}

impl StorageConfig {
    /// Defaults for one core.
    pub fn new(dir: impl Into<PathBuf>, core_index: u16, core_count: u16) -> Self {
        Self {
            dir: dir.into(),
            core_index,
            core_count,
            segment_bytes: 64 << 20,
            commit_max_bytes: 1 << 20,
            early_commit_bytes: 256 << 10,
            commit_max_delay_us: 0,
            commits_in_flight: 2,
            sync: SyncMethod::ODsync,
            direct_io: true,
            max_transfer_bytes: 1 << 20,
            max_queued_bytes: 64 << 20,
            prewritten_segments: 2,
            segment_zeros: SegmentZeros::WhileTheyPay,
            refill_below_segments: 2,
            recent_bytes: 16 << 20,
            max_reads: 256,
            queue_depth: 256,
            reserve_bytes: 64 << 20,
            low_space_bytes: 1 << 30,
            faults: None,
        }
    }

    /// Checks that every value is within its allowed range.
    pub fn check(&self) -> Result<(), StorageError> {
        let refuse = |text: String| Err(StorageError::Config(text));
        if !(MIN_SEGMENT_BYTES..=MAX_SEGMENT_BYTES).contains(&self.segment_bytes)
            || !self.segment_bytes.is_multiple_of(ALIGN as u64)
        {
            return refuse(format!(
                "segment bytes must be a multiple of 4096 from {MIN_SEGMENT_BYTES} to {MAX_SEGMENT_BYTES}, not {}",
                self.segment_bytes
            ));
        }
        if !(ALIGN..=64 << 20).contains(&self.commit_max_bytes) {
            return refuse(format!(
                "commit bytes must be 4 KiB to 64 MiB, not {}",
                self.commit_max_bytes
            ));
        }
        if !(1..=SURVIVORS_MAX + 1).contains(&self.commits_in_flight) {
            return refuse(format!(
                "commits in flight must be 1 to 4, not {}",
                self.commits_in_flight
            ));
        }
        if self.max_transfer_bytes < ALIGN || !self.max_transfer_bytes.is_multiple_of(ALIGN) {
            return refuse(format!(
                "transfer bytes must be a multiple of 4096, not {}",
                self.max_transfer_bytes
            ));
        }
        if self.core_index >= self.core_count {
            return refuse(format!("core {} of {}", self.core_index, self.core_count));
        }
        if self.max_queued_bytes < self.commit_max_bytes {
            return refuse("the queue must hold at least one commit".to_owned());
        }
        if self.prewritten_segments == 0 || self.max_reads == 0 || self.queue_depth == 0 {
            return refuse(
                "prewritten segments, reads and the queue depth must be at least 1".to_owned(),
            );
        }
        Ok(())
    }
}
