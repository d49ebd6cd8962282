//! `lose`: kills a shard's owner while forwards are in flight. Measures how long the ingress takes to detect the lost
//! connection, and then to answer all pending requests.

use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_server::local_cluster::Cluster;
use serde::{Deserialize, Serialize};

use crate::client::{LoadSpec, Progress, run_load};
use crate::cluster::{Destination, read_back_shard};
use crate::cpu::{plan_cpus, usable_cpus};
use crate::load::LoadArgs;
use crate::meter::Spread;
use crate::metrics::metric;
use crate::place::random_u64;
use crate::report::checked;
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::units::{parse_bytes, parse_duration};
use crate::verify::Ledger;
use crate::wait::{PATIENCE, wait_until};

/// The broker that forwards, and the one that is killed.
const INGRESS: usize = 0;
const OWNER: usize = 1;
/// The load runs this long before the kill.
const LEAD: Duration = Duration::from_secs(1);
/// Metrics of the ingress. `LOSSES` counts lost links, and `RELEASED` the forwards that were pending on them. `RELEASE`
/// sums the seconds from each loss until the clients of those forwards were answered.
const LOSSES: &str = "felix_link_loss_release_seconds_count";
const RELEASE: &str = "felix_link_loss_release_seconds_sum";
const RELEASED: &str = "felix_forwards_unknown_total{cause=\"connection_lost\"}";

/// Flags of `lose`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Five kills with 256 forwards in flight\n  \
    felix-bench lose\n\n  \
    # A dead peer is noticed sooner\n  \
    felix-bench lose --connections 16 --in-flight 64 -- --peer-idle-timeout-ms 1000 --peer-keep-alive-ms 250\n\n\
    Detection is the silence the brokers are told to tolerate (peer-idle-timeout-ms); release is what\n\
    the broker itself takes from there until the last waiting request is answered.")]
pub(crate) struct LoseArgs {
    /// How many times the owner is killed
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Client connections
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub connections: u16,
    /// Most batches in flight on each connection
    #[arg(long, default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub in_flight: u16,
    /// Records of a batch
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Size of a record
    #[arg(long, default_value = "100", value_parser = parse_bytes)]
    pub payload_bytes: u64,
    /// The load goes on for this long after the owner is back
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    pub after: Duration,
    /// Where the brokers' data and the JSON report are written.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Extra flags for the brokers.
    #[command(flatten)]
    pub serve: ServeArgs,
}

/// The measurements for one kill of the owner.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Loss {
    /// From the kill until the ingress had declared the connection lost; accurate to a few milliseconds.
    pub detected_ms: f64,
    /// From the detection until the last pending request was answered, as the ingress measured it.
    pub release_ms: f64,
    /// Forwards that were pending at the ingress when it detected the loss.
    pub released: u64,
    /// From the restarted owner being ready until the first new acknowledgement.
    pub back_ms: f64,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoseReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Every kill.
    pub losses: Vec<Loss>,
    /// The time to answer pending requests, over all kills.
    pub release_ms: Spread,
    /// The time to detect the loss, over all kills.
    pub detected_ms: Spread,
    /// Batches of unknown outcome, as the clients were told.
    pub unknown: u64,
    /// Records read back.
    pub checked: u64,
    /// Whether the records read back match the acknowledgements.
    pub clean: bool,
    /// Descriptions of the first mismatches between the records read back and the acknowledgements.
    pub findings: Vec<String>,
}

pub(crate) fn run_lose(args: &LoseArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let report = measure(args).map_err(failed)?;
    let text = render(&report);
    args.output
        .finish_with_brokers(out, &text, &report, report.clean)
}

fn measure(args: &LoseArgs) -> Result<LoseReport> {
    let mut cluster_args = LoadArgs::of(&[])?;
    cluster_args.serve = args.serve.clone();
    let plan = plan_cpus(&usable_cpus(), 2, 1);
    let dir = args.output.work_dir(1)?;
    let mut destination = Destination::start(&cluster_args, dir.path(), &plan)?;
    let run = random_u64();
    let mut ledger = Ledger::new(run, args.batch, destination.shards);
    let (mut losses, mut unknown, mut next_writer) = (Vec::new(), 0, 0);
    for _ in 0..args.rounds {
        let spec = LoadSpec {
            connections: usize::from(args.connections),
            in_flight: usize::from(args.in_flight),
            batch: args.batch,
            payload_bytes: args.payload_bytes as usize,
            // Only an upper bound: the load is stopped when the round is over.
            duration: 4 * PATIENCE,
            first_writer: next_writer,
            ..destination.load_spec(run, &plan)
        };
        let (cluster, progress) = (destination.cluster()?, Arc::new(Progress::default()));
        let (loss, load) = std::thread::scope(|scope| {
            let load = scope.spawn(|| run_load(spec, progress.clone(), Arc::default()));
            let loss = lose_once(cluster, &progress, args.after, || load.is_finished());
            progress.end_soon();
            (loss, load.join())
        });
        let load = load.ok().context("the load generator panicked")??;
        losses.push(loss?);
        unknown += load.tally.unknown;
        next_writer = load.next_writer;
        ledger.absorb(load.ledger);
    }
    destination.stop()?;
    let counts = read_back_shard(&destination, &ledger, 0)?;
    Ok(LoseReport {
        schema: "felix-bench-lose/1".into(),
        release_ms: Spread::of(losses.iter().map(|loss| loss.release_ms)),
        detected_ms: Spread::of(losses.iter().map(|loss| loss.detected_ms)),
        losses,
        unknown,
        checked: counts.checked,
        clean: counts.is_clean(),
        findings: counts.findings,
    })
}

/// Kills and restarts the owner under load, and measures how the ingress reacts.
fn lose_once(
    cluster: &mut Cluster,
    progress: &Progress,
    after: Duration,
    has_ended: impl Fn() -> bool,
) -> Result<Loss> {
    let acked = |least: u64, what: &str| {
        wait_until(what, || {
            if has_ended() {
                bail!("the load ended early");
            }
            Ok(progress.records() > least)
        })
    };
    acked(0, "a first answer")?;
    std::thread::sleep(LEAD);
    let text = cluster.node(INGRESS).metrics()?;
    let before = [LOSSES, RELEASE, RELEASED].map(|name| metric(&text, name));
    let killed = Instant::now();
    cluster.node_mut(OWNER).kill()?;
    wait_until("the loss of the connection", || {
        let text = cluster.node(INGRESS).metrics()?;
        Ok(metric(&text, LOSSES) > before[0])
    })?;
    let detected = killed.elapsed();
    cluster.node_mut(OWNER).start()?;
    cluster.node_mut(OWNER).wait_ready()?;
    let ready = Instant::now();
    acked(progress.records(), "records taken again")?;
    let back = ready.elapsed();
    // Read the metrics again: when `LOSSES` first rose, `RELEASE` and `RELEASED` may not have been updated yet.
    let text = cluster.node(INGRESS).metrics()?;
    let now = [LOSSES, RELEASE, RELEASED].map(|name| metric(&text, name));
    std::thread::sleep(after);
    Ok(Loss {
        detected_ms: detected.as_secs_f64() * 1e3,
        release_ms: (now[1] - before[1]) / (now[0] - before[0]) * 1e3,
        released: (now[2] - before[2]) as u64,
        back_ms: back.as_secs_f64() * 1e3,
    })
}

fn render(report: &LoseReport) -> String {
    let mut text = String::new();
    for loss in &report.losses {
        text += &format!(
            "lost      after {:.0} ms   {} requests released in {:.3} ms   publishes resumed {:.0} ms after the owner was ready\n",
            loss.detected_ms, loss.released, loss.release_ms, loss.back_ms
        );
    }
    let (release, detected) = (&report.release_ms, &report.detected_ms);
    text += &format!(
        "release   {:.3} ms ({:.3} to {:.3})   detection {:.0} ms ({:.0} to {:.0})\n",
        release.median, release.min, release.max, detected.median, detected.min, detected.max
    );
    let checked = checked(report.checked, report.clean);
    text += &format!("outcomes  {} batches unknown; {checked}\n", report.unknown);
    for finding in &report.findings {
        text += &format!("          {finding}\n");
    }
    text
}
