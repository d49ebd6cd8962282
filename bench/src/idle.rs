//! `idle`: the CPU time and network traffic of brokers without clients.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_server::local_cluster::{Cluster, ShardedSpec};
use serde::Serialize;

use crate::cluster::spec_of_own;
use crate::cpu::{plan_cpus, process_cpu_seconds_of, resident_bytes_of, usable_cpus};
use crate::metrics::metric;
use crate::place::WorkDir;
use crate::report::{Host, describe_host};
use crate::run_args::{OutputArgs, failed};
use crate::units::parse_duration;

/// How long all shards may take to open.
const PATIENCE: Duration = Duration::from_secs(120);
/// The wait between all shards being open and the measurement, so that start-up work is not counted.
const SETTLE: Duration = Duration::from_secs(5);

/// Measure the CPU and traffic of idle replicated shards
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # 1,000 shards on three brokers, each with three replicas\n  \
    felix-bench idle\n\n  \
    # As many without followers\n  \
    felix-bench idle --replicas 1")]
pub(crate) struct IdleArgs {
    /// Shards of the one stream
    #[arg(long, default_value_t = 1000, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=20_000))]
    pub shards: u32,
    /// Brokers
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u8).range(1..=5))]
    pub brokers: u8,
    /// Replicas of each shard
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=5))]
    pub replicas: u16,
    /// Length of the measurement
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Where the brokers' data and the JSON report are written.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// The resource usage of one broker.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct BrokerIdle {
    /// The broker's node id.
    pub node: String,
    /// CPU seconds of all its threads during the measurement.
    pub cpu_s: f64,
    /// `cpu_s` as a percentage of the measurement's length.
    pub cpu_percent: f64,
    /// Datagram bytes sent.
    pub sent_bytes: u64,
    /// Datagrams sent.
    pub sent_datagrams: u64,
    /// The number of replicated shards that the broker leads.
    pub shards_led: u64,
    /// Resident bytes at the end.
    pub resident_bytes: u64,
}

/// The results of a run.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct IdleReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Shards of the stream.
    pub shards: u32,
    /// Replicas of each shard.
    pub replicas: u16,
    /// From the start of the cluster until every replicated shard took writes.
    pub open_s: f64,
    /// Length of the measurement.
    pub quiet_s: f64,
    /// The resource usage of each broker.
    pub brokers: Vec<BrokerIdle>,
    /// The host on which the run was measured.
    pub host: Host,
}

pub(crate) fn run_idle(args: &IdleArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    if args.replicas > u16::from(args.brokers) {
        return Err(CommandError::usage("--replicas cannot exceed --brokers"));
    }
    let dir = args.output.work_dir(1)?;
    let report = measure(args, &dir).map_err(failed)?;
    let mut text = format!(
        "shards        {} with {} replicas each, all open after {:.1} s, idle for {:.1} s\n",
        report.shards, report.replicas, report.open_s, report.quiet_s
    );
    for broker in &report.brokers {
        text += &format!(
            "{:<13} {:.2} % of a CPU, {:.0} B/s and {:.1} datagrams/s sent, leads {}, {:.0} MiB resident\n",
            broker.node,
            broker.cpu_percent,
            broker.sent_bytes as f64 / report.quiet_s,
            broker.sent_datagrams as f64 / report.quiet_s,
            broker.shards_led,
            broker.resident_bytes as f64 / f64::from(1 << 20),
        );
    }
    args.output.finish_with_brokers(out, &text, &report, true)
}

fn measure(args: &IdleArgs, dir: &WorkDir) -> Result<IdleReport> {
    let plan = plan_cpus(&usable_cpus(), usize::from(args.brokers), 1);
    let brokers = usize::from(args.brokers);
    let (mut spec, _) = spec_of_own(dir.path(), &plan, brokers)?;
    let leaders: Vec<usize> = (0..brokers).collect();
    let mut stream = ShardedSpec::new("idle", args.shards).led_by(&leaders);
    stream.replicas = args.replicas;
    stream.consistency = Some("quorum".to_string());
    spec.streams = vec![stream];
    let started = Instant::now();
    let mut cluster = crate::report::start_cluster(&spec)?;
    let is_replicated = args.replicas > 1;
    wait_open(&cluster, u64::from(args.shards) * u64::from(is_replicated))?;
    let open_s = started.elapsed().as_secs_f64();
    std::thread::sleep(SETTLE);
    let accounts = || -> Result<Vec<_>> { cluster.nodes().iter().map(account).collect() };
    let before = accounts()?;
    let quiet = Instant::now();
    std::thread::sleep(args.duration);
    let quiet_s = quiet.elapsed().as_secs_f64();
    let after = accounts()?;
    cluster.stop()?;
    let spent = before.into_iter().zip(after).map(|(before, after)| {
        let cpu_s = after.cpu_s - before.cpu_s;
        BrokerIdle {
            cpu_s,
            cpu_percent: cpu_s / quiet_s * 100.0,
            sent_bytes: after.sent_bytes.saturating_sub(before.sent_bytes),
            sent_datagrams: after.sent_datagrams.saturating_sub(before.sent_datagrams),
            ..after
        }
    });
    Ok(IdleReport {
        schema: "felix-bench/idle-1".to_string(),
        shards: args.shards,
        replicas: args.replicas,
        open_s,
        quiet_s,
        brokers: spent.collect(),
        host: describe_host(dir.path(), &plan),
    })
}

fn account(node: &felix_uring_server::local_cluster::BrokerNode) -> Result<BrokerIdle> {
    let pid = node.pid().context("a broker has ended")?;
    let metrics = node.metrics()?;
    let sum = |name| metric(&metrics, name) as u64;
    Ok(BrokerIdle {
        node: node.node_id().to_string(),
        cpu_s: process_cpu_seconds_of(pid).context("a broker has ended")?,
        cpu_percent: 0.0,
        sent_bytes: sum("felix_udp_sent_bytes_total"),
        sent_datagrams: sum("felix_udp_datagrams_sent_total"),
        shards_led: sum("felix_replicated_shards_led"),
        resident_bytes: resident_bytes_of(pid).unwrap_or(0),
    })
}

fn wait_open(cluster: &Cluster, shards: u64) -> Result<()> {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let mut open = 0;
        for node in cluster.nodes() {
            open += metric(&node.metrics()?, "felix_replicated_shards_open") as u64;
        }
        if open >= shards {
            return Ok(());
        }
        if Instant::now() > deadline {
            bail!("{open} of {shards} shards are open after {PATIENCE:?}");
        }
        std::thread::sleep(Duration::from_millis(50));
    }
}
