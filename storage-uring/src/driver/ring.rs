//! The storage's operations in the io_uring of its core.
//!
//! Submits writes, flushes and reads, and returns their results. Knows nothing of commit groups or logs.
//!
//! Invariants: this module owns the memory of an operation until the kernel has completed it, even if the requester is
//! gone; dropping the ring waits for that.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd};
use std::rc::Rc;
use std::task::{Poll, Waker};
use std::time::Instant;

use io_uring::{opcode, squeue, types};
use shard_executor::rt::IoQueue;

use super::device_queue::ReadShare;
use crate::faults::{FaultOp, FaultState};
use crate::machine::{Action, IoId};
use crate::slab::Draft;
use crate::stats::QueueWaits;

/// The most entries of an io_uring. The index of an operation therefore fits its tag.
const MAX_DEPTH: u32 = 32_768;

/// Hands the result of a read to the task that waits for it.
pub(super) struct Slot<T> {
    pub result: Option<T>,
    waker: Option<Waker>,
}

impl<T> Slot<T> {
    pub(super) fn new(result: Option<T>) -> Rc<RefCell<Self>> {
        let waker = None;
        Rc::new(RefCell::new(Self { result, waker }))
    }

    pub(super) fn fill(&mut self, result: T) {
        self.result = Some(result);
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(super) fn poll(&mut self, waker: &Waker) -> Poll<T> {
        if self.result.is_none() {
            self.waker = Some(waker.clone());
        }
        self.result.take().map_or(Poll::Pending, Poll::Ready)
    }
}

type ReadSlot = Slot<(Draft, io::Result<usize>)>;

/// A read into a part of a buffer.
pub(super) struct ReadOp {
    pub file: Rc<File>,
    pub position: u64,
    /// The buffer; comes back with the result.
    pub draft: Draft,
    /// Where in the buffer to read to.
    pub at: usize,
    pub len: usize,
    pub slot: Rc<RefCell<ReadSlot>>,
}

/// An I/O operation, with the file and memory that it needs.
pub(super) enum Op {
    /// A write of a commit group, or of a part of one. An injected short write makes `len` less than the data's length.
    Write {
        /// The commit machine's `Action::Write`.
        action: Action,
        file: Rc<File>,
        /// Bytes to store.
        len: usize,
    },
    /// An fdatasync.
    Flush {
        /// The commit machine's id for the flush.
        id: IoId,
        file: Rc<File>,
    },
    Read(ReadOp),
}

/// A completed operation.
pub(super) struct Done {
    pub op: Op,
    /// The number of bytes transferred, or a negated errno.
    pub result: i32,
}

/// The bound that holds an operation back.
#[derive(Clone, Copy)]
enum Bound {
    Depth,
    Device,
}

/// A wait for room. Only an operation that waits has one, so the others cost no clock read.
pub(super) struct Wait {
    bound: Bound,
    since: Instant,
}

impl Wait {
    fn start(bound: Bound) -> Self {
        let since = Instant::now();
        Self { bound, since }
    }
}

/// The operations that are in the kernel or waiting to be submitted.
pub(super) struct Ring {
    pub queue: Rc<IoQueue>,
    /// Helper threads wake the core with it.
    eventfd: OwnedFd,
    ops: Vec<Option<Op>>,
    free: Vec<usize>,
    backlog: VecDeque<(Op, Wait)>,
    pub waits: QueueWaits,
    in_kernel: usize,
    /// The most operations that may be in the kernel at once.
    pub depth: usize,
    read_share: ReadShare,
    /// The device's requests that the reads in the kernel take.
    read_requests: usize,
    unsubmitted: Vec<(u16, squeue::Entry)>,
}

impl Ring {
    pub(super) fn new(depth: u32, read_share: ReadShare) -> io::Result<Self> {
        let depth = depth.min(MAX_DEPTH) as usize;
        // SAFETY: plain system call without pointers.
        let raw = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
        if raw < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just made and is owned by nobody else.
        let eventfd = unsafe { OwnedFd::from_raw_fd(raw) };
        Ok(Self {
            queue: Rc::new(IoQueue::on_this_core()),
            eventfd,
            ops: Vec::with_capacity(depth),
            free: Vec::with_capacity(depth),
            backlog: VecDeque::new(),
            waits: QueueWaits::default(),
            in_kernel: 0,
            depth,
            read_share,
            read_requests: 0,
            unsubmitted: Vec::new(),
        })
    }

    /// A duplicate of the eventfd's descriptor.
    pub(super) fn clone_eventfd(&self) -> io::Result<OwnedFd> {
        self.eventfd.try_clone()
    }

    /// Queues an operation; `submit` hands it to the kernel.
    pub(super) fn push(&mut self, op: Op) {
        let is_behind_reads = matches!(op, Op::Read(_)) && !self.backlog.is_empty();
        if is_behind_reads || !self.has_room_for(&op) {
            // Queue writes and flushes ahead of reads, so that readers cannot delay a commit.
            let at = match op {
                Op::Read(_) => self.backlog.len(),
                Op::Write { .. } | Op::Flush { .. } => self
                    .backlog
                    .partition_point(|(op, _)| !matches!(op, Op::Read(_))),
            };
            // Below the depth, only the device's queue keeps this read, or those before it, from starting.
            let bound = if self.in_kernel < self.depth {
                Bound::Device
            } else {
                Bound::Depth
            };
            self.backlog.insert(at, (op, Wait::start(bound)));
            return;
        }
        self.start(op);
    }

    /// One read may always start, however long it is.
    fn has_room_for(&self, op: &Op) -> bool {
        let requests = self.requests_of(op);
        let fits_device = requests == 0
            || self.read_requests == 0
            || self.read_requests + requests <= self.read_share.requests;
        fits_device && self.in_kernel < self.depth
    }

    /// Only reads are counted: a commit never waits for the share, and reads leave room for it.
    fn requests_of(&self, op: &Op) -> usize {
        match op {
            Op::Read(read) => self.read_share.requests_for(read.len),
            Op::Write { .. } | Op::Flush { .. } => 0,
        }
    }

    fn start(&mut self, op: Op) {
        self.read_requests += self.requests_of(&op);
        let slot = self.free.pop().unwrap_or_else(|| {
            self.ops.push(None);
            self.ops.len() - 1
        });
        let entry = match self.ops[slot].insert(op) {
            Op::Write { action, file, len } => {
                let Action::Write { position, data, .. } = action else {
                    unreachable!("INV: only writes become write operations")
                };
                opcode::Write::new(types::Fd(file.as_raw_fd()), data.as_ptr(), *len as u32)
                    .offset(*position)
                    .build()
            }
            Op::Flush { file, .. } => opcode::Fsync::new(types::Fd(file.as_raw_fd()))
                .flags(types::FsyncFlags::DATASYNC)
                .build(),
            Op::Read(read) => {
                let buffer = read.draft.bytes_mut()[read.at..read.at + read.len].as_mut_ptr();
                opcode::Read::new(types::Fd(read.file.as_raw_fd()), buffer, read.len as u32)
                    .offset(read.position)
                    .build()
            }
        };
        self.unsubmitted.push((slot as u16, entry));
        self.in_kernel += 1;
    }

    /// How many more reads fit the device, and half of the ring. The rest is left to commits, and to readers that come later.
    pub(super) fn room_for_reads(&self) -> usize {
        let most = self.read_share.requests.min(self.depth / 2);
        most.saturating_sub(self.in_kernel + self.backlog.len())
    }

    /// Starts the wait of a reader that has more to read than `room_for_reads` allows.
    pub(super) fn start_wait_for_room(&self) -> Wait {
        if self.read_share.requests <= self.depth / 2 {
            Wait::start(Bound::Device)
        } else {
            Wait::start(Bound::Depth)
        }
    }

    pub(super) fn finish_wait(&mut self, wait: Wait) {
        let total = match wait.bound {
            Bound::Depth => &mut self.waits.depth,
            Bound::Device => &mut self.waits.device,
        };
        *total += wait.since.elapsed();
    }

    /// Whether `submit` has operations to hand over. The backlog does not count.
    pub(super) fn has_unsubmitted(&self) -> bool {
        !self.unsubmitted.is_empty()
    }

    /// Hands queued operations to the kernel. After an injected fault they stay queued for the next call.
    pub(super) fn submit(&mut self, faults: Option<&mut FaultState>) -> io::Result<()> {
        if self.unsubmitted.is_empty() {
            return Ok(());
        }
        match faults.map_or(Ok(()), |it| it.error_of_next(FaultOp::Submit)) {
            // SAFETY: file and buffer live in `ops` until the completion is reaped.
            Ok(()) => unsafe { self.queue.submit(self.unsubmitted.drain(..)) },
            Err(error) if IoQueue::is_transient(&error) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Moves the operations that were found completed to `out`, and refills the ring from the backlog.
    pub(super) fn reap(&mut self, out: &mut Vec<Done>) {
        while let Some((slot, result)) = self.queue.pop() {
            if let Some(op) = self.ops[usize::from(slot)].take() {
                self.free.push(slot.into());
                self.in_kernel -= 1;
                self.read_requests -= self.requests_of(&op);
                out.push(Done { op, result });
            }
        }
        while self
            .backlog
            .front()
            .is_some_and(|(op, _)| self.has_room_for(op))
            && let Some((op, wait)) = self.backlog.pop_front()
        {
            self.finish_wait(wait);
            self.start(op);
        }
    }

    /// Whether completions are waiting. Makes no system call if nothing has happened.
    pub(super) fn has_completions(&mut self) -> bool {
        self.in_kernel > 0 && self.queue.has_completions()
    }

    /// Makes the eventfd readable, which wakes the core's executor as a completion would.
    pub(super) fn ring_bell(&self) {
        ring_bell(&self.eventfd);
    }
}

/// Makes an eventfd readable.
pub(super) fn ring_bell(eventfd: &OwnedFd) {
    let one = 1u64.to_ne_bytes();
    // SAFETY: `one` is valid for its eight bytes. The result is ignored: a full counter is readable already.
    let _written = unsafe { libc::write(eventfd.as_raw_fd(), one.as_ptr().cast(), one.len()) };
}

impl Drop for Ring {
    fn drop(&mut self) {
        let mut done = Vec::new();
        self.backlog.clear();
        while self.in_kernel > 0 {
            if let Err(error) = self.submit(None).and_then(|()| self.queue.block()) {
                // The kernel may still write to the buffers: keep them forever rather than free them.
                tracing::error!(%error, "cannot wait for pending io_uring operations; their buffers are leaked");
                std::mem::forget(std::mem::take(&mut self.ops));
                return;
            }
            self.reap(&mut done);
            done.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use shard_executor::rt::{CoreSpec, spawn_core};

    use super::*;
    use crate::format::ALIGN;
    use crate::slab::SlabWriter;

    /// Whether anything waited for the depth, and for the device, when four reads came at once.
    fn waits_of_four_reads(depth: u32, requests: usize) -> (bool, bool) {
        let core = spawn_core(CoreSpec::new(0), move || async move {
            let share = ReadShare {
                requests,
                ..ReadShare::UNLIMITED
            };
            let mut ring = Ring::new(depth, share).expect("a ring");
            let file = Rc::new(tempfile::tempfile().expect("a file"));
            for _ in 0..4 {
                ring.push(Op::Read(ReadOp {
                    file: Rc::clone(&file),
                    position: 0,
                    draft: SlabWriter::new(ALIGN).split(ALIGN),
                    at: 0,
                    len: ALIGN,
                    slot: Slot::new(None),
                }));
            }
            let mut done = Vec::new();
            while done.len() < 4 {
                ring.submit(None).expect("submits");
                ring.queue.block().expect("waits");
                ring.reap(&mut done);
            }
            let QueueWaits { depth, device } = ring.waits;
            (depth > Duration::ZERO, device > Duration::ZERO)
        });
        core.expect("starts").join().expect("ends")
    }

    #[test]
    fn a_wait_counts_for_the_bound_that_caused_it() {
        assert_eq!(waits_of_four_reads(4, 4), (false, false));
        assert_eq!(waits_of_four_reads(2, 4), (true, false));
        assert_eq!(waits_of_four_reads(4, 2), (false, true));
    }
}
