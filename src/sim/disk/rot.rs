//! Damage to single records, which the images of the logs do not show.

use storage_uring::ReadError;
use storage_uring::sim::violation::broken;

use super::machine::Disk;
use super::{Journal, LogImage, LogKey};

/// The repair, readers and other replicas each meet a damaged extent at a few offsets, however many records it has.
const MAX_FAILED_READS: usize = 24;

impl Disk {
    /// Checks I78.
    pub(super) fn count_failed_read(&mut self, from: u64, error: &ReadError) {
        if let ReadError::Damaged {
            segment, position, ..
        } = *error
        {
            let offsets = self.failed_reads.entry((segment, position)).or_default();
            offsets.insert(from);
            if offsets.len() > MAX_FAILED_READS {
                broken(
                    78,
                    format_args!("one extent is read for each of {offsets:?}: {error}"),
                );
            }
        }
    }

    pub(super) fn undo_rot(&mut self) {
        for (segment, at) in std::mem::take(&mut self.flipped) {
            self.sim
                .durable
                .get_mut(&segment)
                .expect("no segment is freed")[at] ^= 1;
        }
    }

    /// Whether the log ends like `image`, and has its records as far as they are readable.
    pub(super) fn is_damaged_copy(&mut self, key: LogKey, image: &LogImage) -> bool {
        let Some(log) = self.find(key) else {
            return false;
        };
        self.sim.machine.durable_tail(log) == image.tail()
            && (image.base..).zip(&image.records).all(|(offset, record)| {
                self.sim
                    .read(log, offset, 1)
                    .map_or(true, |it| it.records.first() == Some(record))
            })
    }
}

impl Journal {
    /// Damages a record, or takes that damage back.
    pub(crate) fn flip_record(&self, key: LogKey, offset: u64) {
        let mut disk = self.storage.disk();
        if let Some(byte) = disk
            .find(key)
            .and_then(|log| disk.sim.flip_record(log, offset))
        {
            disk.flipped.push(byte);
            disk.rotten.insert(key);
        }
    }

    pub(crate) fn refuse_patches(&self, key: Option<LogKey>) {
        self.storage.disk().unpatchable = key;
    }

    pub(crate) fn undo_rot(&self) {
        self.storage.disk().undo_rot();
    }

    pub(crate) fn is_readable(&self, key: LogKey, offset: u64) -> bool {
        let disk = self.storage.disk();
        disk.find(key)
            .is_some_and(|log| disk.sim.is_readable(log, offset))
    }

    /// Reads a record, so that the storage learns of its damage.
    pub(crate) fn scrub(&self, key: LogKey, offset: u64) {
        let mut disk = self.storage.disk();
        if let Some(log) = disk.find(key) {
            drop(disk.sim.read(log, offset, 1));
        }
    }
}
