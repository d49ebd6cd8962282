//! `check`: can this host run the broker?

use std::io::Write;
use std::path::PathBuf;

use clap::Args;

use super::exit::{output_error, CommandError, Exit};
use crate::config::{Config, ServeArgs};
use crate::preflight::{self, PreflightInput, PreflightReport};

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
    /// Directory the logs will be in; may be repeated
    #[arg(long, value_name = "DIR")]
    data_dir: Vec<PathBuf>,
    /// Print one JSON object
    #[arg(long)]
    json: bool,
}

/// Looks at the host and prints every check.
pub fn run(args: &CheckArgs, out: &mut dyn Write) -> Result<Exit, CommandError> {
    // `serve` raises them too, so what it could raise by itself is not missing.
    preflight::raise_soft_limits();
    let report = match args.config {
        Some(_) => check_config(args)?,
        None => check_flags(args)?,
    };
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

fn check_flags(args: &CheckArgs) -> Result<PreflightReport, CommandError> {
    let cores = args.cores.as_deref().unwrap_or("1");
    let cores = cores
        .parse()
        .map_err(|error| CommandError::usage(format!("--cores {cores:?}: {error}")))?;
    let queue_depth = args.queue_depth.unwrap_or(128) as usize;
    let input = PreflightInput::new(args.data_dir.first().cloned(), cores, queue_depth);
    Ok(preflight::run_also_in(
        &input,
        args.data_dir.get(1..).unwrap_or_default(),
    ))
}

fn check_config(args: &CheckArgs) -> Result<PreflightReport, CommandError> {
    let dirs = args.data_dir.iter().map(|dir| dir.display().to_string());
    let flags = [
        ("cores", args.cores.clone()),
        ("queue-depth", args.queue_depth.map(|n| n.to_string())),
        (
            "data-dir",
            Some(crate::config::dirs::join(dirs.collect())).filter(|text| !text.is_empty()),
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
    Ok(crate::driver::preflight_report(&config))
}
