//! Measures reads: at the tail of logs that are being written, and from disk.

use crate::storage::{
    ReadBench, ReadReport, ReplayReport, bench_read, bench_replay, bench_sharded_replay,
};
use anyhow::Result;
use serde::{Deserialize, Serialize};

use super::AppendBench;
use super::cell::{Bench, FileState};
use crate::meter::Spread;

/// The measured append rates of one workload, with and without readers at the tail.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct TailCell {
    /// The number of shards. They are written round-robin, and read at the tail.
    pub shards: u32,
    /// Bytes of a record.
    pub payload_bytes: u64,
    /// Records of one append.
    pub batch: u32,
    /// Records appended per second without readers.
    pub alone_per_s: Spread,
    /// Records appended per second with readers.
    pub with_readers_per_s: Spread,
    /// The rate with readers divided by the rate without, per round.
    pub ratio: Spread,
    /// The fraction of written records that had been read when the run ended.
    pub read_share: f64,
}

/// The measured results of one workload that reads records which are no longer in memory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadCell {
    /// The number of logs. They are written round-robin and then read one after the other.
    pub shards: u32,
    /// Records of one append.
    pub batch: u32,
    /// Payload asked for in one read.
    pub read_bytes: u64,
    /// 10^6 payload bytes a second.
    pub payload_mb_per_s: Spread,
    /// Mean bytes of a device read.
    pub device_read_bytes: f64,
    /// Bytes read from the device per byte of payload.
    pub amplification: f64,
    /// Device throughput divided by that of plain file reads of the same size, both with one read in flight.
    pub ratio_to_raw: Spread,
    /// The fraction of a CPU that the core used.
    pub cpu_share: f64,
    /// Seconds that recovery took to open the data directory that this workload wrote.
    pub recovery_s: Spread,
    /// Seconds of recovery per GiB of segments.
    pub recovery_s_per_gib: Spread,
}

pub(super) fn measure_tail(bench: &mut Bench, shape: &AppendBench) -> Result<TailCell> {
    let (mut alone, mut read, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    let (mut written, mut taken) = (0u64, 0u64);
    for _ in 0..bench.rounds {
        let without = bench.run(shape, FileState::Ready)?;
        let readers = AppendBench {
            tail_reads: true,
            ..shape.clone()
        };
        let with = bench.run(&readers, FileState::Ready)?;
        ratios.push(with.records_per_s() / without.records_per_s());
        alone.push(without.records_per_s());
        read.push(with.records_per_s());
        written += with.records;
        taken += with.tail_records;
    }
    Ok(TailCell {
        shards: shape.shards,
        payload_bytes: shape.payload_bytes as u64,
        batch: shape.batch,
        alone_per_s: Spread::of(alone),
        with_readers_per_s: Spread::of(read),
        ratio: Spread::of(ratios),
        read_share: taken as f64 / written.max(1) as f64,
    })
}

pub(super) fn measure_cold(bench: &Bench, shape: &ReadBench) -> Result<ReadCell> {
    let runs = (0..bench.rounds)
        .map(|_| bench_read(&bench.dir, shape))
        .collect::<Result<Vec<_>, _>>()?;
    let spread = |of: fn(&ReadReport) -> f64| Spread::of(runs.iter().map(of));
    Ok(ReadCell {
        shards: shape.shards,
        batch: shape.batch,
        read_bytes: shape.read_bytes as u64,
        payload_mb_per_s: spread(|run| run.payload_mb_per_s),
        device_read_bytes: spread(|run| run.device_read_bytes).median,
        amplification: spread(|run| run.device_mb_per_s / run.payload_mb_per_s.max(1e-9)).median,
        ratio_to_raw: spread(ReadReport::ratio),
        cpu_share: spread(|run| run.cpu_share).median,
        recovery_s: spread(|run| run.recovery_s),
        recovery_s_per_gib: spread(ReadReport::recovery_s_per_gib),
    })
}

pub(super) fn print_replay(bench: &Bench, out: &mut dyn std::io::Write) -> Result<()> {
    let runs = (0..bench.rounds)
        .map(|_| bench_replay(&bench.dir, 5000))
        .collect::<Result<Vec<_>, _>>()?;
    for (at, state) in ["as written", "rewritten"].into_iter().enumerate() {
        let mb = |of: fn(&ReplayReport) -> u64| {
            Spread::of(runs.iter().map(|run| of(&run[at]) as f64 / 1e6)).median
        };
        writeln!(
            out,
            "replay of 5,000 lone 100 B records, {state}: {:.1} MB stored, {:.1} MB read, {:.1} MB in polls of 10",
            mb(|it| it.stored),
            mb(|it| it.subscriber),
            mb(|it| it.group)
        )?;
    }
    let sharded = bench_sharded_replay(&bench.dir, 64, 5000)?;
    writeln!(
        out,
        "replay of 64 shards of single 200 B records: {:.1} bytes read for each of payload, {:.1} for one shard alone",
        sharded.all_logs, sharded.one_log
    )?;
    writeln!(
        out,
        "the same once regrouped: {:.1}, and {:.1} for one shard alone; regrouping wrote {:.2} of the log again",
        sharded.all_logs_regrouped, sharded.one_log_regrouped, sharded.regrouping_writes
    )?;
    Ok(())
}
