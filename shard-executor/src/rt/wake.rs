//! The wakers that a core's tasks hand out.
//!
//! A task's waker stands in front of glommio's, so that the reactor knows whether any task is ready,
//! and so that a wake from another thread ends the reactor's sleep.
//!
//! Invariants: glommio's wakers never leave their core; the queue of wakes from other threads holds
//! each task at most once.

use std::cell::{Cell, RefCell};
use std::fs::File;
use std::future::{Future, poll_fn};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, FromRawFd, RawFd};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use crossbeam_channel::{Receiver, Sender, unbounded};
use slab::Slab;

use super::reactor::Reactor;
use crate::doorbell::Doorbell;

pub(super) struct Tasks {
    /// glommio's waker of every unfinished task; `None` once the core has ended.
    schedulers: RefCell<Option<Slab<Waker>>>,
    /// A task ran or was woken since [`Tasks::take_activity`].
    is_active: Cell<bool>,
    remote: Arc<Remote>,
    remote_wakes: Receiver<Arc<TaskWaker>>,
    interrupt: Arc<Interrupt>,
}

/// What other threads use to wake a task of the core.
struct Remote {
    wakes: Sender<Arc<TaskWaker>>,
    bell: Doorbell,
}

/// An eventfd that ends the reactor's sleep.
struct Interrupt(File);

impl Wake for Interrupt {
    fn wake(self: Arc<Self>) {
        // Fails only when the counter is full, and then the eventfd is readable already.
        let _ = (&self.0).write(&1_u64.to_ne_bytes());
    }
}

struct TaskWaker {
    /// Once this task has finished, a later task may reuse its key and get one spurious poll.
    key: usize,
    is_queued: AtomicBool,
    remote: Arc<Remote>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        match Reactor::try_current() {
            Some(reactor) if Arc::ptr_eq(&reactor.tasks.remote, &self.remote) => {
                reactor.tasks.schedule(self.key);
            }
            _ if self.is_queued.swap(true, Ordering::AcqRel) => {}
            _ => {
                // Fails only when the core has ended.
                let _ = self.remote.wakes.send(Arc::clone(self));
                self.remote.bell.ring();
            }
        }
    }
}

impl Tasks {
    pub(super) fn new() -> io::Result<Self> {
        // SAFETY: a system call without pointers.
        let eventfd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC | libc::EFD_NONBLOCK) };
        if eventfd < 0 {
            return Err(io::Error::last_os_error());
        }
        let (wakes, remote_wakes) = unbounded();
        let bell = Doorbell::default();
        Ok(Self {
            schedulers: RefCell::new(Some(Slab::new())),
            is_active: Cell::new(false),
            remote: Arc::new(Remote { wakes, bell }),
            remote_wakes,
            // SAFETY: the descriptor was just made and has no other owner.
            interrupt: Arc::new(Interrupt(unsafe { File::from_raw_fd(eventfd) })),
        })
    }

    fn schedule(&self, key: usize) {
        self.is_active.set(true);
        if let Some(waker) = self.schedulers.borrow().as_ref().and_then(|it| it.get(key)) {
            waker.wake_by_ref();
        }
    }

    /// Schedules the tasks that other threads have woken.
    pub(super) fn take_remote_wakes(&self) {
        // Bounded by the length at the start: another thread may wake the same task without end.
        for waker in self.remote_wakes.try_iter().take(self.remote_wakes.len()) {
            // A swap, so that the task sees the writes of a waker that found it already queued.
            waker.is_queued.swap(false, Ordering::AcqRel);
            self.schedule(waker.key);
        }
    }

    /// Whether a task ran or was woken since the last call.
    pub(super) fn take_activity(&self) -> bool {
        self.is_active.take()
    }

    /// Readable when another thread has woken a task during [`Tasks::park`].
    pub(super) fn interrupt_fd(&self) -> RawFd {
        self.interrupt.0.as_raw_fd()
    }

    pub(super) fn clear_interrupt(&self) {
        // Fails only when the counter is zero already.
        let _ = (&self.interrupt.0).read(&mut [0; 8]);
    }

    /// Calls `sleep`, unless another thread has woken a task already.
    pub(super) fn park(&self, sleep: impl FnOnce()) {
        let interrupt = Waker::from(Arc::clone(&self.interrupt));
        self.remote.bell.park(&mut Context::from_waker(&interrupt));
        if self.remote_wakes.is_empty() {
            sleep();
        }
        self.remote.bell.unpark();
    }

    /// Schedules nothing any more. glommio then drops the detached tasks and ends the executor.
    pub(super) fn finish(&self) {
        drop(self.schedulers.take());
    }
}

/// A task's entry in [`Tasks`], removed when the task ends or is cancelled.
struct Registration {
    reactor: Rc<Reactor>,
    key: usize,
}

impl Drop for Registration {
    fn drop(&mut self) {
        let mut schedulers = self.reactor.tasks.schedulers.borrow_mut();
        let waker = schedulers.as_mut().map(|it| it.remove(self.key));
        drop(schedulers);
        drop(waker);
    }
}

/// Runs `future` with a waker that the reactor knows of. Every task of a core runs inside this.
pub(super) async fn tracked<T>(future: impl Future<Output = T>) -> T {
    let reactor = Reactor::current();
    let scheduler = poll_fn(|cx| Poll::Ready(cx.waker().clone())).await;
    let key = (reactor.tasks.schedulers.borrow_mut().as_mut()).map(|it| it.insert(scheduler));
    let Some(key) = key else {
        return std::future::pending().await;
    };
    let waker = Waker::from(Arc::new(TaskWaker {
        key,
        is_queued: AtomicBool::new(false),
        remote: Arc::clone(&reactor.tasks.remote),
    }));
    let registration = Registration { reactor, key };
    let mut future = pin!(future);
    poll_fn(|_| {
        // A poll may cancel another task, which glommio schedules without any waker.
        registration.reactor.tasks.is_active.set(true);
        future.as_mut().poll(&mut Context::from_waker(&waker))
    })
    .await
}
