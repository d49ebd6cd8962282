//! The `plot` command: draws a benchmark's JSON report as an SVG of latency percentiles, and rate and latency over
//! time. Of a run with retention it draws the timeline.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::Args;
use felix_uring_protocol::exit::CommandError;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::chart::{self, Line, Lines};
use crate::meter::{SeriesPoint, point_s};
use crate::report::{
    BrokerFacts, Point, RunReport, Sustained, Workload, describe_brokers, read_json,
};
use crate::units::micros;
use crate::{peers, sweep};

/// Flags of `plot`.
#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # Beside the report, as run.svg\n  \
    felix-bench plot run.json\n\n  \
    # Two runs over each other\n  \
    felix-bench plot before.json after.json --out change.svg")]
pub(crate) struct PlotArgs {
    /// The report of `forward`, `peers` or `sweep`
    pub run: PathBuf,
    /// The output file [default: the report's name with .svg]
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
}

pub(crate) fn run_plot(
    args: &PlotArgs,
    more: &[PathBuf],
    out: &mut dyn Write,
) -> Result<(), CommandError> {
    let first = read::<serde_json::Value>(&args.run)?;
    let brokers = describe_brokers(&BrokerFacts::of_report(&first));
    let svg = match first["schema"].as_str() {
        Some(peers::SCHEMA) if more.is_empty() => {
            read::<peers::PeersReport>(&args.run)?.draw(brokers)
        }
        Some(sweep::SCHEMA) if more.is_empty() => read::<sweep::SweepReport>(&args.run)?.draw(),
        Some(sweep::RATE_SCHEMA) if more.is_empty() => {
            read::<sweep::RateReport>(&args.run)?.draw(brokers)
        }
        _ if more.is_empty() && first["sustained"]["timeline"][0].is_object() => {
            read::<LongRun>(&args.run)?.draw(brokers)
        }
        _ => {
            let paths: Vec<_> = std::iter::once(&args.run).chain(more).collect();
            let mut runs = Vec::new();
            for path in &paths {
                let report: RunReport = read(path)?;
                if report.latency_curve.is_empty() {
                    return Err(CommandError::usage(format!(
                        "{} holds no latencies to draw",
                        path.display()
                    )));
                }
                let is_unique = paths
                    .iter()
                    .filter(|other| other.file_stem() == path.file_stem())
                    .count()
                    == 1;
                let name = if is_unique {
                    path.file_stem()
                } else {
                    path.parent().and_then(Path::file_name)
                };
                runs.push((
                    name.unwrap_or_default().to_string_lossy().into_owned(),
                    report,
                ));
            }
            draw_runs(&runs)
        }
    };
    let path = args
        .out
        .clone()
        .unwrap_or_else(|| args.run.with_extension("svg"));
    chart::save(&path, svg)?;
    writeln!(out, "{}", path.display()).map_err(CommandError::failed)
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, CommandError> {
    read_json(path, "is not a report of forward")
}

fn title(runs: &[(String, RunReport)]) -> String {
    let shape = |(_, run): &(String, RunReport)| {
        let w = &run.workload;
        let load = crate::report::load_shape(w.payload_bytes, w.batch, w.connections, w.in_flight);
        format!(
            "{}: {load}, shards {}, replicas {}",
            w.mode, w.shards, w.replicas
        )
    };
    match runs {
        [run] => {
            let result = &run.1.result;
            format!(
                "{}: {} records/s, p50 {}, p99 {}",
                shape(run),
                chart::rate(result.records_per_s),
                micros(result.latency_us.p50),
                micros(result.latency_us.p99)
            )
        }
        [first, rest @ ..] if rest.iter().all(|run| shape(run) == shape(first)) => shape(first),
        _ => "Runs of different workloads".into(),
    }
}

fn draw_runs(runs: &[(String, RunReport)]) -> anyhow::Result<String> {
    let line = |name: &str, points| Line {
        name: name.into(),
        points,
        marked: None,
    };
    let each = |of: fn(&RunReport) -> Vec<(f64, f64)>| -> Vec<Line> {
        runs.iter().map(|(name, run)| line(name, of(run))).collect()
    };
    let over_time = |caption, lines| Lines {
        caption,
        x_label: |s| format!("{s:.1} s"),
        x_ticks: 10,
        lines,
    };
    let latency = match runs {
        [(_, run)] => over_time(
            "latency over time, last round",
            vec![
                line("p50", latencies(run, |p| p.p50_us)),
                line("p99", latencies(run, |p| p.p99_us)),
                line("max", latencies(run, |p| p.max_us)),
            ],
        ),
        _ => over_time(
            "p99 over time, last round",
            each(|run| latencies(run, |p| p.p99_us)),
        ),
    };
    let lines = each(percentiles);
    let nines = lines
        .iter()
        .filter_map(|line| line.points.last())
        .map(|point| point.0 as usize)
        .max();
    let by_percentile = Lines {
        caption: "latency by percentile",
        x_label: |nines| {
            format!(
                "p{:.*}",
                (nines - 2.0).ceil() as usize,
                100.0 - 100.0 / 10f64.powf(nines)
            )
        },
        x_ticks: nines.unwrap_or(0) + 2,
        lines,
    };
    let note =
        |(name, run): &(String, RunReport)| format!("{name}: {}", describe_brokers(&run.cluster));
    let notes = Vec::from_iter(runs.iter().map(note));
    chart::figure(&title(runs), &notes, 3, 1, 250, |panels| {
        by_percentile.draw_latencies(&panels[0])?;
        over_time("records/s over time, last round", each(rates)).draw_rates(&panels[1])?;
        latency.draw_latencies(&panels[2])
    })
}

/// The report of a run with retention.
#[derive(Deserialize)]
struct LongRun {
    workload: Workload,
    sustained: Sustained,
}

impl LongRun {
    fn title(&self) -> String {
        let w = &self.workload;
        let shape = format!(
            "{}, {} B x {}, shards {}, replicas {}",
            w.mode, w.payload_bytes, w.batch, w.shards, w.replicas
        );
        let Some(phase) = &self.sustained.turned_over else {
            return shape;
        };
        let (rate, p99) = (
            chart::rate(phase.records_per_s),
            micros(phase.latency_us.p99),
        );
        format!("{shape}: sustains {rate} records/s, p99 {p99}")
    }

    fn line(&self, name: &str, pick: impl Fn(&Point) -> Option<f64>) -> Line {
        let points = self.sustained.timeline.iter();
        Line {
            name: name.into(),
            points: points.filter_map(|it| Some((it.t_s, pick(it)?))).collect(),
            marked: None,
        }
    }

    fn draw(&self, brokers: String) -> anyhow::Result<String> {
        let panel = |caption, mut lines: Vec<Line>| {
            lines.retain(|line| !line.points.is_empty());
            Lines {
                caption,
                x_label: |s| format!("{s} s"),
                x_ticks: 10,
                lines,
            }
        };
        let mib = |name: &str, pick: &dyn Fn(&Point) -> Option<u64>| {
            self.line(name, |it| Some(pick(it)? as f64 / f64::from(1 << 20)))
        };
        let lag =
            |name, pick: fn(&Point) -> Option<u64>| self.line(name, |it| Some(pick(it)? as f64));
        let rate = vec![self.line("acknowledged", |it| Some(it.records_per_s))];
        let p99 = vec![self.line("p99", |it| Some(it.p99_us).filter(|us| *us > 0.0))];
        let disk = vec![
            mib("files", &|it| Some(it.file_bytes)),
            mib("without prewritten", &|it| Some(it.used_bytes())),
            mib("kept", &|it| Some(it.kept_bytes)),
            mib("owed", &|it| Some(it.owed_bytes)),
        ];
        let count = self.sustained.timeline[0].memory_bytes.len();
        let mut memory = vec![mib("load tool", &|it| Some(it.load_memory_bytes))];
        memory.extend((0..count).map(|nth| {
            mib(&format!("node-{}", nth + 1), &|it| {
                it.memory_bytes.get(nth).copied()
            })
        }));
        let mut lags = vec![
            lag("subscriber", |it| it.consumer_lag_records),
            lag("late subscriber", |it| it.late_lag_records),
        ];
        if self.workload.replicas > 1 {
            lags.push(lag("follower, worst log", |it| {
                Some(it.follower_lag_records)
            }));
        }
        chart::figure(&self.title(), &[brokers], 5, 1, 210, |panels| {
            panel("records/s", rate).draw_rates(&panels[0])?;
            panel("latency", p99).draw_latencies(&panels[1])?;
            panel("MiB on disk, all brokers", disk).draw_rates(&panels[2])?;
            panel("resident MiB", memory).draw_rates(&panels[3])?;
            panel("lag in records", lags).draw_rates(&panels[4])
        })
    }
}

/// Latency by the percentile's number of nines: x is 1 for p90 and 2 for p99. The maximum, whose x would be infinite,
/// reuses the previous point's x.
fn percentiles(run: &RunReport) -> Vec<(f64, f64)> {
    let mut nines = 0.0;
    let points = run.latency_curve.iter().map(|&(quantile, us)| {
        if quantile < 1.0 {
            nines = -(1.0 - quantile).log10();
        }
        (nines, us.max(1.0))
    });
    points.collect()
}

fn end_s(run: &RunReport) -> f64 {
    Some(run.workload.duration_s)
        .filter(|end| *end > 0.0)
        .unwrap_or(f64::INFINITY)
}

fn latencies(run: &RunReport, pick: fn(&SeriesPoint) -> f64) -> Vec<(f64, f64)> {
    run.series
        .iter()
        .filter(|point| point.t_s < end_s(run))
        .map(|point| (point.t_s, pick(point).max(1.0)))
        .collect()
}

/// Records per second over time. An interval without acknowledgements is missing from `run.series`: draw it as 0.
fn rates(run: &RunReport) -> Vec<(f64, f64)> {
    let end = end_s(run);
    let point_s = point_s(run.workload.duration_s);
    let (mut rates, mut next) = (Vec::new(), 0.0);
    for point in &run.series {
        let stalled_until = point.t_s.min(end) - point_s;
        if next <= stalled_until {
            rates.extend([(next, 0.0), (stalled_until, 0.0)]);
        }
        if point.t_s < end {
            rates.push((
                point.t_s,
                point.records as f64 / point_s.min(end - point.t_s),
            ));
        }
        next = point.t_s + point_s;
    }
    if next < run.workload.duration_s {
        rates.extend([(next, 0.0), (end, 0.0)]);
    }
    rates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(duration_s: f64, series: &[(f64, u64)]) -> RunReport {
        let mut report = RunReport::default();
        report.workload.duration_s = duration_s;
        report.workload.mode = "a<b".into();
        report.cluster = BrokerFacts::of_report(&serde_json::json!({"cluster": [
            {"node_id": "n", "cores": 2, "queue_depth": 32, "version": "1.0", "commit": "", "config": ""},
        ]}));
        report.latency_curve = vec![(0.0, 100.0), (0.99, 900.0), (1.0, 2_000.0)];
        report.series = series
            .iter()
            .map(|&(t_s, records)| SeriesPoint {
                t_s,
                records,
                ..SeriesPoint::default()
            })
            .collect();
        report
    }

    #[test]
    fn the_rate_falls_to_zero_in_a_stall_but_not_at_the_end() {
        let steady = [(0.0, 40.0), (0.25, 40.0)];
        assert_eq!(rates(&run(0.5, &[(0.0, 10), (0.25, 10), (0.5, 0)])), steady);
        assert_eq!(rates(&run(0.375, &[(0.0, 10), (0.25, 5)])), steady);
        assert_eq!(
            rates(&run(1.0, &[(0.0, 10), (0.75, 10)])),
            [(0.0, 40.0), (0.25, 0.0), (0.5, 0.0), (0.75, 40.0)]
        );
        let outage = [(0.0, 40.0), (0.25, 0.0), (1.0, 0.0)];
        assert_eq!(rates(&run(1.0, &[(0.0, 10)])), outage);
    }

    #[test]
    fn runs_are_overlaid_in_every_panel_under_their_names() {
        let dir = tempfile::tempdir().unwrap();
        let [before, after] = ["before", "after"].map(|name| {
            let path = dir.path().join(name);
            crate::report::write_json(&path, &run(0.5, &[(0.0, 10), (0.25, 10)])).unwrap();
            path
        });
        run_plot(
            &PlotArgs {
                run: before,
                out: None,
            },
            &[after],
            &mut Vec::new(),
        )
        .unwrap();
        let svg = std::fs::read_to_string(dir.path().join("before.svg")).unwrap();
        assert_eq!(
            ["before", "after", "a&lt;b"].map(|text| svg.matches(text).count()),
            [4, 4, 1]
        );
        assert!(svg.contains("after: brokers with cores 2, queue depth 32, version 1.0"));
    }

    #[test]
    fn a_run_without_answers_still_draws() {
        let svg = draw_runs(&[("run".into(), RunReport::default())]).unwrap();
        assert!(svg.starts_with("<svg") && !svg.contains("NaN"));
    }
}
