//! The `limits` command: measures this host's rate of durable writes, and the CPU cost of a network hop with and
//! without QUIC.

mod bare;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Result;
use clap::Args;
use felix_uring_protocol::exit::CommandError;
use serde::{Deserialize, Serialize};

use crate::baseline::{bound_mb_per_s, disk, hop};
use crate::cpu::{CpuPlan, plan_cpus};
use crate::place::WorkDir;
use crate::report::write_json;
use crate::run_args::failed;
use crate::units::{micros, parse_bytes, parse_duration};

/// Durable writes in flight at once, as in a broker.
const DEPTH: usize = 2;
/// Flags of `limits`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # The disk at one commit group of 256 KiB, one QUIC hop, bare UDP and the cipher\n  \
    felix-bench limits\n\n  \
    # The disk the brokers will use, at the group size a run reported\n  \
    felix-bench limits --data-dir /var/lib/felix --write-bytes 64K --json limits.json\n\n\
    The bound of a forwarded publish is the smaller of the disk's rate and\n\
    CPUs / (CPU seconds a byte costs at all QUIC ends on its path).")]
pub(crate) struct LimitsArgs {
    /// Directory on the file system to measure
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Size of a durable write
    #[arg(long, default_value = "256K", value_name = "BYTES", value_parser = parse_bytes)]
    pub write_bytes: u64,
    /// Length of each measurement
    #[arg(long, default_value = "3s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Write the figures to a file
    #[arg(long, value_name = "FILE")]
    pub json: Option<PathBuf>,
}

/// The disk and QUIC measurements, and the bounds on publish throughput that follow from them.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LimitsReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Size of a durable write.
    pub disk_write_bytes: u64,
    /// Throughput of durable writes of `disk_write_bytes`, two at once, in 10^6 bytes a second.
    pub disk_append_mb_per_s: f64,
    /// Durable writes of `disk_write_bytes` completed per second.
    pub disk_writes_per_s: f64,
    /// Mean latency of a write, with two in flight.
    pub disk_write_mean_us: f64,
    /// Mean latency of a 4 KiB durable write, with one in flight.
    pub disk_single_4k_us: f64,
    /// CPU seconds per 10^9 bytes over one QUIC hop, both ends together.
    pub quic_cpu_s_per_gb: f64,
    /// Throughput of one QUIC hop, in 10^6 bytes a second.
    pub quic_mb_per_s: f64,
    /// The number of CPUs that the throughput bounds assume.
    pub cpus: u64,
    /// Upper bound on the throughput of publishes that clients send directly to the shard's leader.
    pub direct_bound_mb_per_s: f64,
    /// Upper bound on the throughput of forwarded publishes.
    pub forward_bound_mb_per_s: f64,
}

/// The JSON output of `limits`. The UDP and cipher costs are CPU seconds of both ends per 10^9 bytes.
#[derive(Serialize)]
struct FullReport {
    #[serde(flatten)]
    limits: LimitsReport,
    /// `None` if the host lacks UDP segmentation or receive offload (GSO, GRO).
    udp_cpu_s_per_gb: Option<f64>,
    cipher_cpu_s_per_gb: f64,
}

pub(crate) fn run_limits(args: &LimitsArgs, out: &mut dyn Write) -> Result<(), CommandError> {
    let dir = WorkDir::for_logs(args.data_dir.as_deref(), 1, 128)?;
    let plan = plan_cpus(&crate::cpu::usable_cpus(), 2, 1);
    let unmeasured = |error: &_| eprintln!("bare UDP with offload is not measured: {error}");
    let report = FullReport {
        limits: measure_limits(&dir, &plan, args).map_err(failed)?,
        udp_cpu_s_per_gb: bare::udp(args.duration).inspect_err(unmeasured).ok(),
        cipher_cpu_s_per_gb: bare::cipher(args.duration).map_err(failed)?,
    };
    print(&report, out).map_err(CommandError::failed)?;
    if let Some(path) = &args.json {
        write_json(path, &report).map_err(failed)?;
    }
    Ok(())
}

fn measure_limits(dir: &WorkDir, plan: &CpuPlan, args: &LimitsArgs) -> Result<LimitsReport> {
    let rate = disk(dir.path(), args.write_bytes, DEPTH, args.duration)?;
    let single = disk(dir.path(), 4096, 1, args.duration)?;
    let ingress = plan.brokers[0][0];
    let hop = hop(dir.path(), plan.client, ingress, args.duration)?;
    let bound = |hops| bound_mb_per_s(rate.mb_per_s, hop.cpu_s_per_gb, hops, plan.distinct);
    Ok(LimitsReport {
        schema: "felix-bench-limits/1".into(),
        disk_write_bytes: args.write_bytes.next_multiple_of(4096),
        disk_append_mb_per_s: rate.mb_per_s,
        disk_writes_per_s: rate.writes_per_s,
        disk_write_mean_us: rate.mean_us,
        disk_single_4k_us: single.mean_us,
        quic_cpu_s_per_gb: hop.cpu_s_per_gb,
        quic_mb_per_s: hop.mb_per_s,
        cpus: plan.distinct as u64,
        direct_bound_mb_per_s: bound(1),
        forward_bound_mb_per_s: bound(2),
    })
}

fn print(report: &FullReport, out: &mut dyn Write) -> std::io::Result<()> {
    let r = &report.limits;
    writeln!(
        out,
        "disk     {:.0} MB/s in durable writes of {} KiB, {DEPTH} at once ({:.0}/s, {} each)",
        r.disk_append_mb_per_s,
        r.disk_write_bytes / 1024,
        r.disk_writes_per_s,
        micros(r.disk_write_mean_us)
    )?;
    writeln!(
        out,
        "         {} for one of 4 KiB alone",
        micros(r.disk_single_4k_us)
    )?;
    writeln!(
        out,
        "QUIC     {:.2} CPU s/GB for both ends of one hop, at {:.0} MB/s",
        r.quic_cpu_s_per_gb, r.quic_mb_per_s
    )?;
    if let Some(udp) = report.udp_cpu_s_per_gb {
        writeln!(
            out,
            "UDP      {udp:.2} CPU s/GB to send and receive packets of {} bytes with offload",
            bare::PACKET_BYTES
        )?;
    }
    writeln!(
        out,
        "cipher   {:.2} CPU s/GB to seal and open such packets",
        report.cipher_cpu_s_per_gb
    )?;
    writeln!(
        out,
        "bound    {:.0} MB/s direct, {:.0} MB/s forwarded, on {} CPUs",
        r.direct_bound_mb_per_s, r.forward_bound_mb_per_s, r.cpus
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_bound_is_the_lower_of_disk_and_cpu() {
        // Two hops at 3 CPU seconds per GB each: two CPUs carry a third of a GB a second.
        let cpu = bound_mb_per_s(1_500.0, 3.0, 2, 2);
        assert!((cpu - 333.3).abs() < 0.1, "{cpu}");
        assert_eq!(bound_mb_per_s(100.0, 3.0, 2, 2), 100.0);
    }
}
