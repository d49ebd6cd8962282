//! The whole simulated cluster and the loop that moves virtual time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::catalog::{placed_shard, Acknowledge, Assignment, Shard, SimCatalog};
use super::check::Judge;
use super::consumers::Consumers;
use super::core::{Core, CoreInput};
use super::disk::{Journal, LogKey};
use super::env::{CoreAt, Env, Event, Fault, Plan};
use super::figure_eight::FigureEight;
use super::incidents::Incidents;
use super::moves::PlannedMove;
use super::network::{Network, IDLE_TIMEOUT_US};
use super::queue::Queue;
use super::random::{Choices, Random};
use super::reports::Reports;
use super::subscribers::Subscribers;
use super::trace::Trace;
use super::workload::Request;
use crate::ids::ShardKind;

/// Events of one run at most; a run that needs more never settles.
const EVENT_BOUND: u64 = 400_000;
/// Virtual time after healing in which everything must have settled.
const SETTLE_BOUND_US: u64 = 900_000_000;
/// Number of the first request that is not in the plan.
const EXTRA_REQUESTS: u64 = 1_000;
/// When, after healing, the last writes are made, and how often.
const LAST_WORDS_US: u64 = 10_000_000;
const LAST_WORDS: u32 = 4;

/// One run.
#[derive(Debug)]
pub struct World {
    pub env: Env,
    /// Cores of each broker; of one that is down, what is left on its disks.
    pub nodes: Vec<Vec<Core>>,
    /// Inputs that arrived while a broker stood still.
    pub paused: Vec<Option<VecDeque<Event>>>,
    /// The catalog version that lies on each broker's disk.
    pub files: Vec<usize>,
    /// A leader that was stopped to be replaced never gets a file from before that.
    pub file_floor: Vec<usize>,
    /// Brokers the operator keeps stopped.
    pub held: Vec<bool>,
    /// The shard the operator last dealt with.
    pub last_moved: Option<usize>,
    /// Shards on their way to another leader.
    pub moves: BTreeMap<usize, PlannedMove>,
    pub figure_eight: Option<FigureEight>,
    pub(super) subscribers: Subscribers,
    pub(super) incidents: Incidents,
    /// The copy of each shard that was damaged: on which broker, which log, and how far it must reach to be what it
    /// was counted for.
    pub mending: BTreeMap<usize, (usize, LogKey, u64)>,
    /// The operator goes by the newest generation alone; a mistake the checkers must notice.
    pub unsafe_promotion: bool,
    /// Whether faults and moves bring requests of their own.
    pub(super) has_bursts: bool,
    pub(super) last_words: u32,
    /// Brokers whose disk has failed and who wait for a restart.
    pub(super) failed: Vec<bool>,
    requests_made: u64,
    /// Requests beside those of the plan, numbered apart from them.
    extra_requests_made: u64,
    group_requests_made: usize,
    strikes_made: usize,
    moves_made: usize,
    heal_at_us: Option<u64>,
}

impl World {
    pub fn new(seed: u64, is_shown: bool) -> Self {
        Self::drawn(seed, is_shown, false)
    }

    pub(super) fn drawn(seed: u64, is_shown: bool, is_on_etcd: bool) -> Self {
        let mut shape = Choices::new(seed, 0);
        let mut random = Random::new(seed);
        let mut plan = Plan::draw(&mut shape, &mut random.upkeep);
        if is_on_etcd {
            plan.legacy_nodes.fill(false);
            plan.request_gap_us = plan.request_gap_us.max(20_000);
        }
        let nodes = plan.nodes;
        let latency_us = (0..nodes)
            .map(|_| (0..nodes).map(|_| shape.between(40, 2_000)).collect())
            .collect();
        let catalog = first_catalog(&mut shape, nodes, plan.cores, is_on_etcd);
        let mut world = Self::stopped(seed, is_shown, (plan, random), latency_us, catalog);
        match is_on_etcd {
            true => world.env.draw_etcd(),
            false => world.plan_reports(),
        }
        for node in 0..nodes {
            match is_on_etcd {
                true => {
                    world.make_cores(node, 0, Vec::new());
                    world.env.start_member(node);
                }
                false => world.start(node, Vec::new()),
            }
        }
        world.env.queue.push(1_000, Event::Request);
        world.env.queue.push(2_000, Event::GroupRequest);
        world.env.queue.push(5_000, Event::Strike);
        world.env.queue.push(50_000, Event::Operator);
        if !is_on_etcd {
            world.env.queue.push(300_000, Event::Incident);
            world.plan_mistakes();
        }
        world.add_subscribers();
        world
    }

    /// No broker runs yet, and nothing is planned.
    pub(super) fn stopped(
        seed: u64,
        is_shown: bool,
        (plan, random): (Plan, Random),
        latency_us: Vec<Vec<u64>>,
        catalog: SimCatalog,
    ) -> Self {
        let nodes = plan.nodes;
        let env = Env {
            wiretap: Default::default(),
            etcd: super::etcd::Etcd::new(seed, nodes),
            now_us: 0,
            queue: Queue::default(),
            random,
            network: Network::new(latency_us, plan.cores),
            catalog,
            judge: Judge::new(plan.legacy_nodes.clone()),
            trace: Trace::new(is_shown),
            consumers: Consumers::default(),
            reports: Reports::default(),
            faults: BTreeMap::new(),
            incarnation: vec![None; nodes],
            slow_factor: vec![1; nodes],
            disk_factor: vec![1; nodes],
            disk_is_full: vec![false; nodes],
            next_group_fails: vec![None; nodes],
            disk_crash: vec![None; nodes],
            wall_offset_us: vec![0; nodes],
            lane_load: BTreeMap::new(),
            lane_ready_us: BTreeMap::new(),
            may_inject: true,
            crash_wanted: None,
            lives: vec![0; nodes],
            plan,
        };
        Self {
            env,
            nodes: (0..nodes).map(|_| Vec::new()).collect(),
            paused: (0..nodes).map(|_| None).collect(),
            files: vec![0; nodes],
            file_floor: vec![0; nodes],
            held: vec![false; nodes],
            last_moved: None,
            moves: BTreeMap::new(),
            figure_eight: None,
            subscribers: Subscribers::default(),
            incidents: Incidents::new(seed),
            mending: BTreeMap::new(),
            unsafe_promotion: false,
            has_bursts: true,
            last_words: 0,
            failed: vec![false; nodes],
            requests_made: 0,
            extra_requests_made: 0,
            group_requests_made: 0,
            strikes_made: 0,
            moves_made: 0,
            heal_at_us: None,
        }
    }

    /// Runs to the end, or to the first broken invariant.
    pub fn run(&mut self) {
        while let Some((at_us, event)) = self.env.queue.pop() {
            self.env.now_us = self.env.now_us.max(at_us);
            if matches!(event, Event::LastWords) && self.is_over() {
                break;
            }
            self.dispatch(event);
            if !self.env.judge.violations.is_empty() {
                return;
            }
            let healed_for = self.heal_at_us.map(|at| self.env.now_us.saturating_sub(at));
            if self.env.trace.events() > EVENT_BOUND
                || healed_for.is_some_and(|us| us > SETTLE_BOUND_US)
            {
                let seen = format!("still busy at {} ms", self.env.now_us / 1000);
                return self.env.judge.fail(40, seen);
            }
        }
        if let Some((invariant, seen)) = self.unrest() {
            self.env.judge.fail(invariant, seen);
        }
        self.subscribers_at_the_end();
        let Self { env, nodes, .. } = self;
        env.judge.at_the_end(nodes, &env.catalog);
    }

    pub fn is_up(&self, node: usize) -> bool {
        self.env.incarnation[node].is_some()
    }

    /// A core of a broker that is up.
    pub fn core_at(&self, node: usize, core: usize) -> Option<CoreAt> {
        let incarnation = self.env.incarnation[node]?;
        Some(CoreAt {
            node,
            core,
            incarnation,
        })
    }

    pub(super) fn dispatch(&mut self, event: Event) {
        match event {
            Event::Network(event) => {
                if let Some((at, conn, side, arrival)) = self.env.on_network(event) {
                    let input = CoreInput::Arrival {
                        conn,
                        side,
                        arrival,
                    };
                    self.core_input(at, input);
                }
            }
            Event::Core { at, input } => self.core_input(at, input),
            Event::FileArrives { node, version } => {
                self.files[node] = self.files[node].max(version);
                if let Some(incarnation) = self.env.incarnation[node] {
                    self.read_file_soon(node, incarnation);
                }
            }
            Event::ReadFile { node, incarnation } => {
                if self.env.incarnation[node] == Some(incarnation) {
                    self.read_file(node);
                }
            }
            Event::Request => self.make_request(),
            Event::GroupRequest => self.make_group_request(),
            Event::Subscriber(event) => self.on_subscriber(event),
            Event::Strike => self.make_strike(),
            Event::Operator => self.operate(),
            Event::MoveOn { shard } => self.move_on(shard),
            Event::Etcd(event) => self.on_etcd(event),
            Event::StopLeader(replacement) if self.env.etcd.is_on => self.crash(replacement.old),
            Event::StopLeader(replacement) => self.stop_leader(replacement),
            Event::Report { at, shard, draft } => self.env.store_report(at, shard, draft),
            Event::WrongFile { node } => self.put_wrong_file(node),
            Event::FigureEight => self.on_figure_eight(),
            Event::Promote(replacement) => self.promote(replacement, None),
            Event::RestartFailed { node, incarnation } => {
                if self.env.incarnation[node] == Some(incarnation) {
                    self.crash(node);
                }
            }
            Event::LastWords => self.last_words(),
            Event::Restart { node } if self.env.etcd.is_on && !self.held[node] => {
                self.env.start_member(node)
            }
            Event::Restart { node } => {
                if !self.is_up(node) && !self.held[node] {
                    let mut journals = self.take_journals(node);
                    self.maybe_rot(node, &mut journals);
                    self.maybe_put_old_file(node);
                    self.start(node, journals);
                }
            }
            Event::Resume { node } => self.resume(node),
            Event::Mend { node } => self.mend(node),
            Event::Incident => self.on_incident_time(),
            Event::Heal if self.figure_eight.is_some() => {
                self.env.queue.push(self.env.now_us + 500_000, event)
            }
            Event::Heal => self.heal(),
        }
        if self.env.etcd.is_on {
            self.check_in_sync();
        }
    }

    pub(super) fn core_input(&mut self, at: CoreAt, input: CoreInput) {
        if self.env.incarnation[at.node] != Some(at.incarnation) {
            return;
        }
        if let Some(backlog) = &mut self.paused[at.node] {
            backlog.push_back(Event::Core { at, input });
            return;
        }
        let numbers = [self.env.now_us, at.node as u64, at.core as u64];
        self.env.trace.mix(&numbers);
        self.env
            .note(|| format!("n{}.{} {input:?}", at.node, at.core));
        self.nodes[at.node][at.core].on_input(&mut self.env, input);
        if let Some(node) = self.env.crash_wanted.take() {
            return self.crash(node);
        }
        self.step_subscribers(at.node, at.core);
        if self.nodes[at.node][at.core].journal.has_failed() && !self.failed[at.node] {
            self.failed[at.node] = true;
            let after_us = self.env.random.schedule.below(4_000_000);
            let event = Event::RestartFailed {
                node: at.node,
                incarnation: at.incarnation,
            };
            self.env.queue.push(self.env.now_us + after_us, event);
        }
    }

    fn make_cores(&mut self, node: usize, incarnation: u32, mut journals: Vec<Journal>) {
        let cores = self.env.plan.cores;
        journals.resize_with(cores, Journal::default);
        let at = |core| CoreAt {
            node,
            core,
            incarnation,
        };
        let start = |(core, journal)| Core::start(&mut self.env, at(core), cores, journal);
        self.nodes[node] = (0..).zip(journals).map(start).collect();
    }

    pub(super) fn start(&mut self, node: usize, journals: Vec<Journal>) {
        self.env.lives[node] += 1;
        self.env.incarnation[node] = Some(self.env.lives[node]);
        self.make_cores(node, self.env.lives[node], journals);
        if self.env.etcd.is_on {
            return;
        }
        for core in &mut self.nodes[node] {
            core.on_input(&mut self.env, CoreInput::View(self.files[node]));
        }
    }

    /// A broker comes back with the catalog of some time ago, and gets the newest one later.
    fn maybe_put_old_file(&mut self, node: usize) {
        if !self.env.may_inject || !self.env.random.faults.chance(60) {
            return;
        }
        self.env.count_fault(Fault::OldFile);
        let (newest, oldest) = (self.files[node], self.file_floor[node]);
        self.files[node] = oldest + self.env.random.faults.index(newest - oldest + 1);
        let after_us = self.env.random.faults.below(3_000_000);
        let event = Event::FileArrives {
            node,
            version: newest,
        };
        self.env.queue.push(self.env.now_us + after_us, event);
    }

    /// The cores get the catalog.
    fn read_file(&mut self, node: usize) {
        let version = self.files[node];
        for core in 0..self.env.plan.cores {
            self.write_during_change(node, core, version);
            let after_us = self.env.random.schedule.below(2 * self.env.plan.sync_us);
            self.env.to_core(
                after_us,
                self.nodes[node][core].at,
                CoreInput::View(version),
            );
        }
    }

    /// A shard that a catalog changes often has writes in flight just then.
    pub(super) fn write_during_change(&mut self, node: usize, core: usize, version: usize) {
        let Core { at, view, .. } = self.nodes[node][core];
        for shard in (core..self.env.catalog.shards.len()).step_by(self.env.plan.cores) {
            let [old, new] =
                [view.unwrap_or(version), version].map(|it| self.env.catalog.assignment(it, shard));
            let changes = old != new && (old.leader == node || new.leader == node);
            if changes && self.env.may_inject && self.env.random.workload.chance(500) {
                for syncs in [0, 0, 0, 3] {
                    self.send_extra(shard, at, syncs * self.env.plan.sync_us);
                }
            }
        }
    }

    fn read_file_soon(&mut self, node: usize, incarnation: u32) {
        let after_us = self.env.random.schedule.below(250_000);
        let event = Event::ReadFile { node, incarnation };
        self.env.queue.push(self.env.now_us + after_us, event);
    }

    pub(super) fn take_journals(&mut self, node: usize) -> Vec<Journal> {
        let cores = self.nodes[node].iter_mut();
        cores
            .map(|core| std::mem::take(&mut core.journal))
            .collect()
    }

    /// The process dies: memory gone, connections silent, disks as a crash leaves them.
    pub fn crash(&mut self, node: usize) {
        self.env.note(|| format!("n{node} crashes"));
        self.env.incarnation[node] = None;
        self.env.drop_ends_of(node);
        self.env.judge.on_node_gone(node);
        self.drop_subscribers_of(node);
        self.env.lane_load.retain(|(at, _, _), _| *at != node);
        self.failed[node] = false;
        self.env.disk_crash[node] = None;
        self.env.next_group_fails[node] = None;
        self.paused[node] = None;
        self.env.network.is_paused[node] = false;
        self.env.etcd.brokers[node].process = None;
        let mut journals = self.take_journals(node);
        for journal in &mut journals {
            journal.crash(&mut self.env.random.disk);
        }
        // Cores of a broker that is down hold nothing but their disks.
        self.make_cores(node, 0, journals);
        let after_us = self.env.random.schedule.between(50_000, 4_000_000);
        let event = Event::Restart { node };
        self.env.queue.push(self.env.now_us + after_us, event);
    }

    /// The process stands still, as after SIGSTOP; its kernel still takes what arrives.
    pub fn pause(&mut self, node: usize, for_us: u64) {
        if !self.is_up(node) || self.paused[node].is_some() {
            return;
        }
        self.env.count_fault(Fault::Pause);
        self.paused[node] = Some(VecDeque::new());
        self.env.network.is_paused[node] = true;
        *self.env.judge.paused_us.entry(node).or_default() += for_us;
        if for_us > IDLE_TIMEOUT_US {
            self.env.silence_node_later(node);
        }
        let at_us = self.env.now_us + for_us;
        self.env.queue.push(at_us, Event::Resume { node });
    }

    fn resume(&mut self, node: usize) {
        let Some(backlog) = self.paused[node].take() else {
            return;
        };
        self.env.network.is_paused[node] = false;
        backlog.into_iter().for_each(|event| self.dispatch(event));
    }

    fn make_request(&mut self) {
        if self.requests_made == self.env.plan.requests as u64 {
            return self.heal_when_done();
        }
        let id = self.requests_made;
        self.requests_made += 1;
        let request = self.env.next_request(id);
        let node = self.env.random.workload.index(self.env.plan.nodes);
        let core = self.env.random.workload.index(self.env.plan.cores);
        if let Some(at) = self.core_at(node, core) {
            // Some clients pipeline publishes, whose order must then survive retries.
            let is_pipelined = self.env.random.workload.chance(100);
            let shard = request.shard;
            self.env.to_core(1, at, CoreInput::Request(request));
            for after_us in [2, 1_000].into_iter().filter(|_| is_pipelined) {
                self.send_extra(shard, at, after_us);
            }
        }
        let gap_us = self
            .env
            .random
            .workload
            .below(2 * self.env.plan.request_gap_us);
        let at_us = self.env.now_us + gap_us;
        self.env.queue.push(at_us, Event::Request);
    }

    fn make_group_request(&mut self) {
        if self.group_requests_made == self.env.plan.group_requests || !self.env.may_inject {
            return;
        }
        self.group_requests_made += 1;
        self.ask_a_group();
        let gap_us = self.env.plan.request_gap_us.max(20_000);
        let at_us = self.env.now_us + self.env.random.upkeep.below(2 * gap_us);
        self.env.queue.push(at_us, Event::GroupRequest);
    }

    fn make_strike(&mut self) {
        if self.strikes_made == self.env.plan.strikes {
            return self.heal_when_done();
        }
        self.strikes_made += 1;
        if self.env.may_inject {
            self.strike();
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
        let at_us = self.env.now_us + gap_us;
        self.env.queue.push(at_us, Event::Strike);
    }

    fn heal_when_done(&mut self) {
        let all_done = self.requests_made == self.env.plan.requests as u64
            && self.strikes_made == self.env.plan.strikes
            && self.moves_made == self.env.plan.moves;
        if all_done && self.heal_at_us.is_none() {
            let at_us = self.env.now_us + self.env.random.schedule.below(2_000_000);
            self.heal_at_us = Some(at_us);
            self.env.queue.push(at_us, Event::Heal);
        }
    }

    /// Nothing goes wrong from here on: the cluster has to come to rest.
    fn heal(&mut self) {
        self.stop_faults();
        let at_us = self.env.now_us + self.round_us();
        self.env.queue.push(at_us, Event::LastWords);
    }

    pub(super) fn stop_faults(&mut self) {
        self.env.note(|| "healing".to_string());
        self.env.may_inject = false;
        self.env.heal_cuts();
        if self.env.etcd.is_on {
            self.env.heal_etcd();
        }
        for node in 0..self.env.plan.nodes {
            self.mend(node);
            self.resume(node);
        }
    }

    /// The operator has every broker read its file again, which ends halts of no reason.
    pub(super) fn read_files_again(&mut self) {
        for node in 0..self.env.plan.nodes {
            if let Some(incarnation) = self.env.incarnation[node].filter(|_| !self.env.etcd.is_on) {
                self.read_file_soon(node, incarnation);
            }
        }
    }

    fn round_us(&self) -> u64 {
        if self.env.etcd.is_on {
            LAST_WORDS_US * 2 / 5
        } else {
            LAST_WORDS_US
        }
    }

    /// Whether the run has healed and leaders have looked at their halted replicas once more.
    pub(super) fn has_looked_again(&self) -> bool {
        self.last_words > 0
    }

    /// Whether the last writes are made and have reached every replica, or have had time to.
    fn is_over(&mut self) -> bool {
        if self.follow_remedies() {
            self.last_words = 0;
        }
        let catalog = &self.env.catalog;
        let mut replicated =
            (0..catalog.shards.len()).filter(|shard| catalog.is_replicated(*shard));
        let is_quiet = replicated.all(|shard| self.leads_openly(shard) && self.is_level(shard))
            && self
                .nodes
                .iter()
                .flatten()
                .all(|it| it.unsettled().is_none())
            && self.unrest().is_none();
        let rounds = if self.env.etcd.is_on {
            LAST_WORDS / 2
        } else {
            LAST_WORDS
        };
        self.last_words >= if is_quiet { rounds } else { 10 * LAST_WORDS }
    }

    fn last_words(&mut self) {
        self.last_words += 1;
        self.read_files_again();
        self.drain_groups();
        for shard in 0..self.env.catalog.shards.len() {
            let leader = self.env.catalog.current(shard).leader;
            let Some(at) = self.core_at(leader, 0) else {
                continue;
            };
            for request in self.extra_requests(shard) {
                // Apart, so that a small lane takes them all.
                let after_us = 100_000 * request.id % 3_000_000;
                self.env.to_core(after_us, at, CoreInput::Request(request));
            }
        }
        let at_us = self.env.now_us + self.round_us();
        self.env.queue.push(at_us, Event::LastWords);
    }

    /// A few requests through any broker, so that a fault does not meet an idle cluster.
    pub(super) fn send_burst(&mut self, shard: usize, within_us: u64) {
        for _ in 0..self.env.random.workload.below(8) {
            let (choices, plan) = (&mut self.env.random.workload, &self.env.plan);
            let at = self.nodes[choices.index(plan.nodes)][choices.index(plan.cores)].at;
            let after_us = choices.below(within_us);
            self.send_extra(shard, at, after_us);
        }
    }

    fn send_extra(&mut self, shard: usize, at: CoreAt, after_us: u64) {
        if !self.has_bursts {
            return;
        }
        let request = self
            .env
            .request_to(EXTRA_REQUESTS + self.extra_requests_made, shard);
        self.extra_requests_made += 1;
        self.env.to_core(after_us, at, CoreInput::Request(request));
    }

    /// A write to each log of a shard, beside those of the plan.
    pub fn extra_requests(&mut self, shard: usize) -> Vec<Arc<Request>> {
        let id = EXTRA_REQUESTS + self.extra_requests_made;
        let requests = self.env.last_requests(id, shard);
        self.extra_requests_made += requests.len() as u64;
        requests
    }

    fn operate(&mut self) {
        if self.moves_made == self.env.plan.moves {
            return self.heal_when_done();
        }
        self.moves_made += 1;
        if self.env.may_inject {
            self.operate_once();
        }
        let at_us = self.env.now_us + self.env.random.schedule.below(1_500_000);
        self.env.queue.push(at_us, Event::Operator);
    }

    /// An unreplicated shard gets another leader; its new log is another one.
    pub fn move_a_shard(&mut self, shard: usize) {
        let leader = self.env.random.schedule.index(self.env.plan.nodes);
        self.env.count_fault(Fault::ShardMoved);
        let version = self.env.catalog.assign(shard, leader, vec![leader]);
        self.env
            .note(|| format!("shard {shard} moves to n{leader}, version {version}"));
        self.distribute(version);
    }

    /// A version reaches every broker, sooner or later.
    pub fn distribute(&mut self, version: usize) {
        for node in 0..self.env.plan.nodes {
            let most_us = match self
                .env
                .injects(Fault::StaleView, 150 + self.env.plan.stale_view_per_mille)
            {
                true => 3_000_000,
                false => *self.env.random.schedule.pick(&[1_000, 50_000, 300_000]),
            };
            let at_us = self.env.now_us + self.env.random.schedule.below(most_us);
            self.env
                .queue
                .push(at_us, Event::FileArrives { node, version });
        }
    }
}

/// Some streams and a cache; in most runs with followers.
fn first_catalog(shape: &mut Choices, nodes: usize, cores: usize, is_on_etcd: bool) -> SimCatalog {
    let streams = *shape.pick(&[1, 1, 1, 2, 3]);
    let is_replicated = shape.chance(850) || is_on_etcd;
    let acknowledge = |shape: &mut Choices| match shape.chance(650) {
        true => Acknowledge::Quorum,
        false => Acknowledge::Leader,
    };
    let mut shards: Vec<Shard> = (0..streams)
        .map(|index| Shard {
            id: placed_shard(ShardKind::Stream, index, cores),
            acknowledge: acknowledge(shape),
        })
        .collect();
    shards.push(Shard {
        id: placed_shard(ShardKind::Cache, streams, cores),
        acknowledge: acknowledge(shape),
    });
    let members = match (is_replicated, shape.below(10)) {
        (false, _) => 1,
        (true, 0) => 2,
        (true, 1..=4) => nodes,
        (true, _) => 3,
    };
    let first = shards
        .iter()
        .map(|_| {
            let leader = shape.index(nodes);
            Assignment {
                generation: 0,
                leader,
                replicas: (0..members).map(|i| (leader + i) % nodes).collect(),
            }
        })
        .collect();
    SimCatalog::new(nodes, shards, first)
}
