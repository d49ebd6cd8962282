//! A limit on how often a repeating line is logged.

use std::time::{Duration, Instant};

/// When a line was last logged.
#[derive(Debug, Default)]
pub struct Throttle(Option<Instant>);

impl Throttle {
    /// True the first time, and then once a `period`.
    pub fn is_due(&mut self, now: Instant, period: Duration) -> bool {
        let is_due = self.0.is_none_or(|last| now >= last + period);
        if is_due {
            self.0 = Some(now);
        }
        is_due
    }
}
