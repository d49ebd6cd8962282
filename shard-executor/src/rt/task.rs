//! Tasks, sleeping and yielding inside a core.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::Alarm;
use super::reactor::Reactor;
use super::wake::tracked;

/// A task of this core. Dropping it cancels the task; [`Task::detach`] lets it run on.
#[must_use = "dropping a task cancels it; detach it to let it run"]
pub struct Task<T>(glommio::Task<T>);

/// The result of a detached task.
pub struct TaskHandle<T>(glommio::task::JoinHandle<T>);

/// The task was cancelled or panicked before it finished.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the task ended without a result")]
pub struct TaskEnded;

impl<T: 'static> Task<T> {
    /// Lets the task run to its end; the handle may be dropped.
    pub fn detach(self) -> TaskHandle<T> {
        TaskHandle(self.0.detach())
    }

    /// Cancels the task and waits until it has stopped; the result if it had finished already.
    pub async fn cancel(self) -> Option<T> {
        self.0.cancel().await
    }
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<T> {
        Pin::new(&mut self.0).poll(cx)
    }
}

impl<T> Future for TaskHandle<T> {
    type Output = Result<T, TaskEnded>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.0)
            .poll(cx)
            .map(|result| result.ok_or(TaskEnded))
    }
}

/// Starts a task on this core, in the one task queue.
///
/// # Panics
/// Outside a core started by [`super::spawn_core`].
pub fn spawn_local<T: 'static>(future: impl Future<Output = T> + 'static) -> Task<T> {
    Task(glommio::spawn_local(tracked(future)))
}

/// Sleeps for `duration` without blocking the core.
pub async fn sleep(duration: Duration) {
    sleep_until(Instant::now() + duration).await;
}

/// Sleeps until `deadline`; returns at once when it has passed.
pub async fn sleep_until(deadline: Instant) {
    let mut alarm = Alarm::new();
    alarm.set(Some(deadline));
    poll_fn(|cx| alarm.poll_expired(cx)).await;
}

/// Lets the other ready tasks of this core run once. Descriptors are polled by the end of the time slice.
pub async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|cx| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Yields when the time slice is over; otherwise costs one reading of the clock. Belongs into every
/// loop whose length a peer or a disk decides.
pub async fn yield_if_needed() {
    if Reactor::current().is_slice_over() {
        yield_now().await;
    }
}

/// How long this core has slept since its start, for lack of a task that was ready.
pub fn time_asleep() -> Duration {
    Reactor::current().slept.get()
}
