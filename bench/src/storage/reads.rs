//! Measures reads of a log from the disk, compared with raw reads of the same files, and the time of recovery.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Instant;

use serde::Serialize;
use shard_executor::rt::yield_if_needed;
use storage_uring::datadir::Layout;
use storage_uring::{Append, LogRef, Storage, StorageConfig, StorageError, recover};

use super::probes::raw_read;
use super::{RawReport, Result, failed, in_scratch_dir, thread_cpu, with_storage};

/// Parameters of `bench_read`.
#[derive(Debug, Clone)]
pub(crate) struct ReadBench {
    /// Number of logs. They are written round robin, then read one after the other.
    pub shards: u32,
    /// Payload bytes in each record.
    pub payload_bytes: usize,
    /// Number of records in each append.
    pub batch: u32,
    /// Total payload bytes to write.
    pub total_bytes: u64,
    /// Payload bytes requested in one read. With 0, only recovery is measured.
    pub read_bytes: usize,
    /// CPU to run on.
    pub cpu: Option<usize>,
}

/// The result of [`bench_read`].
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct ReadReport {
    /// Records read.
    pub records: u64,
    /// Payload read, in 10^6 bytes a second.
    pub payload_mb_per_s: f64,
    /// Bytes from the device a second, in units of 10^6.
    pub device_mb_per_s: f64,
    /// Mean bytes of a device read.
    pub device_read_bytes: f64,
    /// CPU seconds of the core's thread per second of reading.
    pub cpu_share: f64,
    /// The baseline: raw reads of the same files, one at a time, each of the mean size of the storage's device reads.
    pub raw: RawReport,
    /// Duration of the recovery before the reads, in seconds.
    pub recovery_s: f64,
    /// Total size of the recovered segments.
    pub recovery_bytes: u64,
}

impl ReadReport {
    /// The storage's device throughput as a fraction of the raw reads' throughput.
    pub(crate) fn ratio(&self) -> f64 {
        self.device_mb_per_s / self.raw.mb_per_s.max(1e-9)
    }

    /// Seconds of recovery per GiB of segments.
    pub(crate) fn recovery_s_per_gib(&self) -> f64 {
        self.recovery_s / (self.recovery_bytes.max(1) as f64 / f64::from(1u32 << 30))
    }
}

/// Writes logs to a fresh directory below `dir`, recovers them, and reads them; blocks the caller.
pub(crate) fn bench_read(dir: &Path, bench: &ReadBench) -> Result<ReadReport> {
    in_scratch_dir(dir, "read", |dir| run(dir, bench))
}

fn run(dir: &Path, bench: &ReadBench) -> Result<ReadReport> {
    on_core(dir, bench, write)?;
    let (files, recovery_bytes) = segments(dir)?;
    let started = Instant::now();
    drop(recover(dir, 1)?);
    let recovery_s = started.elapsed().as_secs_f64();
    let mut report = ReadReport::default();
    if bench.read_bytes > 0 {
        // The host of a virtual disk may cache reads. Warm that cache first, so that it helps the storage's reads and
        // the raw reads alike.
        raw_read(&files, bench.read_bytes, 1, bench.cpu)?;
        report = on_core(dir, bench, read)?;
        report.raw = raw_read(&files, report.device_read_bytes as usize, 1, bench.cpu)?;
    }
    report.recovery_s = recovery_s;
    report.recovery_bytes = recovery_bytes;
    Ok(report)
}

pub(super) fn on_core<T, F>(dir: &Path, bench: &ReadBench, work: F) -> Result<T>
where
    T: Send + 'static,
    F: AsyncFnOnce(&Storage, &[LogRef], &ReadBench) -> Result<T> + Send + 'static,
{
    let config = StorageConfig {
        recent_bytes: 0,
        ..StorageConfig::new(dir, 0, 1)
    };
    let (cpu, shards, bench) = (bench.cpu, bench.shards, bench.clone());
    with_storage(config, cpu, shards, async move |storage, logs| {
        work(storage, &logs, &bench).await
    })
}

pub(super) fn payload(bench: &ReadBench) -> Vec<u8> {
    vec![0x5a; bench.payload_bytes]
}

pub(super) async fn write(storage: &Storage, logs: &[LogRef], bench: &ReadBench) -> Result<()> {
    let payload = payload(bench);
    let batch = vec![payload.as_slice(); bench.batch.max(1) as usize];
    let appends = bench.total_bytes / (bench.payload_bytes * batch.len()).max(1) as u64;
    let signal = storage.signal();
    let mut done = Vec::new();
    let (mut next, mut outstanding) = (0u64, 0usize);
    while next < appends || outstanding > 0 {
        let room = (4 << 20) / (bench.payload_bytes * batch.len()).max(1);
        while next < appends && outstanding <= room {
            let log = logs[(next % logs.len() as u64) as usize];
            let append = storage.append(Append::new(log, 1, 1, batch.iter().copied(), next));
            append.map_err(failed)?;
            next += 1;
            outstanding += 1;
        }
        storage.kick();
        signal.wait_take().await;
        storage.poll_completions(&mut done);
        if let Some(error) = done.iter().find_map(|done| done.result.err()) {
            return Err(failed(error));
        }
        outstanding -= done.len();
        done.clear();
    }
    Ok(())
}

async fn read(storage: &Storage, logs: &[LogRef], bench: &ReadBench) -> Result<ReadReport> {
    let (started, cpu) = (Instant::now(), thread_cpu());
    let before = storage.stats();
    let (mut records, mut bytes) = (0u64, 0u64);
    for log in logs {
        let tail = storage.durable_tail(*log);
        let mut from = storage.base(*log);
        while from < tail {
            let batch = storage.read(*log, from, bench.read_bytes).await;
            let batch = batch.map_err(failed)?;
            if batch.next_offset <= from {
                return Err(failed("a read made no progress"));
            }
            records += batch.records.len() as u64;
            bytes += batch.records.iter().map(|r| r.len() as u64).sum::<u64>();
            from = batch.next_offset;
            yield_if_needed().await;
        }
    }
    let seconds = started.elapsed().as_secs_f64();
    let after = storage.stats();
    let (reads, read_bytes) = (
        after.reads - before.reads,
        after.read_bytes - before.read_bytes,
    );
    Ok(ReadReport {
        records,
        payload_mb_per_s: bytes as f64 / seconds / 1e6,
        device_mb_per_s: read_bytes as f64 / seconds / 1e6,
        device_read_bytes: read_bytes as f64 / reads.max(1) as f64,
        cpu_share: (thread_cpu() - cpu).as_secs_f64() / seconds,
        ..ReadReport::default()
    })
}

/// The segment files, open for direct reads, and their total size.
pub(super) fn segments(dir: &Path) -> Result<(Vec<File>, u64)> {
    let (layout, mut files, mut bytes) = (Layout::new(dir), Vec::new(), 0);
    let mut options = OpenOptions::new();
    options.read(true).custom_flags(libc::O_DIRECT);
    for sequence in layout.segments(0)? {
        let path = layout.segment(0, sequence);
        let io = |error| StorageError::io("reading", &path, error);
        bytes += path.metadata().map_err(io)?.len();
        files.push(options.open(&path).map_err(io)?);
    }
    Ok((files, bytes))
}
