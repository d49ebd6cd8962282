//! `subscribe`: one publisher and many subscribers, with every delivery checked, compared with a *bare* fan-out probe
//! that has no broker logic. It also measures the cost of idle connections and subscriptions.

mod args;
mod check;
mod decode;
mod fan;
mod idle;
mod incoming;
mod probe;
mod report;
mod spec;

pub use args::SubscribeArgs;
pub use check::FanoutVerify;
pub use idle::IdleReport;
pub use probe::run_fanout;
pub use report::SubscribeReport;

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{bail, Result};
use felix_uring::cli::{CommandError, Exit};
use felix_uring::cluster::{Cluster, ShardedSpec};
use felix_uring::wire::client::messages::OwnedKind;

use crate::client::{trust, Protocol};
use crate::cpu::{plan_cpus, usable_cpus, CpuPlan};
use crate::forward::{
    broker_spin_us, load_failed, own_names, spec_of_own, PathProbe, PathSample, OWN_STREAM,
};
use crate::place::random_u64;
use crate::remote::{Remote, RemoteArgs};
use crate::report::{describe_host, BrokerFacts, Described};
use crate::run_args::failed;
use fan::run_fan;
use probe::FanoutProcess;
use spec::{FanReport, FanSpec};

/// Runs the command.
pub fn run_subscribe(args: &SubscribeArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    args.check()?;
    let cores = usize::from(args.cores_per_broker);
    let plan = plan_cpus(&usable_cpus(), 1, cores);
    let dir = args.output.work_dir(cores)?;
    let (text, is_clean) = match (args.idle_connections, args.subscriptions) {
        (Some(connections), Some(subscriptions)) => {
            let report = idle::measure(args, connections, subscriptions, &plan, dir.path());
            let report = report.map_err(failed)?;
            args.output.save(&report).map_err(failed)?;
            (report.render(), report.verify.is_clean())
        }
        _ => {
            let report = measure(args, &plan, dir.path()).map_err(failed)?;
            args.output.save(&report).map_err(failed)?;
            (
                report.render(SubscribeReport::render),
                report.report.verify.is_clean(),
            )
        }
    };
    finish(&text, is_clean, out)
}

/// The command with `--addr`. Subscriptions are not forwarded, so all connections go to the shard's owner.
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
        protocol: Protocol::Felix(remote.plan.names.clone()),
        server_name: remote.plan.server_name.clone(),
        is_shared: true,
        ..spec_of(args, &plan, owner, remote.plan.tls.clone())
    };
    let mut rounds = Rounds::default();
    for _ in 0..args.rounds {
        rounds.broker.push(round(&spec).map_err(failed)?);
        rounds.lone.push(round(&lone(&spec, args)).map_err(failed)?);
    }
    let mut report = report::make(args, &rounds, describe_host(Path::new(""), &plan));
    report.workload.cores_per_broker = remote.cores_per_broker();
    report.workload.broker_flags.clear();
    let report = remote.describe(report, &["result.broker_cpu_us_per_delivery"]);
    args.output.save(&report).map_err(failed)?;
    finish(
        &report.render(SubscribeReport::render),
        report.report.verify.is_clean(),
        out,
    )
}

fn finish(text: &str, is_clean: bool, out: &mut dyn Write) -> Result<Exit, CommandError> {
    write!(out, "{text}").map_err(CommandError::failed)?;
    Ok(match is_clean {
        true => Exit::Done,
        false => Exit::Damaged,
    })
}

/// A broker of our own and how to reach it.
struct Broker {
    cluster: Cluster,
    spec: FanSpec,
}

impl Broker {
    fn start(args: &SubscribeArgs, plan: &CpuPlan, dir: &Path, flags: &[&str]) -> Result<Self> {
        let (mut spec, _) = spec_of_own(dir, plan, 1)?;
        spec.cores_per_node = usize::from(args.cores_per_broker);
        spec.extra_args = flags.iter().map(ToString::to_string).collect();
        spec.extra_args
            .extend(args.serve.serve_flags.iter().cloned());
        spec.streams = vec![ShardedSpec::new(OWN_STREAM, 1).led_by(&[0])];
        let cluster = Cluster::start(&spec)?;
        let node = cluster.node(0);
        let spec = FanSpec {
            protocol: Protocol::Felix(own_names(&cluster)?),
            pid: node.pid(),
            ..spec_of(args, plan, node.client_addr(), trust(cluster.ca())?)
        };
        Ok(Self { cluster, spec })
    }

    fn stop(mut self) -> Result<()> {
        for exit in self.cluster.stop()? {
            if !exit.is_clean() {
                bail!("the broker did not stop in order: {exit}");
            }
        }
        Ok(())
    }
}

/// The load that the flags describe, in the protocol of the fan-out probe.
fn spec_of(
    args: &SubscribeArgs,
    plan: &CpuPlan,
    addr: SocketAddr,
    tls: Arc<rustls::ClientConfig>,
) -> FanSpec {
    FanSpec {
        protocol: Protocol::Relay,
        addr,
        tls,
        server_name: "localhost".into(),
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
        run: 0,
    }
}

/// One record at a time to one subscriber.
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

/// Runs one round under a new run id.
fn round(spec: &FanSpec) -> Result<FanReport> {
    let spec = FanSpec {
        run: random_u64(),
        ..spec.clone()
    };
    Ok(run_fan(spec)?)
}

/// The results of all rounds.
#[derive(Default)]
struct Rounds {
    broker: Vec<FanReport>,
    /// The probe's rounds: before, between and after the broker's.
    bare: Vec<FanReport>,
    lone: Vec<FanReport>,
    path: Vec<PathSample>,
}

fn measure(args: &SubscribeArgs, plan: &CpuPlan, dir: &Path) -> Result<Described<SubscribeReport>> {
    let broker = Broker::start(args, plan, dir, &[])?;
    let spin_us = broker_spin_us(&args.serve.serve_flags);
    let probes = match args.no_probe {
        true => None,
        false => {
            let bare = FanoutProcess::start(&dir.join("fanout"), plan.brokers[0][0], spin_us)?;
            let spec = FanSpec {
                pid: Some(bare.child.pid()),
                ..spec_of(args, plan, bare.addr, trust(&bare.ca)?)
            };
            let path = PathProbe::start(dir, plan, args.payload_bytes as usize)?;
            Some((bare, spec, path))
        }
    };
    let mut rounds = Rounds::default();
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
    broker.stop()?;
    Ok(Described::new(
        report::make(args, &rounds, describe_host(dir, plan)),
        facts,
    ))
}
