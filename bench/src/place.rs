//! The temporary directory that holds a benchmark run's data.
//!
//! Invariants: only a directory that allows direct I/O is used for logs; a run's directory is removed at the end unless
//! `keep` was called, and a killed run's directory is removed by the next run.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use felix_uring_protocol::exit::{CommandError, Exit};
use felix_uring_server::preflight::{self, PreflightInput, Status};
use shard_executor::topology::CoreRequest;

const PREFIX: &str = "felix-bench-";
/// A file that keeps later runs from removing the directory of a run with `--keep-data`.
const KEPT: &str = "kept";
/// The disk space that a run leaves free: a little more than the reserve at which brokers refuse writes.
const RESERVE_BYTES: u64 = 320 << 20;
const SPACE_REMEDY: &str = "name another --data-dir, or lower --duration, --rounds or --rate";

/// A directory of this run; removed when dropped, unless kept.
#[derive(Debug)]
pub(crate) struct WorkDir {
    path: PathBuf,
    keep: bool,
}

impl WorkDir {
    /// Creates the directory under `chosen`, or else in the first default location that supports direct I/O. If the
    /// host cannot run brokers, the error says what is missing and how to fix it.
    pub(crate) fn for_logs(
        chosen: Option<&Path>,
        cores: usize,
        queue_depth: usize,
    ) -> Result<Self, CommandError> {
        preflight::raise_soft_limits();
        let candidates = match chosen {
            Some(dir) => vec![dir.to_path_buf()],
            None => usual_places(),
        };
        let mut last = None;
        for base in candidates {
            if let Err(error) = std::fs::create_dir_all(&base) {
                let base = base.display();
                last.get_or_insert(format!(
                    "the directory {base} cannot be made: {error}; name another with --data-dir"
                ));
                continue;
            }
            let cores = cores.clamp(1, crate::cpu::usable_cpus().len().max(1));
            let input =
                PreflightInput::new(Some(base.clone()), CoreRequest::Count(cores), queue_depth);
            let report = preflight::run(&input);
            if report.ok {
                return Self::make(&base).map_err(CommandError::failed);
            }
            let only_here = report
                .with_status(Status::Fail)
                .all(|check| check.name == "data-directory");
            last = report.failure_message();
            if !only_here {
                break;
            }
        }
        let why = last.unwrap_or_else(|| {
            "no directory can be made for the logs; name one with --data-dir".to_string()
        });
        Err(CommandError::new(Exit::HostUnfit, why))
    }

    /// Creates a directory that needs no direct I/O, for small files such as child processes' certificates and output.
    pub(crate) fn anywhere() -> Result<Self> {
        let base = std::env::temp_dir();
        Self::make(&base).map_err(|error| anyhow::anyhow!(error))
    }

    fn make(base: &Path) -> Result<Self, String> {
        remove_leftovers(base);
        // Redis changes its working directory before it opens the files that its configuration names.
        let base =
            std::path::absolute(base).map_err(|error| format!("{}: {error}", base.display()))?;
        let path = base.join(format!(
            "{PREFIX}{}-{:08x}",
            std::process::id(),
            random_u64() as u32
        ));
        // It will hold keys and records.
        let made = std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path);
        made.map_err(|error| format!("{}: {error}", path.display()))?;
        Ok(Self { path, keep: false })
    }

    /// The directory.
    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// Keeps the directory after the run.
    pub(crate) fn keep(&mut self) {
        self.keep = true;
    }

    /// Fails if the file system cannot take `bytes` more and still keep `RESERVE_BYTES` free.
    pub(crate) fn require_space(&self, bytes: u64) -> Result<(), CommandError> {
        let (needed, free) = (
            bytes.saturating_add(RESERVE_BYTES),
            self.free_bytes().map_err(CommandError::failed)?,
        );
        if needed <= free {
            return Ok(());
        }
        let base = self.path.parent().unwrap_or(&self.path).display();
        let why = format!(
            "this run needs at least {} MiB, and {base} has {} MiB free; {SPACE_REMEDY}",
            needed >> 20,
            free >> 20
        );
        Err(CommandError::new(Exit::HostUnfit, why))
    }

    /// Fails once a run has nearly filled the disk.
    pub(crate) fn check_reserve(&self) -> Result<()> {
        anyhow::ensure!(
            self.free_bytes()? >= RESERVE_BYTES,
            "stopped before {} is full; {SPACE_REMEDY}",
            self.path.display()
        );
        Ok(())
    }

    /// Flushes the directory's file system, so that the previous run's pending writes do not slow this run.
    pub(crate) fn sync(&self) -> Result<()> {
        use std::os::fd::AsRawFd;
        let dir = std::fs::File::open(&self.path)?;
        // SAFETY: the descriptor stays open during the call.
        Ok(crate::sys::os_result(unsafe {
            libc::syncfs(dir.as_raw_fd())
        })?)
    }

    /// Free bytes of the directory's file system.
    pub(crate) fn free_bytes(&self) -> Result<u64> {
        storage_uring::segment_pool::free_bytes(&self.path)
            .context("the file system does not report its free space")
    }
}

impl Drop for WorkDir {
    fn drop(&mut self) {
        if self.keep {
            if let Err(error) = std::fs::write(self.path.join(KEPT), "") {
                eprintln!("the next run will remove {}: {error}", self.path.display());
            }
        } else {
            // If this fails, the next run removes the directory.
            let _ = std::fs::remove_dir_all(&self.path);
        }
    }
}

/// The default locations, in order: beside the executable, the temporary directory, `/var/tmp`, the current directory.
fn usual_places() -> Vec<PathBuf> {
    let beside = std::env::current_exe()
        .ok()
        .and_then(|exe| exe.parent().map(|dir| dir.join("bench-data")));
    beside
        .into_iter()
        .chain([
            std::env::temp_dir(),
            PathBuf::from("/var/tmp"),
            PathBuf::from("."),
        ])
        .collect()
}

/// Removes the work directories under `base` whose process, named by the pid in the name, has ended.
fn remove_leftovers(base: &Path) {
    for entry in std::fs::read_dir(base).into_iter().flatten().flatten() {
        let name = entry.file_name();
        let pid = name
            .to_str()
            .and_then(|name| name.strip_prefix(PREFIX))
            .and_then(|rest| rest.split('-').next())
            .and_then(|pid| pid.parse::<u32>().ok());
        let has_ended = pid.is_some_and(|pid| !Path::new(&format!("/proc/{pid}")).exists());
        if has_ended && !entry.path().join(KEPT).exists() {
            let _ = std::fs::remove_dir_all(entry.path());
        }
    }
}

/// A random number, for run ids and directory names.
pub(crate) fn random_u64() -> u64 {
    rand::random()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_run_removes_its_directory_and_those_of_dead_runs() {
        let base = tempfile::tempdir().unwrap();
        let left = base.path().join(format!("{PREFIX}4294967295-00000000"));
        let other = base.path().join("somebody-elses");
        std::fs::create_dir(&left).unwrap();
        std::fs::create_dir(&other).unwrap();
        let dir = WorkDir::make(base.path()).unwrap();
        let path = dir.path().to_path_buf();
        assert!(path.is_dir() && dir.free_bytes().unwrap() > 0);
        assert!(!left.exists() && other.exists());
        drop(dir);
        assert!(!path.exists());
        let mut kept = WorkDir::make(base.path()).unwrap();
        kept.keep();
        let path = kept.path().to_path_buf();
        drop(kept);
        std::fs::rename(path, &left).unwrap();
        remove_leftovers(base.path());
        assert!(left.exists());
        assert_ne!(random_u64(), random_u64());
    }

    #[test]
    fn a_directory_under_a_relative_path_is_absolute() {
        let base = tempfile::tempdir().unwrap();
        let up = "../".repeat(std::env::current_dir().unwrap().components().count());
        let relative = Path::new(&up).join(base.path().strip_prefix("/").unwrap());
        assert!(WorkDir::make(&relative).unwrap().path().is_absolute());
    }

    #[test]
    fn a_directory_that_cannot_be_made_is_named_with_the_cause() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let Err(error) = WorkDir::for_logs(Some(file.path()), 1, 128) else {
            panic!("a file is no directory");
        };
        let expected = format!("{} cannot be made: File exists", file.path().display());
        assert!(error.to_string().contains(&expected), "{error}");
    }
}
