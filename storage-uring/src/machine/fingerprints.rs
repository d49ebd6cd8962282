//! Keeps the [`Fingerprints`] of the segments being written, so that their files can be reused without being read or
//! erased.
//!
//! Invariant: the fingerprints that the driver gets back are those of the file's durable content.

use super::CommitMachine;
use crate::format::reuse::Fingerprints;

impl CommitMachine {
    /// Says what the file of a ready segment holds. Without this it must hold zeros, and cannot be reused as it is.
    pub(crate) fn on_fingerprints(&mut self, segment: u64, fingerprints: Fingerprints) {
        self.fingerprints.insert(segment, fingerprints);
    }

    /// Makes the core keep fingerprints from its next segment on, at the latest. Call it when a log gets a retention
    /// limit, or a file is released. Until then the core may keep all its files forever, and spares itself the hashing.
    pub(crate) fn expect_reuse(&mut self) {
        self.expects_reuse = true;
    }

    /// Records that a sealed and padded group of `used` bytes is written at `position`, and completes its header if the
    /// segment is a reused one.
    pub(super) fn fingerprint_group(
        &mut self,
        segment: u64,
        position: u64,
        group: &mut [u8],
        used: usize,
    ) {
        let Some(fingerprints) = self.fingerprints.get_mut(&segment) else {
            return;
        };
        if self.expects_reuse || fingerprints.is_reused() {
            fingerprints.on_group(&self.config.uuid, position, group, used);
        } else {
            self.fingerprints.remove(&segment);
        }
    }

    /// A segment that takes no more writes, and what its file holds now.
    pub(crate) fn poll_fingerprints(&mut self) -> Option<(u64, Fingerprints)> {
        let oldest = self.fingerprints.first_entry()?;
        (*oldest.key() < self.durable_segment).then(|| oldest.remove_entry())
    }

    /// After an undo, nobody knows which sectors were stored. The segments concerned take no more groups.
    pub(super) fn forget_fingerprints_from(&mut self, flight: usize) {
        for undone in self.flights.iter().skip(flight) {
            self.fingerprints.remove(&undone.segment);
        }
    }
}
