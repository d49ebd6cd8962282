//! Hands the completions of a core's ring to their *sources*: watched descriptors, and queues of disk operations.
//!
//! Invariants: the key of a source is never used again, so a late completion reaches nobody else; where the ring polls,
//! every watched descriptor has a poll in the ring or waiting to be submitted.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::os::fd::RawFd;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use io_uring::{cqueue, opcode, squeue, types};

use super::ring::{Mode, Ring};

/// While the kernel refuses to wait or to take entries (it is short of memory), the core tries this often.
const RETRY_PAUSE: Duration = Duration::from_millis(1);

/// Names a source. An entry's user data is the key, followed by 16 bits of the source's own. No source has key 0.
pub(super) type Key = u64;

fn user_data(key: Key, tag: u16) -> u64 {
    key << u16::BITS | u64::from(tag)
}

#[derive(Default)]
pub(super) struct Source {
    /// `None` for a queue of operations.
    fd: Option<RawFd>,
    /// The `poll` events that the task has not taken yet. A completed operation counts as `POLLIN`.
    pub events: libc::c_short,
    waker: Option<Waker>,
    /// The tag and result of each completed operation.
    pub completions: VecDeque<(u16, i32)>,
}

impl Source {
    /// Takes the events, or registers the task for the next ones.
    pub(super) fn poll_events(&mut self, cx: &mut Context<'_>) -> Poll<libc::c_short> {
        if self.events != 0 {
            return Poll::Ready(std::mem::take(&mut self.events));
        }
        if !(self.waker.as_ref()).is_some_and(|it| it.will_wake(cx.waker())) {
            self.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }
}

pub(super) struct Poller {
    pub ring: Ring,
    sources: BTreeMap<Key, Source>,
    last_key: Key,
    /// The eventfd with which other threads end a sleep.
    interrupt: RawFd,
    /// The tasks that have new events. The caller wakes them.
    pub woken: Vec<Waker>,
    /// The arguments of `ppoll`, kept from call to call.
    fds: Vec<libc::pollfd>,
}

impl Poller {
    pub(super) fn new(ring: Ring, interrupt: RawFd) -> Self {
        let mut poller = Self {
            ring,
            sources: BTreeMap::new(),
            last_key: 0,
            interrupt,
            woken: Vec::new(),
            fds: Vec::new(),
        };
        if poller.ring.mode == Mode::Sleeps {
            // The poll completes on every write, so the eventfd is never read.
            poller.add(Some(interrupt));
        }
        poller
    }

    /// Whether [`Self::reap`] finds the descriptors that have become readable.
    pub(super) fn ring_polls(&self) -> bool {
        self.ring.mode >= Mode::Polls
    }

    /// The caller keeps `fd` open until [`Self::remove`].
    pub(super) fn add(&mut self, fd: Option<RawFd>) -> Key {
        self.last_key += 1;
        self.sources.insert(
            self.last_key,
            Source {
                fd,
                ..Source::default()
            },
        );
        if let Some(fd) = fd.filter(|_| self.ring_polls()) {
            self.arm(self.last_key, fd);
        }
        self.last_key
    }

    fn arm(&mut self, key: Key, fd: RawFd) {
        let poll = opcode::PollAdd::new(types::Fd(fd), libc::POLLIN as u32).multi(true);
        // SAFETY: a poll names no memory.
        unsafe { self.push(key, 0, poll.build()) };
    }

    pub(super) fn remove(&mut self, key: Key) -> Option<Source> {
        let source = self.sources.remove(&key)?;
        if source.fd.is_some() && self.ring_polls() {
            // SAFETY: a cancellation names no memory.
            unsafe { self.push(0, 0, opcode::AsyncCancel::new(user_data(key, 0)).build()) };
            // Submit it now, because the poll keeps a socket's port bound. After an error the next `reap` does.
            let _ = self.ring.sync();
        }
        Some(source)
    }

    pub(super) fn source(&mut self, key: Key) -> &mut Source {
        self.sources
            .get_mut(&key)
            .expect("a source lives as long as its handle")
    }

    /// # Safety
    /// As [`Ring::push`].
    pub(super) unsafe fn push(&mut self, key: Key, tag: u16, entry: squeue::Entry) {
        // SAFETY: passed on to the caller.
        unsafe { self.ring.push(entry.user_data(user_data(key, tag))) };
    }

    /// Takes the ring's completions. Makes no system call if nothing has happened.
    pub(super) fn reap(&mut self) {
        // Entries stay queued after an error, which their owner sees when it submits.
        let _ = self.ring.sync();
        while let Some(entry) = self.ring.pop() {
            let (key, result) = (entry.user_data() >> u16::BITS, entry.result());
            let Some(source) = self.sources.get_mut(&key) else {
                continue;
            };
            self.woken.extend(source.waker.take());
            source.events |= libc::POLLIN;
            let Some(fd) = source.fd else {
                source
                    .completions
                    .push_back((entry.user_data() as u16, result));
                continue;
            };
            source.events |= result.max(0) as libc::c_short;
            // The kernel may end a multishot poll at any time, as it does when the completion queue is full.
            if !cqueue::more(entry.flags()) {
                self.arm(key, fd);
            }
        }
    }

    /// Waits for an event for at most `timeout`. Returns true if the caller has to reset the interrupt.
    pub(super) fn wait(&mut self, mut timeout: Option<Duration>) -> bool {
        if self.ring.has_unsubmitted() && (self.ring.sync().is_err() || self.ring.has_unsubmitted())
        {
            timeout = Some(timeout.map_or(RETRY_PAUSE, |it| it.min(RETRY_PAUSE)));
        }
        let waited = match self.ring.mode {
            Mode::Sleeps => self.ring.sleep(timeout).map(|()| false),
            Mode::Polls | Mode::DiskOnly => self.poll_descriptors(timeout),
        };
        if waited
            .as_ref()
            .is_err_and(|it| it.kind() != io::ErrorKind::Interrupted)
        {
            std::thread::sleep(RETRY_PAUSE);
            for source in self.sources.values_mut() {
                source.events |= libc::POLLIN;
                self.woken.extend(source.waker.take());
            }
        }
        self.reap();
        waited.unwrap_or(false)
    }

    /// Returns whether the interrupt is readable.
    fn poll_descriptors(&mut self, timeout: Option<Duration>) -> io::Result<bool> {
        // `ppoll` skips a negative descriptor.
        let awaited = |it: &Source| it.fd.filter(|_| it.waker.is_some()).unwrap_or(-1);
        let fds = self
            .sources
            .values()
            .map(awaited)
            .chain([self.ring.fd(), self.interrupt]);
        self.fds.clear();
        self.fds.extend(fds.map(|fd| libc::pollfd {
            fd,
            events: libc::POLLIN,
            revents: 0,
        }));
        ppoll(&mut self.fds, timeout)?;
        for (fd, source) in self.fds.iter().zip(self.sources.values_mut()) {
            if fd.revents != 0 {
                source.events |= fd.revents;
                self.woken.extend(source.waker.take());
            }
        }
        Ok(self.fds.last().is_some_and(|it| it.revents != 0))
    }
}

fn ppoll(fds: &mut [libc::pollfd], timeout: Option<Duration>) -> io::Result<()> {
    let timeout = timeout.map(|timeout| libc::timespec {
        tv_sec: timeout.as_secs() as _,
        tv_nsec: timeout.subsec_nanos() as _,
    });
    let timeout = timeout
        .as_ref()
        .map_or(std::ptr::null(), std::ptr::from_ref);
    // SAFETY: the descriptors and the timeout are live for the call; no signal mask is given.
    match unsafe { libc::ppoll(fds.as_mut_ptr(), fds.len() as _, timeout, std::ptr::null()) } {
        0.. => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsRawFd;
    use std::time::Instant;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(60);

    /// A socket that sends to itself.
    fn socket() -> UdpSocket {
        let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
        socket.connect(socket.local_addr().unwrap()).unwrap();
        socket
    }

    /// Runs `test` as on each generation of kernels, with the poller's interrupt.
    fn in_every_mode(test: impl Fn(&mut Poller, &UdpSocket)) {
        for mode in [Mode::DiskOnly, Mode::Polls, Mode::Sleeps] {
            let (interrupt, started) = (socket(), Instant::now());
            test(
                &mut Poller::new(Ring::new(1, mode).unwrap(), interrupt.as_raw_fd()),
                &interrupt,
            );
            assert!(started.elapsed() < PATIENCE, "{mode:?}: a wake was lost");
        }
    }

    fn await_event(poller: &mut Poller, key: Key) {
        let (mut cx, started) = (Context::from_waker(Waker::noop()), Instant::now());
        while poller.source(key).poll_events(&mut cx).is_pending() {
            assert!(
                started.elapsed() < PATIENCE,
                "{:?}: no event",
                poller.ring.mode
            );
            poller.wait(Some(PATIENCE));
        }
    }

    #[test]
    fn a_completion_a_timeout_and_an_interrupt_each_end_a_sleep() {
        in_every_mode(|poller, interrupt| {
            let (queue, delay) = (poller.add(None), types::Timespec::from(RETRY_PAUSE * 5));
            // SAFETY: `delay` outlives the operation.
            unsafe { poller.push(queue, 7, opcode::Timeout::new(&delay).build()) };
            await_event(poller, queue);
            assert_eq!(poller.source(queue).completions, [(7, -libc::ETIME)]);
            poller.wait(Some(RETRY_PAUSE));
            for _ in 0..2 {
                interrupt.send(b"x").unwrap();
                poller.wait(Some(PATIENCE));
            }
        });
    }

    #[test]
    fn more_operations_than_the_ring_holds_all_complete() {
        in_every_mode(|poller, _| {
            let queue = poller.add(None);
            for tag in 0..500 {
                // SAFETY: the operation names no memory.
                unsafe { poller.push(queue, tag, opcode::Nop::new().build()) };
            }
            while poller.source(queue).completions.len() < 500 {
                await_event(poller, queue);
            }
        });
    }

    #[test]
    fn a_socket_is_still_watched_after_the_completion_queue_has_overflowed() {
        in_every_mode(|poller, _| {
            let socket = socket();
            let key = poller.add(Some(socket.as_raw_fd()));
            poller.reap();
            for _ in 0..200 {
                socket.send(b"x").unwrap();
                socket.recv(&mut [0]).unwrap();
            }
            (0..5).for_each(|_| poller.reap());
            poller.source(key).events = 0;
            socket.send(b"x").unwrap();
            await_event(poller, key);
        });
    }

    #[test]
    fn the_ring_lets_go_of_a_descriptor_that_is_no_longer_watched() {
        in_every_mode(|poller, _| {
            let (watched, mut other) = std::os::unix::net::UnixStream::pair().unwrap();
            let key = poller.add(Some(watched.as_raw_fd()));
            poller.reap();
            poller.remove(key);
            drop(watched);
            other.set_read_timeout(Some(PATIENCE)).unwrap();
            assert_eq!(
                io::Read::read_to_end(&mut other, &mut Vec::new()).unwrap(),
                0
            );
        });
    }
}
