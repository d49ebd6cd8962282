//! `check`: can this host run the broker?

use std::io::Write;
use std::path::PathBuf;

use clap::Args;

use super::exit::{output_error, CommandError, Exit};
use crate::config::{Config, ServeArgs};
use crate::preflight::{self, PreflightInput};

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
    A failed check gives exit status 6; `serve` makes the same checks and refuses to start. A\n\
    warning stops nothing.")]
pub struct CheckArgs {
    /// Take the settings from this file and the environment, as `serve` does; flags override them
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Cores to check for: a number, or a list of cpus such as 0-3,6 [default: 1]
    #[arg(long, value_name = "LIST|N")]
    cores: Option<String>,
    /// Submission entries of each ring [default: 128]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=32_768))]
    queue_depth: Option<u32>,
    /// Directory the logs will be in
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Looks at the host and prints every check.
pub fn run(args: &CheckArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    let input = match args.config {
        Some(_) => input_from_config(args)?,
        None => input_from_flags(args)?,
    };
    // `serve` raises them too, so what it could raise by itself is not missing.
    preflight::raise_soft_limits();
    let report = preflight::run(&input);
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

fn input_from_flags(args: &CheckArgs) -> Result<PreflightInput, CommandError> {
    let cores = args.cores.as_deref().unwrap_or("1");
    let cores = cores
        .parse()
        .map_err(|error| CommandError::usage(format!("--cores {cores:?}: {error}")))?;
    let queue_depth = args.queue_depth.unwrap_or(128) as usize;
    Ok(PreflightInput::new(
        args.data_dir.clone(),
        cores,
        queue_depth,
    ))
}

fn input_from_config(args: &CheckArgs) -> Result<PreflightInput, CommandError> {
    let flags = [
        ("cores", args.cores.clone()),
        ("queue-depth", args.queue_depth.map(|n| n.to_string())),
        (
            "data-dir",
            args.data_dir.as_ref().map(|dir| dir.display().to_string()),
        ),
    ];
    let serve = ServeArgs {
        config: args.config.clone(),
        given: flags
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect(),
        ..ServeArgs::default()
    };
    let config =
        Config::resolve(&serve, &Config::process_environment()).map_err(CommandError::usage)?;
    Ok(crate::driver::preflight_input(&config))
}
