//! The disk space that a core holds as files, so that it can free more when another program has taken every block.
//!
//! Blocks that pass through the file system may go to whatever has filled the disk, or to the blocks that ext4 reserves
//! for root, and on a full XFS no file can be created. So these *held files* exist beforehand, change their use only by
//! a rename, and are replaced by the files of freed segments:
//!
//! - A *reserve file* becomes a reserve segment, for the trims and events that free space. Every start needs a new
//!   segment, so a core has small reserve files beside its large one.
//! - The *spare list* takes the next list of freed segments (`freeing`).
//! - The *kept spare* is a segment's file, into which a segment can be rewritten (`rewriting`).
//!
//! A held file counts only with the blocks that it owns (`own_blocks`).

use std::fs::File;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use super::Worker;
use super::files::write_aligned;
use super::spares::{Content, Spare};
use crate::datadir::{Layout, SMALL_RESERVE_FILES};
use crate::format::ALIGN;
use crate::machine::RESERVE_FLOOR_BYTES;
use crate::own_blocks::{allocate_own, own_bytes};

/// Room for about a thousand small commits.
const RESERVE_FILE_BYTES: u64 = RESERVE_FLOOR_BYTES;
/// A smaller reserve file would not last for the commits of a start.
const LEAST_BYTES: u64 = 64 << 10;
/// Room for about 1,300 runs of freed segments.
const SPARE_LIST_BYTES: u64 = 64 << 10;
/// How often the held files are checked. A copy of the directory may come to share them while the broker runs.
const CHECK_PERIOD: Duration = Duration::from_secs(10);

fn whole_blocks(bytes: u64) -> u64 {
    bytes - bytes % ALIGN as u64
}

/// Replaces the large reserve file and the spare list if they were used, as far as there is space. Recovery calls this
/// right after it has shortened the previous run's last segment. If another program gets those blocks first, the start
/// takes a small reserve file.
pub(crate) fn restore_held_files(layout: &Layout, core: u16) {
    // The spare list comes first, because the reserve file takes all that is left.
    drop(allocate_own(&layout.spare_list(core), SPARE_LIST_BYTES));
    let path = layout.reserve_file(core);
    let mut bytes = RESERVE_FILE_BYTES;
    if own_bytes(&path) >= LEAST_BYTES {
        return;
    }
    while bytes >= LEAST_BYTES && allocate_own(&path, bytes).is_err() {
        bytes -= LEAST_BYTES;
    }
}

/// Makes an unused reserve segment a reserve file again. Returns false for any other file.
pub(crate) fn return_to_reserve(layout: &Layout, core: u16, segment: &Path) -> bool {
    let bytes = own_bytes(segment);
    let is_sparse = segment.metadata().is_ok_and(|file| bytes < file.len());
    if !is_sparse || !(LEAST_BYTES..=RESERVE_FILE_BYTES).contains(&bytes) {
        return false;
    }
    let mut places = layout.reserve_files(core);
    let place = places.find(|place| own_bytes(place) < LEAST_BYTES);
    let Some(place) = place.filter(|place| std::fs::rename(segment, place).is_ok()) else {
        return false;
    };
    // The hole at its end does no harm if this fails.
    let file = File::options().write(true).open(place);
    drop(file.and_then(|file| file.set_len(bytes)));
    true
}

impl Worker {
    pub(super) fn kept_spare(&self) -> PathBuf {
        self.config.data_dir.layout.kept_spare(self.config.core)
    }

    pub(super) fn large_reserve_file_bytes(&self) -> u64 {
        RESERVE_FILE_BYTES.min(whole_blocks(self.config.segment_bytes / 2))
    }

    /// Each reserve file with its full size, the large one first. The small ones together are as large.
    fn reserve_files(&self) -> impl Iterator<Item = (PathBuf, u64)> + use<> {
        let large = self.large_reserve_file_bytes();
        let small = whole_blocks(large / SMALL_RESERVE_FILES as u64).max(LEAST_BYTES);
        let sizes = std::iter::repeat_n(small, (large / small) as usize);
        let layout = &self.config.data_dir.layout;
        let paths = Vec::from_iter(layout.reserve_files(self.config.core));
        paths.into_iter().zip(std::iter::once(large).chain(sizes))
    }

    fn first_reserve_file(&self) -> Option<PathBuf> {
        let mut paths = self.reserve_files().map(|(path, _)| path);
        paths.find(|path| own_bytes(path) >= LEAST_BYTES)
    }

    pub(super) fn has_reserve_file(&self) -> bool {
        self.first_reserve_file().is_some()
    }

    /// Makes the reserve files and the spare list whole again, once the disk can spare the space.
    pub(super) fn replenish(&mut self) {
        let needed = self.large_reserve_file_bytes() + RESERVE_FLOOR_BYTES;
        let is_due = (self.held_checked_at).is_none_or(|at| at.elapsed() >= CHECK_PERIOD);
        if !is_due || self.gauges.free_bytes.load(Ordering::Relaxed) < needed {
            return;
        }
        self.held_checked_at = Some(Instant::now());
        let mut last = None;
        let list = (self.spare_list(), SPARE_LIST_BYTES);
        for (path, bytes) in std::iter::once(list).chain(self.reserve_files()) {
            if own_bytes(&path) < bytes {
                // After a failure, the next check tries again.
                last = allocate_own(&path, bytes).ok().or(last);
            }
        }
        // One sync commits the file system's journal, and so the earlier files too.
        drop(last.map(|file| file.sync_all()));
    }

    /// Makes the file of a freed segment a held file that is missing. Returns false if it has left the file untouched.
    pub(super) fn keep_as_held_file(&mut self, freed: &Path) -> io::Result<bool> {
        let freed_bytes = whole_blocks(own_bytes(freed));
        let list = self.spare_list();
        if freed_bytes > 0 && own_bytes(&list) == 0 {
            return self.hold(freed, &list, freed_bytes.min(SPARE_LIST_BYTES));
        }
        let least = |bytes: u64| bytes.min(freed_bytes);
        let is_bettered = |(path, bytes): &(PathBuf, u64)| {
            freed_bytes >= LEAST_BYTES && own_bytes(path) < least(*bytes)
        };
        let missing = self.reserve_files().find(is_bettered);
        // A rewrite cannot do without the kept spare, while a start needs only one of the reserve files.
        if self.has_reserve_file() && self.keep_for_rewrite(freed)? {
            return Ok(true);
        }
        missing.map_or(Ok(false), |(path, bytes)| {
            self.hold(freed, &path, least(bytes))
        })
    }

    fn hold(&mut self, freed: &Path, place: &Path, bytes: u64) -> io::Result<bool> {
        // The file may stay for long, so the deleted records are erased now.
        if self.erase(freed, bytes).is_err() {
            // It may be partly erased, so it must not be recycled under its old fingerprints.
            return self.remove_in_steps(freed).map(|()| true);
        }
        std::fs::rename(freed, place).map(|()| true)
    }

    /// Makes a segment's former file the kept spare, if a rewrite would find no other room.
    pub(super) fn keep_for_rewrite(&mut self, old: &Path) -> io::Result<bool> {
        // A rewrite copies at most half a segment.
        let wanted = self.config.segment_bytes / 2;
        let has_room = self.free_bytes()? >= wanted
            || self.kept_spare_bytes >= wanted
            || self.spares.len() + self.to_erase.len() > 0;
        let bytes = if has_room { 0 } else { own_bytes(old) };
        if bytes <= self.kept_spare_bytes.max(self.large_reserve_file_bytes()) {
            return Ok(false);
        }
        std::fs::rename(old, self.kept_spare())?;
        self.kept_spare_bytes = bytes;
        Ok(true)
    }

    /// Turns a reserve file, or else the kept spare, into the file of a reserve segment. Needs no free block.
    pub(super) fn take_reserve_file(&mut self) -> io::Result<Spare> {
        let source = self.first_reserve_file();
        let source = source.unwrap_or_else(|| self.kept_spare());
        let bytes = whole_blocks(own_bytes(&source)).min(self.large_reserve_file_bytes());
        if bytes < LEAST_BYTES {
            return Err(io::Error::from_raw_os_error(libc::ENOSPC));
        }
        let file = self.erase(&source, bytes)?;
        let path = self.next_spare_path();
        std::fs::rename(&source, &path)?;
        self.held_checked_at = None;
        self.kept_spare_bytes = own_bytes(&self.kept_spare());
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
}
