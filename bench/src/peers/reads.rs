//! The shapes of `peers` that read: a replay, live subscribers, and the gets and puts of a cache.

use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use felix_uring_protocol::ids::ShardKind;

use super::load::{self, Operation};
use super::report::Sample;
use super::server::Server;
use super::{PeersArgs, System, redis_reads};
use crate::cache::{self, CacheArgs};
use crate::client::LoadSpec;
use crate::cluster::Destination;
use crate::cpu::{CpuPlan, process_cpu_seconds_of};
use crate::load::{LoadArgs, Placement, drive};
use crate::place::random_u64;
use crate::runtime::block_on_cpu;
use crate::subscribe::{self, SubscribeArgs};

const CACHE_KEYS: u32 = 10_000;
const SUBSCRIBERS: u32 = 10;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// The load is published first, and then read one shard after another.
    Replay,
    Subscribers,
    Gets,
    Puts,
}

impl Reading {
    /// Only a cache forwards what reads it, and there is no such load for NATS.
    pub(super) fn runs_on(self, system: System) -> bool {
        match system {
            System::Direct | System::Redis | System::RedisTls => true,
            System::Forwarded => matches!(self, Self::Gets | Self::Puts),
            System::Nats => false,
        }
    }

    pub(super) fn name(self, shape: &str) -> String {
        match self {
            Self::Replay => format!("replay of {shape}"),
            Self::Subscribers => format!("{SUBSCRIBERS} subscribers of {shape}"),
            Self::Gets => format!("gets of {shape}"),
            Self::Puts => format!("puts of {shape}"),
        }
    }

    /// One turn of one system. `load` has the sizes, the connections and what is in flight.
    pub(super) fn measure(
        self,
        system: System,
        args: &PeersArgs,
        load: &LoadArgs,
        dir: &Path,
    ) -> Result<Sample> {
        let is_direct = system != System::Forwarded;
        let load = &LoadArgs {
            direct: is_direct,
            brokers: if is_direct { 1 } else { 2 },
            ..load.clone()
        };
        let placed = Placement::new(load, &crate::cpu::usable_cpus());
        let plan = &placed.plan;
        let Some(peer) = system.peer() else {
            return match self {
                Self::Replay => replay(load, &placed, dir),
                Self::Subscribers => fan_out(load, plan, dir),
                Self::Gets => use_cache("get=1", load, plan, dir),
                Self::Puts => use_cache("put=1", load, plan, dir),
            };
        };
        let server = Server::start(system, dir, plan.brokers[0][0])?;
        let on_keys = LoadArgs {
            shards: CACHE_KEYS,
            ..load.clone()
        };
        let run = async || match self {
            Self::Replay => {
                let written = load::run(&server, load, args.keys, Operation::Append)?;
                redis_reads::replay(&server, load, written.stored)
            }
            Self::Subscribers => redis_reads::fan_out(&server, load, SUBSCRIBERS),
            Self::Gets => load::run(&server, &on_keys, Default::default(), Operation::Get),
            Self::Puts => load::run(&server, &on_keys, Default::default(), Operation::Put),
        };
        block_on_cpu(plan.client, run).context(peer.program())
    }
}

/// Publishes the load, and reads it back at once from another process, through a pipe.
fn replay(load: &LoadArgs, placed: &Placement, dir: &Path) -> Result<Sample> {
    let mut destination = Destination::start_placed(load, dir, placed)?;
    let spec = LoadSpec {
        connections: load.connections.into(),
        in_flight: load.in_flight as usize,
        batch: load.batch,
        payload_bytes: load.payload_bytes as usize,
        warmup: load.warmup,
        duration: load.duration,
        ..destination.load_spec(random_u64(), &placed.plan)
    };
    let written = drive("publishing", spec, |_| Ok(()), || Ok(()))?;
    let stored = written.tally.acked * u64::from(load.batch);

    let names = destination.names.clone();
    let cluster = destination.cluster()?;
    let kind = ShardKind::Stream.word();
    let mut consume = Command::new("taskset");
    consume
        .args(["-c", &placed.plan.client.to_string()])
        .arg(std::env::current_exe()?)
        .arg("replay-consumer")
        .arg(format!(
            "{kind}/{}/{}/{}",
            names.tenant, names.namespace, names.stream
        ))
        .arg(format!("--broker={}", cluster.node(0).client_addr()))
        .arg("--authority")
        .arg(cluster.ca())
        .env("FELIX_AUTH_TOKEN", &names.token)
        .stdout(Stdio::piped());
    let cpu_seconds = |pid| process_cpu_seconds_of(pid).unwrap_or(0.0);
    let broker_cpu_s = || cluster.node(0).pid().map_or(0.0, cpu_seconds);
    let began = Instant::now();
    let cpu_before_s = broker_cpu_s();
    let mut child = consume.spawn().context("taskset cannot be started")?;
    let mut lines = child.stdout.take().context("consume has no output")?;
    let bytes = std::io::copy(&mut lines, &mut std::io::sink())?;
    let seconds = began.elapsed().as_secs_f64();
    let sample = Sample {
        records_per_s: stored as f64 / seconds,
        server_cpus: (broker_cpu_s() - cpu_before_s) / seconds,
        load_cpus: cpu_seconds(child.id()) / seconds,
        stored,
        ..Sample::default()
    };
    ensure!(child.wait()?.success(), "consume has failed");
    let read = bytes / (load.payload_bytes + 1);
    ensure!(read == stored, "{read} of {stored} records were read");
    destination.stop()?;
    Ok(sample)
}

fn fan_out(load: &LoadArgs, plan: &CpuPlan, dir: &Path) -> Result<Sample> {
    let args = SubscribeArgs {
        subscribers: SUBSCRIBERS,
        payload_bytes: load.payload_bytes,
        batch: load.batch,
        in_flight: load.in_flight,
        duration: load.duration,
        warmup: load.warmup,
        serve: load.serve.clone(),
        ..defaults()?
    };
    let round = subscribe::one_round(&args, load.broker_program.as_deref(), plan, dir)?;
    ensure!(
        round.verify.is_clean(),
        "not every record was delivered once: {:?}",
        round.verify
    );
    Ok(Sample {
        records_per_s: round.deliveries as f64 / round.seconds,
        latency_us: round.latency.summary(),
        server_cpus: round.server_cpu_s / round.seconds,
        load_cpus: round.client_cpu_s / round.seconds,
        stored: round.deliveries / u64::from(SUBSCRIBERS),
    })
}

fn use_cache(mix: &str, load: &LoadArgs, plan: &CpuPlan, dir: &Path) -> Result<Sample> {
    let connections = usize::from(load.connections);
    let args = CacheArgs {
        brokers: load.brokers,
        direct: load.direct,
        mix: cache::Mix::parse(mix).map_err(anyhow::Error::msg)?,
        keys: CACHE_KEYS as usize,
        value_bytes: load.payload_bytes,
        theta: 0.0,
        in_flight: connections * load.in_flight as usize,
        connections,
        duration: load.duration,
        warmup: load.warmup,
        serve: load.serve.clone(),
        ..defaults()?
    };
    let measured = cache::one_round(&args, load.broker_program.as_deref(), plan, dir)?;
    let seconds = load.duration.as_secs_f64();
    let latency = if args.mix.get > 0 {
        &measured.get
    } else {
        &measured.put
    };
    Ok(Sample {
        records_per_s: measured.operations as f64 / seconds,
        latency_us: latency.summary(),
        server_cpus: measured.brokers_cpu_s / seconds,
        load_cpus: measured.load_cpu_s / seconds,
        stored: CACHE_KEYS.into(),
    })
}

/// The flags of a command when none is given.
fn defaults<T: clap::Args>() -> Result<T> {
    let command = T::augment_args(clap::Command::new("defaults"));
    Ok(T::from_arg_matches(
        &command.try_get_matches_from(["defaults"])?,
    )?)
}
