//! File operations that the standard library lacks.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::atomic_file::rename_with;
use crate::slab::SlabWriter;

/// Renames a file, and fails if `to` exists: that file may be the only copy of some records.
pub(super) fn rename_to_new(from: &Path, to: &Path) -> io::Result<()> {
    let Err(error) = rename_with(from, to, libc::RENAME_NOREPLACE) else {
        return Ok(());
    };
    match error.raw_os_error() {
        // Not every file system supports `RENAME_NOREPLACE`. A hard link also fails if the name exists.
        Some(libc::EINVAL | libc::ENOSYS | libc::EOPNOTSUPP) => {
            std::fs::hard_link(from, to)?;
            std::fs::remove_file(from)
        }
        _ => Err(error),
    }
}

/// Bytes an unprivileged process may still use on the file system of `dir`.
pub fn free_bytes(dir: &Path) -> io::Result<u64> {
    free_space(dir).map(|free| free.bytes)
}

/// What an unprivileged process may still use of a file system.
pub(super) struct FreeSpace {
    pub bytes: u64,
    pub has_inodes: bool,
}

pub(super) fn free_space(dir: &Path) -> io::Result<FreeSpace> {
    let path = std::ffi::CString::new(dir.as_os_str().as_encoded_bytes())
        .map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
    // SAFETY: a zeroed statvfs is a valid value to be overwritten.
    let mut stat: libc::statvfs = unsafe { std::mem::zeroed() };
    // SAFETY: the path is nul-terminated and the struct is ours.
    if unsafe { libc::statvfs(path.as_ptr(), &mut stat) } != 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(FreeSpace {
        bytes: stat.f_bavail.saturating_mul(stat.f_frsize),
        // A file system without a limit on inodes reports none at all.
        has_inodes: stat.f_favail > 0 || stat.f_files == 0,
    })
}

/// Writes whole blocks through a buffer that is aligned for O_DIRECT.
pub(super) fn write_aligned(file: &File, position: u64, bytes: &[u8]) -> io::Result<()> {
    let mut writer = SlabWriter::new(bytes.len());
    let out = &mut writer.tail()[..bytes.len()];
    out.copy_from_slice(bytes);
    file.write_all_at(out, position)
}

/// Allocates a range of a file so that it reads as zeros, without writing them. Returns false if the file system
/// cannot do that.
pub(super) fn allocate_zeros(file: &File, at: u64, len: u64) -> io::Result<bool> {
    let (Ok(at), Ok(len)) = (i64::try_from(at), i64::try_from(len)) else {
        return Ok(false);
    };
    // SAFETY: `file` keeps the descriptor open, and the call takes no pointers.
    let done = unsafe { libc::fallocate(file.as_raw_fd(), libc::FALLOC_FL_ZERO_RANGE, at, len) };
    if done == 0 {
        return Ok(true);
    }
    let error = io::Error::last_os_error();
    match error.raw_os_error() {
        Some(libc::EOPNOTSUPP | libc::ENOSYS | libc::EINVAL) => Ok(false),
        _ => Err(error),
    }
}

/// Whether no other descriptor of any process has the file open, which is when the kernel grants a write lease. False on
/// a file system without leases.
pub(super) fn is_unshared(file: &File) -> bool {
    const F_SETSIG: libc::c_int = 10;
    let fd = file.as_raw_fd();
    // An `open` during the lease signals its holder. The default, SIGIO, would end the process; SIGURG is ignored.
    // SAFETY: `file` keeps the descriptor open, and the calls take no pointers.
    unsafe {
        libc::fcntl(fd, F_SETSIG, libc::SIGURG) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::F_WRLCK) == 0
            && libc::fcntl(fd, libc::F_SETLEASE, libc::F_UNLCK) == 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_allocated_reads_as_zeros_whatever_was_there() {
        use std::io::{Read, Write};
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&[7; 3 * 4096]).expect("writes");
        if !allocate_zeros(&file, 4096, 4 * 4096).expect("allocates") {
            return;
        }
        let mut bytes = Vec::new();
        std::io::Seek::rewind(&mut file).expect("rewinds");
        file.read_to_end(&mut bytes).expect("reads");
        assert_eq!(bytes.len(), 5 * 4096);
        assert!(bytes[..4096].iter().all(|byte| *byte == 7));
        assert!(bytes[4096..].iter().all(|byte| *byte == 0));
    }
}
