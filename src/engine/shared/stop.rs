//! What the cores of a stopping broker know of each other. They serve each other's connections, so they end together.

use std::sync::atomic::{AtomicUsize, Ordering};

#[derive(Debug, Default)]
pub(crate) struct StoppingCores {
    awaiting_peers: AtomicUsize,
    finished: AtomicUsize,
}

impl StoppingCores {
    /// A core has begun or ceased to wait for other brokers.
    pub(crate) fn note_awaiting_peers(&self, is_awaiting: bool) {
        if is_awaiting {
            self.awaiting_peers.fetch_add(1, Ordering::SeqCst);
        } else {
            self.awaiting_peers.fetch_sub(1, Ordering::SeqCst);
        }
    }

    pub(crate) fn is_any_awaiting_peers(&self) -> bool {
        self.awaiting_peers.load(Ordering::SeqCst) > 0
    }

    /// Each core calls it once.
    pub(crate) fn note_finished(&self) {
        self.finished.fetch_add(1, Ordering::SeqCst);
    }

    pub(crate) fn finished(&self) -> usize {
        self.finished.load(Ordering::SeqCst)
    }
}
