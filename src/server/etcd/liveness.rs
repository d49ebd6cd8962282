//! Distinguishes an etcd server that hangs (its host may be down) from one that is waiting for the other etcd servers.
//! While a call is pending, the server is sent *probes*: reads that it can answer by itself.

use std::future::Future;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::sleep;

/// How long a call is pending before the server is probed.
const PROBE_AFTER: Duration = Duration::from_millis(250);
const MIN_PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The probe timeout in round trips, used if that is longer than `MIN_PROBE_TIMEOUT`.
const PROBE_ROUND_TRIPS: u32 = 4;
/// The probe timeout is split into this many sleeps, so that a stall of this thread uses up only one of them and is not
/// mistaken for a hung server.
const TIMEOUT_STEPS: u32 = 4;

/// Tracks when and how fast the etcd server of one connection answers, and whether it has hung.
#[derive(Default)]
pub(super) struct Liveness {
    answers: Mutex<Option<Answers>>,
    /// Held while a probe is in flight, so that all pending calls share one probe.
    probing: tokio::sync::Mutex<()>,
    is_hung: watch::Sender<bool>,
}

#[derive(Clone, Copy)]
struct Answers {
    last_at: Instant,
    round_trip: Duration,
}

impl Liveness {
    /// Updates the round-trip estimate from a call's duration. The estimate falls at once but rises slowly, because a
    /// slow call may have waited for a disk or an election, not the network.
    pub(super) fn on_answer(&self, took: Duration) {
        let mut answers = self.answers.lock();
        let usual = answers.map_or(took, |it| it.round_trip);
        *answers = Some(Answers {
            last_at: Instant::now(),
            round_trip: took.min((usual * 7 + took) / 8),
        });
    }

    fn has_answered_within(&self, time: Duration) -> bool {
        self.answers
            .lock()
            .is_some_and(|it| it.last_at.elapsed() < time)
    }

    fn probe_timeout(&self) -> Duration {
        let round_trip = self
            .answers
            .lock()
            .map_or(Duration::ZERO, |it| it.round_trip);
        MIN_PROBE_TIMEOUT.max(round_trip * PROBE_ROUND_TRIPS)
    }

    pub(super) fn is_hung(&self) -> bool {
        *self.is_hung.borrow()
    }

    /// Ends once a probe has gone unanswered.
    pub(super) async fn hung(&self) {
        // This cannot fail: `self` owns the channel's sender.
        let _ = self.is_hung.subscribe().wait_for(|it| *it).await;
    }

    /// Runs beside a pending call, and ends once a probe has gone unanswered.
    pub(super) async fn monitor<F: Future>(&self, probe: impl Fn() -> F) {
        while !self.is_hung() {
            sleep(PROBE_AFTER).await;
            let _probing = self.probing.lock().await;
            if self.has_answered_within(PROBE_AFTER) {
                continue;
            }
            let (sent, step) = (Instant::now(), self.probe_timeout() / TIMEOUT_STEPS);
            let timeout = async {
                for _ in 0..TIMEOUT_STEPS {
                    sleep(step).await;
                }
            };
            tokio::select! {
                biased;
                _ = probe() => self.on_answer(sent.elapsed()),
                () = timeout => if !self.has_answered_within(sent.elapsed()) {
                    self.is_hung.send_replace(true);
                },
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_distant_member_gets_more_time_and_one_slow_call_changes_little() {
        let (liveness, ms) = (Liveness::default(), Duration::from_millis);
        liveness.on_answer(ms(300));
        assert_eq!(liveness.probe_timeout(), ms(1200));
        liveness.on_answer(ms(1));
        liveness.on_answer(ms(700));
        assert_eq!(liveness.probe_timeout(), MIN_PROBE_TIMEOUT);
    }
}
