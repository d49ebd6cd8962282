//! A token bucket that may be overdrawn, with a queue of the requests or subscriptions that wait for credit.

use std::collections::VecDeque;
use std::time::Duration;

use super::Demand;
use crate::proto::MonoTime;

/// The bucket's capacity is the rate times this duration.
const BURST: Duration = Duration::from_millis(250);
/// One waiter is released per this many bytes of credit. It is an estimate, since the bytes that a waiter will transfer
/// are not known yet.
const RELEASE_BYTES: f64 = 65_536.0;
const SHORTEST_WAIT: Duration = Duration::from_millis(1);
/// Waiters are checked at least this often, because the rate may have been raised.
const LONGEST_WAIT: Duration = Duration::from_millis(100);

/// Limits the byte rate of one tenant's traffic on one core. While credit is positive, a message of any size may pass.
#[derive(Debug)]
pub(crate) struct Limiter<W> {
    bytes_per_s: f64,
    /// In bytes; negative after an overdraft.
    credit: f64,
    refilled_at: MonoTime,
    waiting: VecDeque<W>,
    /// Bytes that were charged and not yet reported by [`Self::take_demand`].
    unreported: f64,
    reported_at: MonoTime,
}

impl<W> Limiter<W> {
    pub(crate) fn new(bytes_per_s: u64, now: MonoTime) -> Self {
        let bytes_per_s = bytes_per_s.max(1) as f64;
        Self {
            bytes_per_s,
            credit: bytes_per_s * BURST.as_secs_f64(),
            refilled_at: now,
            waiting: VecDeque::new(),
            unreported: 0.0,
            reported_at: now,
        }
    }

    pub(crate) fn set_rate(&mut self, bytes_per_s: u64, now: MonoTime) {
        self.refill(now);
        self.bytes_per_s = bytes_per_s.max(1) as f64;
    }

    /// Whether a frame may pass now. While there are waiters, only [`Self::release`] refills the bucket, so they go
    /// first.
    pub(crate) fn has_credit(&mut self, now: MonoTime) -> bool {
        if self.waiting.is_empty() {
            self.refill(now);
        }
        self.credit > 0.0
    }

    /// The bytes in the bucket; 0 after an overdraft.
    pub(crate) fn credit(&mut self, now: MonoTime) -> u64 {
        self.has_credit(now);
        self.credit as u64
    }

    pub(crate) fn charge(&mut self, bytes: u64, now: MonoTime) {
        self.has_credit(now);
        self.credit -= bytes as f64;
        self.unreported += bytes as f64;
    }

    pub(crate) fn wait(&mut self, waiter: W) {
        self.waiting.push_back(waiter);
    }

    pub(crate) fn is_awaited(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn retain(&mut self, still_waits: impl FnMut(&W) -> bool) {
        self.waiting.retain(still_waits);
    }

    /// When to call [`Self::release`]. `None` if nobody waits.
    pub(crate) fn next_release(&self, now: MonoTime) -> Option<MonoTime> {
        let wait_s = (-self.credit / self.bytes_per_s).clamp(0.0, LONGEST_WAIT.as_secs_f64());
        let wait = Duration::from_secs_f64(wait_s).max(SHORTEST_WAIT);
        self.is_awaited().then(|| now + wait)
    }

    /// Removes and returns the waiters that the credit covers, oldest first.
    pub(crate) fn release(&mut self, now: MonoTime) -> impl Iterator<Item = W> + '_ {
        self.refill(now);
        let count = (self.credit / RELEASE_BYTES).ceil() as usize;
        self.waiting.drain(..count.min(self.waiting.len()))
    }

    pub(crate) fn into_waiting(self) -> VecDeque<W> {
        self.waiting
    }

    /// The traffic rate since the last call. Bytes charged beyond the credit are reported later, as refills pay them
    /// off: the quota is divided among the cores by these rates, and one large frame would skew that division.
    pub(crate) fn take_demand(&mut self, now: MonoTime) -> Demand {
        self.refill(now);
        let overdraft = (-self.credit).max(0.0);
        let paid = std::mem::replace(&mut self.unreported, overdraft) - overdraft;
        let span = now.since(std::mem::replace(&mut self.reported_at, now));
        Demand {
            bytes_per_s: (paid / span.max(BURST).as_secs_f64()) as u64,
            is_throttled: self.is_awaited(),
        }
    }

    fn refill(&mut self, now: MonoTime) {
        let span = now.since(std::mem::replace(&mut self.refilled_at, now));
        let credit = self.credit + self.bytes_per_s * span.as_secs_f64();
        self.credit = credit.min(self.bytes_per_s * BURST.as_secs_f64());
    }
}
