//! Keeps files with records or tokens from the other users of the host.

use std::fs::{File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

/// The permissions of the group and of others.
const NOT_OWNER: u32 = 0o077;

/// For commands that write into data directories: every file that this process creates is for its owner alone.
pub fn restrict_new_files() {
    // SAFETY: no memory is passed, and the call cannot fail.
    unsafe { libc::umask(NOT_OWNER) };
}

/// Call it before printing a token. A shell creates the file of a redirection with its own umask.
pub fn restrict_output_file() {
    let restrict = || {
        let output = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
        let found = output.metadata()?;
        let mode = found.permissions().mode();
        if !found.is_file() || mode & NOT_OWNER == 0 {
            return Ok(());
        }
        output.set_permissions(Permissions::from_mode(mode & !NOT_OWNER))
    };
    if let Err(error) = restrict() {
        tracing::warn!(%error, "other users may be able to read the token in the output file");
    }
}
