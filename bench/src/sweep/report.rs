//! The results of `sweep` on its own clusters as JSON, table and plot: each configuration's *knee* (its highest rate before
//! latency climbs), the recommended configuration, and the CPU cost of passing records between cores.

use serde::{Deserialize, Serialize};

use super::point::{Config, HEADINGS, Point};
use crate::chart::{self, Line, Lines};
use crate::report::Host;
use crate::units::{count, micros};

pub(crate) const SCHEMA: &str = "felix-bench-sweep/1";
/// The highest p99 allowed at the knee, as a multiple of the lowest p99 of its curve.
const KNEE_FACTOR: f64 = 3.0;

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

    fn knee(&self) -> Option<&Point> {
        self.points.get(self.knee?)
    }

    fn line(&self, latency: fn(&Point) -> f64) -> Line {
        let place = |point: &Point| (point.records_per_s.median, latency(point));
        let caveat = if self.points.iter().any(|point| point.load_shares_cpu) {
            " (shares a CPU with the load)"
        } else {
            ""
        };
        Line {
            name: format!(
                "cores {}, queue depth {}{caveat}",
                self.config.cores, self.config.queue_depth
            ),
            points: self
                .points
                .iter()
                .filter(|point| point.has_latency())
                .map(place)
                .collect(),
            marked: self.knee().map(place),
        }
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SweepReport {
    pub schema: String,
    pub shape: String,
    /// The brokers' version.
    #[serde(default)]
    pub version: Option<String>,
    /// Flags of `serve`; empty if no row allows a recommendation.
    pub recommended: String,
    /// Why nothing is recommended, or why more cores may pay.
    #[serde(default)]
    pub caveat: Option<String>,
    /// The numbers of cores that were tried, and why no more.
    #[serde(default)]
    pub range: String,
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
    pub(crate) fn render(&self) -> String {
        let mut lines = vec![
            format!("{}\n{}\n", self.shape, self.brokers()),
            HEADINGS.into(),
            "saturated".into(),
        ];
        for point in &self.saturated {
            let limit = format!("limit: {}", point.limit);
            lines.push(point.row(point.flaw().unwrap_or(&limit)));
        }
        if !self.lagging.is_empty() {
            lines.push(format!(
                "saturated, beside {} lagging readers",
                self.readers
            ));
        }
        for point in &self.lagging {
            let mut note = format!("they read {:.1} MB/s", point.read_mb_per_s.unwrap_or(0.0));
            note.extend(
                point
                    .depth_waiting
                    .map(|waiting| format!(", {waiting:.1} reads waited for the depth")),
            );
            note.extend(point.flaw().map(|flaw| format!("; {flaw}")));
            lines.push(point.row(&note));
        }
        for curve in &self.curves {
            lines.push("at fixed rates".into());
            for (index, point) in curve.points.iter().enumerate() {
                let note = match (curve.knee == Some(index), point.is_served()) {
                    (true, _) if index + 1 == curve.points.len() => "knee, or higher",
                    (true, _) => "knee",
                    (false, true) => "",
                    (false, false) => "overloaded",
                };
                lines.push(point.row(note));
            }
        }
        if let Some((one, more)) = self.crossing.split_first() {
            lines.extend(["crossing cores".into(), one.row("")]);
            for point in more {
                let note = if one.is_served() && point.is_served() {
                    format!(
                        "{:+.2} us for a record that crosses",
                        crossing_us(one, point)
                    )
                } else {
                    "not comparable: the rate was not served".into()
                };
                lines.push(point.row(&note));
            }
        }
        lines.push(format!("\ncores: {}", self.range));
        lines.extend(self.advice());
        lines.join("\n") + "\n"
    }

    /// Each row and curve names its own cores and queue depth.
    fn brokers(&self) -> String {
        let version = self.version.as_deref().unwrap_or("unknown");
        format!("brokers of version {version}")
    }

    fn advice(&self) -> Vec<String> {
        let caveat = self.caveat.as_deref().unwrap_or_default();
        let Some(curve) = self.recommended_curve() else {
            return vec![format!("no recommendation: {caveat}")];
        };
        let rate = match curve.knee() {
            Some(knee) => format!(
                "for up to {} records/s, with a p99 of {}",
                count(knee.offered()),
                micros(knee.p99_us)
            ),
            None => {
                "for no known rate: every offered rate overloaded it; give lower --rates or --loads"
                    .into()
            }
        };
        let mut lines = vec![
            format!("recommended: felix-uring serve {}", self.recommended),
            format!("             {rate}"),
        ];
        lines.extend(
            self.caveat
                .iter()
                .map(|caveat| format!("             {caveat}")),
        );
        lines
    }

    fn recommended_curve(&self) -> Option<&Curve> {
        let mut curves = self.curves.iter();
        curves.find(|curve| curve.config.flags() == self.recommended)
    }

    pub(crate) fn draw(&self) -> anyhow::Result<String> {
        let advice = match self.recommended_curve() {
            Some(_) => format!("recommended: {}", self.recommended),
            None => "no recommendation".into(),
        };
        let p99_caption = format!("p99 against records/s, knee circled; {advice}");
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
        // A curve's entry in the legend has up to three lines.
        let height = 280.max(40 + 50 * self.curves.len() as u32);
        chart::figure(&self.shape, &[self.brokers()], 2, 1, height, |panels| {
            panel(&p99_caption, |point| point.p99_us).draw_latencies(&panels[0])?;
            let mut p50 = panel("p50 against records/s", |point| point.p50_us);
            // The legend of the first panel serves both.
            p50.lines.iter_mut().for_each(|line| line.name.clear());
            p50.draw_latencies(&panels[1])
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_crossing_is_charged_to_the_records_that_cross() {
        let [one, four] = [1, 4].map(|cores| Point::saturated(cores, 128, 1.0));
        assert_eq!(crossing_us(&one, &four), 4.0);
    }

    #[test]
    fn the_knee_is_the_last_rate_served_quickly() {
        let knee = |rows: &[(f64, f64, f64)]| {
            let points = rows
                .iter()
                .map(|&(offered, rate, p99_us)| Point::at_rate(offered, rate, p99_us));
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
}
