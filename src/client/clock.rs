//! The clock of a client's timeouts. It stops while the client's thread is blocked, since no answer is read then.

use std::cell::Cell;
use std::future::Future;
use std::time::{Duration, Instant};

pub(crate) struct Clock {
    /// Moves forward by the length of each stop.
    origin: Cell<Instant>,
}

impl Clock {
    pub(crate) fn new() -> Self {
        Self {
            origin: Cell::new(Instant::now()),
        }
    }

    pub(crate) fn now(&self) -> Duration {
        self.origin.get().elapsed()
    }

    pub(crate) fn since(&self, earlier: Duration) -> Duration {
        self.now().saturating_sub(earlier)
    }

    pub(crate) fn stop_during<T>(&self, work: impl FnOnce() -> T) -> T {
        let began = Instant::now();
        let result = work();
        self.origin.set(self.origin.get() + began.elapsed());
        result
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
