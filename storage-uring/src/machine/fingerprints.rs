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
