//! The `sweep` command: benchmarks brokers with varying core counts, io_uring queue depths and offered rates. On a
//! running cluster it varies only the rate.

mod advice;
mod point;
mod report;
mod running;
mod window;

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, value_parser};
use felix_uring_protocol::exit::{CommandError, Exit};

use crate::chart;
use crate::cpu::usable_cpus;
use crate::load::{Ack, LoadArgs, Placement};
use crate::publishing::measure;
use crate::remote::RemoteArgs;
use crate::report::{BrokerFacts, Workload, describe_host, several, started_brokers};
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::units::{count, parse_bytes, parse_duration, parse_rate};
use point::{Config, Point};
use report::Curve;
pub(crate) use report::{SCHEMA, SweepReport};
pub(crate) use running::{RATE_SCHEMA, RateReport};

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # On the disk that the broker will use\n  \
    felix-bench sweep --data-dir /mnt/nvme --plot sweep.svg\n\n  \
    # A large host and large batches\n  \
    felix-bench sweep --cores 4,8,16 --load-cores 8 --payload-bytes 1KiB --batch 64 --in-flight 4\n\n  \
    # Through a forwarding broker, to a majority of three replicas\n  \
    felix-bench sweep --forwarded --replicas 3 --ack quorum\n\n  \
    # The highest rate that a running cluster holds within a p99 of 5 ms\n  \
    felix-bench sweep stream/t1/default/load --forwarded --p99 5ms --plot rate.svg\n\n\
    It saturates fresh brokers with each number of cores and each queue depth, then offers fixed\n\
    rates at the best depth. The knee is the highest rate that is served with a p99 of at most three\n\
    times the lowest. It recommends the fewest cores within 5 % of the highest throughput. With those\n\
    it tries each depth beside lagging readers, and recommends the one that serves both publishers\n\
    and readers best. If --cores has 1 and more, it also shows what crossing cores costs. It\n\
    recommends nothing from a row that the load generator held back.\n\n\
    On a running cluster it offers the rates, and then narrows the highest that is held down to 5 %.\n\
    The exit status is 1 if it finds none.")]
pub(crate) struct SweepArgs {
    /// Numbers of data cores [default: powers of two, until the brokers have two thirds of the CPUs]
    #[arg(long, value_name = "N", value_delimiter = ',', value_parser = value_parser!(u16).range(1..=i64::from(MAX_CORES)))]
    cores: Vec<u16>,
    /// Queue depths
    #[arg(long, value_name = "N", value_delimiter = ',', default_value = "32,128,512", value_parser = value_parser!(u32).range(32..=32_768))]
    queue_depths: Vec<u32>,
    /// Offered rates, in percent of the saturated throughput
    #[arg(long, value_name = "PERCENT", value_delimiter = ',', default_value = "10,30,50,70,85,100,115", value_parser = value_parser!(u16).range(1..=1000))]
    loads: Vec<u16>,
    /// Offered rates in records a second, in place of --loads
    #[arg(long, value_name = "R/s", value_delimiter = ',', value_parser = parse_rate)]
    rates: Vec<f64>,
    /// Publish through a broker that has to forward
    #[arg(long)]
    forwarded: bool,
    /// Replicas of each shard, each on a broker of its own
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u16).range(1..=9))]
    replicas: u16,
    /// When a record is acknowledged
    #[arg(long, value_enum, default_value = "leader")]
    ack: Ack,
    /// Lagging readers, each of which reads a shard of its own from the disk; 0 for none [default: 48 a core]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(0..=4096))]
    readers: Option<u32>,
    /// Size of a record
    #[arg(long, default_value = "100", value_name = "BYTES", value_parser = parse_bytes)]
    payload_bytes: u64,
    /// Records of a batch
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u32).range(1..=65_536))]
    batch: u32,
    /// Client connections [default: 8 a core of the largest broker; with --addr, 8 or one for each core]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=4096))]
    connections: Option<u16>,
    /// Shards of the stream [default: as many as connections]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=4096))]
    shards: Option<u32>,
    /// Most batches in flight on each connection; the default is doubled for as long as it is the limit
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = value_parser!(u32).range(1..=65_536))]
    in_flight: u32,
    /// `--in-flight` was not given.
    #[arg(skip)]
    pub may_widen: bool,
    /// Cores of the load generator [default: as many as the largest broker has, if they are free]
    #[arg(long, value_name = "N", value_parser = value_parser!(u16).range(1..=256))]
    load_cores: Option<u16>,
    /// Runs of each configuration, interleaved with the others; the median is reported
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Measured length of a run
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    duration: Duration,
    /// Unmeasured time before each measurement
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Draw latency against throughput as SVG
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    /// On a running cluster: the highest p99 at which a rate counts as held
    #[arg(long, default_value = "10ms", value_name = "TIME", value_parser = parse_duration)]
    p99: Duration,
    /// On a running cluster: run no subscriber beside the load, and so verify nothing
    #[arg(long)]
    no_verify: bool,
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// A file with a token on each line, one for each connection that publishes; --token serves the rest
    #[arg(long, value_name = "FILE", requires = "addr")]
    connection_tokens: Option<PathBuf>,
    /// The command's `--token-file`.
    #[arg(skip)]
    pub token_file: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: ServeArgs,
}

impl SweepArgs {
    /// The load of one run on brokers of `cores` cores.
    fn load(&self, cores: u16) -> Result<LoadArgs, CommandError> {
        let connections = self.connections.unwrap_or(8 * cores);
        Ok(LoadArgs {
            brokers: self.brokers(),
            direct: !self.forwarded,
            replicas: self.replicas,
            ack: self.ack,
            cores_per_broker: cores,
            payload_bytes: self.payload_bytes,
            batch: self.batch,
            connections,
            shards: self.shards.unwrap_or(connections.into()),
            in_flight: self.in_flight,
            duration: self.duration,
            warmup: self.warmup,
            output: self.output.clone(),
            serve: self.serve.clone(),
            ..LoadArgs::of(&["--rounds=1", "--no-probe"]).map_err(CommandError::failed)?
        })
    }

    fn brokers(&self) -> u16 {
        self.replicas.max(1 + u16::from(self.forwarded))
    }

    /// The rates that `--loads` stands for.
    fn loads_of(&self, saturated: &Point) -> Vec<f64> {
        let rate = |percent: &u16| saturated.records_per_s.median * f64::from(*percent) / 100.0;
        self.loads.iter().map(rate).collect()
    }
}

/// The workload in one line.
fn shape(load: &Workload) -> String {
    let mut shape = format!(
        "{}, {}, {}",
        crate::report::load_shape(
            load.payload_bytes,
            load.batch,
            load.connections,
            load.in_flight
        ),
        several(load.shards, "shard"),
        load.mode
    );
    if load.replicas > 0 {
        shape += &format!(", replicas {}, ack {}", load.replicas, load.ack);
    }
    shape
}

/// The most cores that a sweep gives a broker.
const MAX_CORES: u16 = 64;
/// More than the reads that a core may have in flight at the default queue depth, so that a deeper queue can show.
const READERS_PER_CORE: u32 = 48;

/// Powers of two, until the brokers have two thirds of the CPUs. More cores would look slower if the load had no CPU of
/// its own.
fn default_cores(cpus: u16, brokers: u16) -> Vec<u16> {
    let broker_cpus = (2 * cpus).div_ceil(3).min(cpus - 1);
    (0..=MAX_CORES.ilog2())
        .map(|exponent| 1 << exponent)
        .filter(|&cores| cores == 1 || cores * brokers <= broker_cpus)
        .collect()
}

#[derive(Clone)]
struct Sweep {
    /// The core counts to measure, ascending.
    cores: Vec<u16>,
    /// Why there are no more.
    range_end: String,
    load: LoadArgs,
    rounds: u32,
    /// More batches in flight were tried, and gained too little.
    is_wide_enough: bool,
}

impl Sweep {
    fn new(args: &SweepArgs) -> Result<Self, CommandError> {
        let cpus = usable_cpus().len().clamp(1, 4096) as u16;
        let brokers = args.brokers();
        let mut cores = args.cores.clone();
        if cores.is_empty() {
            cores = default_cores(cpus, brokers);
        }
        cores.sort_unstable();
        cores.dedup();
        let most = cores[cores.len() - 1];
        if most > cpus {
            return Err(CommandError::usage(format!(
                "--cores {most}: this process may use {cpus} CPUs"
            )));
        }
        let range_end = if !args.cores.is_empty() {
            "--cores names no more".into()
        } else if most == MAX_CORES {
            "a sweep tries no more".into()
        } else {
            let next = 2 * most;
            format!(
                "{next} cores a broker would leave the load too little of the {cpus} CPUs; --cores tries others"
            )
        };
        let mut load = args.load(most)?;
        load.check()?;
        load.load_cores = args
            .load_cores
            .or(Some(cpus.saturating_sub(most * brokers).clamp(1, most)));
        Ok(Self {
            cores,
            range_end,
            load,
            rounds: args.rounds,
            is_wide_enough: false,
        })
    }

    /// Gives the brokers a flag, unless the user has.
    fn suggest(&mut self, name: &str, value: &str) {
        let flags = &mut self.load.serve.serve_flags;
        if !flags.iter().any(|flag| flag.starts_with(name)) {
            flags.push(format!("{name}={value}"));
        }
    }

    /// This sweep with subscribers that read in a run's second round what its first has written.
    fn with_readers(&self, readers: u32) -> Self {
        let mut sweep = self.clone();
        (sweep.load.replay, sweep.load.readers) = (true, Some(readers));
        (sweep.load.rounds, sweep.load.shards) = (3, self.load.shards.max(readers));
        // A short run would otherwise be read from memory.
        sweep.suggest("--recent-bytes", "4MiB");
        sweep
    }

    /// Interleaves the runs of the configurations, so that a change in the host's speed affects all alike.
    fn measure(&self, configs: impl Iterator<Item = Config>) -> Result<Vec<Point>, CommandError> {
        let mut runs: Vec<_> = configs.map(|config| (config, Vec::new())).collect();
        let beside = if self.load.replay {
            ", beside lagging readers"
        } else {
            ""
        };
        for round in 1..=self.rounds {
            for (config, runs) in &mut runs {
                let load = LoadArgs {
                    cores_per_broker: config.cores,
                    queue_depth: config.queue_depth,
                    rate: config.offered_per_s,
                    ..self.load.clone()
                };
                load.output.work_dir(1)?.sync().map_err(failed)?;
                let run = measure(&load)?;
                eprintln!(
                    "round {round}, {}, {} offered{beside}: {} records/s",
                    config.flags(),
                    config.offered_per_s.map_or("all".into(), count),
                    count(point::middle(&run).records_per_s)
                );
                runs.push(run);
            }
        }
        let mut points: Vec<_> = runs
            .iter()
            .map(|(config, runs)| Point::new(*config, runs))
            .collect();
        if self.is_wide_enough {
            points.iter_mut().for_each(Point::note_widened);
        }
        Ok(points)
    }

    /// The curve of each number of cores: at the recommended depth for the recommended cores, else at the fastest.
    fn curves(
        &self,
        args: &SweepArgs,
        peaks: &[&Point],
        recommended: Option<&Point>,
    ) -> Result<Vec<Curve>, CommandError> {
        let curve = |peak: &&Point| {
            let peak = recommended
                .filter(|it| it.config.cores == peak.config.cores)
                .unwrap_or(peak);
            let mut rates = args.rates.clone();
            if rates.is_empty() {
                rates = args.loads_of(peak);
            }
            rates.sort_by(f64::total_cmp);
            let configs = rates.into_iter().map(|rate| Config {
                offered_per_s: Some(rate),
                ..peak.config
            });
            Ok(Curve::new(peak.config, self.measure(configs)?))
        };
        peaks.iter().map(curve).collect()
    }

    /// Runs at one rate with each number of cores, if one core is among them.
    fn crossing(&self, peaks: &[&Point]) -> Result<Vec<Point>, CommandError> {
        let [1, _, ..] = self.cores[..] else {
            return Ok(Vec::new());
        };
        // These runs compare CPU time per record across core counts. Turn off busy-polling, which would inflate it.
        let mut sweep = self.clone();
        sweep.suggest("--spin-us", "0");
        let offered_per_s = peaks
            .iter()
            .map(|peak| peak.records_per_s.median * 0.7)
            .reduce(f64::min);
        sweep.measure(self.cores.iter().map(|&cores| Config {
            cores,
            offered_per_s,
            ..peaks[0].config
        }))
    }

    fn range(&self) -> String {
        let tried: Vec<_> = self.cores.iter().map(u16::to_string).collect();
        let most = self.load.cores_per_broker;
        format!(
            "tried {}; the range ends at {most}, because {}",
            tried.join(", "),
            self.range_end
        )
    }

    fn workload(&self) -> Workload {
        let load = &self.load;
        Workload {
            mode: load.mode().into(),
            payload_bytes: load.payload_bytes,
            batch: load.batch,
            connections: load.connections.into(),
            in_flight: load.in_flight.into(),
            shards: load.shards.into(),
            replicas: load.replicas.into(),
            ack: load.ack.name().into(),
            ..Workload::default()
        }
    }
}

pub(crate) fn run_sweep(args: &SweepArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    if !args.remote.addr.is_empty() {
        return running::run(args, out);
    }
    let mut sweep = Sweep::new(args)?;
    if args.may_widen {
        // The load is set up for the most cores, which need the widest window.
        let window = window::widen(args.in_flight, |in_flight| {
            let load = LoadArgs {
                in_flight,
                ..sweep.load.clone()
            };
            measure(&load).map(Into::into)
        })?;
        sweep.load.in_flight = window.in_flight;
        sweep.is_wide_enough = window.is_wide_enough;
    }
    let plan = Placement::new(&sweep.load, &usable_cpus()).plan;
    let host = describe_host(args.output.work_dir(1)?.path(), &plan);
    let saturated = sweep.measure(sweep.cores.iter().flat_map(|&cores| {
        args.queue_depths.iter().map(move |&queue_depth| Config {
            cores,
            queue_depth,
            offered_per_s: None,
        })
    }))?;
    let peaks: Vec<&Point> = saturated
        .chunks(args.queue_depths.len())
        .filter_map(advice::fastest)
        .collect();
    let fastest = advice::fastest_sound(&saturated).or(advice::fastest(&saturated));
    let fastest = fastest.unwrap_or(peaks[0]).config;
    let readers = args
        .readers
        .unwrap_or(READERS_PER_CORE * u32::from(fastest.cores));
    let depths = args.queue_depths.iter().filter(|_| readers > 0);
    let lagging = sweep
        .with_readers(readers)
        .measure(depths.map(|&queue_depth| Config {
            queue_depth,
            ..fastest
        }))?;
    let recommended = advice::recommend(&saturated, &lagging);
    let its_peak = saturated
        .iter()
        .find(|point| Some(point.config) == recommended);
    let report = SweepReport {
        schema: SCHEMA.into(),
        shape: shape(&sweep.workload()),
        version: started_brokers().first().map(BrokerFacts::version),
        recommended: recommended.map(|config| config.flags()).unwrap_or_default(),
        caveat: advice::caveat(&saturated, recommended),
        range: sweep.range(),
        curves: sweep.curves(args, &peaks, its_peak)?,
        crossing: sweep.crossing(&peaks)?,
        readers,
        lagging,
        saturated,
        host,
    };
    let exit = args.output.finish(out, &report.render(), &report, true)?;
    if let Some(path) = &args.plot {
        chart::save(path, report.draw())?;
    }
    Ok(exit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_cores_are_tried_only_if_the_load_keeps_a_cpu() {
        assert_eq!(default_cores(1, 1), [1]);
        assert_eq!(default_cores(2, 1), [1]);
        assert_eq!(default_cores(3, 1), [1, 2]);
        assert_eq!(default_cores(24, 3), [1, 2, 4]);
    }
}
