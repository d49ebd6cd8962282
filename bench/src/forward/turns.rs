//! `forward --baseline-program`: alternates two broker programs, so that a change in the host's speed affects both
//! alike.

use std::io::Write;
use std::path::Path;

use felix_uring_server::cli::{CommandError, Exit};
use serde::Serialize;

use super::{files, measure, ForwardArgs, Launch};
use crate::meter::Spread;
use crate::report::{count, write_json, Described, RunReport, SCHEMA};
use crate::run_args::failed;

/// Two runs, one right after the other.
#[derive(Serialize)]
struct Pair {
    baseline: Described<RunReport>,
    measured: Described<RunReport>,
}

/// The measured program's figures divided by the baseline's, over all pairs.
#[derive(Serialize)]
struct Ratios {
    records_per_s: Spread,
    p99: Spread,
    cpu_per_record: Spread,
}

#[derive(Serialize)]
struct TurnsReport {
    schema: &'static str,
    ratios: Ratios,
    pairs: Vec<Pair>,
}

/// Runs `--rounds` pairs. Each run starts a new cluster, measures once, and skips the relay probe.
pub(super) fn run(
    args: &ForwardArgs,
    launch: &Launch,
    baseline: &Path,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let one_round = ForwardArgs {
        rounds: 1,
        no_probe: true,
        ..args.clone()
    };
    let baseline = Launch {
        broker_program: Some(baseline.into()),
        ..launch.clone()
    };
    let run_with = |launch| measure(&one_round, launch);
    let mut pairs = Vec::new();
    for nth in 1..=args.rounds {
        // Alternate which program goes first, because a run leaves background file system work that slows the next run.
        let pair = match nth % 2 {
            1 => Pair {
                baseline: run_with(&baseline)?,
                measured: run_with(launch)?,
            },
            _ => Pair {
                measured: run_with(launch)?,
                baseline: run_with(&baseline)?,
            },
        };
        let [before, after] = [&pair.baseline, &pair.measured].map(summary);
        writeln!(out, "pair {nth:<8} {after}; baseline {before}").map_err(CommandError::failed)?;
        pairs.push(pair);
    }
    let report = TurnsReport {
        schema: SCHEMA,
        ratios: Ratios::of(&pairs),
        pairs,
    };
    write!(out, "{}", report.ratios.render()).map_err(CommandError::failed)?;
    for path in files(args) {
        write_json(&path, &report).map_err(failed)?;
    }
    Ok(Exit::Done)
}

fn summary(run: &Described<RunReport>) -> String {
    format!(
        "{} records/s, {} verified, packets of {} bytes",
        count(run.report.result.records_per_s),
        count(run.report.verify.checked as f64),
        run.packet_bytes.unwrap_or(0)
    )
}

impl Ratios {
    fn of(pairs: &[Pair]) -> Self {
        let ratio = |of: fn(&RunReport) -> f64| {
            let of_pair = |pair: &Pair| of(&pair.measured.report) / of(&pair.baseline.report);
            Spread::of(pairs.iter().map(of_pair))
        };
        Self {
            records_per_s: ratio(|run| run.result.records_per_s),
            p99: ratio(|run| run.result.latency_us.p99),
            cpu_per_record: ratio(|run| {
                let brokers = run.brokers.iter();
                brokers.map(|it| it.cpu_s_per_million_records).sum()
            }),
        }
    }

    fn render(&self) -> String {
        let line = |name, of: Spread| {
            format!(
                "{name:<13} {:.3} ({:.2} to {:.2})\n",
                of.median, of.min, of.max
            )
        };
        "\nto the baseline, median of the pairs (smallest to largest):\n".to_owned()
            + &line("throughput", self.records_per_s)
            + &line("p99", self.p99)
            + &line("CPU a record", self.cpu_per_record)
    }
}
