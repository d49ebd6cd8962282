//! The task that waits for a core's timers, descriptors, disk operations and wakes from other threads.
//!
//! The reactor is always ready and glommio runs tasks in order, so it runs once after every round of
//! the other tasks. After a round in which no task ran or was woken, it blocks the thread.
//! glommio therefore never parks, which would call `membarrier` and interrupt every other core.

use std::cell::{Cell, OnceCell, RefCell, RefMut};
use std::collections::BTreeMap;
use std::io;
use std::os::fd::RawFd;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Waker;
use std::time::{Duration, Instant};

use super::poller::{Key, Poller, Source};
use super::ring::{Mode, Ring};
use super::task::yield_now;
use super::wake::Tasks;
use crate::stall::Heartbeat;

thread_local! {
    static CURRENT: OnceCell<Rc<Reactor>> = const { OnceCell::new() };
}

/// A deadline, and a serial number that tells timers with the same deadline apart.
pub(super) type TimerKey = (Instant, u64);

pub(super) struct Reactor {
    pub tasks: Tasks,
    timers: RefCell<BTreeMap<TimerKey, Waker>>,
    timer_serial: Cell<u64>,
    poller: RefCell<Poller>,
    slice_end: Cell<Instant>,
    pub slept: Cell<Duration>,
}

impl Reactor {
    /// Makes the reactor of the calling thread.
    pub(super) fn install(ring_depth: usize) -> io::Result<Rc<Self>> {
        let tasks = Tasks::new()?;
        let poller = Poller::new(Ring::new(ring_depth, Mode::Sleeps)?, tasks.interrupt_fd());
        let reactor = Rc::new(Self {
            tasks,
            timers: RefCell::default(),
            timer_serial: Cell::new(0),
            poller: RefCell::new(poller),
            slice_end: Cell::new(Instant::now()),
            slept: Cell::default(),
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

    pub(super) fn poller(&self) -> RefMut<'_, Poller> {
        self.poller.borrow_mut()
    }

    /// Wakes the tasks for which the ring has completions.
    pub(super) fn reap(&self) {
        self.poller().reap();
        self.wake_tasks();
    }

    fn wait(&self, timeout: Option<Duration>) {
        if self.poller().wait(timeout) {
            self.tasks.clear_interrupt();
        }
        self.wake_tasks();
    }

    /// A waker may run any code, also code that uses the poller, which therefore is not borrowed meanwhile.
    fn wake_tasks(&self) {
        std::iter::from_fn(|| self.poller().woken.pop()).for_each(Waker::wake);
    }

    /// Runs until it is cancelled. An idle core sleeps. Where the ring does not poll the descriptors, a busy core does
    /// so once a `slice`.
    pub(super) async fn run(self: Rc<Self>, slice: Duration, heartbeat: Arc<Heartbeat>) {
        loop {
            yield_now().await;
            heartbeat.beat();
            let now = Instant::now();
            let next_timer = self.fire_timers(now);
            self.tasks.take_remote_wakes();
            self.reap();
            let is_active = self.tasks.take_activity();
            if is_active {
                if now < self.slice_end.get() {
                    continue;
                }
                if !self.poller().ring_polls() {
                    self.wait(Some(Duration::ZERO));
                }
            } else {
                heartbeat.sleep_until(next_timer);
                let timeout = next_timer.map(|deadline| deadline - now);
                self.tasks.park(|| self.wait(timeout));
                heartbeat.wake_up();
                self.slept.set(self.slept.get() + now.elapsed());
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

/// A source of events that the reactor of this core knows, until this is dropped.
pub(super) struct Registered {
    pub reactor: Rc<Reactor>,
    pub key: Key,
}

impl Registered {
    /// `fd` must stay open for as long as the result lives.
    pub(super) fn new(fd: Option<RawFd>) -> Self {
        let reactor = Reactor::current();
        let key = reactor.poller().add(fd);
        Self { reactor, key }
    }

    pub(super) fn source(&self) -> RefMut<'_, Source> {
        RefMut::map(self.reactor.poller(), |poller| poller.source(self.key))
    }
}

impl Drop for Registered {
    fn drop(&mut self) {
        let removed = self.reactor.poller().remove(self.key);
        // Its waker may run any code when it is dropped.
        drop(removed);
    }
}
