//! `--exec`: runs a shell command for a record, which reaches it only as standard input.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::mpsc::{self, Receiver, RecvTimeoutError};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::claims::Job;
use super::watchdog::Watchdog;
use crate::data::consume::Consume;
use crate::data::print::Format;
use crate::data::{CommandError, Result};

const SHELL: &str = "/bin/sh";

/// How long a command that has overrun its time limit gets between SIGTERM and SIGKILL.
const KILL_AFTER: Duration = Duration::from_secs(5);
/// How often its process group is checked meanwhile. The kernel does not report that a group has become empty.
const GROUP_CHECK: Duration = Duration::from_millis(20);
const DEFAULT_FAILURE_PAUSE: Duration = Duration::from_secs(30);

pub(super) struct Exec {
    script: OsString,
    format: Format,
    /// With a limit, each run has a process group of its own, so that all its programs can be ended.
    time_limit: Option<Duration>,
    /// Runs if there is a time limit.
    watchdog: Option<Watchdog>,
    pub failure_pause: Duration,
    /// The process id of the shell that runs.
    running: Mutex<Option<libc::pid_t>>,
}

/// How a run has ended.
pub(super) enum Ending {
    Exited(ExitStatus),
    TimedOut,
}

impl Exec {
    /// Refuses an empty script, which would acknowledge every record, and a malformed one, which would fail them all.
    pub(super) fn new(script: &OsStr, args: &Consume, format: Format) -> Result<Self> {
        if script.as_encoded_bytes().trim_ascii().is_empty() {
            return Err(CommandError::usage("--exec needs a command"));
        }
        let syntax = Command::new(SHELL)
            .args(["-n", "-c"])
            .arg(script)
            .stdin(Stdio::null())
            .status()
            .map_err(|error| CommandError::usage(format!("--exec needs {SHELL}: {error}")))?;
        if !syntax.success() {
            return Err(CommandError::usage(format!(
                "--exec is not a valid command for {SHELL}"
            )));
        }
        let watchdog = args
            .exec_timeout
            .map(|_| Watchdog::start(SHELL, KILL_AFTER));
        Ok(Self {
            script: script.to_owned(),
            format,
            time_limit: args.exec_timeout,
            watchdog: watchdog.transpose().map_err(CommandError::failed)?,
            failure_pause: (args.failure_pause).map_or(DEFAULT_FAILURE_PAUSE, Duration::from_secs),
            running: Mutex::default(),
        })
    }

    pub(super) fn run(&self, job: &Job) -> io::Result<Ending> {
        let input = if let Format::Json(_) = self.format {
            let mut line = Vec::new();
            self.format.write_line(&mut line, &job.record)?;
            file_in_memory(&line)?
        } else {
            file_in_memory(&job.record.payload)?
        };
        let mut command = Command::new(SHELL);
        command
            .arg("-c")
            .arg(&self.script)
            .env("FELIX_RECORD_SHARD", job.record.shard.to_string())
            .env("FELIX_RECORD_OFFSET", job.record.offset.to_string())
            .env("FELIX_RECORD_ATTEMPT", job.attempts.to_string())
            .stdin(input);
        if self.time_limit.is_some() {
            command.process_group(0);
        }
        let mut shell = {
            let mut running = self.running.lock();
            let shell = command.spawn()?;
            *running = Some(shell.id() as libc::pid_t);
            shell
        };
        let group = shell.id() as libc::pid_t;
        self.watch(Some(group));
        let ending = std::thread::scope(|scope| {
            let (exit, exited) = mpsc::channel();
            let limit = self.time_limit;
            let watch = limit.map(|limit| scope.spawn(move || enforce(limit, group, &exited)));
            let status = shell.wait();
            drop(exit);
            if watch.is_some_and(|watch| watch.join().unwrap_or(false)) {
                return Ok(Ending::TimedOut);
            }
            status.map(Ending::Exited)
        });
        self.watch(None);
        *self.running.lock() = None;
        ending
    }

    fn watch(&self, group: Option<libc::pid_t>) {
        if let Some(watchdog) = &self.watchdog {
            watchdog.watch(group);
        }
    }

    /// Passes on a Ctrl-C, which a terminal does not send to a command with a process group of its own.
    pub(super) fn interrupt(&self) {
        if let Some(group) = self.running.lock().filter(|_| self.time_limit.is_some()) {
            signal_group(group, libc::SIGINT);
        }
    }

    /// Collects the programs that a command has left behind and that have ended. They become children of the first process
    /// of a container, and would otherwise use up its process ids.
    pub(super) fn reap_orphans(&self) {
        let running = self.running.lock();
        loop {
            // SAFETY: `siginfo_t` holds only numbers, and `waitid` fills it in or leaves its process id 0.
            let child = unsafe {
                let mut info: libc::siginfo_t = std::mem::zeroed();
                let options = libc::WEXITED | libc::WNOHANG | libc::WNOWAIT;
                libc::waitid(libc::P_ALL, 0, &raw mut info, options);
                info.si_pid()
            };
            // The status of the shell is for `run`.
            if child == 0 || Some(child) == *running {
                return;
            }
            // SAFETY: the status may be null.
            unsafe { libc::waitpid(child, std::ptr::null_mut(), libc::WNOHANG) };
        }
    }
}

/// Ends the process group unless `exited` is closed within `limit`. Returns whether it had to.
fn enforce(limit: Duration, group: libc::pid_t, exited: &Receiver<()>) -> bool {
    if exited.recv_timeout(limit) != Err(RecvTimeoutError::Timeout) {
        return false;
    }
    end_group(group, KILL_AFTER);
    true
}

/// Waits for the whole group: SIGTERM ends the shell at once, while the programs that it has started may still clean up.
fn end_group(group: libc::pid_t, kill_after: Duration) {
    signal_group(group, libc::SIGTERM);
    let deadline = Instant::now() + kill_after;
    while has_members(group) {
        if Instant::now() >= deadline {
            return signal_group(group, libc::SIGKILL);
        }
        std::thread::sleep(GROUP_CHECK);
    }
}

fn has_members(group: libc::pid_t) -> bool {
    // SAFETY: takes no pointer, and the signal 0 is not delivered.
    unsafe { libc::killpg(group, 0) == 0 }
}

fn signal_group(group: libc::pid_t, signal: libc::c_int) {
    // SAFETY: takes no pointer. It fails only if the group has ended.
    unsafe { libc::killpg(group, signal) };
}

/// Whether the shell says that it has not found a program, or may not run it.
pub(super) fn could_not_start(status: ExitStatus) -> bool {
    matches!(status.code(), Some(126 | 127))
}

/// Whether SIGINT or SIGTERM has ended the shell or its last program.
pub(super) fn was_interrupted(status: ExitStatus) -> bool {
    let signal = status.signal().or(status.code().map(|code| code - 128));
    matches!(signal, Some(libc::SIGINT | libc::SIGTERM))
}

/// Unlike a pipe, a file gives the command its whole record even if the worker is killed.
fn file_in_memory(bytes: &[u8]) -> io::Result<File> {
    // SAFETY: the name is a C string.
    let fd = unsafe { libc::memfd_create(c"record".as_ptr(), libc::MFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the descriptor is new, and nothing else owns it.
    let file = unsafe { File::from_raw_fd(fd) };
    file.write_all_at(bytes, 0)?;
    Ok(file)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use super::*;

    /// Ends `program`, which a shell has started, once it has printed a line. Returns what it prints after that.
    fn last_words(program: &str, kill_after: Duration) -> String {
        let mut shell = Command::new(SHELL)
            .args(["-c", r#"sh -c "$0" $$; true"#, program])
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()
            .unwrap();
        let group = shell.id() as libc::pid_t;
        let mut output = BufReader::new(shell.stdout.take().unwrap());
        output.read_line(&mut String::new()).unwrap();
        std::thread::scope(|scope| {
            scope.spawn(|| shell.wait().unwrap());
            end_group(group, kill_after);
        });
        io::read_to_string(output).unwrap()
    }

    #[test]
    fn a_program_may_clean_up_after_its_shell_has_died() {
        // `$0` is the process id of the shell.
        let program =
            "trap 'while kill -0 $0; do sleep 0.1; done; sleep 0.2; echo clean; exit' TERM
            echo began
            while :; do sleep 0.1; done";
        assert_eq!(last_words(program, Duration::from_secs(60)), "clean\n");
    }

    #[test]
    fn a_program_that_ignores_sigterm_is_killed() {
        let program = "trap '' TERM; echo began; sleep 60; echo survived";
        assert_eq!(last_words(program, GROUP_CHECK), "");
    }
}
