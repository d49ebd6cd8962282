//! A run on brokers that this tool starts.

use std::time::Duration;

use felix_uring_protocol::exit::{CommandError, Exit};

use super::outcome::{complete, verdict};
use super::rounds::Rounds;
use crate::baseline;
use crate::client::{connected, load_failed};
use crate::cluster::{Destination, compare_shards, read_back};
use crate::cpu::{CpuPlan, usable_cpus};
use crate::interrupt;
use crate::load::{LoadArgs, Placement, Verify};
use crate::place::WorkDir;
use crate::report::{BrokerFacts, RunReport, Tail};
use crate::run_args::{SEGMENT_BYTES, failed};

/// How long followers may take to catch up after the load.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum duration of each of two baseline measurements: the disk's raw write rate, and the CPU cost of a QUIC
/// hop.
const LIMITS_DURATION: Duration = Duration::from_secs(2);
/// The size of each file that is written by the relay probe, or to measure the disk's raw write rate.
const PROBE_FILE_BYTES: u64 = 256 << 20;
/// The write rate that `least_bytes` assumes when it estimates the disk space that a run needs.
const SLOW_BYTES_PER_S: f64 = 100e6;
const SLOW_COMMITS_PER_S: f64 = 100.0;
/// The write size for measuring the disk's raw write rate, if no broker reports its commit group size.
const USUAL_GROUP_BYTES: u64 = 256 << 10;
/// Writes in flight while the disk's raw write rate is measured. By default a core has as many commit groups in flight.
const GROUPS_IN_FLIGHT: usize = 2;

/// Runs the benchmark once on a new cluster and returns its report, or an error if `verdict` fails the run.
pub(crate) fn measure(args: &LoadArgs) -> Result<RunReport, CommandError> {
    args.check()?;
    let run = on_own_cluster(args, &Placement::new(args, &usable_cpus()))?;
    match verdict(args, &run) {
        Exit::Done => Ok(run),
        exit => Err(CommandError::new(exit, run.render())),
    }
}

/// Starts brokers, runs the rounds, and verifies what the brokers have stored.
pub(crate) fn on_own_cluster(
    args: &LoadArgs,
    placed: &Placement,
) -> Result<RunReport, CommandError> {
    // A run may write many GB, which the default action of a signal would leave behind.
    interrupt::watch()?;
    interrupt::check()?;
    let mut dir = WorkDir::for_logs(
        args.output.data_dir.as_deref(),
        usize::from(args.cores_per_broker),
        args.queue_depth as usize,
    )?;
    let has_retention = args.has_retention();
    dir.require_space(least_bytes(args, has_retention))?;
    if args.keep_data {
        dir.keep();
        eprintln!("felix-bench: the data stays in {}", dir.path().display());
    }
    let mut destination = Destination::start_placed(args, dir.path(), placed).map_err(failed)?;
    connected(&destination.targets, args.connections.into());
    let mut rounds = Rounds::new(args, placed, Some(&dir)).map_err(failed)?;
    let ran = rounds.run(&mut destination);
    interrupt::check()?;
    ran.map_err(load_failed)?;
    let ledger = rounds.ledger(destination.shards);
    let watched = rounds.monitor.take().map(|it| it.finish(&ledger));
    let (verified, sustained) = watched.transpose().map_err(failed)?.unzip();
    if args.replicas > 1 {
        destination
            .wait_caught_up(CATCH_UP_TIMEOUT)
            .map_err(failed)?;
    }
    let own = destination.cluster().map_err(failed)?;
    let cluster = BrokerFacts::of_all(own).map_err(failed)?;
    let probed_rate = args.rate.filter(|_| !args.no_probe);
    let tail = probed_rate
        .map(|_| Tail::of_brokers(own))
        .transpose()
        .map_err(failed)?;
    let mode = args.verify_mode();
    // Verifying by subscription needs running brokers; verifying their files needs stopped ones.
    if mode != Verify::Subscribe {
        destination.stop().map_err(failed)?;
    }
    let verify = verified.map_or_else(|| read_back(&destination, ledger, mode), Ok);
    let verify = verify.map_err(failed)?;
    destination.stop().map_err(failed)?;
    let tail = tail
        .zip(probed_rate)
        .map(|(tail, rate)| tail.with_raw_writes(dir.path(), args, rate));
    let tail = tail.transpose().map_err(failed)?;
    let mut report = rounds.report(&destination);
    report.verify = verify;
    if args.replicas > 1 {
        let copies = compare_shards(&destination, &args.stream_shards(), has_retention);
        report.copies = Some(copies.map_err(failed)?);
    }
    if !args.no_probe {
        add_limits(args, &placed.first_hop(args), &dir, &rounds, &mut report).map_err(failed)?;
    }
    complete(args, placed, &mut report, dir.path().to_path_buf());
    report.caveats.warnings = rounds.account_warnings();
    let run = RunReport {
        cluster,
        packet_bytes: rounds.packet_bytes(),
        forwarded_share: rounds.forwarded_share(),
        bottleneck: Some(rounds.bottleneck(&report.result)),
        tail,
        replay: rounds.replay(),
        sustained,
        ..report
    };
    Ok(run.with_advice())
}

/// A lower bound on the disk space that a run needs, assuming a slow host. A faster host writes more, so free space is
/// also checked during the run.
fn least_bytes(args: &LoadArgs, has_retention: bool) -> u64 {
    let segments = u64::from(args.brokers) * u64::from(args.cores_per_broker) * SEGMENT_BYTES;
    let probes = if args.no_probe {
        0
    } else {
        (u64::from(args.replicas) + 1) * PROBE_FILE_BYTES
    };
    let seconds = (args.warmup + args.duration).as_secs_f64() * f64::from(args.rounds);
    let in_flight = f64::from(args.connections) * f64::from(args.in_flight) * f64::from(args.batch);
    let records_per_s = (in_flight * SLOW_COMMITS_PER_S).min(args.rate.unwrap_or(f64::INFINITY));
    let bytes_per_s = records_per_s * args.payload_bytes as f64 * f64::from(args.replicas);
    let logs = if !has_retention {
        bytes_per_s.min(SLOW_BYTES_PER_S) * seconds
    } else {
        0.0
    };
    (logs as u64).saturating_add(segments + probes)
}

fn add_limits(
    args: &LoadArgs,
    plan: &CpuPlan,
    dir: &WorkDir,
    rounds: &Rounds,
    report: &mut RunReport,
) -> anyhow::Result<()> {
    let group = rounds
        .group_bytes()
        .unwrap_or(USUAL_GROUP_BYTES)
        .next_multiple_of(4096);
    let duration = LIMITS_DURATION.min(args.duration);
    let disk = baseline::disk(dir.path(), group, GROUPS_IN_FLIGHT, duration)?;
    let hop = baseline::hop(dir.path(), plan.client, plan.brokers[0][0], duration)?;
    let bound =
        baseline::bound_mb_per_s(disk.mb_per_s, hop.cpu_s_per_gb, args.hops(), plan.distinct);
    let l = &mut report.limits;
    l.disk_append_mb_per_s = Some(disk.mb_per_s);
    l.disk_write_bytes = Some(group);
    l.quic_cpu_s_per_gb = Some(hop.cpu_s_per_gb);
    l.bound_mb_per_s = Some(bound);
    l.bound_ratio = Some(report.result.mb_per_s / bound);
    Ok(())
}
