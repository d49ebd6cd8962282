//! The `group` command: workers of a consumer group poll and acknowledge, behind a backlog and beside a publisher.

mod args;
mod broker;
mod ledger;
mod report;
mod workers;

pub(crate) use args::{GroupArgs, Phase, Workload};
pub(crate) use report::{GroupReport, PhaseResult};
pub(crate) use workers::{Claimed, Queue, run_phase};

use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_protocol::wire::client::messages::OwnedKind;
use felix_uring_server::local_cluster::{Cluster, ShardedSpec};

use crate::client::{ReadPlan, fetch_width, load_failed};
use crate::cluster::{choose_program, spec_of_own, stop_cleanly};
use crate::cpu::{CpuPlan, cpu_seconds, plan_cpus, usable_cpus};
use crate::interrupt;
use crate::load::OWN_STREAM;
use crate::remote::{Remote, RemoteArgs};
use crate::report::{BrokerFacts, WithCluster, describe_host};
use crate::run_args::failed;
use crate::runtime::block_on_cpu;
use broker::BrokerQueue;

pub(crate) fn run_group(
    args: &GroupArgs,
    remote: &RemoteArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let run = match remote.addr.is_empty() {
        true => on_own_cluster(args)?,
        false => on_running_cluster(args, remote)?,
    };
    let text = run.render(GroupReport::render);
    let is_clean = run.report.phases.iter().all(PhaseResult::is_clean);
    let has_trimmed = run.report.phases.iter().any(|phase| phase.trimmed > 0);
    match args.output.finish(out, &text, &run, is_clean)? {
        Exit::Done if has_trimmed => Ok(Exit::Failed),
        exit => Ok(exit),
    }
}

pub(crate) fn on_own_cluster(args: &GroupArgs) -> Result<WithCluster<GroupReport>, CommandError> {
    let cores = usize::from(args.cores_per_broker);
    let cpus = plan_cpus(&usable_cpus(), args.replicas.into(), cores);
    let dir = args.output.work_dir(cores * usize::from(args.replicas))?;
    let run = || {
        let mut cluster = start(args, &cpus, dir.path())?;
        let plan = ReadPlan::of(&cluster, 0)?;
        let pids = Vec::from_iter(cluster.nodes().iter().map(|node| node.pid()));
        let broker_cpu_s = || pids.iter().copied().map(cpu_seconds).sum();
        let mut report = measure(args, &plan, &[plan.addr], &cpus, &broker_cpu_s)?;
        report.host = describe_host(dir.path(), &cpus);
        report.replicas = args.replicas.into();
        report.consistency = args.ack.name().into();
        let facts = BrokerFacts::of_all(&cluster)?;
        stop_cleanly(&mut cluster)?;
        Ok(WithCluster::new(report, facts))
    };
    run().map_err(failed)
}

fn start(args: &GroupArgs, cpus: &CpuPlan, dir: &Path) -> Result<Cluster> {
    let brokers = usize::from(args.replicas);
    let (mut spec, _) = spec_of_own(dir, cpus, brokers)?;
    choose_program(&mut spec, args.broker_program.as_deref())?;
    spec.cores_per_node = args.cores_per_broker.into();
    spec.extra_args = args.serve.serve_flags.clone();
    spec.streams = vec![ShardedSpec {
        replicas: args.replicas,
        consistency: Some(args.ack.name().into()),
        leaders: (0..brokers).collect(),
        ..ShardedSpec::new(OWN_STREAM, args.shards)
    }];
    crate::report::start_cluster(&spec)
}

fn on_running_cluster(
    args: &GroupArgs,
    remote: &RemoteArgs,
) -> Result<WithCluster<GroupReport>, CommandError> {
    let remote = Remote::connect(remote, OwnedKind::Stream).map_err(load_failed)?;
    let cpus = CpuPlan::without_brokers();
    interrupt::watch()?;
    let mut report = measure(args, &remote.plan, &remote.addrs, &cpus, &|| 0.0).map_err(failed)?;
    report.host = describe_host(Path::new(""), &cpus);
    let mut unknown = vec!["phases.server_cpu_s"];
    match remote.replication() {
        Some(known) => (report.replicas, report.consistency) = known,
        None => unknown.extend(["replicas", "consistency"]),
    }
    let mut run = WithCluster::new(report, remote.facts());
    run.caveats.unknown = unknown.into_iter().map(String::from).collect();
    Ok(run)
}

/// Runs the phases with a new group, which is deleted afterwards.
fn measure(
    args: &GroupArgs,
    plan: &ReadPlan,
    seeds: &[SocketAddr],
    cpus: &CpuPlan,
    broker_cpu_s: &(dyn Fn() -> f64 + Sync),
) -> Result<GroupReport> {
    let width = fetch_width(plan)?;
    let phases = block_on_cpu(cpus.client, async || {
        let queue = BrokerQueue::connect(plan, seeds, width, args.workload.workers).await?;
        let run = async {
            queue.create_group().await?;
            let mut results = Vec::new();
            for phase in &args.phases {
                let result = run_phase(&queue, &args.workload, *phase, width.shards, broker_cpu_s);
                results.push(result.await?);
            }
            Ok(results)
        };
        let results = run.await;
        queue.close().await;
        results
    })?;
    Ok(GroupReport::new(args.workload, width.shards, phases))
}
