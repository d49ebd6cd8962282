//! Creates spares, and turns a spare into the core's next segment.

use std::fs::File;
use std::io;
use std::path::PathBuf;
use std::sync::atomic::Ordering;
use std::time::Instant;

use super::files::{rename_to_new, write_aligned};
use super::fill::LARGE_COMMIT_BYTES;
use super::{NameFault, PoolEvent, TICK, Worker};
use crate::atomic_file::lacks_space;
use crate::datadir::SEQUENCE_MAX;
use crate::format::reuse::Fingerprints;
use crate::format::segment::SegmentHeader;
use crate::machine::RESERVE_FLOOR_BYTES;

/// A synced file that is ready to become a segment.
pub(super) struct Spare {
    pub path: PathBuf,
    pub content: Content,
}

pub(super) enum Content {
    Zeros,
    /// The disk is full, so the file is sparse, and its writes beyond `allocated_bytes` take their space from the
    /// reserve.
    Holes {
        allocated_bytes: u64,
    },
    /// What a former segment held, followed by these fingerprints of it.
    Old(Fingerprints),
}

impl Worker {
    /// Files are made ahead of a request only to take their zeros in time. That is pointless while freed files come back,
    /// or commits are large.
    pub(super) fn has_to_make_spares(&mut self) -> bool {
        let is_large = self.meter.commit_bytes(Instant::now(), &self.gauges) >= LARGE_COMMIT_BYTES;
        let awaits_file = self.expected_files > 0 && self.to_erase.is_empty();
        // Only another attempt shows that a full disk has space again.
        let is_full = self.gauges.no_space.load(Ordering::Relaxed);
        let works_ahead = is_full || !(is_large || awaits_file);
        self.pending > 0 || (works_ahead && self.refill.wants(self.spares.len()))
    }

    pub(super) fn push_spare(&mut self, spare: Spare) {
        let from_reserve = matches!(spare.content, Content::Holes { .. });
        self.gauges.no_space.store(from_reserve, Ordering::Relaxed);
        if from_reserve {
            self.note_shortage(&io::Error::from_raw_os_error(libc::ENOSPC));
        } else {
            // Nothing tells that a quota was raised, so it counts only until the core has a file to go on with.
            self.is_over_quota = false;
        }
        self.spares.push_back(spare);
        self.update_spares_gauge();
    }

    pub(super) fn add_spare(&mut self) {
        match self.make_spare() {
            Ok(spare) => self.push_spare(spare),
            Err(_) if self.stopped => {}
            Err(error) => {
                self.note_shortage(&error);
                self.gauges.no_space.store(true, Ordering::Relaxed);
                if self.pending > 0 {
                    self.notify(PoolEvent::NoSpace);
                }
            }
        }
    }

    /// Gives up a spare, to make room for work that frees more. Returns false if there is none.
    pub(super) fn remove_spare(&mut self) -> bool {
        let spare = self.take_spare_file();
        spare.is_some_and(|path| std::fs::remove_file(path).is_ok())
    }

    /// Takes the kept spare, or else the file that would become a segment last.
    pub(super) fn take_spare_file(&mut self) -> Option<PathBuf> {
        if std::mem::take(&mut self.kept_spare_bytes) > 0 {
            return Some(self.kept_spare());
        }
        let spare = self
            .to_erase
            .pop()
            .or_else(|| Some(self.spares.pop_back()?.path));
        self.update_spares_gauge();
        spare
    }

    fn remove_kept_spare(&mut self) {
        if std::mem::take(&mut self.kept_spare_bytes) > 0 {
            // If this fails, the next start keeps or removes the file.
            drop(std::fs::remove_file(self.kept_spare()));
        }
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

    fn make_spare(&mut self) -> io::Result<Spare> {
        let is_first = self.gauges.segments_made.load(Ordering::Relaxed) == 0;
        let needs_reserve = self.pending > 0
            && self.spares.is_empty()
            && (is_first || self.gauges.take_need_of_reserve());
        let sparse_from_bytes = if !needs_reserve {
            None
        } else if !is_first {
            Some(RESERVE_FLOOR_BYTES)
        } else if self.has_reserve_file() {
            // Without its first segment a run can store no trim, so that one must not depend on free space.
            None
        } else {
            Some(RESERVE_FLOOR_BYTES / 8)
        };
        match self.make_file(sparse_from_bytes) {
            Err(error) if needs_reserve && lacks_space(&error) => self.take_reserve_file(),
            made => made,
        }
    }

    /// On a full disk, the file is sparse if `sparse_from_bytes` are free.
    fn make_file(&mut self, sparse_from_bytes: Option<u64>) -> io::Result<Spare> {
        let used = self.to_erase.pop();
        let is_used = used.is_some();
        let content = if is_used {
            Content::Zeros
        } else {
            self.affordable_content(sparse_from_bytes)?
        };
        let path = used.unwrap_or_else(|| self.next_spare_path());
        let made = self.open(&path, !is_used, false).and_then(|file| {
            if matches!(content, Content::Holes { .. }) {
                file.set_len(self.config.segment_bytes)?;
                file.sync_all()
            } else {
                self.fill(&file)
            }
        });
        if let Err(error) = &made {
            self.is_over_quota = error.kind() == io::ErrorKind::QuotaExceeded;
            drop(std::fs::remove_file(&path));
        } else if is_used {
            self.gauges
                .segments_recycled
                .fetch_add(1, Ordering::Relaxed);
        } else if matches!(content, Content::Zeros) {
            // Only now, because the free space says nothing of inodes or a quota.
            self.remove_kept_spare();
        }
        made.map(|()| Spare { path, content })
    }

    pub(super) fn has_space_for_segment(&self, free_bytes: u64) -> bool {
        let config = &self.config;
        let needed = config.segment_bytes.saturating_add(config.reserve_bytes);
        free_bytes.saturating_add(self.kept_spare_bytes) >= needed
    }

    /// What the free space allows a new file to hold.
    fn affordable_content(&mut self, sparse_from_bytes: Option<u64>) -> io::Result<Content> {
        let free = self.free_bytes()?;
        if self.has_space_for_segment(free) {
            if !self.has_space_for_segment(free.saturating_sub(self.kept_spare_bytes)) {
                self.remove_kept_spare();
            }
            Ok(Content::Zeros)
        } else if sparse_from_bytes.is_some_and(|least| free >= least) {
            Ok(Content::Holes { allocated_bytes: 0 })
        } else {
            Err(io::Error::from_raw_os_error(libc::ENOSPC))
        }
    }

    pub(super) fn hand_over(&mut self) {
        let Some(spare) = self.spares.pop_front() else {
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
                self.expected_files = self.expected_files.saturating_sub(1);
                let from_reserve = matches!(spare.content, Content::Holes { .. });
                if let Content::Holes { allocated_bytes } = spare.content {
                    let gauge = &self.gauges.reserve_allocated_bytes;
                    gauge.store(allocated_bytes, Ordering::Relaxed);
                }
                self.send_fingerprints(spare.content);
                self.notify(PoolEvent::Segment {
                    seq,
                    file,
                    from_reserve,
                });
            }
            Err(NameFault::File(error)) => {
                self.note_shortage(&error);
                drop(std::fs::remove_file(&spare.path));
                std::thread::sleep(TICK);
            }
            Err(NameFault::Taken(error)) => {
                drop(std::fs::remove_file(&spare.path));
                self.notify(PoolEvent::Failed(format!(
                    "segment {seq:016x} cannot get its name: {error}; nobody but the broker may make files in the \
                     directory of its core log: move what has that name elsewhere and restart"
                )));
                self.stopped = true;
            }
            Err(NameFault::Directory(error)) => self.on_directory_error(&error),
        }
    }

    fn send_fingerprints(&self, content: Content) {
        if let Some(queue) = &self.fingerprints {
            // This fails only if the core has ended.
            drop(queue.send(match content {
                Content::Zeros | Content::Holes { .. } => {
                    Fingerprints::of_zeros(self.config.segment_bytes)
                }
                Content::Old(fingerprints) => fingerprints,
            }));
        }
    }

    fn name_segment(&mut self, spare: &Spare, seq: u64) -> Result<File, NameFault> {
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
            let file = self.open(&spare.path, false, self.config.o_dsync)?;
            let block = match spare.content {
                Content::Zeros | Content::Holes { .. } => header.encode(),
                Content::Old(_) => header.encode_reused(),
            };
            write_aligned(&file, 0, &block)?;
            if !self.config.o_dsync {
                file.sync_data()?;
            }
            if seq > SEQUENCE_MAX {
                let reason = "no number is left for another segment";
                return Err(io::Error::new(io::ErrorKind::AlreadyExists, reason));
            }
            rename_to_new(&spare.path, &path).map(|()| file)
        };
        let file = named().map_err(|error| match error.kind() {
            // Fatal, because a retry would hit the same name: another process has created it, or no sequence is left.
            io::ErrorKind::AlreadyExists => NameFault::Taken(error),
            _ => NameFault::File(error),
        })?;
        self.sync_directory().map_err(NameFault::Directory)?;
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
