//! The relay probe's storage: group commit to a single file.
//!
//! Bytes that arrive while earlier groups are in flight form the next group. Each publish is answered, in order, once
//! its bytes are durable. This is the policy of the broker's storage, without records, logs, shards, segments or
//! recovery.

use std::collections::VecDeque;
use std::io;
use std::path::Path;
use std::task::{Context, Poll};

use shard_executor::Signal;
use shard_executor::rt::{EventFd, Task, spawn_local};

use crate::disk::{ALIGN_BYTES, AlignedBuffer, WriteRing, create_written_file};

struct Group<A> {
    buffer: AlignedBuffer,
    used: usize,
    owed: Vec<A>,
}

impl<A> Group<A> {
    fn new(buffer: AlignedBuffer) -> Self {
        Self {
            buffer,
            used: 0,
            owed: Vec::new(),
        }
    }
}

struct Flight<A> {
    tag: u64,
    owed: Vec<A>,
    is_durable: bool,
}

/// Writes bytes in commit groups. An `A` is the answer to a publish, which is held back until all bytes appended before
/// it was queued are durable.
pub(super) struct Journal<A> {
    ring: WriteRing,
    file_bytes: u64,
    group_bytes: usize,
    at: u64,
    next_tag: u64,
    open: Group<A>,
    full: VecDeque<Group<A>>,
    flights: VecDeque<Flight<A>>,
    spare: Vec<AlignedBuffer>,
    bell: Signal,
    _watcher: Task<()>,
}

impl<A: 'static> Journal<A> {
    /// A journal over a pre-written file of `file_bytes`, which wraps around when it is full.
    pub(super) fn open(
        path: &Path,
        file_bytes: u64,
        group_bytes: usize,
        in_flight: usize,
    ) -> io::Result<Self> {
        let file_bytes = file_bytes.max(group_bytes as u64 * 4);
        let ring = WriteRing::new(create_written_file(path, file_bytes)?, in_flight)?;
        let bell = Signal::new();
        let watcher = spawn_local(watch(EventFd::new(ring.eventfd()?)?, bell.clone()));
        Ok(Self {
            ring,
            file_bytes,
            group_bytes,
            at: 0,
            next_tag: 0,
            open: Group::new(AlignedBuffer::new(group_bytes)),
            full: VecDeque::new(),
            flights: VecDeque::new(),
            spare: Vec::new(),
            bell,
            _watcher: watcher,
        })
    }

    /// Copies bytes into the open group, and into further ones as it fills.
    pub(super) fn append(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let room = self.group_bytes - self.open.used;
            if room == 0 {
                self.close_group();
                continue;
            }
            let (now, later) = bytes.split_at(room.min(bytes.len()));
            let used = self.open.used;
            self.open.buffer.bytes_mut()[used..used + now.len()].copy_from_slice(now);
            self.open.used += now.len();
            bytes = later;
        }
    }

    /// Queues an answer, to be released once everything appended so far is durable.
    pub(super) fn queue_answer(&mut self, answer: A) {
        self.open.owed.push(answer);
    }

    fn close_group(&mut self) {
        let spare = self.spare.pop();
        let next = Group::new(spare.unwrap_or_else(|| AlignedBuffer::new(self.group_bytes)));
        self.full.push_back(std::mem::replace(&mut self.open, next));
    }

    /// Submits groups until the limit of writes in flight is reached.
    pub(super) fn kick(&mut self) -> io::Result<()> {
        while self.ring.has_room() {
            if self.full.is_empty() && self.open.used > 0 {
                self.close_group();
            }
            let Some(group) = self.full.pop_front() else {
                break;
            };
            let len = group.used.next_multiple_of(ALIGN_BYTES);
            if self.at + len as u64 > self.file_bytes {
                self.at = 0;
            }
            self.ring.start(self.next_tag, group.buffer, len, self.at)?;
            self.at += len as u64;
            self.flights.push_back(Flight {
                tag: self.next_tag,
                owed: group.owed,
                is_durable: false,
            });
            self.next_tag += 1;
        }
        Ok(())
    }

    /// Calls `each`, in order, for the answers whose bytes are durable.
    pub(super) fn take_durable(&mut self, mut each: impl FnMut(A)) -> io::Result<()> {
        self.bell.take();
        let mut failed = None;
        let (flights, spare) = (&mut self.flights, &mut self.spare);
        self.ring.reap(|done| {
            failed = failed.take().or(done.result.err());
            spare.push(done.buffer);
            if let Some(flight) = flights.iter_mut().find(|f| f.tag == done.tag) {
                flight.is_durable = true;
            }
        });
        if let Some(error) = failed {
            return Err(error);
        }
        while self.flights.front().is_some_and(|f| f.is_durable) {
            if let Some(flight) = self.flights.pop_front() {
                flight.owed.into_iter().for_each(&mut each);
            }
        }
        Ok(())
    }

    /// Whether a completed write waits for `take_durable`; costs no system call.
    pub(super) fn has_finished(&self) -> bool {
        self.ring.has_finished()
    }

    /// Ready when a write finished.
    pub(super) fn poll_ready(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.bell.poll_wait(cx)
    }
}

/// Wakes this core whenever the ring's eventfd signals a completion.
async fn watch(mut eventfd: EventFd, bell: Signal) {
    while eventfd.wait().await.is_ok() {
        bell.set();
    }
}
