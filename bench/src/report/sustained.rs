//! The part of a report that a run with retention adds: its timeline, and what follows from it.

use std::fmt;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Row;
use crate::meter::{Latency, LatencySummary};
use crate::units::{count, micros};

/// The figures count as sustained once the retained data has been replaced this often.
pub(crate) const TURNOVERS: f64 = 3.0;
/// A quantity has levelled off if its mean in the last quarter of the run is at most this times that in the third.
const LEVEL_GROWTH: f64 = 1.05;
/// The most rows of the timeline in the text.
const ROWS: usize = 15;

/// One interval of the run. Bytes are sums over all brokers at its end.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Point {
    /// The interval's end, in seconds of measured time.
    pub t_s: f64,
    pub records_per_s: f64,
    pub p99_us: f64,
    /// The allocated size of the data directories.
    pub file_bytes: u64,
    /// The part of `file_bytes` in segments that are ready for use.
    pub prewritten_bytes: u64,
    /// The payload that the limits keep. Under an age limit it is `untrimmed_bytes`.
    pub kept_bytes: u64,
    pub untrimmed_bytes: u64,
    pub owed_bytes: u64,
    /// The resident size of each broker; 0 while it is stopped.
    pub memory_bytes: Vec<u64>,
    /// The resident size of the load tool.
    pub load_memory_bytes: u64,
    /// Acknowledged records that the verifying subscriber has not received, over all shards.
    pub consumer_lag_records: Option<u64>,
    /// The same for the subscriber of `--subscriber-behind`, once it has started.
    pub late_lag_records: Option<u64>,
    /// The most records that a follower lacks of one log.
    pub follower_lag_records: u64,
    /// How often the stream that keeps most has replaced its data since it first reached its limit.
    pub turnovers: f64,
}

impl Point {
    pub(crate) fn used_bytes(&self) -> u64 {
        self.file_bytes - self.prewritten_bytes
    }
}

/// The sums of the intervals that belong to a phase.
#[derive(Debug, Default)]
pub(crate) struct PhaseSums {
    pub time: Duration,
    pub records: u64,
    pub latency: Latency,
    pub device_bytes: u64,
    /// The payload of publishes and puts, counted once for each replica.
    pub stored_bytes: u64,
}

impl PhaseSums {
    pub(crate) fn absorb(&mut self, other: &Self) {
        self.time += other.time;
        self.records += other.records;
        self.latency.absorb(&other.latency);
        self.device_bytes += other.device_bytes;
        self.stored_bytes += other.stored_bytes;
    }

    pub(crate) fn phase(&self) -> Option<Phase> {
        let seconds = self.time.as_secs_f64();
        let is_counted = self.device_bytes > 0 && self.stored_bytes > 0;
        (seconds > 0.0).then(|| Phase {
            seconds,
            records_per_s: self.records as f64 / seconds,
            latency_us: self.latency.summary(),
            device_bytes_per_payload_byte: is_counted
                .then(|| self.device_bytes as f64 / self.stored_bytes as f64),
        })
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Phase {
    pub seconds: f64,
    pub records_per_s: f64,
    pub latency_us: LatencySummary,
    /// For each replica. Null where the kernel does not count a process's writes.
    pub device_bytes_per_payload_byte: Option<f64>,
}

/// Whether a quantity has levelled off.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Trend {
    /// The mean of the run's last quarter divided by that of its third.
    pub growth: f64,
    pub is_level: bool,
}

impl Trend {
    fn of(points: &[Point], pick: impl Fn(&Point) -> u64) -> Option<Self> {
        let quarter = points.len() / 4;
        let mut quarters = points.rchunks(quarter.max(1));
        let mut sum = || Some(quarters.next()?.iter().map(&pick).sum::<u64>() as f64);
        let growth = sum()? / sum()?.max(1.0);
        (quarter > 0).then_some(Self {
            growth,
            is_level: growth <= LEVEL_GROWTH,
        })
    }
}

/// How a subscriber or a follower that was behind fared.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct CatchUp {
    pub behind_s: f64,
    /// When it began to catch up, in seconds of measured time.
    pub started_s: Option<f64>,
    /// Null if it did not catch up while the load ran.
    pub caught_up_after_s: Option<f64>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct CacheOutcome {
    pub puts: u64,
    /// Puts that were refused or got no answer.
    pub errors: u64,
    pub p99_us: f64,
    /// Keys that were found to hold their last put. They are not read after errors, which leave that put unknown.
    pub keys_read_back: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(crate) struct Sustained {
    /// Until retention first trimmed a log.
    pub empty_disk: Option<Phase>,
    /// After `TURNOVERS` turnovers.
    pub turned_over: Option<Phase>,
    pub whole_run: Option<Phase>,
    /// The rate of `turned_over` divided by that of `empty_disk`.
    pub rate_ratio: Option<f64>,
    /// The files without the prewritten segments, divided by the kept bytes: the mean of the run's last quarter.
    pub files_to_kept: Option<f64>,
    /// The highest such ratio in that quarter.
    pub files_to_kept_peak: Option<f64>,
    pub files: Option<Trend>,
    /// Of the broker whose memory grew most.
    pub memory: Option<Trend>,
    /// Records that retention trimmed before the verifying subscriber had read them.
    pub unverified_records: u64,
    pub late_subscriber: Option<CatchUp>,
    /// Records that retention trimmed before the late subscriber had read them.
    pub late_skipped_records: u64,
    pub follower: Option<CatchUp>,
    pub cache: Option<CacheOutcome>,
    pub timeline: Vec<Point>,
}

impl Sustained {
    /// Fills in the fields that follow from the phases and the timeline.
    pub(crate) fn conclude(&mut self) {
        let points = &self.timeline[..];
        let phases = self.turned_over.as_ref().zip(self.empty_disk.as_ref());
        self.rate_ratio = phases.map(|it| it.0.records_per_s / it.1.records_per_s.max(1e-9));
        let last = points.iter().skip(points.len() * 3 / 4);
        let ratios: Vec<f64> = last
            .filter(|it| it.kept_bytes > 0)
            .map(|it| it.used_bytes() as f64 / it.kept_bytes as f64)
            .collect();
        self.files_to_kept_peak = ratios.iter().copied().reduce(f64::max);
        self.files_to_kept =
            (!ratios.is_empty()).then(|| ratios.iter().sum::<f64>() / ratios.len() as f64);
        self.files = Trend::of(points, Point::used_bytes);
        let brokers = points.first().map_or(0, |it| it.memory_bytes.len());
        self.memory = (0..brokers)
            .filter_map(|broker| Trend::of(points, |it| it.memory_bytes[broker]))
            .max_by(|a, b| a.growth.total_cmp(&b.growth));
    }

    /// Whether every record was verified, and whoever was behind caught up without a loss.
    pub(crate) fn is_complete(&self) -> bool {
        let mut behind = self.late_subscriber.iter().chain(&self.follower);
        self.unverified_records + self.late_skipped_records == 0
            && behind.all(|it| it.caught_up_after_s.is_some())
    }

    fn write_timeline(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let step = self.timeline.len().div_ceil(ROWS).max(1);
        for (index, points) in self.timeline.chunks(step).enumerate() {
            let end = &points[points.len() - 1];
            let rate = points.iter().map(|it| it.records_per_s).sum::<f64>() / points.len() as f64;
            let p99 = points.iter().map(|it| it.p99_us).fold(0.0, f64::max);
            let most = |pick: fn(&Point) -> Option<u64>| {
                let most = points.iter().filter_map(pick).max();
                most.map_or("-".into(), |it| count(it as f64))
            };
            let memory = end.memory_bytes.iter().max().unwrap_or(&0);
            let row = Row::default()
                .number("s", 6, 0, end.t_s)
                .cell("records/s", 10, count(rate))
                .cell("worst p99", 10, micros(p99))
                .cell("files MiB", 9, end.file_bytes >> 20)
                .cell("kept MiB", 9, end.kept_bytes >> 20)
                .cell("owed MiB", 9, end.owed_bytes >> 20)
                .cell("RSS MiB", 8, memory >> 20)
                .cell("lag", 10, most(|it| it.consumer_lag_records))
                .cell("late lag", 10, most(|it| it.late_lag_records))
                .cell("follower", 9, most(|it| Some(it.follower_lag_records)));
            writeln!(f, "{}", row.render(index == 0))?;
        }
        writeln!(f)
    }

    fn write_rates(&self, f: &mut fmt::Formatter<'_>, last: &Point) -> fmt::Result {
        match &self.empty_disk {
            Some(phase) => writeln!(f, "empty disk    {phase}")?,
            None => writeln!(f, "empty disk    not measured: retention began at once")?,
        }
        let turnovers = last.turnovers;
        match &self.turned_over {
            Some(phase) => writeln!(f, "sustained     {phase}")?,
            None => writeln!(
                f,
                "sustained     not measured: it takes {TURNOVERS} turnovers; run longer or keep less"
            )?,
        }
        write!(f, "              the data turned over {turnovers:.1} times")?;
        match self.rate_ratio {
            Some(ratio) => writeln!(f, "; the rate is {ratio:.2} of that on the empty disk"),
            None => writeln!(f),
        }
    }

    fn write_space(&self, f: &mut fmt::Formatter<'_>, last: &Point) -> fmt::Result {
        writeln!(
            f,
            "files         {} MiB for {} MiB kept, beside {} MiB prewritten",
            last.used_bytes() >> 20,
            last.kept_bytes >> 20,
            last.prewritten_bytes >> 20
        )?;
        if let Some(((mean, peak), trend)) =
            (self.files_to_kept.zip(self.files_to_kept_peak)).zip(self.files)
        {
            writeln!(
                f,
                "              {mean:.2} times the kept bytes in the last quarter, at most {peak:.2}; {trend}"
            )?;
        }
        if let Some(trend) = self.memory {
            let most = last.memory_bytes.iter().max().unwrap_or(&0) >> 20;
            writeln!(f, "memory        {most} MiB in the largest broker; {trend}")?;
        }
        let device = self.whole_run.as_ref();
        match device.and_then(|it| it.device_bytes_per_payload_byte) {
            Some(bytes) => writeln!(
                f,
                "device        {bytes:.2} bytes for each payload byte of a replica, over the whole run"
            ),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Sustained {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(last) = self.timeline.last() {
            self.write_timeline(f)?;
            self.write_rates(f, last)?;
            self.write_space(f, last)?;
        }
        if let Some(cache) = &self.cache {
            let (puts, p99) = (count(cache.puts as f64), micros(cache.p99_us));
            let (errors, keys) = (cache.errors, cache.keys_read_back);
            writeln!(
                f,
                "cache         {puts} puts, p99 {p99}, {errors} errors; {keys} keys read back"
            )?;
        }
        if let Some(it) = &self.follower {
            writeln!(f, "follower      was away for {} s and {it}", it.behind_s)?;
        }
        if let Some(it) = &self.late_subscriber {
            writeln!(f, "subscriber    started {} s behind and {it}", it.behind_s)?;
        }
        for (records, who) in [
            (self.late_skipped_records, "the late subscriber"),
            (self.unverified_records, "the verification"),
        ] {
            if records > 0 {
                writeln!(
                    f,
                    "OVERTAKEN     retention trimmed {records} records before {who} read them"
                )?;
            }
        }
        Ok(())
    }
}

impl fmt::Display for Phase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (rate, p99) = (count(self.records_per_s), micros(self.latency_us.p99));
        write!(f, "{rate} records/s, p99 {p99}, over {:.0} s", self.seconds)?;
        match self.device_bytes_per_payload_byte {
            Some(bytes) => write!(f, "; {bytes:.2} device bytes a payload byte"),
            None => Ok(()),
        }
    }
}

impl fmt::Display for Trend {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let verdict = if self.is_level {
            "levelled off"
        } else {
            "STILL GROWING"
        };
        let percent = (self.growth - 1.0) * 100.0;
        write!(f, "{verdict} ({percent:+.1} % to the quarter before)")
    }
}

impl fmt::Display for CatchUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.caught_up_after_s {
            Some(seconds) => write!(f, "caught up after {seconds:.1} s"),
            None => write!(f, "did NOT catch up"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(files: impl Fn(u64) -> u64) -> Sustained {
        let point = |second| Point {
            file_bytes: files(second) + 500,
            prewritten_bytes: 500,
            kept_bytes: 100,
            memory_bytes: vec![70, files(second)],
            ..Point::default()
        };
        let mut run = Sustained {
            timeline: (0..40).map(point).collect(),
            ..Sustained::default()
        };
        run.conclude();
        run
    }

    #[test]
    fn a_sawtooth_has_levelled_off_and_a_slope_has_not() {
        let level = run(|second| (100 + second % 2 * 50).min(second * 20));
        assert!(level.files.unwrap().is_level && level.memory.unwrap().is_level);
        assert_eq!(level.files_to_kept, Some(1.25));
        assert_eq!(level.files_to_kept_peak, Some(1.5));
        let slope = run(|second| 100 + second);
        assert!(!slope.files.unwrap().is_level && !slope.memory.unwrap().is_level);
        assert_eq!(slope.to_string().matches("STILL GROWING").count(), 2);
    }

    #[test]
    fn a_follower_that_did_not_catch_up_fails_the_run() {
        let mut run = run(|_| 100);
        assert!(run.is_complete());
        run.follower = Some(CatchUp {
            behind_s: 1.0,
            started_s: Some(2.0),
            caught_up_after_s: None,
        });
        assert!(!run.is_complete() && run.to_string().contains("did NOT catch up"));
    }
}
