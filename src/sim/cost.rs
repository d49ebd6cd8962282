//! The cost of work: how far a core's clock advances within a turn.
//!
//! The simulator counts *steps* at the seams of the event loop: a message of another core, or a piece of data that is read,
//! sent, appended or fetched. A run sets the time of a step.

use std::cell::Cell;
use std::rc::Rc;

/// Data costs one more step for every so many bytes.
const BYTES_OF_A_STEP: usize = 256;

/// The steps of a core's current turn. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(crate) struct Steps(Rc<Cell<u64>>);

impl Steps {
    /// Counts the handling of one thing of this size.
    pub(crate) fn add(&self, bytes: usize) {
        let steps = 1 + (bytes / BYTES_OF_A_STEP) as u64;
        self.0.set(self.0.get() + steps);
    }

    pub(crate) fn count(&self) -> u64 {
        self.0.get()
    }

    pub(crate) fn reset(&self) {
        self.0.set(0);
    }
}
