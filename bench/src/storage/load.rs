//! Benchmark of closed-loop appends to a `Storage` on a real disk. A *commit* is the write of one commit group.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use serde::Serialize;
use shard_executor::Signal;
use shard_executor::rt::{sleep, yield_if_needed, yield_now};
use storage_uring::{Append, Completion, LogRef, Storage, StorageConfig, StorageError, SyncMethod};

use super::{Percentiles, Result, failed, in_scratch_dir, thread_cpu, with_storage};

/// The most commit sizes that are recorded in `AppendReport::sizes`.
const SIZES_MAX: usize = 1 << 16;
/// The byte limit of each read that `read_tails` makes.
const TAIL_READ_BYTES: usize = 1 << 20;

/// Parameters of `bench_append`.
#[derive(Debug, Clone)]
pub(crate) struct AppendBench {
    /// Number of logs, which are appended to round robin.
    pub shards: u32,
    /// Payload bytes in each record.
    pub payload_bytes: usize,
    /// Number of records in each append.
    pub batch: u32,
    /// Most appends that may be pending at once.
    pub outstanding: u32,
    /// Time before the measurement begins.
    pub warm_up: Duration,
    /// How long to measure.
    pub duration: Duration,
    /// Whether commits are synced with `O_DSYNC` or with `fdatasync`.
    pub sync: SyncMethod,
    /// Most commit groups in flight to the device.
    pub commits_in_flight: usize,
    /// Size in bytes at which a commit group takes no further record.
    pub commit_max_bytes: usize,
    /// Queued bytes at which `Storage::append` itself starts a commit, instead of leaving that to the next
    /// `Storage::kick`.
    pub early_commit_bytes: usize,
    /// Segments zeroed before the load starts; no more are created unless these run out. With 0 the storage zeroes
    /// segments during the load, as it does by default.
    pub spares: usize,
    /// Whether every log is read at its tail while it is written.
    pub tail_reads: bool,
    /// How long the core polls for completions before it sleeps, as a broker's core does.
    pub spin: Duration,
    /// CPU to run on.
    pub cpu: Option<usize>,
}

impl AppendBench {
    /// One-record appends to `shards` logs, 4,096 outstanding, for a second, without spinning.
    pub(crate) fn new(shards: u32, payload_bytes: usize) -> Self {
        Self {
            shards,
            payload_bytes,
            batch: 1,
            outstanding: 4096,
            warm_up: Duration::from_millis(300),
            duration: Duration::from_secs(1),
            sync: SyncMethod::ODsync,
            commits_in_flight: 2,
            commit_max_bytes: 1 << 20,
            early_commit_bytes: 256 << 10,
            spares: 0,
            tail_reads: false,
            spin: Duration::ZERO,
            cpu: None,
        }
    }
}

/// The result of [`bench_append`].
#[derive(Debug, Clone, Serialize)]
pub(crate) struct AppendReport {
    /// Records that became durable during the measurement.
    pub records: u64,
    /// Length of the measured time.
    pub seconds: f64,
    /// Commits; each is one synced write.
    pub commits: u64,
    /// Bytes of the commits on disk.
    pub committed_bytes: u64,
    /// Latency from an append to its completion, in microseconds.
    pub latency_us: Percentiles,
    /// CPU seconds of the core's thread, including the time to generate the appends.
    pub cpu_s: f64,
    /// How often a commit had to wait for the next segment file to be ready.
    pub segment_waits: u64,
    /// Segment files that were zeroed during the measurement.
    pub segments_zeroed: u64,
    /// Records read at the tails.
    pub tail_records: u64,
    /// Sizes of the commits, in order, so that the baseline (`RawFiles::write`) can make writes of the same sizes.
    #[serde(skip)]
    pub sizes: Vec<u32>,
}

impl AppendReport {
    /// Durable records a second.
    pub(crate) fn records_per_s(&self) -> f64 {
        self.records as f64 / self.seconds
    }

    /// Bytes to the disk a second, in units of 10^6.
    pub(crate) fn disk_mb_per_s(&self) -> f64 {
        self.committed_bytes as f64 / self.seconds / 1e6
    }
}

/// Runs closed-loop appends against a storage in a fresh directory below `dir`; blocks the caller.
pub(crate) fn bench_append(dir: &Path, bench: &AppendBench) -> Result<AppendReport> {
    in_scratch_dir(dir, "append", |dir| run(dir, bench.clone()))
}

fn run(dir: &Path, bench: AppendBench) -> Result<AppendReport> {
    let mut config = StorageConfig::new(dir, 0, 1);
    config.sync = bench.sync;
    config.commits_in_flight = bench.commits_in_flight;
    config.commit_max_bytes = bench.commit_max_bytes;
    config.early_commit_bytes = bench.early_commit_bytes;
    config.max_queued_bytes = config.max_queued_bytes.max(bench.commit_max_bytes * 8);
    if bench.spares > 0 {
        config.prewritten_segments = bench.spares;
        config.refill_below_segments = 1;
    }
    let (cpu, shards) = (bench.cpu, bench.shards);
    with_storage(config, cpu, shards, async move |storage, logs| {
        AppendLoad::new(storage, logs, &bench).run().await
    })
}

/// A number of appends submitted at the same time.
struct Sent {
    at: Instant,
    appends: u32,
}

struct AppendLoad<'a> {
    storage: &'a Storage,
    bench: &'a AppendBench,
    logs: Vec<LogRef>,
    next_log: usize,
    next_token: u64,
    sent: VecDeque<Sent>,
    outstanding: u32,
    /// Pairs of a latency in microseconds and the number of appends that had it.
    latencies: Vec<(u32, u32)>,
    sizes: Vec<u32>,
    committed: (u64, u64),
    /// The next offset to read in each log.
    read_to: Vec<u64>,
    tail_records: u64,
    records: u64,
}

impl<'a> AppendLoad<'a> {
    fn new(storage: &'a Storage, logs: Vec<LogRef>, bench: &'a AppendBench) -> Self {
        Self {
            storage,
            bench,
            read_to: vec![0; logs.len()],
            logs,
            next_log: 0,
            next_token: 0,
            sent: VecDeque::new(),
            outstanding: 0,
            latencies: Vec::new(),
            sizes: Vec::with_capacity(SIZES_MAX),
            committed: (0, 0),
            tail_records: 0,
            records: 0,
        }
    }

    async fn run(mut self) -> Result<AppendReport> {
        self.wait_for_spares().await?;
        let payload = vec![0x5au8; self.bench.payload_bytes];
        let batch = vec![payload.as_slice(); self.bench.batch.max(1) as usize];
        let signal = self.storage.signal();
        let measure_from = Instant::now() + self.bench.warm_up;
        let end = measure_from + self.bench.duration;
        let mut before = None;
        let mut done = Vec::new();
        loop {
            let now = Instant::now();
            if before.is_none() && now >= measure_from {
                self.latencies.clear();
                self.sizes.clear();
                self.records = 0;
                self.tail_records = 0;
                before = Some((now, thread_cpu(), self.storage.stats()));
            }
            if now >= end {
                break;
            }
            self.append(&batch, now)?;
            self.storage.kick();
            self.spin(&signal);
            signal.wait_take().await;
            self.storage.poll_completions(&mut done);
            self.take(&done)?;
            if self.bench.tail_reads {
                self.read_tails(&done);
            }
            done.clear();
            yield_if_needed().await;
        }
        let Some((started, cpu, before)) = before else {
            return Err(StorageError::Failed("the run was too short".to_owned()));
        };
        let after = self.storage.stats();
        let report = AppendReport {
            records: self.records,
            seconds: started.elapsed().as_secs_f64(),
            commits: after.machine.commits - before.machine.commits,
            committed_bytes: after.machine.committed_bytes - before.machine.committed_bytes,
            latency_us: Percentiles::of_runs(&mut self.latencies),
            cpu_s: (thread_cpu() - cpu).as_secs_f64(),
            segment_waits: after.machine.segment_waits - before.machine.segment_waits,
            segments_zeroed: (after.segments_made + after.spare_segments)
                .saturating_sub(before.segments_made + before.spare_segments),
            tail_records: self.tail_records,
            sizes: self.sizes,
        };
        // Wait for the pending appends, so that the disk is idle when the report is returned.
        while self.outstanding > 0 {
            self.storage.poll_completions(&mut done);
            self.outstanding -= done.len() as u32;
            done.clear();
            yield_now().await;
        }
        Ok(report)
    }

    async fn wait_for_spares(&self) -> Result<()> {
        let wanted = self.bench.spares as u64;
        loop {
            let stats = self.storage.stats();
            let made = stats.spare_segments;
            if let Some(reason) = stats.failure {
                return Err(StorageError::Failed(reason));
            } else if made >= wanted {
                return Ok(());
            } else if stats.no_space {
                return Err(failed(format!(
                    "the disk has room for {made} of {wanted} zeroed segments; \
                     free some space or shorten the run"
                )));
            }
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Polls for completions for a while: sleeping and being woken costs more than a short spin.
    fn spin(&self, signal: &Signal) {
        if self.bench.spin.is_zero() {
            return;
        }
        let until = Instant::now() + self.bench.spin;
        while !signal.is_set() && Instant::now() < until {
            std::hint::spin_loop();
            self.storage.kick();
        }
    }

    fn append(&mut self, batch: &[&[u8]], now: Instant) -> Result<()> {
        let missing = self.bench.outstanding.max(1) - self.outstanding;
        let time_us = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .map_or(0, |since| since.as_micros() as u64);
        for _ in 0..missing {
            let log = self.logs[self.next_log];
            self.next_log += 1;
            if self.next_log == self.logs.len() {
                self.next_log = 0;
            }
            self.storage
                .append(Append::new(
                    log,
                    1,
                    time_us,
                    batch.iter().copied(),
                    self.next_token,
                ))
                .map_err(failed)?;
            self.next_token += 1;
        }
        if missing > 0 {
            self.sent.push_back(Sent {
                at: now,
                appends: missing,
            });
            self.outstanding += missing;
        }
        Ok(())
    }

    fn take(&mut self, done: &[Completion]) -> Result<()> {
        let now = Instant::now();
        if let Some(error) = done.iter().find_map(|done| done.result.err()) {
            return Err(failed(error));
        }
        let mut left = done.len() as u32;
        self.outstanding -= left;
        self.records += u64::from(left) * u64::from(self.bench.batch.max(1));
        while left > 0 {
            // Completions come in the order of the appends, so these belong to the oldest entry of `sent`.
            let Some(first) = self.sent.front_mut() else {
                break;
            };
            let taken = left.min(first.appends);
            let us = u32::try_from((now - first.at).as_micros()).unwrap_or(u32::MAX);
            self.latencies.push((us, taken));
            first.appends -= taken;
            left -= taken;
            if first.appends == 0 {
                self.sent.pop_front();
            }
        }
        let (commits, bytes) = self.storage.committed();
        let new = commits - self.committed.0;
        let mean = (bytes - self.committed.1).checked_div(new).unwrap_or(0);
        for _ in 0..new {
            if self.sizes.len() < SIZES_MAX {
                self.sizes.push(mean as u32);
            }
        }
        self.committed = (commits, bytes);
        Ok(())
    }

    /// Reads the newly durable records of the logs in `done`, as subscribers at the tail do.
    fn read_tails(&mut self, done: &[Completion]) {
        let mut last = None;
        for log in done.iter().map(|done| done.log) {
            // Skip consecutive completions of the same log: the first read has already reached its tail.
            if last.replace(log) == Some(log) {
                continue;
            }
            let from = &mut self.read_to[log.index()];
            while let Some(batch) = self.storage.read_recent(log, *from, TAIL_READ_BYTES) {
                self.tail_records += batch.records.len() as u64;
                *from = batch.next_offset;
            }
        }
    }
}
