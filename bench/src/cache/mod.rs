//! The `cache` command: runs gets, puts, deletes and counter adds, checks the answers, and compares a get's latency
//! with bare QUIC round trips (echoes). Flags select two other measurements: puts against publishes, and watch latency.

mod args;
mod check;
mod load;
mod passes;
mod puts;
mod report;
mod watchers;

pub(crate) use args::{CacheArgs, Mix};
pub(crate) use check::CacheVerify;
pub(crate) use report::CacheReport;

use std::cell::RefCell;
use std::io::Write;
use std::path::Path;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::wire::client::messages::OwnedKind;
use felix_uring_server::local_cluster::{Cluster, ShardedSpec};

use crate::cache_client::{CachePlan, connect};
use crate::client::{ReadPlan, Target, connected, load_failed};
use crate::cluster::{choose_program, spec_of_own, stop_cleanly};
use crate::cpu::{CpuPlan, plan_cpus, resident_bytes, thread_cpu_seconds, usable_cpus};
use crate::interrupt;
use crate::load::OWN_STREAM;
use crate::meter::Latency;
use crate::metrics::metric;
use crate::place::random_u64;
use crate::remote::{Remote, RemoteArgs};
use crate::report::{BrokerFacts, WithCluster, describe_host, ended_early};
use crate::run_args::failed;
use crate::runtime::{block_on, block_on_cpu};
use crate::transport::{ServerProcess, Shape, Side, measure};
use load::{EarlyEnd, Measured};
use passes::{CompactionEffect, effect_of};
use report::{CacheMemory, CacheRecovery};

/// How many times echoes and single gets alternate, so that a change in the host's speed affects both.
const PROBE_ROUNDS: usize = 3;
/// The approximate size of a request or an answer without its value.
const MESSAGE_BYTES: usize = 200;

pub(crate) fn run_cache(args: &CacheArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    args.check()?;
    let plan = plan_cpus(
        &usable_cpus(),
        usize::from(args.brokers),
        usize::from(args.cores_per_broker),
    );
    let dir = args.output.work_dir(usize::from(args.cores_per_broker))?;
    if args.beside_publishes {
        let report = puts::run(args, &plan, dir.path()).map_err(failed)?;
        return args
            .output
            .finish_with_brokers(out, &report.render(), &report, true);
    }
    if let Some(watchers) = args.watchers {
        let report = watchers::run(args, watchers as usize, &plan, dir.path()).map_err(failed)?;
        return args
            .output
            .finish_with_brokers(out, &report.render(), &report, true);
    }
    finish(
        args,
        &on_own_cluster(args, &plan, dir.path()).map_err(failed)?,
        out,
    )
}

/// Runs `cache` against the running cluster that `--addr` names.
pub(crate) fn run_cache_on(
    args: &CacheArgs,
    remote: &RemoteArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    args.check()?;
    let remote = Remote::connect(remote, OwnedKind::Cache).map_err(load_failed)?;
    let shards = remote.layout.owners.len() as u32;
    let mut targets = remote.targets(args.direct).map_err(load_failed)?;
    // List every shard for each broker, because a connection to any broker carries requests for all keys.
    targets
        .iter_mut()
        .for_each(|target| target.shards = (0..shards).collect());
    let targets = connected(&targets, args.connections.min(args.in_flight));
    let key_prefix = format!("felix-bench-{:016x}", random_u64());
    let plan_of = |target: &Target| CachePlan {
        broker: ReadPlan {
            addr: target.addr,
            ..remote.plan.clone()
        },
        key_prefix: key_prefix.clone(),
    };
    let plans: Vec<_> = targets.iter().map(plan_of).collect();
    let cpus = CpuPlan::without_brokers();
    interrupt::watch()?;
    let outcome = block_on_cpu(cpus.client, async || {
        drive(args, &plans, &plans[0], Vec::new()).await
    });
    if let Err(error) = block_on(load::delete_keys(&plans[0], args.keys)) {
        eprintln!("felix-bench: warning: keys that begin with {key_prefix} may remain: {error:#}");
    }
    let outcome = outcome.map_err(failed)?;
    let warnings = outcome.warnings();
    let mut args = args.clone();
    args.duration = outcome
        .early_end
        .as_ref()
        .map_or(args.duration, |end| end.measured);
    let mut report = report::make(&args, outcome, describe_host(Path::new(""), &cpus));
    let workload = &mut report.workload;
    workload.mode = remote.layout.mode(targets).into();
    workload.brokers = remote.layout.brokers.len() as u64;
    workload.cores_per_broker = remote.cores_per_broker();
    workload.shards = shards.into();
    workload.broker_flags.clear();
    let run = WithCluster {
        report,
        cluster: remote.facts(),
        caveats: remote.caveats(&["memory"], warnings),
    };
    finish(&args, &run, out)
}

fn finish(
    args: &CacheArgs,
    run: &WithCluster<CacheReport>,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let report = &run.report;
    let text = run.render(CacheReport::render);
    let is_whole = report.result.operations > 0 && run.caveats.warnings.is_empty();
    match args
        .output
        .finish(out, &text, run, report.verify.is_clean())?
    {
        Exit::Done if !is_whole => Ok(Exit::Failed),
        exit => Ok(exit),
    }
}

fn on_own_cluster(
    args: &CacheArgs,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<WithCluster<CacheReport>> {
    let mut cluster = start(args, None, plan, dir)?;
    // Broker 1 leads shard 0, or broker 0 if it is the only broker.
    let owner = usize::from(cluster.nodes().len() > 1);
    let entry = CachePlan::of(&cluster, if args.direct { owner } else { 0 })?;
    let other = CachePlan::of(&cluster, owner)?;
    let rss_before_bytes = resident_bytes(cluster.node(owner).pid());
    let entries = std::slice::from_ref(&entry);
    let run = || {
        block_on_cpu(plan.client, async || {
            drive(args, entries, &other, Vec::new()).await
        })
    };
    let (outcome, spans) = match args.compaction {
        true => passes::watch(cluster.node(owner).admin_addr(), run),
        false => (run(), Vec::new()),
    };
    let mut outcome = outcome?;
    let early_end = outcome.early_end.take().map(|end| end.why);
    if let Some(why) = early_end.or(outcome.read_back_error.take()) {
        bail!(why);
    }
    if args.compaction {
        outcome.compaction = Some(effect_of(&outcome.measured.timed, &spans));
    }
    let facts = BrokerFacts::of_all(&cluster)?;
    outcome.memory = memory_of(&cluster, owner, rss_before_bytes)?;
    if !args.no_probe {
        probe(args, plan, dir, &entry, &mut outcome)?;
    }
    if args.reopen {
        outcome.recovery = Some(reopen(&mut cluster, owner, other, args.shards)?);
    }
    stop_cleanly(&mut cluster)?;
    Ok(WithCluster::new(
        report::make(args, outcome, describe_host(dir, plan)),
        facts,
    ))
}

/// The mixed load without probes, on brokers of `program` or of this tool. Fails unless every answer was right.
pub(crate) fn one_round(
    args: &CacheArgs,
    program: Option<&Path>,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<Measured> {
    let mut cluster = start(args, program, plan, dir)?;
    let entry = [CachePlan::of(&cluster, 0)?];
    let pids = Vec::from_iter(cluster.nodes().iter().filter_map(|node| node.pid()));
    let outcome = block_on_cpu(plan.client, async || {
        drive(args, &entry, &entry[0], pids).await
    })?;
    stop_cleanly(&mut cluster)?;
    let faults = outcome.warnings().into_iter().chain(outcome.first_refusal);
    let faults = Vec::from_iter(faults).join("; ");
    ensure!(faults.is_empty(), faults);
    ensure!(
        outcome.verify.is_clean(),
        "wrong answers: {:?}",
        outcome.verify
    );
    Ok(outcome.measured)
}

fn memory_of(cluster: &Cluster, owner: usize, rss_before_bytes: u64) -> Result<CacheMemory> {
    // Brokers update their gauges once a second, so wait for the next update.
    std::thread::sleep(Duration::from_millis(1500));
    let node = cluster.node(owner);
    let metrics = node.metrics()?;
    let metric = |name: &str| metric(&metrics, name) as u64;
    Ok(CacheMemory {
        rss_before_bytes,
        rss_after_bytes: resident_bytes(node.pid()),
        index_bytes: metric("felix_cache_index_bytes"),
        value_bytes: metric("felix_cache_value_bytes"),
        compactions: metric("felix_cache_compactions_total"),
        copied_records: metric("felix_cache_copied_records_total"),
    })
}

/// Kills and restarts the leader of shard 0 (`owner`), then sends gets until it answers.
fn reopen(
    cluster: &mut Cluster,
    owner: usize,
    plan: CachePlan,
    shards: u32,
) -> Result<CacheRecovery> {
    let node = cluster.node_mut(owner);
    node.kill()?;
    let started = Instant::now();
    node.start()?;
    node.wait_ready()?;
    let ready = Instant::now();
    block_on(load::first_answers(plan, shards))?;
    Ok(CacheRecovery {
        ready_s: (ready - started).as_secs_f64(),
        first_answer_s: ready.elapsed().as_secs_f64(),
        rss_bytes: resident_bytes(cluster.node(owner).pid()),
    })
}

fn start(args: &CacheArgs, program: Option<&Path>, plan: &CpuPlan, dir: &Path) -> Result<Cluster> {
    let (mut spec, owners) = spec_of_own(dir, plan, usize::from(args.brokers))?;
    choose_program(&mut spec, program)?;
    spec.cores_per_node = usize::from(args.cores_per_broker);
    spec.extra_args = args.serve.serve_flags.clone();
    spec.caches = vec![ShardedSpec::new(OWN_STREAM, args.shards).led_by(&owners)];
    if args.beside_publishes {
        spec.streams = vec![ShardedSpec::new(OWN_STREAM, 1).led_by(&owners)];
    }
    crate::report::start_cluster(&spec)
}

/// The state and the results of a run, shared by the tasks that send its requests.
#[derive(Default)]
pub(crate) struct RunOutcome {
    pub keys: Vec<check::KeyState>,
    pub measured: Measured,
    pub verify: CacheVerify,
    pub first_refusal: Option<String>,
    pub client_cpu_s: f64,
    pub memory: CacheMemory,
    pub recovery: Option<CacheRecovery>,
    pub compaction: Option<CompactionEffect>,
    pub lone_get: Latency,
    /// Latency of QUIC echoes between the client and an echo server on a broker's CPU.
    pub echo_client: Latency,
    pub echo_peer: Latency,
    pub early_end: Option<EarlyEnd>,
    pub read_back_error: Option<String>,
}

impl RunOutcome {
    fn warnings(&self) -> Vec<String> {
        let early_end = self.early_end.iter().map(|end| ended_early(&end.why));
        let unread = self.read_back_error.iter();
        let unread = unread.map(|why| format!("not every key was read back: {why}"));
        early_end.chain(unread).collect()
    }
}

/// `pids` are the brokers whose CPU time is measured.
async fn drive(
    args: &CacheArgs,
    entry: &[CachePlan],
    other: &CachePlan,
    pids: Vec<u32>,
) -> Result<RunOutcome> {
    let shared = Rc::new(RefCell::new(RunOutcome {
        keys: vec![Default::default(); args.keys],
        ..RunOutcome::default()
    }));
    let cpu_before = thread_cpu_seconds();
    load::run(args, entry, &shared, &pids).await?;
    shared.borrow_mut().client_cpu_s = thread_cpu_seconds() - cpu_before;
    // Read the keys back through broker `other`: any broker must return them, not just the one that took the load.
    let read_back = async {
        let connection = connect(other).await?;
        load::read_back(other, &connection, &shared, args.read_back).await
    };
    let error = read_back.await.err();
    shared.borrow_mut().read_back_error = error.map(|error| format!("{error:#}"));
    Ok(shared.take())
}

/// Alternates single gets with echoes over the same hops: client to ingress, and ingress to owner.
fn probe(
    args: &CacheArgs,
    plan: &CpuPlan,
    dir: &Path,
    entry: &CachePlan,
    outcome: &mut RunOutcome,
) -> Result<()> {
    let bytes = MESSAGE_BYTES + args.value_bytes as usize;
    let shape = Shape::Echo {
        bytes,
        outstanding: 1,
    };
    let owner = plan
        .brokers
        .iter()
        .take(2)
        .next_back()
        .and_then(|cpus| cpus.first());
    let (first, owner) = (plan.brokers[0][0], owner.copied().unwrap_or(0));
    let met = if args.direct { owner } else { first };
    let duration = args.probe_duration;
    for _ in 0..PROBE_ROUNDS {
        let server = ServerProcess::start(dir, Side::Felix, met, 0)?;
        let echo = measure(Side::Tokio, &server, plan.client, 0, shape, duration)?;
        outcome.echo_client.record(echo.latency_ns(0.5));
        drop(server);
        if !args.direct {
            let server = ServerProcess::start(dir, Side::Felix, owner, 0)?;
            let echo = measure(Side::Felix, &server, first, 0, shape, duration)?;
            outcome.echo_peer.record(echo.latency_ns(0.5));
        }
        block_on_cpu(plan.client, async || {
            load::lone_gets(args, entry, &mut outcome.lone_get).await
        })?;
    }
    Ok(())
}
