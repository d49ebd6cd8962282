//! The `subscribe` benchmark: one publisher and many subscribers, each of which must get every record once. Its
//! baseline is a *bare* fan-out probe without broker logic. It can also measure idle connections and subscriptions.

mod args;
mod check;
mod decode;
mod fan;
mod idle;
mod incoming;
mod probe;
mod report;
mod spec;

pub(crate) use args::SubscribeArgs;
pub(crate) use probe::run_fanout;
pub(crate) use report::SubscribeReport;

use std::io::Write;
use std::path::Path;
use std::time::Duration;

use anyhow::Result;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::wire::client::messages::OwnedKind;
use felix_uring_server::local_cluster::{Cluster, ClusterSpec, ShardedSpec};

use crate::baseline::{PathProbe, PathSample};
use crate::client::{Protocol, ReadPlan, load_failed, trust};
use crate::cluster::{choose_program, spec_of_own, stop_cleanly};
use crate::cpu::{CpuPlan, plan_cpus, usable_cpus};
use crate::interrupt;
use crate::load::OWN_STREAM;
use crate::remote::{Remote, RemoteArgs};
use crate::report::{BrokerFacts, WithCluster, describe_host, ended_early};
use crate::run_args::{broker_spin_us, failed};
use fan::round;
use spec::{FanReport, FanSpec};

pub(crate) fn run_subscribe(
    args: &SubscribeArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    args.check()?;
    let cores = usize::from(args.cores_per_broker);
    let plan = plan_cpus(&usable_cpus(), 1, cores);
    let dir = args.output.work_dir(cores)?;
    if let Some((connections, subscriptions)) = args.idle_connections.zip(args.subscriptions) {
        let report = idle::measure(args, connections, subscriptions, &plan, dir.path());
        let report = report.map_err(failed)?;
        let is_clean = report.verify.is_clean();
        return args
            .output
            .finish_with_brokers(out, &report.render(), &report, is_clean);
    }
    let report = measure(args, &plan, dir.path()).map_err(failed)?;
    finish(args, &report, out)
}

/// Runs `subscribe` on the cluster at `--addr`. Subscriptions are not forwarded, so it connects to shard 0's owner.
pub(crate) fn run_subscribe_on(
    args: &SubscribeArgs,
    remote: &RemoteArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    args.check()?;
    let remote = Remote::connect(remote, OwnedKind::Stream).map_err(load_failed)?;
    let owner = remote.targets(true).map_err(load_failed)?[0].addr;
    let plan = CpuPlan::without_brokers();
    let spec = FanSpec {
        addr: owner,
        is_shared: true,
        ..spec_of(args, &plan, remote.plan.clone())
    };
    let mut rounds = FanRounds::default();
    interrupt::watch()?;
    let ran = (0..args.rounds).try_for_each(|_| {
        add_round(&mut rounds.broker, &spec)?;
        add_round(&mut rounds.lone, &lone(&spec, args))
    });
    let warnings = match ran {
        Ok(()) => Vec::new(),
        Err(error) if rounds.broker.is_empty() => return Err(failed(error)),
        Err(error) => vec![ended_early(format!("{error:#}"))],
    };
    let mut report = report::make(args, &rounds, describe_host(Path::new(""), &plan));
    report.workload.cores_per_broker = remote.cores_per_broker();
    report.workload.broker_flags.clear();
    report.workload.duration_s = rounds.broker[0].seconds;
    let report = WithCluster {
        report,
        cluster: remote.facts(),
        caveats: remote.caveats(&["result.broker_cpu_us_per_delivery"], warnings),
    };
    match finish(args, &report, out)? {
        Exit::Done if !report.caveats.warnings.is_empty() => Ok(Exit::Failed),
        exit => Ok(exit),
    }
}

/// Runs a round, and keeps it if it has measured anything. It is an error if the round did not last its time.
fn add_round(rounds: &mut Vec<FanReport>, spec: &FanSpec) -> Result<()> {
    let mut report = round(spec)?;
    let early_end = report.early_end.take();
    if early_end.is_none() || report.seconds > 0.0 {
        rounds.push(report);
    }
    early_end.map_or(Ok(()), |why| Err(anyhow::Error::msg(why)))
}

fn finish(
    args: &SubscribeArgs,
    run: &WithCluster<SubscribeReport>,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let text = run.render(SubscribeReport::render);
    let is_clean = run.report.verify.is_clean();
    args.output.finish(out, &text, run, is_clean)
}

/// A broker that this command started, and how to reach it.
struct Broker {
    cluster: Cluster,
    spec: FanSpec,
}

impl Broker {
    fn start(args: &SubscribeArgs, plan: &CpuPlan, dir: &Path, flags: &[&str]) -> Result<Self> {
        Self::launch(args, plan, spec_of_own(dir, plan, 1)?.0, flags)
    }

    fn launch(
        args: &SubscribeArgs,
        plan: &CpuPlan,
        mut spec: ClusterSpec,
        flags: &[&str],
    ) -> Result<Self> {
        spec.cores_per_node = usize::from(args.cores_per_broker);
        spec.extra_args = flags.iter().map(ToString::to_string).collect();
        spec.extra_args
            .extend(args.serve.serve_flags.iter().cloned());
        spec.streams = vec![ShardedSpec::new(OWN_STREAM, 1).led_by(&[0])];
        let cluster = crate::report::start_cluster(&spec)?;
        let spec = FanSpec {
            pid: cluster.node(0).pid(),
            ..spec_of(args, plan, ReadPlan::of(&cluster, 0)?)
        };
        Ok(Self { cluster, spec })
    }
}

/// One round of the fan-out without probes, on a broker of `program` or of this tool.
pub(crate) fn one_round(
    args: &SubscribeArgs,
    program: Option<&Path>,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<FanReport> {
    let (mut spec, _) = spec_of_own(dir, plan, 1)?;
    choose_program(&mut spec, program)?;
    let mut broker = Broker::launch(args, plan, spec, &[])?;
    let report = round(&broker.spec)?;
    stop_cleanly(&mut broker.cluster)?;
    Ok(report)
}

/// The load that the flags describe.
fn spec_of(args: &SubscribeArgs, plan: &CpuPlan, broker: ReadPlan) -> FanSpec {
    FanSpec {
        protocol: Protocol::Felix(broker.names),
        addr: broker.addr,
        tls: broker.tls,
        server_name: broker.server_name,
        is_shared: false,
        pid: None,
        connections: args.subscribers as usize,
        streams: 1,
        subscribers: args.subscribers as usize,
        payload_bytes: args.payload_bytes as usize,
        batch: args.batch,
        in_flight: args.in_flight as usize,
        quiet: Duration::ZERO,
        warmup: args.warmup,
        duration: args.duration,
        cpu: plan.client,
    }
}

/// A copy of `spec` with one subscriber and one record in flight, to measure latency without load.
fn lone(spec: &FanSpec, args: &SubscribeArgs) -> FanSpec {
    FanSpec {
        connections: 1,
        subscribers: 1,
        batch: 1,
        in_flight: 1,
        warmup: args.lone_duration / 4,
        duration: args.lone_duration,
        ..spec.clone()
    }
}

/// The results of all rounds.
#[derive(Default)]
struct FanRounds {
    broker: Vec<FanReport>,
    /// The probe's rounds: before, between and after the broker's.
    bare: Vec<FanReport>,
    lone: Vec<FanReport>,
    path: Vec<PathSample>,
}

fn measure(
    args: &SubscribeArgs,
    plan: &CpuPlan,
    dir: &Path,
) -> Result<WithCluster<SubscribeReport>> {
    let mut broker = Broker::start(args, plan, dir, &[])?;
    let spin_us = broker_spin_us(&args.serve.serve_flags);
    let probes = match args.no_probe {
        true => None,
        false => {
            let (bare, addr, ca) = probe::start(&dir.join("fanout"), plan.brokers[0][0], spin_us)?;
            let spec = FanSpec {
                protocol: Protocol::Relay,
                addr,
                tls: trust(&ca)?,
                pid: Some(bare.pid()),
                ..broker.spec.clone()
            };
            let path = PathProbe::start(dir, plan, args.payload_bytes as usize)?;
            Some((bare, spec, path))
        }
    };
    let mut rounds = FanRounds::default();
    if let Some((_, bare, _)) = &probes {
        rounds.bare.push(round(bare)?);
    }
    for _ in 0..args.rounds {
        rounds.broker.push(round(&broker.spec)?);
        rounds.lone.push(round(&lone(&broker.spec, args))?);
        if let Some((_, bare, path)) = &probes {
            rounds.path.push(path.sample()?);
            rounds.bare.push(round(bare)?);
        }
    }
    drop(probes);
    let facts = BrokerFacts::of_all(&broker.cluster)?;
    stop_cleanly(&mut broker.cluster)?;
    Ok(WithCluster::new(
        report::make(args, &rounds, describe_host(dir, plan)),
        facts,
    ))
}
