//! How fast the subscribers of one core may replay old records.
//!
//! Replays get the CPU time that requests leave unused. While requests arrive and the core is saturated, the replay
//! rate is halved every `PERIOD`, down to a sixteenth of the rate at which the core receives bytes from clients and
//! peers; otherwise it grows.

use std::time::Duration;

use super::MonoTime;

const PERIOD: Duration = Duration::from_millis(10);
/// A budget for one period that is more than any core can send.
const UNLIMITED: u64 = 64 << 20;
/// Replays are not throttled if the core receives fewer bytes than this from clients and peers in a period.
const QUIET_BYTES: u64 = 16 << 10;
const LEAST_SHARE: u64 = 16;
/// The bytes charged for a record beyond its payload, because reading a small record also reads much of its disk block.
const RECORD_COST: u64 = 512;

#[derive(Debug)]
pub(crate) struct ReplayBudget {
    period_start: MonoTime,
    busy: Duration,
    received_before: u64,
    /// The bytes that may be replayed per period.
    rate: u64,
    /// The bytes that may still be replayed in this period; negative after a batch that exceeded them.
    credit: i64,
}

impl Default for ReplayBudget {
    fn default() -> Self {
        Self {
            period_start: MonoTime::default(),
            busy: Duration::ZERO,
            received_before: 0,
            rate: UNLIMITED,
            credit: UNLIMITED as i64,
        }
    }
}

impl ReplayBudget {
    /// Counts a turn of the event loop. `received` is the bytes that clients and peers have sent since the start.
    pub(crate) fn on_turn(
        &mut self,
        now: MonoTime,
        took: Duration,
        received: u64,
        is_cpu_shared: bool,
    ) {
        // A core that competes for its CPU can count on only half of it.
        self.busy += if is_cpu_shared { 2 * took } else { took };
        if now < self.refill_at() {
            return;
        }
        let elapsed = now.since(std::mem::replace(&mut self.period_start, now));
        let received = received - std::mem::replace(&mut self.received_before, received);
        // The core is saturated once turns take two thirds of its time, since storage tasks and the I/O reactor, which
        // run between turns, need the last third.
        let is_saturated = std::mem::take(&mut self.busy) * 3 >= elapsed * 2;
        let least = received / LEAST_SHARE;
        self.rate = match is_saturated {
            _ if received < QUIET_BYTES => UNLIMITED,
            true => (self.rate / 2).max(least),
            false => (self.rate + self.rate / 8).max(least).min(UNLIMITED),
        };
        self.credit = self.credit.min(0) + self.rate as i64;
    }

    pub(crate) fn has_credit(&self) -> bool {
        self.credit > 0
    }

    pub(crate) fn cost(records: u64, payload_bytes: usize) -> u64 {
        records * RECORD_COST + payload_bytes as u64
    }

    pub(crate) fn spend(&mut self, cost: u64) {
        self.credit -= cost as i64;
    }

    pub(crate) fn refill_at(&self) -> MonoTime {
        self.period_start + PERIOD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BATCH: u64 = 1 << 20;

    /// Simulates two seconds of a subscriber with an endless backlog, and counts its batches in the last second.
    fn replayed(
        budget: &mut ReplayBudget,
        busy_ms: u64,
        received_per_period: u64,
        is_cpu_shared: bool,
    ) -> usize {
        let mut batches = 0;
        for period in 0..200 {
            let received = budget.received_before + received_per_period;
            budget.on_turn(
                budget.refill_at(),
                Duration::from_millis(busy_ms),
                received,
                is_cpu_shared,
            );
            while budget.has_credit() {
                budget.spend(BATCH);
                batches += usize::from(period >= 100);
            }
        }
        batches
    }

    #[test]
    fn a_replay_makes_way_only_on_a_core_that_requests_saturate() {
        let (budget, unlimited) = (&mut ReplayBudget::default(), 6400);
        assert_eq!(replayed(budget, 10, 4 << 20, false), 25);
        assert_eq!(replayed(budget, 5, 4 << 20, false), unlimited);
        assert_eq!(replayed(budget, 10, 4 << 20, false), 25);
        assert_eq!(replayed(budget, 10, 100, false), unlimited);
    }

    #[test]
    fn a_core_on_a_shared_cpu_is_saturated_at_half_the_load() {
        let budget = &mut ReplayBudget::default();
        assert_eq!(replayed(budget, 4, 4 << 20, true), 25);
        assert_eq!(replayed(budget, 3, 4 << 20, true), 6400);
    }
}
