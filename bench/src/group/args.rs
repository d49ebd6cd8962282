//! The flags of the `group` command.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use serde::Serialize;

use crate::load::Ack;
use crate::record::RECORD_HEADER_BYTES;
use crate::run_args::{OutputArgs, ServeArgs};
use crate::units::parse_bytes;

/// One publish carries at most so many bytes of records, and at least one record.
pub(super) const PUBLISH_BYTES: u64 = 256 << 10;

#[derive(Debug, Clone, Args)]
#[command(after_help = "Examples:\n  \
    # One broker, 16 workers that poll 32 records at a time\n  \
    felix-bench group\n\n  \
    # Three replicas, with acknowledgements that are stored within a second\n  \
    felix-bench group --replicas 3 --ack quorum -- --group-deferred-acks\n\n  \
    # A cluster that runs already; the records stay in the stream, the group is deleted\n  \
    felix-bench group --addr a:5000 --ca ca.pem --token \"$TOKEN\" --stream load\n\n\
    A worker polls, acknowledges each record, and polls again when all have been answered.\n\
    The exit status is that of damaged data if a record was never finished or came back changed.\n\
    With --addr the token needs stream.publish, stream.subscribe and group.manage.")]
pub(crate) struct GroupArgs {
    /// What to measure, in this order
    #[arg(long, value_delimiter = ',', default_value = "backlog,live")]
    pub phases: Vec<Phase>,
    #[command(flatten)]
    pub workload: Workload,
    /// Shards of the stream
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u32).range(1..=4096))]
    pub shards: u32,
    /// Replicas of each shard, and so the number of brokers
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u16).range(1..=7))]
    pub replicas: u16,
    /// When a publish and a group's position count as stored
    #[arg(long, default_value = "leader")]
    pub ack: Ack,
    /// Data cores of each broker
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    pub cores_per_broker: u16,
    /// Run the brokers from this felix-uring program, to measure another build
    #[arg(long, value_name = "FILE")]
    pub broker_program: Option<PathBuf>,
    #[command(flatten)]
    pub output: OutputArgs,
    #[command(flatten)]
    pub serve: ServeArgs,
}

impl GroupArgs {
    /// One phase on one broker with one shard.
    pub(crate) fn single(phase: Phase, workload: Workload) -> Self {
        Self {
            phases: vec![phase],
            workload,
            shards: 1,
            replicas: 1,
            ack: Ack::Leader,
            cores_per_broker: 1,
            broker_program: None,
            output: OutputArgs::default(),
            serve: ServeArgs::default(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Phase {
    /// All records are published before the workers start
    Backlog,
    /// A publisher stays just ahead of the workers
    Live,
}

#[derive(Debug, Clone, Copy, Args, Serialize)]
pub(crate) struct Workload {
    /// Records of each phase, over all shards
    #[arg(long, default_value_t = 200_000, value_name = "N", value_parser = value_parser!(u64).range(1..=1 << 40))]
    pub records: u64,
    /// Bytes of a record
    #[arg(long, default_value = "100", value_name = "BYTES", value_parser = parse_payload_bytes)]
    pub payload_bytes: u64,
    /// Members of the group, each with connections of its own
    #[arg(long, default_value_t = 16, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    pub workers: u32,
    /// Records that one poll asks for
    #[arg(long, default_value_t = 32, value_name = "N", value_parser = value_parser!(u32).range(1..=1024))]
    pub batch: u32,
}

fn parse_payload_bytes(text: &str) -> Result<u64, String> {
    let bytes = parse_bytes(text).map_err(|error| error.to_string())?;
    match (RECORD_HEADER_BYTES as u64..=PUBLISH_BYTES).contains(&bytes) {
        true => Ok(bytes),
        false => Err(format!(
            "a record has {RECORD_HEADER_BYTES} to {PUBLISH_BYTES} bytes"
        )),
    }
}
