//! `group`: the consumer groups of a stream, over all its shards.

use std::collections::BTreeMap;
use std::io::Write;

use clap::{Args, Subcommand};
use felix_uring_client::{Client, Member, Position, PositionOrAge, request};
use felix_uring_protocol::wire::client::ErrorCode;
use felix_uring_protocol::wire::client::messages::{
    GroupDelete, GroupDeleted, GroupDescribe, GroupInfo, GroupList, GroupPage, GroupPosition,
    GroupSeek, ListedGroup, StartAt,
};
use serde::Serialize;
use serde_json::json;

use super::client::{each, lookup_error};
use super::guard::{Findings, Guard};
use super::letters::{Change, Chosen};
use super::members::{Described, ask_status, table_of};
use super::target::{Output, Target};
use super::{CommandError, Result};
use crate::status::table;

pub(super) const HELP: &str = "Examples:\n  \
    felix-uring group list stream/t1/default/events\n  \
    felix-uring group describe stream/t1/default/events billing\n  \
    felix-uring group seek stream/t1/default/events billing --to 2026-01-31T12:00:00Z --dry-run\n  \
    felix-uring group dead-letters stream/t1/default/events billing\n  \
    felix-uring group redrive stream/t1/default/events billing --all --yes\n  \
    felix-uring group discard stream/t1/default/events billing --shard 0 --offset 17 --yes\n  \
    felix-uring group delete stream/t1/default/events billing --yes";

#[derive(Debug, Subcommand)]
pub(crate) enum Group {
    /// List the groups of a stream with their lag and dead letters
    #[command(after_help = HELP)]
    List(Target),
    /// Show a group's position, lag, backlog, last poll, next retry and oldest claim in each shard
    #[command(after_help = HELP)]
    Describe(Named),
    /// Move a group, or create it at a position. A replay includes dead letters, but no discarded records
    #[command(after_help = HELP)]
    Seek {
        /// earliest, latest, an offset, a time with its zone, or an age such as 15m. Fails if records from there on are deleted
        #[arg(long, value_name = "POSITION")]
        to: PositionOrAge,
        #[command(flatten)]
        guard: Guard,
        #[command(flatten)]
        named: Named,
    },
    /// Print a group's dead letters with their records; with --json, as `consume --json` does. The broker's log has their causes
    #[command(after_help = HELP)]
    DeadLetters(Named),
    /// Deliver dead letters again, with all their attempts
    #[command(after_help = HELP)]
    Redrive(Chosen),
    /// Remove dead letters, or with --offset any unfinished record, without delivering them
    #[command(after_help = HELP)]
    Discard(Chosen),
    /// Forget the position and dead letters of a group that has no members
    #[command(after_help = HELP)]
    Delete {
        #[command(flatten)]
        guard: Guard,
        #[command(flatten)]
        named: Named,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Named {
    /// The group's name
    #[arg(index = 2)]
    pub(super) group: String,
    #[command(flatten)]
    pub(super) target: Target,
}

impl Group {
    pub(super) async fn run(&self, out: &mut dyn Write) -> Result<()> {
        match self {
            Self::List(target) => {
                let list = async |client: &Client| list(client, target.shard).await;
                target.run(out, list).await
            }
            Self::Describe(named) => {
                let describe = async |client: &Client| {
                    let shards = named.describe_shards(client).await?;
                    let objects = Vec::from_iter(shards.iter().map(Described::json));
                    let (columns, rows) = table_of(&COLUMNS, &shards);
                    Ok((json!({ "shards": objects }), table(&columns, &rows)))
                };
                named.target.run(out, describe).await
            }
            Self::Seek { to, guard, named } => {
                let seek = async |client: &Client| named.seek(client, *to, guard).await;
                named.target.run(out, seek).await
            }
            Self::DeadLetters(named) => {
                let print = async |client: &Client| named.print_letters(client, out).await;
                named.target.connect(print).await
            }
            Self::Redrive(chosen) => chosen.run(Change::Redrive, out).await,
            Self::Discard(chosen) => chosen.run(Change::Discard, out).await,
            Self::Delete { guard, named } => {
                let delete = async |client: &Client| named.delete(client, guard).await;
                named.target.run(out, delete).await
            }
        }
    }
}

const COLUMNS: [&str; 8] = [
    "shard",
    "position",
    "end",
    "lag",
    "in_flight",
    "owed",
    "dead_letters",
    "lost",
];

/// Deleting a group of `keep_for` does the opposite of what an operator may want: it frees no record.
const KEPT_AFTER_DELETION: &str = "the stream's keep-for names this group, so the stream will keep all its records for it, \
    and its next poll will begin at the oldest record. To free the records, remove the group with `cluster set --keep-for`";

pub(super) async fn describe(client: &Client, shard: u32, group: &str) -> Result<GroupInfo> {
    let request = request!(
        client,
        GroupDescribe {
            stream,
            shard,
            group: group.to_owned(),
            request_id: 0
        }
    );
    client.call(shard, &request).await.map_err(lookup_error)
}

async fn page_after(client: &Client, shard: u32, after: String) -> Result<GroupPage> {
    let request = request!(
        client,
        GroupList {
            stream,
            shard,
            after,
            request_id: 0
        }
    );
    Ok(client.call(shard, &request).await?)
}

pub(super) async fn groups_of(client: &Client, shard: u32) -> Result<Vec<ListedGroup>> {
    let (mut groups, mut next) = (Vec::new(), Some(String::new()));
    while let Some(after) = next {
        let page = page_after(client, shard, after).await?;
        groups.extend(page.groups);
        next = page.next;
    }
    Ok(groups)
}

/// The unfinished redriven records below the position in `info`. Only the list of groups has their number.
pub(super) async fn count_redriven(
    client: &Client,
    shard: u32,
    group: &str,
    info: &GroupInfo,
) -> Result<u64> {
    if info.in_flight + info.owed == 0 {
        return Ok(0);
    }
    let listed = find_listed(client, shard, group).await?;
    Ok(listed.map_or(0, |listed| listed.redriven))
}

/// The group as the shard lists it, if the shard has it.
async fn find_listed(client: &Client, shard: u32, group: &str) -> Result<Option<ListedGroup>> {
    // A prefix of the name sorts before it, and after most other names.
    let mut after = group.to_owned();
    after.pop();
    loop {
        let page = page_after(client, shard, after).await?;
        let listed = page.groups.into_iter().find(|listed| listed.group == group);
        match page.next {
            Some(next) if listed.is_none() && next.as_str() < group => after = next,
            Some(_) | None => return Ok(listed),
        }
    }
}

/// The lag of a `group` that has never read this shard, and so will begin at its start.
async fn unread_lag(client: &Client, shard: u32, group: &str) -> Result<u64> {
    match client.bounds(shard).await {
        Ok(bounds) => Ok(bounds.end.saturating_sub(bounds.start)),
        // A token that is only for groups cannot ask where the shard starts.
        Err(fault) if fault.has_code(ErrorCode::Forbidden) => {
            Ok(describe(client, shard, group).await?.tail)
        }
        Err(fault) => Err(fault.into()),
    }
}

/// One group, over the shards that know it.
#[derive(Default)]
struct Total {
    shards: u32,
    lag: u64,
    dead_letters: u64,
    lost: u64,
    /// The sum of [`unread_lag`] of those shards.
    unread_lag: u64,
}

async fn list(client: &Client, shard: Option<u32>) -> Result<Output> {
    let shards = client.shards(shard)?;
    let lists = each(shards.clone(), async |shard| groups_of(client, shard).await).await?;
    let unread_lags = match lists.iter().flatten().next() {
        Some(any) => {
            each(shards, async |shard| {
                unread_lag(client, shard, &any.group).await
            })
            .await?
        }
        None => Vec::new(),
    };
    let mut totals = BTreeMap::<String, Total>::new();
    for (groups, unread_lag) in lists.into_iter().zip(&unread_lags) {
        for listed in groups {
            let total = totals.entry(listed.group).or_default();
            total.shards += 1;
            total.lag += listed.lag;
            total.dead_letters += listed.dead_letters;
            total.lost += listed.lost;
            total.unread_lag += unread_lag;
        }
    }
    let whole_stream: u64 = unread_lags.iter().sum();
    let row = |(group, total): (String, Total)| {
        let lag = total.lag + (whole_stream - total.unread_lag);
        json!({ "group": group, "shards": total.shards, "lag": lag, "dead_letters": total.dead_letters, "lost": total.lost })
    };
    let rows = Vec::from_iter(totals.into_iter().map(row));
    Ok((
        json!({ "groups": rows }),
        table(&["group", "shards", "lag", "dead_letters", "lost"], &rows),
    ))
}

/// What a seek does in one shard.
#[derive(Serialize)]
struct Move {
    shard: u32,
    from: Option<u64>,
    to: u64,
    /// The dead letters that a replay delivers again.
    dead_letters_again: usize,
    /// The group has a position, and moves forward.
    #[serde(skip)]
    skips: bool,
}

impl Named {
    /// Fails unless some shard has the group.
    async fn describe_shards(&self, client: &Client) -> Result<Vec<Described>> {
        let rows = each(client.shards(self.target.shard)?, async |shard| {
            let (oldest, it) = (
                client.bounds(shard).await.map_err(lookup_error)?.start,
                describe(client, shard, &self.group).await?,
            );
            let listed = find_listed(client, shard, &self.group).await?;
            // A group that is only named in keep-for has no position yet.
            let exists = it.committed.is_some() || it.dead_letters > 0 || listed.is_some();
            let position = it.committed.unwrap_or(0).max(oldest);
            let lost = listed.as_ref().map_or(0, |listed| listed.lost);
            let lag = listed.map_or(it.tail.saturating_sub(position), |listed| listed.lag);
            let counts = json!({
                "shard": shard, "position": it.committed, "end": it.tail, "lag": lag,
                "in_flight": it.in_flight, "owed": it.owed, "dead_letters": it.dead_letters, "lost": lost,
            });
            let described = Described {
                shard,
                position: it.committed,
                in_flight: it.in_flight,
                counts,
                status: ask_status(client, shard, &self.group, None).await?,
            };
            Ok((exists, described))
        })
        .await?;
        match rows.iter().any(|it| it.0) {
            true => Ok(rows.into_iter().map(|it| it.1).collect()),
            false => Err(self.unknown()),
        }
    }

    /// Fails unless some shard lists the group.
    pub(super) async fn check_exists(&self, client: &Client) -> Result<()> {
        let lists = each(client.shards(None)?, async |shard| {
            groups_of(client, shard).await
        })
        .await?;
        let mut listed = lists.iter().flatten();
        let exists = listed.any(|listed| listed.group == self.group);
        exists.then_some(()).ok_or_else(|| self.unknown())
    }

    fn unknown(&self) -> CommandError {
        let hint = if self.group.contains('%') {
            ". Metrics percent-encode a group's name, but commands take it as it is"
        } else {
            ""
        };
        CommandError::failed(format!(
            "{} has no group {:?}; see `felix-uring group list`{hint}",
            self.target.name, self.group
        ))
    }

    async fn seek(&self, client: &Client, to: PositionOrAge, guard: &Guard) -> Result<Output> {
        let shards = client.shards(self.target.shard)?;
        let position = to.dated(client, shards.start).await?.position;
        position.check_shards(&shards, "--shard")?;
        let moves = each(shards, async |shard| {
            self.plan_move(client, shard, position).await
        })
        .await?;
        let verb = if moves.iter().any(|planned| planned.from.is_some()) {
            "move"
        } else {
            "create"
        };
        let mut findings = self.judge_moves(client, &moves).await?;
        if matches!(position, Position::Time(_)) {
            let skipping = moves.iter().filter(|planned| planned.skips);
            let is_replay = moves.iter().any(|planned| planned.from > Some(planned.to));
            findings.check_skips(skipping.map(|planned| planned.shard), is_replay);
        }
        let mut columns = vec!["shard", "from", "to"];
        let has_letters = moves.iter().any(|planned| planned.dead_letters_again > 0);
        columns.extend(has_letters.then_some("dead_letters_again"));
        let rows = Vec::from_iter(moves.iter().map(|planned| json!(planned)));
        let seek = each(moves, async |planned| {
            let Move { shard, to, .. } = planned;
            let group = self.group.clone();
            // Retention may have moved the start while the operator read the plan.
            let start = if position == Position::Earliest {
                StartAt::Earliest
            } else {
                StartAt::Offset(to)
            };
            let request = request!(
                client,
                GroupSeek {
                    stream,
                    shard,
                    group,
                    start,
                    if_new: false,
                    request_id: 0
                }
            );
            let to = client.call::<GroupPosition>(shard, &request).await?.offset;
            Ok(json!(Move { to, ..planned }))
        });
        guard
            .run(
                &self.target,
                &self.change(verb),
                (&columns, &rows),
                findings,
                seek,
            )
            .await
    }

    async fn plan_move(&self, client: &Client, shard: u32, position: Position) -> Result<Move> {
        let bounds = client.bounds(shard).await?;
        let to = position.replay_from(client, shard, &bounds).await?;
        let info = describe(client, shard, &self.group).await?;
        let is_replay = to <= info.committed.unwrap_or(0).max(bounds.start);
        let mut letters = Vec::new();
        if is_replay && info.dead_letters > 0 {
            letters = self.letters_of(client, shard).await?;
        }
        Ok(Move {
            shard,
            from: info.committed,
            to,
            skips: !is_replay && info.committed.is_some(),
            dead_letters_again: letters.iter().filter(|offset| **offset >= to).count(),
        })
    }

    async fn judge_moves(&self, client: &Client, moves: &[Move]) -> Result<Findings> {
        let mut findings = Findings::default();
        let count: usize = moves.iter().map(|planned| planned.dead_letters_again).sum();
        if count > 0 {
            let plural = if count == 1 { "" } else { "s" };
            findings.warnings.push(format!(
                "the replay includes {count} dead letter{plural}; discard those that must not be delivered again first"
            ));
        }
        let back = moves
            .iter()
            .filter(|planned| planned.from > Some(planned.to));
        let rewinds = Vec::from_iter(back.map(|planned| (planned.shard, planned.to)));
        if !rewinds.is_empty() && self.is_kept(client).await != Some(false) {
            let remedy = "raise the limit with `cluster set --max-backlog-bytes` first, or replay less at a time";
            findings
                .check_rewinds(client, &self.group, rewinds, remedy)
                .await?;
        }
        Ok(findings)
    }

    async fn delete(&self, client: &Client, guard: &Guard) -> Result<Output> {
        let shards = self.describe_shards(client).await?;
        let delete = each(client.shards(self.target.shard)?, async |shard| {
            let request = request!(
                client,
                GroupDelete {
                    stream,
                    shard,
                    group: self.group.clone(),
                    request_id: 0
                }
            );
            Ok(client.call::<GroupDeleted>(shard, &request).await?)
        });
        let mut findings = Findings::default();
        findings.check_members(&shards);
        if self.is_kept(client).await == Some(true) {
            findings.warnings.push(KEPT_AFTER_DELETION.to_owned());
            let moved = shards.iter().filter(|shard| shard.position > Some(0));
            let rewinds = moved.map(|shard| (shard.shard, 0)).collect();
            let remedy = "remove the group with `cluster set --keep-for` first";
            findings
                .check_rewinds(client, &self.group, rewinds, remedy)
                .await?;
        }
        let (columns, rows) = table_of(&COLUMNS, &shards);
        let delete = async { delete.await.map(|_| rows.clone()) };
        let (mut json, text) = guard
            .run(
                &self.target,
                &self.change("delete"),
                (&columns, &rows),
                findings,
                delete,
            )
            .await?;
        json["shards"] = shards.iter().map(Described::json).collect();
        Ok((json, text))
    }

    /// Whether the stream's `keep_for` names the group. A broker that does not say is no reason to refuse a change.
    async fn is_kept(&self, client: &Client) -> Option<bool> {
        let shard = self.target.shard.unwrap_or(0);
        let defaults = Member::new(client, &self.group)
            .defaults(shard)
            .await
            .ok()?;
        Some(defaults.kept)
    }

    pub(super) fn change(&self, verb: &str) -> String {
        format!("{verb} the group {:?} of {}", self.group, self.target.name)
    }
}
