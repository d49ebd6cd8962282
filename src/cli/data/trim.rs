//! `trim`: raises the floors of a stream's shards.

use std::io::Write;

use clap::Args;
use felix_uring_client::{request, Client};
use felix_uring_protocol::wire::client::later::{self, TrimBefore, TrimOk};
use serde_json::json;

use super::client::each;
use super::position::Position;
use super::target::{Consent, Output, Target};
use super::Result;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring trim stream/t1/default/events --before 7d --dry-run\n  \
    felix-uring trim stream/t1/default/events --shard 0 --before 1500\n  \
    felix-uring trim stream/t1/default/events --all --yes\n\n\
    This cannot be undone. The token needs stream.subscribe, and stream.trim or stream.manage.";

#[derive(Debug, Args)]
pub(crate) struct Trim {
    /// Delete the records before this offset, time with its zone, or age such as 7d
    #[arg(long, value_name = "POSITION", required_unless_present = "all")]
    before: Option<Position>,
    /// Delete every record that the stream has now
    #[arg(long, conflicts_with = "before")]
    all: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    target: Target,
}

impl Trim {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        self.target
            .run(out, async |client| self.trim(client).await)
            .await
    }

    /// The offsets are fixed before the question, so nothing that is published meanwhile is deleted.
    async fn trim(&self, client: &Client) -> Result<Output> {
        let (shards, before) = (
            client.shards(self.target.shard)?,
            self.before.unwrap_or(Position::Latest),
        );
        before.check_shards(&shards)?;
        let plan = each(shards, async |shard| {
            let bounds = client.bounds(shard).await?;
            Ok((
                shard,
                before
                    .locate(client, shard, &bounds)
                    .await?
                    .max(bounds.start),
                bounds,
            ))
        })
        .await?;
        let offsets: u64 = plan
            .iter()
            .map(|(_, before, bounds)| before - bounds.start)
            .sum();
        let rows = Vec::from_iter(plan.iter().map(|(shard, before, bounds)| {
            json!({ "shard": shard, "oldest": bounds.start, "before": before, "end": bounds.end })
        }));
        let trim = each(plan, async |(shard, before, _)| {
            let request = request!(
                client,
                TrimBefore {
                    stream,
                    shard,
                    before,
                    expected_offset: None,
                    headers: None,
                    request_id: 0
                }
            );
            Ok(client
                .call::<TrimOk>(shard, &later::wrap(later::TRIM, &request))
                .await?)
        });
        let name = client.name.to_string();
        let change = format!("delete the records at {offsets} offsets of {name}");
        self.consent
            .run(
                &change,
                (&["shard", "oldest", "before", "end"], &rows),
                &name,
                trim,
            )
            .await
    }
}
