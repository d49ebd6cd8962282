//! The thread that hands a worker's records to standard output or to a command: one at a time, except to a file.

use std::io::ErrorKind;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use super::breaker::{Breaker, PROBE_PAUSE};
use super::claims::{Job, Outcome, Retry};
use super::exec::{Ending, Exec, could_not_start, was_interrupted};
use super::output::{Output, has_lost_reader, is_closed};
use super::shared::Shared;
use crate::data::consume::Consume;
use crate::data::print::Format;
use crate::data::{CommandError, Result};
use felix_uring_client::Record;
use felix_uring_protocol::exit::output_error;

/// Two polls of the most that a broker delivers at once.
const PRINT_WINDOW: usize = 2000;
/// The payload that a file gets in one write, if so much is waiting.
const FILE_WRITE_BYTES: usize = 256 << 10;
/// How much later than its command the worker may learn of a signal to both.
const SIGNAL_DELAY: Duration = Duration::from_secs(1);

pub(super) enum Sink {
    Print(Output, Format),
    Exec(Exec),
}

impl Sink {
    pub(super) fn of(args: &Consume, format: Format) -> Result<Self> {
        Ok(match &args.exec {
            Some(script) => Self::Exec(Exec::new(script, args, format)?),
            None => Self::Print(Output::open().map_err(output_error)?, format),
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
        match self {
            Self::Print(output, format) => loop {
                let mut jobs = vec![shared.next_job()];
                if output.is_file() {
                    shared.start_more_jobs(&mut jobs, FILE_WRITE_BYTES);
                }
                let began = Instant::now();
                let outcome = print(shared, output, *format, &jobs);
                shared.with(|claims| claims.finish_jobs(outcome, began.elapsed()));
            },
            Self::Exec(exec) => run_commands(shared, exec),
        }
    }
}

fn print(shared: &Shared, output: &Output, format: Format, jobs: &[Job]) -> Outcome {
    let bytes = jobs.iter().map(|job| job.record.payload.len() + 1).sum();
    let mut lines = Vec::with_capacity(bytes);
    let write_line = |job: &Job| format.write_line(&mut lines, &job.record);
    match jobs
        .iter()
        .try_for_each(write_line)
        .and_then(|()| output.deliver(&lines))
    {
        Ok(()) => return Outcome::Done,
        Err(error) if error.kind() == ErrorKind::BrokenPipe => shared.stop(),
        Err(error) => shared.fail(output_error(error)),
    }
    Outcome::Unused
}

fn run_commands(shared: &Shared, exec: &Exec) {
    let mut breaker = Breaker::new(exec.failure_pause);
    loop {
        let job = shared.next_job();
        let began = Instant::now();
        let was_open = breaker.is_open();
        let mut retries_at = None;
        let outcome = match execute(shared, exec, &job, breaker.has_succeeded()) {
            Run::Succeeded => {
                breaker.on_success(&job);
                Outcome::Done
            }
            Run::Failed => {
                let now = Instant::now();
                let verdict = breaker.on_failure(now, &job);
                retries_at = Some(now + verdict.retry_pause);
                Outcome::Failed(Retry::AtLeast(verdict.least_rest))
            }
            Run::Excused => Outcome::Unused,
        };
        if breaker.is_open() && !was_open {
            tracing::warn!(
                "the command fails for one record after another, so this worker slows down until a run succeeds; --failure-pause 0s turns that off"
            );
        } else if was_open && !breaker.is_open() {
            tracing::warn!("the command has succeeded again");
        }
        if has_lost_reader() {
            shared.stop();
        }
        shared.with(|claims| {
            claims.is_paused = breaker.is_open();
            claims.retries_at = retries_at;
            claims.finish_jobs(outcome, began.elapsed());
        });
        if breaker.is_open() {
            std::thread::sleep(PROBE_PAUSE);
            shared.with(|claims| claims.is_paused = false);
        }
    }
}

/// What a run of the command says about its record.
enum Run {
    Succeeded,
    Failed,
    /// It has failed for a reason that stops the worker.
    Excused,
}

fn execute(shared: &Shared, exec: &Exec, job: &Job, has_succeeded: bool) -> Run {
    let Record { shard, offset, .. } = job.record;
    let title = format!("shard {shard}, offset {offset}, attempt {}", job.attempts);
    let status = match exec.run(job) {
        Ok(Ending::Exited(status)) if status.success() => return Run::Succeeded,
        Ok(Ending::Exited(status)) => status,
        Ok(Ending::TimedOut) => {
            tracing::warn!("{title}: the command was ended by --exec-timeout");
            return Run::Failed;
        }
        Err(error) => {
            shared.fail(CommandError::failed(format!(
                "the command cannot be started: {error}"
            )));
            return Run::Excused;
        }
    };
    // A terminal and a service manager signal the command together with the worker, which is no fault of the record.
    if was_interrupted(status) {
        std::thread::sleep(SIGNAL_DELAY);
    }
    // Nor is it if the command could not write.
    if has_lost_reader() || is_closed(std::io::stderr().as_fd()) {
        shared.stop();
        return Run::Excused;
    }
    if shared.signal.get().is_some() {
        return Run::Excused;
    }
    tracing::warn!("{title}: the command ended with {status}");
    if could_not_start(status) && !has_succeeded {
        // Going on, or being restarted again and again, must not make a dead letter of every record.
        shared.fail(CommandError::usage(
            "a program of --exec is missing or not executable",
        ));
        return Run::Excused;
    }
    Run::Failed
}
