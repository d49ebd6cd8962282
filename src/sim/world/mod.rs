//! The whole simulated cluster and the loop that moves virtual time.

mod cores;
mod healing;
mod processes;
mod progress;
mod requests;

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use felix_uring_protocol::ids::ShardKind;

use super::catalog::{Acknowledge, Assignment, Shard, SimCatalog, placed_shard};
use super::check::Judge;
use super::consumers::Consumers;
use super::core::{Core, CoreInput, DEFAULT_LINGER, MAX_LINGER};
use super::disk::LogKey;
use super::env::{CoreAt, Env, Event, Plan};
use super::features::Feature;
use super::figure_eight::FigureEight;
use super::incidents::Incidents;
use super::moves::PlannedMove;
use super::network::Network;
use super::queue::Queue;
use super::random::{Choices, Random};
use super::subscribers::Subscribers;
use super::tenancy::Tenancy;
use super::trace::Trace;

/// The most events of one run. A run that needs more is taken to be stuck, and fails.
const EVENT_BOUND: u64 = 400_000;
/// The most virtual time that the cluster may take to recover after faults have stopped. A slower run fails.
const SETTLE_BOUND_US: u64 = 900_000_000;

/// The state of one simulator run: the brokers, their environment, the clients and the operator.
#[derive(Debug)]
pub(crate) struct World {
    pub env: Env,
    /// The cores of each broker. While a broker is down, they hold only its disks.
    pub nodes: Vec<Vec<Core>>,
    /// For each paused broker, the inputs that have arrived since the pause began.
    pub paused: Vec<Option<VecDeque<Event>>>,
    /// For each broker, which of the catalog's successive versions its catalog file holds.
    pub files: Vec<usize>,
    /// The oldest catalog version that each broker may start with. A replaced leader never starts with a version from
    /// before its replacement.
    pub file_floor: Vec<usize>,
    /// Brokers that the simulated operator keeps stopped.
    pub held: Vec<bool>,
    /// The shard of the simulated operator's last action, which the next action often picks again.
    pub last_moved: Option<usize>,
    /// Planned changes of leader (*moves*) in progress, by shard.
    pub moves: BTreeMap<usize, PlannedMove>,
    pub figure_eight: Option<FigureEight>,
    pub(super) subscribers: Subscribers,
    pub(super) incidents: Incidents,
    pub(super) hangs: super::hangs::Hangs,
    pub(super) rot: super::rot::Rot,
    /// Each shard's replica that was damaged, wiped or restored from a backup: its broker, its log, and the end offset
    /// that it must reach to regain all the records that it had acknowledged.
    pub mending: BTreeMap<usize, (usize, LogKey, u64)>,
    /// The operator promotes the replica with the newest generation and ignores log lengths, a mistake that the
    /// checkers must notice.
    pub unsafe_promotion: bool,
    /// Whether faults and moves are accompanied by bursts of extra requests.
    pub(super) has_bursts: bool,
    pub(super) last_words: u32,
    /// Brokers whose disk has failed and who wait for a restart.
    pub(super) failed: Vec<bool>,
    /// `None` if brokers keep their numbers of cores.
    core_changes: Option<Choices>,
    /// `None` if the run has no such drill, or has had it.
    outage_drill: Option<Choices>,
    /// `None` unless clients write to several streams at once.
    wide_reads: Option<Choices>,
    requests_made: u64,
    /// The number of requests sent in addition to the planned workload; they have their own range of ids.
    extra_requests_made: u64,
    group_requests_made: usize,
    strikes_made: usize,
    moves_made: usize,
    heal_at_us: Option<u64>,
}

impl World {
    pub(crate) fn new(seed: u64, is_shown: bool) -> Self {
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
        let mut tenancy = Tenancy::drawn(seed);
        if tenancy.tenants > 1 {
            // An older release refuses a catalog with quotas or revocations.
            plan.legacy_nodes.fill(false);
        }
        let nodes = plan.nodes;
        let latency_us = (0..nodes)
            .map(|_| (0..nodes).map(|_| shape.between(40, 2_000)).collect())
            .collect();
        let wide_reads = Feature::WideReads.choices(seed);
        let more_streams = if wide_reads.is_some() { 2 } else { 0 };
        let catalog = first_catalog(&mut shape, &mut tenancy, &plan, more_streams, is_on_etcd);
        let mut world = Self::stopped(seed, is_shown, plan, random, latency_us, catalog);
        world.env.tenancy = tenancy;
        world.wide_reads = wide_reads;
        world.core_changes = Feature::ChangesOfCores.choices(seed);
        world.outage_drill = Feature::OutageDrill.choices(seed);
        world.env.etcd.losses = Feature::AcceptedLosses.choices(seed);
        world.env.network.shares_batches = Feature::SharedBatches.is_on(seed);
        if let Some(mut releases) = Feature::ReleasesWithoutRuns.choices(seed) {
            let reads_runs = &mut world.env.network.reads_runs;
            reads_runs.fill_with(|| *releases.pick(&[false, true, true]));
        }
        if let Some(mut hosts) = Feature::UnequalCores.choices(seed) {
            world
                .env
                .network
                .cores
                .fill_with(|| cores::draw_count(&mut hosts));
            world.env.judge.count("runs_with_drawn_cores", 1);
        }
        if let Some(choices) = Feature::UnequalLinks.choices(seed) {
            world.env.draw_links(choices);
        }
        // An overload is judged by the default settings.
        if !world.env.tenancy.has_scaled_limits {
            world.env.extreme_settings = Feature::ExtremeSettings.choices(seed);
            world.env.other_settings = Feature::OtherSettings.choices(seed);
        }
        world.env.shared_commits = Feature::SharedCommits.choices(seed);
        world.env.has_second_publisher = Feature::SecondPublisher.is_on(seed);
        world.env.has_small_slices = Feature::SmallSlices.is_on(seed);
        if let Some(mut choices) = Feature::ExtremeLinger.choices(seed) {
            world.env.replica_linger = *choices.pick(&[Duration::ZERO, MAX_LINGER]);
            world.env.judge.count("runs_with_an_extreme_linger", 1);
        }
        world.env.draw_quotas();
        world.env.draw_ageing();
        world.env.draw_habits(seed);
        if let Some(choices) = Feature::WorkQueues.choices(seed) {
            world.env.draw_work_queues(choices, seed);
        }
        if is_on_etcd {
            world.env.draw_etcd();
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

    /// Creates a world in which no broker runs and no event is scheduled.
    pub(super) fn stopped(
        seed: u64,
        is_shown: bool,
        plan: Plan,
        random: Random,
        latency_us: Vec<Vec<u64>>,
        catalog: SimCatalog,
    ) -> Self {
        let nodes = plan.nodes;
        let env = Env {
            wiretap: Default::default(),
            has_checkpoints: false,
            extreme_settings: None,
            other_settings: None,
            shared_commits: None,
            has_second_publisher: false,
            has_small_slices: false,
            replica_linger: DEFAULT_LINGER,
            work_queues: None,
            guards: Default::default(),
            habits: Default::default(),
            tenancy: Tenancy::new(seed),
            ageing: super::ageing::Ageing::new(seed),
            etcd: super::etcd::Etcd::new(seed, nodes),
            now_us: 0,
            queue: Queue::default(),
            random,
            network: Network::new(latency_us, plan.cores),
            catalog,
            judge: Judge::new(plan.legacy_nodes.clone()),
            trace: Trace::new(is_shown),
            consumers: Consumers::default(),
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
            hangs: super::hangs::Hangs::new(seed),
            rot: super::rot::Rot::new(seed),
            mending: BTreeMap::new(),
            unsafe_promotion: false,
            has_bursts: true,
            last_words: 0,
            failed: vec![false; nodes],
            core_changes: None,
            outage_drill: None,
            wide_reads: None,
            requests_made: 0,
            extra_requests_made: 0,
            group_requests_made: 0,
            strikes_made: 0,
            moves_made: 0,
            heal_at_us: None,
        }
    }

    /// Runs to the end, or to the first broken invariant.
    pub(crate) fn run(&mut self) {
        while let Some((at_us, event)) = self.env.queue.pop() {
            self.env.now_us = self.env.now_us.max(at_us);
            if matches!(event, Event::LastWords)
                && self.is_over()
                && !self.lift_backlog_limits()
                && !self.run_hang_drill()
                && !self.run_outage_drill()
            {
                break;
            }
            self.dispatch(event);
            self.step_rot();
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
        let left = self.unrepaired().or_else(|| self.unrest());
        if let Some((invariant, seen)) = left.or_else(|| self.restraint()) {
            self.env.judge.fail(invariant, seen);
        }
        self.subscribers_at_the_end();
        self.check_metadata();
        let Self { env, nodes, .. } = self;
        env.judge.at_the_end(nodes, &env.catalog);
        self.run_overload_drill();
    }

    pub(crate) fn is_up(&self, node: usize) -> bool {
        self.env.incarnation[node].is_some()
    }

    /// Identifies a core of the broker's current process, as a target for events; `None` if the broker is down.
    pub(crate) fn core_at(&self, node: usize, core: usize) -> Option<CoreAt> {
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
            Event::Mend { node } => {
                self.mend(node);
                self.thaw(node);
            }
            Event::Incident => self.on_incident_time(),
            Event::Heal if self.figure_eight.is_some() => self.env.schedule(500_000, event),
            Event::Heal => self.heal(),
        }
        if self.env.etcd.is_on {
            self.check_in_sync();
        }
    }

    pub(crate) fn core_input(&mut self, at: CoreAt, input: CoreInput) {
        if self.env.incarnation[at.node] != Some(at.incarnation) {
            return;
        }
        if let Some(backlog) = &mut self.paused[at.node] {
            backlog.push_back(Event::Core { at, input });
            return;
        }
        let Some(input) = self.hangs.admit(at, input) else {
            return;
        };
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
            self.env.schedule(after_us, event);
        }
    }
}

/// The first catalog: one to three streams, one more for each further tenant, and a cache, replicated in most runs.
fn first_catalog(
    shape: &mut Choices,
    tenancy: &mut Tenancy,
    plan: &Plan,
    more_streams: usize,
    is_on_etcd: bool,
) -> SimCatalog {
    let Plan { nodes, cores, .. } = *plan;
    let streams = *shape.pick(&[1, 1, 1, 2, 3]) + more_streams + tenancy.tenants - 1;
    let is_replicated = shape.chance(850) || is_on_etcd;
    let acknowledge = |shape: &mut Choices| match shape.chance(650) {
        true => Acknowledge::Quorum,
        false => Acknowledge::Leader,
    };
    let mut shards: Vec<Shard> = (0..streams)
        .map(|index| Shard {
            id: placed_shard(tenancy.draw_owner(index), ShardKind::Stream, index, cores),
            acknowledge: acknowledge(shape),
        })
        .collect();
    shards.push(Shard {
        id: placed_shard(
            tenancy.draw_owner(streams),
            ShardKind::Cache,
            streams,
            cores,
        ),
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
