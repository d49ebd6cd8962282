//! Runs a command of `felix-uring`, from its arguments to its exit status.

use std::ffi::OsString;
use std::io::{BufWriter, Write};
use std::process::ExitCode;

use clap::{ArgMatches, Parser};
use felix_uring_protocol::exit::{CommandError, Exit, output_error};

use crate::logging;

/// Parses `args`, of which the first is the program's name, and gives them to `command` with standard output.
pub fn run<Parsed: Parser>(
    args: Vec<OsString>,
    command: impl FnOnce(&Parsed, &ArgMatches, &mut dyn Write) -> Result<Exit, CommandError>,
) -> ExitCode {
    let matches = match Parsed::command().try_get_matches_from(args) {
        Ok(matches) => matches,
        Err(error) => return print_parse_error(&error),
    };
    let parsed = match Parsed::from_arg_matches(&matches) {
        Ok(parsed) => parsed,
        Err(error) => return print_parse_error(&error),
    };
    let run = || {
        let mut out = BufWriter::new(std::io::stdout().lock());
        let exit = command(&parsed, &matches, &mut out)?;
        out.flush().map_err(output_error)?;
        Ok(exit)
    };
    let exit = run().unwrap_or_else(print_command_error);
    logging::flush();
    exit.into()
}

/// Prints what the parser has to say. Help and version are errors to clap, with status 0.
pub fn print_parse_error(error: &clap::Error) -> ExitCode {
    // A closed pipe is nothing to report.
    let _ = error.print();
    ExitCode::from(u8::try_from(error.exit_code()).unwrap_or(Exit::Usage.code()))
}

/// The message goes through the queue of log lines, so that it comes after them.
fn print_command_error(error: CommandError) -> Exit {
    for line in error.message.lines() {
        let line = logging::one_line(line);
        logging::write_line(format!("felix-uring: {line}\n").as_bytes());
    }
    error.exit
}
