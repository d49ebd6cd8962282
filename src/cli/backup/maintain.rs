//! `backup list` and `verify`, which need no cluster.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::PathBuf;

use clap::Args;
use serde_json::{Value, json};

use super::directory::{Directory, Files, Stock};
use super::files::{check_file, format_error};
use super::findings::{Findings, refuse_faults};
use super::history::{CLOCK_SLACK_S, History, Summary};
use super::lock::Mode;
use super::{CommandError, Common, Result, now_s, seconds, selector_text, size};
use crate::remote::workers::Pool;

const SUPERSEDED: &str = "older backups cannot be restored whole, but newer ones can";
const CHECK_JOBS: u8 = 4;

#[derive(Debug, Args)]
pub(super) struct ListArgs {
    #[command(flatten)]
    common: Common,
    /// List the streams and caches of this backup
    #[arg(long, value_name = "ID")]
    backup: Option<String>,
    /// Exit with 1 unless a whole backup began within this time; if there are backups of everything, only those count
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
    /// Also fail for damage that was found before, and that newer backups do not share
    #[arg(long)]
    strict: bool,
}

pub(super) fn list(args: &ListArgs, out: &mut dyn Write) -> Result<()> {
    let directory = Directory::open(&args.common.dir, Mode::Read)?;
    let (ids, history) = (
        directory.ids(args.backup.as_deref())?,
        History::read(&directory)?,
    );
    let shown = Vec::from_iter(history.backups.iter().filter(|it| ids.contains(&it.id)));
    let heading = format!(
        "{:20}  {:>6}  {:>10}  {:7}  SELECTION",
        "BACKUP", "NAMES", "SIZE", "STATE"
    );
    let (backups, text): (Vec<_>, String) = shown
        .iter()
        .map(|it| describe(it, args.backup.is_some()))
        .unzip();
    let mut findings = Findings::default();
    for (id, error) in history.unreadable.iter().filter(|it| ids.contains(it.0)) {
        match args.max_age.is_some() && history.whole_after(id) > 0 {
            true => findings.warn(SUPERSEDED, error),
            false => findings.faults.push(CommandError::new(error.exit, error)),
        }
    }
    findings.print_warnings();
    args.common.print(
        out,
        &findings.added_to(json!({"backups": backups})),
        &(heading + &text),
    )?;
    refuse_faults(
        &findings.faults,
        "replace these manifests from another copy, or delete them",
    )?;
    args.max_age.map_or(Ok(()), |it| check_age(&shown, it))
}

fn describe(backup: &Summary, with_names: bool) -> (Value, String) {
    let (id, state, count) = (&backup.id, backup.state(), backup.names.len());
    let bytes = backup
        .names
        .values()
        .map(|it| it.bytes)
        .fold(0, u64::saturating_add);
    let selection = Vec::from_iter(backup.selection.names.iter().map(selector_text));
    let given = if selection.is_empty() {
        "everything".into()
    } else {
        selection.join(" ")
    };
    let (mut names, mut lines) = (Vec::new(), Vec::new());
    for (name, it) in &backup.names {
        let (shards, records, is_damaged) =
            (it.ends.len(), it.records, backup.damaged.contains(name));
        names.push(json!({"name": name.to_string(), "shards": shards, "records": records, "bytes": it.bytes, "damaged": is_damaged}));
        let remark = if is_damaged { ", damaged" } else { "" };
        lines.push(format!(
            "\n  {name}: {shards} shards, {records} records, {}{remark}",
            size(it.bytes)
        ));
    }
    lines.extend(backup.notes.gaps.iter().map(|it| format!("\n  {it}")));
    let mut text = format!(
        "\n{id:20}  {count:6}  {:>10}  {state:7}  {given}",
        size(bytes)
    );
    text.extend(lines.into_iter().filter(|_| with_names));
    let json = json!({
        "id": id, "started_s": backup.started_s, "selection": selection, "bytes": bytes, "names": names,
        "state": state, "gaps": backup.notes.gaps,
    });
    (json, text)
}

fn check_age(backups: &[&Summary], max_age_s: u64) -> Result<()> {
    // A backup of some names must not hide that those of everything have stopped.
    let needs_everything = backups.iter().any(|it| it.is_of_everything());
    let newest = backups
        .iter()
        .find(|it| it.is_whole() && it.is_of_everything() == needs_everything);
    let cause = match newest {
        None => "none is whole".to_owned(),
        Some(it) if it.started_s > now_s() + CLOCK_SLACK_S => {
            format!("{} is dated in the future; check the clocks", it.id)
        }
        Some(it) if now_s().saturating_sub(it.started_s) > max_age_s => {
            format!("the newest whole one is {}", it.id)
        }
        Some(_) => return Ok(()),
    };
    Err(CommandError::failed(format!(
        "no backup began within --max-age and is whole: {cause}"
    )))
}

/// A file that cannot be used.
struct Damage {
    path: PathBuf,
    error: CommandError,
    was_known: bool,
}

/// Reads every record of the files, and leaves a marker on just those that are damaged.
fn check_files(directory: &Directory, files: &Files) -> Result<Vec<Damage>> {
    let pool = Pool::new(CHECK_JOBS, 0);
    let found = pool.run(
        "files checked",
        &Vec::from_iter(files),
        |_, (path, (shard, file))| {
            let was_known = directory.is_marked(path);
            let error = check_file(path, *file, true)
                .map_err(format_error(path))
                .err();
            directory.mark(path, error.is_some());
            pool.count(file.bytes);
            Ok(error.map(|it| Damage {
                path: path.to_path_buf(),
                error: CommandError::new(it.exit, format!("{it} ({shard})")),
                was_known,
            }))
        },
    )?;
    Ok(found.into_iter().flatten().collect())
}

/// Damage that no broker can mend any more fails one run. Were it to fail all, a nightly job would never reach the
/// `prune` that ends it.
pub(super) fn verify(args: &VerifyArgs, out: &mut dyn Write) -> Result<()> {
    let directory = Directory::open(&args.common.dir, Mode::Read)?;
    let ids = directory.ids(args.backup.as_deref())?;
    if ids.is_empty() {
        return Err(CommandError::failed(
            "the directory has no manifest, so no backup was finished",
        ));
    }
    let (mut files, mut stock, mut backups) = (Files::new(), Stock::default(), 0);
    for mut needed in ids.iter().flat_map(|id| directory.files_of(id, &mut stock)) {
        files.append(&mut needed);
        backups += 1;
    }
    let mut damage = check_files(&directory, &files)?;

    let (history, mut findings) = (History::read(&directory)?, Findings::default());
    // The files of the backups that no whole one has followed.
    let mut current = BTreeSet::new();
    for backup in history
        .backups
        .iter()
        .filter(|it| ids.contains(&it.id) && !it.is_whole())
    {
        let covers =
            |it: &Summary| it.is_of_everything() || it.selection.names == backup.selection.names;
        if args.backup.is_some() || !history.after(backup).any(|it| it.is_whole() && covers(it)) {
            current.extend(directory.files_of(&backup.id, &mut stock)?.into_keys());
            let gaps = backup
                .notes
                .gaps
                .iter()
                .map(|it| format!("backup {}: {it}", backup.id));
            findings.faults.extend(gaps.map(CommandError::failed));
        }
    }
    for id in &ids {
        let (path, error) = (directory.manifest_path(id), history.unreadable.get(id));
        let was_known = directory.is_marked(&path);
        directory.mark(&path, error.is_some());
        if let Some(error) = error.map(|it| CommandError::new(it.exit, it)) {
            current.extend((history.whole_after(id) == 0).then(|| path.clone()));
            damage.push(Damage {
                path,
                error,
                was_known,
            });
        }
    }
    let count = damage.len() + findings.faults.len();
    for it in damage {
        match it.was_known && !current.contains(&it.path) && !args.strict && args.backup.is_none() {
            true => findings.warn(SUPERSEDED, it.error),
            false => findings.faults.push(it.error),
        }
    }
    let bytes: u64 = files.values().map(|(_, it)| it.bytes).sum();
    let json = json!({"backups": backups, "files": files.len(), "bytes": bytes});
    let text = format!(
        "checked {backups} backups with {} files of {}: {count} faults",
        files.len(),
        size(bytes)
    );
    findings.print_warnings();
    args.common.print(out, &findings.added_to(json), &text)?;
    refuse_faults(
        &findings.faults,
        "make a new backup, which reads again what the brokers still have, or replace the files from another copy",
    )
}
