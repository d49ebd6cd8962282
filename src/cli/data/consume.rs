//! `consume`: prints a stream's records, from subscriptions or as a member of a consumer group.

use std::ffi::OsString;
use std::io::Write;
use std::time::Duration;

use clap::Args;
use felix_uring_client::PositionOrAge;

use super::client::ClientArgs;
use super::{Name, Result, printer, stream_name, worker};
use crate::manage::seconds;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring consume stream/t1/default/events\n  \
    felix-uring consume stream/t1/default/events --last 10 --follow\n  \
    felix-uring consume stream/t1/default/events --from 2026-01-31T12:00:00Z --until 15m --json\n  \
    felix-uring consume stream/t1/default/events --group billing --count 10\n  \
    felix-uring consume stream/t1/default/events --group billing --follow --exec ./bill.sh\n\n\
    A POSITION is earliest, latest, an offset, a time with its zone, or an age such as 15m.\n\
    The command fails if retention or a trim has deleted records from its position on.";

#[derive(Debug, Args)]
pub(crate) struct Consume {
    /// stream/TENANT/NAMESPACE/NAME
    #[arg(value_parser = stream_name)]
    name: Name,
    /// Where to begin
    #[arg(long, value_name = "POSITION", default_value = "earliest")]
    pub(super) from: PositionOrAge,
    /// Begin at the last N records of each shard
    #[arg(long, value_name = "N", conflicts_with = "from")]
    pub(super) last: Option<u64>,
    /// Stop before this position
    #[arg(long, value_name = "POSITION")]
    pub(super) until: Option<PositionOrAge>,
    /// Read only this shard
    #[arg(long, value_name = "N")]
    pub(super) shard: Option<u32>,
    /// Take records as a member of this consumer group, and acknowledge each once it has been read
    #[arg(long, value_name = "GROUP", conflicts_with_all = ["from", "last", "until"])]
    group: Option<String>,
    /// Run this shell command for each record, which is its standard input. Status 0 acknowledges the record
    #[arg(long, value_name = "COMMAND", requires = "group", conflicts_with_all = ["from", "last", "until"])]
    pub(super) exec: Option<OsString>,
    /// End a run of the command that takes longer, and count it as failed [default: no limit]
    #[arg(long, value_name = "TIME", requires = "exec", value_parser = time_limit)]
    pub(super) exec_timeout: Option<Duration>,
    /// The longest pause between retries while the command fails for every record; 0s: never pause [default: 30s]
    #[arg(long, value_name = "TIME", requires = "exec", value_parser = seconds)]
    pub(super) failure_pause: Option<u64>,
    /// Stop after N records
    #[arg(long, value_name = "N")]
    pub(super) count: Option<u64>,
    /// Wait for new records at the end
    #[arg(long, short)]
    pub(super) follow: bool,
    /// Print one JSON object a record: shard, shards, offset, time, and payload or payload_base64
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    client: ClientArgs,
}

fn time_limit(text: &str) -> std::result::Result<Duration, &'static str> {
    match seconds(text)? {
        0 => Err("must be at least 1s; leave it out for no limit"),
        limit => Ok(Duration::from_secs(limit)),
    }
}

impl Consume {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.client
            .with(&self.name, async |client| match &self.group {
                _ if self.count == Some(0) => Ok(()),
                Some(group) => worker::run(self, client, group).await,
                None => printer::run(self, client, out).await,
            })
            .await
    }
}
