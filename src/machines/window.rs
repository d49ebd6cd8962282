//! Bounds a queue by time: a window holds as many bytes as the queue's server was seen to finish within a goal.
//!
//! Only work that took longer than the goal shrinks a window, so a path that is fast enough is never limited by it for
//! long. Work that was in time doubles a window that is in use, so one bad sample costs a few round trips.

use std::time::Duration;

use super::MonoTime;

/// The goal of a path with a long latency of its own is raised up to this.
const MAX_RAISED_GOAL: Duration = Duration::from_secs(2);
/// A path that misses the goal for this long with the smallest window has become slower itself.
const RELEARN_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub struct Window {
    bytes: usize,
    first_bytes: usize,
    min_bytes: usize,
    goal: Duration,
    /// The shortest time in which any work has succeeded, since the path last became slower.
    latency: Option<Duration>,
    /// Since when all work has missed the goal although the window is at its smallest.
    late_since: Option<MonoTime>,
    /// The running total of the work that has succeeded.
    delivered_bytes: u64,
    capacity: Option<usize>,
}

/// The beginning of one piece of work.
#[derive(Debug, Clone, Copy)]
pub struct Start {
    at: MonoTime,
    delivered_bytes: u64,
}

impl Start {
    #[inline]
    pub fn at(self) -> MonoTime {
        self.at
    }
}

impl Window {
    pub fn new(first_bytes: usize, min_bytes: usize, goal: Duration) -> Self {
        Self {
            bytes: first_bytes,
            first_bytes,
            min_bytes: min_bytes.clamp(1, first_bytes),
            goal,
            latency: None,
            late_since: None,
            delivered_bytes: 0,
            capacity: None,
        }
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The bytes that the server finishes within the goal. `None` unless the latest work met a full queue.
    pub fn capacity(&self) -> Option<usize> {
        self.capacity
    }

    /// At least twice the path's own latency, such as a commit delay, which a smaller window would not shorten.
    pub fn goal(&self) -> Duration {
        let raised = self.latency.unwrap_or_default() * 2;
        self.goal.max(raised.min(MAX_RAISED_GOAL))
    }

    pub fn start(&self, now: MonoTime) -> Start {
        Start {
            at: now,
            delivered_bytes: self.delivered_bytes,
        }
    }

    /// Takes the end of a piece of work. `done_bytes` is 0 if it failed, and `in_flight_bytes` still includes it.
    pub fn on_end(
        &mut self,
        start: Start,
        done_bytes: usize,
        in_flight_bytes: usize,
        now: MonoTime,
    ) {
        self.delivered_bytes += done_bytes as u64;
        let delivered = self.delivered_bytes - start.delivered_bytes;
        let took = now.since(start.at).max(Duration::from_micros(1));
        if done_bytes > 0 {
            self.learn_latency(took, now);
        }
        let goal = self.goal();
        let bytes_in_goal = (delivered as f64 * goal.div_duration_f64(took)) as usize;
        let is_busy = in_flight_bytes >= self.bytes.min(self.first_bytes) / 2;
        self.capacity = is_busy.then_some(bytes_in_goal);
        if took > goal {
            self.bytes = bytes_in_goal.clamp(self.min_bytes, self.bytes);
        } else {
            // A throttled device takes a short burst at a rate that it cannot keep up.
            let tried_bytes = in_flight_bytes.max(delivered as usize);
            self.bytes = self.bytes.max(bytes_in_goal.min(2 * tried_bytes));
        }
    }

    fn learn_latency(&mut self, took: Duration, now: MonoTime) {
        let is_late = self.bytes == self.min_bytes && took > self.goal();
        self.late_since = is_late.then(|| self.late_since.unwrap_or(now));
        let is_slower = self
            .late_since
            .is_some_and(|since| now >= since + RELEARN_AFTER);
        if is_slower || self.latency.is_none_or(|latency| took < latency) {
            self.latency = Some(took);
        }
    }

    /// Call it about once a second. A size that no work confirms any more falls back to the first.
    pub fn decay(&mut self) {
        self.bytes -= self.bytes.saturating_sub(self.first_bytes) / 4;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST_BYTES: usize = 8_000;

    fn window() -> Window {
        Window::new(FIRST_BYTES, 1_000, Duration::from_secs(1))
    }

    #[test]
    fn latency_without_a_queue_shrinks_nothing() {
        let mut window = window();
        window.on_end(
            window.start(MonoTime::ZERO),
            100,
            100,
            MonoTime::from_micros(1_500_000),
        );
        assert_eq!(window.bytes(), FIRST_BYTES);
    }

    #[test]
    fn a_window_grows_again_on_a_path_that_has_become_longer() {
        let mut window = Window::new(FIRST_BYTES, 1_000, Duration::from_millis(5));
        let mut now = MonoTime::ZERO;
        for took_ms in [1].into_iter().chain([40; 300]) {
            let start = window.start(now);
            let bytes = window.bytes().min(FIRST_BYTES);
            now = now + Duration::from_millis(took_ms);
            window.on_end(start, bytes, bytes, now);
        }
        assert!(window.bytes() >= FIRST_BYTES, "{window:?}");
    }

    #[test]
    fn only_a_full_queue_shows_the_capacity() {
        let mut window = window();
        round(&mut window, 100_000);
        assert_eq!(window.capacity(), Some(100_000));
        let start = window.start(MonoTime::ZERO);
        window.on_end(start, 100, 100, MonoTime::from_micros(1_000));
        assert_eq!(window.capacity(), None);
    }

    /// Passes one full window through a server of this rate, and returns the new size.
    fn round(window: &mut Window, bytes_per_s: u64) -> usize {
        window.latency = Some(Duration::ZERO);
        let bytes = window.bytes();
        let end = MonoTime::from_micros(bytes as u64 * 1_000_000 / bytes_per_s);
        window.on_end(window.start(MonoTime::ZERO), bytes, bytes, end);
        window.bytes()
    }

    #[test]
    fn a_window_holds_what_is_done_within_the_goal() {
        let window = &mut window();
        assert_eq!([2_000; 2].map(|rate| round(window, rate)), [2_000; 2]);
        assert_eq!(
            [10_000; 4].map(|rate| round(window, rate)),
            [4_000, 8_000, 10_000, 10_000]
        );
    }

    #[test]
    fn a_pause_costs_three_round_trips() {
        let window = &mut window();
        assert_eq!(round(window, 1), 1_000);
        assert_eq!(
            [1 << 30; 3].map(|rate| round(window, rate)),
            [2_000, 4_000, FIRST_BYTES]
        );
    }

    #[test]
    fn light_load_and_quick_failures_change_nothing() {
        let mut window = window();
        let start = window.start(MonoTime::ZERO);
        window.on_end(start, 0, FIRST_BYTES, MonoTime::ZERO);
        window.on_end(start, 100, 100, MonoTime::from_micros(10));
        assert_eq!(window.bytes(), FIRST_BYTES);
    }

    #[test]
    fn a_size_that_is_not_used_is_forgotten() {
        let mut window = window();
        assert_eq!(round(&mut window, 1 << 30), 2 * FIRST_BYTES);
        (0..20).for_each(|_| window.decay());
        assert!((FIRST_BYTES..FIRST_BYTES + 100).contains(&window.bytes()));
    }
}
