//! The clock of a client's timeouts. It stops while the client's owner is busy elsewhere, since no answer is read then.

use std::cell::Cell;
use std::future::Future;
use std::time::{Duration, Instant};

pub(crate) struct Clock {
    /// Moves forward by the length of each stop.
    origin: Cell<Instant>,
    stopped_at: Cell<Option<Instant>>,
}

/// The clock runs again when this is dropped.
pub struct ClockStop<'a>(&'a Clock);

impl Drop for ClockStop<'_> {
    fn drop(&mut self) {
        if let Some(stopped_at) = self.0.stopped_at.take() {
            self.0.origin.update(|origin| origin + stopped_at.elapsed());
        }
    }
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            origin: Cell::new(Instant::now()),
            stopped_at: Cell::new(None),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.stopped_at.get().unwrap_or_else(Instant::now) - self.origin.get()
    }

    pub(crate) fn since(&self, earlier: Duration) -> Duration {
        self.now().saturating_sub(earlier)
    }

    pub(crate) fn stop(&self) -> ClockStop<'_> {
        self.stopped_at.update(|at| at.or(Some(Instant::now())));
        ClockStop(self)
    }

    pub(crate) async fn timeout<T>(
        &self,
        limit: Duration,
        work: impl Future<Output = T>,
    ) -> Option<T> {
        let began = self.now();
        let mut work = std::pin::pin!(work);
        loop {
            let left = limit.checked_sub(self.since(began))?;
            if let Ok(result) = tokio::time::timeout(left, &mut work).await {
                return Some(result);
            }
        }
    }
}
