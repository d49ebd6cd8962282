//! `failover`: kills brokers of a cluster on etcd under load, and measures the pause that clients see.

mod operations;

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use clap::{Args, value_parser};
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::Serialize;

use crate::cache_client::CachePlan;
use crate::client::{Gaps, LoadSpec, Progress, Tally, fetch_owners, follow_shard, run_load};
use crate::cluster::{Destination, keep_leaders, read_back};
use crate::cpu::{CpuPlan, plan_cpus, usable_cpus};
use crate::load::{LoadArgs, Verify};
use crate::meter::Spread;
use crate::place::random_u64;
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::schedule::Pace;
use crate::units::parse_rate;
use crate::verify::{Ledger, VerifyCounts};
use crate::wait::{PATIENCE, wait_until};
use operations::{Operation, Pauses};

const BATCH: u32 = 10;
const PAYLOAD_BYTES: usize = 100;
/// If the stream has more shards than this, the load goes to only about this many, evenly spaced.
const LOADED_SHARDS: usize = 64;
/// The least time that the load runs before a kill. A random delay of up to the same length is added.
const LEAD: Duration = Duration::from_millis(500);
/// Answers that arrive this soon after a kill do not prove recovery: the broker may have sent them before it died.
const AFTERMATH: Duration = Duration::from_millis(300);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # Twenty kills; needs etcd on the PATH\n  \
    felix-bench failover\n\n  \
    # How long a broker with thousands of shards takes to be replaced\n  \
    felix-bench failover --shards 10000 --kills 1\n\n\
    Each kill hits the broker that leads the most shards of a quorum stream with three replicas.\n\
    Publishers use another broker; their pause is the longest time a shard acknowledged nothing.\n\
    A subscriber reads from the victim, and asks for the leader again after 250 ms of silence.\n\
    Cache requests, commits, a group and new subscriptions each have a client that does the same,\n\
    on a shard that the victim leads; their pause is the longest time between two successes.")]
pub(crate) struct FailoverArgs {
    /// How many times a broker is killed and started again
    #[arg(long, default_value_t = 20, value_name = "N", value_parser = value_parser!(u32).range(1..=10_000))]
    kills: u32,
    /// Broker processes to start
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = value_parser!(u16).range(3..=16))]
    brokers: u16,
    /// Shards of the stream
    #[arg(long, default_value_t = 12, value_name = "N", value_parser = value_parser!(u32).range(1..=16_384))]
    shards: u32,
    /// Records of 100 bytes a second, in batches of 10
    #[arg(long, default_value = "20k", value_name = "R/s", value_parser = parse_rate)]
    rate: f64,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Debug, Default, Serialize)]
struct Kill {
    node: String,
    shards_led: usize,
    publisher_pause_s: f64,
    subscriber_pause_s: f64,
    operation_pause_s: BTreeMap<Operation, f64>,
    /// Seconds from the kill until every shard was open and had an in-sync replica.
    all_open_s: f64,
}

#[derive(Debug, Serialize)]
struct FailoverReport {
    schema: &'static str,
    kills: Vec<Kill>,
    publisher_pause_s: Spread,
    subscriber_pause_s: Spread,
    operation_pause_s: BTreeMap<Operation, Spread>,
    acknowledged: u64,
    batches: Tally,
    verify: VerifyCounts,
}

struct FailoverRun {
    destination: Destination,
    plan: CpuPlan,
    pace: Pace,
    ledger: Ledger,
    tally: Tally,
    next_writer: u32,
}

pub(crate) fn run_failover(args: &FailoverArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let dir = args.output.work_dir(1)?;
    let report = measure(args, dir.path(), out).map_err(failed)?;
    print(&report, out).map_err(CommandError::failed)?;
    args.output.save(&report).map_err(failed)?;
    write!(out, "{}", crate::report::started_brokers_line()).map_err(CommandError::failed)?;
    let is_whole = report.verify.is_clean() && report.verify.checked >= report.acknowledged;
    Ok(if is_whole { Exit::Done } else { Exit::Damaged })
}

fn measure(
    args: &FailoverArgs,
    dir: &std::path::Path,
    out: &mut dyn Write,
) -> Result<FailoverReport> {
    let cluster = LoadArgs {
        brokers: args.brokers,
        shards: args.shards,
        serve: args.serve.clone(),
        ..LoadArgs::of(&["--replicas=3", "--ack=quorum", "--catalog=etcd"])?
    };
    let cpus = usable_cpus();
    let mut plan = plan_cpus(&cpus, args.brokers.into(), 1);
    // Every broker leads shards in this benchmark, so give each one CPU, round-robin.
    plan.brokers = cpus
        .iter()
        .cycle()
        .take(args.brokers.into())
        .map(|cpu| vec![*cpu])
        .collect();
    let mut run = FailoverRun {
        destination: Destination::start_beside(&cluster, dir, &plan, operations::sharded_spec())?,
        plan,
        pace: Pace::of_records(args.rate, BATCH),
        ledger: Ledger::new(random_u64(), BATCH, args.shards),
        tally: Tally::default(),
        next_writer: 0,
    };
    // Leaders that return to the last victim would leave the next one between its choice and its death.
    keep_leaders(run.destination.cluster()?)?;
    let mut kills = Vec::new();
    for _ in 0..args.kills {
        let kill = run.kill_once()?;
        let others = Spread::of(kill.operation_pause_s.values().copied());
        writeln!(
            out,
            "killed {}, leader of {} shards: publishers paused {:.2} s, subscriber {:.2} s, other operations {:.2} to {:.2} s; all open after {:.2} s",
            kill.node,
            kill.shards_led,
            kill.publisher_pause_s,
            kill.subscriber_pause_s,
            others.min,
            others.max,
            kill.all_open_s
        )?;
        kills.push(kill);
    }
    let acknowledged = run.ledger.acked_records();
    let verify = read_back(&run.destination, run.ledger, Verify::Subscribe)?;
    run.destination.stop()?;
    let spread_of = |operation: &Operation| {
        (
            *operation,
            Spread::of(kills.iter().map(|kill| kill.operation_pause_s[operation])),
        )
    };
    Ok(FailoverReport {
        schema: "felix-bench-failover/1",
        publisher_pause_s: Spread::of(kills.iter().map(|kill| kill.publisher_pause_s)),
        subscriber_pause_s: Spread::of(kills.iter().map(|kill| kill.subscriber_pause_s)),
        operation_pause_s: kills[0].operation_pause_s.keys().map(spread_of).collect(),
        kills,
        acknowledged,
        batches: run.tally,
        verify,
    })
}

impl FailoverRun {
    fn kill_once(&mut self) -> Result<Kill> {
        let owners = fetch_owners(&self.destination.read_plan())?;
        let addrs: Vec<_> = self
            .destination
            .cluster()?
            .nodes()
            .iter()
            .map(|node| node.client_addr())
            .collect();
        let led_by = |node: usize| -> Vec<u32> {
            (0..)
                .zip(&owners)
                .filter(|(_, owner)| **owner == Some(addrs[node]))
                .map(|(shard, _)| shard)
                .collect()
        };
        let victim = (0..addrs.len())
            .max_by_key(|node| led_by(*node).len())
            .context("no broker")?;
        let led = led_by(victim);
        let survivor = (victim + 1) % addrs.len();
        operations::move_to(self.destination.cluster()?, victim)?;
        let pauses = Pauses::new();
        let entry = CachePlan::of(self.destination.cluster()?, survivor)?;
        // Subscribe to the victim's highest-numbered shard, which is the last to get a new leader.
        let watched = *led.last().context("no shard has a leader")?;
        let spaced = (0..self.destination.shards).step_by(owners.len().div_ceil(LOADED_SHARDS));
        let target = &mut self.destination.targets[0];
        target.addr = addrs[survivor];
        target.shards = spaced
            .filter(|shard| *shard != watched)
            .chain([watched])
            .collect();
        let loaded = target.shards.len();

        let spec = LoadSpec {
            connections: 4,
            in_flight: 64,
            batch: BATCH,
            payload_bytes: PAYLOAD_BYTES,
            pace: self.pace,
            // Only an upper bound: the load is stopped once the killed broker is back.
            duration: 10 * PATIENCE,
            first_writer: self.next_writer,
            ..self.destination.load_spec(self.ledger.run(), &self.plan)
        };
        let (acked, read) = (Arc::<Gaps>::default(), Arc::<Gaps>::default());
        let progress = Arc::new(Progress::with_gaps(Arc::clone(&acked)));
        let (reading, from) = (
            self.destination.read_plan(),
            self.ledger.shards()[watched as usize].end_offset,
        );
        let (kill, load, followed, measured) = std::thread::scope(|scope| {
            let load = scope.spawn(|| run_load(spec, Arc::clone(&progress), Arc::default()));
            let follow = scope.spawn(|| {
                follow_shard(
                    reading,
                    watched,
                    from,
                    Arc::clone(&read),
                    Arc::clone(&progress),
                )
            });
            let others = scope.spawn(|| pauses.measure(&entry, &progress));
            let kill = self.kill_and_restart(victim, &pauses, |since| {
                wait_until("progress on every shard", || {
                    ensure!(
                        !load.is_finished() && !follow.is_finished(),
                        "a client ended early"
                    );
                    Ok(acked.moved_since(since) == loaded && read.moved_since(since) == 1)
                })
            });
            progress.end_soon();
            (kill, load.join(), follow.join(), others.join())
        });
        measured.map_err(|_| anyhow!("the clients of the other operations panicked"))??;
        followed.map_err(|_| anyhow!("the subscriber panicked"))??;
        let load = load.map_err(|_| anyhow!("the load generator panicked"))??;
        self.next_writer = load.next_writer;
        self.tally.absorb(&load.tally);
        self.ledger.absorb(load.ledger);
        Ok(Kill {
            all_open_s: kill?.as_secs_f64(),
            node: self
                .destination
                .cluster()?
                .node(victim)
                .node_id()
                .to_string(),
            shards_led: led.len(),
            publisher_pause_s: acked.longest().as_secs_f64(),
            subscriber_pause_s: read.longest().as_secs_f64(),
            operation_pause_s: pauses.longest_s(),
        })
    }

    /// Kills and restarts broker `victim`. Returns the time from the kill until all shards were open again.
    fn kill_and_restart(
        &mut self,
        victim: usize,
        pauses: &Pauses,
        await_progress: impl Fn(Instant) -> Result<()>,
    ) -> Result<Duration> {
        let cluster = self.destination.cluster()?;
        let await_operations = |since| {
            wait_until("progress", || Ok(pauses.waiting_since(since).is_none())).with_context(
                || {
                    let waiting = pauses.waiting_since(since).map(Operation::label);
                    format!("no {} succeeded", waiting.unwrap_or("operation"))
                },
            )
        };
        await_progress(Instant::now())?;
        await_operations(Instant::now())?;
        std::thread::sleep(LEAD + LEAD * (random_u64() % 100) as u32 / 100);
        let killed = Instant::now();
        cluster.node_mut(victim).kill()?;
        let settled = Instant::now() + AFTERMATH;
        await_progress(settled)?;
        cluster.etcd().context("no etcd")?.wait_in_sync(PATIENCE)?;
        let all_open = killed.elapsed();
        await_operations(settled)?;
        cluster.node_mut(victim).start()?;
        cluster.node_mut(victim).wait_ready()?;
        await_progress(Instant::now() + LEAD)?;
        Ok(all_open)
    }
}

fn print(report: &FailoverReport, out: &mut dyn Write) -> std::io::Result<()> {
    let others = report
        .operation_pause_s
        .iter()
        .map(|(it, pause)| (it.label(), pause));
    for (who, pause) in [
        ("publishers", &report.publisher_pause_s),
        ("subscriber", &report.subscriber_pause_s),
    ]
    .into_iter()
    .chain(others)
    {
        writeln!(
            out,
            "{who:<16} pause: median {:.2} s, worst {:.2} s",
            pause.median, pause.max
        )?;
    }
    let (batches, verify) = (&report.batches, &report.verify);
    writeln!(
        out,
        "outcomes      {} records acknowledged; batches: {} unknown, {} refused",
        report.acknowledged, batches.unknown, batches.refusals
    )?;
    writeln!(out, "verification  {}", verify.summary())?;
    verify
        .findings
        .iter()
        .try_for_each(|finding| writeln!(out, "              {finding}"))
}
