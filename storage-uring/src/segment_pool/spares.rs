//! Creates spares, and turns a spare into the core's next segment.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::files::rename_to_new;
use super::{NameFault, PoolEvent, Worker, TICK};
use crate::datadir::SEQUENCE_MAX;
use crate::format::segment::SegmentHeader;
use crate::format::ALIGN;
use crate::machine::RESERVE_FLOOR_BYTES;
use crate::slab::SlabWriter;

impl Worker {
    pub(super) fn has_to_make_spares(&mut self) -> bool {
        self.refill.wants(self.spares.len()) || self.pending > 0
    }

    pub(super) fn add_spare(&mut self) {
        match self.make_spare() {
            Ok(path) => {
                self.spares.push(path);
                self.gauges
                    .no_space
                    .store(self.is_from_reserve, Ordering::Relaxed);
                if self.is_from_reserve {
                    self.note_shortage(&io::Error::from_raw_os_error(libc::ENOSPC));
                }
            }
            Err(_) if self.stopped => {}
            Err(error) => {
                self.note_shortage(&error);
                self.gauges.no_space.store(true, Ordering::Relaxed);
                if self.pending > 0 {
                    self.notify(PoolEvent::NoSpace);
                }
            }
        }
        self.update_spares_gauge();
    }

    /// Gives up a spare, to make room for work that frees more. Returns false if there is none.
    pub(super) fn remove_spare(&mut self) -> bool {
        let spare = self.used.pop().or_else(|| self.spares.pop());
        self.update_spares_gauge();
        spare.is_some_and(|path| std::fs::remove_file(path).is_ok())
    }

    fn update_spares_gauge(&self) {
        self.gauges
            .spares
            .store(self.spares.len() as u64, Ordering::Relaxed);
    }

    pub(super) fn next_spare_path(&mut self) -> PathBuf {
        let dir = self.config.data_dir.layout.core(self.config.core);
        let path = dir.join(format!("spare-{:08x}.fxs", self.next_spare));
        self.next_spare += 1;
        path
    }

    fn make_spare(&mut self) -> io::Result<PathBuf> {
        let used = self.used.pop();
        let is_used = used.is_some();
        let path = match used {
            Some(path) => {
                self.is_from_reserve = false;
                path
            }
            None => {
                let free = self.free_bytes()?;
                let wanted = self.config.segment_bytes;
                let is_tight = free < wanted.saturating_add(self.config.reserve_bytes);
                if is_tight && !self.may_use_reserve(free) {
                    return Err(io::Error::from_raw_os_error(libc::ENOSPC));
                }
                self.is_from_reserve = is_tight;
                self.next_spare_path()
            }
        };
        let made = self
            .open(&path, !is_used, false)
            .and_then(|file| match self.is_from_reserve {
                true => file
                    .set_len(self.config.segment_bytes)
                    .and_then(|()| file.sync_all()),
                false => self.fill(&file),
            });
        if made.is_err() {
            drop(std::fs::remove_file(&path));
        } else if is_used {
            self.gauges
                .segments_recycled
                .fetch_add(1, Ordering::Relaxed);
        }
        made.map(|()| path)
    }

    fn may_use_reserve(&self, free: u64) -> bool {
        let gauges = &self.gauges;
        // A run's first segment may use more of the reserve: without a segment, no trim can be stored to free space.
        let floor = match gauges.segments_made.load(Ordering::Relaxed) {
            0 => RESERVE_FLOOR_BYTES / 8,
            _ if self.pending > 0 && gauges.needs_reserve.swap(false, Ordering::Relaxed) => {
                RESERVE_FLOOR_BYTES
            }
            _ => return false,
        };
        self.spares.is_empty() && free >= floor
    }

    pub(super) fn hand_over(&mut self) {
        let Some(spare) = self.spares.pop() else {
            return;
        };
        self.update_spares_gauge();
        // A busy thread never waits a whole `TICK`.
        self.check_free_space();
        let seq = self.next_seq;
        match self.name_segment(&spare, seq) {
            Ok(file) => {
                self.next_seq += 1;
                // Sync the end marker only for this run's first segment. A later marker becomes durable when the
                // directory is synced for the next segment.
                self.advance_marker(seq == self.config.first_seq);
                self.pending -= 1;
                self.gauges.segments_made.fetch_add(1, Ordering::Relaxed);
                let from_reserve = std::mem::take(&mut self.is_from_reserve);
                self.notify(PoolEvent::Segment {
                    seq,
                    file,
                    from_reserve,
                });
            }
            Err(NameFault::File(error)) => {
                self.note_shortage(&error);
                drop(std::fs::remove_file(&spare));
                std::thread::sleep(TICK);
            }
            Err(NameFault::Taken(error)) => {
                drop(std::fs::remove_file(&spare));
                self.notify(PoolEvent::Failed(format!(
                    "segment {seq:016x} cannot get its name: {error}; nobody but the broker may make files in the \
                     directory of its core log: move what has that name elsewhere and restart"
                )));
                self.stopped = true;
            }
            Err(NameFault::Directory(error)) => self.on_directory_error(&error),
        }
    }

    fn name_segment(&mut self, spare: &Path, seq: u64) -> Result<File, NameFault> {
        let header = SegmentHeader {
            uuid: self.config.data_dir.meta.uuid,
            core: self.config.core,
            core_count: self.config.data_dir.placement_id(self.config.core_count),
            seq,
            boot_epoch: self.config.data_dir.meta.boot_epoch,
            segment_bytes: self.config.segment_bytes,
            rewritten: None,
        };
        let path = self.config.data_dir.layout.segment(self.config.core, seq);
        let named = || -> io::Result<File> {
            let file = self.open(spare, false, self.config.o_dsync)?;
            let mut block = SlabWriter::new(ALIGN);
            block.tail()[..ALIGN].copy_from_slice(&header.encode());
            file.write_all_at(&block.tail()[..ALIGN], 0)?;
            if !self.config.o_dsync {
                file.sync_data()?;
            }
            if seq > SEQUENCE_MAX {
                let reason = "no number is left for another segment";
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
            }
            rename_to_new(spare, &path).map(|()| file)
        };
        let file = named().map_err(|error| match error.kind() {
            // Fatal, because a retry would hit the same name: another process has created it, or no sequence is left.
            io::ErrorKind::AlreadyExists => NameFault::Taken(error),
            _ => NameFault::File(error),
        })?;
        let started = Instant::now();
        self.sync_directory().map_err(NameFault::Directory)?;
        self.device.on_journal_commit(started.elapsed());
        Ok(file)
    }
}

/// Hysteresis for creating spares: starts at fewer than `below` spares, and stops at `full`. Zeroing competes with
/// commits for the device, so a burst that the existing spares cover should not trigger it.
pub(super) struct Refill {
    below: usize,
    full: usize,
    is_on: bool,
}

impl Refill {
    pub(super) fn new(below: usize, full: usize) -> Self {
        Self {
            below: below.max(1),
            full,
            is_on: true,
        }
    }

    pub(super) fn wants(&mut self, have: usize) -> bool {
        if have >= self.full {
            self.is_on = false;
        } else if have < self.below {
            self.is_on = true;
        }
        self.is_on
    }
}
