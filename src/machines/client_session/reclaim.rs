//! Decides which subscriptions to *reclaim*, because their client may have closed them without telling the broker.
//!
//! The published clients report the close of a subscription only after two more events, and no frame draws that report
//! without reaching an open subscription too. So the broker ends quiet subscriptions as if their shard had moved. An open
//! one then resumes at its next offset, and a closed one does not. Watches need none of this: their close is reported.

use std::time::Duration;

use crate::MonoTime;

/// How long a request waits for the room that a reclaim makes. The published clients wait 10 s for their answer.
pub const ROOM_PATIENCE: Duration = Duration::from_secs(5);
/// A cluster client keeps 40 streams open on each connection, unless it is configured for fewer.
const POOL_STREAMS: usize = 16;
/// The most subscriptions that are ended in one turn.
const MAX_BATCH: usize = 512;
/// The published clients grant new event streams only once 129 of their 1,024 have ended.
const MIN_STREAM_BATCH: usize = 160;
/// Open subscriptions come back, so this limits the work for a client that wants more of them than there is room for.
const PAUSE_PER_RECLAIMED: Duration = Duration::from_micros(200);
/// A search that finds nothing has visited every subscription too.
const PAUSE_AFTER_NONE: Duration = Duration::from_millis(100);

/// What the streams of a connection show of its client.
#[derive(Debug, Default)]
pub struct ClientHabits {
    /// The single-broker client opens a unidirectional stream on each connection for subscriptions.
    has_opened_uni: bool,
    subscribed: usize,
    has_had_pool: bool,
}

impl ClientHabits {
    /// The client has opened a stream, and now has `open` of them. Returns true once, when they make up the *pool* that
    /// a cluster client opens first. The pool ends when the application drops the client and all its subscriptions.
    pub fn on_stream_opened(&mut self, is_bidirectional: bool, open: usize) -> bool {
        self.has_opened_uni |= !is_bidirectional;
        let is_new = !self.has_had_pool && self.subscribed == 0 && !self.has_opened_uni;
        let is_pool = is_new && open >= POOL_STREAMS;
        self.has_had_pool |= is_pool;
        is_pool
    }

    /// `has_pool` says whether any connection from the client's address has a pool. A cluster client opens further
    /// connections without one for the subscriptions that exceed the first.
    pub fn on_subscribed(&mut self, has_pool: bool) {
        self.subscribed += 1;
        self.has_had_pool |= has_pool;
    }

    /// Whether this is a cluster client. The single-broker client reads `shard_moved` too, but does not resume.
    ///
    /// When its entry broker has restarted, a cluster client dials it again for subscriptions alone. That broker has
    /// never seen the pool, so as many subscriptions count as one.
    pub fn resumes_subscriptions(&self) -> bool {
        (self.has_had_pool || self.subscribed >= POOL_STREAMS) && !self.has_opened_uni
    }
}

/// What a new subscription lacks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// The client grants no more event streams on its connection.
    EventStreams,
    /// The tenant holds its share of `max-subscriptions`.
    Subscriptions,
}

impl Shortage {
    /// Keeps the quieter half of `candidates`, each of which is the time of a subscription's last event and its token.
    /// Keeps none if the open ones among them could not come back.
    pub fn choose(self, candidates: &mut Vec<(MonoTime, u64)>) {
        let half = candidates.len().div_ceil(2).min(MAX_BATCH);
        let count = match self {
            Self::EventStreams if candidates.len() < MIN_STREAM_BATCH => 0,
            Self::EventStreams => half.max(MIN_STREAM_BATCH),
            Self::Subscriptions => half,
        };
        if count < candidates.len() {
            candidates.select_nth_unstable(count);
            candidates.truncate(count);
        }
    }
}

/// By how many subscriptions those that resume may exceed `limit`, since new ones may have taken their places.
pub fn resume_allowance(limit: usize) -> usize {
    limit.div_ceil(2).min(MAX_BATCH)
}

/// The time after a reclaim in which the same shortage starts no other.
#[derive(Debug, Clone, Copy)]
pub struct ReclaimPause {
    until: MonoTime,
    has_reclaimed: bool,
}

impl ReclaimPause {
    pub fn after(reclaimed: usize, now: MonoTime) -> Self {
        let pause = match reclaimed {
            0 => PAUSE_AFTER_NONE,
            count => PAUSE_PER_RECLAIMED * count as u32,
        };
        Self {
            until: now + pause,
            has_reclaimed: reclaimed > 0,
        }
    }

    pub fn is_over(&self, now: MonoTime) -> bool {
        now >= self.until
    }

    /// Whether a request should wait for room rather than be refused.
    pub fn has_reclaimed(&self) -> bool {
        self.has_reclaimed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chosen(shortage: Shortage, count: u64) -> Vec<u64> {
        let newest_first = (0..count).rev().map(|at| (MonoTime::from_micros(at), at));
        let mut candidates = Vec::from_iter(newest_first);
        shortage.choose(&mut candidates);
        candidates.sort_unstable();
        candidates.into_iter().map(|(_, token)| token).collect()
    }

    #[test]
    fn the_quietest_are_chosen_and_only_if_they_free_streams() {
        for (shortage, count, expected) in [
            (Shortage::Subscriptions, 0, 0),
            (Shortage::Subscriptions, 1, 1),
            (Shortage::Subscriptions, 100, 50),
            (Shortage::Subscriptions, 100_000, 512),
            (Shortage::EventStreams, 159, 0),
            (Shortage::EventStreams, 200, 160),
            (Shortage::EventStreams, 1024, 512),
        ] {
            assert_eq!(chosen(shortage, count), Vec::from_iter(0..expected));
        }
    }

    #[test]
    fn only_a_client_with_a_pool_and_no_announcement_resumes() {
        let [mut cluster, mut single, mut further] = [(); 3].map(|()| ClientHabits::default());
        let pools = [2, 16, 17].map(|open| cluster.on_stream_opened(true, open));
        assert_eq!(pools, [false, true, false]);
        single.on_stream_opened(false, 1);
        assert!(!single.on_stream_opened(true, 40));
        further.on_subscribed(false);
        assert!(!further.on_stream_opened(true, 40) && !further.resumes_subscriptions());
        further.on_subscribed(true);
        let resume = [cluster, single, further].map(|habits| habits.resumes_subscriptions());
        assert_eq!(resume, [true, false, true]);
    }

    #[test]
    fn many_subscriptions_count_as_a_pool() {
        let [mut redialled, mut single] = [(); 2].map(|()| ClientHabits::default());
        single.on_stream_opened(false, 1);
        for _ in 0..POOL_STREAMS {
            assert!(!redialled.resumes_subscriptions());
            redialled.on_subscribed(false);
            single.on_subscribed(false);
        }
        assert!(redialled.resumes_subscriptions() && !single.resumes_subscriptions());
    }
}
