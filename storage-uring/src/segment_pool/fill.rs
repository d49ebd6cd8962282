//! Zeroes a file that cannot be overwritten as it is, by writing zeros or by allocating zeroed ranges with `fallocate`.
//!
//! A *commit* (a core's synced write of records) over written zeros costs one write. A commit into a range that is only
//! allocated also costs a commit of the file system's journal. So zeros are written for small commits, for which they
//! cost less than that, and only while the core has segments to go on with.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::sync::LazyLock;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::files::allocate_zeros;
use super::{PoolGauges, READY_SEGMENTS, Worker};
use crate::config::SegmentZeros;
use crate::disk_share::{Commits, FOREGROUND_WEIGHT, MAX_WEIGHT, OPERATION_BYTES};
use crate::faults::FaultOp;
use crate::slab::{Region, SlabWriter};

/// Bytes of zeros per write at a start.
const LONG_STEP_BYTES: u64 = 1 << 20;
/// Bytes of zeros per write beside commits. A commit may have to wait for one such write.
const SHORT_STEP_BYTES: u64 = 128 << 10;
/// Bytes per `fallocate`.
const ALLOCATION_STEP_BYTES: u64 = 8 << 20;
/// From this size on, zeroing a commit's bytes costs more than the further flush that it saves.
pub(super) const LARGE_COMMIT_BYTES: u64 = OPERATION_BYTES;
/// The time over which the size of commits is averaged.
const WINDOW: Duration = Duration::from_millis(100);

/// The zeros that all segment threads write. They lie on one huge page, so the kernel pins one page per write instead
/// of 256. That saves CPU time, and the threads may all share a single CPU.
static ZEROS: LazyLock<Region> = LazyLock::new(|| {
    SlabWriter::new(2 << 20)
        .split(LONG_STEP_BYTES as usize)
        .freeze()
});

/// The inputs that decide how a file is zeroed.
#[derive(Debug, Clone, Copy)]
struct FillInputs {
    commit_bytes: u64,
    /// A commit waits for a segment.
    is_waited_for: bool,
    /// Segments that the core has requested, to keep `READY_SEGMENTS` ready, and has not yet received.
    requested: u64,
    /// Segments that the core has been given since the broker started.
    made: u64,
    zeros: SegmentZeros,
}

impl FillInputs {
    fn skips_zeros(&self) -> bool {
        // The first segment of a start is always waited for, but no client's records are queued yet.
        let is_late = self.is_waited_for && self.made > 0;
        let is_short = self.requested >= READY_SEGMENTS && self.made >= READY_SEGMENTS;
        self.zeros == SegmentZeros::Never
            || self.commit_bytes >= LARGE_COMMIT_BYTES
            || is_late
            || is_short
    }

    /// The weight at which two bytes are zeroed for each byte committed, so that zeroing stays ahead.
    fn weight(&self) -> u32 {
        if self.is_urgent() {
            return MAX_WEIGHT;
        }
        let bytes = self.commit_bytes;
        (2 * u64::from(FOREGROUND_WEIGHT) * bytes).div_ceil(bytes + OPERATION_BYTES) as u32
    }

    fn is_urgent(&self) -> bool {
        self.made < READY_SEGMENTS || self.requested >= READY_SEGMENTS
    }
}

/// Derives the core's recent commits from its running totals.
#[derive(Debug)]
pub(super) struct Meter {
    since: Instant,
    totals: Commits,
    recent: Commits,
}

impl Meter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            totals: Commits::default(),
            recent: Commits::default(),
        }
    }

    /// The commits of the last complete `WINDOW`.
    pub(super) fn recent(&mut self, now: Instant, gauges: &PoolGauges) -> Commits {
        let totals = Commits {
            count: gauges.commits.load(Ordering::Relaxed),
            bytes: gauges.committed_bytes.load(Ordering::Relaxed),
            time_us: gauges.commit_time_us.load(Ordering::Relaxed),
        };
        // A slow device may finish no commit within a window, and is not idle.
        let awaits_commit = totals.count == self.totals.count && gauges.foreground.usage().is_busy;
        if now >= self.since + WINDOW && !awaits_commit {
            *self = Self {
                since: now,
                totals,
                recent: totals.since(self.totals),
            };
        }
        self.recent
    }

    /// Their mean size; 0 if the core was idle.
    pub(super) fn commit_bytes(&mut self, now: Instant, gauges: &PoolGauges) -> u64 {
        self.recent(now, gauges).mean_bytes()
    }
}

impl Worker {
    /// Zeroes a whole file in paced steps, and syncs it. Fails with `Interrupted` if the thread is stopped.
    pub(super) fn fill(&mut self, file: &File) -> io::Result<()> {
        let segment_bytes = self.config.segment_bytes;
        if file.metadata()?.len() > segment_bytes {
            // Drop the trailer of an earlier use.
            file.set_len(segment_bytes)?;
        }
        let mut share = self.begin_job();
        let mut at = 0;
        let mut has_allocated = false;
        while at < segment_bytes {
            let inputs = self.fill_inputs();
            let left = segment_bytes - at;
            let range_bytes = left.min(ALLOCATION_STEP_BYTES);
            let cost = if inputs.skips_zeros() && allocate_zeros(file, at, range_bytes)? {
                has_allocated = true;
                at += range_bytes;
                OPERATION_BYTES
            } else {
                let step = if inputs.is_urgent() {
                    LONG_STEP_BYTES
                } else {
                    SHORT_STEP_BYTES
                };
                let len = left.min(step);
                file.write_all_at(&ZEROS.as_ref()[..len as usize], at)?;
                at += len;
                len
            };
            self.end_step(&mut share, cost, inputs.weight());
            if self.stopped {
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
        }
        let allocated = &self.gauges.segments_allocated;
        allocated.fetch_add(has_allocated.into(), Ordering::Relaxed);
        self.check_fault(FaultOp::SyncSpare)?;
        // `sync_all`, not `sync_data`: the new file's metadata must be durable too.
        file.sync_all()
    }

    fn fill_inputs(&mut self) -> FillInputs {
        FillInputs {
            commit_bytes: self.meter.commit_bytes(Instant::now(), &self.gauges),
            is_waited_for: self.gauges.is_waited_for.load(Ordering::Relaxed),
            requested: self.pending as u64,
            made: self.gauges.segments_made.load(Ordering::Relaxed),
            zeros: self.config.zeros,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn inputs(commit_bytes: u64) -> FillInputs {
        FillInputs {
            commit_bytes,
            is_waited_for: false,
            requested: 0,
            made: 2,
            zeros: SegmentZeros::WhileTheyPay,
        }
    }

    #[test]
    fn zeros_are_written_for_small_commits_while_the_core_has_segments() {
        assert!(!inputs(0).skips_zeros());
        assert!(!inputs(LARGE_COMMIT_BYTES - 1).skips_zeros());
        assert!(inputs(LARGE_COMMIT_BYTES).skips_zeros());
        let short_of = |requested| FillInputs {
            requested,
            ..inputs(4096)
        };
        assert!(!short_of(1).skips_zeros());
        assert!(short_of(2).skips_zeros());
        assert_eq!(short_of(2).weight(), MAX_WEIGHT);
    }

    #[test]
    fn no_commit_waits_for_zeros_but_the_first() {
        let waited_for = |made| FillInputs {
            is_waited_for: true,
            requested: 2,
            made,
            ..inputs(4096)
        };
        assert!(!waited_for(0).skips_zeros());
        assert!(waited_for(1).skips_zeros());
    }

    #[test]
    fn zeroing_keeps_ahead_of_commits() {
        for bytes in [4096, 64 << 10, 400 << 10] {
            let weight = u64::from(inputs(bytes).weight());
            let zeros = (bytes + OPERATION_BYTES) * weight / u64::from(FOREGROUND_WEIGHT);
            assert!((2 * bytes..3 * bytes).contains(&zeros), "{zeros}");
        }
    }

    #[test]
    fn the_size_of_commits_is_that_of_the_last_window_unless_one_is_in_flight() {
        let start = Instant::now();
        let mut meter = Meter::new(start);
        let gauges = PoolGauges::default();
        gauges.commits.store(10, Ordering::Relaxed);
        gauges.committed_bytes.store(10_000, Ordering::Relaxed);
        gauges.foreground.is_busy.store(true, Ordering::Relaxed);
        assert_eq!(meter.commit_bytes(start + WINDOW / 2, &gauges), 0);
        assert_eq!(meter.commit_bytes(start + WINDOW, &gauges), 1000);
        assert_eq!(meter.commit_bytes(start + WINDOW * 5, &gauges), 1000);
        gauges.foreground.is_busy.store(false, Ordering::Relaxed);
        assert_eq!(meter.commit_bytes(start + WINDOW * 5, &gauges), 0);
    }
}
