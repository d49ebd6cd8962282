//! Disks that hang: their writes and reads neither complete nor fail until they thaw. Each core has a disk of its own.
//!
//! Hangs among the other faults test safety. Those faults would excuse any delay, so the deadlines (I73, I74) are checked
//! in a *drill*: a hang of the cluster as the faults have left it, once it has settled.

use std::collections::BTreeMap;
use std::time::Duration;

use felix_uring_catalog::etcd::values::Intent;
use felix_uring_machines::MonoTime;
use felix_uring_protocol::stall::{DiskPace, StallDetector};

use super::catalog::node_index;
use super::core::CoreInput;
use super::env::CoreAt;
use super::random::Choices;
use super::world::World;

/// How long after the stall limit a shard must take writes again.
const RESUME_BOUND_MS: u64 = 5_000;
const WRITE_PERIOD_MS: u64 = 500;

/// What a broker's process knows of one disk.
#[derive(Debug)]
struct Watched {
    detector: StallDetector,
    /// The begun and the ended probes.
    probes: (u64, u64),
    probe_at: MonoTime,
    pace: DiskPace,
}

#[derive(Debug)]
pub(super) struct Hangs {
    choices: Choices,
    /// By broker and core, the disks that hang, with the completions that they hold back.
    held: BTreeMap<(usize, usize), Vec<(CoreAt, CoreInput)>>,
    watched: BTreeMap<CoreAt, Watched>,
    per_mille: u64,
    has_drill: bool,
}

impl Hangs {
    pub(super) fn new(seed: u64) -> Self {
        let mut choices = Choices::new(seed, 80);
        Self {
            held: BTreeMap::new(),
            watched: BTreeMap::new(),
            per_mille: *choices.pick(&[0, 0, 0, 300]),
            has_drill: choices.chance(250),
            choices,
        }
    }

    /// Returns the input, unless it comes from a disk that hangs.
    pub(super) fn admit(&mut self, at: CoreAt, input: CoreInput) -> Option<CoreInput> {
        match (self.held.get_mut(&(at.node, at.core)), &input) {
            (Some(held), CoreInput::GroupEnds(_) | CoreInput::DiskRead) => held.push((at, input)),
            _ => return Some(input),
        }
        None
    }
}

impl World {
    fn stall_limit_ms(&self) -> u64 {
        match self.env.etcd.is_hurried {
            true => 2_500,
            false => 5_000,
        }
    }

    /// Hangs the broker's disk that holds the shard, and sometimes its other disks too.
    pub(super) fn hang(&mut self, node: usize, shard: usize) {
        let (own, is_whole) = (
            self.env.core_of(node, shard),
            self.hangs.choices.chance(500),
        );
        for core in (0..self.env.cores(node)).filter(|core| is_whole || *core == own) {
            self.hang_core(node, core);
        }
        self.env.judge.count("hung_disks", 1);
    }

    pub(super) fn hang_core(&mut self, node: usize, core: usize) {
        self.env
            .note(|| format!("the disk of n{node}.{core} hangs"));
        self.hangs.held.entry((node, core)).or_default();
    }

    pub(super) fn thaw(&mut self, node: usize) {
        for core in 0..self.env.cores(node) {
            for (at, input) in self.hangs.held.remove(&(node, core)).unwrap_or_default() {
                self.env.schedule_input(0, at, input);
            }
        }
    }

    /// A random shard and one of its replicas, most often the leader.
    fn pick_replica(&mut self) -> (usize, usize) {
        let (choices, catalog) = (&mut self.hangs.choices, &self.env.catalog);
        let shard = choices.index(catalog.shards.len());
        let any = *choices.pick(&catalog.current(shard).replicas);
        (shard, *choices.pick(&[any, catalog.current(shard).leader]))
    }

    pub(super) fn maybe_hang(&mut self) {
        if self.hangs.choices.chance(self.hangs.per_mille) {
            let (shard, node) = self.pick_replica();
            self.hang(node, shard);
            let for_us = self.hangs.choices.between(500_000, 8_000_000);
            self.mend_later(node, for_us);
        }
    }

    /// Does for each running broker what its `disk-watch` and `disk-probe` threads do.
    pub(super) fn watch_disks(&mut self) {
        let limit = Duration::from_millis(self.stall_limit_ms());
        for node in 0..self.nodes.len() {
            if !self.is_up(node) || self.paused[node].is_some() {
                continue;
            }
            let now = MonoTime::from_micros(self.env.clock_us(node));
            let (mut paces, mut is_news) = (Vec::new(), false);
            for core in &self.nodes[node] {
                let disk = self.hangs.watched.entry(core.at).or_insert(Watched {
                    detector: StallDetector::new(limit),
                    probes: (0, 0),
                    probe_at: now,
                    pace: DiskPace::Normal,
                });
                let (begun, ended) = &mut disk.probes;
                if begun == ended && now >= disk.probe_at {
                    *begun += 1;
                    disk.probe_at = now + disk.detector.probe_period();
                }
                if !self.hangs.held.contains_key(&(node, core.at.core)) {
                    *ended = *begun;
                }
                let pace = disk
                    .detector
                    .sample(&[core.write_counts(), disk.probes], now);
                is_news |= std::mem::replace(&mut disk.pace, pace) != pace;
                paces.push(pace);
            }
            if is_news {
                self.env.report_paces(node, paces);
            }
        }
    }

    /// Runs the seed's drill, if it has one. Returns whether it did, and the cluster must therefore settle again.
    pub(super) fn run_hang_drill(&mut self) -> bool {
        let etcd = &self.env.etcd;
        let is_calm = etcd
            .view
            .live
            .values()
            .all(|it| it.disks.slow_cores.is_empty());
        let is_settled = etcd.is_on && is_calm && self.unrest().is_none();
        if !std::mem::take(&mut self.hangs.has_drill) || !is_settled {
            return false;
        }
        let (shard, node) = self.pick_replica();
        let mut replicas = self.env.catalog.current(shard).replicas.clone();
        let has_spare = replicas.len() > 2 || !self.env.catalog.needs_majority(shard);
        if !has_spare || self.hangs.choices.chance(150) {
            self.check_common_stall(shard);
        } else {
            self.hang(node, shard);
            replicas.sort_by_key(|it| *it != node);
            match self.hangs.choices.below(4) {
                0 => self.env.set_goal(shard, &replicas, true),
                1 => self.env.set_intent(node, Intent::Draining),
                _ => {}
            }
            let is_idle = self.hangs.choices.chance(300);
            self.check_writes_resume(shard, node, is_idle);
            self.env.set_intent(node, Intent::Active);
            self.thaw(node);
        }
        self.last_words = 0;
        true
    }

    /// Writes to the shard's current leader for `ms`. Returns whether a write was acknowledged meanwhile.
    pub(super) fn write_for(&mut self, shard: usize, ms: u64) -> bool {
        let acked = |it: &Self| it.env.judge.acked_records + it.env.judge.acked_cache_writes;
        let before = acked(self);
        for _ in 0..ms / WRITE_PERIOD_MS {
            let at = self.nodes[self.env.catalog.current(shard).leader][0].at;
            let request = self.extra_requests(shard).remove(0);
            self.env.schedule_input(0, at, CoreInput::Request(request));
            self.pass(WRITE_PERIOD_MS);
        }
        acked(self) > before
    }

    /// I73: the shard soon takes writes without the broker `hung`, whose disk has just begun to hang.
    pub(super) fn check_writes_resume(&mut self, shard: usize, hung: usize, is_idle: bool) {
        let (bound_ms, last_ms) = (self.stall_limit_ms() + RESUME_BOUND_MS, 2 * WRITE_PERIOD_MS);
        match is_idle {
            true => self.pass(bound_ms - last_ms),
            false => _ = self.write_for(shard, bound_ms - last_ms),
        }
        let has_resumed = self.write_for(shard, last_ms);
        let state = self.env.state(shard).clone();
        let mut relied_on = state.in_sync.iter().chain([&state.leader]);
        if !has_resumed || relied_on.any(|it| node_index(&it.node) == hung) {
            let seen = format!(
                "shard {shard} still waits for the disk of n{hung} after {bound_ms} ms: {state:?}"
            );
            self.env.judge.fail(73, seen);
        }
        self.env.judge.count("hang_drills", 1);
    }

    /// I74: the shard keeps its leader while all disks stall, although its own is the first to go and the last to
    /// come back.
    pub(super) fn check_common_stall(&mut self, shard: usize) {
        let (before, nodes) = (self.env.catalog.current(shard).leader, self.nodes.len());
        let generation = self.env.state(shard).generation;
        self.hang(before, shard);
        self.pass(self.stall_limit_ms() / 10);
        (0..nodes).for_each(|node| self.hang(node, shard));
        self.write_for(shard, 2 * self.stall_limit_ms());
        for node in 1..=nodes {
            self.thaw((before + node) % nodes);
            self.pass(100);
        }
        self.pass(1_000);
        let state = self.env.state(shard).clone();
        if state.generation != generation && !state.clean_start {
            let seen =
                format!("shard {shard} left n{before} although all disks stalled: {state:?}");
            self.env.judge.fail(74, seen);
        }
    }
}
