//! A core's io_uring, which carries its disk operations and tells which of its descriptors are readable.
//!
//! | Linux | A busy core learns of packets | An idle core sleeps in |
//! |---|---|---|
//! | from 6.15 | from the ring's memory | `io_uring_enter` |
//! | from 6.0 | from the ring's memory | `ppoll`, since a sleep in the ring would count as I/O wait |
//! | older | by reading its sockets | `ppoll` |

use std::collections::VecDeque;
use std::io;
use std::os::fd::{AsRawFd, RawFd};
use std::time::Duration;

use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{EnterFlags, IoUring, cqueue, squeue};

/// A smaller ring would take as many pages.
const LEAST_ENTRIES: usize = 32;

/// How much of a core's waiting the ring takes over; see the table above.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    DiskOnly,
    Polls,
    Sleeps,
}

pub(super) struct Ring {
    ring: IoUring,
    pub mode: Mode,
    /// Entries that are not in the submission queue yet. Whoever adds operations bounds their number.
    waiting: VecDeque<squeue::Entry>,
}

impl Ring {
    /// A ring for the calling thread, in the best mode up to `best` that the kernel supports.
    pub(super) fn new(depth: usize, best: Mode) -> io::Result<Self> {
        let entries = depth.max(LEAST_ENTRIES) as u32;
        // With these flags a packet does not interrupt a running core. The kernel sets a flag in the ring, and posts
        // the completion at the end of the core's next system call.
        let cooperative = (best >= Mode::Polls).then(|| {
            let mut builder = IoUring::builder();
            builder.setup_coop_taskrun().setup_taskrun_flag();
            builder.setup_single_issuer().build(entries)
        });
        let (ring, mode) = match cooperative {
            Some(Ok(ring)) if ring.params().is_feature_no_iowait() => (ring, best),
            Some(Ok(ring)) => (ring, Mode::Polls),
            Some(Err(_)) | None => (IoUring::new(entries)?, Mode::DiskOnly),
        };
        Ok(Self {
            ring,
            mode,
            waiting: VecDeque::new(),
        })
    }

    /// Readable while completions are waiting.
    pub(super) fn fd(&self) -> RawFd {
        self.ring.as_raw_fd()
    }

    /// # Safety
    /// The memory that `entry` names must stay valid until its completion is taken.
    pub(super) unsafe fn push(&mut self, entry: squeue::Entry) {
        self.waiting.push_back(entry);
    }

    pub(super) fn has_unsubmitted(&mut self) -> bool {
        !self.waiting.is_empty() || !self.ring.submission().is_empty()
    }

    /// Submits entries and lets the kernel post the completions that it holds back. Makes no system call if there are
    /// neither. Entries that the kernel has no room for stay queued.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        loop {
            let mut queue = self.ring.submission();
            // SAFETY: the caller of `push` keeps the entry's memory valid.
            while self
                .waiting
                .front()
                .is_some_and(|it| unsafe { queue.push(it) }.is_ok())
            {
                self.waiting.pop_front();
            }
            if queue.is_empty() && !queue.taskrun() && !queue.cq_overflow() {
                return Ok(());
            }
            drop(queue);
            match self.ring.submit() {
                Ok(1..) if self.has_unsubmitted() => {}
                Err(error) if !is_transient(&error) => return Err(error),
                Ok(_) | Err(_) => return Ok(()),
            }
        }
    }

    /// Sleeps until there is a completion, for at most `timeout`. Only in [`Mode::Sleeps`].
    pub(super) fn sleep(&mut self, timeout: Option<Duration>) -> io::Result<()> {
        let timeout = timeout.map(Timespec::from);
        let args = match &timeout {
            Some(timeout) => SubmitArgs::new().timespec(timeout),
            None => SubmitArgs::new(),
        };
        match self
            .ring
            .submitter()
            .submit_with_args_and_flags(1, &args, EnterFlags::NO_IOWAIT)
        {
            Err(error) if error.raw_os_error() != Some(libc::ETIME) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Blocks until there is a completion. May return early.
    pub(super) fn block(&mut self) -> io::Result<()> {
        self.sync()?;
        match self.ring.submit_and_wait(1) {
            Err(error) if !is_transient(&error) => Err(error),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    pub(super) fn pop(&mut self) -> Option<cqueue::Entry> {
        self.ring.completion().next()
    }
}

/// A signal came, the completion queue is full, or the kernel is short of memory for requests.
pub(super) fn is_transient(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EINTR | libc::EBUSY | libc::EAGAIN | libc::ENOMEM)
    )
}
