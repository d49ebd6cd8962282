//! The `beside` command: measures the latency of small forwarded publishes, first alone and then while batches of
//! nearly 16 MiB saturate the same link from the ingress broker to the leader.

mod stages;

use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::{Deserialize, Serialize};

use crate::client::{LoadReport, LoadSpec, Progress, run_load};
use crate::cluster::{Destination, read_back_shard};
use crate::cpu::{CpuPlan, CpuShare, plan_cpus, usable_cpus};
use crate::load::LoadArgs;
use crate::meter::{LatencySummary, Spread};
use crate::place::random_u64;
use crate::report::{checked, percentiles};
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::units::parse_duration;
use crate::verify::Ledger;
use stages::{Histograms, Stages, stages};

/// The record size of the large batches. Fifteen such records nearly reach the size limit of a client frame.
const LARGE_RECORD_BYTES: usize = 1 << 20;
const LARGE_BATCH: u32 = 15;
/// The shard of the small publishes, and that of the large batches.
const SMALL_SHARD: u32 = 0;
const LARGE_SHARD: u32 = 1;
/// The large load begins this long before the small one is measured and ends as long after it.
const LEAD: Duration = Duration::from_millis(500);

/// Flags of `beside`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Three rounds: small publishes alone, then beside large batches\n  \
    felix-bench beside\n\n  \
    # More of both\n  \
    felix-bench beside --rounds 5 --small-in-flight 8 --large-in-flight 4 --json beside.json\n\n\
    Both go to one broker, which forwards them over one connection to the owner of both shards. The\n\
    ratio is the 99th percentile beside the large batches by that of the same round without them.")]
pub(crate) struct BesideArgs {
    /// Length of each measurement
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Rounds of both measurements
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub rounds: u32,
    /// Bytes of a small record
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u64).range(28..=65_536))]
    pub small_bytes: u64,
    /// Most small publishes in flight
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub small_in_flight: u16,
    /// Most large batches in flight
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub large_in_flight: u16,
    /// Send the large batches at normal priority; otherwise they use only idle CPU time, which a busy host lacks
    #[arg(long)]
    pub equal_priority: bool,
    /// The paths of the brokers' data and of the JSON report.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Extra flags for the brokers.
    #[command(flatten)]
    pub serve: ServeArgs,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BesideRound {
    /// Latency of small publishes without other load.
    pub alone_us: LatencySummary,
    /// Latency of small publishes while large batches are sent.
    pub beside_us: LatencySummary,
    /// Throughput of the large batches.
    pub large_mb_per_s: f64,
    /// Acknowledged records of large batches, including those of the warm-up.
    pub large_records: u64,
    /// Acknowledged small publishes without other load, including those of the warm-up.
    pub alone_records: u64,
    /// The same while large batches are sent.
    pub beside_records: u64,
    /// The small publishes' latency split into client, ingress, link and owner, without other load.
    pub alone_stages: Stages,
    /// The same split of the small publishes' latency while large batches are sent.
    pub beside_stages: Stages,
}

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct BesideReport {
    /// The name and version of the report's format.
    pub schema: String,
    /// Every round.
    pub rounds: Vec<BesideRound>,
    /// The median and range of the rounds' ratios `beside_us.p99 / alone_us.p99`.
    pub p99_ratio: Spread,
    /// Records read back.
    pub checked: u64,
    /// Whether the records read back match the acknowledgements.
    pub clean: bool,
}

pub(crate) fn run_beside(args: &BesideArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let report = measure(args).map_err(failed)?;
    let text = render(&report);
    args.output
        .finish_with_brokers(out, &text, &report, report.clean)
}

fn measure(args: &BesideArgs) -> anyhow::Result<BesideReport> {
    let mut cluster_args = LoadArgs::of(&["--shards=2"])?;
    cluster_args.serve = args.serve.clone();
    let plan = plan_cpus(&usable_cpus(), 2, 1);
    let dir = args.output.work_dir(1)?;
    let mut destination = Destination::start(&cluster_args, dir.path(), &plan)?;
    let mut run = BesideRun {
        args,
        plan: &plan,
        run: random_u64(),
        next_writer: 0,
    };
    let mut small_ledger = Ledger::new(run.run, 1, destination.shards);
    let mut large_ledger = Ledger::new(run.run, LARGE_BATCH, destination.shards);
    let mut rounds = Vec::new();
    for _ in 0..args.rounds {
        let cluster = destination.own.as_ref().context("no cluster of our own")?;
        let before = Histograms::take(cluster)?;
        let alone = run.small(&destination)?;
        let between = Histograms::take(cluster)?;
        let (beside, large) = run.beside(&destination)?;
        let after = Histograms::take(cluster)?;
        let alone_us = alone.meter.latency().summary();
        let beside_us = beside.meter.latency().summary();
        rounds.push(BesideRound {
            alone_stages: stages(&before, &between, alone_us.p50),
            beside_stages: stages(&between, &after, beside_us.p50),
            alone_us,
            beside_us,
            large_records: large.tally.acked * u64::from(LARGE_BATCH),
            alone_records: alone.tally.acked,
            beside_records: beside.tally.acked,
            large_mb_per_s: large.meter.bytes() as f64 / large.meter.seconds() / 1e6,
        });
        small_ledger.absorb(alone.ledger);
        small_ledger.absorb(beside.ledger);
        large_ledger.absorb(large.ledger);
        destination.check_alive()?;
    }
    destination.stop()?;
    let (mut checked, mut clean) = (0, true);
    for (ledger, shard) in [(small_ledger, SMALL_SHARD), (large_ledger, LARGE_SHARD)] {
        let counts = read_back_shard(&destination, &ledger, shard)?;
        checked += counts.checked;
        clean &= counts.is_clean();
    }
    let ratios = rounds
        .iter()
        .map(|round: &BesideRound| round.beside_us.p99 / round.alone_us.p99.max(1e-3));
    Ok(BesideReport {
        schema: "felix-bench-beside/1".into(),
        p99_ratio: Spread::of(ratios),
        rounds,
        checked,
        clean,
    })
}

struct BesideRun<'a> {
    args: &'a BesideArgs,
    plan: &'a CpuPlan,
    run: u64,
    next_writer: u32,
}

impl BesideRun<'_> {
    fn spec(&mut self, destination: &Destination, shard: u32) -> LoadSpec {
        let mut target = destination.targets[0].clone();
        target.shards = vec![shard];
        // Records carry the id of their writer. Give each load its own range of writer ids.
        let first_writer = self.next_writer;
        self.next_writer += 16;
        LoadSpec {
            targets: vec![target],
            warmup: LEAD,
            first_writer,
            ..destination.load_spec(self.run, self.plan)
        }
    }

    fn small(&mut self, destination: &Destination) -> anyhow::Result<LoadReport> {
        let spec = LoadSpec {
            in_flight: self.args.small_in_flight.into(),
            payload_bytes: self.args.small_bytes as usize,
            duration: self.args.duration,
            share: CpuShare::ComesSoon,
            ..self.spec(destination, SMALL_SHARD)
        };
        Ok(run_load(spec, Arc::default(), Arc::default())?)
    }

    fn beside(&mut self, destination: &Destination) -> anyhow::Result<(LoadReport, LoadReport)> {
        let large = LoadSpec {
            in_flight: self.args.large_in_flight.into(),
            batch: LARGE_BATCH,
            payload_bytes: LARGE_RECORD_BYTES,
            duration: self.args.duration + 2 * LEAD,
            share: if self.args.equal_priority {
                CpuShare::Usual
            } else {
                CpuShare::GivesWay
            },
            ..self.spec(destination, LARGE_SHARD)
        };
        let (progress, stop) = (Arc::<Progress>::default(), Arc::<AtomicBool>::default());
        std::thread::scope(|scope| {
            let load = scope.spawn(|| run_load(large, progress.clone(), stop.clone()));
            while progress.records() == 0 && !load.is_finished() {
                std::thread::sleep(Duration::from_millis(1));
            }
            let small = self.small(destination);
            stop.store(small.is_err(), Ordering::Relaxed);
            let large = load.join().ok().context("the load generator panicked")?;
            Ok((small?, large?))
        })
    }
}

fn medians(stages: &Stages) -> String {
    format!(
        "medians: client {:.0} us, ingress {:.0} us, link {:.0} us, owner {:.0} us",
        stages.client_us, stages.ingress_us, stages.link_us, stages.owner_us
    )
}

fn render(report: &BesideReport) -> String {
    let mut text = String::new();
    for round in &report.rounds {
        let [alone, beside] = [&round.alone_us, &round.beside_us].map(percentiles);
        let large = round.large_mb_per_s;
        text += &format!("alone     {alone}\n");
        text += &format!("          {}\n", medians(&round.alone_stages));
        text += &format!("beside    {beside}   ({large:.0} MB/s of large batches)\n");
        text += &format!("          {}\n", medians(&round.beside_stages));
    }
    let (ratio, checked) = (
        report.p99_ratio.text(2),
        checked(report.checked, report.clean),
    );
    text + &format!("p99       {ratio} of that alone; {checked}\n")
}
