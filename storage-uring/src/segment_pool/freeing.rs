//! Frees a segment: records it in the `freed` file (the list of freed segments), then recycles or removes its file.

use std::io::{self};
use std::os::unix::fs::MetadataExt;
use std::sync::atomic::Ordering;

use super::{FreeRequest, NameFault, PoolEvent, Worker};
use crate::atomic_file::write_and_rename;

impl Worker {
    pub(super) fn free_segment(&mut self, request: &FreeRequest) {
        if let Err(fault) = self.store_freed_list(&request.record) {
            self.gauges.free_failures.fetch_add(1, Ordering::Relaxed);
            return match fault {
                NameFault::File(error) | NameFault::Taken(error) => {
                    tracing::warn!(core = self.config.core, segment = request.seq, %error, "a segment cannot be freed yet");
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
        write_and_rename(&path, record, None).map_err(NameFault::File)?;
        self.sync_directory().map_err(NameFault::Directory)
    }

    /// Recycles a freed segment's file as a spare, or removes it. Neither needs a sync: recovery removes any segment
    /// that is recorded as freed.
    fn reuse_or_remove(&mut self, seq: u64) -> io::Result<()> {
        let path = self.config.data_dir.layout.segment(self.config.core, seq);
        let is_wanted = self.spares.len() + self.used.len() < self.config.spares.max(1);
        let (found, wanted) = (std::fs::metadata(&path)?, self.config.segment_bytes);
        // Do not recycle a sparse file that was created on a full disk: filling its holes would use up the reserve.
        let is_whole = found.len() == wanted && found.blocks() * 512 >= wanted;
        // If free space has fallen well below the reserve, remove the file instead of recycling it.
        let is_short = self.free_bytes()? < self.config.reserve_bytes.min(wanted) / 4 * 3;
        if !is_wanted || !is_whole || is_short {
            return std::fs::remove_file(&path);
        }
        let spare = self.next_spare_path();
        std::fs::rename(&path, &spare)?;
        self.used.push(spare);
        Ok(())
    }
}
