//! The `peers` command: compares durable publishes, reads and consumer groups of Redis Streams, NATS JetStream and this broker, run in turn.

mod consume;
mod group;
mod load;
mod protocol;
mod reads;
mod redis_reads;
mod report;
mod server;
mod tls;

pub(crate) use consume::{ConsumeArgs, run_consume};

use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use felix_uring_protocol::exit::{CommandError, Exit};
use serde::{Deserialize, Serialize};

use crate::chart;
use crate::client::KeyArgs;
use crate::cpu::{CpuPlan, usable_cpus};
use crate::group::{GroupArgs, Phase, Workload, on_own_cluster};
use crate::load::{LoadArgs, Placement};
use crate::publishing::measure;
use crate::report::{describe_brokers, describe_host, started_brokers};
use crate::run_args::{OutputArgs, ServeArgs, failed};
use crate::runtime::block_on_cpu;
use crate::units::{count, parse_duration};
use load::Operation;
use protocol::Peer;
use reads::Reading;
pub(crate) use report::{PeersReport, SCHEMA};
use report::{Sample, ShapeReport};
use server::Server;

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # The usual comparison; redis-server and nats-server (2.10 or newer) must be on the PATH\n  \
    felix-bench peers --json peers.json --plot peers.svg\n\n  \
    # One question\n  \
    felix-bench peers --shapes 16x1 --systems direct,redis --rounds 3\n\n  \
    # Many clients that wait for their answers, also beside a Redis that encrypts\n  \
    felix-bench peers --shapes keyed-500x1 --systems direct,forwarded,redis,redis-tls\n\n  \
    # Consumer groups, against XREADGROUP and XACK\n  \
    felix-bench peers --shapes group-backlog,group-live --systems direct,redis\n\n  \
    # Reads, against XRANGE, XREAD and GET\n  \
    felix-bench peers --shapes replay,subscribers-batches,gets-8x64 --systems direct,redis,redis-tls\n\n\
    Each round starts each server afresh, with all its threads on one CPU and the load on another.\n\
    This broker and redis-tls use TLS; redis and nats speak plain TCP.\n\
    Redis and NATS get a batch as pipelined appends.\n\
    Their stream's length must equal what they acknowledged; this broker's records are read back.\n\
    If their latency exceeds a tenth of --duration, their whole turn counts, up to the last answer.")]
pub(crate) struct PeersArgs {
    /// Workloads, as connections x requests in flight on each
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "1x1,16x1,8x64,batches,keyed-8x64,keyed-batches,keyed-500x1"
    )]
    shapes: Vec<LoadShape>,
    /// Servers
    #[arg(
        long,
        value_delimiter = ',',
        default_value = "direct,forwarded,redis,nats"
    )]
    systems: Vec<System>,
    /// Runs of each server with each workload; the median is reported
    #[arg(long, default_value_t = 5, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=1000))]
    rounds: u32,
    /// Measured length of each run
    #[arg(long, default_value = "2s", value_parser = parse_duration)]
    duration: Duration,
    /// Unmeasured time before each measurement
    #[arg(long, default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Run the brokers from this felix-uring program, to measure another build
    #[arg(long, value_name = "FILE")]
    broker_program: Option<PathBuf>,
    /// Draw the result as SVG
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
    #[command(flatten)]
    keys: KeyArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    serve: ServeArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum LoadShape {
    /// One 100 B record at a time
    #[value(name = "1x1")]
    Single,
    /// One 100 B record at a time on each of 16 connections
    #[value(name = "16x1")]
    Concurrent,
    /// Single 100 B records, pipelined
    #[value(name = "8x64")]
    Pipelined,
    /// Batches of 64 records of 1 KiB, on 4 connections with 16 in flight on each
    Batches,
    /// As 8x64, each record to a random one of 256 shards or streams
    #[value(name = "keyed-8x64")]
    KeyedPipelined,
    /// As batches, each batch to a random one of 256 shards or streams
    KeyedBatches,
    /// One 100 B record at a time on each of 500 connections, each to a random one of 256 shards or streams
    #[value(name = "keyed-500x1")]
    KeyedConcurrent,
    /// 16 workers of a group finish 200,000 records of 100 B, polled 32 at a time; only direct and redis
    GroupBacklog,
    /// As group-backlog, while the records are published
    GroupLive,
    /// The records of keyed-8x64 are read as soon as they are written, one shard after another; not nats
    Replay,
    /// Ten subscribers get one 100 B record at a time; not nats
    #[value(name = "subscribers-1x1")]
    SubscribersSingle,
    /// Ten subscribers get batches of 64 records of 1 KiB, of which 4 are in flight; not nats
    SubscribersBatches,
    /// Gets of 100 B from 10,000 keys, one at a time on each of 50 connections; not nats
    #[value(name = "gets-50x1")]
    GetsConcurrent,
    /// The same with 64 in flight on each of 8 connections
    #[value(name = "gets-8x64")]
    GetsPipelined,
    /// As gets-50x1, with puts
    #[value(name = "puts-50x1")]
    PutsConcurrent,
    /// As gets-8x64, with puts
    #[value(name = "puts-8x64")]
    PutsPipelined,
}

impl LoadShape {
    fn reading(self) -> Option<Reading> {
        match self {
            Self::Replay => Some(Reading::Replay),
            Self::SubscribersSingle | Self::SubscribersBatches => Some(Reading::Subscribers),
            Self::GetsConcurrent | Self::GetsPipelined => Some(Reading::Gets),
            Self::PutsConcurrent | Self::PutsPipelined => Some(Reading::Puts),
            _ => None,
        }
    }
}

const GROUP_WORKLOAD: Workload = Workload {
    records: 200_000,
    payload_bytes: 100,
    workers: 16,
    batch: 32,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum System {
    /// One broker
    Direct,
    /// Two brokers, one forwarding to the other; with only two CPUs, the owner shares one with the load generator
    Forwarded,
    /// Redis Streams with appendfsync always
    Redis,
    /// As redis, with TLS 1.3; redis-server must be built with TLS
    RedisTls,
    /// NATS JetStream with sync_interval always
    Nats,
}

impl System {
    fn peer(self) -> Option<Peer> {
        match self {
            Self::Direct | Self::Forwarded => None,
            Self::Redis | Self::RedisTls => Some(Peer::Redis),
            Self::Nats => Some(Peer::Nats),
        }
    }

    fn name(self) -> &'static str {
        match self {
            Self::Direct => "felix-uring",
            Self::Forwarded => "felix-uring, forwarded",
            Self::Redis => "Redis Streams",
            Self::RedisTls => "Redis Streams, TLS",
            Self::Nats => "NATS JetStream",
        }
    }
}

pub(crate) fn run_peers(args: &PeersArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let mut load = LoadArgs {
        broker_program: args.broker_program.clone(),
        keys: args.keys,
        is_confined: true,
        duration: args.duration,
        warmup: args.warmup,
        output: args.output.clone(),
        serve: args.serve.clone(),
        ..LoadArgs::of(&["--direct", "--brokers=1", "--rounds=1", "--no-probe"])
            .map_err(CommandError::failed)?
    };
    load.check()?;
    let mut report = PeersReport {
        schema: SCHEMA.into(),
        ..PeersReport::default()
    };
    for peer in args.systems.iter().filter_map(|system| system.peer()) {
        report
            .versions
            .insert(peer.program().into(), peer.version().map_err(failed)?);
    }
    let plan = Placement::new(&load, &usable_cpus()).plan;
    report.host = describe_host(args.output.work_dir(1)?.path(), &plan);
    let turn = |system: System, load: &LoadArgs| {
        let dir = args.output.work_dir(1)?;
        dir.sync().map_err(failed)?;
        let Some(peer) = system.peer() else {
            let direct = system == System::Direct;
            let load = LoadArgs {
                direct,
                brokers: if direct { 1 } else { 2 },
                ..load.clone()
            };
            return measure(&load).map(|run| Sample::of(&run));
        };
        Server::start(system, dir.path(), plan.brokers[0][0])
            .and_then(|server| {
                block_on_cpu(plan.client, async || {
                    load::run(&server, load, args.keys, Operation::Append)
                })
            })
            .context(peer.program())
            .map_err(failed)
    };
    for shape in &args.shapes {
        (
            load.payload_bytes,
            load.batch,
            load.connections,
            load.in_flight,
        ) = match shape {
            LoadShape::Single | LoadShape::SubscribersSingle => (100, 1, 1, 1),
            LoadShape::Concurrent => (100, 1, 16, 1),
            LoadShape::KeyedConcurrent => (100, 1, 500, 1),
            LoadShape::GetsConcurrent | LoadShape::PutsConcurrent => (100, 1, 50, 1),
            LoadShape::Pipelined
            | LoadShape::KeyedPipelined
            | LoadShape::Replay
            | LoadShape::GetsPipelined
            | LoadShape::PutsPipelined => (100, 1, 8, 64),
            LoadShape::SubscribersBatches => (1024, 64, 1, 4),
            LoadShape::Batches | LoadShape::KeyedBatches => (1024, 64, 4, 16),
            LoadShape::GroupBacklog => {
                report
                    .shapes
                    .push(compare_groups(args, &plan, Phase::Backlog)?);
                continue;
            }
            LoadShape::GroupLive => {
                report
                    .shapes
                    .push(compare_groups(args, &plan, Phase::Live)?);
                continue;
            }
        };
        let (shards, keyed) = match shape {
            LoadShape::KeyedPipelined
            | LoadShape::KeyedBatches
            | LoadShape::KeyedConcurrent
            | LoadShape::Replay => (256, ", 256 shards"),
            _ => (1, ""),
        };
        load.shards = shards;
        let name = crate::report::load_shape(
            load.payload_bytes,
            load.batch,
            load.connections,
            load.in_flight,
        ) + keyed;
        let shape = match shape.reading() {
            Some(reading) => compare_reads(args, &load, reading, &name),
            None => in_turns(name, &args.systems, args.rounds, |system| {
                turn(system, &load)
            }),
        };
        report.shapes.push(shape?);
    }
    report.print(out).map_err(CommandError::failed)?;
    args.output.save(&report).map_err(failed)?;
    write!(out, "{}", crate::report::started_brokers_line()).map_err(CommandError::failed)?;
    if let Some(path) = &args.plot {
        chart::save(path, report.draw(describe_brokers(&started_brokers())))?;
    }
    Ok(Exit::Done)
}

fn in_turns(
    name: String,
    systems: &[System],
    rounds: u32,
    turn: impl Fn(System) -> Result<Sample, CommandError>,
) -> Result<ShapeReport, CommandError> {
    let mut samples = Vec::from_iter(systems.iter().map(|system| (*system, Vec::new())));
    for round in 1..=rounds {
        for (system, samples) in &mut samples {
            let sample = turn(*system)?;
            eprintln!(
                "{name}, round {round}, {}: {} records/s",
                system.name(),
                count(sample.records_per_s)
            );
            samples.push(sample);
        }
    }
    Ok(ShapeReport::new(name, &samples))
}

fn compare_reads(
    args: &PeersArgs,
    load: &LoadArgs,
    reading: Reading,
    shape: &str,
) -> Result<ShapeReport, CommandError> {
    let mut systems = args.systems.clone();
    systems.retain(|system| reading.runs_on(*system));
    if systems.is_empty() {
        let why = "the shapes that read need direct, redis or redis-tls among --systems";
        return Err(CommandError::new(Exit::Usage, why));
    }
    in_turns(reading.name(shape), &systems, args.rounds, |system| {
        let dir = args.output.work_dir(1)?;
        dir.sync().map_err(failed)?;
        reading
            .measure(system, args, load, dir.path())
            .map_err(failed)
    })
}

/// Leaves out forwarding, since a group is served by its shard's leader, and the peers for which there is no such load.
fn compare_groups(
    args: &PeersArgs,
    plan: &CpuPlan,
    phase: Phase,
) -> Result<ShapeReport, CommandError> {
    let mut systems = args.systems.clone();
    systems.retain(|it| matches!(it, System::Direct | System::Redis));
    if systems.is_empty() {
        let why = "the group shapes need direct or redis among --systems";
        return Err(CommandError::new(Exit::Usage, why));
    }
    let own = GroupArgs {
        broker_program: args.broker_program.clone(),
        output: args.output.clone(),
        serve: args.serve.clone(),
        ..GroupArgs::single(phase, GROUP_WORKLOAD)
    };
    let turn = |system: System| {
        let dir = args.output.work_dir(1)?;
        dir.sync().map_err(failed)?;
        let result = match system.peer() {
            None => on_own_cluster(&own)?.report.phases.remove(0),
            Some(peer) => Server::start(system, dir.path(), plan.brokers[0][0])
                .and_then(|server| {
                    block_on_cpu(plan.client, async || {
                        group::run(&server, &GROUP_WORKLOAD, phase).await
                    })
                })
                .context(peer.program())
                .map_err(failed)?,
        };
        if !result.is_clean() {
            let why = format!("{} did not finish every record: {result:?}", system.name());
            return Err(CommandError::new(Exit::Damaged, why));
        }
        Ok(Sample::from(&result))
    };
    let name = match phase {
        Phase::Backlog => "a group of 16 workers behind a backlog",
        Phase::Live => "a group of 16 workers beside a publisher",
    };
    in_turns(name.into(), &systems, args.rounds, turn)
}
