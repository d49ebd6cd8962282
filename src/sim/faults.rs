//! Chooses, injects and ends the simulator's network, disk, process and clock faults.

use super::catalog::Acknowledge;
use super::core::CoreInput;
use super::core::logs_of_shard;
use super::disk::{Journal, LogImage, LogKey, SimLog};
use super::env::{Env, Event, Fault, Plan};
use super::operator::Replacement;
use super::random::Choices;
use super::world::World;

/// The longest duration of a fault; longer than every timeout of a link.
const LONGEST_US: u64 = 6_000_000;

/// The point of a disk write at which a broker crashes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DiskCrash {
    /// While the commit group is being written.
    AtWrite,
    /// After the sync, before any completion is delivered.
    AtSync,
}

impl Plan {
    /// Draws a run's cluster size, workload and fault rates from its seed.
    pub(crate) fn draw(choices: &mut Choices, upkeep: &mut Choices) -> Self {
        let nodes = choices.between(3, 5) as usize;
        let is_calm = choices.chance(100);
        let rate = |choices: &mut Choices, most: u64| match is_calm {
            true => 0,
            false => choices.below(most + 1),
        };
        Self {
            nodes,
            cores: *choices.pick(&[1, 1, 2, 2, 3]),
            requests: choices.between(20, 50) as usize,
            request_gap_us: *choices.pick(&[2_000, 20_000, 80_000]),
            strikes: rate(choices, 14) as usize,
            strike_gap_us: *choices.pick(&[100_000, 400_000]),
            moves: choices.below(9) as usize,
            group_requests: *upkeep.pick(&[0, 0, 0, 60, 160]),
            prefers_cache: upkeep.chance(400),
            stall_per_mille: rate(choices, 8),
            dial_fails_per_mille: rate(choices, 200),
            shed_per_mille: rate(choices, 100),
            bad_credential_per_mille: rate(choices, 40),
            stale_view_per_mille: rate(choices, 300),
            lane_capacity: *choices.pick(&[1, 2, 4, 64]),
            legacy_nodes: (0..nodes).map(|_| choices.chance(80)).collect(),
            sync_us: *choices.pick(&[100, 1_000, 10_000]),
        }
    }
}

impl Env {
    /// Whether the commit group that starts now fails.
    pub(crate) fn draw_disk_fault(&mut self, node: usize) -> bool {
        let planned = self.next_group_fails[node].take();
        let fault = planned.filter(|_| self.may_inject);
        fault.inspect(|it| self.count_fault(*it)).is_some()
    }

    /// During a compaction of a companion log, sometimes stops and replaces the leader, or fills a follower's disk for
    /// a moment.
    pub(super) fn disturb_compaction(&mut self, leader: usize, key: LogKey) {
        if self.catalog.is_replicated(key.shard) && self.random.heirs.chance(100) {
            self.maybe_lose_the_leader(leader, key);
        }
        let node = *self
            .random
            .heirs
            .pick(&self.catalog.current(key.shard).replicas);
        if !key.log.is_main() && node != leader && self.injects(Fault::FullDisk, 45) {
            self.disk_is_full[node] = true;
            let after_us = self.random.heirs.between(1_000, 200_000);
            self.schedule(after_us, Event::Mend { node });
        }
    }

    /// Sometimes stops and replaces a leader that is compacting a companion log, before all followers have the live
    /// values that the compaction appended again.
    pub(super) fn maybe_lose_the_leader(&mut self, old: usize, LogKey { shard, log }: LogKey) {
        if !log.is_main() && self.may_inject && self.random.heirs.chance(500) {
            self.judge
                .count("leaders_lost_before_their_heirs_had_it_all", 1);
            let after_us = self.random.heirs.below(10 * self.plan.sync_us + 10_000);
            self.schedule(after_us, Event::StopLeader(Replacement { shard, old }));
        }
    }

    /// The point in the current commit group's write at which the broker is to crash, if a crash is due.
    pub(crate) fn take_disk_crash(&mut self, node: usize) -> Option<DiskCrash> {
        let (groups, crash) = self.disk_crash[node].take().filter(|_| self.may_inject)?;
        if groups > 0 {
            self.disk_crash[node] = Some((groups - 1, crash));
            return None;
        }
        self.count_fault(match crash {
            DiskCrash::AtWrite => Fault::CrashAtWrite,
            DiskCrash::AtSync => Fault::CrashAtSync,
        });
        self.crash_wanted = Some(node);
        Some(crash)
    }
}

impl World {
    /// Injects one random fault.
    pub(crate) fn strike(&mut self) {
        let nodes = self.env.plan.nodes;
        let node = self.env.random.faults.index(nodes);
        let for_us = self.env.random.faults.between(20_000, LONGEST_US);
        let conns = self.env.network.open_conns();
        match self.env.random.faults.below(17) {
            0..=2 if conns.is_empty() => {}
            0 | 1 => {
                self.env.count_fault(Fault::DropConnection);
                let conn = *self.env.random.faults.pick(&conns);
                self.env.drop_connection(conn);
            }
            2 => {
                let conn = *self.env.random.faults.pick(&conns);
                self.env.reset_inside_frame(conn);
            }
            3 | 4 => {
                let other = self.another_node(node);
                self.env.count_fault(Fault::OneWayCut);
                self.env.cut(node, other, for_us);
            }
            5 => {
                let other = self.another_node(node);
                self.env.count_fault(Fault::TwoWayCut);
                self.env.cut_both_ways(node, other, for_us);
            }
            6 | 7 => {
                if self.is_up(node) {
                    self.env.count_fault(Fault::Crash);
                    self.crash(node);
                }
            }
            8 => {
                let groups = self.env.random.faults.below(6);
                let points = [DiskCrash::AtWrite, DiskCrash::AtSync];
                let crash = *self.env.random.faults.pick(&points);
                self.env.disk_crash[node] = Some((groups, crash));
            }
            9 => {
                let faults = [Fault::FailedSync, Fault::ShortWrite];
                self.env.next_group_fails[node] = Some(*self.env.random.faults.pick(&faults));
            }
            10 => {
                self.env.count_fault(Fault::SlowDisk);
                self.env.disk_factor[node] = self.env.random.faults.between(10, 300);
                self.mend_later(node, for_us);
            }
            11 => {
                self.env.count_fault(Fault::FullDisk);
                self.env.disk_is_full[node] = true;
                self.mend_later(node, for_us);
            }
            12 => self.pause(node, for_us),
            13 => {
                self.env.count_fault(Fault::SlowPeer);
                self.env.slow_factor[node] = self.env.random.faults.between(5, 100);
                self.mend_later(node, for_us);
            }
            14 | 15 => {
                let shard = self.env.random.faults.index(self.env.catalog.shards.len());
                self.trim_a_log(shard);
            }
            _ => {
                self.env.count_fault(Fault::ClockStep);
                let step_us = self.env.random.faults.below(7_200_000_000) as i64;
                self.env.wall_offset_us[node] += step_us - 3_600_000_000;
            }
        }
    }

    /// Trims the stream on one random replica. A `Quorum` shard is trimmed only as far as a majority is known to
    /// hold it.
    pub(super) fn trim_a_log(&mut self, shard: usize) {
        if self.env.catalog.shards[shard].is_cache() || !self.env.catalog.is_replicated(shard) {
            return;
        }
        // Like the command `trim`, this would pass the records that a work queue keeps.
        if self.env.judge.has_kept(shard) {
            return;
        }
        let assignment = self.env.catalog.current(shard).clone();
        let node = *self.env.random.faults.pick(&assignment.replicas);
        let core = self.env.core_of(node, shard);
        let Some(at) = self
            .core_at(node, core)
            .filter(|_| self.paused[node].is_none())
        else {
            return;
        };
        let key = LogKey::new(shard, SimLog::Stream);
        let as_a_broker_does = self.env.random.faults.chance(700);
        let owner = &self.nodes[node][core];
        let durable = owner.journal.durable_tail(key);
        let leads = owner.leads_any(&self.env, shard);
        let matched = owner.follower_may_forget_below(&self.env, key);
        let matched = matched.filter(|_| !leads && as_a_broker_does);
        let most = match (self.env.catalog.shards[shard].acknowledge, matched) {
            (Acknowledge::Leader, _) => durable,
            (Acknowledge::Quorum, _) if leads => owner.may_forget_below(key),
            (Acknowledge::Quorum, Some((_, matched))) => matched,
            // This follower may trim up to the commit offset as the simulator's checker knows it. That is safe, and may
            // be further than a real follower would trim, since it learns the commit offset late.
            (Acknowledge::Quorum, None) => self.env.judge.committed_tail(key),
        };
        let base = self
            .env
            .random
            .faults
            .below(2 * durable)
            .min(most)
            .min(durable);
        let is_quorum = self.env.catalog.shards[shard].acknowledge == Acknowledge::Quorum;
        if let Some((generation, _)) = matched.filter(|_| is_quorum && !self.env.etcd.is_on) {
            self.env.judge.on_chosen(key, generation, base);
        }
        self.core_input(at, CoreInput::Trim { key, base });
    }

    /// Sometimes destroys the state of a log of a broker that is starting, so that it must be rebuilt. It picks only
    /// followers, and one replica of a shard at a time. The `rot` module damages records, on all replicas.
    pub(crate) fn maybe_rot(&mut self, node: usize, journals: &mut [Journal]) {
        // `mended` reads the cores' disks. Without them, this broker's earlier damage would seem to be repaired.
        self.swap_journals(node, journals);
        self.maybe_destroy_state(node);
        self.swap_journals(node, journals);
    }

    fn swap_journals(&mut self, node: usize, journals: &mut [Journal]) {
        for (core, journal) in self.nodes[node].iter_mut().zip(journals) {
            std::mem::swap(&mut core.journal, journal);
        }
    }

    fn maybe_destroy_state(&mut self, node: usize) {
        if !self.env.may_inject || !self.env.random.faults.chance(80) {
            return;
        }
        let shard = self.env.random.faults.index(self.env.catalog.shards.len());
        let logs = logs_of_shard(&self.env, shard);
        let key = *self.env.random.faults.pick(&logs);
        let current = self.env.catalog.current(shard).clone();
        let is_follower = current.replicas.contains(&node) && current.leader != node;
        let has_lost_disk = self.env.etcd.is_on && self.env.names_a_lost_disk(shard);
        let is_free = !self.moves.contains_key(&shard)
            && !self.incidents.unsettled.contains(&shard)
            && !has_lost_disk
            && self.mended(shard);
        if current.replicas.len() < 3 || !is_follower || !is_free {
            return;
        }
        self.env.count_fault(Fault::DamagedCopy);
        let journal = &mut self.nodes[node][self.env.core_of(node, shard)].journal;
        journal.damage(key);
        let held = journal.on_disk(key).map_or(0, LogImage::tail);
        let counted_for = if key.log.is_main() { held } else { 0 };
        self.incidents.spoiled.insert(shard, node);
        self.mending.insert(shard, (node, key, counted_for));
    }

    /// Whether every replica of the shard that lost records to a fault or a rebuild is back at its end offset from
    /// before the loss.
    pub(crate) fn mended(&mut self, shard: usize) -> bool {
        if self.rot.affects(shard)
            || (0..self.env.plan.nodes).any(|node| self.is_refilling(shard, node))
        {
            return false;
        }
        let Some((node, key, counted_for)) = self.mending.get(&shard).copied() else {
            return true;
        };
        let journal = &self.nodes[node][self.env.core_of(node, shard)].journal;
        let tail = journal.on_disk(key).map_or(0, LogImage::tail);
        let is_mended = !journal.is_damaged(key) && tail >= counted_for;
        if is_mended {
            self.mending.remove(&shard);
        }
        is_mended
    }

    /// Whether a replica that was emptied for a rebuild has yet to regain its former end offset (capped at the commit
    /// offset), which the checker noted when it was emptied.
    pub(super) fn is_refilling(&self, shard: usize, node: usize) -> bool {
        let key = logs_of_shard(&self.env, shard)[0];
        let tail = self.nodes[node][self.env.core_of(node, shard)]
            .journal
            .durable_tail(key);
        self.env.judge.refilled.get(&(node, key)) > Some(&tail)
    }

    fn another_node(&mut self, node: usize) -> usize {
        let nodes = self.env.plan.nodes;
        (node + 1 + self.env.random.faults.index(nodes - 1)) % nodes
    }

    pub(super) fn mend_later(&mut self, node: usize, after_us: u64) {
        self.env.schedule(after_us, Event::Mend { node });
    }

    /// Clears the faults that make a broker's network slow, or its disk slow or full.
    pub(crate) fn mend(&mut self, node: usize) {
        self.env.disk_factor[node] = 1;
        self.env.slow_factor[node] = 1;
        self.env.disk_is_full[node] = false;
    }
}
