//! Whether many clients write to this broker.
//!
//! A client that waits for each answer loses rate by every wait of its writes. With few clients that slows the whole
//! workload, so writes wait for each other only while there are many. A core sees too few of them to tell, so all cores
//! count together, and brokers that forward for many clients say so in their runs.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Instant;

/// Connections are counted in periods of this length. A burst is noticed at once, and its end within two periods.
const PERIOD_US: u64 = 10_000;
/// The low bits of [`WriterCount::tally`], which hold the count.
const COUNT_BITS: u32 = 16;

/// The count of a broker's writing connections. Its cores write to it about a hundred times in a period, whatever the load.
#[derive(Debug, Default)]
pub struct WriterCount {
    /// The start of period 1.
    origin: OnceLock<Instant>,
    /// The newest period in which a connection has written, and how many have.
    tally: AtomicU64,
    /// The last period that counts as one with many clients of this broker.
    own_until: AtomicU64,
    /// The same for the clients of the brokers that forward to this one.
    forwarded_until: AtomicU64,
}

impl WriterCount {
    pub(crate) fn period_at(&self, now: Instant) -> u64 {
        let origin = *self.origin.get_or_init(|| now);
        1 + now.saturating_duration_since(origin).as_micros() as u64 / PERIOD_US
    }

    /// Counts a connection's first write of the period.
    pub(crate) fn add(&self, period: u64, few: u64) {
        if self.own_until.load(Relaxed) > period {
            return;
        }
        self.tally.fetch_max(period << COUNT_BITS, Relaxed);
        let tally = self.tally.fetch_add(1, Relaxed) + 1;
        if tally % (1 << COUNT_BITS) > few {
            self.own_until.fetch_max(period + 1, Relaxed);
        }
    }

    /// Another broker has forwarded for many clients.
    pub(crate) fn note_many_forwarded(&self, period: u64) {
        if self.forwarded_until.load(Relaxed) <= period {
            self.forwarded_until.fetch_max(period + 1, Relaxed);
        }
    }

    /// Whether many clients write to this broker directly.
    pub(crate) fn has_many_own(&self, period: u64) -> bool {
        period <= self.own_until.load(Relaxed)
    }

    /// Whether many clients write to this broker, directly or through another.
    pub(crate) fn has_many(&self, period: u64) -> bool {
        self.has_many_own(period) || period <= self.forwarded_until.load(Relaxed)
    }
}
