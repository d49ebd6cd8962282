//! The harm that `group seek` and `group delete` name in their plans, and do only with `--force`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use clap::Args;
use felix_uring_client::Client;
use felix_uring_protocol::wire::client::group_status::RewindView;

use super::client::each;
use super::members::{Described, ask_status};
use super::target::{Consent, Output, Target};
use super::{CommandError, Result};
use crate::manage::{listing, some_shards};

const MEASURING_POLL: Duration = Duration::from_millis(50);
const MEASURING_PATIENCE: Duration = Duration::from_secs(30);
/// A new leader refuses a seek back until its followers have answered.
const FOLLOWER_PATIENCE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(crate) struct Guard {
    #[command(flatten)]
    consent: Consent,
    /// Go ahead although publishes would then be refused, a replay would skip records, or the group to delete has members
    #[arg(long)]
    force: bool,
}

/// What a plan says beyond its table.
#[derive(Default)]
pub(super) struct Findings {
    pub warnings: Vec<String>,
    /// Those that refuse the change unless it is forced.
    objections: Vec<String>,
    /// Those for which a leader would refuse it, so that forcing it would change only the other shards.
    refusals: Vec<String>,
}

impl Findings {
    pub(super) fn check_members(&mut self, shards: &[Described]) {
        if let Some(sign) = shards.iter().find_map(Described::sign_of_members) {
            self.objections.push(format!(
                "the group has members: {sign}. Their next poll would create it again, and repeat all records; \
                 stop them first, or add --force"
            ));
        }
    }

    /// A time that is meant as a replay moves the group forward in a shard where it is far behind.
    pub(super) fn check_skips(&mut self, shards: impl Iterator<Item = u32>, is_replay: bool) {
        let Some(shards) = some_shards(shards) else {
            return;
        };
        let skips = format!(
            "in {shards} the group has not come that far, and would skip unfinished records"
        );
        if is_replay {
            self.objections.push(format!(
                "{skips}; move only the other shards, each with --shard, or add --force"
            ));
        } else {
            self.warnings.push(skips);
        }
    }

    /// Each of `rewinds` is a shard, and the offset to which the group goes back there.
    pub(super) async fn check_rewinds(
        &mut self,
        client: &Client,
        group: &str,
        rewinds: Vec<(u32, u64)>,
        remedy: &str,
    ) -> Result<()> {
        let verdicts = each(rewinds, async |(shard, to)| {
            Ok((shard, measure(client, shard, group, to).await?))
        })
        .await?;
        let mut refusals = BTreeMap::<&str, Vec<u32>>::new();
        for (shard, verdict) in &verdicts {
            if let Err(reason) = verdict {
                refusals.entry(reason).or_default().push(*shard);
            }
        }
        for (reason, shards) in refusals {
            let shards = some_shards(shards.into_iter()).unwrap_or_default();
            self.refusals.push(format!(
                "in {shards} it would get records again, but {reason}"
            ));
        }
        let shards_with = |wanted| {
            let found = verdicts
                .iter()
                .filter(|(_, verdict)| *verdict == Ok(wanted));
            some_shards(found.map(|(shard, _)| *shard))
        };
        if let Some(shards) = shards_with(RewindView::Fills) {
            self.objections.push(format!(
                "publishes to {shards} would be refused at once, because the backlog would be at max-backlog-bytes; \
                 {remedy}, or add --force"
            ));
        }
        if let Some(shards) = shards_with(RewindView::Unreadable) {
            self.warnings.push(format!(
                "could not find out whether the backlog of {shards} would reach a max-backlog-bytes, \
                 at which publishes are refused"
            ));
        }
        Ok(())
    }
}

/// What going back to `to` does to the backlog, which is never `Measuring`, or why the leader would refuse it.
type Verdict = std::result::Result<RewindView, String>;

async fn measure(client: &Client, shard: u32, group: &str, to: u64) -> Result<Verdict> {
    let began = Instant::now();
    while began.elapsed() < MEASURING_PATIENCE {
        let status = ask_status(client, shard, group, Some(to)).await?;
        match (status.rewind_refusal, status.rewind) {
            (Some(reason), _) if began.elapsed() >= FOLLOWER_PATIENCE => return Ok(Err(reason)),
            (Some(_), _) | (None, Some(RewindView::Measuring)) => {
                tokio::time::sleep(MEASURING_POLL).await;
            }
            (None, verdict) => return Ok(Ok(verdict.unwrap_or(RewindView::Fits))),
        }
    }
    Ok(Ok(RewindView::Unreadable))
}

impl Guard {
    /// [`Consent::run_for_rows`] for a plan with findings. A dry run shows them all, and is refused only for what
    /// cannot be forced.
    pub(super) async fn run(
        &self,
        target: &Target,
        change: &str,
        table: (&[&str], &[serde_json::Value]),
        findings: Findings,
        work: impl Future<Output = Result<Vec<serde_json::Value>>>,
    ) -> Result<Output> {
        let mut reasons = findings.refusals;
        if !self.force && !self.consent.dry_run {
            reasons.extend_from_slice(&findings.objections);
        }
        if !reasons.is_empty() {
            let heading = format!("refusing to {change}:");
            return Err(CommandError::failed(listing(&heading, &reasons)));
        }
        let warnings = [findings.objections, findings.warnings].concat();
        let plan = listing(change, &warnings);
        let (mut json, text) = self
            .consent
            .run_for_rows(target, &plan, table, "yes", work)
            .await?;
        json["change"] = change.into();
        json["warnings"] = warnings.into();
        Ok((json, text))
    }
}
