//! `felix-uring backup`: copies the logs of a running cluster to a directory, and back. See `docs/backup.md`.

mod catalog_file;
mod cluster;
mod create;
mod directory;
mod link;
mod maintain;
mod restore;
mod upload;
mod workers;

use std::io::Write;
use std::path::PathBuf;

use bytesize::ByteSize;
use clap::{Args, Subcommand};
use felix_uring_broker::backup as format;

use super::exit::{output_error, CommandError, Exit};
use super::manage::seconds;
use super::now_s;
use crate::catalog::engine::key::{Key, Name};
use crate::config::PeerArgs;
use crate::ids::TenantId;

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
    Prune(maintain::PruneArgs),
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
    /// stream/TENANT/NAMESPACE/NAME, the same with cache, or tenant/TENANT [default: everything]
    #[arg(value_name = "NAME", value_parser = selector)]
    names: Vec<Key>,
    /// Shards that are copied at once
    #[arg(long, value_name = "N", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// How long a shard may be unavailable before the command fails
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
        Command::Prune(args) => maintain::prune(args, out),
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
    }
}

impl Transfer {
    fn selects(&self, name: &Name) -> bool {
        let keys = [Key::Spec(name.clone()), Key::Tenant(name.tenant.clone())];
        self.names.is_empty() || keys.iter().any(|it| self.names.contains(it))
    }

    /// Whether the tenant, or one of its streams or caches, is selected.
    fn selects_tenant(&self, tenant: &TenantId) -> bool {
        let is_of_tenant = |key: &Key| matches!(key, Key::Spec(Name { tenant: it, .. }) | Key::Tenant(it) if it == tenant);
        self.names.is_empty() || self.names.iter().any(is_of_tenant)
    }

    /// The first of the given names that a catalog lacks.
    fn missing_from(&self, view: &crate::catalog::engine::view::View) -> Option<String> {
        self.names
            .iter()
            .find(|key| view.revision_of(key) == 0)
            .map(selector_text)
    }
}

impl Consent {
    /// Returns whether to go ahead, which a dry run does not.
    fn confirm(&self, change: &str) -> Result<bool> {
        match self.dry_run || self.yes {
            true => Ok(!self.dry_run),
            false => super::manage::ask(&format!("this would {change}"), "yes"),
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

fn selector(text: &str) -> std::result::Result<Key, &'static str> {
    let tenant = || Key::parse(text).filter(|it| matches!(it, Key::Tenant(_)));
    let key = Name::parse(text).map(Key::Spec).or_else(tenant);
    key.ok_or("write stream/TENANT/NAMESPACE/NAME, the same with cache, or tenant/TENANT")
}

fn selector_text(key: &Key) -> String {
    match key {
        Key::Spec(name) => name.to_string(),
        other => other.to_string(),
    }
}

fn size(bytes: u64) -> String {
    ByteSize(bytes).to_string()
}
