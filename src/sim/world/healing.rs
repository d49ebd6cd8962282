//! The end of a simulator run: faults stop, each shard gets rounds of *final writes*, and all replicas must catch up.

use super::World;
use crate::core::CoreInput;
use crate::env::Event;

/// The interval between the rounds of final writes after faults have stopped, and the number of
/// rounds.
const LAST_WORDS_US: u64 = 10_000_000;
const LAST_WORDS: u32 = 4;

impl World {
    pub(super) fn heal_when_done(&mut self) {
        let all_done = self.requests_made == self.env.plan.requests as u64
            && self.strikes_made == self.env.plan.strikes
            && self.moves_made == self.env.plan.moves;
        if all_done && self.heal_at_us.is_none() {
            let at_us = self.env.now_us + self.env.random.schedule.below(2_000_000);
            self.heal_at_us = Some(at_us);
            self.env.queue.push(at_us, Event::Heal);
        }
    }

    /// Stops all faults and schedules the first round of final writes.
    pub(super) fn heal(&mut self) {
        self.stop_faults();
        self.env.schedule(self.round_us(), Event::LastWords);
    }

    /// Ends the faults for good. With etcd, every shard must then open in time.
    pub(crate) fn stop_faults(&mut self) {
        self.end_faults();
        if self.env.etcd.is_on {
            self.env.await_reopening();
        }
    }

    pub(crate) fn end_faults(&mut self) {
        self.env.note(|| "healing".to_string());
        self.env.may_inject = false;
        self.env.heal_cuts();
        if self.env.etcd.is_on {
            self.env.heal_etcd();
        }
        for node in 0..self.env.plan.nodes {
            self.mend(node);
            self.resume(node);
            self.thaw(node);
        }
    }

    /// Makes every broker reload its catalog file, so that leaders retry followers halted by an injected `Unauthorized`
    /// answer.
    pub(crate) fn read_files_again(&mut self) {
        for node in 0..self.env.plan.nodes {
            if let Some(incarnation) = self.env.incarnation[node].filter(|_| !self.env.etcd.is_on) {
                self.read_file_soon(node, incarnation);
            }
        }
    }

    pub(super) fn round_us(&self) -> u64 {
        if self.env.etcd.is_on {
            LAST_WORDS_US * 2 / 5
        } else {
            LAST_WORDS_US
        }
    }

    /// Whether a round of final writes has begun. Each reloads the catalog file, so leaders retry halted followers.
    pub(crate) fn has_retried_halts(&self) -> bool {
        self.last_words > 0
    }

    /// Whether the run can end: the final writes have reached every replica, or `10 * LAST_WORDS` rounds have passed.
    pub(super) fn is_over(&mut self) -> bool {
        if self.follow_remedies() {
            self.last_words = 0;
        }
        let has_progress = self.check_progress();
        let catalog = &self.env.catalog;
        let mut replicated =
            (0..catalog.shards.len()).filter(|shard| catalog.is_replicated(*shard));
        let is_quiet = has_progress
            && replicated.all(|shard| self.leads_openly(shard) && self.is_caught_up(shard))
            && self
                .nodes
                .iter()
                .flatten()
                .all(|it| it.unsettled().is_none())
            && self.unrepaired().is_none()
            && self.unrest().is_none()
            && self.restraint().is_none();
        let rounds = if self.env.etcd.is_on {
            LAST_WORDS / 2
        } else {
            LAST_WORDS
        };
        self.last_words >= if is_quiet { rounds } else { 10 * LAST_WORDS }
    }

    pub(super) fn last_words(&mut self) {
        self.last_words += 1;
        self.read_files_again();
        self.drain_groups();
        for shard in 0..self.env.catalog.shards.len() {
            let leader = self.env.catalog.current(shard).leader;
            let Some(at) = self.core_at(leader, 0) else {
                continue;
            };
            for request in self.extra_requests(shard) {
                // Spread the writes out, so that they do not overflow a small cross-core queue.
                let after_us = 100_000 * request.id % 3_000_000;
                self.env
                    .schedule_input(after_us, at, CoreInput::Request(request));
            }
        }
        self.env.schedule(self.round_us(), Event::LastWords);
    }
}
