//! Disk operations through the core's ring.

use std::future::poll_fn;
use std::io;

use io_uring::squeue;

use super::reactor::Registered;

/// Submits operations to the ring of this core, and receives their results. Must be made and used on one core.
pub struct IoQueue(Registered);

impl IoQueue {
    /// # Panics
    /// Outside a core started by [`super::spawn_core`].
    pub fn on_this_core() -> Self {
        Self(Registered::new(None))
    }

    /// Submits operations, each with a tag for its result. The core repeats a submission that finds the kernel short of
    /// room.
    ///
    /// # Errors
    /// When the kernel refuses for another reason. The operations stay queued, and may still run.
    ///
    /// # Safety
    /// The files and memory of an operation must stay valid until [`Self::pop`] has returned its tag.
    pub unsafe fn submit(
        &self,
        operations: impl Iterator<Item = (u16, squeue::Entry)>,
    ) -> io::Result<()> {
        let mut poller = self.0.reactor.poller();
        for (tag, entry) in operations {
            // SAFETY: passed on to the caller.
            unsafe { poller.push(self.0.key, tag, entry) };
        }
        poller.ring.sync()
    }

    /// Whether a submission that failed with `error` is worth repeating.
    pub fn is_transient(error: &io::Error) -> bool {
        super::ring::is_transient(error)
    }

    /// Looks for completed operations. Makes no system call if nothing has happened.
    pub fn has_completions(&self) -> bool {
        self.0.reactor.reap();
        !self.0.source().completions.is_empty()
    }

    /// The tag and result of an operation that was found completed.
    pub fn pop(&self) -> Option<(u16, i32)> {
        self.0.source().completions.pop_front()
    }

    /// Waits until an operation has completed since the last call, whether or not its result was taken meanwhile.
    pub async fn completed(&self) {
        poll_fn(|cx| self.0.source().poll_events(cx)).await;
    }

    /// Blocks the core until [`Self::pop`] has a result. An operation must be in flight.
    ///
    /// # Errors
    /// When the kernel refuses to wait.
    pub fn block(&self) -> io::Result<()> {
        while !self.has_completions() {
            self.0.reactor.poller().ring.block()?;
        }
        Ok(())
    }
}
