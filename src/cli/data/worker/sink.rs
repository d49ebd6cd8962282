//! The thread that hands a worker's records, one at a time, to standard output or to a command.

use std::io::ErrorKind;
use std::time::{Duration, Instant};

use super::claims::{Job, Outcome};
use super::exec::{could_not_start, was_interrupted, Exec};
use super::output::Output;
use super::shared::Shared;
use crate::data::consume::Consume;
use crate::data::print::{Format, Record};
use crate::data::{CommandError, Result};
use crate::exit::output_error;

/// Two polls of the most that a broker delivers at once.
const PRINT_WINDOW: usize = 2000;
/// How much later than its command the worker may learn of a signal to both.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);

pub(super) enum Sink {
    Print(Output, Format),
    Exec(Exec),
}

impl Sink {
    pub(super) fn of(args: &Consume) -> Result<Self> {
        Ok(match &args.exec {
            Some(script) => Self::Exec(Exec::new(script, args.json)?),
            None => Self::Print(Output::open().map_err(output_error)?, Format::of(args.json)),
        })
    }

    pub(super) fn max_window(&self) -> usize {
        match self {
            Self::Print(..) => PRINT_WINDOW,
            // A job that brings its worker down must not use up the attempts of other records.
            Self::Exec(_) => 1,
        }
    }

    /// Runs until the process ends.
    pub(super) fn run(&self, shared: &Shared) {
        let mut has_succeeded = false;
        loop {
            let job = shared.next_job();
            let began = Instant::now();
            let outcome = match self {
                Self::Print(output, format) => print(shared, output, *format, &job.record),
                Self::Exec(exec) => execute(shared, exec, &job, has_succeeded),
            };
            has_succeeded |= outcome == Outcome::Done;
            let took = began.elapsed();
            shared.with(|claims| claims.finish_job(outcome, took));
        }
    }
}

fn print(shared: &Shared, output: &Output, format: Format, record: &Record) -> Outcome {
    let mut line = Vec::with_capacity(record.payload.len() + 1);
    match format
        .write_line(&mut line, record)
        .and_then(|()| output.deliver(&line))
    {
        Ok(()) => return Outcome::Done,
        Err(error) if error.kind() == ErrorKind::BrokenPipe => shared.stop(),
        Err(error) => shared.fail(output_error(error)),
    }
    Outcome::Unused
}

fn execute(shared: &Shared, exec: &Exec, job: &Job, has_succeeded: bool) -> Outcome {
    let status = match exec.run(job) {
        Ok(status) if status.success() => return Outcome::Done,
        Ok(status) => status,
        Err(error) => {
            shared.fail(CommandError::failed(format!(
                "the command cannot be started: {error}"
            )));
            return Outcome::Unused;
        }
    };
    // A terminal and a service manager signal the command together with the worker, which is no fault of the record.
    if was_interrupted(status) {
        std::thread::sleep(SIGNAL_DELAY);
    }
    if shared.signal.get().is_some() {
        return Outcome::Unused;
    }
    let Record { shard, offset, .. } = job.record;
    tracing::warn!(
        "shard {shard}, offset {offset}, attempt {}: the command ended with {status}",
        job.attempts
    );
    if could_not_start(status) && !has_succeeded {
        // Going on, or being restarted again and again, must not make a dead letter of every record.
        shared.fail(CommandError::usage(
            "a program of --exec is missing or not executable",
        ));
        return Outcome::Unused;
    }
    Outcome::Failed
}
