//! Issues, one after the other, the requests, faults and operator actions of the `Plan` drawn from a run's seed.

use std::sync::Arc;

use super::World;
use crate::core::{Core, CoreInput};
use crate::env::{CoreAt, Event, Fault};
use crate::workload::Request;

/// The first id for requests that are made in addition to the run's plan.
const EXTRA_REQUESTS: u64 = 1_000;

impl World {
    pub(super) fn make_request(&mut self) {
        if self.requests_made == self.env.plan.requests as u64 {
            return self.heal_when_done();
        }
        let id = self.requests_made;
        self.requests_made += 1;
        self.step_tenancy();
        let request = self.env.next_request(id);
        let node = self.env.random.workload.index(self.env.plan.nodes);
        let core = self.env.random.workload.index(self.nodes[node].len());
        if let Some(at) = self.core_at(node, core) {
            // Some clients pipeline publishes, whose order must then survive retries.
            let is_pipelined = self.env.random.workload.chance(100);
            let shard = request.shard;
            self.widen_read(at);
            self.env.schedule_input(1, at, CoreInput::Request(request));
            for after_us in [2, 1_000].into_iter().filter(|_| is_pipelined) {
                self.send_extra(shard, at, after_us);
            }
        }
        let gap_us = self
            .env
            .random
            .workload
            .below(2 * self.env.plan.request_gap_us);
        self.env.schedule(gap_us, Event::Request);
    }

    /// Sometimes adds publishes to any streams to what the core reads next, so that they travel as runs.
    fn widen_read(&mut self, at: CoreAt) {
        let is_possible =
            self.has_bursts && self.paused[at.node].is_none() && !self.env.habits.is_idle;
        let Some(choices) = self.wide_reads.as_mut().filter(|_| is_possible) else {
            return;
        };
        let publishes = *choices.pick(&[0, 0, 0, 3, 6]);
        // The last shard is the cache.
        let streams = self.env.catalog.shards.len() - 1;
        for shard in Vec::from_iter((0..publishes).map(|_| choices.index(streams))) {
            let request = self.next_extra(shard);
            self.nodes[at.node][at.core].send_request(&mut self.env, request);
        }
    }

    pub(super) fn make_group_request(&mut self) {
        if self.group_requests_made == self.env.plan.group_requests || !self.env.may_inject {
            return;
        }
        self.group_requests_made += 1;
        self.ask_a_group();
        self.step_work_queues();
        self.maybe_move_a_group();
        let gap_us = self.env.plan.request_gap_us.max(20_000);
        let after_us = self.env.random.upkeep.below(2 * gap_us);
        self.env.schedule(after_us, Event::GroupRequest);
    }

    pub(super) fn make_strike(&mut self) {
        if self.strikes_made == self.env.plan.strikes {
            return self.heal_when_done();
        }
        self.strikes_made += 1;
        if self.env.may_inject {
            self.strike();
            self.maybe_hang();
            let shard = self
                .env
                .random
                .workload
                .index(self.env.catalog.shards.len());
            self.send_burst(shard, 100_000);
        }
        let gap_us = self
            .env
            .random
            .faults
            .below(2 * self.env.plan.strike_gap_us);
        self.env.schedule(gap_us, Event::Strike);
    }

    /// Called just before a core gets catalog `version`. To provoke races, half the time sends extra requests to each
    /// of its shards whose assignment changes, if `node` is the old or new leader.
    pub(crate) fn write_during_change(&mut self, node: usize, core: usize, version: usize) {
        let Core { at, view, .. } = self.nodes[node][core];
        let own =
            (0..self.env.catalog.shards.len()).filter(|it| self.env.core_of(node, *it) == core);
        for shard in Vec::from_iter(own) {
            let [old, new] =
                [view.unwrap_or(version), version].map(|it| self.env.catalog.assignment(it, shard));
            let changes = old != new && (old.leader == node || new.leader == node);
            if changes
                && self.env.may_inject
                && !self.env.habits.is_idle
                && self.env.random.workload.chance(500)
            {
                for syncs in [0, 0, 0, 3] {
                    self.send_extra(shard, at, syncs * self.env.plan.sync_us);
                }
            }
        }
    }

    /// Sends a few requests through random brokers, so that a fault does not hit an idle cluster.
    pub(crate) fn send_burst(&mut self, shard: usize, within_us: u64) {
        if self.env.habits.is_idle {
            let leader = self.nodes[self.env.catalog.current(shard).leader][0].at;
            return self.send_extra(shard, leader, 1);
        }
        for _ in 0..self.env.random.workload.below(8) {
            let (choices, plan) = (&mut self.env.random.workload, &self.env.plan);
            let cores = &self.nodes[choices.index(plan.nodes)];
            let at = cores[choices.index(cores.len())].at;
            let after_us = choices.below(within_us);
            self.send_extra(shard, at, after_us);
        }
    }

    fn send_extra(&mut self, shard: usize, at: CoreAt, after_us: u64) {
        if !self.has_bursts {
            return;
        }
        let request = self.next_extra(shard);
        self.env
            .schedule_input(after_us, at, CoreInput::Request(request));
    }

    fn next_extra(&mut self, shard: usize) -> Arc<Request> {
        let id = EXTRA_REQUESTS + self.extra_requests_made;
        self.extra_requests_made += 1;
        self.env.request_to(id, shard)
    }

    /// Builds, without sending them, extra writes to a shard: a publish for a stream, or a put and a counter add for a
    /// cache.
    pub(crate) fn extra_requests(&mut self, shard: usize) -> Vec<Arc<Request>> {
        let id = EXTRA_REQUESTS + self.extra_requests_made;
        let requests = self.env.last_requests(id, shard);
        self.extra_requests_made += requests.len() as u64;
        requests
    }

    pub(super) fn operate(&mut self) {
        if self.moves_made == self.env.plan.moves {
            return self.heal_when_done();
        }
        self.moves_made += 1;
        if self.env.may_inject {
            self.operate_once();
        }
        let gap_us = if self.env.habits.is_hasty {
            400_000
        } else {
            1_500_000
        };
        let after_us = self.env.random.schedule.below(gap_us);
        self.env.schedule(after_us, Event::Operator);
    }

    /// Moves an unreplicated shard to a random broker. Its records do not move with it.
    pub(crate) fn move_a_shard(&mut self, shard: usize) {
        let leader = self.env.random.schedule.index(self.env.plan.nodes);
        self.env.count_fault(Fault::ShardMoved);
        self.reassign_shard(shard, leader, vec![leader]);
    }
}
