//! Replaces small files so that a reader, and a crash, leave the old content or the new and never a part.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use crate::datadir::sync_entry;

/// Replaces or creates a file durably. One that exists keeps its permissions.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<()> {
    write_and_rename(path, content, None)?;
    sync_name(path)
}

/// [`replace`] for a file that must never have more permissions than `mode`.
pub fn replace_with_mode(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    write_and_rename(path, content, Some(mode))?;
    sync_name(path)
}

/// The change is durable once the caller has synced the directory.
pub(crate) fn write_and_rename(path: &Path, content: &[u8], mode: Option<u32>) -> io::Result<()> {
    let staged = path.with_added_extension("tmp");
    // What an interrupted call has left may have other permissions, or be a link. If it stays, the creation fails.
    let _ = fs::remove_file(&staged);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(mode.unwrap_or(0o666))
        .open(&staged)?;
    if let (None, Ok(old)) = (mode, fs::metadata(path)) {
        file.set_permissions(old.permissions())?;
    }
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&staged, path)
}

fn sync_name(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    path.parent().map_or(Ok(()), |dir| sync_entry(dir, &path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{symlink, PermissionsExt};

    use super::*;

    #[test]
    fn a_file_keeps_its_permissions_and_a_leftover_link_is_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        let elsewhere = dir.path().join("elsewhere");
        replace_with_mode(&path, b"old", 0o600).unwrap();
        symlink(&elsewhere, dir.path().join("file.tmp")).unwrap();

        replace(&path, b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
        assert!(!elsewhere.exists());
    }
}
