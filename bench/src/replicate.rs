//! `replicate`: how fast a restarted follower catches up, and how that affects publish latency.
//!
//! Three brokers hold replicas of one stream. One follower is stopped, records are published, and the follower is
//! started again; with `--rate`, publishing continues during the catch-up. At the end the replicas are compared byte
//! for byte.

use std::io::Write;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::Serialize;

use crate::admin;
use crate::baseline;
use crate::client::LoadSpec;
use crate::cluster::{Destination, compare_replicas};
use crate::cpu::{CpuPlan, plan_cpus, usable_cpus};
use crate::load::{LoadArgs, drive};
use crate::meter::{LatencySummary, Spread};
use crate::place::{WorkDir, random_u64};
use crate::report::{Host, ReplicaCounts, describe_host};
use crate::run_args::{OutputArgs, failed};
use crate::schedule::Pace;
use crate::units::{parse_bytes, parse_duration, parse_rate};

/// The index of the broker that is stopped, a follower. The broker at index 1 leads the shard.
const FOLLOWER: usize = 2;
/// How long the follower may take to catch up.
const PATIENCE: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(50);
/// The duration of each of the two baseline measurements: raw disk writes, and a QUIC transfer without a broker.
const PROBE: Duration = Duration::from_secs(1);

/// Let a follower fall behind, and measure how it catches up
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # 256 MiB behind, nobody publishes meanwhile\n  \
    felix-bench replicate\n\n  \
    # 1 GiB behind, 20,000 records a second go on\n  \
    felix-bench replicate --behind 1GiB --rate 20k")]
pub(crate) struct ReplicateArgs {
    /// Payload bytes by which the follower lags when it restarts
    #[arg(long, default_value = "256MiB", value_name = "BYTES", value_parser = parse_bytes)]
    pub behind: u64,
    /// Records a second published while the follower catches up; by default none
    #[arg(long, value_name = "R/s", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Length of each publish measurement: one during the catch-up, one without it
    #[arg(long, default_value = "5s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Size of a record
    #[arg(long, default_value = "1024", value_name = "BYTES", value_parser = parse_bytes)]
    pub payload_bytes: u64,
    /// Records of a batch
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Fresh clusters to measure, each followed by probes of disk and network
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// The flags for the data directory and the report file.
    #[command(flatten)]
    pub output: OutputArgs,
}

/// The results of a run.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct ReplicateReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Payload bytes by which the follower lagged when it restarted.
    pub behind_bytes: u64,
    /// Seconds from when the restarted follower reported ready until it had caught up; may be up to a second too high.
    pub catch_up_s: f64,
    /// The catch-up rate in 10^6 payload bytes a second; null if the catch-up was too short to measure.
    pub mb_per_s: Option<f64>,
    /// The rate of raw durable 1 MiB writes, measured after the catch-up, in 10^6 bytes a second.
    pub disk_mb_per_s: f64,
    /// The rate of one QUIC hop without a broker, from the leader's CPU to the follower's, in 10^6 bytes a second.
    pub link_mb_per_s: f64,
    /// The catch-up rate divided by the lower of the disk and link rates, over all rounds. The other fields are of the
    /// median round.
    pub ratio: Option<Spread>,
    /// Latency of a batch without a catch-up, and during one; null without `--rate`.
    pub latency_us: Option<[LatencySummary; 2]>,
    /// The comparison of the replicas at the end.
    pub copies: ReplicaCounts,
    /// The host on which the run was measured.
    pub host: Host,
}

impl ReplicateReport {
    fn own_ratio(&self) -> Option<f64> {
        Some(self.mb_per_s? / self.disk_mb_per_s.min(self.link_mb_per_s))
    }

    fn is_whole(&self) -> bool {
        self.copies.is_equal() && self.copies.copies == 2
    }
}

pub(crate) fn run_replicate(
    args: &ReplicateArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let plan = plan_cpus(&usable_cpus(), 3, 1);
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        rounds.push(measure(args, &plan, &args.output.work_dir(1)?).map_err(failed)?);
    }
    let ratios: Option<Vec<f64>> = rounds.iter().map(ReplicateReport::own_ratio).collect();
    let key = |it: &ReplicateReport| it.own_ratio().unwrap_or(0.0);
    rounds.sort_by(|a, b| key(a).total_cmp(&key(b)));
    // Report a round with unequal replicas, if there is one, instead of the median round.
    let shown = rounds.iter().position(|it| !it.is_whole());
    let report = ReplicateReport {
        ratio: ratios.map(Spread::of),
        ..rounds.swap_remove(shown.unwrap_or(rounds.len() / 2))
    };
    let rate = report
        .mb_per_s
        .map_or_else(|| "-".to_string(), |rate| format!("{rate:.0}"));
    let mut text = format!(
        "catch-up      {:.0} MB behind, caught up after {:.1} s, at {rate} MB/s\n\
         copies        {} compared with their leader's log, {} records: {} unequal\n",
        report.behind_bytes as f64 / 1e6,
        report.catch_up_s,
        report.copies.copies,
        report.copies.records,
        report.copies.unequal
    );
    if let Some(Spread { median, min, max }) = report.ratio {
        text += &format!(
            "ratio         {median:.2} ({min:.2} to {max:.2}) of the slower of disk ({:.0} MB/s) and link ({:.0} MB/s)\n",
            report.disk_mb_per_s, report.link_mb_per_s
        );
    }
    if let Some([before, beside]) = &report.latency_us {
        text += &format!(
            "publishes     p99 {:.0} us without, {:.0} us beside the catch-up\n",
            before.p99, beside.p99
        );
    }
    args.output
        .finish_with_brokers(out, &text, &report, report.is_whole())
}

fn measure(args: &ReplicateArgs, plan: &CpuPlan, dir: &WorkDir) -> Result<ReplicateReport> {
    let cluster = LoadArgs::of(&["--brokers=3", "--replicas=3", "--direct"])?;
    let mut destination = Destination::start(&cluster, dir.path(), plan)?;
    let mut next_writer = 0;
    let run = random_u64();
    let mut load = |destination: &mut Destination, pace: Pace, duration: Duration| {
        let spec = LoadSpec {
            connections: 4,
            in_flight: 16,
            batch: args.batch,
            payload_bytes: args.payload_bytes as usize,
            pace,
            warmup: Duration::from_millis(200),
            duration,
            first_writer: next_writer,
            ..destination.load_spec(run, plan)
        };
        let report = drive("publish", spec, |_| Ok(()), || destination.check_leader())?;
        next_writer = report.next_writer;
        anyhow::Ok(report)
    };
    let open = args.rate.map(|rate| Pace::of_records(rate, args.batch));
    let before = match open {
        Some(pace) => Some(load(&mut destination, pace, args.duration)?),
        None => None,
    };
    destination.cluster()?.node_mut(FOLLOWER).stop()?;
    let mut behind_bytes = 0;
    while behind_bytes < args.behind {
        let report = load(&mut destination, Pace::Closed, Duration::from_secs(1))?;
        let batches = report.tally.acked;
        behind_bytes += batches * u64::from(args.batch) * args.payload_bytes;
        if batches == 0 {
            bail!("nothing is acknowledged: {:?}", report.tally.reasons);
        }
    }
    wait_until_idle(destination.admins[0].1)?;
    destination.cluster()?.node_mut(FOLLOWER).restart()?;
    let ready = Instant::now();
    let (leader, follower) = (destination.admins[1].1, destination.admins[FOLLOWER].1);
    let thread = std::thread::Builder::new().name("catch-up".into());
    let missing = behind_bytes / args.payload_bytes;
    let watch = thread.spawn(move || watch(leader, follower, ready, missing))?;
    let beside = match open {
        Some(pace) => Some(load(&mut destination, pace, args.duration)?),
        None => None,
    };
    let watched = watch.join().ok();
    let (catch_up, records_per_s) = watched.context("the watch of the catch-up panicked")??;
    destination.wait_caught_up(PATIENCE)?;
    destination.stop()?;
    let copies = compare_replicas(&destination)?;
    let [from, to] = [1, FOLLOWER].map(|node| plan.brokers[node][0]);
    Ok(ReplicateReport {
        schema: "felix-bench/replicate-1".to_string(),
        behind_bytes,
        catch_up_s: catch_up.as_secs_f64(),
        mb_per_s: records_per_s.map(|it| it * args.payload_bytes as f64 / 1e6),
        disk_mb_per_s: baseline::disk(dir.path(), 1 << 20, 2, PROBE)?.mb_per_s,
        link_mb_per_s: baseline::hop(dir.path(), from, to, PROBE)?.mb_per_s,
        ratio: None,
        latency_us: before
            .zip(beside)
            .map(|(a, b)| [a, b].map(|report| report.meter.latency().summary())),
        copies,
        host: describe_host(dir.path(), plan),
    })
}

fn records_taken(follower: SocketAddr) -> Result<u64> {
    Ok(admin::status(follower, admin::TIMEOUT)?.metric("follower_records"))
}

/// Waits until `follower` receives no more records. After a saturating load even the follower that was not stopped
/// lags, and its catch-up would compete for CPU with the measured catch-up.
fn wait_until_idle(follower: SocketAddr) -> Result<()> {
    loop {
        let before = records_taken(follower)?;
        std::thread::sleep(4 * POLL);
        if records_taken(follower)? == before {
            return Ok(());
        }
    }
}

/// Returns the time from `ready` until the leader sees no lag, and the rate (records/s) at which the follower got the
/// `missing` records.
fn watch(
    leader: SocketAddr,
    follower: SocketAddr,
    ready: Instant,
    missing: u64,
) -> Result<(Duration, Option<f64>)> {
    let mut samples: Vec<(Instant, u64)> = Vec::new();
    let mut caught_up_at = None;
    loop {
        let taken = records_taken(follower)?;
        if (1..missing).contains(&taken) {
            samples.push((Instant::now(), taken));
        }
        let is_caught_up = taken >= missing
            && admin::status(leader, admin::TIMEOUT)?
                .reports()
                .all(|core| core.snapshot.replication.lag_records == 0);
        match (is_caught_up, caught_up_at) {
            (false, _) => caught_up_at = None,
            (true, None) => caught_up_at = Some(Instant::now()),
            // The leader's status can be a second old, so the lag must stay zero for longer.
            (true, Some(at)) if at.elapsed() > Duration::from_millis(1500) => {
                let rate = match samples[..] {
                    [first, .., last] => {
                        Some((last.1 - first.1) as f64 / (last.0 - first.0).as_secs_f64())
                    }
                    _ => None,
                };
                return Ok((at.saturating_duration_since(ready), rate));
            }
            (true, Some(_)) => {}
        }
        if ready.elapsed() > PATIENCE {
            bail!("the follower has not caught up after {PATIENCE:?}");
        }
        std::thread::sleep(POLL);
    }
}
