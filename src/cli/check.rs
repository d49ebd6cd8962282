//! `check`: can this host run the broker?

use std::io::Write;

use clap::Args;
use felix_uring_server::config::{self, Config, HostArgs, ServeArgs};
use felix_uring_server::lifecycle::{identity, preflight_report};
use felix_uring_server::preflight;

use super::exit::{output_error, CommandError, Exit};

#[derive(Debug, Args)]
#[command(after_help = "Examples:\n  \
    # Everything a broker with one core needs\n  \
    felix-uring check\n\n  \
    # As it will be run: four cores, and the disk the logs will be on\n  \
    felix-uring check --cores 4 --data-dir /var/lib/felix\n\n  \
    # With the settings of a broker\n  \
    felix-uring check --config /etc/felix-uring/broker.toml\n\n  \
    # Only what is wrong, for a script\n  \
    felix-uring check --json | jq '.checks[] | select(.status != \"ok\")'\n\n\
    It takes every flag and variable of `serve`; without --config none is required.\n\
    A failed check gives exit status 6; `serve` makes the same checks and refuses to start. A\n\
    warning stops nothing.")]
pub(super) struct CheckArgs {
    #[command(flatten)]
    settings: HostArgs,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Looks at the host and prints every check.
pub(super) fn run(args: &CheckArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    // `serve` raises them too, so what it could raise by itself is not missing.
    preflight::raise_soft_limits();
    let (settings, environment) = (&args.settings.0, Config::process_environment());
    let whole = Config::resolve(settings, &environment);
    let is_whole = whole.is_ok();
    let config = match settings.config {
        Some(_) => whole,
        None => Config::resolve_partial(settings, &environment),
    };
    let mut report = preflight_report(&config.map_err(CommandError::usage)?);
    if is_whole {
        report.add_configuration(first_refusal(settings, &environment));
    }
    let text = if args.json {
        report.to_json() + "\n"
    } else {
        report.to_text()
    };
    write!(out, "{text}").map_err(output_error)?;
    Ok(if report.ok {
        Exit::Done
    } else {
        Exit::HostUnfit
    })
}

/// The first thing that `serve --check-config` objects to.
fn first_refusal(settings: &ServeArgs, environment: &[(String, String)]) -> Option<String> {
    let refusal = match config::load(settings, environment, super::now_s()) {
        Ok(loaded) => identity::check(&loaded.config, &loaded.catalog.catalog)
            .err()?
            .to_string(),
        Err(errors) => errors.to_string(),
    };
    refusal.lines().next().map(str::to_owned)
}
