//! A tenant's rate in one direction, with the requests, subscriptions and large answers that wait for credit.

use std::collections::VecDeque;
use std::time::Duration;

use storage_uring::fair_queue::{FairQueue, LATENCY_GOAL, LONGEST_WAIT, Rate};

use super::Demand;
use crate::MonoTime;

/// The bucket's capacity is the rate times this duration.
const BURST: Duration = Duration::from_millis(250);
/// What a waiter counts for whose bytes are not known yet.
const ESTIMATED_BYTES: u64 = 64 << 10;

/// Limits the byte rate of one tenant's traffic on one core. While credit is positive, a message of any size may pass.
///
/// Large answers are a class of their own, so other waiters get through after one of them, however many are queued.
#[derive(Debug)]
pub struct Limiter<W> {
    rate: Rate,
    /// The time up to which credit has accrued. While there are waiters, only [`Self::release`] advances it, so they go
    /// first.
    accrued_at: Duration,
    classes: FairQueue,
    /// By class, each with its bytes if they are known.
    waiting: [VecDeque<(W, Option<u64>)>; 2],
    /// The large answers of the last release, which are charged only when they are sent.
    released_bytes: u64,
    /// Bytes that were charged and not yet reported by [`Self::take_demand`].
    unreported: f64,
    reported_at: MonoTime,
}

impl<W> Limiter<W> {
    pub fn new(bytes_per_s: u64, now: MonoTime) -> Self {
        let accrued_at = now.since(MonoTime::ZERO);
        Self {
            rate: Rate::new(bytes_per_s, BURST, accrued_at),
            accrued_at,
            classes: FairQueue::default(),
            waiting: Default::default(),
            released_bytes: 0,
            unreported: 0.0,
            reported_at: now,
        }
    }

    pub fn set_rate(&mut self, bytes_per_s: u64, now: MonoTime) {
        self.accrue(now);
        self.rate.set(bytes_per_s, self.accrued_at);
    }

    /// Whether a frame may pass now.
    pub fn has_credit(&mut self, now: MonoTime) -> bool {
        if !self.is_awaited() {
            self.accrue(now);
        }
        self.rate.credit(self.accrued_at) > 0.0
    }

    /// Whether nobody waits, and `bytes` would not overdraw the credit.
    pub fn covers(&mut self, bytes: u64, now: MonoTime) -> bool {
        !self.is_awaited() && self.accrue(now) >= bytes as f64
    }

    pub fn charge(&mut self, bytes: u64, now: MonoTime) {
        self.has_credit(now);
        self.rate.charge(bytes, self.accrued_at);
        self.unreported += bytes as f64;
    }

    /// `large_bytes` is the size of a large answer.
    pub fn wait(&mut self, waiter: W, large_bytes: Option<u64>) {
        self.waiting[usize::from(large_bytes.is_some())].push_back((waiter, large_bytes));
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.waiting.iter().any(|it| !it.is_empty())
    }

    pub fn retain(&mut self, mut still_waits: impl FnMut(&W) -> bool) {
        for queue in &mut self.waiting {
            queue.retain(|it| still_waits(&it.0));
        }
    }

    /// When to call [`Self::release`]. `None` if nobody waits.
    pub fn next_release(&self, now: MonoTime) -> Option<MonoTime> {
        let wait = self.rate.wait_for(self.released_bytes, self.accrued_at);
        self.is_awaited()
            .then(|| now + wait.clamp(LATENCY_GOAL, LONGEST_WAIT))
    }

    /// Removes and returns the waiters that the credit covers, oldest first within their class.
    pub fn release(&mut self, now: MonoTime) -> Vec<W> {
        let (mut credit, mut released) = (self.accrue(now), Vec::new());
        self.released_bytes = 0;
        while credit > 0.0 {
            let with_work = (0..2).filter(|it| !self.waiting[*it].is_empty());
            let Some(class) = self.classes.next(with_work, self.accrued_at) else {
                break;
            };
            if let Some((waiter, large_bytes)) = self.waiting[class].pop_front() {
                let bytes = large_bytes.unwrap_or(ESTIMATED_BYTES);
                self.classes.charge(class, bytes, self.accrued_at);
                self.released_bytes += large_bytes.unwrap_or(0);
                credit -= bytes as f64;
                released.push(waiter);
            }
        }
        released
    }

    pub fn into_waiting(self) -> impl Iterator<Item = W> {
        self.waiting.into_iter().flatten().map(|it| it.0)
    }

    /// The traffic rate since the last call. Bytes charged beyond the credit are reported later, as refills pay them
    /// off: the quota is divided among the cores by these rates, and one large frame would skew that division.
    pub fn take_demand(&mut self, now: MonoTime) -> Demand {
        let overdraft = (-self.accrue(now)).max(0.0);
        let paid = std::mem::replace(&mut self.unreported, overdraft) - overdraft;
        let span = now.since(std::mem::replace(&mut self.reported_at, now));
        Demand {
            bytes_per_s: (paid / span.max(BURST).as_secs_f64()) as u64,
            is_throttled: self.is_awaited(),
        }
    }

    /// Returns the credit.
    fn accrue(&mut self, now: MonoTime) -> f64 {
        self.accrued_at = now.since(MonoTime::ZERO);
        self.rate.credit(self.accrued_at)
    }
}
