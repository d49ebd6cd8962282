//! Zeroes a new segment file, either by writing zeros or by allocating a zeroed range with `fallocate`.
//!
//! A *commit* (a core's synced write of records) over written zeros costs one write. A commit into a range that is only
//! allocated also costs a commit of the file system's journal. But writing zeros takes device time from current
//! commits. So zeros are written while the device has spare time, and not at all while it is the bottleneck or while
//! commits are so large that the journal's cost is negligible. Such a *bulk* load counts only once it has lasted: a
//! file is used several segments later, and after a short burst it would slow down small commits.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::Ordering;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use super::Worker;
use crate::config::SegmentZeros;
use crate::disk_share::{FOREGROUND_WEIGHT, MAX_WEIGHT, OPERATION_BYTES};
use crate::faults::FaultOp;
use crate::slab::{Region, SlabWriter};

/// Bytes of zeros per write while the core has too few zeroed segments ready.
const LONG_STEP_BYTES: usize = 1 << 20;
/// Bytes of zeros per write while the core has enough segments. A commit may have to wait for one such write.
const SHORT_STEP_BYTES: usize = 128 << 10;
/// From this commit size on, journal commits cost less than writing zeros does.
const LARGE_COMMIT_BYTES: u64 = 512 << 10;
/// Below this commit size, zeros are written even on a busy device: journal commits would write about as much.
const SMALL_COMMIT_BYTES: u64 = 32 << 10;
/// The device counts as the bottleneck when zeroing would take this share of its time. The commits write the same
/// number of bytes, so the total load is twice this.
const BUSY_SHARE: f64 = 0.3;
/// A bulk load counts as a burst until it has filled this many segments.
const BURST_SEGMENTS: u64 = 2;
/// The cost of writing zeros is averaged over about this many bytes.
const COST_WINDOW_BYTES: f64 = (32 << 20) as f64;
/// Factor applied to the measured cost of writing zeros after each segment that was only allocated, so that writing
/// zeros is eventually tried again.
const COST_DECAY: f64 = 0.99;
/// Cap on the measured time of a journal commit: a slower sync has waited for other writes.
const LONGEST_JOURNAL_COMMIT: Duration = Duration::from_millis(1);
/// The time over which the commit rate is measured.
const WINDOW: Duration = Duration::from_millis(100);
/// While a commit is in flight, a measurement also lasts for this many commits. A slow device that is saturated may
/// finish none within `WINDOW`, and would look idle.
const WINDOW_COMMITS: u64 = 8;
/// The number of ready segments that a core keeps beside the one it writes.
const READY_SEGMENTS: u64 = 2;

/// The zeros that all segment threads write. They lie on one huge page, so the kernel pins one page per write instead
/// of 256. That saves CPU time, and the threads may all share a single CPU.
static ZEROS: LazyLock<Region> =
    LazyLock::new(|| SlabWriter::new(2 << 20).split(LONG_STEP_BYTES).freeze());

/// The core's recent commit load.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Load {
    pub bytes_per_s: f64,
    /// Mean size of a commit.
    pub commit_bytes: u64,
}

/// The device's measured speed. Other writers to the device show up as slower zeroing.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Device {
    zero_bytes: f64,
    zero_s: f64,
    /// The fastest directory sync so far, as an estimate of one journal commit.
    journal_commit: Option<Duration>,
}

impl Device {
    fn on_zeros(&mut self, bytes: usize, taken: Duration) {
        let kept = 1.0 - bytes as f64 / COST_WINDOW_BYTES;
        self.zero_bytes = self.zero_bytes * kept + bytes as f64;
        self.zero_s = self.zero_s * kept + taken.as_secs_f64();
    }

    fn on_allocated(&mut self) {
        self.zero_s *= COST_DECAY;
    }

    pub(super) fn on_journal_commit(&mut self, taken: Duration) {
        self.journal_commit = Some(taken.min(self.journal_commit()));
    }

    fn journal_commit(&self) -> Duration {
        self.journal_commit.unwrap_or(LONGEST_JOURNAL_COMMIT)
    }

    fn is_bulk(&self, load: Load) -> bool {
        load.commit_bytes >= LARGE_COMMIT_BYTES || self.is_better_without_zeros(load)
    }

    /// Whether the device is the bottleneck, and zeroing a commit's bytes takes longer than the journal commit that it
    /// saves.
    fn is_better_without_zeros(&self, load: Load) -> bool {
        let s_per_byte = self.zero_s / self.zero_bytes.max(1.0);
        load.commit_bytes >= SMALL_COMMIT_BYTES
            && load.bytes_per_s * s_per_byte >= BUSY_SHARE
            && load.commit_bytes as f64 * s_per_byte >= self.journal_commit().as_secs_f64()
    }
}

/// The inputs that decide how a file is zeroed.
#[derive(Debug, Clone, Copy)]
pub(super) struct FillInputs {
    pub load: Load,
    pub device: Device,
    /// Segments that commits have filled since the load was last seen not to be bulk.
    pub bulk_segments: u64,
    /// A commit waits for a segment.
    pub is_waited_for: bool,
    /// Segments that the core has requested, to keep `READY_SEGMENTS` ready, and has not yet received.
    pub asked_for: usize,
    /// Segments that the core has been given since the broker started.
    pub made: u64,
    pub zeros: SegmentZeros,
    /// The file system supports `FALLOC_FL_ZERO_RANGE`.
    pub can_allocate: bool,
}

/// The next step in zeroing a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FillStep {
    /// Allocate the rest of the file.
    Allocate,
    /// Write this many bytes of zeros.
    Zeros(usize),
}

impl FillInputs {
    pub(super) fn step(&self) -> FillStep {
        // Skip the zeros if a commit waits, except for the first segment after a start, when no client's records are
        // queued.
        let is_late = self.is_waited_for && self.made > 0;
        let is_burst = self.bulk_segments < BURST_SEGMENTS && self.asked_for == 0;
        let is_bulk = self.device.is_bulk(self.load) && !is_burst;
        let has_to_allocate = match self.zeros {
            SegmentZeros::WhileTheyPay => is_late || is_bulk,
            SegmentZeros::Never => true,
        };
        match has_to_allocate && self.can_allocate {
            true => FillStep::Allocate,
            false if self.is_paced() => FillStep::Zeros(SHORT_STEP_BYTES),
            false => FillStep::Zeros(LONG_STEP_BYTES),
        }
    }

    /// The weight at which two bytes are zeroed for each byte committed, so that zeroing stays ahead.
    fn weight(&self) -> u32 {
        if !self.is_paced() {
            return MAX_WEIGHT;
        }
        let bytes = self.load.commit_bytes;
        (2 * u64::from(FOREGROUND_WEIGHT) * bytes).div_ceil(bytes + OPERATION_BYTES) as u32
    }

    /// Whether the core has enough segments that zeroing can take its time.
    fn is_paced(&self) -> bool {
        self.made >= READY_SEGMENTS && self.asked_for < READY_SEGMENTS as usize
    }
}

/// Computes the commit load from running totals.
#[derive(Debug)]
pub(super) struct Meter {
    since: Instant,
    commits: u64,
    bytes: u64,
    load: Load,
}

impl Meter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            commits: 0,
            bytes: 0,
            load: Load::default(),
        }
    }

    /// Like [`Self::look`], while a commit is in flight.
    fn look_while_busy(&mut self, now: Instant, commits: u64, bytes: u64) -> Load {
        if commits < self.commits + WINDOW_COMMITS {
            return self.load;
        }
        self.look(now, commits, bytes)
    }

    /// Takes the core's running totals of commits and committed bytes, and returns the load of the last complete
    /// `WINDOW`.
    pub(super) fn look(&mut self, now: Instant, commits: u64, bytes: u64) -> Load {
        let elapsed = now.saturating_duration_since(self.since);
        if elapsed >= WINDOW {
            let new_commits = commits.saturating_sub(self.commits);
            let new_bytes = bytes.saturating_sub(self.bytes);
            self.load = Load {
                bytes_per_s: new_bytes as f64 / elapsed.as_secs_f64(),
                commit_bytes: new_bytes.checked_div(new_commits).unwrap_or(0),
            };
            (self.since, self.commits, self.bytes) = (now, commits, bytes);
        }
        self.load
    }
}

/// Allocates a range of a file so that it reads as zeros, without writing them. Returns false if the file system
/// cannot do that.
fn allocate_zeros(file: &File, at: u64, len: u64) -> io::Result<bool> {
    let (Ok(at), Ok(len)) = (i64::try_from(at), i64::try_from(len)) else {
        return Ok(false);
    };
    // SAFETY: `file` keeps the descriptor open, and the call takes no pointers.
    let done = unsafe { libc::fallocate(file.as_raw_fd(), libc::FALLOC_FL_ZERO_RANGE, at, len) };
    if done == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL) => Ok(false),
        _ => Err(error),
    }
}

impl Worker {
    /// Zeroes a whole file, by writes or by `fallocate`, and syncs it. Fails with `Interrupted` if the thread is
    /// stopped.
    pub(super) fn fill(&mut self, file: &File) -> io::Result<()> {
        let (mut at, mut share) = (0, self.begin_job());
        while at < self.config.segment_bytes {
            let started = Instant::now();
            let situation = self.situation(started);
            let left = self.config.segment_bytes - at;
            let step_bytes = match situation.step() {
                FillStep::Allocate if allocate_zeros(file, at, left)? => {
                    self.gauges
                        .segments_allocated
                        .fetch_add(1, Ordering::Relaxed);
                    self.device.on_allocated();
                    break;
                }
                FillStep::Allocate => {
                    self.can_allocate = false;
                    continue;
                }
                FillStep::Zeros(bytes) => bytes,
            };
            let len = left.min(step_bytes as u64) as usize;
            file.write_all_at(&ZEROS.as_ref()[..len], at)?;
            self.device.on_zeros(len, started.elapsed());
            at += len as u64;
            self.end_step(&mut share, len as u64, situation.weight());
            if self.stopped {
                return Err(io::Error::from(io::ErrorKind::Interrupted));
            }
        }
        self.check_fault(FaultOp::SyncSpare)?;
        // `sync_all`, not `sync_data`: the new file's metadata must be durable too.
        let started = Instant::now();
        file.sync_all()?;
        if at == self.config.segment_bytes {
            // On a device with a write cache, only the sync reveals what the zeros cost.
            self.device.on_zeros(
                0,
                started
                    .elapsed()
                    .mul_f64((COST_WINDOW_BYTES / at as f64).min(1.0)),
            );
        }
        Ok(())
    }

    fn load(&mut self, now: Instant) -> Load {
        let commits = self.gauges.commits.load(Ordering::Relaxed);
        let bytes = self.gauges.committed_bytes.load(Ordering::Relaxed);
        if self.gauges.foreground.usage().is_busy {
            self.meter.look_while_busy(now, commits, bytes)
        } else {
            self.meter.look(now, commits, bytes)
        }
    }

    pub(super) fn situation(&mut self, now: Instant) -> FillInputs {
        let load = self.load(now);
        let committed_bytes = self.gauges.committed_bytes.load(Ordering::Relaxed);
        if !self.device.is_bulk(load) {
            self.bytes_before_bulk = committed_bytes;
        }
        FillInputs {
            load,
            bulk_segments: committed_bytes.saturating_sub(self.bytes_before_bulk)
                / self.config.segment_bytes,
            is_waited_for: self.gauges.is_waited_for.load(Ordering::Relaxed),
            asked_for: self.pending,
            device: self.device,
            made: self.gauges.segments_made.load(Ordering::Relaxed),
            zeros: self.config.zeros,
            can_allocate: self.can_allocate,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn situation(bytes_per_s: f64, commit_bytes: u64) -> FillInputs {
        FillInputs {
            load: Load {
                bytes_per_s,
                commit_bytes,
            },
            bulk_segments: BURST_SEGMENTS,
            is_waited_for: false,
            asked_for: 0,
            device: Device::default(),
            made: 2,
            zeros: SegmentZeros::WhileTheyPay,
            can_allocate: true,
        }
    }

    #[test]
    fn a_slow_device_is_not_idle_between_two_commits() {
        let start = Instant::now();
        let mut meter = Meter::new(start);
        for step in 30..100 {
            let commits = u64::from(step / 3);
            let load = meter.look_while_busy(start + WINDOW * step, commits, commits << 20);
            assert_eq!(load.commit_bytes, 1 << 20);
        }
    }

    #[test]
    fn zeros_are_written_while_they_pay() {
        let calm = situation(0.0, 0);
        assert_eq!(calm.step(), FillStep::Zeros(SHORT_STEP_BYTES));
        let small = situation(50e6, LARGE_COMMIT_BYTES - 1);
        assert_eq!(small.step(), FillStep::Zeros(SHORT_STEP_BYTES));
        let large = situation(50e6, LARGE_COMMIT_BYTES);
        assert_eq!(large.step(), FillStep::Allocate);
        let cannot = FillInputs {
            can_allocate: false,
            is_waited_for: true,
            ..large
        };
        assert_eq!(cannot.step(), FillStep::Zeros(SHORT_STEP_BYTES));
        let never = FillInputs {
            zeros: SegmentZeros::Never,
            made: 0,
            ..calm
        };
        assert_eq!(never.step(), FillStep::Allocate);
    }

    #[test]
    fn zeros_end_where_the_device_is_the_limit_and_are_tried_again() {
        let on = |device_mb_per_s: u64, bytes_per_s, commit_kib: u64| {
            let mut it = situation(bytes_per_s, commit_kib << 10);
            it.device.on_journal_commit(Duration::from_micros(300));
            it.device.on_journal_commit(Duration::from_millis(80));
            it.device.on_zeros(
                1_000_000,
                Duration::from_micros(1_000_000 / device_mb_per_s),
            );
            it
        };
        for it in [on(150, 75e6, 408), on(150, 150e6, 408), on(150, 75e6, 64)] {
            assert_eq!(it.step(), FillStep::Allocate, "{it:?}");
        }
        for it in [
            on(150, 20e6, 408),
            on(2000, 75e6, 408),
            on(1000, 400e6, 64),
            on(10, 30e6, 4),
        ] {
            assert_ne!(it.step(), FillStep::Allocate, "{it:?}");
        }
        let mut stalled_once = on(150, 75e6, 408);
        (0..60).for_each(|_| stalled_once.device.on_allocated());
        assert_ne!(stalled_once.step(), FillStep::Allocate);
    }

    #[test]
    fn no_commit_waits_for_zeros_but_the_first() {
        let waited_for = |made| FillInputs {
            is_waited_for: true,
            asked_for: 2,
            made,
            ..situation(1e6, 4096)
        };
        assert_eq!(waited_for(0).step(), FillStep::Zeros(LONG_STEP_BYTES));
        assert_eq!(waited_for(1).step(), FillStep::Allocate);
    }

    #[test]
    fn zeroing_keeps_ahead_of_commits_and_hurries_when_segments_run_short() {
        for bytes in [4096, 64 << 10, 400 << 10] {
            let weight = u64::from(situation(50e6, bytes).weight());
            let zeros = (bytes + OPERATION_BYTES) * weight / u64::from(FOREGROUND_WEIGHT);
            assert!((2 * bytes..3 * bytes).contains(&zeros), "{zeros}");
        }
        let busy = situation(50e6, 4096);
        for (made, asked_for) in [(0, 2), (1, 1), (9, 2)] {
            let short = FillInputs {
                made,
                asked_for,
                ..busy
            };
            assert_eq!(short.weight(), MAX_WEIGHT);
            assert_eq!(short.step(), FillStep::Zeros(LONG_STEP_BYTES));
        }
    }

    #[test]
    fn the_load_is_that_of_the_last_window() {
        let start = Instant::now();
        let mut meter = Meter::new(start);
        assert_eq!(meter.look(start + WINDOW / 2, 5, 5000), Load::default());
        let load = meter.look(start + WINDOW, 10, 10_000);
        assert_eq!(load.commit_bytes, 1000);
        assert!((load.bytes_per_s - 100_000.0).abs() < 1.0);
        assert_eq!(meter.look(start + WINDOW * 3 / 2, 99, 1 << 30), load);
        let idle = meter.look(start + WINDOW * 2, 10, 10_000);
        assert_eq!(idle, Load::default());
    }

    #[test]
    fn what_is_allocated_reads_as_zeros_whatever_was_there() {
        use std::io::{Read, Write};
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&[7; 3 * 4096]).expect("writes");
        if !allocate_zeros(&file, 4096, 4 * 4096).expect("allocates") {
            return;
        }
        let mut bytes = Vec::new();
        std::io::Seek::rewind(&mut file).expect("rewinds");
        file.read_to_end(&mut bytes).expect("reads");
        assert_eq!(bytes.len(), 5 * 4096);
        assert!(bytes[..4096].iter().all(|byte| *byte == 7));
        assert!(bytes[4096..].iter().all(|byte| *byte == 0));
    }
}
