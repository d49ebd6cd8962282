//! Keeps the commands that use one directory apart, also across hosts. Readers run beside one `create`, and `prune`
//! runs alone.
//!
//! | Means | Reaches |
//! |---|---|
//! | `flock` on the directories `data` and `manifests` | this mount, also if it is read-only, and older releases |
//! | `flock` on the files of those names in `locks` | other mounts, where NFS or FUSE forward locks |
//! | a *claim*: a file in `locks` that its command keeps touching | other mounts, where they do not |

use std::fs::{self, File, TryLockError};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use crossbeam_channel::{RecvTimeoutError, Sender};
use storage_uring::file_lock::FileLock;

use super::files::{entries, io_error, make_dir};
use super::format::digest;
use super::{CommandError, Result};

const TOUCH_PERIOD: Duration = Duration::from_secs(5);
/// A claim that has not been touched for this long was left by a command that was killed.
const CLAIM_LIFE: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Mode {
    Read,
    Create,
    Prune,
}

impl Mode {
    fn word(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Create => "create",
            Self::Prune => "prune",
        }
    }

    fn excludes(self, other: &str) -> bool {
        self == Self::Prune
            || other == Self::Prune.word()
            || (self == Self::Create && other == self.word())
    }
}

pub(super) struct Lock {
    _claim: Option<Claim>,
    _flocks: Vec<FileLock>,
}

struct Claim {
    path: PathBuf,
    /// Dropping it ends the thread that touches the file.
    _stop: Sender<()>,
}

impl Lock {
    pub(super) fn take(root: &Path, mode: Mode) -> Result<Self> {
        // A restore must work from a read-only directory and `prune` on a full disk, where no file can be created.
        let dir = root.join("locks");
        let _ = make_dir(&dir);
        let of_writer = (mode == Mode::Create).then_some(("data", true));
        let mut flocks = Vec::new();
        for (name, is_exclusive) in of_writer
            .into_iter()
            .chain([("manifests", mode == Mode::Prune)])
        {
            let (locked_dir, path) = (root.join(name), dir.join(name));
            let local = File::open(&locked_dir).map_err(io_error(&locked_dir))?;
            let shared = open_or_create(&path).or_else(|_| File::open(&path));
            let lock = if is_exclusive {
                FileLock::exclusive
            } else {
                FileLock::shared
            };
            flocks.push(lock(local).map_err(|error| match error {
                TryLockError::WouldBlock => busy(root, ""),
                TryLockError::Error(error) => io_error(&locked_dir)(error),
            })?);
            match shared.map(lock) {
                Ok(Ok(lock)) => flocks.push(lock),
                Ok(Err(TryLockError::WouldBlock)) => return Err(busy(root, " from another mount")),
                // The claim stands in.
                Ok(Err(TryLockError::Error(_))) | Err(_) => {}
            }
        }
        Ok(Self {
            _claim: claim(root, &dir, mode)?,
            _flocks: flocks,
        })
    }
}

/// Each command creates its claim before it looks for others, so of two at least one sees the other.
fn claim(root: &Path, dir: &Path, mode: Mode) -> Result<Option<Claim>> {
    let boot = fs::read("/proc/sys/kernel/random/boot_id").unwrap_or_default();
    let device = root.metadata().map_err(io_error(root))?.dev();
    let mount = format!("{:016x}", digest(&[&boot, &device.to_be_bytes()]));
    let own = dir.join(format!(
        "{}.{mount}.{:016x}",
        mode.word(),
        rand::random::<u64>()
    ));
    let claim = Claim::create(&own).ok();
    // Times are those of the file server, so the clocks of hosts need not agree. Opening bypasses NFS's cache.
    let touched = |path: &Path| File::open(path)?.metadata()?.modified();
    let now = touched(&own).unwrap_or_else(|_| SystemTime::now());
    for name in entries(dir)? {
        let path = dir.join(&name);
        let [other, its_mount, _] = Vec::from_iter(name.split('.'))[..] else {
            continue;
        };
        if path == own || !mode.excludes(other) {
            continue;
        }
        let age =
            touched(&path).map(|it| now.duration_since(it).unwrap_or_else(|it| it.duration()));
        // On this mount, a command that still ran would hold its `flock`.
        if its_mount != mount && age.is_ok_and(|it| it < CLAIM_LIFE) {
            return Err(busy(
                root,
                " from another mount, or was killed there in the last minute",
            ));
        }
        let _ = fs::remove_file(path);
    }
    Ok(claim)
}

impl Claim {
    fn create(path: &Path) -> std::io::Result<Self> {
        let (file, (stop, stopped)) = (open_or_create(path)?, crossbeam_channel::bounded(0));
        std::thread::Builder::new().spawn(move || {
            while stopped.recv_timeout(TOUCH_PERIOD) == Err(RecvTimeoutError::Timeout) {
                // SAFETY: the descriptor is open, and a null pointer stands for the file system's current time.
                unsafe { libc::futimens(file.as_raw_fd(), std::ptr::null()) };
            }
        })?;
        Ok(Self {
            path: path.to_owned(),
            _stop: stop,
        })
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Opens for reading and appending. Follows no link, since root may be writing to another user's directory.
pub(super) fn open_or_create(path: &Path) -> std::io::Result<File> {
    let mut options = File::options();
    options.read(true).append(true).create(true).mode(0o600);
    options.custom_flags(libc::O_NOFOLLOW).open(path)
}

fn busy(root: &Path, from: &str) -> CommandError {
    CommandError::failed(format!(
        "another backup command is using {}{from}; try again when it has ended",
        root.display()
    ))
}
