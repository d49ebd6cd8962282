//! One row of a sweep: a configuration, and the medians of its runs.

use serde::{Deserialize, Serialize};

use crate::meter::Spread;
use crate::report::{Bottleneck, Round, RunReport};
use crate::units::{count, micros};

/// A throughput counts as reaching a target at this fraction of it. The target is the offered rate, or the highest
/// throughput of all configurations.
pub(super) const NEARLY: f64 = 0.95;
/// The line above the rows.
pub(super) const HEADINGS: &str =
    "cores  depth     offered   records/s        p50        p99  CPU us/record";

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Config {
    /// Like the queue depth, 0 if a running cluster did not tell it.
    pub cores: u16,
    pub queue_depth: u32,
    /// The offered rate in records a second; null for a closed loop.
    pub offered_per_s: Option<f64>,
}

impl Config {
    pub(crate) fn flags(&self) -> String {
        format!("--cores {} --queue-depth {}", self.cores, self.queue_depth)
    }
}

/// The medians of one configuration's runs.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Point {
    #[serde(flatten)]
    pub config: Config,
    pub records_per_s: Spread,
    pub p50_us: f64,
    pub p99_us: f64,
    pub cpu_us_per_record: Spread,
    /// How busy the load generator's cores were, from 0 to 1.
    load_busy: f64,
    pub load_shares_cpu: bool,
    /// Whether the load generator was the limit of most runs.
    #[serde(default)]
    pub load_is_limit: bool,
    /// Whether most runs fell short of the offered rate.
    #[serde(default)]
    overloaded: bool,
    /// The share of the offered records that were unsent, failed or unknown.
    #[serde(skip)]
    unacknowledged: f64,
    /// What limited the last of the runs that agree with most on those two.
    #[serde(default)]
    pub limit: String,
    /// Whether `limit` tells the user to raise `--in-flight`.
    #[serde(skip)]
    advises_more_in_flight: bool,
    /// What the lagging readers received, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_mb_per_s: Option<f64>,
    /// The mean number of disk operations that waited for the queue depth, on the core with the most.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub depth_waiting: Option<f64>,
}

impl Point {
    pub(crate) fn new(config: Config, runs: &[RunReport]) -> Self {
        let spread = |of: fn(&RunReport) -> f64| Spread::of(runs.iter().map(of));
        let placement = &runs[0].host.placement;
        let (brokers, load) = placement.split_at(placement.len() - 1);
        let (brokers, load) = (brokers.concat(), &load[0]);
        let replays = runs
            .iter()
            .filter_map(|it| Some(it.replay?.replay_mb_per_s.median));
        let bottlenecks = || runs.iter().filter_map(|run| run.bottleneck.as_ref());
        let most = |is: fn(&Bottleneck) -> bool| {
            2 * bottlenecks().filter(|it| is(it)).count() > runs.len()
        };
        let load_is_limit = most(Bottleneck::is_load_generator);
        let overloaded = most(Bottleneck::is_overloaded);
        let bottleneck = bottlenecks().rfind(|found| {
            found.is_load_generator() == load_is_limit && found.is_overloaded() == overloaded
        });
        Self {
            config,
            records_per_s: spread(|run| middle(run).records_per_s),
            p50_us: spread(|run| middle(run).latency_us.p50).median,
            p99_us: spread(|run| middle(run).latency_us.p99).median,
            cpu_us_per_record: spread(RunReport::cpu_us_per_record),
            load_busy: spread(|run| {
                run.result.client_cpu_s / run.workload.duration_s / run.rounds.len() as f64
            })
            .median
                / load.len() as f64,
            load_is_limit,
            overloaded,
            unacknowledged: spread(unacknowledged_share).median,
            limit: bottleneck.map(|it| it.verdict()).unwrap_or_default(),
            advises_more_in_flight: bottleneck.is_some_and(Bottleneck::advises_more_in_flight),
            read_mb_per_s: runs[0].replay.map(|_| Spread::of(replays).median),
            depth_waiting: bottleneck.and_then(|it| it.most_waiting(|core| core.depth_waiting)),
            load_shares_cpu: load.iter().any(|cpu| brokers.contains(cpu)),
        }
    }

    /// Withdraws the advice to raise `--in-flight`, which the sweep has already tried.
    pub(super) fn note_widened(&mut self) {
        if self.advises_more_in_flight {
            self.limit =
                "no single core, disk or link, and more batches in flight gained little".into();
        }
    }

    /// False if no latency was recorded: the load fell so far behind its schedule that it only sent the warm-up's
    /// batches, which are not measured.
    pub(super) fn has_latency(&self) -> bool {
        self.p99_us > 0.0
    }

    /// The offered rate; 0 for a closed loop.
    pub(super) fn offered(&self) -> f64 {
        self.config.offered_per_s.unwrap_or(0.0)
    }

    pub(super) fn is_served(&self) -> bool {
        self.has_latency()
            && !self.overloaded
            && self.records_per_s.median >= NEARLY * self.offered()
    }

    /// Why the row does not show what its configuration can do.
    pub(super) fn flaw(&self) -> Option<&'static str> {
        if !self.is_served() {
            Some("overloaded")
        } else if self.load_shares_cpu {
            Some("understated: the load shares a CPU with the broker")
        } else if self.load_is_limit {
            Some(
                "understated: the load generator is the limit; raise --load-cores if CPUs are free",
            )
        } else {
            None
        }
    }

    pub(super) fn row(&self, note: &str) -> String {
        let known = |value: f64, text: fn(f64) -> String| {
            if value > 0.0 { text(value) } else { "-".into() }
        };
        let mut row = format!(
            "{:>5} {:>6} {:>11} {:>11} {:>10} {:>10} {:>14}  {note}",
            known(self.config.cores.into(), count),
            known(self.config.queue_depth.into(), |depth| depth.to_string()),
            known(self.offered(), count),
            count(self.records_per_s.median),
            known(self.p50_us, micros),
            known(self.p99_us, micros),
            known(self.cpu_us_per_record.median, |us| format!("{us:.2}")),
        );
        // The columns of such a row look as if its rate had been served.
        if self.overloaded && self.records_per_s.median >= NEARLY * self.offered() {
            let percent = 100.0 * self.unacknowledged;
            row += &format!(" ({percent:.1} % unsent, failed or unknown)");
        }
        row.trim_end().into()
    }
}

/// The share of a run's records that were unsent, failed or unknown.
fn unacknowledged_share(run: &RunReport) -> f64 {
    let result = &run.result;
    let missed = result.unacknowledged();
    missed as f64 / (missed + result.records).max(1) as f64
}

/// A run's only round, or the one with readers.
pub(super) fn middle(run: &RunReport) -> &Round {
    &run.rounds[run.rounds.len() / 2]
}

#[cfg(test)]
impl Point {
    pub(super) fn saturated(cores: u16, queue_depth: u32, rate: f64) -> Self {
        Self {
            config: Config {
                cores,
                queue_depth,
                offered_per_s: None,
            },
            records_per_s: Spread::of([rate]),
            p99_us: 1.0,
            cpu_us_per_record: Spread::of([f64::from(cores)]),
            ..Self::default()
        }
    }

    pub(super) fn at_rate(offered: f64, rate: f64, p99_us: f64) -> Self {
        let mut point = Self::saturated(1, 128, rate);
        point.config.offered_per_s = Some(offered);
        point.p99_us = p99_us;
        point
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overloaded_row_says_why_unless_its_rate_shows_it() {
        let row = |rate| {
            let point = Point {
                overloaded: true,
                unacknowledged: 0.025,
                ..Point::at_rate(1000.0, rate, 1.0)
            };
            point.row("overloaded")
        };
        assert!(row(1001.0).ends_with("overloaded (2.5 % unsent, failed or unknown)"));
        assert!(row(500.0).ends_with("overloaded"));
    }

    #[test]
    fn a_widened_row_loses_the_advice_to_widen_and_keeps_any_other_limit() {
        let widened = |limit: &str, advises_more_in_flight| {
            let mut point = Point {
                limit: limit.into(),
                advises_more_in_flight,
                ..Point::default()
            };
            point.note_widened();
            point.limit
        };
        assert!(!widened("raise --in-flight", true).contains("raise"));
        assert_eq!(widened("core 0", false), "core 0");
    }
}
