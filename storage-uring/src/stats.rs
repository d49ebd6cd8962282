//! Statistics of one core's storage, for metrics and `/status`.

use std::time::Duration;

use crate::machine::MachineStats;

/// Counters and gauges of one core's storage.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct StorageStats {
    /// The core.
    pub core: u16,
    /// The commit machine's counters.
    pub machine: MachineStats,
    /// Bytes appended and not durable.
    pub queued_bytes: u64,
    /// Segments that the segment thread has handed to the commit machine, and that are still unused.
    pub ready_segments: u64,
    /// Files ready to become segments.
    pub spare_segments: u64,
    /// Segments created since the storage was opened.
    pub segments_made: u64,
    /// Segment files whose space was wholly or partly reserved with `fallocate`, instead of being written with zeros.
    pub segments_allocated: u64,
    /// Freed segments whose file was used again.
    pub segments_recycled: u64,
    /// Failed attempts to free a segment.
    pub free_failures: u64,
    /// Failed attempts to rewrite a segment.
    pub rewrite_failures: u64,
    /// Segments that hold at least one commit group.
    pub segments: u64,
    /// Total file size of the segments that `segments` counts, in bytes.
    pub segment_bytes: u64,
    /// Bytes of untrimmed records.
    pub held_bytes: u64,
    /// New segment files that were discarded after an I/O error, such as a failed sync.
    pub segment_sync_failures: u64,
    /// Free bytes of the file system.
    pub free_bytes: u64,
    /// Whether the free space is below `StorageConfig::low_space_bytes`.
    pub low_space: bool,
    /// Whether the last attempt to make a segment found no space.
    pub no_space: bool,
    /// Device reads, for records that were no longer in memory.
    pub reads: u64,
    /// Bytes of the device reads that `reads` counts.
    pub read_bytes: u64,
    /// Reads that were served by read-ahead.
    pub reads_ahead: u64,
    /// Device reads that failed, even if a retry then found the records.
    pub read_failures: u64,
    /// The number of disk reads in flight.
    pub active_reads: u64,
    /// How long operations have waited before they went to the device.
    pub waits: QueueWaits,
    /// Logs open on this core.
    pub logs: u64,
    /// Entries in the offset indexes of the open logs.
    pub index_entries: u64,
    /// Why the core log failed, if it did.
    pub failure: Option<String>,
    /// All logs if the core log has failed; otherwise those that recovery refused or in which a read found damage.
    pub failed_logs: Vec<String>,
}

/// The time that disk operations have waited, summed over the operations, by the bound that held them back.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueueWaits {
    /// For room within `StorageConfig::queue_depth`.
    pub depth: Duration,
    /// For the core's share of the device's own queue.
    pub device: Duration,
}

/// What keeps a core from creating another segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// The file system has less free space than a segment and the reserve.
    Space,
    /// The file system has space, but no free inode.
    Inodes,
    /// The file system has space, but the broker's user or group has reached a quota.
    Quota,
}

/// What the background scrub of one core has done and found since the start.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ScrubStatus {
    /// Bytes read and verified.
    pub bytes: u64,
    /// Sealed segments without an index file yet, which recovery would have to read in full.
    pub unindexed_segments: u64,
    /// What is wrong with each damaged segment that is still kept.
    pub damaged_segments: Vec<String>,
}

impl ScrubStatus {
    /// What an operator does about a damaged segment.
    pub const REMEDY: &str = "records of replicated shards are repaired from other replicas; if this entry stays, \
        restart the broker. Without a replica, `felix-uring log verify DIR` names the logs concerned: restore a backup \
        or run `felix-uring log accept-loss`";
}
