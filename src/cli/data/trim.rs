//! `trim`: raises the floors of a stream's shards.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;

use clap::Args;
use felix_uring_catalog::policy::format_time;
use felix_uring_client::{Client, Dated, Position, PositionOrAge, SECOND_US, request};
use felix_uring_protocol::wire::client::messages::{
    GroupDeadLetterList, GroupDeadLetters, Trim as TrimRequest, TrimOk,
};
use felix_uring_server::logging::one_line;
use serde::Serialize;
use serde_json::json;

use super::client::each;
use super::group::{count_redriven, describe, groups_of};
use super::target::{Consent, Output, Target};
use super::{CommandError, Result};
use crate::manage::listing;

/// How far a time may be ahead of the brokers', so that a script can pass the present one.
const CLOCK_SLACK_US: u64 = 2 * SECOND_US;
const MEBIBYTE: f64 = (1 << 20) as f64;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring trim stream/t1/default/events --before 7d --dry-run\n  \
    felix-uring trim stream/t1/default/events --shard 0 --before 1500\n  \
    felix-uring trim stream/t1/default/events --all --yes\n\n\
    This cannot be undone. The token needs stream.subscribe, and stream.trim or stream.manage.";

#[derive(Debug, Args)]
pub(crate) struct Trim {
    /// Delete the records before this offset, time with its zone, or age such as 7d by the brokers' clock
    #[arg(long, value_name = "POSITION", required_unless_present = "all")]
    before: Option<PositionOrAge>,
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
        let shards = client.shards(self.target.shard)?;
        let before = self.before.unwrap_or(PositionOrAge::LATEST);
        let before = before.dated(client, shards.start).await?;
        before.position.check_shards(&shards, "--shard")?;
        let cuts = each(shards, async |shard| {
            let bounds = client.bounds(shard).await?;
            let offset = before.position.locate(client, shard, &bounds).await?;
            Ok(Cut {
                shard,
                before: offset.max(bounds.start),
                oldest: bounds.start,
                end: bounds.end,
            })
        })
        .await?;
        check_time(&before)?;

        let name = client.name.to_string();
        let offsets: u64 = cuts.iter().map(|cut| cut.before - cut.oldest).sum();
        let mut change = format!("delete the records at {offsets} offsets of {name}");
        if let Position::Time(time_us) = before.position {
            change += &format!(
                ", which are from before {}",
                format_time(time_us / SECOND_US)
            );
        }
        // A trim may be what frees a full disk, so it does not depend on the groups' logs.
        let mut warnings = losses_of_groups(client, &cuts)
            .await
            .unwrap_or_else(|error| {
                vec![format!(
                    "consumer groups may lose records, and could not be asked: {error}"
                )]
            });
        let rows = Vec::from_iter(cuts.iter().map(|cut| json!(cut)));
        let columns = ["shard", "oldest", "before", "end"];
        let mut answers = Vec::new();
        let trim = async {
            answers = each(&cuts, async |cut| cut.apply(client).await).await?;
            Ok(())
        };
        let (mut json, text) = self
            .consent
            .run(
                &self.target,
                &listing(&change, &warnings),
                (&columns, &rows),
                &name,
                trim,
            )
            .await?;
        if let Some(warning) = full_disk_warning(&answers) {
            eprintln!("warning: {warning}");
            warnings.push(warning);
        }
        json["change"] = change.into();
        json["warnings"] = warnings.into();
        Ok((json, text))
    }
}

/// Says what else keeps the segments of the leaders whose disks are full.
fn full_disk_warning(answers: &[TrimOk]) -> Option<String> {
    // Shards on one core report the same bytes, so they must not be added up.
    let mut most_bytes = BTreeMap::new();
    for holder in answers.iter().flat_map(|answer| &answer.full_disk_held_by) {
        let name = holder.name.as_deref().unwrap_or("other streams");
        let bytes = most_bytes.entry(name).or_insert(0);
        *bytes = holder.bytes.max(*bytes);
    }
    let mut holders = Vec::from_iter(most_bytes);
    holders.sort_by_key(|(_, bytes)| Reverse(*bytes));
    let describe = |(name, bytes): &(&str, u64)| {
        format!("{} ({:.1} MiB)", one_line(name), *bytes as f64 / MEBIBYTE)
    };
    let list = Vec::from_iter(holders.iter().map(describe)).join(", ");
    (!holders.is_empty()).then(|| {
        format!(
            "a leader's disk is full, and a segment is freed only when at most half of it is still needed. \
             If publishes stay refused, trim or remove what else those segments hold: {list}"
        )
    })
}

/// The trim of one shard.
#[derive(Serialize)]
struct Cut {
    shard: u32,
    oldest: u64,
    before: u64,
    end: u64,
}

/// What a trim takes from one consumer group.
struct Loss {
    unfinished: u64,
    /// The redriven records below the group's position. A trim that ends below it may spare some of them.
    redriven: u64,
    dead_letters: usize,
}

impl Cut {
    fn deletes(&self) -> bool {
        self.before > self.oldest
    }

    async fn apply(&self, client: &Client) -> Result<TrimOk> {
        let Self { shard, before, .. } = *self;
        let request = request!(
            client,
            TrimRequest {
                stream,
                shard,
                before,
                expected_offset: None,
                headers: None,
                request_id: 0
            }
        );
        Ok(client.call(shard, &request).await?)
    }

    async fn loss_of(&self, client: &Client, group: &str) -> Result<Loss> {
        let Self {
            shard,
            oldest,
            before,
            ..
        } = *self;
        let info = describe(client, shard, group).await?;
        let position = info.committed.unwrap_or(0).max(oldest);
        let mut loss = Loss {
            unfinished: before.saturating_sub(position),
            redriven: count_redriven(client, shard, group, &info).await?,
            dead_letters: 0,
        };
        if info.dead_letters > 0 {
            let request = request!(
                client,
                GroupDeadLetters {
                    stream,
                    shard,
                    group: group.to_owned(),
                    request_id: 0
                }
            );
            let listed: GroupDeadLetterList = client.call(shard, &request).await?;
            loss.dead_letters = listed
                .offsets
                .iter()
                .filter(|offset| (oldest..before).contains(offset))
                .count();
        }
        Ok(loss)
    }
}

/// Refuses a time that has not come yet, as from a mistyped year or a wrong clock.
fn check_time(before: &Dated) -> Result<()> {
    let (Position::Time(time_us), Some(now_us)) = (before.position, before.now_us) else {
        return Ok(());
    };
    if time_us <= now_us + CLOCK_SLACK_US {
        return Ok(());
    }
    Err(CommandError::usage(format!(
        "{} is in the future of the brokers, whose time is {}; check the time, or delete every record with --all",
        format_time(time_us / SECOND_US),
        format_time(now_us / SECOND_US)
    )))
}

/// A line for each loss of a group. A group that some shard does not know has read nothing there.
async fn losses_of_groups(client: &Client, cuts: &[Cut]) -> Result<Vec<String>> {
    let listed = each(cuts, async |cut| groups_of(client, cut.shard).await).await?;
    let groups = BTreeSet::from_iter(listed.into_iter().flatten().map(|listed| listed.group));
    let mut lines = Vec::new();
    for group in groups {
        let deleting = cuts.iter().filter(|cut| cut.deletes());
        let losses = each(deleting, async |cut| cut.loss_of(client, &group).await).await?;
        let unfinished: u64 = losses.iter().map(|loss| loss.unfinished).sum();
        if unfinished > 0 {
            lines.push(format!(
                "the group {group:?} has not finished {unfinished} of them"
            ));
        }
        let redriven: u64 = losses.iter().map(|loss| loss.redriven).sum();
        if redriven > 0 {
            lines.push(format!(
                "the group {group:?} loses up to {redriven} redriven records that it has not finished"
            ));
        }
        let dead_letters: usize = losses.iter().map(|loss| loss.dead_letters).sum();
        if dead_letters > 0 {
            lines.push(format!(
                "the group {group:?} loses the records of {dead_letters} dead letters"
            ));
        }
    }
    Ok(lines)
}
