//! The results of the `sweep` command as JSON, table and plot: each configuration's *knee* (its highest rate before
//! latency climbs), the recommended configuration, and the CPU cost of passing records between cores.

use std::io::Write;

use serde::{Deserialize, Serialize};

use crate::chart::{self, Line, Lines};
use crate::meter::Spread;
use crate::report::{count, micros, Described, Host, Round, RunReport};

pub(crate) const SCHEMA: &str = "felix-bench-sweep/1";
const DEFAULT_DEPTH: u32 = 128;
/// A throughput counts as reaching a target at this fraction of it. The target is the offered rate, or the highest
/// throughput of all configurations.
const NEARLY: f64 = 0.95;
/// The highest p99 allowed at the knee, as a multiple of the lowest p99 of its curve.
const KNEE_FACTOR: f64 = 3.0;

#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Config {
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
    p50_us: f64,
    p99_us: f64,
    cpu_us_per_record: Spread,
    /// How busy the load generator's cores were, from 0 to 1.
    load_busy: f64,
    load_shares_cpu: bool,
    /// What limited the last run.
    #[serde(default)]
    limit: String,
    /// What the lagging readers received, if there were any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    read_mb_per_s: Option<f64>,
}

impl Point {
    pub(crate) fn new(config: Config, runs: &[Described<RunReport>]) -> Self {
        let spread = |of: fn(&RunReport) -> f64| Spread::of(runs.iter().map(|it| of(&it.report)));
        let placement = &runs[0].report.host.placement;
        let (brokers, load) = placement.split_at(placement.len() - 1);
        let (brokers, load) = (brokers.concat(), &load[0]);
        let replays = runs
            .iter()
            .filter_map(|it| Some(it.replay?.replay_mb_per_s.median));
        let bottleneck = runs.last().and_then(|it| it.bottleneck.as_ref());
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
            limit: bottleneck.map(|it| it.verdict()).unwrap_or_default(),
            read_mb_per_s: runs[0].replay.map(|_| Spread::of(replays).median),
            load_shares_cpu: load.iter().any(|cpu| brokers.contains(cpu)),
        }
    }

    /// False if no latency was recorded: the load fell so far behind its schedule that it only sent the warm-up's
    /// batches, which are not measured.
    fn has_latency(&self) -> bool {
        self.p99_us > 0.0
    }

    fn is_served(&self) -> bool {
        self.has_latency() && Some(self.records_per_s.median / NEARLY) >= self.config.offered_per_s
    }

    fn print(&self, note: &str, out: &mut dyn Write) -> std::io::Result<()> {
        let [p50, p99] = [self.p50_us, self.p99_us].map(|us| {
            if self.has_latency() {
                micros(us)
            } else {
                "-".into()
            }
        });
        writeln!(
            out,
            "{:>5} {:>6} {:>11} {:>11} {p50:>10} {p99:>10} {:>14.2}  {note}",
            self.config.cores,
            self.config.queue_depth,
            self.config.offered_per_s.map_or("-".into(), count),
            count(self.records_per_s.median),
            self.cpu_us_per_record.median,
        )
    }
}

/// A run's only round, or the one with readers.
fn middle(run: &RunReport) -> &Round {
    &run.rounds[run.rounds.len() / 2]
}

pub(super) fn best(points: &[Point]) -> Option<&Point> {
    best_by(points, |point| point.records_per_s.median)
}

/// Judges by the geometric mean of both rates, so that neither publishers nor readers are served at the others' expense.
pub(super) fn best_with_readers(points: &[Point]) -> Option<&Point> {
    best_by(points, |point| {
        (point.records_per_s.median * point.read_mb_per_s.unwrap_or(0.0)).sqrt()
    })
}

/// Picks, among the points near the highest `rate`, the fewest cores and then the queue depth nearest the default.
fn best_by(points: &[Point], rate: fn(&Point) -> f64) -> Option<&Point> {
    let top = points.iter().map(rate).fold(0.0, f64::max);
    points
        .iter()
        .filter(|point| rate(point) >= NEARLY * top)
        .min_by_key(|point| {
            (
                point.config.cores,
                point.config.queue_depth.abs_diff(DEFAULT_DEPTH),
            )
        })
}

/// One configuration at rising rates.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Curve {
    config: Config,
    points: Vec<Point>,
    /// Index of the knee in `points`; null if the broker kept up with none of the offered rates.
    knee: Option<usize>,
}

impl Curve {
    pub(crate) fn new(config: Config, points: Vec<Point>) -> Self {
        let lowest = points
            .iter()
            .filter(|point| point.is_served())
            .map(|point| point.p99_us)
            .fold(f64::INFINITY, f64::min);
        let knee = points
            .iter()
            .rposition(|point| point.is_served() && point.p99_us <= KNEE_FACTOR * lowest);
        Self {
            config,
            points,
            knee,
        }
    }

    fn line(&self, latency: fn(&Point) -> f64) -> Line {
        let place = |point: &Point| (point.records_per_s.median, latency(point));
        Line {
            name: format!(
                "cores {}, queue depth {}",
                self.config.cores, self.config.queue_depth
            ),
            points: self
                .points
                .iter()
                .filter(|point| point.has_latency())
                .map(place)
                .collect(),
            marked: self.knee.and_then(|knee| self.points.get(knee)).map(place),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SweepReport {
    pub schema: String,
    pub shape: String,
    pub recommended: String,
    pub saturated: Vec<Point>,
    pub curves: Vec<Curve>,
    #[serde(default)]
    pub readers: u32,
    /// Each queue depth at the recommended cores, saturated, beside that many lagging readers.
    #[serde(default)]
    pub lagging: Vec<Point>,
    /// Runs at the same rate with one core and with more, which show the CPU cost of passing records between cores.
    pub crossing: Vec<Point>,
    pub host: Host,
}

/// The extra CPU microseconds per record that is passed between cores. Every connection publishes to every shard, so
/// with n cores (n - 1) / n of the records are passed. Includes the cost of the smaller commit groups and packets that
/// more cores bring.
fn crossing_us(one: &Point, more: &Point) -> f64 {
    (more.cpu_us_per_record.median - one.cpu_us_per_record.median)
        / (1.0 - 1.0 / f64::from(more.config.cores))
}

impl SweepReport {
    pub(crate) fn print(&self, out: &mut dyn Write) -> std::io::Result<()> {
        writeln!(out, "{}\n", self.shape)?;
        writeln!(
            out,
            "cores  depth     offered   records/s        p50        p99  CPU us/record\nsaturated"
        )?;
        for point in &self.saturated {
            let note = match (point.load_shares_cpu, point.load_busy > 0.9) {
                (true, _) => "understated: the load shares a CPU with the broker",
                (false, true) => "understated: raise --load-cores",
                (false, false) => &format!("limit: {}", point.limit),
            };
            point.print(note, out)?;
        }
        if !self.lagging.is_empty() {
            writeln!(out, "saturated, beside {} lagging readers", self.readers)?;
        }
        for point in &self.lagging {
            point.print(
                &format!("they read {:.1} MB/s", point.read_mb_per_s.unwrap_or(0.0)),
                out,
            )?;
        }
        for curve in &self.curves {
            writeln!(out, "at fixed rates")?;
            for (index, point) in curve.points.iter().enumerate() {
                let note = match (curve.knee == Some(index), point.is_served()) {
                    (true, _) if index + 1 == curve.points.len() => "knee, or higher",
                    (true, _) => "knee",
                    (false, true) => "",
                    (false, false) => "overloaded",
                };
                point.print(note, out)?;
            }
        }
        if let Some((one, more)) = self.crossing.split_first() {
            writeln!(out, "crossing cores")?;
            one.print("", out)?;
            for point in more {
                if !(one.is_served() && point.is_served()) {
                    point.print("not comparable: the rate was not served", out)?;
                    continue;
                }
                point.print(
                    &format!(
                        "{:+.2} us for a record that crosses",
                        crossing_us(one, point)
                    ),
                    out,
                )?;
            }
        }
        writeln!(out, "\nrecommended: felix-uring serve {}", self.recommended)
    }

    pub(crate) fn draw(&self) -> anyhow::Result<String> {
        let panel = |caption, latency: fn(&Point) -> f64| Lines {
            caption,
            x_label: count,
            x_ticks: 8,
            lines: self
                .curves
                .iter()
                .map(|curve| curve.line(latency))
                .collect(),
        };
        chart::figure(&self.shape, 2, 1, 280, |panels| {
            panel("p99 against records/s; the knee is circled", |point| {
                point.p99_us
            })
            .draw_latencies(&panels[0])?;
            panel("p50 against records/s", |point| point.p50_us).draw_latencies(&panels[1])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(cores: u16, queue_depth: u32, rate: f64) -> Point {
        Point {
            config: Config {
                cores,
                queue_depth,
                offered_per_s: None,
            },
            records_per_s: Spread::of([rate]),
            cpu_us_per_record: Spread::of([f64::from(cores)]),
            ..Point::default()
        }
    }

    #[test]
    fn cores_and_depth_are_recommended_only_where_they_pay() {
        let points = [
            point(1, 128, 60.0),
            point(2, 32, 98.0),
            point(2, 128, 96.0),
            point(4, 128, 100.0),
        ];
        assert_eq!(
            best(&points).unwrap().config.flags(),
            "--cores 2 --queue-depth 128"
        );
        assert_eq!(crossing_us(&points[0], &points[3]), 4.0);
    }

    #[test]
    fn the_knee_is_the_last_rate_served_quickly() {
        let knee = |rows: &[(f64, f64, f64)]| {
            let points = rows.iter().map(|&(offered, rate, p99_us)| {
                let mut point = Point {
                    p99_us,
                    ..point(1, 128, rate)
                };
                point.config.offered_per_s = Some(offered);
                point
            });
            Curve::new(Config::default(), points.collect()).knee
        };
        assert_eq!(
            knee(&[
                (1.0, 1.0, 10.0),
                (2.0, 2.0, 25.0),
                (3.0, 3.0, 90.0),
                (9.0, 3.0, 0.0)
            ]),
            Some(1)
        );
        assert_eq!(knee(&[(2.0, 1.0, 10.0)]), None);
    }

    #[test]
    fn a_deeper_queue_is_recommended_if_readers_gain_more_than_publishers_lose() {
        for (published, read, depth) in
            [(95.0, 150.0, 512), (100.0, 104.0, 128), (50.0, 150.0, 128)]
        {
            let points =
                [(128, 100.0, 100.0), (512, published, read)].map(|(depth, rate, read)| Point {
                    read_mb_per_s: Some(read),
                    ..point(1, depth, rate)
                });
            assert_eq!(
                best_with_readers(&points).unwrap().config.queue_depth,
                depth
            );
        }
    }
}
