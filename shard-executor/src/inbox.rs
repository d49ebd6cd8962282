//! From control threads to a core: many senders, one receiving task.
//!
//! Duty: carry commands (stop, new catalog, new keys, status questions) from ordinary threads into
//! an executor. Not for the data path between cores: that is [`crate::mesh`].
//!
//! Invariants: bounded; a full or closed inbox hands the item back; every accepted item wakes the
//! receiver if it sleeps.

use std::sync::Arc;
use std::task::{Context, Poll};

use crossbeam_channel::{Receiver, Sender, bounded};

use crate::doorbell::Doorbell;

/// The item could not be placed; it is handed back.
#[derive(Debug, thiserror::Error)]
#[error("the core's inbox is {}", if *.closed { "closed" } else { "full" })]
pub struct InboxFull<T> {
    /// The item that was not sent.
    pub value: T,
    /// The receiving core is gone; a retry is pointless.
    pub closed: bool,
}

/// Sending half: cloneable, usable from any thread.
pub struct InboxSender<T> {
    queue: Sender<T>,
    bell: Arc<Doorbell>,
}

impl<T> Clone for InboxSender<T> {
    fn clone(&self) -> Self {
        Self {
            queue: self.queue.clone(),
            bell: self.bell.clone(),
        }
    }
}

/// Receiving half: moved into the core that owns it.
pub struct Inbox<T> {
    queue: Receiver<T>,
    bell: Arc<Doorbell>,
}

/// A new inbox that holds at most `capacity` items (at least one).
pub fn inbox<T: Send>(capacity: usize) -> (InboxSender<T>, Inbox<T>) {
    let (tx, rx) = bounded(capacity.max(1));
    let bell = Arc::new(Doorbell::default());
    (
        InboxSender {
            queue: tx,
            bell: bell.clone(),
        },
        Inbox { queue: rx, bell },
    )
}

impl<T> InboxSender<T> {
    /// Items that the receiver has not taken yet.
    pub fn depth(&self) -> usize {
        self.queue.len()
    }

    /// Places one item and wakes the core if it sleeps; never blocks.
    pub fn try_send(&self, value: T) -> Result<(), InboxFull<T>> {
        self.queue.try_send(value).map_err(|error| InboxFull {
            closed: error.is_disconnected(),
            value: error.into_inner(),
        })?;
        self.bell.ring();
        Ok(())
    }
}

impl<T> Inbox<T> {
    /// The next item, if one is there.
    pub fn try_recv(&mut self) -> Option<T> {
        self.queue.try_recv().ok()
    }

    /// Ready while an item is there; otherwise registers the task to be woken.
    ///
    /// A closed inbox (no sender left) never becomes ready: a core with nobody to command it goes
    /// on serving.
    pub fn poll_readable(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if !self.queue.is_empty() {
            return Poll::Ready(());
        }
        self.bell.park(cx);
        if self.queue.is_empty() {
            return Poll::Pending;
        }
        self.bell.unpark();
        Poll::Ready(())
    }
}
