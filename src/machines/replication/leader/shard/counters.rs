//! Commits the counter log of a `quorum` cache whose catalog is a file.
//!
//! A cache has two logs, and its next leader is chosen among a majority of the replicas. If each log had a majority of
//! its own, no survivor might hold both. So the logs are shipped to each follower in *rounds*, which gives the replicas
//! one order: by their values, and then by their counters.
//!
//! Invariant I49: a follower is sent values only up to a round whose counters it holds, and counters are committed only
//! by followers that hold the values of their round. So a replica with more values than those followers has every
//! committed counter, and among replicas with equally many the counter log decides.

use felix_uring_protocol::wire::internal::ReplicaLog;

use super::{RebuildSlots, ShardLeader, ShardSpec};
use crate::replication::leader::opening::LogStart;
use crate::replication::leader::verify::Standing;

/// The indices of a cache's logs.
const VALUES: usize = 0;
pub(super) const COUNTERS: usize = 1;

/// Where the two logs ended at one moment.
#[derive(Debug, Clone, Copy)]
struct Ends {
    values: u64,
    counters: u64,
}

/// The rounds of one follower. A round ends when the follower holds what the leader had synced at its beginning.
#[derive(Debug, Clone, Copy)]
struct Rounds {
    current: Ends,
    finished: Option<Ends>,
}

#[derive(Debug)]
pub(super) struct CounterQuorum {
    followers: Vec<Rounds>,
    pub committed: Option<u64>,
    /// Reused buffer for sorting the followers' offsets.
    scratch: Vec<u64>,
}

impl CounterQuorum {
    /// `None` unless the shard is a `quorum` cache.
    pub(super) fn of(spec: &ShardSpec, logs: &[LogStart]) -> Option<Box<Self>> {
        let counters = logs.get(COUNTERS)?;
        if !spec.is_quorum || counters.log != ReplicaLog::Counters {
            return None;
        }
        let first = Rounds {
            current: Ends {
                values: logs[VALUES].state.durable_tail,
                counters: counters.state.durable_tail,
            },
            finished: None,
        };
        Some(Box::new(Self {
            followers: vec![first; spec.followers.len()],
            committed: None,
            scratch: Vec::new(),
        }))
    }
}

impl ShardLeader {
    fn synced_ends(&self) -> Ends {
        Ends {
            values: self.logs[VALUES].synced,
            counters: self.logs[COUNTERS].synced,
        }
    }

    /// Whether the follower holds log `at` up to `end`, and no former leader's surplus in it.
    fn holds(&self, place: usize, at: usize, end: u64) -> bool {
        let cursor = &self.logs[at].cursors[place];
        // A follower that refuses empty batches never acknowledges an empty log.
        let is_reached = end == 0 || cursor.counted() >= Some(end);
        cursor.exchange.heard.is_some() && is_reached && !self.has_surplus(at, place)
    }

    fn holds_both(&self, place: usize, ends: Ends) -> bool {
        self.holds(place, VALUES, ends.values) && self.holds(place, COUNTERS, ends.counters)
    }

    /// The offset of the main log below which records may be sent to the follower.
    pub(super) fn sendable_end(&self, place: usize) -> u64 {
        let Some(quorum) = &self.counter_quorum else {
            return u64::MAX;
        };
        let rounds = [self.synced_ends(), quorum.followers[place].current];
        let mut rounds = rounds.into_iter();
        let newest = rounds.find(|ends| self.holds(place, COUNTERS, ends.counters));
        newest.map_or(0, |ends| ends.values)
    }

    /// Log `at` of the follower is due for a rebuild. Values are refilled only behind their counters, so their rebuild
    /// must not keep the slot that the counter log waits for.
    pub(super) fn free_slot_for_counters(
        &mut self,
        at: usize,
        place: usize,
        slots: &dyn RebuildSlots,
    ) {
        let values = &mut self.logs[VALUES].cursors[place];
        let waits = at == COUNTERS && self.counter_quorum.is_some() && values.halt.is_none();
        if waits && values.release_slot() {
            slots.give_back();
        }
    }

    /// Whether the follower's main log has this generation in its history, and so outranks a former leader's longer log.
    /// A follower without status requests cannot say.
    fn has_generation(&self, place: usize) -> bool {
        let main = &self.logs[VALUES];
        let cursor = &main.cursors[place];
        let status = cursor.exchange.status();
        cursor.counted() > Some(main.began)
            || status.is_none_or(|status| status.generation == Some(self.spec.generation))
    }

    /// Ends the rounds that followers have finished, and raises the commit offset of the counter log.
    #[inline]
    pub(super) fn advance_counters(&mut self) {
        if !self.is_open() {
            return;
        }
        let Some(mut quorum) = self.counter_quorum.take() else {
            return;
        };
        let synced = self.synced_ends();
        let mut held_by_all = Some(synced.counters);
        quorum.scratch.clear();
        quorum.scratch.push(synced.counters);
        for (place, rounds) in quorum.followers.iter_mut().enumerate() {
            let mut reached = [synced, rounds.current].into_iter();
            if let Some(ends) = reached.find(|ends| self.holds_both(place, *ends)) {
                rounds.finished = Some(ends);
                rounds.current = synced;
            }
            // The follower may have lost its disk since.
            let held = rounds.finished.filter(|ends| self.holds_both(place, *ends));
            let held = held.map(|ends| ends.counters);
            held_by_all = held_by_all.min(held);
            quorum
                .scratch
                .extend(held.filter(|_| self.has_generation(place)));
        }
        quorum.scratch.sort_unstable_by(|a, b| b.cmp(a));
        let held_by_majority = quorum
            .scratch
            .get(self.commit_offset.majority() - 1)
            .copied();
        quorum.committed = quorum.committed.max(held_by_majority).max(held_by_all);
        self.counter_quorum = Some(quorum);
    }

    /// Whether the follower may hold committed counters that this leader lacks, although its values are not ahead.
    pub(super) fn standing_of_counters(&self, place: usize) -> Option<Standing> {
        self.counter_quorum.as_ref()?;
        let status = |at: usize| self.logs[at].cursors[place].exchange.status();
        let values = status(VALUES)?;
        let counters = status(COUNTERS).filter(|counters| counters.tail > 0)?;
        let own_values = &self.logs[VALUES].own;
        let own_counters = &self.logs[COUNTERS].own;
        if values.generation > own_values.generation {
            // An empty main log counts as blank, whatever its generation.
            return Some(Standing::Ahead);
        }
        if values.tail < own_values.tail {
            return Some(Standing::NotAhead);
        }
        let mut compared = counters;
        if counters.generation_start >= counters.tail {
            // Only a leader has a generation without records here. That must not make it outrank its followers.
            compared.generation = counters.generation.min(own_counters.generation);
            compared.generation_start = 0;
        }
        let standing = own_counters.judge(&compared, self.spec.generation);
        Some(standing.min(Standing::Ahead))
    }
}
