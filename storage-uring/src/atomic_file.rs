//! Replaces small files so that a reader, and a crash, leave the old content or the new and never a part.

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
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

/// [`replace`] that needs no free block: writes into the blocks of `spare`, which then trades places with the file.
pub(crate) fn replace_with_spare(path: &Path, content: &[u8], spare: &Path) -> io::Result<()> {
    exchange_with_spare(path, content, spare)?;
    sync_name(path)
}

/// The caller syncs the directory, and does so before it writes to `spare` again.
pub(crate) fn exchange_with_spare(path: &Path, content: &[u8], spare: &Path) -> io::Result<()> {
    let file = overwrite(spare, content)?;
    if let Ok(old) = fs::metadata(path) {
        file.set_permissions(old.permissions())?;
    }
    file.sync_all()?;
    // A new file uses the spare up, and so does a file system that cannot exchange names.
    rename_with(spare, path, libc::RENAME_EXCHANGE).or_else(|_| fs::rename(spare, path))
}

/// Gives a file new content in the blocks that it has, unless it shares them with a hard link. Creates a missing file.
fn overwrite(path: &Path, content: &[u8]) -> io::Result<File> {
    if path.symlink_metadata().is_ok_and(|file| file.nlink() > 1) {
        fs::remove_file(path)?;
    }
    let mut file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    file.write_all(content)?;
    file.set_len(content.len() as u64)?;
    Ok(file)
}

/// `renameat2`, which the standard library lacks.
pub(crate) fn rename_with(from: &Path, to: &Path, flags: libc::c_uint) -> io::Result<()> {
    let c_path = |path: &Path| {
        std::ffi::CString::new(path.as_os_str().as_encoded_bytes())
            .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))
    };
    let (old, new) = (c_path(from)?, c_path(to)?);
    // SAFETY: both paths are nul-terminated and live until the call returns.
    let renamed = unsafe {
        libc::renameat2(
            libc::AT_FDCWD,
            old.as_ptr(),
            libc::AT_FDCWD,
            new.as_ptr(),
            flags,
        )
    };
    if renamed == 0 {
        Ok(())
    } else {
        Err(io::Error::last_os_error())
    }
}

pub(crate) fn lacks_space(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded
    )
}

fn sync_name(path: &Path) -> io::Result<()> {
    let path = std::path::absolute(path)?;
    path.parent().map_or(Ok(()), |dir| sync_entry(dir, &path))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn a_spare_trades_places_with_its_file_and_spares_a_linked_copy() {
        let dir = tempfile::tempdir().unwrap();
        let [path, spare, copy] = ["file", "spare", "copy"].map(|name| dir.path().join(name));
        replace(&path, b"first").unwrap();
        fs::hard_link(&path, &copy).unwrap();
        for content in [&b"second"[..], b"third"] {
            replace_with_spare(&path, content, &spare).unwrap();
            assert_eq!(fs::read(&path).unwrap(), content);
        }
        assert_eq!(fs::read(&spare).unwrap(), b"second");
        assert_eq!(fs::read(&copy).unwrap(), b"first");
    }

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
