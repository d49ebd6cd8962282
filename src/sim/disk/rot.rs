//! Damage to single records, which the images of the logs do not show.

use super::machine::Disk;
use super::{Journal, LogImage, LogKey};

impl Disk {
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
