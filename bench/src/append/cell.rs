//! Measures one workload, alternating between the broker's storage engine and raw writes: plain durable file writes, as
//! a baseline.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::{AppendArgs, AppendBench, FILE_BYTES, FILES_MAX, RawFiles, WARM_UP};
use crate::meter::Spread;
use crate::storage::{AppendReport, bench_append};
use anyhow::Result;
use serde::{Deserialize, Serialize};

/// When the segment files that a workload writes to are filled with zeros in preparation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum FileState {
    /// Before the load starts, like the files of the raw writes.
    Ready,
    /// During the load, so the disk writes each byte twice.
    Zeroing,
}

/// The parameters and results of one workload: one row of the benchmark's output.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AppendCell {
    /// Number of shards, which are appended to round robin.
    pub shards: u32,
    /// Bytes of a record.
    pub payload_bytes: u64,
    /// Records of one append.
    pub batch: u32,
    /// The most appends that are submitted but not yet durable.
    pub outstanding: u32,
    /// The size at which a commit group takes no further record.
    pub commit_max_bytes: u64,
    /// When the segments were zeroed.
    pub files: FileState,
    /// Records a second.
    pub records_per_s: Spread,
    /// 10^6 payload bytes a second.
    pub mb_per_s: f64,
    /// The storage's disk throughput divided by that of raw writes.
    pub ratio_to_raw: Spread,
    /// 10^6 bytes a second of the raw writes.
    pub raw_mb_per_s: f64,
    /// Mean records per commit group.
    pub group_records: f64,
    /// Mean bytes per commit group.
    pub group_bytes: f64,
    /// Latency from an append to its completion: the median of the rounds' medians.
    pub p50_us: f64,
    /// The 99th percentile of that latency.
    pub p99_us: f64,
    /// The core's CPU seconds per million records, load generation included.
    pub cpu_s_per_million_records: f64,
    /// Segments zeroed while the load was being measured, summed over all rounds.
    pub segments_zeroed: u64,
}

/// The files and options that all workloads of a run share.
pub(super) struct Bench {
    pub dir: PathBuf,
    raw: RawFiles,
    pub rounds: u32,
    duration: Duration,
    pub cpu: Option<usize>,
}

impl Bench {
    pub(super) fn prepare(dir: &Path, args: &AppendArgs) -> Result<Self> {
        let cpu = args.cpu.or_else(|| super::usable_cpus().first().copied());
        let mut raw = RawFiles::prepare(dir, 2, FILE_BYTES, cpu)?;
        // Measure the disk's peak rate with 1 MiB writes, and prepare enough files for one round of raw writes at that
        // rate.
        let fastest = raw.write(&[1 << 20], 2, Duration::from_millis(200))?;
        let count = files_for(fastest.mb_per_s, args.duration / 2).min(FILES_MAX);
        drop(raw);
        Ok(Self {
            raw: RawFiles::prepare(dir, count, FILE_BYTES, cpu)?,
            dir: dir.to_path_buf(),
            rounds: args.rounds,
            duration: args.duration,
            cpu,
        })
    }

    /// Runs the workload once on the storage engine.
    pub(super) fn run(&mut self, shape: &AppendBench, files: FileState) -> Result<AppendReport> {
        let spares = match files {
            FileState::Ready => {
                let size = shape.commit_max_bytes.min(1 << 20) as u32;
                let limit = self.raw.write(&[size], 2, Duration::from_millis(100))?;
                files_for(limit.mb_per_s, self.duration + WARM_UP).min(FILES_MAX)
            }
            FileState::Zeroing => 0,
        };
        let shape = AppendBench {
            spares,
            cpu: self.cpu,
            ..shape.clone()
        };
        Ok(bench_append(&self.dir, &shape)?)
    }

    pub(super) fn measure(&mut self, shape: &AppendBench, files: FileState) -> Result<AppendCell> {
        let (mut runs, mut ratios, mut raws) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.rounds {
            let run = self.run(shape, files)?;
            let depth = shape.commits_in_flight;
            let raw = self.raw.write(&run.sizes, depth, self.duration / 2)?;
            ratios.push(run.disk_mb_per_s() / raw.mb_per_s);
            raws.push(raw.mb_per_s);
            runs.push(run);
        }
        let rates = Spread::of(runs.iter().map(AppendReport::records_per_s));
        let sum = |of: fn(&AppendReport) -> u64| runs.iter().map(of).sum::<u64>();
        let (records, commits) = (sum(|run| run.records), sum(|run| run.commits).max(1));
        let cpu_s: f64 = runs.iter().map(|run| run.cpu_s).sum();
        let percentile = |of: fn(&AppendReport) -> u32| {
            Spread::of(runs.iter().map(|run| f64::from(of(run)))).median
        };
        Ok(AppendCell {
            shards: shape.shards,
            payload_bytes: shape.payload_bytes as u64,
            batch: shape.batch,
            outstanding: shape.outstanding,
            commit_max_bytes: shape.commit_max_bytes as u64,
            files,
            records_per_s: rates,
            mb_per_s: rates.median * shape.payload_bytes as f64 / 1e6,
            ratio_to_raw: Spread::of(ratios),
            raw_mb_per_s: Spread::of(raws).median,
            group_records: records as f64 / commits as f64,
            group_bytes: sum(|run| run.committed_bytes) as f64 / commits as f64,
            p50_us: percentile(|run| run.latency_us.p50),
            p99_us: percentile(|run| run.latency_us.p99),
            cpu_s_per_million_records: cpu_s / (records.max(1) as f64 / 1e6),
            segments_zeroed: sum(|run| run.segments_zeroed),
        })
    }
}

/// How many files a disk of this rate fills in `time`, with a margin.
fn files_for(mb_per_s: f64, time: Duration) -> usize {
    (mb_per_s * 1e6 * 1.2 * time.as_secs_f64() / FILE_BYTES as f64) as usize + 3
}
