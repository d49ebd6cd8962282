//! How one thread wakes the task of another, at most once a batch.
//!
//! Duty: remember whether the receiver sleeps and hold its waker. It does not hold items.
//!
//! Invariant (no lost wake): the receiver writes `parked`, then fences, then looks at its queues;
//! the sender writes the queue, then fences, then reads `parked`. In every interleaving either the
//! receiver sees the item or the sender sees `parked`.

use std::sync::atomic::{AtomicBool, Ordering, fence};
use std::task::Context;

use atomic_waker::AtomicWaker;

/// Padded so that two receivers' doorbells never share a cache line. It is 128 bytes because CPUs prefetch the adjacent
/// line.
#[repr(align(128))]
#[derive(Default)]
pub(crate) struct Doorbell {
    parked: AtomicBool,
    waker: AtomicWaker,
}

impl Doorbell {
    /// Sender side, after its items are in the queue: wakes the receiver if it sleeps.
    /// Returns whether a wake was sent.
    pub(crate) fn ring(&self) -> bool {
        fence(Ordering::SeqCst);
        // The plain load keeps the common case (receiver awake) free of a locked instruction.
        if self.parked.load(Ordering::Relaxed) && self.parked.swap(false, Ordering::AcqRel) {
            self.waker.wake();
            true
        } else {
            false
        }
    }

    /// Receiver side: announces sleep. The caller must look at its queues once more afterwards and
    /// call [`Doorbell::unpark`] if it found something.
    pub(crate) fn park(&self, cx: &mut Context<'_>) {
        self.waker.register(cx.waker());
        self.parked.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
    }

    /// Receiver side: withdraws the announcement of sleep.
    pub(crate) fn unpark(&self) {
        self.parked.store(false, Ordering::Relaxed);
    }
}
