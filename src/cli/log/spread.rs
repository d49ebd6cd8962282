//! `log spread`: changing the set of a broker's data directories.

use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::lifecycle::disks::Disks;
use felix_uring_server::program::ActingAs;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("consent").required(true))]
pub(super) struct SpreadArgs {
    /// Every data directory of a stopped broker, and the empty ones to add
    #[arg(value_name = "DIR", required = true)]
    dirs: Vec<PathBuf>,
    /// Move everything off this one of the directories, and take it out of the broker; may be repeated
    #[arg(long, value_name = "DIR")]
    remove: Vec<PathBuf>,
    /// Give up the logs of the directories that are not named; this cannot be undone
    #[arg(long)]
    give_up_missing: bool,
    /// Print what would be done, and change nothing
    #[arg(long, group = "consent")]
    dry_run: bool,
    /// Do it
    #[arg(long, group = "consent")]
    yes: bool,
}

impl SpreadArgs {
    pub(super) fn written_dirs(&self) -> &[PathBuf] {
        match self.yes {
            true => &self.dirs,
            false => &[],
        }
    }
}

/// The directories, and the real paths of those to remove, both without what an earlier run has removed.
fn without_removed(args: &SpreadArgs) -> Result<(Vec<PathBuf>, Vec<PathBuf>), CommandError> {
    let (mut dirs, mut leaving) = (args.dirs.clone(), Vec::new());
    for dir in &args.remove {
        let is_named = |real: &PathBuf| args.dirs.iter().any(|it| is_at(it, real));
        let real = dir.canonicalize().ok().filter(is_named).ok_or_else(|| {
            CommandError::usage(format!(
                "{} is not among the directories; name all of them, also the one to remove",
                dir.display()
            ))
        })?;
        match Disks::is_removed(&real)? {
            true => dirs.retain(|it| !is_at(it, &real)),
            false => leaving.push(real),
        }
    }
    if dirs
        .iter()
        .all(|dir| leaving.iter().any(|real| is_at(dir, real)))
    {
        return Err(CommandError::usage(
            "no directory would remain; name one that takes the logs",
        ));
    }
    Ok((dirs, leaving))
}

fn is_at(dir: &Path, real: &Path) -> bool {
    dir.canonicalize().is_ok_and(|it| it == real)
}

pub(super) fn run(
    args: &SpreadArgs,
    acting: Option<&ActingAs>,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    if let Some(dir) = args.dirs.iter().find(|dir| !dir.is_dir()) {
        return Err(CommandError::usage(format!(
            "{} is not a directory; mount or create it",
            dir.display()
        )));
    }
    let (dirs, leaving) = without_removed(args)?;
    if dirs.len() < args.dirs.len() && leaving.is_empty() && Disks::is_only_directory(&dirs) {
        writeln!(out, "only {} is left; nothing to do", dirs[0].display()).map_err(output_error)?;
        return Ok(Exit::Done);
    }
    let planned = |found: Result<Disks, _>| {
        let mut disks = found?;
        disks
            .plan_spread(args.give_up_missing, &leaving)
            .map(|plan| (disks, plan))
            .map_err(CommandError::from)
    };
    // A refusal leaves not even a lock file behind.
    let (mut disks, mut plan) = planned(Disks::find(&dirs))?;
    if args.yes {
        (disks, plan) = planned(Disks::find_locked(&dirs))?;
    }
    writeln!(out, "{}", plan.join("\n"))
        .and_then(|()| out.flush())
        .map_err(CommandError::failed)?;
    if let Some(acting) = acting {
        for dir in &dirs {
            acting.adopt(dir).map_err(|error| {
                CommandError::failed(format!(
                    "cannot give {} to the broker's user: {error}",
                    dir.display()
                ))
            })?;
        }
    }
    let outcome = match args.yes {
        true => disks.spread().map(|()| "done")?,
        false => "nothing was changed; --yes does it",
    };
    writeln!(out, "{outcome}").map_err(output_error)?;
    Ok(Exit::Done)
}
