//! The command line: definitions and commands. [`Cli::run`] is the whole program, so that another
//! binary (the load tool) can be a broker by calling it.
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
mod exit;
mod frame;
mod generate;
mod local_gateway;
mod log;
mod logging;
mod manage;
mod owner;
mod private;
mod remote;
mod serve;
mod status;
mod token;
mod verify;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Write;
use std::process::ExitCode;

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};

pub use data::{BrokerArgs, read_token, signals};
pub use exit::{CommandError, EXIT_HELP, Exit, output_error};
pub use generate::GenerateArgs;
pub(crate) use logging::LogArgs;
pub use logging::LogFormat;
pub use manage::seconds;

/// The commands that a program adds to those of this package.
pub trait ExtraCommands: Subcommand {
    fn run(&self, out: &mut dyn Write) -> Result<Exit, CommandError>;
}

/// For a program that adds none.
impl ExtraCommands for Infallible {
    fn run(&self, _: &mut dyn Write) -> Result<Exit, CommandError> {
        match *self {}
    }
}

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
pub struct Cli<Extra: ExtraCommands> {
    #[command(flatten)]
    log: LogArgs,
    #[command(subcommand)]
    command: Command<Extra>,
}

#[derive(Debug, Subcommand)]
enum Command<Extra: ExtraCommands> {
    /// Run one broker
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(felix_uring_server::config::ServeArgs),
    /// Run a local cluster, or manage a cluster on etcd
    Cluster(Box<cluster::ClusterArgs>),
    #[command(flatten)]
    Data(Box<data::Command>),
    #[command(flatten)]
    Extra(Extra),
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

impl<Extra: ExtraCommands> Cli<Extra> {
    /// Runs the program with these arguments, the first being its own name.
    pub fn run(args: Vec<OsString>) -> ExitCode {
        let parsed = Self::command()
            .try_get_matches_from(args)
            .and_then(|matches| {
                let mut cli = Self::from_arg_matches(&matches)?;
                if let Command::Serve(args) = &mut cli.command {
                    logging::pass_given(&matches, args);
                }
                Ok(cli)
            });
        let cli = match parsed {
            Ok(cli) => cli,
            Err(error) => {
                // Help and version are errors to clap, with status 0; a closed pipe is nothing to
                // report about either.
                let _ = error.print();
                return ExitCode::from(
                    u8::try_from(error.exit_code()).unwrap_or(Exit::Usage.code()),
                );
            }
        };
        let status = match cli.dispatch() {
            Ok(exit) => exit.into(),
            Err(error) => {
                for line in error.message.lines() {
                    let line = felix_uring_server::logging::one_line(line);
                    felix_uring_server::logging::write_line(
                        format!("felix-uring: {line}\n").as_bytes(),
                    );
                }
                error.exit.into()
            }
        };
        felix_uring_server::logging::flush();
        status
    }

    fn dispatch(&self) -> Result<Exit, CommandError> {
        // A broker reads its file first.
        if !matches!(self.command, Command::Serve(_)) {
            self.log.install()?;
        }
        if matches!(self.command, Command::Serve(_) | Command::Log(_)) {
            private::restrict_new_files();
        }
        let mut out = std::io::BufWriter::new(std::io::stdout().lock());
        let exit = match &self.command {
            Command::Serve(args) => serve::run(args, &self.log, &mut out),
            Command::Cluster(args) => cluster::run(args, &mut out),
            Command::Data(command) => data::run(command, &mut out),
            Command::Extra(command) => command.run(&mut out),
            Command::Catalog(args) => catalog::run(args, &mut out),
            Command::Backup(args) => backup::run(args, &mut out),
            Command::Token(args) => token::run(args, &mut out),
            Command::Log(args) => log::run(args, &mut out),
            Command::Frame(args) => frame::run(args, std::io::stdin().lock(), &mut out),
            Command::Generate(args) => args.run(Self::command()),
            Command::Check(args) => check::run(args, &mut out),
            Command::Certs(args) => certs::run(args, &mut out),
            Command::Status(args) => status::run(args, &mut out),
        }?;
        out.flush().map_err(exit::output_error)?;
        Ok(exit)
    }
}

fn since_epoch() -> std::time::Duration {
    std::time::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Seconds since the Unix epoch.
pub fn now_s() -> u64 {
    since_epoch().as_secs()
}
