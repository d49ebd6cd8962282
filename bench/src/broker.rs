//! `felix-bench broker`: this program as one of the brokers that it starts.

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Parser;
use felix_uring_server::config::ServeArgs;
use felix_uring_server::program::{self, LogArgs};

/// Run one broker
#[derive(Debug, Parser)]
#[command(
    name = "felix-uring",
    bin_name = "felix-uring serve",
    version = felix_uring_protocol::version::text(),
    max_term_width = 100
)]
struct Broker {
    #[command(flatten)]
    log: LogArgs,
    #[command(flatten)]
    serve: ServeArgs,
}

/// Runs `felix-uring serve` with these arguments, the first being the command's name.
pub(crate) fn run(args: Vec<OsString>) -> ExitCode {
    program::run(args, |broker: &Broker, matches, out| {
        program::serve(&broker.serve, &broker.log, matches, out)
    })
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definitions_are_consistent() {
        Broker::command().debug_assert();
    }
}
