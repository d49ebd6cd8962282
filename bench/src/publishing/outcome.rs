//! The end of a run: the description of its load and host for the report, and its exit status.

use std::path::PathBuf;

use felix_uring_protocol::exit::Exit;

use crate::load::{Durability, LoadArgs, Placement, Verify};
use crate::report::{ReplicaCounts, RunReport, SCHEMA, Sustained, Workload, describe_host};

/// The exit status. A run fails if nothing was acknowledged, a record was not read back or does not match, or replicas
/// differ. A run with retention also fails if a subscriber or a follower did not catch up.
pub(crate) fn verdict(args: &LoadArgs, report: &RunReport) -> Exit {
    let is_equal = report.copies.as_ref().is_none_or(ReplicaCounts::is_equal);
    if !report.verify.is_clean() || !is_equal {
        return Exit::Damaged;
    }
    let unchecked =
        args.verify_mode() != Verify::None && report.verify.checked < report.result.records;
    let is_complete = report.sustained.as_ref().is_none_or(Sustained::is_complete);
    match report.result.records == 0 || unchecked || report.caveats.has_unverified() || !is_complete
    {
        true => Exit::Failed,
        false => Exit::Done,
    }
}

pub(super) fn complete(
    args: &LoadArgs,
    placed: &Placement,
    report: &mut RunReport,
    data_dir: PathBuf,
) {
    report.schema = SCHEMA.to_string();
    report.host = describe_host(&data_dir, &placed.plan);
    report.host.placement.pop();
    report.host.placement.push(placed.load.clone());
    let shards = report.workload.shards;
    for broker in &mut report.brokers {
        if broker.role == "idle" && broker.appended_bytes > 0 {
            broker.role = "follower".into();
        }
    }
    report.workload = Workload {
        mode: args.mode().to_string(),
        payload_bytes: args.payload_bytes,
        batch: args.batch,
        connections: u64::from(args.connections),
        streams: u64::from(args.streams),
        in_flight: u64::from(args.in_flight),
        rate: args.rate,
        brokers: u64::from(args.brokers),
        cores_per_broker: u64::from(args.cores_per_broker),
        replicas: u64::from(args.replicas),
        shards,
        durability: match args.durability {
            Durability::Fsync => "fsync".to_string(),
        },
        ack: args.ack.name().into(),
        duration_s: report.workload.duration_s,
        warmup_s: args.warmup.as_secs_f64(),
        rounds: report.rounds.len() as u64,
        broker_flags: args.serve.serve_flags.clone(),
    };
}
