//! `backup prune`: deletes a backup only when enough newer ones can stand in for it.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::directory::{Directory, Stock};
use super::files::io_error;
use super::findings::{Findings, refuse_faults};
use super::history::{History, Summary};
use super::lock::Mode;
use super::{CommandError, Common, Consent, Exit, Result, now_s, seconds, size};
use crate::manage::{announce, listing};

#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    #[command(flatten)]
    common: Common,
    /// How many of the newest whole backups stay, of each cluster and list of names that `create` was given
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
    /// Also keep all that began within this time before the newest one
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    keep_within: Option<u64>,
    #[command(flatten)]
    consent: Consent,
}

pub(super) fn run(args: &PruneArgs, out: &mut dyn Write) -> Result<()> {
    let _owner = Directory::act_as_owner(&args.common.dir);
    let directory = Directory::open(&args.common.dir, Mode::Prune)?;
    let (history, mut findings) = (History::read(&directory)?, Findings::default());
    for (id, error) in &history.unreadable {
        match error.exit == Exit::Damaged && history.whole_after(id) >= args.keep as usize {
            true => findings.warn(
                "the files that these may need are kept; replace or delete these manifests",
                error,
            ),
            false => findings.faults.push(CommandError::new(error.exit, error)),
        }
    }
    refuse_faults(
        &findings.faults,
        "nothing was deleted, because these backups may need any file; replace or delete their manifests",
    )?;
    let (old, kept): (Vec<_>, Vec<_>) = history
        .backups
        .iter()
        .partition(|it| args.is_old(&history, it));
    for name in old.iter().flat_map(|it| it.names.keys()) {
        if kept.iter().all(|it| !it.names.contains_key(name)) {
            findings.warn(
                "the cluster no longer has these, and their last backup goes",
                name,
            );
        }
    }
    note_last_copies(&old, &kept, &mut findings);
    let files = unneeded_files(&directory, &history, &old, &kept)?;
    let old = Vec::from_iter(old.iter().map(|it| it.id.clone()));
    let bytes: u64 = files
        .iter()
        .filter_map(|it| it.metadata().ok())
        .map(|it| it.len())
        .sum();
    let change = listing(
        &format!(
            "delete {} backups and {} files of {}",
            old.len(),
            files.len(),
            size(bytes)
        ),
        &old,
    );
    findings.print_warnings();
    let place = args.common.dir.display().to_string();
    if args.consent.yes && !args.consent.dry_run && !old.is_empty() {
        announce(&place, &change);
    }
    let (outcome, opening) = if args.consent.confirm(&place, &change)? {
        findings.faults = directory.delete(&old, &files)?;
        ("done", "done:")
    } else {
        ("dry_run", "would")
    };
    let json = json!({"outcome": outcome, "backups": old, "files": files.len(), "bytes": bytes});
    args.common.print(
        out,
        &findings.added_to(json),
        &format!("{opening} {change}"),
    )?;
    refuse_faults(&findings.faults, "the rest was deleted")
}

/// Names the records that the cluster has trimmed, and that only `old` backups still have.
fn note_last_copies(old: &[&Summary], kept: &[&Summary], findings: &mut Findings) {
    for backup in old {
        for name in backup.names.keys() {
            let later = kept.iter().filter(|other| other.continues(backup, name));
            if let Some(count @ 1..) = later.map(|other| backup.trimmed_by(other, name)).min() {
                findings.warn(
                    "these records were trimmed since, and no later backup that stays has them",
                    format!("{count} of {name} in backup {}", backup.id),
                );
            }
        }
    }
}

impl PruneArgs {
    fn is_old(&self, history: &History, backup: &Summary) -> bool {
        // Counting from the newest backup, a clock that has jumped ahead expires nothing.
        let age_s = now_s()
            .min(history.backups[0].started_s)
            .saturating_sub(backup.started_s);
        // Partial backups stand in for each other, or they would pile up while a shard is dead.
        let stands_in = |newer: &&Summary| {
            let has_all = || {
                backup
                    .names
                    .keys()
                    .all(|it| newer.names.contains_key(it) || newer.disowns(it))
            };
            newer.is_of_series(backup)
                && (newer.is_whole()
                    || (!backup.notes.gaps.is_empty() && newer.damaged.is_empty() && has_all()))
        };
        Some(age_s) > self.keep_within
            && history.after(backup).filter(stands_in).count() >= self.keep as usize
    }
}

fn unneeded_files(
    directory: &Directory,
    history: &History,
    old: &[&Summary],
    kept: &[&Summary],
) -> Result<Vec<PathBuf>> {
    let mut stock = Stock::default();
    let mut files_of = |backups: &[&Summary]| {
        backups
            .iter()
            .try_fold(BTreeSet::new(), |mut all, it| -> Result<_> {
                all.extend(directory.files_of(&it.id, &mut stock)?.into_keys());
                Ok(all)
            })
    };
    let (mut files, needed) = (directory.all_files()?, files_of(kept)?);
    // Without a manifest, the files are those of a first backup that was interrupted.
    files.retain(|it| !kept.is_empty() && !needed.contains(it));
    // A damaged manifest keeps the files that it still names, and those that no other backup accounts for.
    for path in history
        .unreadable
        .keys()
        .map(|it| directory.manifest_path(it))
    {
        let (bytes, released) = (
            std::fs::read(&path).map_err(io_error(&path))?,
            files_of(old)?,
        );
        let named = BTreeSet::from_iter(bytes.split(|it| *it == b'"'));
        files.retain(|it| {
            released.contains(it)
                && !named.contains(it.file_name().unwrap_or_default().as_encoded_bytes())
        });
    }
    Ok(files)
}
