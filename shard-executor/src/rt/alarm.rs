//! One re-settable deadline.

use std::rc::Rc;
use std::task::{Context, Poll};
use std::time::Instant;

use super::reactor::{Reactor, TimerKey};

/// A deadline that a loop may set on every turn; no use of it makes a system call.
#[derive(Default)]
pub struct Alarm {
    deadline: Option<Instant>,
    armed: Option<Timer>,
}

struct Timer {
    reactor: Rc<Reactor>,
    key: TimerKey,
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.reactor.remove_timer(self.key);
    }
}

impl Alarm {
    /// An alarm that is not set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets, moves or (with `None`) removes the deadline.
    pub fn set(&mut self, deadline: Option<Instant>) {
        self.deadline = deadline;
    }

    /// Ready, and unset, when the deadline has passed; otherwise registers the task.
    /// Pending forever while no deadline is set.
    pub fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.armed = None;
        let Some(deadline) = self.deadline else {
            return Poll::Pending;
        };
        if deadline <= Instant::now() {
            self.deadline = None;
            return Poll::Ready(());
        }
        let reactor = Reactor::current();
        let key = reactor.add_timer(deadline, cx.waker().clone());
        self.armed = Some(Timer { reactor, key });
        Poll::Pending
    }
}
