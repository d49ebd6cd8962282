//! `felix-uring serve`: run one broker, or only judge or print its configuration.

use std::io::Write;

use clap::ArgMatches;
use felix_uring_protocol::exit::{CommandError, Exit, output_error};

use super::log_args::{LogArgs, pass_given};
use super::owner::ActingAs;
use super::private::restrict_new_files;
use crate::config::{self, Config, ServeArgs};
use crate::host::wall_s;
use crate::lifecycle::{self, ServeError};

/// Runs a broker until a signal stops it, unless only a check or a print was asked for. `matches` are those from which
/// `log` was parsed.
pub fn serve(
    args: &ServeArgs,
    log: &LogArgs,
    matches: &ArgMatches,
    out: &mut dyn Write,
) -> Result<Exit, CommandError> {
    restrict_new_files();
    let mut args = args.clone();
    pass_given(matches, &mut args);
    let environment = Config::process_environment();
    if args.print_config {
        let config = Config::resolve(&args, &environment).map_err(CommandError::usage)?;
        out.write_all(config.print().as_bytes())
            .map_err(output_error)?;
        return Ok(Exit::Done);
    }
    let loaded = config::load(&args, &environment, wall_s()).map_err(CommandError::usage)?;
    log.or_of(&loaded.config).install()?;
    if args.check_config {
        let of_data = lifecycle::identity::check(&loaded.config, &loaded.catalog.catalog)?;
        let of_host = lifecycle::check_demands(&loaded.config).map_err(CommandError::usage)?;
        for warning in loaded.warnings.iter().chain(&of_data).chain(&of_host) {
            writeln!(out, "warning: {warning}").map_err(output_error)?;
        }
        writeln!(out, "the configuration is good").map_err(output_error)?;
        return Ok(Exit::Done);
    }
    // A start by hand, as root, must leave no files that the service cannot open. The broker's threads inherit this.
    // A root without capabilities, as in a hardened container, cannot switch, and may well be the service itself.
    let _owner = ActingAs::owner_of_data(&loaded.config.data_dirs()).inspect_err(|error| {
        tracing::warn!("new files will belong to root: {}", error.message);
    });
    let summary = lifecycle::serve(loaded)?;
    tracing::info!(served_s = summary.served_for.as_secs(), "stopped in order");
    Ok(Exit::Done)
}

impl From<ServeError> for CommandError {
    fn from(error: ServeError) -> Self {
        let exit = match &error {
            ServeError::HostUnfit(_) => Exit::HostUnfit,
            ServeError::Damaged(_) => Exit::Damaged,
            ServeError::CatalogTooOld(_) => Exit::Usage,
            ServeError::Start(_) | ServeError::Unfinished(_) => Exit::Failed,
        };
        Self::new(exit, error)
    }
}
