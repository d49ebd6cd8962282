//! What becomes of the file of a freed or rewritten segment: it is reused as it is, erased and reused, or removed.
//!
//! Invariant: the trailer of a reused file is durable before the file gets a segment's header and name.

use std::fs::File;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering;

use super::files::{is_unshared, write_aligned};
use super::spares::{Content, Spare};
use super::{READY_SEGMENTS, Worker};
use crate::disk_share::FOREGROUND_WEIGHT;
use crate::faults::FaultOp;
use crate::format::reuse::{self, Fingerprints};
use crate::own_blocks::own_bytes;
use crate::segment_index::fingerprints;

/// Discarding a block can take as long as writing it, and a commit may have to wait for one step.
pub(super) const REMOVAL_STEP_BYTES: u64 = 2 << 20;

/// A segment's former file, under the name of a spare.
pub(super) struct OldFile {
    pub path: PathBuf,
    pub fingerprints: Option<Fingerprints>,
}

impl Worker {
    /// Keeps the fingerprints of a sealed segment, unless that would take from the reserve.
    pub(super) fn store_fingerprints(&self, seq: u64, sealed: &Fingerprints) {
        let config = &self.config;
        let needed = config
            .reserve_bytes
            .saturating_add(sealed.table().len() as u64);
        if !self.free_bytes().is_ok_and(|free| free >= needed) {
            return;
        }
        if let Err(error) = fingerprints::store(&config.data_dir.layout, config.core, seq, sealed) {
            tracing::warn!(core = config.core, segment = seq, %error, "a segment's fingerprints cannot be stored, so its file will be erased before its next use");
        }
    }

    /// Removes a segment's stored fingerprints, and returns them if this thread's core can write over old content.
    pub(super) fn take_fingerprints(&self, seq: u64) -> Option<Fingerprints> {
        let config = &self.config;
        let layout = &config.data_dir.layout;
        let load = |_| fingerprints::load(layout, config.core, seq, config.segment_bytes);
        let found = self.fingerprints.as_ref().and_then(load);
        fingerprints::remove(layout, config.core, seq);
        found
    }

    /// Whether the file at `path` should become a spare. It should not while less than `least_free` bytes are free.
    pub(super) fn wants_file(&self, path: &Path, least_free: u64) -> io::Result<bool> {
        let file = std::fs::metadata(path)?;
        let bytes = self.config.segment_bytes;
        let fits = [bytes, reuse::file_bytes(bytes)].contains(&file.len());
        // Writing to holes, or to blocks that a copy shares, would use up the reserve. A hard link would lose its records.
        Ok(fits
            && own_bytes(path) >= file.len()
            && self.spares.len() + self.to_erase.len() < self.config.spares.max(1)
            && self.free_bytes()? >= least_free)
    }

    /// Makes a spare of the file at once if its content is known, and otherwise when it is needed.
    pub(super) fn recycle(&mut self, old: OldFile) {
        self.expected_files = self.config.spares + 1;
        let OldFile { path, fingerprints } = old;
        match fingerprints {
            Some(fingerprints) if self.write_trailer(&path, &fingerprints).is_ok() => {
                self.gauges
                    .segments_recycled
                    .fetch_add(1, Ordering::Relaxed);
                let content = Content::Old(fingerprints);
                self.push_spare(Spare { path, content });
            }
            _ => self.to_erase.push(path),
        }
    }

    fn write_trailer(&mut self, path: &Path, fingerprints: &Fingerprints) -> io::Result<()> {
        let file = self.open(path, false, false)?;
        write_aligned(&file, self.config.segment_bytes, &fingerprints.trailer())?;
        self.check_fault(FaultOp::SyncSpare)?;
        file.sync_data()
    }

    /// Disposes of the file that a rewrite has replaced. It holds live records, so it stays as it is for any process
    /// that still reads it.
    pub(super) fn release_replaced(&mut self, old: OldFile) -> io::Result<()> {
        let is_unread = File::open(&old.path).is_ok_and(|file| is_unshared(&file));
        if is_unread && self.keep_for_rewrite(&old.path)? {
            return Ok(());
        }
        let is_reusable = is_unread
            && old.fingerprints.is_some()
            && matches!(
                self.wants_file(&old.path, self.config.reserve_bytes),
                Ok(true)
            );
        if !is_reusable {
            return self.remove_in_steps(&old.path);
        }
        self.recycle(old);
        Ok(())
    }

    /// Removes a file, and returns its blocks in paced steps unless space or segments are short. Each step is synced,
    /// because a file system that discards blocks does so for a whole journal commit at once.
    pub(super) fn remove_in_steps(&mut self, path: &Path) -> io::Result<()> {
        let file = self.open(path, false, false);
        std::fs::remove_file(path)?;
        let Some(file) = file.ok().filter(is_unshared) else {
            return Ok(());
        };
        let found = file.metadata()?;
        let mut len = found.len();
        let mut share = self.begin_job();
        while len > REMOVAL_STEP_BYTES && found.nlink() == 0 && !self.must_hurry() {
            len -= REMOVAL_STEP_BYTES;
            if file.set_len(len).and_then(|()| file.sync_data()).is_err() {
                // Closing the file returns the rest.
                break;
            }
            // Space returns at least twice as fast as commits take it.
            self.end_step(&mut share, REMOVAL_STEP_BYTES, 2 * FOREGROUND_WEIGHT);
        }
        Ok(())
    }

    fn must_hurry(&self) -> bool {
        self.stopped
            || self.gauges.no_space.load(Ordering::Relaxed)
            || self.gauges.low_space.load(Ordering::Relaxed)
            || self.pending as u64 >= READY_SEGMENTS
    }
}
