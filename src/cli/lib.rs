//! The command line: definitions and commands. [`Cli::run`] is the whole program.
//!
//! Commands print results on standard output and everything else on standard error; each ends
//! with a status of [`Exit`].
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(unreachable_pub)]

mod accept_loss;
mod backup;
mod catalog;
mod certs;
mod check;
mod client_trust;
mod cluster;
mod data;
mod frame;
mod gateway;
mod local_gateway;
mod log;
mod manage;
mod remote;
mod status;
mod token;
mod verify;

use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::{ArgMatches, CommandFactory, Parser, Subcommand};
use felix_uring_protocol::exit::{CommandError, EXIT_HELP, Exit};
use felix_uring_server::program::{self, GenerateArgs, LogArgs};

/// A thread-per-core io_uring broker that speaks Felix's broker-to-broker protocol.
#[derive(Debug, Parser)]
#[command(
    name = "felix-uring",
    version = felix_uring_protocol::version::text(),
    propagate_version = true,
    max_term_width = 100,
    after_help = "Examples:\n  \
        # A cluster on this machine, stopped by Ctrl-C\n  \
        felix-uring cluster up --nodes 3 --dir /tmp/felix\n\n  \
        # One broker\n  \
        felix-uring serve --config /etc/felix-uring/broker.toml\n\n  \
        # Is it taking work?\n  \
        felix-uring status 127.0.0.1:5002",
    after_long_help = EXIT_HELP
)]
pub struct Cli {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run one broker
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(felix_uring_server::config::ServeArgs),
    /// Run a local cluster, or manage a cluster on etcd
    Cluster(Box<cluster::ClusterArgs>),
    #[command(flatten)]
    Data(Box<data::Command>),
    /// Serve streams, groups and caches over HTTP
    #[command(after_help = gateway::HELP)]
    Gateway(Box<gateway::GatewayArgs>),
    /// Check a catalog, see what an edit would move, keep shards in place
    Catalog(catalog::CatalogArgs),
    /// Back up a running cluster, and restore streams and caches
    Backup(Box<backup::BackupArgs>),
    /// Make a certificate authority, certificates and a token signing key
    Certs(certs::CertsArgs),
    /// Make a signed token for a client, or inspect one
    Token(token::TokenArgs),
    /// Check whether this host can run a broker
    Check(check::CheckArgs),
    /// Show what running brokers say about themselves
    Status(Box<status::StatusArgs>),
    /// Read or repair a data directory without a broker
    Log(log::LogArgs),
    /// Decode or encode protocol frames, one a line
    Frame(frame::FrameArgs),
    /// Write man pages and shell completions
    #[command(after_help = "Examples:\n  felix-uring generate --dir ~/.local/share")]
    Generate(GenerateArgs),
}

const SERVE_EXAMPLES: &str = "Examples:\n  \
    # From a file, with one setting overridden\n  \
    felix-uring serve --config /etc/felix-uring/broker.toml --cores 4\n\n  \
    # Only judge the configuration, certificates and catalog included\n  \
    felix-uring serve --config /etc/felix-uring/broker.toml --check-config\n\n  \
    # The effective configuration, as a file that can be fed back in\n  \
    felix-uring serve --config /etc/felix-uring/broker.toml --print-config";

impl Cli {
    /// Runs the program with these arguments, the first being its own name.
    pub fn run(args: Vec<OsString>) -> ExitCode {
        program::run(args, Self::dispatch)
    }

    fn dispatch(&self, matches: &ArgMatches, out: &mut dyn Write) -> Result<Exit, CommandError> {
        // A broker reads its file first.
        if !matches!(self.command, Command::Serve(_)) {
            self.log.install()?;
        }
        if matches!(self.command, Command::Log(_)) {
            program::restrict_new_files();
        }
        match &self.command {
            Command::Serve(args) => program::serve(args, &self.log, matches, out),
            Command::Cluster(args) => cluster::run(args, out),
            Command::Data(command) => data::run(command, out),
            Command::Gateway(args) => gateway::run(args, out),
            Command::Catalog(args) => catalog::run(args, out),
            Command::Backup(args) => backup::run(args, out),
            Command::Token(args) => token::run(args, out),
            Command::Log(args) => log::run(args, out),
            Command::Frame(args) => frame::run(args, std::io::stdin().lock(), out),
            Command::Generate(args) => args.run(Self::command()),
            Command::Check(args) => check::run(args, out),
            Command::Certs(args) => certs::run(args, out),
            Command::Status(args) => status::run(args, out),
        }
    }
}

fn since_epoch() -> std::time::Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Seconds since the Unix epoch.
fn now_s() -> u64 {
    since_epoch().as_secs()
}
