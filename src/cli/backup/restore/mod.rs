//! `backup restore`: chooses what to restore, judges it against the cluster's limits, writes the logs to brokers, and
//! only then adds the names to the catalog. A name that fails does not stop the others.

mod access;
mod catalog_file;
mod choice;
mod limits;
mod offsets;
mod plan;
mod transfer;
mod upload;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;
use std::time::Instant;

use clap::Args;
use felix_uring_catalog::etcd::key::Key;
use felix_uring_catalog::policy::{format_time, parse_time};
use felix_uring_catalog::{Consistency, MAX_REPLICAS, is_plain};
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::units::parse_size;
use serde_json::json;

use super::directory::Directory;
use super::findings::{Findings, refuse_faults};
use super::history::History;
use super::lock::Mode;
use super::survey::Survey;
use super::{CommandError, Common, Consent, Result, Selection, Transfer, seconds};
use crate::manage::{listing, one_of};
use crate::remote::cluster::{Cluster, Source};
use crate::remote::workers::Pool;
use choice::Choice;
use plan::Item;

const UNCHANGED: &str = "nothing was changed";

#[derive(Debug, Args)]
pub(super) struct RestoreArgs {
    #[command(flatten)]
    common: Common,
    /// The backup to restore [default: for each name the newest that has it]
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Restore the one given stream or cache under this name
    #[arg(long = "as", value_name = "NAME", value_parser = new_name)]
    rename: Option<Name>,
    /// End streams before this second, such as 2026-01-31T12:00:00Z
    #[arg(long, value_name = "TIME", value_parser = whole_second)]
    until: Option<u64>,
    /// Leave the records of streams at their saved offsets; readers that had gone past the backup then skip new records
    #[arg(long)]
    keep_offsets: bool,
    /// Go on although keys, issuers or tokens that were withdrawn become valid again
    #[arg(long)]
    restore_access: bool,
    /// Leave out the names that the cluster has
    #[arg(long)]
    skip_existing: bool,
    /// Go on although the records seem too large for a disk, a quota or the memory for keys
    #[arg(long)]
    ignore_limits: bool,
    /// Replicas of each shard [default: as saved]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=MAX_REPLICAS as i64))]
    replicas: Option<u16>,
    /// When a write is acknowledged [default: as saved, or quorum if --replicas raises a name to 3 or more]
    #[arg(long, value_parser = one_of([("leader", Consistency::Leader), ("quorum", Consistency::Quorum)]))]
    consistency: Option<Consistency>,
    /// How long the restored streams keep records; 0s is forever [default: as saved]
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    retention_age: Option<u64>,
    /// What each of their shards keeps; 0 is no limit [default: as saved]
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    retention_bytes: Option<u64>,
    /// Bytes a second to restore; 0 is no limit
    #[arg(long, value_name = "SIZE", default_value = "0", value_parser = parse_size)]
    rate: u64,
    /// With a catalog file: where to write the catalog that declares the restored names
    #[arg(long, value_name = "FILE", default_value = "catalog.next")]
    next_catalog: PathBuf,
    #[command(flatten)]
    consent: Consent,
    /// Return only when the brokers serve the names
    #[arg(long)]
    wait: bool,
    #[command(flatten)]
    transfer: Transfer,
}

fn new_name(text: &str) -> std::result::Result<Name, &'static str> {
    let is_allowed = |it: &Name| {
        [it.tenant.as_str(), it.namespace.as_str(), it.name.as_str()]
            .into_iter()
            .all(is_plain)
    };
    Name::parse(text).filter(is_allowed).ok_or("write stream/TENANT/NAMESPACE/NAME or the same with cache, without * or control characters")
}

/// A fraction is refused, because rounding it up would restore records that were meant to be left out.
fn whole_second(text: &str) -> std::result::Result<u64, &'static str> {
    parse_time(text)
        .filter(|_| !text.contains('.'))
        .ok_or("write a whole second with its zone, such as 2026-01-31T12:00:00Z")
}

/// What all steps of a restore work with.
struct Restore<'a> {
    args: &'a RestoreArgs,
    cluster: &'a Cluster,
    directory: &'a Directory,
    history: &'a History,
    survey: Survey,
    pool: Pool,
}

pub(super) fn run(args: &RestoreArgs, out: &mut dyn Write) -> Result<()> {
    let (selection, began) = (&args.transfer.selection, Instant::now());
    let is_one_like =
        |new: &Name| matches!(&selection.names[..], [Key::Spec(old)] if old.kind == new.kind);
    if !args.rename.as_ref().is_none_or(is_one_like) {
        return Err(CommandError::usage(
            "--as needs exactly one NAME, of the same kind",
        ));
    }
    let directory = Directory::open(&args.common.dir, Mode::Read)?;
    directory.ids(args.backup.as_deref())?;
    let (history, mut findings) = (History::read(&directory)?, Findings::default());
    let choice = Choice::make(&history, selection, args.backup.as_deref(), &mut findings)?;
    let cluster = Cluster::open(&args.transfer.peer)?;
    let restore = Restore {
        args,
        cluster: &cluster,
        directory: &directory,
        history: &history,
        survey: Survey::take(&cluster, &Selection { names: Vec::new() })?,
        pool: Pool::new(args.transfer.jobs, args.rate),
    };
    let mut plan = restore.plan(&choice, findings)?;
    restore.read_files(&mut plan)?;
    restore.judge_losses(&mut plan)?;
    let next_file = restore.judge_room(&mut plan)?;
    restore.judge_access(&mut plan)?;
    plan.findings.print_warnings();
    if plan.items.is_empty() {
        refuse_faults(&plan.findings.faults, UNCHANGED)?;
    }

    let ids = BTreeSet::from_iter(
        choice
            .names
            .values()
            .chain([&choice.newest])
            .map(|it| &*it.id),
    );
    let until = args
        .until
        .map(|it| format!(", with streams until {}", format_time(it)));
    let summary = format!(
        "restore backup {}{}",
        Vec::from_iter(ids).join(" and "),
        until.unwrap_or_default()
    );
    let faults = String::from_iter(plan.findings.faults.iter().map(|it| format!("\nbut {it}")));
    let install = format!(
        "the brokers hold the records; install {} as the catalog of every broker",
        args.next_catalog.display()
    );
    let is_staged = next_file.is_some() && !args.wait;
    let goes_ahead = args.consent.confirm(
        &cluster.place(),
        &(listing(&summary, &plan.details()) + &faults),
    )?;
    if goes_ahead {
        if let Source::Etcd(etcd) = &cluster.source {
            restore.to_etcd(etcd, &mut plan)?;
        }
        if let Some(next) = next_file {
            restore.to_file(next, &mut plan)?;
            if args.wait {
                tracing::info!("{install}");
            }
        }
        if args.wait {
            restore.wait_until_served(&mut plan)?;
        }
    }

    let details = plan.details();
    let change = listing(&summary, &details);
    let (outcome, mut text) = match (goes_ahead, plan.findings.faults.is_empty(), is_staged) {
        (false, ..) => ("dry_run", format!("would {change}")),
        (_, false, _) => ("partial", format!("in part: {change}")),
        (.., true) => ("staged", format!("staged: {change}")),
        _ => (
            "done",
            format!("done in {:.1} s: {change}", began.elapsed().as_secs_f64()),
        ),
    };
    if goes_ahead && is_staged {
        text += &format!("\n{install}");
    }
    // An earlier run may have been killed before it printed how its offsets have moved.
    let names = plan.items.iter().chain(&plan.restored).map(Item::json);
    let json = json!({
        "outcome": outcome, "backup": choice.newest.id, "change": summary, "details": details,
        "names": Vec::from_iter(names), "sent_bytes": restore.pool.bytes(),
    });
    args.common
        .print(out, &plan.findings.added_to(json), &text)?;
    let remedy = "the rest is restored; run the command again, with --skip-existing, to go on where it stopped";
    refuse_faults(
        &plan.findings.faults,
        if goes_ahead { remedy } else { UNCHANGED },
    )
}
