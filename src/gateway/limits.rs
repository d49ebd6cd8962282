//! What callers can make the gateway hold, and how much of it they hold now.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::problem::Problem;

/// The request line and all headers. A token takes up to half of it.
pub(crate) const MAX_HEADER_BYTES: usize = 32 << 10;
/// The records of a batch, and the receipts of an ack.
pub(crate) const MAX_ITEMS: usize = 10_000;

/// Each connection has room for a body of this size beyond `buffered_bytes`, so that large ones cannot stop acks.
pub(crate) const SMALL_BODY_BYTES: usize = 8 << 10;

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub connections: usize,
    /// Pairs of a token and a stream, group or cache.
    pub sessions: usize,
    pub polls: usize,
    /// In which the sessions of groups wait for work.
    pub watched_shards: usize,
    pub event_streams: usize,
    /// For each tenant and broker, beside those of event streams.
    pub broker_connections: usize,
    /// Of the bodies of requests and answers.
    pub buffered_bytes: usize,
}

pub(crate) struct Usage {
    pub connections: Budget,
    pub polls: Budget,
    pub watched_shards: Budget,
    pub event_streams: Budget,
    pub buffered_bytes: Budget,
}

impl Usage {
    pub(crate) fn new(limits: &Limits) -> Self {
        Self {
            connections: Budget::new(limits.connections, "max-connections"),
            polls: Budget::new(limits.polls, "max-polls"),
            watched_shards: Budget::new(limits.watched_shards, "max-watched-shards"),
            event_streams: Budget::new(limits.event_streams, "max-event-streams"),
            buffered_bytes: Budget {
                spare: limits.connections * SMALL_BODY_BYTES,
                ..Budget::new(limits.buffered_bytes, "max-buffered-bytes")
            },
        }
    }
}

pub(crate) struct Budget {
    limit: usize,
    /// What shares of up to [`SMALL_BODY_BYTES`] may take beyond the limit.
    spare: usize,
    flag: &'static str,
    /// Atomic only because a share travels in the `Bytes` of an answer, which must be `Send`.
    used: Arc<AtomicUsize>,
}

/// A part of a budget, which is given back when this is dropped.
pub(crate) struct Share {
    amount: usize,
    used: Arc<AtomicUsize>,
}

impl Budget {
    fn new(limit: usize, flag: &'static str) -> Self {
        Self {
            limit,
            spare: 0,
            flag,
            used: Arc::default(),
        }
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Ordering::Relaxed)
    }

    pub(crate) fn take(&self, amount: usize) -> Result<Share, Problem> {
        let mut share = self.take_anyway(0);
        self.enlarge(&mut share, amount)?;
        Ok(share)
    }

    /// For what is held already, and must not be dropped.
    pub(crate) fn take_anyway(&self, amount: usize) -> Share {
        self.used.fetch_add(amount, Ordering::Relaxed);
        Share {
            amount,
            used: Arc::clone(&self.used),
        }
    }

    pub(crate) fn enlarge(&self, share: &mut Share, more: usize) -> Result<(), Problem> {
        let is_small = share.amount + more <= SMALL_BODY_BYTES;
        let limit = self.limit + if is_small { self.spare } else { 0 };
        if self.used() + more > limit {
            return Err(Problem::at_limit(self.flag, self.limit));
        }
        self.used.fetch_add(more, Ordering::Relaxed);
        share.amount += more;
        Ok(())
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        self.used.fetch_sub(self.amount, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_budget_refuses_what_does_not_fit_and_gets_back_all_that_was_taken() {
        let budget = Budget::new(10, "max-things");
        let mut share = budget.take(4).unwrap();
        budget.enlarge(&mut share, 6).unwrap();
        let refusal = budget.enlarge(&mut share, 1).unwrap_err();
        assert!(refusal.detail.contains("--max-things"));
        assert_eq!(budget.used(), 10);
        drop(share);
        assert_eq!(budget.used(), 0);
    }
}
