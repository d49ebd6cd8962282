//! `cluster verify`: compares the replicas of a running cluster by digests that the brokers compute. See
//! `docs/verify.md`.

mod comparison;
mod report;
mod shard;
#[cfg(test)]
mod tests;

use std::io::Write;
use std::time::{Duration, Instant};

use clap::Args;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::ids::ShardId;
use felix_uring_server::config::PeerArgs;

use super::manage::seconds;
use super::remote::cluster::Cluster;
use super::remote::selection::Selection;
use super::remote::workers::Pool;
use report::Report;
use shard::Verifier;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring cluster verify --config /etc/felix-uring/broker.toml\n  \
    felix-uring cluster verify stream/t1/default/orders --config broker.toml --rate 200MiB --json\n\n\
    Exit status:\n  \
    0  all replicas were compared, and are equal\n  \
    1  a replica was not compared: it lags, or its broker is of another implementation\n  \
    2  usage or configuration\n  \
    3  a broker or etcd does not answer\n  \
    4  the certificate was refused\n  \
    5  replicas differ, or one is damaged";

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    selection: Selection,
    /// Bytes a second to compare, which each of their replicas reads; 0 is no limit
    #[arg(long, value_name = "SIZE", default_value = "32MiB", value_parser = felix_uring_protocol::units::parse_size)]
    rate: u64,
    /// Large shards that are compared at once
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// How long to wait for a replica before the others are compared without it
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = seconds)]
    timeout: u64,
    /// Do not compare the times and publishers of records, in which replicas of older releases can differ
    #[arg(long)]
    ignore_times: bool,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    peer: PeerArgs,
}

pub(super) fn run(args: &VerifyArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let (cluster, began) = (Cluster::open(&args.peer)?, Instant::now());
    let selected = args.selection.served(&cluster.view())?;
    let shards: Vec<_> = selected
        .specs
        .iter()
        .flat_map(|(name, spec)| (0..spec.shards).map(|it| name.shard(it)))
        .collect();
    let verifier = Verifier::new(
        &cluster,
        Duration::from_secs(args.timeout),
        args.ignore_times,
    );
    let pool = Pool::new(args.jobs, args.rate);
    let view = cluster.view();
    let is_replicated = |shard: &&ShardId| {
        view.shards
            .get(*shard)
            .is_some_and(|it| it.replicas.len() > 1)
    };
    let replicated = Vec::from_iter(shards.iter().filter(is_replicated).cloned());
    let small = pool.small_shards(&cluster, &replicated)?;
    let report = Report {
        shards: pool.run_by_size(
            "shards compared",
            &shards,
            |shard| small.contains(shard),
            |worker, shard| verifier.verify(worker, shard),
        )?,
        bytes: pool.bytes(),
        seconds: began.elapsed().as_secs_f64(),
    };
    let text = match args.json {
        true => report.json(&cluster.source).to_string(),
        false => report.text(&cluster.source),
    };
    match (
        writeln!(out, "{text}").and_then(|()| out.flush()),
        report.exit(),
    ) {
        (Err(error), Exit::Done) => Err(output_error(error)),
        // A closed pipe must not turn a difference into success.
        (_, exit) => Ok(exit),
    }
}
