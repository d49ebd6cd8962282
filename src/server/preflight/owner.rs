//! Whose a data directory is, and whether that user can open everything in it.

use std::ffi::CString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use storage_uring::datadir::Layout;

use super::{Check, Remedy, Status};

/// The user and group of a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

impl Owner {
    pub fn of(path: &Path) -> Option<Self> {
        let found = path.metadata().ok()?;
        Some(Self {
            uid: found.uid(),
            gid: found.gid(),
        })
    }

    /// The broker's user, unless that is root. The owner of the logs takes precedence, because the directory itself may
    /// be a volume that belongs to somebody else and is only open to the broker's user.
    pub(crate) fn of_data(dirs: &[impl AsRef<Path>]) -> Option<Self> {
        let dirs = dirs.iter().map(AsRef::as_ref);
        let logs = dirs.clone().map(|dir| Layout::new(dir).core_logs());
        let mut owners = Vec::from_iter(logs.filter_map(|logs| Self::of(&logs)));
        if owners.is_empty() {
            owners.extend(dirs.filter_map(Self::of));
        }
        owners.into_iter().find(|owner| owner.uid != 0)
    }
}

/// When run as root, this checks the access of the broker's user, since root can open anything.
pub(super) fn check_owner(dir: &Path) -> Check {
    // SAFETY: the call has no arguments and cannot fail.
    let me = unsafe { libc::geteuid() };
    let user = match me {
        0 => Owner::of_data(&[dir]).map_or(0, |owner| owner.uid),
        me => me,
    };
    let needed = format!("files that user {user} can open");
    let is_closed = |path: &PathBuf| match (me, user) {
        (0, 0) => false,
        (0, _) => Owner::of(path).is_some_and(|owner| owner.uid != user),
        _ => is_denied(path),
    };
    let Some(closed) = broker_files(dir).find(is_closed) else {
        return Check::ok("file-owners", dir.display().to_string(), needed);
    };
    let chown = format!("chown -R {user} {}", dir.display());
    let remedy = Remedy::new(
        &chown,
        "User= must own the directory",
        format!("on the volume: {chown}"),
    );
    // Only the lock file must be writable for a start; the broker may never write to any other existing file.
    let status = match me != 0 && closed == dir.join("lock") {
        true => Status::Fail,
        false => Status::Warn,
    };
    let cause = format!(
        "{} is not open to user {user}, which may keep the broker from starting",
        closed.display()
    );
    Check::ok("file-owners", closed.display().to_string(), needed).bad(status, cause, remedy)
}

fn broker_files(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let layout = Layout::new(dir);
    let top = [dir.join("lock"), dir.join("meta"), layout.core_logs()];
    let cores = layout.cores().unwrap_or_default().into_iter();
    let logs = cores.flat_map(move |core| {
        let dir = layout.core(core);
        let entries = dir.read_dir().into_iter().flatten().flatten();
        std::iter::once(dir).chain(entries.map(|entry| entry.path()))
    });
    top.into_iter().chain(logs)
}

fn is_denied(path: &Path) -> bool {
    let Ok(path) = CString::new(path.as_os_str().as_encoded_bytes()) else {
        return false;
    };
    let mode = libc::R_OK | libc::W_OK;
    // SAFETY: the path ends with a zero byte and is live for the call.
    let result = unsafe { libc::faccessat(libc::AT_FDCWD, path.as_ptr(), mode, libc::AT_EACCESS) };
    result != 0 && std::io::Error::last_os_error().raw_os_error() == Some(libc::EACCES)
}
