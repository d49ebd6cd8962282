//! The description of a load. `forward` takes it as its flags, and the other commands that publish fill it in.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::{Args, Parser, ValueEnum};
use felix_uring_protocol::exit::CommandError;
use felix_uring_protocol::limits::{MAX_CLIENT_FRAME_BYTES, MAX_PAYLOADS, MAX_RECORD_BYTES};

use super::scene::parse_limit;
use crate::client::{KeyArgs, Seat};
use crate::record::RECORD_HEADER_BYTES;
use crate::remote::RemoteArgs;
use crate::run_args::{OutputArgs, ServeArgs, broker_spin_us};
use crate::units::{parse_bytes, parse_duration, parse_rate, parse_time};

/// How a record is made durable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Durability {
    /// Answered once it is on stable storage; the only mode there is.
    Fsync,
}

/// When a record is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Ack {
    /// Once the leader has it durably.
    Leader,
    /// Once a majority of the replicas has it durably.
    Quorum,
}

impl Ack {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Leader => "leader",
            Self::Quorum => "quorum",
        }
    }
}

/// How the records are read back after the run, to check that each acknowledged record was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Verify {
    /// From the files of the stopped brokers; only for a cluster that this tool started.
    Log,
    /// By subscribing to the running brokers.
    Subscribe,
    /// Not at all; the report then says that nothing was checked.
    None,
}

/// A load of publishes, and the brokers that take it.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadArgs {
    /// Broker processes to start
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=16))]
    pub brokers: u16,
    /// Data cores of each broker; if there are too few CPUs, cores share them and get small segments
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub cores_per_broker: u16,
    /// Submission queue entries of each core's io_uring
    #[arg(long, default_value_t = 128, value_name = "N", value_parser = clap::value_parser!(u32).range(32..=32_768))]
    pub queue_depth: u32,
    /// Shards of the stream; with --addr, the cluster is asked
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub shards: u32,
    /// Size of a record
    #[arg(long, default_value = "1024", value_name = "BYTES", value_parser = parse_bytes)]
    pub payload_bytes: u64,
    /// Records of a batch
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub batch: u32,
    /// Client connections; the default is raised until every core that takes connections has equally many
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub connections: u16,
    /// QUIC streams on which each connection publishes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=64))]
    pub streams: u16,
    /// Most batches in flight on each connection
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub in_flight: u32,
    /// Records a second on a fixed schedule; without it, as fast as answers come
    #[arg(long, value_name = "R/s", value_parser = parse_rate)]
    pub rate: Option<f64>,
    /// Length of a measured round
    #[arg(long, default_value = "10s", value_parser = parse_duration)]
    pub duration: Duration,
    /// Unmeasured time before each measurement
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    pub warmup: Duration,
    /// Measured rounds; the relay probe runs before and after each
    #[arg(long, default_value_t = 2, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub rounds: u32,
    /// Publish to the owner of a shard instead of a broker that has to forward
    #[arg(long)]
    pub direct: bool,
    /// Publish as idempotent producers, which only a shard's owner serves
    #[arg(long, requires = "direct")]
    pub idempotent: bool,
    /// Skip the baselines: the relay probe, the disk's raw write rate and the CPU cost of a QUIC hop
    #[arg(long)]
    pub no_probe: bool,
    /// How a record is made durable
    #[arg(long, value_enum, default_value = "fsync")]
    pub durability: Durability,
    /// Replicas of each shard
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=9))]
    pub replicas: u16,
    /// When a record is acknowledged
    #[arg(long, value_enum, default_value = "leader")]
    pub ack: Ack,
    /// Where the brokers keep their catalog; etcd must be on the PATH
    #[arg(long, default_value = "file", value_parser = ["file", "etcd"], conflicts_with = "addr")]
    pub catalog: String,
    /// The paths of the brokers' data and of the JSON report.
    #[command(flatten)]
    pub output: OutputArgs,
    /// Leave the data where it is after the run
    #[arg(long)]
    pub keep_data: bool,
    /// How the records are read back [default: log]; with --addr or retention, a subscriber reads them during the run
    #[arg(long, value_enum, num_args = 0..=1, default_missing_value = "log")]
    pub verify: Option<Verify>,
    /// A batch unanswered for this long is of unknown outcome
    #[arg(long, default_value = "30s", value_parser = parse_duration)]
    pub request_timeout: Duration,
    /// CPU of the load generator
    #[arg(long, value_name = "CPU")]
    pub client_cpu: Option<usize>,
    #[command(flatten)]
    pub remote: RemoteArgs,
    /// Keep the report under bench/runs, in a file of this name
    #[arg(long, value_name = "NAME")]
    pub record: Option<String>,
    /// Extra flags for the brokers.
    #[command(flatten)]
    pub serve: ServeArgs,
    /// Cores of the load generator, which divide the connections [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    pub load_cores: Option<u16>,
    /// Run the brokers from this felix-uring program, to measure another build
    #[arg(long, value_name = "FILE")]
    pub broker_program: Option<PathBuf>,
    /// Also start brokers from this felix-uring program, load the two clusters in turns of 50 ms, and report throughput,
    /// p99 and CPU time divided by those of that program; each of --rounds has new clusters
    #[arg(long, value_name = "FILE", conflicts_with = "addr")]
    pub baseline_program: Option<PathBuf>,
    /// With --baseline-program: alternate whole runs, so that neither build does background work in the other's turn
    #[arg(long, requires = "baseline_program")]
    pub whole_runs: bool,
    /// Replay shards from their start during every other round, and report the drop in publish rate; needs
    /// at least three --rounds
    #[arg(long, conflicts_with = "baseline_program")]
    pub replay: bool,
    /// Shards that --replay reads at once, each with one subscriber [default: 8]
    #[arg(long, value_name = "N", requires = "replay", value_parser = clap::value_parser!(u32).range(1..=4096))]
    pub readers: Option<u32>,
    /// Send the publishes of every shard to every address, whether or not it owns the shard
    #[arg(long, requires = "addr", conflicts_with = "direct")]
    pub mixed: bool,
    /// A file with a token on each line, one for each connection that publishes; --token serves the rest
    #[arg(long, value_name = "FILE", requires = "addr")]
    pub connection_tokens: Option<PathBuf>,
    /// Start at this time, in seconds since 1970 or as in RFC 3339, together with tools on other hosts; see `merge`
    #[arg(long, value_name = "TIME", requires = "addr", value_parser = parse_time)]
    pub start_at: Option<SystemTime>,
    /// `--connections` was not given, so there are as many as it takes to reach every core.
    #[arg(skip)]
    pub reaches_every_core: bool,
    /// The command's `--token-file`.
    #[arg(skip)]
    pub token_file: Option<PathBuf>,
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Bytes that each shard keeps; several limits, separated by commas, divide --shards among as many streams
    #[arg(long, value_name = "BYTES", value_delimiter = ',', value_parser = parse_limit, conflicts_with_all = ["addr", "replay"])]
    pub retention: Vec<u64>,
    /// With retention: puts a second that overwrite the 4,096 keys of a cache
    #[arg(long, value_name = "R/s", value_parser = parse_rate, conflicts_with = "addr")]
    pub cache_rate: Option<f64>,
    /// With retention: a second subscriber starts this far behind on the stream that keeps most, and must catch up
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "addr")]
    pub subscriber_behind: Option<Duration>,
    /// With retention: a broker that leads nothing is stopped for this long, and must catch up
    #[arg(long, value_name = "TIME", value_parser = parse_duration, conflicts_with = "addr")]
    pub follower_away: Option<Duration>,
    /// Confines each broker's helper threads to the CPUs of that broker's cores. Otherwise they may also run on unused
    /// CPUs.
    #[arg(skip)]
    pub is_confined: bool,
    /// Makes the load take turns with that of another run.
    #[arg(skip)]
    pub seat: Option<Seat>,
}

/// A parser for these flags without a subcommand, for other commands that start a cluster.
#[derive(Parser)]
struct FlagsOnly {
    #[command(flatten)]
    args: LoadArgs,
}

impl LoadArgs {
    /// Parses `flags`; flags that are not given keep their defaults.
    pub(crate) fn of(flags: &[&str]) -> Result<Self, clap::Error> {
        let words = std::iter::once("forward").chain(flags.iter().copied());
        Ok(FlagsOnly::try_parse_from(words)?.args)
    }

    /// Rejects flags that contradict each other.
    pub(crate) fn check(&self) -> Result<(), CommandError> {
        let fail = |text: String| Err(CommandError::usage(text));
        if self.payload_bytes < RECORD_HEADER_BYTES as u64 {
            return fail(format!(
                "--payload-bytes {}: a record that can be checked has at least {RECORD_HEADER_BYTES}",
                self.payload_bytes
            ));
        }
        if self.payload_bytes > u64::from(MAX_RECORD_BYTES) || self.batch > MAX_PAYLOADS {
            return fail(format!(
                "--payload-bytes is at most {MAX_RECORD_BYTES} and --batch at most {MAX_PAYLOADS}"
            ));
        }
        let frame = u64::from(self.batch) * (self.payload_bytes + 4) + 1024;
        if frame > u64::from(MAX_CLIENT_FRAME_BYTES) {
            return fail(format!(
                "a batch of {} x {} bytes is larger than a frame may be ({MAX_CLIENT_FRAME_BYTES}); \
                 lower --batch",
                self.batch, self.payload_bytes
            ));
        }
        if self.streams as u32 > self.in_flight {
            return fail("--in-flight must be at least --streams, or streams stay idle".into());
        }
        if self.replicas > self.brokers && self.starts_brokers() {
            return fail(format!(
                "--replicas {} needs as many brokers; --brokers is {}",
                self.replicas, self.brokers
            ));
        }
        if self.brokers == 1 && !self.direct && self.starts_brokers() {
            return fail("one broker owns every shard; add --direct or more --brokers".into());
        }
        if !self.starts_brokers() && self.verify == Some(Verify::Log) {
            return fail(
                "the files of a cluster that runs elsewhere cannot be read; use --verify subscribe"
                    .into(),
            );
        }
        if self.duration.is_zero() {
            return fail("--duration must be longer than 0".into());
        }
        self.check_scene()
    }

    /// Whether the load goes to a cluster that this tool starts, and not to the running one of `--addr`.
    pub(crate) fn starts_brokers(&self) -> bool {
        self.remote.addr.is_empty()
    }

    /// This load with the connections that it needs if it goes to `brokers` brokers of `cores` cores each.
    pub(crate) fn fitted(&self, brokers: usize, cores: usize) -> Self {
        let mut args = self.clone();
        if self.reaches_every_core {
            let even = usize::from(args.connections).next_multiple_of(brokers * cores);
            args.connections = even.min(4096) as u16;
        }
        if self.load_cores > Some(args.connections) {
            eprintln!("felix-bench: warning: --load-cores above --connections has no effect");
        }
        args
    }

    /// How the records are read back.
    pub(crate) fn verify_mode(&self) -> Verify {
        self.verify.unwrap_or(if self.starts_brokers() {
            Verify::Log
        } else {
            Verify::Subscribe
        })
    }

    /// How long the brokers busy-poll before they sleep. The relay probe uses the same value, for fairness.
    pub(crate) fn broker_spin_us(&self) -> u64 {
        broker_spin_us(&self.serve.serve_flags)
    }

    /// Whether at most one record is ever in flight.
    pub(crate) fn is_one_outstanding(&self) -> bool {
        self.connections == 1 && self.in_flight == 1 && self.batch == 1 && self.rate.is_none()
    }

    /// Network hops of a publish.
    pub(crate) fn hops(&self) -> u32 {
        match self.direct {
            true => 1,
            false => 2,
        }
    }

    /// The report's name for the path of a publish: `direct` to the shard's owner, or `forward` through another broker.
    pub(crate) fn mode(&self) -> &'static str {
        match self.direct {
            true => "direct",
            false => "forward",
        }
    }
}
