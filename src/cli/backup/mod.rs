//! `felix-uring backup`: copies the logs of a running cluster to a directory, and back. See `docs/backup.md`.

mod create;
mod directory;
mod download;
mod files;
mod findings;
mod history;
mod lock;
mod maintain;
mod prune;
mod restore;
mod survey;

use std::io::Write;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use felix_uring_machines::backup as format;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};
use felix_uring_server::config::PeerArgs;

use super::manage::seconds;
use super::now_s;
use super::remote::selection::{Selection, selector, selector_text};
use super::remote::size;

type Result<T> = std::result::Result<T, CommandError>;

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    felix-uring backup create /backups --config /etc/felix-uring/broker.toml\n  \
    felix-uring backup list /backups")]
pub(super) struct BackupArgs {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Back up a running cluster; only what the directory lacks is read
    #[command(
        after_help = "Examples:\n  felix-uring backup create /backups --config /etc/felix-uring/broker.toml"
    )]
    Create(create::CreateArgs),
    /// Bring streams and caches into a running cluster; never overwrites
    #[command(after_help = "Examples:\n  \
        felix-uring backup restore /backups stream/t1/default/events --config broker.toml --dry-run")]
    Restore(restore::RestoreArgs),
    /// List the backups of a directory
    #[command(after_help = "Examples:\n  felix-uring backup list /backups --max-age 26h")]
    List(maintain::ListArgs),
    /// Read every file, and name those that are damaged or missing
    #[command(after_help = "Examples:\n  felix-uring backup verify /backups")]
    Verify(maintain::VerifyArgs),
    /// Delete old backups, and the files that only they need
    #[command(after_help = "Examples:\n  felix-uring backup prune /backups --keep 14 --yes")]
    Prune(prune::PruneArgs),
}

#[derive(Debug, Args)]
struct Common {
    /// The directory of the backups
    #[arg(value_parser = directory)]
    dir: PathBuf,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// The flags of the commands that talk to brokers.
#[derive(Debug, Args)]
struct Transfer {
    #[command(flatten)]
    selection: Selection,
    /// Large shards that are copied at once
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// How long a shard may be unavailable before the command goes on without it
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = seconds)]
    timeout: u64,
    #[command(flatten)]
    peer: PeerArgs,
}

#[derive(Debug, Args)]
struct Consent {
    /// Say what would change, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Do not ask; needed without a terminal
    #[arg(long)]
    yes: bool,
}

pub(super) fn run(args: &BackupArgs, out: &mut dyn Write) -> Result<Exit> {
    match &args.command {
        Command::Create(args) => create::run(args, out),
        Command::Restore(args) => restore::run(args, out),
        Command::List(args) => maintain::list(args, out),
        Command::Verify(args) => maintain::verify(args, out),
        Command::Prune(args) => prune::run(args, out),
    }
    .map(|()| Exit::Done)
}

impl Common {
    fn print(&self, out: &mut dyn Write, json: &serde_json::Value, text: &str) -> Result<()> {
        match self.json {
            true => writeln!(out, "{json}"),
            false => writeln!(out, "{text}"),
        }
        .and_then(|()| out.flush())
        .map_err(output_error)
        // A closed pipe must not end the command with success before it has reported its faults.
        .or_else(|it| {
            if it.exit == Exit::Done {
                Ok(())
            } else {
                Err(it)
            }
        })
    }
}

impl Consent {
    /// Returns whether to go ahead, which a dry run does not.
    fn confirm(&self, place: &str, change: &str) -> Result<bool> {
        if self.dry_run {
            super::manage::note_dry_run(place);
        }
        match self.dry_run || self.yes {
            true => Ok(!self.dry_run),
            false => super::manage::ask(place, &format!("this would {change}"), "yes"),
        }
    }
}

/// Without this check a forgotten directory would back up everything into one that is named like a stream.
fn directory(text: &str) -> std::result::Result<PathBuf, &'static str> {
    match selector(text) {
        Ok(_) => Err(
            "the directory comes before the names; write ./ before a directory that looks like one",
        ),
        Err(_) => Ok(text.into()),
    }
}
