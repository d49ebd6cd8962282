//! The upper bound on the rate of publishes: the disk's rate of durable writes, and the CPU cost of a QUIC hop.

use std::path::Path;
use std::time::Duration;

use anyhow::Result;

use crate::disk::{DiskRate, measure_disk};
use crate::transport::{ServerProcess, Shape, Side, measure};

/// The size of the file that the disk measurement overwrites cyclically.
const FILE_BYTES: u64 = 256 << 20;

/// The cost of one QUIC hop without a broker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct HopCost {
    /// CPU seconds per 10^9 bytes over one QUIC hop, both ends together.
    pub cpu_s_per_gb: f64,
    /// The hop's throughput, in 10^6 bytes a second.
    pub mb_per_s: f64,
}

/// Measures durable writes to a temporary file in `dir`.
pub(crate) fn disk(
    dir: &Path,
    write_bytes: u64,
    depth: usize,
    duration: Duration,
) -> Result<DiskRate> {
    let path = dir.join("disk-probe");
    let rate = measure_disk(&path, FILE_BYTES, write_bytes as usize, depth, duration);
    // If this fails, the file is removed later with its directory.
    let _ = std::fs::remove_file(&path);
    Ok(rate?)
}

/// Measures a bulk QUIC transfer between two CPUs, without a broker.
pub(crate) fn hop(
    dir: &Path,
    sender_cpu: usize,
    receiver_cpu: usize,
    duration: Duration,
) -> Result<HopCost> {
    let mut server = ServerProcess::start(dir, Side::Felix, receiver_cpu, 0)?;
    let sent = measure(Side::Felix, &server, sender_cpu, 0, Shape::Bulk, duration)?;
    let served = server.last_connection()?;
    let receiver = served.cpu_s / (served.bytes.max(1) as f64 / 1e9);
    Ok(HopCost {
        cpu_s_per_gb: sent.cpu_s_per_gb() + receiver,
        mb_per_s: sent.bytes as f64 / sent.seconds.max(1e-9) / 1e6,
    })
}

/// The lower of the disk's rate and the rate at which `cpus` CPUs can carry data over `hops` hops.
pub(crate) fn bound_mb_per_s(
    disk_mb_per_s: f64,
    hop_cpu_s_per_gb: f64,
    hops: u32,
    cpus: usize,
) -> f64 {
    let per_gb = hop_cpu_s_per_gb * f64::from(hops);
    disk_mb_per_s.min(cpus as f64 / per_gb.max(1e-12) * 1e3)
}
