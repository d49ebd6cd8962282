//! Sums the rounds of a run.

use crate::client::{LoadReport, Tally};
use crate::load::LoadArgs;
use crate::meter::{Latency, Spread};
use crate::report::{Round, RunResult};

pub(super) fn latency(loads: &[LoadReport]) -> Latency {
    Latency::of_all(loads.iter().map(|round| round.meter.latency()))
}

/// `rounds` holds the reports of the `loads` that were measured.
pub(super) fn run_result(
    args: &LoadArgs,
    loads: &[LoadReport],
    rounds: &[Round],
    shards: u32,
) -> RunResult {
    let batch = u64::from(args.batch);
    let mut tally = Tally::default();
    let mut per_shard = vec![0; shards as usize];
    let mut result = RunResult::default();
    let mut offered = 0u64;
    for load in loads {
        tally.absorb(&load.tally);
        result.records += load.meter.records();
        result.bytes += load.meter.bytes();
        result.client_cpu_s += load.cpu_s;
        result.unsent += load.schedule.unsent * batch;
        result.self_late += load.schedule.self_late;
        let late_us = load.schedule.self_late_max_ns as f64 / 1e3;
        result.self_late_max_us = result.self_late_max_us.max(late_us);
        offered += load.schedule.offered;
        for (sum, more) in per_shard.iter_mut().zip(&load.per_shard) {
            *sum += more;
        }
    }
    let seconds = loads.iter().map(|load| load.meter.seconds()).sum::<f64>();
    let rates = Spread::of(rounds.iter().map(|r| r.records_per_s));
    // `self_late` counts batches sent behind schedule through the load tool's own delay. Up to one in a thousand is
    // tolerated as noise.
    result.schedule_kept = result.self_late * 1000 <= tally.acked;
    result.offered_per_s = args
        .rate
        .map(|_| (offered * batch) as f64 / seconds.max(1e-9));
    RunResult {
        records_per_s: rates.median,
        records_per_s_spread: rates,
        mb_per_s: Spread::of(rounds.iter().map(|r| r.mb_per_s)).median,
        failed: tally.failed * batch,
        unknown: tally.unknown * batch,
        retried: tally.retried * batch,
        latency_us: latency(loads).summary(),
        per_shard,
        connections_lost: tally.connections_lost,
        reasons: tally.reasons,
        ..result
    }
}
