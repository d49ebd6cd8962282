//! The `tenants` command: a *noisy* tenant overloads the brokers with one request type at a time, while a *quiet*
//! tenant publishes at a fixed rate and measures its latency.

pub(crate) mod kinds;
mod noise;
mod scene;

use std::collections::BTreeMap;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow};
use clap::builder::PossibleValuesParser;
use clap::{Args, value_parser};
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::Serialize;

use crate::cache_client::CachePlan;
use crate::client::{LoadSpec, Tally, run_load};
use crate::cluster::Destination;
use crate::cpu::{CpuPlan, CpuShare, plan_cpus, usable_cpus};
use crate::meter::Spread;
use crate::place::random_u64;
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::schedule::Pace;
use crate::units::{parse_bytes, parse_duration, parse_rate};
use kinds::{Data, KINDS, Kind};
use noise::{Achieved, Control};
use scene::{BROKERS, LEADER};

/// The quiet tenant publishes for this long before each measurement.
const WARMUP: Duration = Duration::from_millis(300);
/// The time that the brokers get after a round to finish the noisy tenant's requests.
const SETTLE: Duration = Duration::from_millis(100);
/// Without `--max-ratio`, the summary counts the kinds that raise the p99 more than this, but they pass.
const NOTABLE_RATIO: f64 = 3.0;
/// The longest wait for the noisy tenant's first answer, which proves that its requests are reaching a broker.
const FIRST_ANSWER: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # Every kind; needs etcd on the PATH\n  \
    felix-bench tenants --mtu 1500\n\n  \
    # Large values alone\n  \
    felix-bench tenants --kinds get-large,put-large --large-bytes 4MiB\n\n\
    Three brokers on etcd hold both tenants. The quiet one publishes single records to a quorum stream \
    with a shard on each. The noisy one sends without waiting on 4 connections, one of which reads nothing, \
    to its leader and, where requests are forwarded, to another broker. The exit status is 1 if the quiet \
    tenant sees an error, a leader changes, memory exceeds the documented bound, or a p99 exceeds --max-ratio.")]
pub(crate) struct TenantsArgs {
    /// Kinds of requests of the noisy tenant [default: all]
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = PossibleValuesParser::new(KINDS.map(|it| it.name)))]
    kinds: Vec<String>,
    /// Records a second that the quiet tenant publishes, each of 100 bytes
    #[arg(long, default_value = "1k", value_name = "R/s", value_parser = parse_rate)]
    rate: f64,
    /// Length of each measurement, without and with the noisy tenant
    #[arg(long, default_value = "1s", value_name = "TIME", value_parser = parse_duration)]
    duration: Duration,
    /// Measurements of each kind; their median counts
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// Size of the noisy tenant's large values and records
    #[arg(long, default_value = "1MiB", value_name = "BYTES", value_parser = parse_large_bytes)]
    large_bytes: u64,
    /// Keys in the noisy tenant's cache
    #[arg(long, default_value_t = 300_000, value_name = "N", value_parser = value_parser!(u64).range(1..=3_000_000))]
    keys: u64,
    /// Highest p99 of the quiet tenant that passes, as a multiple of its p99 alone [default: no limit]
    #[arg(long, value_name = "RATIO")]
    max_ratio: Option<f64>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: ServeArgs,
}

fn parse_large_bytes(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text)?;
    (bytes <= 10 << 20)
        .then_some(bytes)
        .ok_or_else(|| "at most 10MiB".into())
}

#[derive(Debug, Serialize)]
struct Row {
    kind: &'static str,
    forwarded: bool,
    p99_alone_us: Spread,
    p99_us: Spread,
    /// The median of `p99_us` divided by that of `p99_alone_us`.
    p99_ratio: f64,
    /// The total of the quiet tenant's refused publishes, unknown outcomes and lost connections.
    errors: u64,
    reasons: BTreeMap<String, u64>,
    leader_changes: usize,
    /// The highest resident size of any broker since its start.
    peak_memory_bytes: u64,
    noise: Achieved,
    /// The noisy tenant's answers a second, refusals aside: alone, and beside the quiet tenant.
    noisy_alone_per_s: Spread,
    noisy_per_s: Spread,
    /// `noisy_per_s` divided by `noisy_alone_per_s`, round by round. Null if it was never served alone.
    noisy_keeps: Option<Spread>,
}

#[derive(Debug, Serialize)]
struct Report {
    schema: &'static str,
    rate: f64,
    large_bytes: u64,
    keys: u64,
    max_ratio: f64,
    /// Whether a `p99_ratio` above `max_ratio` fails the run.
    max_ratio_applies: bool,
    memory_bound_bytes: u64,
    kinds: Vec<Row>,
    passed: bool,
}

struct Run<'a> {
    args: &'a TenantsArgs,
    quiet: Destination,
    plan: CpuPlan,
    data: Arc<Data>,
    /// Rounds so far. Each round numbers the noisy tenant's requests from `rounds_run << 32`, so no number repeats.
    rounds_run: u64,
}

pub(crate) fn run_tenants(args: &TenantsArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let dir = args.output.work_dir(1)?;
    let report = measure(args, dir.path(), out).map_err(failed)?;
    args.output.save(&report).map_err(failed)?;
    write!(out, "{}", crate::report::started_brokers_line()).map_err(CommandError::failed)?;
    Ok(if report.passed {
        Exit::Done
    } else {
        Exit::Failed
    })
}

fn measure(args: &TenantsArgs, dir: &std::path::Path, out: &mut dyn Write) -> Result<Report> {
    let cpus = usable_cpus();
    let mut plan = plan_cpus(&cpus, BROKERS, 1);
    // Broker 0 leads the noisy tenant's shards and is the busiest, so it gets its own CPU if there is more than one.
    let others = || cpus.iter().skip(usize::from(cpus.len() > 1)).cycle();
    plan.brokers = cpus
        .iter()
        .take(1)
        .chain(others())
        .take(BROKERS)
        .map(|cpu| vec![*cpu])
        .collect();
    let mut run = Run {
        args,
        quiet: scene::start(dir, &plan, &args.serve.serve_flags)?,
        plan,
        data: Arc::new(Data::new(args.keys, args.large_bytes as usize)),
        rounds_run: 0,
    };
    let bound = scene::memory_bound_bytes();
    scene::cap_memory(run.quiet.cluster()?, bound)?;
    noise::fill(&CachePlan::of(run.quiet.cluster()?, LEADER)?, &run.data)?;
    run.publish(&mut Tally::default())?;
    let mut rows = Vec::new();
    for kind in KINDS
        .into_iter()
        .filter(|it| args.kinds.is_empty() || args.kinds.iter().any(|name| name == it.name))
    {
        for forwarded in [false, true]
            .into_iter()
            .filter(|it| !it || kind.is_forwardable)
        {
            let row = run.measure_kind(kind, forwarded)?;
            print(&row, rows.is_empty(), out)?;
            rows.push(row);
        }
    }
    run.quiet.stop()?;
    let count = |is_bad: &dyn Fn(&Row) -> bool| rows.iter().filter(|it| is_bad(it)).count();
    let max_ratio = args.max_ratio.unwrap_or(NOTABLE_RATIO);
    let slow = count(&|it| it.p99_ratio > max_ratio);
    let harmed = count(&|it| it.errors > 0 || it.leader_changes > 0);
    let silent = count(&|it| it.noise.answers == 0);
    if silent > 0 {
        writeln!(
            out,
            "{silent} kinds got no answer and prove nothing: the noisy client runs only on idle CPUs, so stop other work"
        )?;
    }
    let peak = rows
        .iter()
        .map(|it| it.peak_memory_bytes)
        .max()
        .unwrap_or(0);
    writeln!(
        out,
        "of {} kinds, {slow} raised the p99 more than {} times and {harmed} caused errors or leader changes; peak memory {} MiB of a bound of {} MiB",
        rows.len(),
        max_ratio,
        peak >> 20,
        bound >> 20
    )?;
    Ok(Report {
        schema: "felix-bench-tenants/1",
        rate: args.rate,
        large_bytes: args.large_bytes,
        keys: args.keys,
        max_ratio,
        max_ratio_applies: args.max_ratio.is_some(),
        memory_bound_bytes: bound,
        passed: (slow == 0 || args.max_ratio.is_none()) && harmed + silent == 0 && peak <= bound,
        kinds: rows,
    })
}

impl Run<'_> {
    /// One measurement of the quiet tenant. Returns its p99 in microseconds.
    fn publish(&self, tally: &mut Tally) -> Result<f64> {
        let spec = LoadSpec {
            in_flight: 1024,
            payload_bytes: 100,
            pace: Pace::Open {
                batches_per_s: self.args.rate,
            },
            warmup: WARMUP,
            duration: self.args.duration,
            cpu: None,
            share: CpuShare::ComesSoon,
            ..self.quiet.load_spec(random_u64(), &self.plan)
        };
        let load = run_load(spec, Arc::default(), Arc::default())?;
        tally.absorb(&load.tally);
        Ok(load.meter.latency().summary().p99)
    }

    fn measure_kind(&mut self, kind: Kind, forwarded: bool) -> Result<Row> {
        let leaders = scene::leaders(self.quiet.cluster()?)?;
        let node = (LEADER + usize::from(forwarded)) % BROKERS;
        let plan = CachePlan::of(self.quiet.cluster()?, node)?;
        let (mut tally, mut achieved) = (Tally::default(), Achieved::default());
        let (mut alone, mut beside, mut rates) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..self.args.rounds {
            alone.push(self.publish(&mut tally)?);
            self.rounds_run += 1;
            let (control, data, first) = (
                Control::default(),
                Arc::clone(&self.data),
                self.rounds_run << 32,
            );
            let (p99, noise) = std::thread::scope(|scope| {
                let (answered, first_answer) = std::sync::mpsc::sync_channel(1);
                let noise =
                    scope.spawn(|| noise::make(&plan, kind, data, first, &control, answered));
                // Ignore a timeout: the report shows that this kind of request got no answer.
                let _ = first_answer.recv_timeout(FIRST_ANSWER);
                // The noisy tenant runs alone before and after, since its rate drifts as the brokers' queues fill.
                let pause = || std::thread::sleep(self.args.duration / 2);
                std::thread::sleep(WARMUP);
                let (before, ()) = served_per_s(&control, pause);
                let (shared, p99) = served_per_s(&control, || self.publish(&mut tally));
                let (after, ()) = served_per_s(&control, pause);
                rates.push(((before + after) / 2.0, shared));
                control.is_over.store(true, Ordering::Relaxed);
                (p99, noise.join())
            });
            self.quiet.check_alive()?;
            beside.push(p99?);
            achieved.absorb(noise.map_err(|_| anyhow!("the noisy client panicked"))??);
            std::thread::sleep(SETTLE);
        }
        let now = scene::leaders(self.quiet.cluster()?)?;
        let (alone, beside) = (Spread::of(alone), Spread::of(beside));
        let served = rates.iter().filter(|it| it.0 > 0.0);
        let keeps: Vec<f64> = served.map(|(alone, shared)| shared / alone).collect();
        Ok(Row {
            kind: kind.name,
            forwarded,
            p99_ratio: beside.median / alone.median,
            p99_alone_us: alone,
            p99_us: beside,
            errors: tally.refusals + tally.unknown + tally.connections_lost,
            reasons: tally.reasons,
            leader_changes: leaders
                .iter()
                .filter(|(shard, node)| now.get(*shard) != Some(node))
                .count(),
            peak_memory_bytes: scene::peak_bytes(self.quiet.cluster()?),
            noise: achieved,
            noisy_alone_per_s: Spread::of(rates.iter().map(|it| it.0)),
            noisy_per_s: Spread::of(rates.iter().map(|it| it.1)),
            noisy_keeps: (!keeps.is_empty()).then(|| Spread::of(keeps)),
        })
    }
}

/// Runs `work`, and returns the rate at which the noisy tenant was served meanwhile.
fn served_per_s<T>(noise: &Control, work: impl FnOnce() -> T) -> (f64, T) {
    let (started, before) = (Instant::now(), noise.served.load(Ordering::Relaxed));
    let result = work();
    let served = noise.served.load(Ordering::Relaxed) - before;
    (served as f64 / started.elapsed().as_secs_f64(), result)
}

fn print(row: &Row, is_first: bool, out: &mut dyn Write) -> std::io::Result<()> {
    let path = if row.forwarded { ", forwarded" } else { "" };
    let keeps = row.noisy_keeps.map(|it| format!("{:.2}", it.median));
    let line = crate::report::Row::default()
        .name("noise", 26, &format!("{}{path}", row.kind))
        .number("alone ms", 9, 2, row.p99_alone_us.median / 1e3)
        .number("p99 ms", 9, 2, row.p99_us.median / 1e3)
        .number("ratio", 6, 1, row.p99_ratio)
        .cell("errors", 7, row.errors)
        .cell("leaders", 8, row.leader_changes)
        .cell("peak MiB", 8, row.peak_memory_bytes >> 20)
        .cell("answers", 9, row.noise.answers)
        .cell("refused", 8, row.noise.refused)
        .cell("noisy keeps", 11, keeps.as_deref().unwrap_or("-"));
    writeln!(out, "{}", line.render(is_first))?;
    row.reasons
        .iter()
        .try_for_each(|(reason, count)| writeln!(out, "    {count} times: {reason}"))
}
