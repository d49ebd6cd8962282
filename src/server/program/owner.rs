//! Creating files in the name of a broker's user, for commands that root runs on a broker's files.
//!
//! Only the file system ids of the calling thread, and of the threads it starts, change. Files get the right
//! owner as they are created, so an interrupted command leaves none that the broker cannot open. Root keeps its
//! capabilities: the path to a directory may be closed to the directory's owner.

use std::io;
use std::marker::PhantomData;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use felix_uring_protocol::exit::CommandError;

use crate::preflight::Owner;

/// While it lives, new files belong to another user.
#[must_use]
pub struct ActingAs {
    owner: Owner,
    before: Owner,
    /// The ids belong to a thread.
    not_send: PhantomData<*const ()>,
}

impl ActingAs {
    /// For a command that writes into these data directories. `None` if there is nothing to switch.
    pub fn owner_of_data(dirs: &[impl AsRef<Path>]) -> Result<Option<Self>, CommandError> {
        let me = current();
        let Some(owner) = Owner::of_data(dirs).filter(|owner| owner.uid != me.uid) else {
            return Ok(None);
        };
        let advice = format!(
            "the data belongs to user {}; run this as that user",
            owner.uid
        );
        if me.uid != 0 {
            tracing::warn!("{advice}, or the broker may be unable to open new files");
            return Ok(None);
        }
        Self::new(owner)
            .map(Some)
            .map_err(|error| CommandError::usage(format!("{advice} ({error})")))
    }

    /// For a command that replaces a file. `None` unless this process may create files for its owner and group.
    pub fn owner_of_file(path: &Path) -> Option<Self> {
        let owner = Owner::of(path).filter(|_| current().uid == 0)?;
        Self::new(owner).ok()
    }

    fn new(owner: Owner) -> io::Result<Self> {
        let acting = Self {
            owner,
            before: current(),
            not_send: PhantomData,
        };
        switch_to(owner)?;
        Ok(acting)
    }

    /// Gives the owner a new data directory that root has made. One that holds anything stays as it is.
    pub fn adopt(&self, dir: &Path) -> io::Result<()> {
        for entry in dir.read_dir()? {
            if !matches!(entry?.file_name().to_str(), Some("lost+found" | "lock")) {
                return Ok(());
            }
        }
        match dir.metadata()?.uid() {
            0 => std::os::unix::fs::chown(dir, Some(self.owner.uid), Some(self.owner.gid)),
            _ => Ok(()),
        }
    }
}

impl Drop for ActingAs {
    fn drop(&mut self) {
        if let Err(error) = switch_to(self.before) {
            tracing::warn!(%error, "cannot return to this process's own user");
        }
    }
}

fn current() -> Owner {
    // SAFETY: no memory is passed. Given an invalid id, the calls change nothing and return the current one.
    let (uid, gid) = unsafe { (libc::setfsuid(u32::MAX), libc::setfsgid(u32::MAX)) };
    Owner {
        uid: uid as u32,
        gid: gid as u32,
    }
}

fn switch_to(owner: Owner) -> io::Result<()> {
    const CAPABILITY_VERSION_3: u32 = 0x2008_0522;
    // The version and the thread, 0 being the caller; then two words each of the three sets.
    let (mut header, mut sets) = ([CAPABILITY_VERSION_3, 0], [0_u32; 6]);
    // SAFETY: both arrays are live and have the layout of version 3.
    if unsafe { libc::syscall(libc::SYS_capget, header.as_mut_ptr(), sets.as_mut_ptr()) } != 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: no memory is passed. The calls report no errors, so the outcome is read back.
    unsafe { (libc::setfsgid(owner.gid), libc::setfsuid(owner.uid)) };
    if current() != owner {
        return Err(io::ErrorKind::PermissionDenied.into());
    }
    // The kernel has just cleared the capabilities that concern files.
    // SAFETY: as for `capget`.
    match unsafe { libc::syscall(libc::SYS_capset, header.as_mut_ptr(), sets.as_ptr()) } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}
