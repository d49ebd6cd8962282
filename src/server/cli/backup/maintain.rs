//! `backup list`, `verify` and `prune`, which need no cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use serde_json::json;

use super::directory::{check_file, format_error, Directory, Mode};
use super::format::{DataFile, Manifest};
use super::{now_s, seconds, size, CommandError, Common, Consent, Exit, Result};
use crate::cli::manage::listing;
use crate::cli::remote::workers::Pool;
use crate::ids::ShardId;

const CHECK_JOBS: u8 = 4;

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    common: Common,
    /// List the streams and caches of this backup
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Exit with 1 unless a backup began within this time; if there are backups of everything, only those count
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    max_age: Option<u64>,
}

#[derive(Debug, Args)]
pub(super) struct VerifyArgs {
    #[command(flatten)]
    common: Common,
    /// Only this backup
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
}

#[derive(Debug, Args)]
pub(super) struct PruneArgs {
    #[command(flatten)]
    common: Common,
    /// How many of the newest backups stay, of each cluster and list of names that `create` was given
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    keep: u32,
    /// Also keep all that began within this time
    #[arg(long, value_name = "TIME", value_parser = seconds)]
    keep_within: Option<u64>,
    #[command(flatten)]
    consent: Consent,
}

/// Data files by path, each with its shard.
pub(super) type Files = BTreeMap<PathBuf, (ShardId, DataFile)>;

pub(super) fn files_of(directory: &Directory, manifest: &Manifest) -> Files {
    let mut files = Files::new();
    for (shard, log, saved) in manifest.logs() {
        let dir = directory.log_dir(&shard, log);
        files.extend(
            saved
                .files
                .iter()
                .map(|it| (dir.join(it.to_string()), (shard.clone(), *it))),
        );
    }
    files
}

/// An error for each file that cannot be used.
pub(super) fn check_files(files: &Files, is_deep: bool) -> Result<Vec<CommandError>> {
    let pool = Pool::new(CHECK_JOBS, 0);
    let faults = pool.run(
        "files checked",
        &Vec::from_iter(files),
        |_, (path, (shard, file))| {
            let fault = check_file(path, *file, is_deep)
                .map_err(format_error(path))
                .err();
            pool.count(file.bytes);
            Ok(fault.map(|it| CommandError::new(it.exit, format!("{it} ({shard})"))))
        },
    )?;
    Ok(faults.into_iter().flatten().collect())
}

/// Fails with every fault and the remedy, unless there is no fault.
pub(super) fn refuse_faults(faults: &[CommandError], remedy: &str) -> Result<()> {
    let Some(worst) = faults.iter().max_by_key(|it| it.exit == Exit::Damaged) else {
        return Ok(());
    };
    let lines: String = faults.iter().map(|it| format!("{it}\n")).collect();
    Err(CommandError::new(worst.exit, lines + remedy))
}

/// Reads manifests one at a time, newest first. Returns an error for each that cannot be read.
fn for_each_manifest(
    directory: &Directory,
    wanted: Option<&str>,
    mut visit: impl FnMut(String, Manifest),
) -> Result<Vec<CommandError>> {
    let ids = directory.ids(wanted)?.into_iter().rev();
    Ok(ids
        .filter_map(|id| directory.manifest(&id).map(|it| visit(id, it)).err())
        .collect())
}

pub(super) fn list(args: &ListArgs, out: &mut dyn Write) -> Result<()> {
    let directory = Directory::open(&args.common.dir, Mode::Read)?;
    let mut text = format!("{:20}  {:>6}  {:>10}  SELECTION", "BACKUP", "NAMES", "SIZE");
    let (mut backups, mut newest) = (Vec::new(), None);
    let faults = for_each_manifest(&directory, args.backup.as_deref(), |id, manifest| {
        let is_fresh = Some(now_s().abs_diff(manifest.started_s)) <= args.max_age;
        // A backup of some names must not hide that those of everything have stopped.
        newest = newest.max(Some((manifest.selection.is_empty(), is_fresh)));
        let selection = Some(manifest.selection.join(" ")).filter(|it| !it.is_empty());
        let (count, bytes) = (manifest.names.len(), manifest.bytes());
        text += &format!(
            "\n{id:20}  {count:6}  {:>10}  {}",
            size(bytes),
            selection.as_deref().unwrap_or("everything")
        );
        let mut names = Vec::new();
        for (name, shards) in &manifest.names {
            let (records, bytes) = super::format::totals(shards);
            names.push(
                json!({"name": name, "shards": shards.len(), "records": records, "bytes": bytes}),
            );
            if args.backup.is_some() {
                text += &format!(
                    "\n  {name}: {} shards, {records} records, {}",
                    shards.len(),
                    size(bytes)
                );
            }
        }
        backups.push(json!({"id": id, "started_s": manifest.started_s, "selection": manifest.selection, "bytes": bytes, "names": names}));
    })?;
    args.common
        .print(out, &json!({"backups": backups}), &text)?;
    refuse_faults(
        &faults,
        "replace these manifests from another copy, or delete them",
    )?;
    (args.max_age.is_none() || newest.is_some_and(|(_, is_fresh)| is_fresh))
        .then_some(())
        .ok_or_else(|| CommandError::failed("no backup began within --max-age"))
}

pub(super) fn verify(args: &VerifyArgs, out: &mut dyn Write) -> Result<()> {
    let directory = Directory::open(&args.common.dir, Mode::Read)?;
    let (mut files, mut backups) = (Files::new(), 0);
    let mut faults = for_each_manifest(&directory, args.backup.as_deref(), |_, manifest| {
        files.append(&mut files_of(&directory, &manifest));
        backups += 1;
    })?;
    if backups == 0 && faults.is_empty() {
        return Err(CommandError::failed(
            "the directory has no manifest, so no backup was finished",
        ));
    }
    faults.extend(check_files(&files, true)?);
    let bytes: u64 = files.values().map(|(_, it)| it.bytes).sum();
    let lines: Vec<_> = faults.iter().map(ToString::to_string).collect();
    let json = json!({"backups": backups, "files": files.len(), "bytes": bytes, "faults": lines});
    let text = format!(
        "checked {backups} backups with {} files of {}: {} faults",
        files.len(),
        size(bytes),
        faults.len()
    );
    args.common.print(out, &json, &text)?;
    refuse_faults(
        &faults,
        "replace these files from another copy, or delete them and make a new backup",
    )
}

pub(super) fn prune(args: &PruneArgs, out: &mut dyn Write) -> Result<()> {
    let directory = Directory::open(&args.common.dir, Mode::Prune)?;
    let (mut counts, mut old, mut needed) = (BTreeMap::new(), Vec::new(), BTreeSet::new());
    let faults = for_each_manifest(&directory, None, |id, manifest| {
        // The backups of a new, empty cluster must not push out those of the cluster that it replaces.
        let cluster = crate::catalog::engine::view::View::of(&manifest.catalog)
            .cluster
            .map(|it| it.id);
        let count = counts
            .entry((cluster, manifest.selection.clone()))
            .or_insert(0);
        *count += 1;
        match *count <= args.keep
            || Some(now_s().saturating_sub(manifest.started_s)) <= args.keep_within
        {
            true => needed.extend(files_of(&directory, &manifest).into_keys()),
            false => old.push(id),
        }
    })?;
    refuse_faults(&faults, "nothing was deleted, because these backups may need any file; replace or delete their manifests")?;
    let mut files = directory.all_files()?;
    // Without a manifest, the files are those of a first backup that was interrupted.
    files.retain(|it| !counts.is_empty() && !needed.contains(it));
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
    let (outcome, opening) = match args.consent.confirm(&change)? {
        true => directory.delete(&old, &files).map(|()| ("done", "done:"))?,
        false => ("dry_run", "would"),
    };
    let json = json!({"outcome": outcome, "backups": old, "files": files.len(), "bytes": bytes});
    args.common
        .print(out, &json, &format!("{opening} {change}"))
}
