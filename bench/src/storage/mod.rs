//! Benchmarks of the storage alone, and the baselines that it is compared with.
//!
//! `bench_append` drives a real `Storage` with closed-loop appends. `RawFiles` writes directly to pre-written files,
//! which gives the best possible rate. `bench_read` reads a log from the disk, beside raw reads of the same files.
//! All block the calling thread and remove what they wrote.

mod load;
mod probes;
mod reads;
mod recovery;
mod replay;

use std::path::Path;
use std::time::Duration;

use felix_uring_server::host::read_clock;
use serde::Serialize;
use shard_executor::rt::{CoreSpec, spawn_core};
use storage_uring::{LogKind, LogName, LogRef, Storage, StorageConfig, StorageError, recover};

pub(crate) use load::{AppendBench, AppendReport, bench_append};
pub(crate) use probes::{RawFiles, RawReport};
pub(crate) use reads::{ReadBench, ReadReport, bench_read};
pub(crate) use recovery::{RecoveryBench, RecoveryRun, bench_recovery};
pub(crate) use replay::{ReplayReport, bench_replay, bench_sharded_replay};

type Result<T, E = StorageError> = std::result::Result<T, E>;

/// Percentiles in microseconds.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Percentiles {
    /// Median.
    pub p50: u32,
    /// 99th percentile.
    pub p99: u32,
    /// 99.9th percentile.
    pub p999: u32,
    /// Largest.
    pub max: u32,
}

impl Percentiles {
    /// The percentiles of `(value, count)` pairs.
    pub(crate) fn of_runs(runs: &mut [(u32, u32)]) -> Self {
        runs.sort_unstable();
        let total: u64 = runs.iter().map(|(_, count)| u64::from(*count)).sum();
        let at = |share: f64| {
            let wanted = (total as f64 * share) as u64;
            let mut passed = 0;
            for (us, count) in runs.iter() {
                passed += u64::from(*count);
                if passed > wanted {
                    return *us;
                }
            }
            runs.last().map_or(0, |(us, _)| *us)
        };
        Self {
            p50: at(0.5),
            p99: at(0.99),
            p999: at(0.999),
            max: at(1.0),
        }
    }
}

fn thread_cpu() -> Duration {
    read_clock(libc::CLOCK_THREAD_CPUTIME_ID)
}

/// Passes `work` a path below `dir` at which to create a directory, and removes that directory afterwards.
fn in_scratch_dir<T>(dir: &Path, name: &str, work: impl FnOnce(&Path) -> Result<T>) -> Result<T> {
    let dir = dir.join(format!("bench-{name}-{}", std::process::id()));
    let result = work(&dir);
    std::fs::remove_dir_all(&dir).map_err(|error| StorageError::io("removing", &dir, error))?;
    result
}

/// On a new core thread, opens a recovered storage with one log for each of `shards` shards, runs `work`, and closes
/// the storage.
fn with_storage<T: Send + 'static>(
    config: StorageConfig,
    cpu: Option<usize>,
    shards: u32,
    work: impl AsyncFnOnce(&Storage, Vec<LogRef>) -> Result<T> + Send + 'static,
) -> Result<T> {
    let recovered = recover(&config.dir, 1)?;
    let spec = CoreSpec {
        cpu,
        name: "bench-storage".to_owned(),
        ..CoreSpec::new(0)
    };
    let core = spawn_core(spec, move || async move {
        let storage = Storage::open(config, recovered).await?;
        let logs = (0..shards.max(1)).map(|shard| {
            storage.open_log(&LogName {
                kind: LogKind::Stream,
                tenant: "t1".to_owned(),
                namespace: "default".to_owned(),
                name: "bench".to_owned(),
                shard,
            })
        });
        let result = work(&storage, logs.collect::<Result<_, _>>().map_err(failed)?).await?;
        storage.close().await?;
        Ok(result)
    });
    core.map_err(failed)?.join().map_err(failed)?
}

fn failed(error: impl std::fmt::Display) -> StorageError {
    StorageError::Failed(error.to_string())
}
