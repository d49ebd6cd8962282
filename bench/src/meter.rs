//! The measurements of a run: latencies, rates, and a time series of both.
//!
//! Invariants: latencies exclude batches that were *due* (scheduled to be sent) in the warm-up, and rates exclude
//! batches that were answered in it. A run's printed report, JSON report and plot all use these numbers.

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

/// Latencies are capped at an hour.
const LONGEST_NS: u64 = 3_600_000_000_000;
/// The time interval that each point of the time series covers, unless the round is too long for that.
const POINT_NS: u64 = 250_000_000;
/// The most points in a report's time series.
const MAX_POINTS: usize = 20_000;

/// Latencies of a run.
#[derive(Debug, Clone)]
pub(crate) struct Latency(Histogram<u64>);

impl Default for Latency {
    fn default() -> Self {
        Self::new()
    }
}

impl Latency {
    /// An empty histogram.
    pub(crate) fn new() -> Self {
        // These bounds and this precision are valid, so this cannot fail.
        let histogram = Histogram::new_with_bounds(1, LONGEST_NS, 3)
            .unwrap_or_else(|_| unreachable!("constant bounds that the histogram takes"));
        Self(histogram)
    }

    /// Merges several histograms.
    pub(crate) fn of_all<'a>(parts: impl Iterator<Item = &'a Self>) -> Self {
        let mut all = Self::new();
        parts.for_each(|part| all.absorb(part));
        all
    }

    /// Each latency in nanoseconds that was recorded, and how often.
    pub(crate) fn buckets(&self) -> Vec<(u64, u64)> {
        self.0
            .iter_recorded()
            .map(|it| (it.value_iterated_to(), it.count_at_value()))
            .collect()
    }

    pub(crate) fn of_buckets(buckets: &[(u64, u64)]) -> Self {
        let mut all = Self::new();
        buckets
            .iter()
            .for_each(|it| all.0.saturating_record_n(it.0, it.1));
        all
    }

    /// Records one latency.
    pub(crate) fn record(&mut self, latency_ns: u64) {
        self.0.saturating_record(latency_ns.max(1));
    }

    /// Merges another histogram into this one.
    pub(crate) fn absorb(&mut self, other: &Latency) {
        // This cannot fail, since both histograms have the same bounds.
        let _ = self.0.add(&other.0);
    }

    /// The latency at `quantile` (0 to 1), in microseconds; 0 if there are no samples.
    pub(crate) fn at(&self, quantile: f64) -> f64 {
        if self.0.is_empty() {
            return 0.0;
        }
        self.0.value_at_quantile(quantile) as f64 / 1e3
    }

    /// The number of samples.
    pub(crate) fn count(&self) -> u64 {
        self.0.len()
    }

    /// The percentiles, maximum and sample count, for the benchmark's report.
    pub(crate) fn summary(&self) -> LatencySummary {
        LatencySummary {
            p50: self.at(0.5),
            p90: self.at(0.9),
            p99: self.at(0.99),
            p999: self.at(0.999),
            p9999: self.at(0.9999),
            max: self.at(1.0),
            count: self.count(),
        }
    }

    /// Points of the distribution, for the plot: quantile and microseconds.
    pub(crate) fn curve(&self) -> Vec<(f64, f64)> {
        let mut points: Vec<(f64, f64)> = (0..100)
            .map(|p| f64::from(p) / 100.0)
            .map(|q| (q, self.at(q)))
            .collect();
        let mut tail = 0.01 / 1.5;
        while tail * self.count() as f64 >= 1.0 && points.len() < 200 {
            points.push((1.0 - tail, self.at(1.0 - tail)));
            tail /= 1.5;
        }
        points.push((1.0, self.at(1.0)));
        points
    }
}

/// Percentiles in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct LatencySummary {
    /// The median.
    pub p50: f64,
    /// The 90th percentile.
    pub p90: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
    /// The 99.99th percentile.
    pub p9999: f64,
    /// The highest latency.
    pub max: f64,
    /// The number of samples.
    pub count: u64,
}

/// A quarter of a second of a run; a multiple of that in a round of more than 83 minutes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct SeriesPoint {
    /// The interval's start, in seconds since the end of the warm-up.
    pub t_s: f64,
    /// Records acknowledged.
    pub records: u64,
    /// Median latency of the batches answered in this interval.
    pub p50_us: f64,
    /// Their 99th percentile.
    pub p99_us: f64,
    /// Their highest latency.
    pub max_us: f64,
}

/// The seconds that each point covers in the time series of a round of this length.
pub(crate) fn point_s(round_s: f64) -> f64 {
    let shortest_s = POINT_NS as f64 / 1e9;
    let factor = (round_s / shortest_s / MAX_POINTS as f64).ceil() as u32;
    shortest_s * f64::from(factor.next_power_of_two())
}

/// Joins the points of `series` into those of a round of this length.
pub(crate) fn fit_series(series: &mut Vec<SeriesPoint>, round_s: f64) {
    let point_s = point_s(round_s);
    for point in series.iter_mut() {
        point.t_s = (point.t_s / point_s).floor() * point_s;
    }
    merge_series(series, Vec::new());
}

/// For each interval, adds the record counts and keeps the higher percentiles.
pub(crate) fn merge_series(series: &mut Vec<SeriesPoint>, more: Vec<SeriesPoint>) {
    series.extend(more);
    series.sort_by(|a, b| a.t_s.total_cmp(&b.t_s));
    series.dedup_by(|next, kept| {
        if next.t_s == kept.t_s {
            kept.records += next.records;
            kept.p50_us = kept.p50_us.max(next.p50_us);
            kept.p99_us = kept.p99_us.max(next.p99_us);
            kept.max_us = kept.max_us.max(next.max_us);
        }
        next.t_s == kept.t_s
    });
}

/// Collects the latencies and throughput of one benchmark run.
#[derive(Debug, Clone)]
pub(crate) struct Meter {
    measure_from_ns: u64,
    end_ns: u64,
    latency: Latency,
    /// Of the batches that were due in the warm-up, and answered after it.
    backlog_latency: Latency,
    records: u64,
    bytes: u64,
    series: Vec<SeriesPoint>,
    point: Latency,
    point_records: u64,
    point_index: u64,
    /// The largest UDP payload that path MTU discovery had allowed any connection by the end of the run.
    pub(crate) packet_bytes: Option<u16>,
    /// How much of the measured time the load's thread waited; of several threads, the least.
    waited_ns: u64,
    /// How much of the measured time the network to the brokers was congested; of several threads, the most.
    congested_ns: u64,
}

impl Meter {
    /// Creates a meter whose *measured time* runs from `measure_from_ns`, the end of the warm-up, to `end_ns`.
    pub(crate) fn new(measure_from_ns: u64, end_ns: u64) -> Self {
        Self {
            measure_from_ns,
            end_ns,
            latency: Latency::new(),
            backlog_latency: Latency::new(),
            records: 0,
            bytes: 0,
            series: Vec::new(),
            point: Latency::new(),
            point_records: 0,
            point_index: 0,
            packet_bytes: None,
            waited_ns: 0,
            congested_ns: 0,
        }
    }

    /// Records the acknowledgement of a batch that was due at `due_ns`.
    pub(crate) fn on_acked(&mut self, now_ns: u64, due_ns: u64, records: u64, bytes: u64) {
        let latency_ns = now_ns.saturating_sub(due_ns);
        if due_ns >= self.measure_from_ns && due_ns < self.end_ns {
            self.latency.record(latency_ns);
        }
        if now_ns < self.measure_from_ns {
            return;
        }
        if due_ns < self.measure_from_ns {
            self.backlog_latency.record(latency_ns);
        }
        let in_time = now_ns < self.end_ns;
        if in_time {
            self.records += records;
            self.bytes += bytes;
        }
        let index = (now_ns - self.measure_from_ns) / POINT_NS;
        if index != self.point_index {
            self.close_point();
            self.point_index = index;
        }
        self.point.record(latency_ns);
        self.point_records += if in_time { records } else { 0 };
    }

    /// Ends the measured time early. It is empty if the warm-up has not ended by then.
    pub(crate) fn end_at(&mut self, end_ns: u64) {
        self.end_ns = end_ns.clamp(self.measure_from_ns, self.end_ns);
    }

    /// Records that the load's thread had nothing to do between two times.
    pub(crate) fn on_waited(&mut self, from_ns: u64, to_ns: u64) {
        self.waited_ns += self.measured_ns(from_ns, to_ns);
    }

    /// Records that the network to the brokers was congested between two times.
    pub(crate) fn on_congested(&mut self, from_ns: u64, to_ns: u64) {
        self.congested_ns += self.measured_ns(from_ns, to_ns);
    }

    /// The part of an interval that lies in the measured time.
    fn measured_ns(&self, from_ns: u64, to_ns: u64) -> u64 {
        to_ns
            .min(self.end_ns)
            .saturating_sub(from_ns.max(self.measure_from_ns))
    }

    /// The share of the measured time in which the network to the brokers was congested.
    pub(crate) fn congested(&self) -> f64 {
        self.congested_ns as f64 / 1e9 / self.seconds()
    }

    /// The share of the measured time in which the busiest thread did not wait.
    pub(crate) fn busy(&self) -> f64 {
        (1.0 - self.waited_ns as f64 / 1e9 / self.seconds()).max(0.0)
    }

    /// Merges in another load thread's meter of the same period.
    pub(crate) fn absorb(&mut self, other: &Self) {
        self.latency.absorb(&other.latency);
        self.backlog_latency.absorb(&other.backlog_latency);
        self.end_ns = self.end_ns.max(other.end_ns);
        self.records += other.records;
        self.bytes += other.bytes;
        self.packet_bytes = self.packet_bytes.max(other.packet_bytes);
        self.waited_ns = self.waited_ns.min(other.waited_ns);
        self.congested_ns = self.congested_ns.max(other.congested_ns);
        self.close_point();
        merge_series(&mut self.series, other.series());
    }

    fn close_point(&mut self) {
        if self.point.count() > 0 {
            let point = self.open_point();
            self.series.push(point);
            if self.series.len() > 2 * MAX_POINTS {
                let elapsed_s = point.t_s.min(self.seconds());
                fit_series(&mut self.series, elapsed_s);
            }
        }
        self.point.0.reset();
        self.point_records = 0;
    }

    fn open_point(&self) -> SeriesPoint {
        SeriesPoint {
            t_s: (self.point_index * POINT_NS) as f64 / 1e9,
            records: self.point_records,
            p50_us: self.point.at(0.5),
            p99_us: self.point.at(0.99),
            max_us: self.point.at(1.0),
        }
    }

    /// Latencies of the batches due in the measured time. If an overloaded run got to none of them, those of the
    /// batches that it answered instead, which were due in the warm-up.
    pub(crate) fn latency(&self) -> &Latency {
        if self.latency.count() == 0 {
            &self.backlog_latency
        } else {
            &self.latency
        }
    }

    /// Records acknowledged in the measured time.
    pub(crate) fn records(&self) -> u64 {
        self.records
    }

    /// Payload bytes acknowledged in the measured time.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Length of the measured time.
    pub(crate) fn seconds(&self) -> f64 {
        (self.end_ns - self.measure_from_ns) as f64 / 1e9
    }

    /// The time series. An interval without answers has no point.
    pub(crate) fn series(&self) -> Vec<SeriesPoint> {
        let mut series = self.series.clone();
        if self.point.count() > 0 {
            series.push(self.open_point());
        }
        fit_series(&mut series, self.seconds());
        series
    }
}

/// The median, minimum and maximum of some numbers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct Spread {
    /// The median; for an even count, the mean of the middle two.
    pub median: f64,
    /// The smallest.
    pub min: f64,
    /// The largest.
    pub max: f64,
}

impl Spread {
    /// The spread of `numbers`; all zero if there are none.
    pub(crate) fn of(numbers: impl IntoIterator<Item = f64>) -> Self {
        let mut sorted: Vec<f64> = numbers.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let Some((&min, &max)) = sorted.first().zip(sorted.last()) else {
            return Self::default();
        };
        let middle = sorted.len() / 2;
        let median = if sorted.len() % 2 == 1 {
            sorted[middle]
        } else {
            (sorted[middle - 1] + sorted[middle]) / 2.0
        };
        Self { median, min, max }
    }

    /// The form for a sentence: `1.50 (1.20 to 1.70)`.
    pub(crate) fn text(self, decimals: usize) -> String {
        let Self { median, min, max } = self;
        format!("{median:.decimals$} ({min:.decimals$} to {max:.decimals$})")
    }

    /// The form for a table: `1.50 (1.20-1.70)`.
    pub(crate) fn cell(self, decimals: usize) -> String {
        self.text(decimals).replace(" to ", "-")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warm_up_and_the_time_after_the_end_do_not_count() {
        let mut meter = Meter::new(1_000, 2_000);
        meter.on_acked(900, 800, 1, 10);
        meter.on_acked(1_100, 900, 1, 10);
        meter.on_acked(1_500, 1_200, 1, 10);
        meter.on_acked(2_500, 1_900, 1, 10);
        assert_eq!((meter.records(), meter.bytes()), (2, 20));
        meter.on_waited(0, 1_100);
        meter.on_waited(1_850, 3_000);
        assert!((meter.busy() - 0.75).abs() < 1e-9);
        // The third and fourth batches were due in the measured time, although the fourth was answered after it.
        assert_eq!(meter.latency().count(), 2);
        assert_eq!(meter.latency().at(1.0), 0.6);
    }

    #[test]
    fn a_run_that_never_gets_past_the_backlog_of_its_warm_up_has_a_latency() {
        let mut meter = Meter::new(1_000, 2_000);
        meter.on_acked(900, 100, 1, 10);
        meter.on_acked(1_800, 200, 1, 10);
        assert_eq!(meter.latency().count(), 1);
        assert_eq!(meter.latency().at(1.0), 1.6);
    }

    #[test]
    fn the_series_of_a_long_round_has_wider_points_and_reaches_its_end() {
        let points = 5 * MAX_POINTS as u64 / 2;
        let mut meter = Meter::new(0, points * POINT_NS);
        // Closing a point takes time in proportion to the histogram's size.
        meter.point = Latency(Histogram::new_with_bounds(1, 2, 0).unwrap());
        for at_ns in (0..points).map(|point| point * POINT_NS) {
            meter.on_acked(at_ns, at_ns, 1, 1);
        }
        assert!(meter.series.len() <= 2 * MAX_POINTS);
        let series = meter.series();
        assert_eq!(point_s(meter.seconds()), 1.0);
        assert_eq!(series.len() as f64, meter.seconds());
        assert!(series.iter().all(|point| point.records == 4));
    }

    #[test]
    fn a_spread_has_the_median_minimum_and_maximum() {
        assert_eq!(Spread::of([3.0, 1.0, 2.0]).median, 2.0);
        let even = Spread::of([4.0, 1.0, 2.0, 3.0]);
        assert_eq!((even.median, even.min, even.max), (2.5, 1.0, 4.0));
        assert_eq!(Spread::of([]), Spread::default());
    }

    #[test]
    fn the_curve_ends_at_the_longest() {
        let mut latency = Latency::new();
        for n in 1..=10_000 {
            latency.record(n * 1_000);
        }
        let curve = latency.curve();
        assert!(
            curve
                .windows(2)
                .all(|w| w[0].0 < w[1].0 && w[0].1 <= w[1].1)
        );
        let &(q, us) = curve.last().unwrap();
        assert_eq!(q, 1.0);
        assert!((9_990.0..10_020.0).contains(&us));
    }
}
