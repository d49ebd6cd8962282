//! Waiting for the next input of a `Pump`, a core's QUIC driver: datagrams, a timer, or room in a send buffer.

use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use super::pump::Pump;

/// A good busy-polling time for [`Pump::spin`]: about the CPU time that sleeping in io_uring and waking up add to a
/// round trip.
pub const SPIN_BUDGET: Duration = Duration::from_micros(50);

/// Tracks whether busy-polling has paid lately, and decides how long to poll before the next wait.
///
/// The *budget* is the normal polling time. If both ends of a connection sleep, each one's answer arrives after the
/// other has stopped polling, so both would conclude that polling is useless. Therefore a *trial* of longer polls runs
/// now and then. During a trial this end answers at once, so the other end's occasional polls succeed and it starts
/// polling too. After a failed trial, the next one comes later.
pub(super) struct SpinHistory {
    /// Rises by 2 when a poll finds input within the budget, and otherwise falls by 1. Stays in `0..=MOST`.
    score: u8,
    waits: u32,
    /// The number of waits left before the next trial; `long_every` is the number between two trials.
    long_in: u32,
    long_every: u32,
    /// Long polls left in the current trial.
    trial_left: u8,
    /// The last poll found nothing within the budget, so the next is longer, in case the other end is just waking up.
    is_recovering: bool,
}

impl Default for SpinHistory {
    fn default() -> Self {
        Self {
            score: 0,
            waits: 0,
            long_in: Self::LONG_EVERY,
            long_every: Self::LONG_EVERY,
            trial_left: 0,
            is_recovering: false,
        }
    }
}

impl SpinHistory {
    const MOST: u8 = 8;
    /// With a score of zero, one wait in this many still polls for the budget.
    const SHORT_EVERY: u32 = 8;
    /// The number of waits between two trials: initially, and at most.
    const LONG_EVERY: u32 = 64;
    const LONG_EVERY_MOST: u32 = 4096;
    const LONG_FACTOR: u32 = 4;
    /// Long polls in one trial; enough that the other end, which may poll in only one of `SHORT_EVERY` waits, polls
    /// during the trial.
    const TRIAL: u8 = 2 * Self::SHORT_EVERY as u8;

    /// How long to poll before this wait.
    fn poll_time(&mut self, budget: Duration) -> Duration {
        if self.score > 0 {
            return match self.is_recovering {
                true => budget * Self::LONG_FACTOR,
                false => budget,
            };
        }
        self.waits = self.waits.wrapping_add(1);
        if self.trial_left == 0 {
            self.long_in -= 1;
            if self.long_in == 0 {
                self.trial_left = Self::TRIAL;
            }
        }
        if self.trial_left > 0 {
            budget * Self::LONG_FACTOR
        } else if self.waits.is_multiple_of(Self::SHORT_EVERY) {
            budget
        } else {
            Duration::ZERO
        }
    }

    /// Records the result of a poll: how long it took to find something, or `None`.
    fn record(&mut self, found_after: Option<Duration>, budget: Duration) {
        match found_after {
            Some(after) if after <= budget => {
                self.score = (self.score + 2).min(Self::MOST);
                self.is_recovering = false;
                if self.trial_left > 0 {
                    self.long_every = Self::LONG_EVERY;
                    self.end_trial();
                }
            }
            late if self.score > 0 => {
                self.score -= 1;
                // Make the next poll a long one, unless this one was already long and found nothing.
                self.is_recovering = self.score > 0 && (late.is_some() || !self.is_recovering);
            }
            Some(_) => {
                self.trial_left = self.trial_left.saturating_sub(1);
                if self.trial_left == 0 {
                    self.abandon_trial();
                }
            }
            None if self.trial_left > 0 => self.abandon_trial(),
            None => {}
        }
    }

    fn abandon_trial(&mut self) {
        self.long_every = (self.long_every * 2).min(Self::LONG_EVERY_MOST);
        self.end_trial();
    }

    fn end_trial(&mut self) {
        self.trial_left = 0;
        self.long_in = self.long_every;
    }
}

impl Pump {
    /// When [`poll_io`](Self::poll_io) or [`flush`](Self::flush) has to be called next even if nothing
    /// arrives.
    pub fn next_timeout(&self) -> Option<Instant> {
        let retry = self.endpoints.iter().filter_map(|e| e.retry_at);
        retry.chain(self.conns.next_deadline()).min()
    }

    /// Whether a turn has work to do at once: events, or input or output that a per-turn limit left over.
    pub fn has_work(&self) -> bool {
        !self.events.is_empty()
            || !self.dirty.is_empty()
            || !self.touched.is_empty()
            || self.endpoints.iter().any(|e| e.more_to_receive)
    }

    /// Polls for datagrams and for `other_work` for about `budget` before the caller sleeps. Returns true if
    /// the next turn has something to do.
    ///
    /// Sleeping in io_uring and being woken costs 30 to 40 us of CPU on both sides of a round trip, so polling for
    /// about as long ([`SPIN_BUDGET`]) is never much worse and often much better: a ping-pong of small messages took a
    /// quarter of the CPU and a sixth of the time that it took without polling. The pump polls only if recent polls
    /// found input, and never without a connection, so an idle broker sleeps. An occasional trial polls for four times
    /// the budget.
    pub fn spin(&mut self, budget: Duration, mut other_work: impl FnMut() -> bool) -> bool {
        if self.has_work() || other_work() {
            return true;
        }
        if budget.is_zero() || self.conns.len() == 0 {
            return false;
        }
        let poll_time = self.spin.poll_time(budget);
        if poll_time.is_zero() {
            return false;
        }
        let start = Instant::now();
        let mut end = start + poll_time;
        let timeout = self.next_timeout().filter(|at| *at < end);
        end = timeout.unwrap_or(end);
        let before = self.counters.received_datagrams;
        let mut now = start;
        while now < end {
            for index in 0..self.endpoints.len() {
                // Skip endpoints without connections: a first handshake can wait for the next turn.
                if self.endpoints[index].open > 0 {
                    self.receive(index, now);
                }
            }
            if self.counters.received_datagrams != before || other_work() {
                self.spin.record(Some(now - start), budget);
                return true;
            }
            std::hint::spin_loop();
            now = Instant::now();
        }
        // A poll that a timer cut short does not count as a miss.
        if timeout.is_none() {
            self.spin.record(None, budget);
        }
        timeout.is_some()
    }

    /// Ready when the next turn has something to do. Needs an executor of `shard_executor::rt`.
    pub fn poll_wait(&mut self, cx: &mut Context<'_>, now: Instant) -> Poll<()> {
        if self.has_work() {
            return Poll::Ready(());
        }
        let deadline = self.next_timeout();
        if deadline.is_some_and(|at| at <= now) {
            return Poll::Ready(());
        }
        let mut ready = false;
        for endpoint in self.endpoints.iter_mut().filter(|it| it.is_polled()) {
            match endpoint.outbox.io.poll_readable(cx) {
                Poll::Pending => {}
                Poll::Ready(Ok(())) => ready = true,
                Poll::Ready(Err(error)) => {
                    self.counters.receive_errors += 1;
                    tracing::debug!(%error, "cannot wait for datagrams");
                    ready = true;
                }
            }
        }
        self.alarm.set(deadline);
        if ready || self.alarm.poll_expired(cx).is_ready() {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUDGET: Duration = SPIN_BUDGET;
    /// One-way latency of a datagram.
    const WIRE: Duration = Duration::from_micros(10);
    /// Additional latency if the receiver has to be woken.
    const WAKE: Duration = Duration::from_micros(80);

    /// One end of an exchange of single messages.
    enum End {
        Adaptive(SpinHistory),
        Sleeper,
    }

    impl End {
        fn poll_time(&mut self) -> Duration {
            match self {
                Self::Adaptive(history) => history.poll_time(BUDGET),
                Self::Sleeper => Duration::ZERO,
            }
        }

        fn record(&mut self, look: Duration, waited: Duration) {
            if let (Self::Adaptive(history), false) = (self, look.is_zero()) {
                history.record((waited <= look).then_some(waited), BUDGET);
            }
        }
    }

    /// Two ends exchange `turns` messages, and `ends[1]` waits for `think` before each answer. Returns the total time,
    /// and the time that `ends[0]` spent on polls that found nothing.
    fn ping_pong(ends: &mut [End; 2], turns: usize, think: Duration) -> (Duration, Duration) {
        let (mut now, mut wasted) = (Duration::ZERO, Duration::ZERO);
        let mut waits_since = [Duration::ZERO; 2];
        let mut looks = [Duration::ZERO; 2];
        for turn in 0..turns {
            let (from, to) = (turn % 2, (turn + 1) % 2);
            waits_since[from] = now;
            looks[from] = ends[from].poll_time();
            let there = now + WIRE;
            let waited = there - waits_since[to];
            let is_found = waited <= looks[to];
            ends[to].record(looks[to], waited);
            if to == 0 && !is_found {
                wasted += looks[0];
            }
            now = there + if is_found { Duration::ZERO } else { WAKE };
            now += if to == 1 { think } else { Duration::ZERO };
        }
        (now, wasted)
    }

    fn adaptive() -> End {
        End::Adaptive(SpinHistory::default())
    }

    #[test]
    fn two_ends_start_polling_and_keep_polling() {
        let mut ends = [adaptive(), adaptive()];
        let (first, _) = ping_pong(&mut ends, 2_000, Duration::ZERO);
        let (later, _) = ping_pong(&mut ends, 2_000, Duration::ZERO);
        assert!(first < (WIRE + WAKE) * 1_000, "found out late: {first:?}");
        // The first message of each `ping_pong` reaches an end that is not polling yet, which costs a few wake-ups.
        assert!(later <= WIRE * 2_000 + WAKE * 4, "{later:?}");
    }

    #[test]
    fn polling_that_finds_nothing_costs_little() {
        for think in [0, 200, 1_000].map(Duration::from_micros) {
            let mut ends = [adaptive(), End::Sleeper];
            let (took, wasted) = ping_pong(&mut ends, 100_000, think);
            assert!(
                wasted * 20 < took,
                "{wasted:?} of {took:?} at {think:?} between"
            );
        }
    }

    #[test]
    fn polling_continues_with_more_hits_than_misses() {
        let mut history = SpinHistory::default();
        history.record(Some(WIRE), BUDGET);
        for n in 0..1000 {
            assert!(history.poll_time(BUDGET) >= BUDGET, "wait {n}");
            history.record((n % 2 == 0).then_some(WIRE), BUDGET);
        }
    }

    #[test]
    fn with_sparse_traffic_most_waits_do_not_poll() {
        let mut history = SpinHistory::default();
        let mut looked = Duration::ZERO;
        for _ in 0..10_000 {
            let look = history.poll_time(BUDGET);
            looked += look;
            if !look.is_zero() {
                history.record(None, BUDGET);
            }
        }
        assert!(looked < BUDGET * 10_000 / 7, "{looked:?}");
    }
}
