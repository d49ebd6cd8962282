//! `forward --baseline-program`: alternates two broker programs, so that a change in the host's speed affects both
//! alike.

use std::io::Write;
use std::path::Path;
use std::time::Instant;

use felix_uring_protocol::exit::{CommandError, Exit};
use serde::Serialize;

use super::files;
use crate::client::Seat;
use crate::cpu::usable_cpus;
use crate::load::{LoadArgs, Placement};
use crate::meter::Spread;
use crate::publishing::measure;
use crate::report::{RunReport, SCHEMA, describe_brokers, write_json};
use crate::run_args::failed;
use crate::units::count;

/// Two runs that took turns.
#[derive(Serialize)]
struct Pair {
    baseline: RunReport,
    measured: RunReport,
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
    args: &LoadArgs,
    baseline: &Path,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let one_round = LoadArgs {
        rounds: 1,
        no_probe: true,
        ..args.clone()
    };
    let baseline = LoadArgs {
        broker_program: Some(baseline.into()),
        ..one_round.clone()
    };
    let mut pairs = Vec::new();
    for nth in 1..=args.rounds {
        // Alternate which program goes first, so that neither is favoured.
        let shift = usize::from(nth % 2 == 0);
        let mut loads = [&baseline, &one_round];
        loads.rotate_left(shift);
        let mut runs = measure_both(loads)?;
        runs.rotate_left(shift);
        let [baseline, measured] = runs;
        let pair = Pair { baseline, measured };
        let [before, after] = [&pair.baseline, &pair.measured].map(summary);
        writeln!(out, "pair {nth:<8} {after}; baseline {before}").map_err(CommandError::failed)?;
        pairs.push(pair);
    }
    let report = TurnsReport {
        schema: SCHEMA,
        ratios: Ratios::of(&pairs),
        pairs,
    };
    let mut text = report.ratios.render();
    if let Some(Pair { baseline, measured }) = report.pairs.first() {
        text += &format!("measured      {}\n", describe_brokers(&measured.cluster));
        text += &format!("baseline      {}\n", describe_brokers(&baseline.cluster));
    }
    write!(out, "{text}").map_err(CommandError::failed)?;
    for path in files(args) {
        write_json(&path, &report).map_err(failed)?;
    }
    Ok(Exit::Done)
}

fn measure_both(loads: [&LoadArgs; 2]) -> Result<[RunReport; 2], CommandError> {
    let [first, second] = loads;
    if first.whole_runs || first.has_retention() {
        // In short turns, each cluster would zero, trim and rewrite its segments at the other's expense.
        return Ok([measure(first)?, measure(second)?]);
    }
    let threads = Placement::new(first, &usable_cpus()).load.len();
    let seats = Seat::pair(threads, first.rate.is_some());
    let run = |side: usize| {
        let seated = LoadArgs {
            seat: Some(seats[side].clone()),
            ..loads[side].clone()
        };
        let run = measure(&seated);
        seats[side].leave(Instant::now());
        run
    };
    std::thread::scope(|scope| {
        let second = scope.spawn(|| run(1));
        let first = run(0);
        let second = second
            .join()
            .map_err(|_| CommandError::failed("a run panicked"));
        Ok([first?, second??])
    })
}

fn summary(run: &RunReport) -> String {
    format!(
        "{} records/s, {:.1} us of CPU each, {} verified, packets of {} bytes",
        count(run.result.records_per_s),
        run.cpu_us_per_record(),
        count(run.verify.checked as f64),
        run.packet_bytes.unwrap_or(0)
    )
}

impl Ratios {
    fn of(pairs: &[Pair]) -> Self {
        let ratio = |of: fn(&RunReport) -> f64| {
            let of_pair = |pair: &Pair| of(&pair.measured) / of(&pair.baseline);
            Spread::of(pairs.iter().map(of_pair))
        };
        Self {
            records_per_s: ratio(|run| run.result.records_per_s),
            p99: ratio(|run| run.result.latency_us.p99),
            cpu_per_record: ratio(RunReport::cpu_us_per_record),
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
