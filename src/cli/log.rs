//! `log inspect`, `log verify` and `log dump`: a data directory read without a broker.
//!
//! Read-only, also beside a running broker; memory is bounded by the number of logs, not by
//! their size. Uses the broker's own decoders. The commands that change a directory are in `give_up`.

mod give_up;
mod next_offset;
mod spread;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use clap::{Args, Subcommand, ValueEnum};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::dump::{Show, write_record};
use felix_uring_server::lifecycle::disks::Disks;
use felix_uring_server::program::ActingAs;
use serde::Serialize;
use serde_json::json;
use storage_uring::datadir::{Layout, Meta};
use storage_uring::offline::{GroupView, OfflineLog, Reader, SegmentView};
use storage_uring::recovery::{CoreVerdict, Damage, SettleStep};
use storage_uring::{ReadError, RecoveryProgress, RecoveryReport, StorageError};

/// Payload bytes read at once.
const BATCH_BYTES: usize = 256 << 10;
const MAX_THREADS: usize = 16;
/// How often a long run says on standard error how far it is.
const PROGRESS_PERIOD: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub(super) struct LogArgs {
    #[command(subcommand)]
    command: LogCommand,
}

#[derive(Debug, Subcommand)]
enum LogCommand {
    /// List logs and segment files, or every commit group
    #[command(after_help = "Examples:\n  \
        # Which logs are there, and how far do they go?\n  \
        felix-uring log inspect /var/lib/felix-uring\n\n  \
        # Every group on disk, largest first\n  \
        felix-uring log inspect /var/lib/felix-uring --groups --json | jq -s 'map(select(.type==\"group\")) | sort_by(-.total_len)'")]
    Inspect(InspectArgs),
    /// Read every record and check it
    #[command(after_help = "Examples:\n  \
        # Is the copy good?\n  \
        felix-uring log verify /backup/felix-uring && echo good\n\n\
        Exit status 5 when anything is damaged. A torn end after a power cut is not damage: it was\n\
        never acknowledged.")]
    Verify(DirArgs),
    /// Print records
    #[command(after_help = "Examples:\n  \
        # The newest record of a stream's shard 0\n  \
        felix-uring log dump /var/lib/felix-uring --only stream/t1/default/events/0 --payload text | tail -1\n\n  \
        # A thousand records from an offset, for a script\n  \
        felix-uring log dump /var/lib/felix-uring --only stream/t1/default/events/0 --from 5000 --limit 1000 --json")]
    Dump(DumpArgs),
    /// Reopen damaged logs of a stopped broker with the records that are left
    #[command(after_help = "Examples:\n  \
        felix-uring log accept-loss /var/lib/felix-uring --dry-run\n  \
        felix-uring log accept-loss /var/lib/felix-uring --yes\n\n\
        A last resort: first try a backup, or name a broker with a whole replica as the leader.\n\
        `log dump` saves records that this would drop.")]
    AcceptLoss(give_up::AcceptLossArgs),
    /// Delete the data of a stream or cache on a stopped broker, for good
    #[command(after_help = "Examples:\n  \
        felix-uring log delete /var/lib/felix-uring --stream t1/default/events --dry-run\n  \
        felix-uring log delete /var/lib/felix-uring --cache t1/default/primary --shard 0 --yes\n\n\
        Group positions, dead letters and counters go too; the accepted generation stays. Other\n\
        brokers keep their replicas. Unless they refill the shard, its offsets and versions go on\n\
        above all earlier ones. The space comes back while the broker runs.")]
    Delete(give_up::DeleteArgs),
    /// Tell a cluster on etcd that this directory may lack records, as after restoring a backup
    #[command(after_help = "Examples:\n  \
        felix-uring log disown /var/lib/felix-uring --dry-run\n  \
        felix-uring log disown /var/lib/felix-uring --yes\n\n\
        The records stay. The broker follows, catches up, and may then lead again.")]
    Disown(give_up::Target),
    /// Add or remove data directories of a stopped broker, and spread its cores' logs evenly over all of them
    #[command(after_help = "Examples:\n  \
        felix-uring log spread /var/lib/felix-uring /mnt/nvme1/felix --dry-run\n  \
        felix-uring log spread /var/lib/felix-uring /mnt/nvme1/felix --yes\n  \
        felix-uring log spread /var/lib/felix-uring /mnt/nvme1/felix --remove /mnt/nvme1/felix --yes\n\n\
        Run it as root or as the broker's user. It can be run again after an interruption.")]
    Spread(spread::SpreadArgs),
}

#[derive(Debug, Args)]
struct DirArgs {
    /// Data directory of a broker; any one, if it has several
    #[arg(value_name = "DIR")]
    dir: PathBuf,
    /// Print JSON, one object a line
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct InspectArgs {
    #[command(flatten)]
    dir: DirArgs,
    /// Every commit group as well
    #[arg(long)]
    groups: bool,
}

#[derive(Debug, Args)]
struct DumpArgs {
    #[command(flatten)]
    dir: DirArgs,
    /// Only this log, as `inspect` names it; may be repeated
    #[arg(long = "only", value_name = "LOG")]
    logs: Vec<String>,
    /// First offset
    #[arg(long, default_value_t = 0, value_name = "OFFSET")]
    from: u64,
    /// Most records of each log
    #[arg(long, value_name = "N")]
    limit: Option<u64>,
    /// How to print payloads
    #[arg(long, value_enum, default_value_t = PayloadForm::Hex)]
    payload: PayloadForm,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum PayloadForm {
    /// Hexadecimal digits
    Hex,
    /// UTF-8, what is not replaced
    Text,
    /// Only the length
    None,
}

impl LogCommand {
    /// The data directories that the command is going to write into.
    fn written_dirs(&self) -> &[PathBuf] {
        match self {
            Self::Inspect(_) | Self::Verify(_) | Self::Dump(_) => &[],
            Self::AcceptLoss(args) => args.target.written_dirs(),
            Self::Delete(args) => args.target.written_dirs(),
            Self::Disown(target) => target.written_dirs(),
            Self::Spread(args) => args.written_dirs(),
        }
    }
}

/// Runs the subcommand.
pub(super) fn run(args: &LogArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let acting = ActingAs::owner_of_data(args.command.written_dirs())?;
    match &args.command {
        LogCommand::Inspect(args) => inspect(args, out),
        LogCommand::Verify(args) => verify(args, out),
        LogCommand::Dump(args) => dump(args, out),
        LogCommand::AcceptLoss(args) => give_up::accept_loss(args, out),
        LogCommand::Spread(args) => spread::run(args, acting.as_ref(), out),
        LogCommand::Disown(target) => give_up::disown(target, out),
        LogCommand::Delete(args) => give_up::delete(args, out),
    }
}

fn check_data_dir(dir: &Path) -> Result<Disks, CommandError> {
    let disks = Disks::around(dir)?;
    let meta = || Meta::read(&Layout::new(disks.main())).map_err(storage_error);
    let fault = if !dir.is_dir() {
        "is not a directory"
    } else if meta()?.is_none() {
        "holds no data of a broker; name the directory given to `serve --data-dir`"
    } else {
        return Ok(disks);
    };
    Err(CommandError::usage(format!("{} {fault}", dir.display())))
}

fn open(dir: &Path) -> Result<Reader, CommandError> {
    let disks = check_data_dir(dir)?;
    let dir = disks.main();
    let threads = std::thread::available_parallelism().map_or(1, usize::from);
    let progress = RecoveryProgress::default();
    let (ended_tx, ended) = mpsc::channel::<()>();
    let opened = std::thread::scope(|scope| {
        let shown = &progress;
        scope.spawn(move || {
            // Ends when the other end is dropped below.
            while ended.recv_timeout(PROGRESS_PERIOD) == Err(mpsc::RecvTimeoutError::Timeout) {
                tracing::info!("scanned {}", shown.view());
            }
        });
        let opened = Reader::open_with(dir, threads.min(MAX_THREADS), &progress);
        drop(ended_tx);
        opened
    });
    opened.map_err(storage_error)
}

fn storage_error(error: StorageError) -> CommandError {
    match error {
        StorageError::Config(_) => CommandError::usage(error),
        other => CommandError::from(felix_uring_server::lifecycle::recover::storage_error(other)),
    }
}

fn read_error(log: &str, error: &ReadError) -> CommandError {
    let exit = match error {
        ReadError::Damaged { .. } | ReadError::LogDamaged => Exit::Damaged,
        ReadError::Trimmed { .. } | ReadError::Io(_) | ReadError::Overloaded => Exit::Failed,
    };
    CommandError::new(exit, format!("{log}: {error}"))
}

fn title(log: &OfflineLog) -> String {
    match &log.name {
        Some(name) => name.to_string(),
        None => format!("{:016x}", log.id),
    }
}

/// One typed object on a line of its own.
fn json_line(out: &mut dyn Write, kind: &str, value: &impl Serialize) -> Result<(), CommandError> {
    let mut line = json!({ "type": kind });
    let fields = serde_json::to_value(value).map_err(CommandError::failed)?;
    if let (Some(line), serde_json::Value::Object(fields)) = (line.as_object_mut(), fields) {
        line.extend(fields);
    }
    writeln!(out, "{line}").map_err(output_error)
}

fn inspect(args: &InspectArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let reader = open(&args.dir.dir)?;
    // A place may be damaged of which no log needs anything.
    let mut damaged = !reader.report().damages.is_empty();
    for log in reader.logs() {
        damaged |= log.damage.is_some();
        let name = title(&log);
        if args.dir.json {
            let value = json!({
                "log": name, "base": log.base, "tail": log.tail, "generation": log.generation,
                "accepted": log.accepted, "history": log.history, "damage": log.damage,
            });
            json_line(out, "log", &value)?;
        } else {
            let damage = log
                .damage
                .map(|d| format!("  DAMAGED, a start refuses it: {d}"));
            writeln!(
                out,
                "{name}  offsets {}..{}  generation {}  accepted {}{}",
                log.base,
                log.tail,
                log.generation,
                log.accepted,
                damage.unwrap_or_default()
            )
            .map_err(output_error)?;
            for entry in &log.history {
                writeln!(
                    out,
                    "  generation {} from offset {}  leader {}",
                    entry.generation, entry.start, entry.leader
                )
                .map_err(output_error)?;
            }
        }
    }
    print_start(reader.report(), args.dir.json, out)?;
    // The reader calls two closures; what they could not write is kept in one place.
    let sink = std::cell::RefCell::new((out, Ok(())));
    let print = |segment: &SegmentView, group: Option<&GroupView>| {
        let (out, result) = &mut *sink.borrow_mut();
        if result.is_ok() {
            *result = print_part(*out, args.dir.json, segment, group);
        }
    };
    reader
        .inspect(
            |segment| print(segment, None),
            |segment, group| {
                if args.groups {
                    print(segment, Some(group));
                }
            },
        )
        .map_err(storage_error)?;
    sink.into_inner().1?;
    Ok(if damaged { Exit::Damaged } else { Exit::Done })
}

/// What a start would make of the directory as it is now.
fn print_start(
    report: &RecoveryReport,
    json: bool,
    out: &mut dyn Write,
) -> Result<(), CommandError> {
    for core in &report.cores {
        let cuts: Vec<_> = report.cuts.iter().filter(|c| c.core == core.core).collect();
        let damages: Vec<_> = report
            .damages
            .iter()
            .filter(|d| d.core == core.core)
            .collect();
        if json {
            let mut value = serde_json::to_value(core).map_err(CommandError::failed)?;
            value["cuts"] = json!(cuts);
            value["damages"] = json!(damages);
            json_line(out, "start", &value)?;
            continue;
        }
        writeln!(out, "{}", start_line(core)).map_err(output_error)?;
        for cut in cuts {
            writeln!(
                out,
                "  cut {} bytes at {} of segment {}: {} ({})",
                cut.dropped_bytes,
                cut.position,
                cut.segment,
                cut.reason,
                cut.logs.join(", ")
            )
            .map_err(output_error)?;
        }
        for damage in damages {
            writeln!(out, "  {}", damage_line(damage)).map_err(output_error)?;
        }
        for step in &core.steps {
            writeln!(out, "  {}", step_line(*step)).map_err(output_error)?;
        }
    }
    Ok(())
}

fn damage_line(damage: &Damage) -> String {
    let (file, at) = (damage.file.display(), damage.position);
    format!("DAMAGE at {at} of {file}: {}", damage.reason)
}

fn start_line(core: &CoreVerdict) -> String {
    let stop = if core.orderly_stop {
        "the last stop was orderly"
    } else {
        "no orderly stop"
    };
    format!(
        "a start of core log {} goes on with group {} behind segment {} at {}; {stop}{}",
        core.core,
        core.next_group,
        core.end_segment,
        core.end_position,
        if core.steps.is_empty() {
            "; it changes no file"
        } else {
            ""
        }
    )
}

fn step_line(step: SettleStep) -> String {
    match step {
        SettleStep::SetAside { segment } => {
            format!("set segment {segment} aside: it is not of this directory")
        }
        SettleStep::Remove { segment } => {
            format!("remove segment {segment}: it is no part of the log")
        }
        SettleStep::Shorten { segment, bytes } => {
            format!("shorten segment {segment} to {bytes} bytes")
        }
        SettleStep::SyncDirectory => "sync the directory".to_owned(),
    }
}

fn print_part(
    out: &mut dyn Write,
    json: bool,
    segment: &SegmentView,
    group: Option<&GroupView>,
) -> Result<(), CommandError> {
    match (json, group) {
        (true, None) => json_line(out, "segment", segment),
        (true, Some(group)) => {
            let mut value = serde_json::to_value(group).map_err(CommandError::failed)?;
            value["core"] = json!(segment.core);
            value["segment"] = json!(segment.segment);
            json_line(out, "group", &value)
        }
        (false, None) => writeln!(
            out,
            "core {} segment {}  {} bytes  {}{}  {}",
            segment.core,
            segment.segment,
            segment.file_bytes,
            segment
                .boot_epoch
                .map_or("no readable header".into(), |e| format!("start {e}")),
            segment
                .rewritten_groups
                .map_or_else(String::new, |(first, last)| {
                    format!("  rewritten, was groups {first} to {last}")
                }),
            segment.file.display()
        )
        .map_err(output_error),
        (false, Some(group)) => writeln!(
            out,
            "  group {} at {}  {} of {} bytes  {} records of {} logs{}{}",
            group.group,
            group.position,
            group.used_len,
            group.total_len,
            group.records,
            group.extents,
            if group.closing { "  closing mark" } else { "" },
            if group.body_matches {
                ""
            } else {
                "  BODY DOES NOT MATCH"
            },
        )
        .map_err(output_error),
    }
}

fn verify(args: &DirArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let mut reader = open(&args.dir)?;
    let recovery = reader.report().clone();
    let mut say_at = Instant::now() + PROGRESS_PERIOD;
    let report = reader.verify_with(|so_far| {
        if Instant::now() >= say_at {
            say_at = Instant::now() + PROGRESS_PERIOD;
            let (read, all) = (so_far.records, recovery.counts.records);
            tracing::info!(
                "verified {read} records of at most {all}, in {} logs",
                so_far.logs
            );
        }
    });
    let headers = reader.damaged_headers().map_err(storage_error)?;
    let clean = report.is_clean() && headers.is_empty() && recovery.damages.is_empty();
    if args.json {
        let value = json!({ "clean": clean, "verify": report, "recovery": recovery, "damaged_headers": headers });
        writeln!(out, "{value}").map_err(output_error)?;
    } else {
        for (log, damage) in &report.damaged {
            writeln!(out, "DAMAGED {log}: {damage}").map_err(output_error)?;
        }
        for damage in &recovery.damages {
            writeln!(out, "{}", damage_line(damage)).map_err(output_error)?;
        }
        for file in &headers {
            writeln!(out, "DAMAGE in the header of {}", file.display()).map_err(output_error)?;
        }
        for log in &report.given_back {
            writeln!(
                out,
                "given back by the running broker while it was read: {log}"
            )
            .map_err(output_error)?;
        }
        for stray in &recovery.strays {
            writeln!(out, "not of this directory: {stray}").map_err(output_error)?;
        }
        writeln!(
            out,
            "{} logs, {} records, {} payload bytes: {}; {} torn ends, {} places with damage",
            report.logs,
            report.records,
            report.payload_bytes,
            if clean { "good" } else { "DAMAGED" },
            recovery.cuts.len(),
            recovery.damages.len() + headers.len(),
        )
        .map_err(output_error)?;
    }
    Ok(if clean { Exit::Done } else { Exit::Damaged })
}

fn dump(args: &DumpArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let mut reader = open(&args.dir.dir)?;
    let all = reader.logs();
    let is_known = |name: &String| all.iter().any(|log| title(log) == *name);
    if let Some(name) = args.logs.iter().find(|name| !is_known(name)) {
        return Err(CommandError::usage(format!(
            "there is no log {name:?}; `felix-uring log inspect {}` lists them",
            args.dir.dir.display()
        )));
    }
    let mut first_error = None;
    for log in all {
        let name = title(&log);
        if !args.logs.is_empty() && !args.logs.contains(&name) {
            continue;
        }
        // The other logs may still be whole.
        match dump_log(args, &mut reader, &log, &name, out) {
            Ok(()) => {}
            Err(error) if error.exit == Exit::Damaged => {
                first_error.get_or_insert(error);
            }
            Err(error) => return Err(error),
        }
    }
    let mut damages = reader.report().damages.iter();
    if let Some(damage) = damages.find(|it| it.logs.is_empty() && args.logs.is_empty()) {
        let message = format!("whole logs may be missing: {}", damage_line(damage));
        first_error.get_or_insert(CommandError::new(Exit::Damaged, message));
    }
    first_error.map_or(Ok(Exit::Done), Err)
}

fn dump_log(
    args: &DumpArgs,
    reader: &mut Reader,
    log: &OfflineLog,
    name: &str,
    out: &mut dyn Write,
) -> Result<(), CommandError> {
    let mut next = args.from.max(log.base);
    let mut left = args.limit.unwrap_or(u64::MAX);
    let show = match args.payload {
        PayloadForm::Hex => Show::Hex,
        PayloadForm::Text => Show::Text,
        PayloadForm::None => Show::Length,
    };
    while left > 0 {
        let batch = match reader.read(log.id, next, BATCH_BYTES) {
            Err(ReadError::Trimmed { base, .. }) => {
                let last = base - 1;
                tracing::warn!(
                    "{name}: the running broker has trimmed the offsets {next} to {last}"
                );
                next = base;
                continue;
            }
            read => read.map_err(|error| read_error(name, &error))?,
        };
        if batch.records.is_empty() {
            let Some(damage) = &log.damage else {
                return Ok(());
            };
            let message = format!("{name} is damaged, the dump ends at offset {next}: {damage}");
            return Err(CommandError::new(Exit::Damaged, message));
        }
        for (offset, payload) in (batch.first_offset..).zip(&batch.records) {
            if left == 0 {
                return Ok(());
            }
            left -= 1;
            let written = write_record(out, name, offset, payload, show, args.dir.json);
            written.map_err(output_error)?;
        }
        next = batch.next_offset;
    }
    Ok(())
}
