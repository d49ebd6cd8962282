//! Frees a segment: records it in the `freed` file (the list of freed segments), then recycles or removes its file.
//!
//! The new list needs space before the segment returns any. On a disk without a free block it is written into the
//! *spare list*, a file that is kept for this.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::recycling::OldFile;
use super::{FreeRequest, NameFault, PoolEvent, Worker};
use crate::atomic_file::{lacks_space, overwrite, write_and_rename};

/// Room for about 1,300 runs of freed segments.
pub(super) const SPARE_LIST_BYTES: usize = 64 << 10;

impl Worker {
    fn spare_list(&self) -> PathBuf {
        self.config.data_dir.layout.spare_list(self.config.core)
    }

    /// If this fails, the next freed segment becomes the spare list.
    pub(super) fn prepare_spare_list(&mut self) {
        self.has_spare_list = overwrite(&self.spare_list(), &vec![0; SPARE_LIST_BYTES]).is_ok();
    }

    pub(super) fn free_segment(&mut self, request: &FreeRequest) {
        if let Err(fault) = self.store_freed_list(&request.record) {
            self.gauges.free_failures.fetch_add(1, Ordering::Relaxed);
            return match fault {
                NameFault::File(error) | NameFault::Taken(error) => {
                    self.warn_of_owed_space(request.seq, "freed", &error);
                    self.notify(PoolEvent::NotFreed);
                }
                NameFault::Directory(error) => self.on_directory_error(&error),
            };
        }
        if let Err(error) = self.reuse_or_remove(request.seq) {
            // The segment is recorded as freed, so the next start removes its file.
            self.gauges.free_failures.fetch_add(1, Ordering::Relaxed);
            tracing::error!(core = self.config.core, segment = request.seq, %error, "the file of a freed segment stays until the next start");
        }
        let bytes = self.config.segment_bytes;
        self.gauges.upkeep_cost.fetch_add(bytes, Ordering::Relaxed);
        self.notify(PoolEvent::Freed { seq: request.seq });
    }

    fn store_freed_list(&mut self, record: &[u8]) -> Result<(), NameFault> {
        let path = self.config.data_dir.layout.freed(self.config.core);
        let mut stored = write_and_rename(&path, record, None);
        if stored.as_ref().is_err_and(lacks_space) {
            stored = self.store_in_spare_list(&path, record);
        }
        // A file system that copies on write needs new blocks even for the spare list.
        if stored.as_ref().is_err_and(lacks_space) && self.remove_spare() {
            stored = write_and_rename(&path, record, None);
        }
        stored.map_err(NameFault::File)?;
        self.sync_directory().map_err(NameFault::Directory)
    }

    fn store_in_spare_list(&mut self, path: &Path, record: &[u8]) -> io::Result<()> {
        self.has_spare_list = false;
        overwrite(&self.spare_list(), record)?.sync_all()?;
        std::fs::rename(self.spare_list(), path)
    }

    /// Recycles a freed segment's file as a spare, or removes it. Neither needs a sync: recovery removes any segment
    /// that is recorded as freed.
    fn reuse_or_remove(&mut self, seq: u64) -> io::Result<()> {
        let path = self.config.data_dir.layout.segment(self.config.core, seq);
        let fingerprints = self.take_fingerprints(seq);
        // Blocks that pass through the file system may be taken by whatever has filled the disk.
        let is_only_name = path.metadata()?.nlink() == 1;
        if !self.has_spare_list && is_only_name && std::fs::rename(&path, self.spare_list()).is_ok()
        {
            self.prepare_spare_list();
            if !self.has_spare_list {
                // The few blocks of a short segment still take the next list.
                let file = File::options().write(true).open(self.spare_list())?;
                file.set_len(file.metadata()?.len().min(SPARE_LIST_BYTES as u64))?;
            }
            return Ok(());
        }
        if self.keep_as_reserve_file(&path)? {
            return Ok(());
        }
        // If free space has fallen well below the reserve, remove the file instead of recycling it.
        let least_free = self.config.reserve_bytes.min(self.config.segment_bytes) / 4 * 3;
        if !self.wants_file(&path, least_free)? {
            return self.remove_in_steps(&path);
        }
        let spare = self.next_spare_path();
        std::fs::rename(&path, &spare)?;
        self.recycle(OldFile {
            path: spare,
            fingerprints,
        });
        Ok(())
    }
}
