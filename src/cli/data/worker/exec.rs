//! `--exec`: runs a shell command for a record, which reaches it only as standard input.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io;
use std::os::fd::FromRawFd;
use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};

use super::claims::Job;
use crate::data::print::Format;
use crate::data::{CommandError, Result};

const SHELL: &str = "/bin/sh";

pub(super) struct Exec {
    script: OsString,
    is_json: bool,
}

impl Exec {
    /// Refuses an empty script, which would acknowledge every record, and a malformed one, which would fail them all.
    pub(super) fn new(script: &OsStr, is_json: bool) -> Result<Self> {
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
        Ok(Self {
            script: script.to_owned(),
            is_json,
        })
    }

    pub(super) fn run(&self, job: &Job) -> io::Result<ExitStatus> {
        let input = if self.is_json {
            let mut line = Vec::new();
            Format::Json.write_line(&mut line, &job.record)?;
            file_in_memory(&line)?
        } else {
            file_in_memory(&job.record.payload)?
        };
        Command::new(SHELL)
            .arg("-c")
            .arg(&self.script)
            .env("FELIX_RECORD_SHARD", job.record.shard.to_string())
            .env("FELIX_RECORD_OFFSET", job.record.offset.to_string())
            .env("FELIX_RECORD_ATTEMPT", job.attempts.to_string())
            .stdin(input)
            .status()
    }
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
