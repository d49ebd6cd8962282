//! Measures how long recovery takes for a number of logs, and how much memory they use once open and idle.

use std::path::Path;
use std::time::Instant;

use serde::Serialize;
use storage_uring::recovery::{recover, release_free_memory};

use super::reads::{on_core, segments, write};
use super::{ReadBench, Result, failed, in_scratch_dir};

/// Parameters of `bench_recovery`.
#[derive(Debug, Clone)]
pub(crate) struct RecoveryBench {
    /// The number of logs.
    pub shards: u32,
    /// Total payload bytes to write; each log gets at least one record.
    pub total_bytes: u64,
    /// Payload bytes in each record.
    pub payload_bytes: usize,
    /// CPU to run on.
    pub cpu: Option<usize>,
}

/// The result of [`bench_recovery`].
#[derive(Debug, Clone, Copy, Serialize)]
pub(crate) struct RecoveryRun {
    /// Logs found.
    pub shards: u32,
    /// Records found.
    pub records: u64,
    /// Bytes of the segments.
    pub bytes: u64,
    /// Seconds of the recovery: locking the directory, scanning the segments and truncating torn tails.
    pub recovery_s: f64,
    /// Seconds of the whole start-up: recovering, starting the threads and opening all logs.
    pub start_s: f64,
    /// Growth of the process's resident memory from before the start-up until all logs were open, in bytes.
    pub grown_bytes: u64,
}

impl RecoveryRun {
    /// Seconds of recovery per GiB of segments.
    pub(crate) fn s_per_gib(&self) -> f64 {
        self.recovery_s / (self.bytes.max(1) as f64 / f64::from(1u32 << 30))
    }
}

/// Writes logs to a fresh directory below `dir`, closes the storage, and measures the restart; blocks the caller.
pub(crate) fn bench_recovery(dir: &Path, bench: &RecoveryBench) -> Result<RecoveryRun> {
    in_scratch_dir(dir, "recovery", |dir| run(dir, bench))
}

fn run(dir: &Path, bench: &RecoveryBench) -> Result<RecoveryRun> {
    let least = u64::from(bench.shards) * bench.payload_bytes as u64;
    let load = ReadBench {
        shards: bench.shards,
        payload_bytes: bench.payload_bytes,
        batch: 1,
        total_bytes: bench.total_bytes.max(least),
        read_bytes: 0,
        cpu: bench.cpu,
    };
    on_core(dir, &load, write)?;
    let (_, bytes) = segments(dir)?;
    let started = Instant::now();
    let recovered = recover(dir, 1)?;
    let recovery_s = started.elapsed().as_secs_f64();
    let records = recovered.report().counts.records;
    let found = recovered.report().logs;
    drop(recovered);
    if found != u64::from(bench.shards) {
        return Err(failed(format!("{found} logs were recovered")));
    }
    release_free_memory();
    let before = resident_bytes();
    let started = Instant::now();
    let after = on_core(dir, &load, async |_, _, _| {
        Ok((Instant::now(), resident_bytes()))
    })?;
    Ok(RecoveryRun {
        shards: bench.shards,
        records,
        bytes,
        recovery_s,
        start_s: (after.0 - started).as_secs_f64(),
        grown_bytes: after.1.saturating_sub(before),
    })
}

/// Memory of the process that is in RAM.
fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap_or_default();
    let pages = text.split_whitespace().nth(1);
    let pages: u64 = pages.and_then(|pages| pages.parse().ok()).unwrap_or(0);
    // SAFETY: `sysconf` takes no pointers.
    let page_bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    pages * u64::try_from(page_bytes).unwrap_or(4096)
}
