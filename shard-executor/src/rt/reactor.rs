//! The task that waits for a core's timers, descriptors and wakes from other threads.
//!
//! The reactor is always ready and glommio runs tasks in order, so it runs once after every round of
//! the other tasks. After a round in which no task ran or was woken, it blocks the thread in `ppoll`.
//! glommio therefore never parks, which would call `membarrier` and interrupt every other core.

use std::cell::{Cell, OnceCell, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use slab::Slab;

use super::task::yield_now;
use super::wake::Tasks;
use crate::stall::Heartbeat;

/// While `ppoll` fails (the kernel is short of memory), every descriptor counts as readable this often.
const FAILED_POLL_PAUSE: Duration = Duration::from_millis(1);

thread_local! {
    static CURRENT: OnceCell<Rc<Reactor>> = const { OnceCell::new() };
}

/// A deadline, and a serial number that tells timers with the same deadline apart.
pub(super) type TimerKey = (Instant, u64);

struct Watched {
    fd: RawFd,
    /// What `ppoll` reported and the task has not taken yet.
    events: libc::c_short,
    /// The descriptor is polled only while a task waits for it.
    waker: Option<Waker>,
}

pub(super) struct Reactor {
    pub tasks: Tasks,
    timers: RefCell<BTreeMap<TimerKey, Waker>>,
    timer_serial: Cell<u64>,
    watched: RefCell<Slab<Watched>>,
    slice_end: Cell<Instant>,
}

impl Reactor {
    /// Makes the reactor of the calling thread.
    pub(super) fn install() -> io::Result<Rc<Self>> {
        let reactor = Rc::new(Self {
            tasks: Tasks::new()?,
            timers: RefCell::default(),
            timer_serial: Cell::new(0),
            watched: RefCell::default(),
            slice_end: Cell::new(Instant::now()),
        });
        // By default the kernel ends a sleep up to 50 us late, which is as long as a short commit delay.
        // SAFETY: a system call without pointers.
        unsafe { libc::prctl(libc::PR_SET_TIMERSLACK, 1 as libc::c_ulong) };
        Ok(CURRENT.with(|current| Rc::clone(current.get_or_init(|| reactor))))
    }

    pub(super) fn try_current() -> Option<Rc<Self>> {
        CURRENT.try_with(|it| it.get().cloned()).ok().flatten()
    }

    pub(super) fn current() -> Rc<Self> {
        Self::try_current().expect("called on a thread that spawn_core did not start")
    }

    pub(super) fn is_slice_over(&self) -> bool {
        Instant::now() >= self.slice_end.get()
    }

    pub(super) fn add_timer(&self, deadline: Instant, waker: Waker) -> TimerKey {
        let serial = self.timer_serial.replace(self.timer_serial.get() + 1);
        self.timers.borrow_mut().insert((deadline, serial), waker);
        (deadline, serial)
    }

    pub(super) fn remove_timer(&self, key: TimerKey) -> Option<Waker> {
        self.timers.borrow_mut().remove(&key)
    }

    /// The caller keeps `fd` open until [`Reactor::unwatch`].
    pub(super) fn watch(&self, fd: RawFd) -> usize {
        self.watched.borrow_mut().insert(Watched {
            fd,
            events: 0,
            waker: None,
        })
    }

    pub(super) fn unwatch(&self, key: usize) {
        let removed = self.watched.borrow_mut().remove(key);
        drop(removed);
    }

    /// Takes the `poll` events of a watched descriptor, or registers the task for the next ones.
    pub(super) fn poll_events(&self, key: usize, cx: &mut Context<'_>) -> Poll<libc::c_short> {
        let watched = &mut self.watched.borrow_mut()[key];
        if watched.events != 0 {
            return Poll::Ready(std::mem::take(&mut watched.events));
        }
        if !(watched.waker.as_ref()).is_some_and(|it| it.will_wake(cx.waker())) {
            watched.waker = Some(cx.waker().clone());
        }
        Poll::Pending
    }

    /// Runs until it is cancelled. A busy core polls its descriptors once a `slice`; an idle one polls them
    /// for `spin` and then sleeps.
    pub(super) async fn run(
        self: Rc<Self>,
        slice: Duration,
        spin: Duration,
        heartbeat: Arc<Heartbeat>,
    ) {
        let mut poller = Poller::default();
        let mut last_active = Instant::now();
        loop {
            yield_now().await;
            heartbeat.beat();
            let now = Instant::now();
            let next_timer = self.fire_timers(now);
            self.tasks.take_remote_wakes();
            if self.tasks.take_activity() {
                last_active = now;
                if now < self.slice_end.get() {
                    continue;
                }
                poller.poll(&self, Some(Duration::ZERO));
            } else if now < last_active + spin {
                poller.poll(&self, Some(Duration::ZERO));
            } else {
                heartbeat.sleep_until(next_timer);
                let timeout = next_timer.map(|deadline| deadline - now);
                self.tasks.park(|| poller.poll(&self, timeout));
                heartbeat.wake_up();
            }
            self.slice_end.set(Instant::now() + slice);
        }
    }

    /// Wakes the timers that are due, and returns the deadline of the next one.
    fn fire_timers(&self, now: Instant) -> Option<Instant> {
        loop {
            let key = *self.timers.borrow().first_key_value()?.0;
            if key.0 > now {
                return Some(key.0);
            }
            self.remove_timer(key)?.wake();
        }
    }
}

/// The arguments of `ppoll`, kept from call to call.
#[derive(Default)]
struct Poller {
    fds: Vec<libc::pollfd>,
    keys: Vec<usize>,
    wakers: Vec<Waker>,
}

impl Poller {
    /// Waits for at most `timeout`, and wakes the tasks whose descriptors are readable.
    fn poll(&mut self, reactor: &Reactor, timeout: Option<Duration>) {
        let readable = |fd| libc::pollfd {
            fd,
            events: libc::POLLIN,
            revents: 0,
        };
        let mut watched = reactor.watched.borrow_mut();
        self.fds.clear();
        self.keys.clear();
        for (key, awaited) in watched.iter().filter(|(_, it)| it.waker.is_some()) {
            self.fds.push(readable(awaited.fd));
            self.keys.push(key);
        }
        self.fds.push(readable(reactor.tasks.interrupt_fd()));
        if ppoll(&mut self.fds, timeout).is_err_and(|it| it.kind() != io::ErrorKind::Interrupted) {
            std::thread::sleep(FAILED_POLL_PAUSE);
            self.fds.iter_mut().for_each(|fd| fd.revents = libc::POLLIN);
        }
        if self.fds.pop().is_some_and(|it| it.revents != 0) {
            reactor.tasks.clear_interrupt();
        }
        for (fd, key) in self.fds.iter().zip(&self.keys) {
            if fd.revents != 0 {
                watched[*key].events = fd.revents;
                self.wakers.extend(watched[*key].waker.take());
            }
        }
        // A waker may run any code, also code that uses the reactor.
        drop(watched);
        self.wakers.drain(..).for_each(Waker::wake);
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
