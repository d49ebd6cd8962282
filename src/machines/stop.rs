//! The times of a core's orderly stop.
//!
//! A request that is in transit when its connection closes has an unknown outcome. So a draining core goes on refusing
//! requests, which sends their senders elsewhere, and ends only once none has come for a few round trips. A client
//! that is paused or far behind is silent too, so the silence counts only from when each has answered a ping. One
//! that writes in bursts is silent between them, so the core first waits for its [`NextWrite`].

use std::time::Duration;

use super::MonoTime;

/// The silence that ends a drain, besides [`QUIET_ROUND_TRIPS`]. It covers a sender's pause before a retry.
const QUIET: Duration = Duration::from_millis(50);
/// One for the last answer and the request that follows it, and two for a lost packet.
const QUIET_ROUND_TRIPS: u32 = 3;
/// The longest that senders who ignore the refusals delay a stop.
const MAX_WAIT: Duration = Duration::from_secs(1);
/// The longest pause between two bursts of writes that a stop waits for.
const BURST_PAUSE: Duration = Duration::from_millis(1500);
/// Pings and acknowledgements take less than this between two calls of [`Probe::is_settled`].
const IDLE_BYTES: u64 = 1024;

#[derive(Debug, Default)]
pub struct Stop {
    /// When the stop began, and the time that it may take.
    begun: Option<(MonoTime, Duration)>,
    drain: Option<Drain>,
}

#[derive(Debug)]
struct Drain {
    began_at: MonoTime,
    quiet: Duration,
    max_wait: Duration,
    last_request_at: MonoTime,
    /// When the core first owed no answer.
    idle_at: Option<MonoTime>,
}

impl Drain {
    /// Whether requests still come, for a wait that began at `since`.
    fn is_hearing(&self, since: MonoTime, now: MonoTime) -> bool {
        now < self.last_request_at.max(since) + self.quiet && now < since + self.max_wait
    }
}

impl Stop {
    /// The broker has to end within `patience`. Later calls change nothing.
    pub fn begin(&mut self, now: MonoTime, patience: Duration) {
        self.begun.get_or_insert((now, patience));
    }

    #[inline]
    pub fn has_begun(&self) -> bool {
        self.begun.is_some()
    }

    /// Until when a hand-over may wait for its successor to load a cache. Hand-overs have half of the stop's time, and
    /// the rest of that half is for their writes to etcd.
    pub fn loads_until(&self) -> Option<MonoTime> {
        self.begun.map(|(at, patience)| at + patience * 3 / 8)
    }

    /// Whether an owner that has not answered a forward of `sent_at` might not answer a new one before the deadline.
    /// The margin is wide because the wait grows with everything that was sent since.
    pub fn is_late(&self, sent_at: MonoTime, now: MonoTime) -> bool {
        self.begun
            .is_some_and(|(at, patience)| now.since(sent_at) > (at + patience).since(now) / 8)
    }

    /// New requests are refused from now on. `round_trip` is that of the slowest connection, if there is any.
    pub fn begin_drain(&mut self, now: MonoTime, patience: Duration, round_trip: Option<Duration>) {
        self.begin(now, patience);
        self.drain = Some(Drain {
            began_at: now,
            quiet: round_trip.map_or(Duration::ZERO, |rtt| QUIET + rtt * QUIET_ROUND_TRIPS),
            max_wait: MAX_WAIT.min(patience / 4),
            last_request_at: now,
            idle_at: None,
        });
    }

    /// A request has come whose sender may have more in transit.
    pub fn on_request(&mut self, now: MonoTime) {
        if let Some(drain) = &mut self.drain {
            drain.last_request_at = now;
        }
    }

    /// When the last request came, if the core has owed no answer at some time of its drain.
    pub fn last_request_once_idle(&self) -> Option<MonoTime> {
        let drain = self.drain.as_ref()?;
        drain.idle_at.map(|_| drain.last_request_at)
    }

    /// Whether what was sent before the drain began may still be arriving.
    pub fn is_starting_to_drain(&self, now: MonoTime) -> bool {
        let drain = self.drain.as_ref();
        drain.is_some_and(|drain| drain.is_hearing(drain.began_at, now))
    }

    /// Call it while the core owes no answer. Returns whether its connections may be closed.
    pub fn on_idle(&mut self, now: MonoTime) -> bool {
        self.drain.as_mut().is_some_and(|drain| {
            // The last answers make room in their clients' windows, so the wait starts over with them.
            let since = *drain.idle_at.get_or_insert(now);
            !drain.is_hearing(since, now)
        })
    }
}

/// Whether a client or a forwarding broker is likely to write again, because it has written lately and does not know of
/// the stop.
#[derive(Debug, Default)]
pub struct NextWrite {
    last_at: Option<MonoTime>,
}

impl NextWrite {
    #[inline]
    pub fn on_write(&mut self, now: MonoTime) {
        self.last_at = Some(now);
    }

    /// A write has been refused because of the stop, so its sender goes elsewhere.
    pub fn on_refused(&mut self) {
        self.last_at = None;
    }

    /// Whether `stop` has to wait for it. The second half of a stop's time is left to the waits that follow.
    pub fn is_awaited(&self, stop: &Stop, now: MonoTime) -> bool {
        let has_time = stop
            .begun
            .is_some_and(|(at, patience)| now < at + patience / 2);
        has_time && self.last_at.is_some_and(|at| now < at + BURST_PAUSE)
    }
}

/// Finds out whether a client has taken its answers and still runs.
#[derive(Debug, Default)]
pub struct Probe {
    sent_bytes: u64,
    /// The connection's count of acknowledgements at the first ping.
    acks: Option<u64>,
    is_answered: bool,
}

impl Probe {
    /// An earlier answer to a ping no longer counts.
    pub fn restart(&mut self) {
        self.acks = None;
        self.is_answered = false;
    }

    /// Whether the client has answered a ping since it was last sent data. `sent_bytes` is the connection's total, and
    /// `ping` sends a ping and returns the total of acknowledgements.
    pub fn is_settled(&mut self, sent_bytes: u64, ping: impl FnOnce() -> Option<u64>) -> bool {
        if sent_bytes >= self.sent_bytes + IDLE_BYTES {
            self.restart();
        }
        self.sent_bytes = sent_bytes;
        if !self.is_answered {
            // A connection that has been closed counts as answered.
            self.is_answered = ping().is_none_or(|acks| acks != *self.acks.get_or_insert(acks));
        }
        self.is_answered
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PATIENCE: Duration = Duration::from_secs(10);

    fn at(ms: u64) -> MonoTime {
        MonoTime::from_micros(ms * 1000)
    }

    fn draining(patience: Duration, round_trip_ms: Option<u64>) -> Stop {
        let mut stop = Stop::default();
        stop.begin_drain(at(0), patience, round_trip_ms.map(Duration::from_millis));
        stop
    }

    #[test]
    fn a_core_without_connections_ends_at_once() {
        assert!(!Stop::default().on_idle(at(0)));
        assert!(draining(PATIENCE, None).on_idle(at(0)));
    }

    #[test]
    fn the_silence_counts_from_the_last_answer_or_request() {
        let mut stop = draining(PATIENCE, Some(100));
        assert!(!stop.on_idle(at(3000)));
        assert!(!stop.on_idle(at(3349)));
        stop.on_request(at(3349));
        assert!(!stop.on_idle(at(3698)));
        assert!(stop.on_idle(at(3699)));
    }

    #[test]
    fn a_recent_writer_is_awaited_until_it_is_refused_or_has_paused_for_long() {
        let stop = draining(PATIENCE, Some(1));
        let mut next = NextWrite::default();
        assert!(!next.is_awaited(&stop, at(0)));
        next.on_write(at(0));
        assert!(next.is_awaited(&stop, at(1499)) && !next.is_awaited(&stop, at(1500)));
        assert!(!next.is_awaited(&draining(Duration::from_secs(1), Some(1)), at(500)));
        next.on_refused();
        assert!(!next.is_awaited(&stop, at(1)));
    }

    #[test]
    fn a_client_is_settled_once_it_has_answered_a_ping_after_its_last_data() {
        let mut probe = Probe::default();
        for (sent_bytes, acks, is_settled) in [
            (9000, 5, false),
            (9040, 5, false),
            (9080, 6, true),
            (20_000, 7, false),
            (20_040, 8, true),
        ] {
            assert_eq!(
                probe.is_settled(sent_bytes, || Some(acks)),
                is_settled,
                "{sent_bytes}"
            );
        }
    }

    #[test]
    fn a_sender_that_never_pauses_holds_a_stop_only_briefly() {
        for (patience, limit_ms) in [(PATIENCE, 1000), (Duration::from_millis(400), 100)] {
            let mut stop = draining(patience, Some(1));
            let ended_ms = (0..5000).find(|ms| {
                stop.on_request(at(*ms));
                stop.on_idle(at(*ms))
            });
            assert_eq!(ended_ms, Some(limit_ms));
            assert!(!stop.is_starting_to_drain(at(limit_ms)));
        }
    }
}
