//! Frees a segment: records it in the `freed` file (the list of freed segments), then recycles or removes its file.
//!
//! The new list needs space before the segment returns any. On a disk without a free block it is written into the
//! *spare list*, a file that is kept for this, and which then trades places with the old list.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::recycling::OldFile;
use super::{FreeRequest, NameFault, PoolEvent, Worker};
use crate::atomic_file::{exchange_with_spare, lacks_space, write_and_rename};

impl Worker {
    pub(super) fn spare_list(&self) -> PathBuf {
        self.config.data_dir.layout.spare_list(self.config.core)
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
        let spare = self.spare_list();
        let layout = &self.config.data_dir.layout;
        layout.provide_spare(self.config.core, &spare, record.len() as u64);
        self.held_checked_at = None;
        exchange_with_spare(path, record, &spare)
    }

    /// Recycles a freed segment's file as a spare, or removes it. Neither needs a sync: recovery removes any segment
    /// that is recorded as freed.
    fn reuse_or_remove(&mut self, seq: u64) -> io::Result<()> {
        let path = self.config.data_dir.layout.segment(self.config.core, seq);
        let fingerprints = self.take_fingerprints(seq);
        if self.keep_as_held_file(&path)? {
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
