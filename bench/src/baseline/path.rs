//! The lower bound on the latency of a single publish: its network hops and its durable write, each measured separately
//! between the rounds of the run.
//!
//! A hop is one echo of the record through the broker's own transport without busy-polling at either end; the write is
//! one O_DIRECT, O_DSYNC write of the blocks the record fills. Any further latency is the broker's overhead.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Result;

use crate::cpu::CpuPlan;
use crate::disk::measure_disk;
use crate::meter::Spread;
use crate::report::OneOutstanding;
use crate::transport::{ServerProcess, Shape, Side, measure};

/// How long the echoes, and then the writes, are measured in each round.
const PROBE_DURATION: Duration = Duration::from_millis(500);
/// The size of the file that the write measurement overwrites cyclically.
const FILE_BYTES: u64 = 32 << 20;
/// A commit group is written in blocks of this size, its header included.
const BLOCK_BYTES: usize = 4096;
/// An upper bound on the headers of a commit group and its one record.
const GROUP_OVERHEAD_BYTES: usize = 256;

/// The echo and write latencies that were measured after one round of publishes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PathSample {
    /// The median round-trip time of an echo.
    pub echo_us: f64,
    /// The median latency of a durable write.
    pub write_us: f64,
}

impl PathSample {
    fn floor_us(&self, hops: u32) -> f64 {
        f64::from(hops) * self.echo_us + self.write_us
    }
}

/// Measures echoes and durable writes. Dropping it stops its echo server.
pub(crate) struct PathProbe {
    server: ServerProcess,
    file: PathBuf,
    client_cpu: usize,
    payload_bytes: usize,
}

impl PathProbe {
    /// Starts the echo server on the CPU of the first broker.
    pub(crate) fn start(dir: &Path, plan: &CpuPlan, payload_bytes: usize) -> Result<Self> {
        let home = dir.join("path-probe");
        std::fs::create_dir_all(&home)?;
        Ok(Self {
            server: ServerProcess::start(&home, Side::Felix, plan.brokers[0][0], 0)?,
            file: home.join("writes"),
            client_cpu: plan.client,
            payload_bytes,
        })
    }

    /// Measures the echo and the write.
    pub(crate) fn sample(&self) -> Result<PathSample> {
        let shape = Shape::Echo {
            bytes: self.payload_bytes,
            outstanding: 1,
        };
        let echo = measure(
            Side::Felix,
            &self.server,
            self.client_cpu,
            0,
            shape,
            PROBE_DURATION,
        )?;
        let blocks = (self.payload_bytes + GROUP_OVERHEAD_BYTES).div_ceil(BLOCK_BYTES);
        let write = measure_disk(
            &self.file,
            FILE_BYTES,
            blocks * BLOCK_BYTES,
            1,
            PROBE_DURATION,
        )?;
        Ok(PathSample {
            echo_us: echo.latency_ns(0.5) as f64 / 1e3,
            write_us: write.median_us,
        })
    }
}

/// Compares each round's median publish latency (`p50_us`) with the lower bound measured in the same round.
pub(crate) fn one_outstanding(
    hops: u32,
    p50_us: &[f64],
    samples: &[PathSample],
) -> Option<OneOutstanding> {
    if samples.is_empty() || samples.len() != p50_us.len() {
        return None;
    }
    let ratios = Spread::of(
        p50_us
            .iter()
            .zip(samples)
            .map(|(p50, sample)| p50 / sample.floor_us(hops).max(1e-3)),
    );
    Some(OneOutstanding {
        p50_us: Spread::of(p50_us.iter().copied()),
        hops: u64::from(hops),
        echo_p50_us: Spread::of(samples.iter().map(|s| s.echo_us)),
        write_p50_us: Spread::of(samples.iter().map(|s| s.write_us)),
        ratio: ratios,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_are_compared_with_their_own_samples() {
        let sample = |echo_us, write_us| PathSample { echo_us, write_us };
        let of = one_outstanding(
            2,
            &[400.0, 900.0, 300.0],
            &[
                sample(100.0, 200.0),
                sample(200.0, 200.0),
                sample(50.0, 100.0),
            ],
        )
        .unwrap();
        assert_eq!(
            (of.ratio.median, of.ratio.min, of.ratio.max),
            (1.5, 1.0, 1.5)
        );
        assert_eq!(of.echo_p50_us.median, 100.0);
        assert_eq!(of.p50_us.median, 400.0);
        assert_eq!(one_outstanding(2, &[1.0], &[]), None);
    }
}
