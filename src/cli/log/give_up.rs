//! `log accept-loss`, `log delete` and `log disown`: the commands that give up data. Each prints what it would
//! do, and does it only with `--yes`.

use std::collections::BTreeSet;
use std::io::Write;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args, ValueEnum};
use felix_uring_catalog::etcd::view::View;
use felix_uring_engine::event_loop::shard_of;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_protocol::ids::ShardId;
use felix_uring_server::lifecycle::identity::membership;
use storage_uring::offline::{Editor, Keep, Reader};
use storage_uring::{LogKind, LogName, StorageError};

use super::next_offset::Placement;
use super::{MAX_THREADS, check_data_dir, damage_line, open, storage_error, title};

const DISOWN_SHARDS_PLAN: &str = "A deleted replica of a shard that has others is not in sync and does not lead until it has caught up.\n\
    All other shards are unaffected.";
const DISOWN_PLAN: &str = "The directory gets a new storage id: none of its replicas is in sync or leads until it has caught up.\n\
    A shard without another in-sync replica then needs `felix-uring cluster promote --accept-loss`.";

const REUSE_WARNING: &str = "WARNING: where the end of a log is lost, its offsets are given out again, and a log of which nothing is left\n\
    starts at 0. Reset the consumers of these streams, or start a shard above every offset they have seen with\n\
    `log delete`.";

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("consent").required(true))]
pub(super) struct Target {
    /// Data directory of a stopped broker
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print what would be given up, and change nothing
    #[arg(long, group = "consent")]
    dry_run: bool,
    /// Do it; this cannot be undone
    #[arg(long, group = "consent")]
    yes: bool,
}

#[derive(Debug, Args)]
pub(super) struct AcceptLossArgs {
    #[command(flatten)]
    pub target: Target,
    /// Which records stay of a log with holes
    #[arg(long, value_enum, default_value_t = Side::Newest)]
    keep: Side,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Side {
    /// Those behind the last hole; known offsets are not given out again
    Newest,
    /// Those before the first hole; offsets from there on are given out again
    Oldest,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("name").required(true))]
pub(super) struct DeleteArgs {
    #[command(flatten)]
    pub target: Target,
    /// The stream to delete
    #[arg(long, group = "name", value_name = "TENANT/NAMESPACE/NAME")]
    stream: Option<String>,
    /// The cache to delete
    #[arg(long, group = "name", value_name = "TENANT/NAMESPACE/NAME")]
    cache: Option<String>,
    /// Only this shard
    #[arg(long, value_name = "N")]
    shard: Option<u32>,
    /// Offset of the next record [default: above all earlier ones, or 0 for a replica that its leader refills]
    #[arg(long, value_name = "OFFSET", value_parser = clap::value_parser!(u64).range(..1 << 62))]
    next_offset: Option<u64>,
}

impl Target {
    pub(super) fn written_dirs(&self) -> &[PathBuf] {
        match self.yes {
            true => std::slice::from_ref(&self.dir),
            false => &[],
        }
    }

    /// With `--yes` the directory is locked first, so that what is printed is what is done.
    fn open(&self) -> Result<(Option<Editor>, Reader), CommandError> {
        Ok((self.lock()?, open(&self.dir)?))
    }

    fn lock(&self) -> Result<Option<Editor>, CommandError> {
        let disks = check_data_dir(&self.dir)?;
        let editor = self.yes.then(|| Editor::lock(disks.main(), MAX_THREADS));
        editor.transpose().map_err(storage_error)
    }
}

/// What a cluster on etcd must stop relying on.
enum Disown {
    Nothing,
    Shards(BTreeSet<ShardId>),
    Directory,
}

impl Disown {
    /// For a loss in these logs, or in any.
    fn for_loss(target: &Target, logs: Option<&[(LogName, u64)]>) -> Result<Self, CommandError> {
        let remembered = membership::read_remembered(check_data_dir(&target.dir)?.main());
        let Some(remembered) = remembered? else {
            return Ok(Self::Nothing);
        };
        let view = View::of(&remembered.snapshot);
        let is_replicated = |id| view.shards[id].holders().count() > 1;
        Ok(match logs {
            // The broker's copy of the catalog may be out of date, so its next start decides.
            Some(logs) => Self::Shards(logs.iter().filter_map(|(log, _)| shard_of(log)).collect()),
            None if view.shards.keys().any(is_replicated) => Self::Directory,
            None => Self::Nothing,
        })
    }

    fn plan(&self) -> Option<&'static str> {
        match self {
            Self::Nothing => None,
            Self::Shards(_) => Some(DISOWN_SHARDS_PLAN),
            Self::Directory => Some(DISOWN_PLAN),
        }
    }

    fn carry_out(self, dir: &Path) -> Result<(), CommandError> {
        match self {
            Self::Nothing => Ok(()),
            Self::Shards(mut shards) => {
                shards.extend(membership::read_disowned_shards(dir)?);
                membership::disown_shards(dir, &shards)
            }
            Self::Directory => membership::disown(dir),
        }
        .map_err(|error| CommandError::failed(format!("{}: {error}", dir.display())))
    }
}

pub(super) fn disown(target: &Target, out: &mut dyn Write) -> Result<Exit, CommandError> {
    finish(
        Vec::new(),
        target,
        Disown::Directory,
        target.lock()?,
        out,
        |_| Ok(()),
    )
}

/// Prints the plan and, given an editor, carries it out. A directory is disowned before it loses anything.
fn finish(
    mut plan: Vec<String>,
    target: &Target,
    disown: Disown,
    editor: Option<Editor>,
    out: &mut dyn Write,
    change: impl FnOnce(Editor) -> Result<(), StorageError>,
) -> Result<Exit, CommandError> {
    let disks = check_data_dir(&target.dir)?;
    plan.extend(disown.plan().map(str::to_owned));
    // A closed pipe must not pass for success here: nothing has been done yet.
    writeln!(out, "{}", plan.join("\n"))
        .and_then(|()| out.flush())
        .map_err(CommandError::failed)?;
    if editor.is_some() {
        disown.carry_out(disks.main())?;
    }
    let outcome = match editor {
        Some(editor) => {
            let changed = change(editor).map_err(storage_error);
            changed.and(disks.copy_meta().map_err(CommandError::from))?;
            "done"
        }
        None => "nothing was changed; --yes does it",
    };
    writeln!(out, "{outcome}").map_err(output_error)?;
    Ok(Exit::Done)
}

pub(super) fn accept_loss(
    args: &AcceptLossArgs,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    let (editor, reader) = args.target.open()?;
    let keep = match args.keep {
        Side::Newest => Keep::Newest,
        Side::Oldest => Keep::Oldest,
    };
    let damages = &reader.report().damages;
    let mut plan: Vec<String> = damages.iter().map(damage_line).collect();
    for log in reader.logs().iter().filter(|log| log.damage.is_some()) {
        let kept = reader.kept(log.id, keep);
        let known = log.base..reader.kept(log.id, Keep::Newest).end;
        let (name, next) = (title(log), kept.end);
        plan.push(format!(
            "{name}: keep offsets {kept:?} of {known:?}; the next record gets offset {next}"
        ));
        if next < known.end {
            plan.push(format!(
                "  WARNING: offsets {next}..{} are given out again",
                known.end
            ));
        }
    }
    if plan.is_empty() {
        writeln!(out, "no loss was found").map_err(output_error)?;
        return Ok(Exit::Done);
    }
    if damages.iter().any(|damage| damage.logs.is_empty()) {
        plan.push(REUSE_WARNING.to_owned());
    }
    let disown = Disown::for_loss(&args.target, None)?;
    finish(plan, &args.target, disown, editor, out, |editor| {
        editor.accept_loss(keep)
    })
}

pub(super) fn delete(args: &DeleteArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let (path, kinds): (_, &[LogKind]) = match &args.stream {
        Some(path) => (
            path.as_str(),
            &[LogKind::Cursors, LogKind::DeadLetters, LogKind::Stream],
        ),
        None => (
            args.cache.as_deref().unwrap_or_default(),
            &[LogKind::Counters, LogKind::Cache],
        ),
    };
    let [tenant, namespace, name] = path.splitn(3, '/').collect::<Vec<_>>()[..] else {
        return Err(CommandError::usage(format!(
            "{path:?} is not TENANT/NAMESPACE/NAME"
        )));
    };
    let logs_of = |shard| {
        kinds.iter().map(move |kind| LogName {
            kind: *kind,
            tenant: tenant.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            shard,
        })
    };
    let (editor, reader) = args.target.open()?;
    let found = reader.logs().into_iter().filter_map(|log| log.name);
    let mut shards: BTreeSet<u32> = found
        .filter(|log| logs_of(log.shard).any(|it| it == *log))
        .map(|log| log.shard)
        .filter(|shard| args.shard.is_none_or(|only| only == *shard))
        .collect();
    if args.next_offset.is_some() || !reader.report().damages.is_empty() {
        // Every trace of the shard may be lost.
        shards.extend(args.shard);
    }
    if shards.is_empty() {
        let dir = args.target.dir.display();
        return Err(CommandError::usage(format!(
            "no such shard of {path} is stored here; `felix-uring log inspect {dir}` lists the logs"
        )));
    }
    let placement = Placement::read(check_data_dir(&args.target.dir)?.main())?;
    let (mut plan, mut logs) = (Vec::new(), Vec::new());
    for log in shards.into_iter().flat_map(logs_of) {
        let stored = reader.log(&log);
        let next = match args.next_offset {
            _ if !matches!(log.kind, LogKind::Stream | LogKind::Cache) => 0,
            Some(next) => next,
            None => placement.next_offset(&log, stored.as_ref())?,
        };
        let records = stored.map_or(0, |stored| stored.tail - stored.base);
        plan.push(format!(
            "{log}: delete {records} records; the next record gets offset {next}"
        ));
        logs.push((log, next));
    }
    let disown = Disown::for_loss(&args.target, Some(&logs))?;
    finish(plan, &args.target, disown, editor, out, |editor| {
        editor.delete(&logs)
    })
}
