//! The p99 latency inside the brokers during a fixed-rate run, compared with plain durable file writes on the same
//! schedule.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use felix_uring_server::local_cluster::Cluster;

use crate::disk::{AlignedBuffer, create_written_file};
use crate::load::LoadArgs;
use crate::meter::Latency;
use crate::metrics::{Buckets, INGRESS, SETTLE};
use crate::report::Tail;

const COMMIT: &str = "felix_storage_commit_seconds";
const FILE_BYTES: u64 = 64 << 20;
/// The approximate size of the headers in a commit group of one batch.
const HEADER_BYTES: usize = 256;

impl Tail {
    /// Reads the percentiles from the running brokers' metrics. The raw writes are measured later, once the brokers
    /// have stopped.
    pub(super) fn of_brokers(cluster: &Cluster) -> Result<Self> {
        std::thread::sleep(SETTLE);
        let (mut broker_p99_us, mut commit_p99_us) = (0f64, 0f64);
        for node in cluster.nodes() {
            let metrics = node.metrics()?;
            // Another build of the broker (`--baseline-program`) may lack a histogram.
            let p99_us =
                |name| Buckets::read(&metrics, name).map_or(0.0, |it| it.quantile(0.99) * 1e6);
            broker_p99_us = broker_p99_us.max(p99_us(INGRESS));
            commit_p99_us = commit_p99_us.max(p99_us(COMMIT));
        }
        Ok(Self {
            broker_p99_us,
            commit_p99_us,
            raw_p99_us: 0.0,
        })
    }

    /// Measures raw durable writes for the length of a round. Overdue batches share a write, as they would share a
    /// commit group.
    pub(super) fn with_raw_writes(self, dir: &Path, args: &LoadArgs, rate: f64) -> Result<Self> {
        let batch_bytes = args.payload_bytes as usize * args.batch as usize + HEADER_BYTES;
        let file_bytes = FILE_BYTES.max(2 * batch_bytes as u64);
        let (path, period_s) = (dir.join("tail-probe"), f64::from(args.batch) / rate);
        let file = create_written_file(&path, file_bytes)?;
        std::fs::remove_file(&path)?;
        let mut buffer = AlignedBuffer::new(batch_bytes.max(1 << 20));
        buffer.bytes_mut().fill(0x5a);
        let count = (args.duration.as_secs_f64() / period_s).ceil() as usize;
        let (started, mut latency) = (Instant::now(), Latency::new());
        let due = |batch: usize| started + Duration::from_secs_f64(batch as f64 * period_s);
        let (mut next, mut position) = (0, 0);
        while next < count && started.elapsed() < 2 * args.duration {
            std::thread::sleep(due(next).saturating_duration_since(Instant::now()));
            let (now, room) = (Instant::now(), buffer.len() / batch_bytes);
            let overdue = (next..count).take(room).take_while(|it| due(*it) <= now);
            let batches = overdue.count().max(1);
            let bytes = (batches * batch_bytes).next_multiple_of(4096);
            if position + bytes as u64 > file_bytes {
                position = 0;
            }
            file.write_all_at(&buffer.bytes_mut()[..bytes], position)?;
            for batch in next..next + batches {
                latency.record(due(batch).elapsed().as_nanos() as u64);
            }
            (next, position) = (next + batches, position + bytes as u64);
        }
        let raw_p99_us = latency.at(0.99);
        Ok(Self { raw_p99_us, ..self })
    }
}
