//! The disk space that a core holds as files, so that it can free more when another program has taken every block.
//!
//! Blocks that pass through the file system may go to whatever has filled the disk, and on a full XFS no file can be
//! created. So the *reserve file* exists beforehand, and becomes a reserve segment for the trims and events that free
//! space. The *kept spare* is a prewritten segment of the previous run, which a rewrite may remove to make room.

use std::fs::File;
use std::io;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::files::{allocate, write_aligned};
use super::freeing::SPARE_LIST_BYTES;
use super::spares::{Content, Spare};
use super::Worker;
use crate::datadir::Layout;
use crate::format::ALIGN;
use crate::machine::RESERVE_FLOOR_BYTES;

/// Room for about a thousand small commits.
const RESERVE_FILE_BYTES: u64 = RESERVE_FLOOR_BYTES;
/// A smaller reserve file would not last for the commits of a start.
const LEAST_BYTES: u64 = 64 << 10;

/// Creates the file or extends it to `bytes`.
fn extend(path: &Path, bytes: u64) -> io::Result<()> {
    let file = File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .custom_flags(libc::O_NOFOLLOW)
        .open(path)?;
    allocate(&file, bytes)
}

/// The whole blocks of a file that may be overwritten. A file with a second name belongs to a copy of the directory too.
fn own_bytes(path: &Path) -> u64 {
    let found = path.symlink_metadata().ok();
    let own = found.filter(|file| file.is_file() && file.nlink() == 1);
    let bytes = own.map_or(0, |file| file.len().min(file.blocks() * 512));
    bytes - bytes % ALIGN as u64
}

/// Replaces the reserve file and the spare list if they were used, as far as there is space. Recovery calls this right
/// after it has shortened the previous run's last segment, before another program takes the blocks.
pub(crate) fn restore_held_files(layout: &Layout, core: u16) {
    // The spare list comes first, because the reserve file takes all that is left.
    drop(extend(&layout.spare_list(core), SPARE_LIST_BYTES as u64));
    let path = layout.reserve_file(core);
    let mut bytes = RESERVE_FILE_BYTES;
    if own_bytes(&path) >= LEAST_BYTES {
        return;
    }
    while bytes >= LEAST_BYTES && extend(&path, bytes).is_err() {
        bytes -= LEAST_BYTES;
    }
}

impl Worker {
    fn reserve_file(&self) -> PathBuf {
        self.config.data_dir.layout.reserve_file(self.config.core)
    }

    fn kept_spare(&self) -> PathBuf {
        self.config.data_dir.layout.kept_spare(self.config.core)
    }

    fn wanted_reserve_file_bytes(&self) -> u64 {
        let half = self.config.segment_bytes / 2;
        RESERVE_FILE_BYTES.min(half - half % ALIGN as u64)
    }

    pub(super) fn find_held_files(&mut self) {
        self.reserve_file_bytes = own_bytes(&self.reserve_file());
        self.kept_spare_bytes = own_bytes(&self.kept_spare());
    }

    pub(super) fn has_reserve_file(&self) -> bool {
        self.reserve_file_bytes >= LEAST_BYTES
    }

    /// Makes the reserve file and the spare list whole again, once the disk can spare the space.
    pub(super) fn replenish(&mut self) {
        let wanted = self.wanted_reserve_file_bytes();
        if self.gauges.free_bytes.load(Ordering::Relaxed) < wanted + RESERVE_FLOOR_BYTES {
            return;
        }
        if !self.has_spare_list {
            self.prepare_spare_list();
        }
        if self.reserve_file_bytes < wanted {
            let path = self.reserve_file();
            if self.reserve_file_bytes == 0 {
                // The name may belong to a file that is shared with a copy of the directory.
                drop(std::fs::remove_file(&path));
            }
            // After a failure, the next call tries again.
            drop(extend(&path, wanted));
            self.reserve_file_bytes = own_bytes(&path);
        }
    }

    /// Makes the file of a freed segment the reserve file, if that is better than the present one. Returns false if it
    /// has left the file untouched.
    pub(super) fn keep_as_reserve_file(&mut self, freed: &Path) -> io::Result<bool> {
        let wanted = self.wanted_reserve_file_bytes();
        if self.reserve_file_bytes >= wanted || own_bytes(freed) < wanted {
            return Ok(false);
        }
        // The file may stay for long, so the deleted records are erased now.
        if self.erase(freed, wanted).is_err() {
            // It may be partly erased, so it must not be recycled under its old fingerprints.
            return self.remove_in_steps(freed).map(|()| true);
        }
        std::fs::rename(freed, self.reserve_file())?;
        self.reserve_file_bytes = wanted;
        Ok(true)
    }

    /// Turns the reserve file, or else the kept spare, into the file of a reserve segment. Needs no free block.
    pub(super) fn take_reserve_file(&mut self) -> io::Result<Spare> {
        // A copy of the directory may have linked the files since they were last looked at.
        self.find_held_files();
        let source = if self.has_reserve_file() {
            self.reserve_file()
        } else {
            self.kept_spare()
        };
        let bytes = own_bytes(&source).min(self.wanted_reserve_file_bytes());
        if bytes < LEAST_BYTES {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let file = self.erase(&source, bytes)?;
        let path = self.next_spare_path();
        std::fs::rename(&source, &path)?;
        self.find_held_files();
        let grown = file.set_len(self.config.segment_bytes);
        if let Err(error) = grown.and_then(|()| file.sync_all()) {
            drop(std::fs::remove_file(&path));
            return Err(error);
        }
        Ok(Spare {
            path,
            content: Content::Holes {
                allocated_bytes: bytes,
            },
        })
    }

    /// Leaves `bytes` of zeros in a file. They are written, because `fallocate` may first return the blocks.
    fn erase(&self, path: &Path, bytes: u64) -> io::Result<File> {
        let file = self.open(path, false, false)?;
        write_aligned(&file, 0, &vec![0; bytes as usize])?;
        file.set_len(bytes)?;
        Ok(file)
    }

    /// Returns false if there is no kept spare.
    pub(super) fn remove_kept_spare(&mut self) -> bool {
        if std::mem::take(&mut self.kept_spare_bytes) == 0 {
            return false;
        }
        std::fs::remove_file(self.kept_spare()).is_ok()
    }
}
