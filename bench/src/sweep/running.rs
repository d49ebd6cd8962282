//! `sweep` on a running cluster: finds the highest rate that the cluster holds within a p99, and draws the curve.

use std::io::Write;

use felix_uring_protocol::exit::{CommandError, Exit};
use serde::{Deserialize, Serialize};

use super::point::{Config, HEADINGS, Point};
use super::{SweepArgs, shape, window};
use crate::chart::{self, Line, Lines};
use crate::interrupt;
use crate::load::{LoadArgs, Verify};
use crate::publishing::Running;
use crate::report::{Host, RunReport, WithCluster, describe_brokers};
use crate::units::{count, micros};
use crate::verify::VerifyCounts;

pub(crate) const RATE_SCHEMA: &str = "felix-bench-sweep-rate/1";
/// The search ends once the lowest rate that is not held is at most this times the highest that is.
const RESOLUTION: f64 = 1.05;
/// The steps by which the search leaves the range of `--loads`.
const STEP_UP: f64 = 1.25;
const STEP_DOWN: f64 = 4.0;
/// The most rates that the search adds.
const MAX_STEPS: usize = 10;
/// A run of fewer batches has no 99th percentile.
const FEWEST_BATCHES: f64 = 100.0;

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct RateReport {
    schema: String,
    shape: String,
    /// The value of `--p99`.
    p99_limit_us: f64,
    /// The highest offered rate that was held; null if none was.
    held_per_s: Option<f64>,
    /// That rate and what ended the search, or why there is none.
    answer: String,
    /// The closed loop from whose throughput `--loads` are taken.
    saturated: Option<Point>,
    /// By rising rate.
    points: Vec<Point>,
    /// The sum over all runs.
    verify: VerifyCounts,
    host: Host,
}

impl RateReport {
    fn holds(&self, point: &Point) -> bool {
        point.is_served() && point.p99_us <= self.p99_limit_us
    }

    /// The highest point that was held, and the point above it.
    fn bracket(&self) -> (Option<&Point>, Option<&Point>) {
        let held = self.points.iter().rposition(|point| self.holds(point));
        let above = self.points.get(held.map_or(0, |index| index + 1));
        (held.map(|index| &self.points[index]), above)
    }

    /// The rate to try next. The search leaves the range of the points only with a `lowest` rate to go down to.
    fn next_rate(&self, lowest: Option<f64>) -> Option<f64> {
        let (held, above) = self.bracket();
        match (held.map(Point::offered), above.map(Point::offered)) {
            (Some(held), Some(above)) => (above > held * RESOLUTION).then(|| (held * above).sqrt()),
            (Some(held), None) => lowest.map(|_| held * STEP_UP),
            (None, Some(above)) => (above / STEP_DOWN >= lowest?).then_some(above / STEP_DOWN),
            (None, None) => None,
        }
    }

    fn insert(&mut self, point: Point) {
        let below = |other: &Point| other.offered() < point.offered();
        self.points
            .insert(self.points.partition_point(below), point);
    }

    /// Why a point was not held.
    fn shortfall(&self, point: &Point) -> String {
        let rate = count(point.offered());
        if point.is_served() {
            format!("at {rate} the p99 is {}", micros(point.p99_us))
        } else {
            format!("{rate} is not served (limit: {})", point.limit)
        }
    }

    fn conclude(&mut self) {
        let bound = micros(self.p99_limit_us);
        let (held, above) = self.bracket();
        let holds = |point: &Point, at_least| {
            let rate = count(point.offered());
            format!("holds {at_least}{rate} records/s within a p99 of {bound}")
        };
        let answer = match (held, above) {
            (Some(held), Some(above)) => {
                let at_least = if above.load_is_limit { "at least " } else { "" };
                format!("{}; {}", holds(held, at_least), self.shortfall(above))
            }
            (Some(held), None) => format!("{}; no higher rate was tried", holds(held, "at least ")),
            (None, Some(lowest)) => format!(
                "no rate is held within a p99 of {bound}: {}; raise --p99, or give lower --rates",
                self.shortfall(lowest)
            ),
            (None, None) => "no rate was measured".into(),
        };
        self.held_per_s = held.map(Point::offered);
        self.answer = answer;
    }

    fn render(&self) -> String {
        let mut lines = vec![format!("{}\n", self.shape), HEADINGS.into()];
        let saturated = self.saturated.iter();
        lines.extend(saturated.map(|point| point.row(&format!("limit: {}", point.limit))));
        for point in &self.points {
            let note = if Some(point.offered()) == self.held_per_s {
                "the highest that is held"
            } else if self.holds(point) {
                ""
            } else if point.is_served() {
                "p99 too high"
            } else {
                "overloaded"
            };
            lines.push(point.row(note));
        }
        lines.push(format!("\nanswer        {}", self.answer));
        lines.push(format!("verification  {}", self.verify.summary()));
        let findings = self.verify.findings.iter();
        lines.extend(findings.map(|finding| format!("              {finding}")));
        lines.join("\n") + "\n"
    }

    pub(crate) fn draw(&self, brokers: String) -> anyhow::Result<String> {
        let measured = || self.points.iter().filter(|point| point.has_latency());
        let line = |name: &str, latency: &dyn Fn(&Point) -> f64| Line {
            name: name.into(),
            points: measured()
                .map(|point| (point.offered(), latency(point)))
                .collect(),
            marked: None,
        };
        let p99 = Line {
            marked: self.bracket().0.map(|held| (held.offered(), held.p99_us)),
            ..line("p99", &|point| point.p99_us)
        };
        let bound = micros(self.p99_limit_us);
        let held = self
            .held_per_s
            .map_or("no rate".into(), |rate| count(rate) + " records/s");
        let panel = Lines {
            caption: &format!(
                "latency against offered records/s: holds {held} within a p99 of {bound}"
            ),
            x_label: count,
            x_ticks: 8,
            lines: vec![
                p99,
                line("p50", &|point| point.p50_us),
                line("highest p99 allowed", &|_| self.p99_limit_us),
            ],
        };
        chart::figure(&self.shape, &[brokers], 1, 1, 400, |panels| {
            panel.draw_latencies(&panels[0])
        })
    }
}

/// The search, and its report so far.
struct Search<'a> {
    args: &'a SweepArgs,
    cluster: Running,
    /// More batches in flight were tried, and gained too little.
    is_wide_enough: bool,
    found: WithCluster<RateReport>,
}

impl Search<'_> {
    /// One run, whose records count towards the verification. The error says why the search cannot go on.
    fn run_once(&mut self, rate: Option<f64>) -> Result<RunReport, CommandError> {
        let run = self.cluster.run(rate)?;
        self.absorb(&run);
        interrupt::check()?;
        if !run.verify.is_clean() {
            return Err(CommandError::failed("records were lost or damaged"));
        }
        Ok(run)
    }

    /// Measures one rate, or a closed loop.
    fn measure(&mut self, rate: Option<f64>) -> Result<Point, CommandError> {
        let mut runs = Vec::new();
        for round in 1..=self.args.rounds {
            let run = self.run_once(rate)?;
            eprintln!(
                "round {round}, {} offered: {} records/s, p99 {}",
                rate.map_or("all".into(), count),
                count(run.result.records_per_s),
                micros(run.result.latency_us.p99)
            );
            runs.push(run);
        }
        let cores = runs[0].workload.cores_per_broker;
        let depths = self.found.cluster.iter().map(|broker| broker.queue_depth);
        let depth = depths.reduce(|a, b| a.filter(|_| a == b)).flatten();
        let config = Config {
            cores: cores as u16,
            queue_depth: depth.unwrap_or(0) as u32,
            offered_per_s: rate,
        };
        let mut point = Point::new(config, &runs);
        if self.is_wide_enough {
            point.note_widened();
        }
        Ok(point)
    }

    fn absorb(&mut self, run: &RunReport) {
        let found = &mut self.found;
        found.report.shape = shape(&run.workload);
        found.report.host = run.host.clone();
        found.report.verify.absorb(run.verify.clone());
        found.cluster.clone_from(&run.cluster);
        if let Some(more) = &run.caveats.unverified {
            found
                .caveats
                .unverified
                .get_or_insert_default()
                .absorb(more);
        }
    }

    fn run(&mut self) -> Result<(), CommandError> {
        let args = self.args;
        let mut rates = args.rates.clone();
        if args.may_widen {
            // Whoever names the rates does not want the cluster saturated.
            let highest = rates.iter().copied().reduce(f64::max);
            let window = window::widen(args.in_flight, |in_flight| {
                self.cluster.set_in_flight(in_flight);
                self.run_once(highest).map(Into::into)
            })?;
            self.cluster.set_in_flight(window.in_flight);
            self.is_wide_enough = window.is_wide_enough;
        }
        if rates.is_empty() {
            let saturated = self.measure(None)?;
            rates = args.loads_of(&saturated);
            self.found.report.saturated = Some(saturated);
            if rates.contains(&0.0) {
                return Err(CommandError::failed("the cluster acknowledged nothing"));
            }
        }
        rates.sort_by(f64::total_cmp);
        rates.dedup();
        for rate in rates {
            let point = self.measure(Some(rate))?;
            self.found.report.insert(point);
        }
        let lowest = FEWEST_BATCHES * f64::from(args.batch) / args.duration.as_secs_f64();
        let lowest = args.rates.is_empty().then_some(lowest);
        for _ in 0..MAX_STEPS {
            let Some(rate) = self.found.report.next_rate(lowest) else {
                break;
            };
            let point = self.measure(Some(rate))?;
            self.found.report.insert(point);
        }
        Ok(())
    }
}

fn connect(args: &SweepArgs) -> Result<Running, CommandError> {
    let load = LoadArgs {
        remote: args.remote.clone(),
        verify: args.no_verify.then_some(Verify::None),
        load_cores: args.load_cores,
        reaches_every_core: args.connections.is_none(),
        token_file: args.token_file.clone(),
        connection_tokens: args.connection_tokens.clone(),
        ..args.load(1)?
    };
    load.check()?;
    Running::connect(&load)
}

pub(super) fn run(args: &SweepArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let report = RateReport {
        schema: RATE_SCHEMA.into(),
        p99_limit_us: args.p99.as_secs_f64() * 1e6,
        ..RateReport::default()
    };
    let mut search = Search {
        args,
        cluster: connect(args)?,
        is_wide_enough: false,
        found: WithCluster::new(report, Vec::new()),
    };
    let ended = search.run();
    let mut found = search.found;
    let is_complete = match ended {
        Ok(()) => true,
        Err(error) if found.report.shape.is_empty() => return Err(error),
        Err(error) => {
            found
                .caveats
                .warnings
                .push(format!("the search ended early: {}", error.message));
            false
        }
    };
    found.report.conclude();
    let drawn = args
        .plot
        .as_ref()
        .map(|path| chart::save(path, found.report.draw(describe_brokers(&found.cluster))));
    let text = found.render(RateReport::render);
    let exit = args
        .output
        .finish(out, &text, &found, found.report.verify.is_clean())?;
    drawn.transpose()?;
    let is_answered =
        is_complete && found.report.held_per_s.is_some() && !found.caveats.has_unverified();
    Ok(match exit {
        Exit::Done if !is_answered => Exit::Failed,
        exit => exit,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Searches a cluster that serves up to 10,000 records/s, with a p99 of 100 us plus 1 us for each record/s.
    fn search(p99_limit_us: f64, rates: &[f64], lowest: Option<f64>) -> RateReport {
        let measure = |rate: f64| Point::at_rate(rate, rate.min(10_000.0), 100.0 + rate);
        let mut report = RateReport {
            p99_limit_us,
            points: rates.iter().copied().map(measure).collect(),
            ..RateReport::default()
        };
        for _ in 0..MAX_STEPS {
            if let Some(rate) = report.next_rate(lowest) {
                report.insert(measure(rate));
            }
        }
        report.conclude();
        report
    }

    #[test]
    fn the_highest_rate_is_found_within_below_and_above_the_first_rates() {
        for highest in [200.0, 2_500.0, 7_000.0] {
            let report = search(100.0 + highest, &[1_000.0, 4_000.0], Some(50.0));
            let held = report.held_per_s.unwrap();
            assert!(held <= highest && held * RESOLUTION > highest, "{held}");
            assert!(report.answer.contains("the p99 is"), "{}", report.answer);
            assert_eq!(
                report
                    .draw(String::new())
                    .unwrap()
                    .matches("r=\"8\"")
                    .count(),
                1
            );
        }
    }

    #[test]
    fn a_search_says_what_ended_it() {
        let overloaded = search(1e9, &[1_000.0, 40_000.0], None);
        assert!(overloaded.held_per_s < Some(10_600.0));
        assert!(overloaded.answer.contains("is not served"));
        let open = search(1e9, &[1_000.0], None);
        assert!(open.answer.starts_with("holds at least 1,000"));
        let none = search(10.0, &[1_000.0], Some(50.0));
        assert_eq!((none.held_per_s, none.points.len()), (None, 3));
        assert!(
            none.render()
                .contains("no rate is held within a p99 of 10 us: at 62 the p99 is")
        );
    }
}
