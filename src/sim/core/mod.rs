//! One core of a simulated broker: hosts the broker's own event loop.
//!
//! The loop gets a turn after each input or, to model a busy core, later for several inputs together. The turn's
//! outputs are buffered, and then passed in order (`replay`) to the network, the clients and the checkers. Where work
//! takes time, the outputs leave at the time of the turn's start, and the core is busy until its end.

mod clients;
mod host;
mod input;
mod observe;
mod outcomes;
mod peers;
mod runs;
mod settings;
mod views;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, Instant};

use felix_uring_engine::event_loop::{Control, CoreMessage, EventLoop, Setup};
use felix_uring_engine::metrics::{CoreMetrics, FrameFault, MetricsHub};
use felix_uring_engine::shared::{NodeInfo, SharedState};
use felix_uring_machines::outcome::Target;
use felix_uring_protocol::ids::{Generation, ShardId};

use super::disk::{GroupEnd, Journal};
use super::env::{CoreAt, Env, Fault};
use super::faults::DiskCrash;
use super::random::Choices;
use host::{Io, SimHost};

pub(crate) use clients::{ack_all_frame, auth_frame, publish_batch, scoped};
pub(crate) use input::GroupLife;
pub(crate) use input::{CoreInput, InFlight, MemberMsg, Work};
pub(crate) use settings::GROUP_LIMITS;
pub(crate) use settings::{DEFAULT_LINGER, MAX_LINGER};
pub(crate) use views::logs_of_shard;
pub(crate) use views::stream_of;

/// Capacity of a cross-core queue once the simulator has stopped injecting faults.
pub(crate) const HEALED_QUEUE_CAPACITY: usize = 256;
/// `peer-in-flight`, unless a run has wide limits.
pub(crate) const NARROW_IN_FLIGHT: usize = 24;

/// One core for the life of a process. Its disk, the `Journal`, survives restarts.
pub(crate) struct Core {
    pub at: CoreAt,
    /// The *version* of the catalog that this core uses: the simulator numbers a run's catalogs in order.
    pub view: Option<usize>,
    pub journal: Journal,
    cores: usize,
    shards: Vec<ShardId>,
    /// The event loop; `None` until the process has read a catalog.
    running: Option<Running>,
    io: Rc<RefCell<Io>>,
    /// The catalog version that takes effect in the next turn.
    next_view: Option<usize>,
    clients: clients::Clients,
    seen: observe::Seen,
    /// By id of a client request: the leader and generation to which it was last forwarded.
    targets: BTreeMap<u64, Target>,
    busy_until_us: u64,
    wake_at_us: u64,
    reads_in_flight: usize,
}

struct Running {
    event_loop: Box<EventLoop<SimHost>>,
    metrics: Arc<CoreMetrics>,
    epoch: Instant,
}

impl std::fmt::Debug for Core {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.at.fmt(f)
    }
}

impl Core {
    /// Creates a core on the disk of `journal`. Its event loop starts with the first
    /// [`CoreInput::View`].
    pub(crate) fn start(env: &mut Env, at: CoreAt, cores: usize, journal: Journal) -> Self {
        Self {
            at,
            view: None,
            journal,
            cores,
            shards: env.catalog.shards.iter().map(|it| it.id.clone()).collect(),
            running: None,
            io: Rc::new(RefCell::new(Io::new(env.tenancy.step_ns))),
            next_view: None,
            clients: Default::default(),
            seen: Default::default(),
            targets: BTreeMap::new(),
            busy_until_us: 0,
            wake_at_us: u64::MAX,
            reads_in_flight: 0,
        }
    }

    /// Takes an input, and runs a turn unless the core is busy.
    pub(crate) fn on_input(&mut self, env: &mut Env, input: CoreInput) {
        // A busy core takes several inputs in one turn. Make that likelier after a new catalog, which most races
        // involve.
        let busy_per_mille = if matches!(input, CoreInput::View(_) | CoreInput::Member(_)) {
            500
        } else {
            60
        };
        match input {
            CoreInput::Wake if env.now_us < self.wake_at_us => return,
            CoreInput::Wake => self.wake_at_us = u64::MAX,
            CoreInput::Arrival {
                conn,
                side,
                arrival,
            } => self.on_arrival(env, conn, side, arrival),
            CoreInput::Request(request) => self.send_request(env, request),
            CoreInput::Group { at, ticket, op } => {
                self.send_group_request(env.now_us, at, ticket, op)
            }
            CoreInput::GroupEnds(end) => self.finish_write(env, end),
            CoreInput::Lane(InFlight { from, message }) => {
                self.io.borrow_mut().messages.push_back((from, message))
            }
            CoreInput::Member(MemberMsg(Some(version), Control::Catalog(catalog)))
                if self.running.is_none() =>
            {
                self.io.borrow_mut().now_us = env.clock_us(self.at.node);
                self.read_catalog(env, version, catalog);
            }
            CoreInput::Member(message) => self.io.borrow_mut().controls.push_back(message),
            CoreInput::View(version) => {
                self.next_view = self.next_view.max(self.view).max(Some(version))
            }
            CoreInput::Trim { key, base } => {
                if self.journal.trim(key, base) {
                    env.count_fault(Fault::RaisedBase);
                    self.replay(env);
                }
            }
            CoreInput::DiskRead => self.finish_read(env),
        }
        let may_delay = env.may_inject && env.now_us > self.busy_until_us;
        if may_delay && env.random.schedule.chance(busy_per_mille) {
            self.busy_until_us = env.now_us + env.random.schedule.below(2 * env.plan.sync_us);
        }
        match self.busy_until_us.saturating_sub(env.now_us) {
            0 if env.crash_wanted.is_none() => self.turn(env),
            busy_us => self.wake_in(env, busy_us),
        }
    }

    fn turn(&mut self, env: &mut Env) {
        self.prepare_turn(env);
        let version = self.next_view.take();
        if let Some(version) = version {
            let catalog = env.catalog.parsed(version);
            let catalog = env.admit_catalog(self.at.node, catalog);
            self.read_catalog(env, version, catalog);
        }
        let is_busy = self.running.as_mut().is_some_and(|it| it.event_loop.turn());
        let spent_us = self.stay_busy(env);
        self.note_queue_settings(env);
        self.replay(env);
        let led = (0..self.shards.len()).filter(|shard| self.leads_any(env, *shard));
        let led: Vec<_> = led.collect();
        if self.running.is_some() && env.sweep(self.at, &mut self.journal, &led) {
            self.replay(env);
        }
        self.check_leaders(env);
        self.start_io(env);
        let Some(Running {
            event_loop,
            metrics,
            epoch,
        }) = &self.running
        else {
            return;
        };
        let faults = [
            FrameFault::PeerBody,
            FrameFault::PeerTooLarge,
            FrameFault::PeerMagic,
            FrameFault::PeerVersion,
            FrameFault::PeerNoCorrelation,
        ];
        if faults.iter().any(|it| metrics.frames_refused.get(*it) > 0) {
            env.judge.fail(41, format!("{self:?} cannot read a frame"));
        }
        assert_eq!(metrics.internal_faults.get(), 0, "internal faults");
        let due_us = (event_loop.next_deadline() - *epoch).as_micros() as u64;
        match is_busy || self.journal.has_completions() {
            true if spent_us > 0 => self.wake_in(env, spent_us),
            true => self.wake_in(env, 1 + env.plan.sync_us / 20),
            false => self.wake_in(env, env.until_clock_us(self.at.node, due_us)),
        }
    }

    /// Keeps the core from its next turn until the clock has caught up with this one. Returns how long that is.
    fn stay_busy(&mut self, env: &mut Env) -> u64 {
        let io = self.io.borrow();
        if io.spent_us() == 0 {
            return 0;
        }
        let spent_us = env.until_clock_us(self.at.node, io.now_us + io.spent_us());
        self.busy_until_us = env.now_us + spent_us;
        env.judge.count("work_us", spent_us);
        spent_us
    }

    fn prepare_turn(&mut self, env: &mut Env) {
        let (CoreAt { node, core, .. }, mut io) = (self.at, self.io.borrow_mut());
        (io.now_us, io.wall_us) = (env.clock_us(node), env.wall_us(node));
        io.steps.reset();
        env.before_turn(node);
        io.next_conn = env.network.next_conn().0;
        for (from, _) in &io.messages {
            *env.lane_load.entry((node, *from, core)).or_default() -= 1;
        }
        let capacity = match env.may_inject {
            true => env.plan.lane_capacity,
            false => HEALED_QUEUE_CAPACITY,
        };
        let room = |to| capacity - env.lane_load.get(&(node, core, to)).unwrap_or(&0);
        io.room = (0..self.cores).map(room).collect();
        self.journal.set_time(env.now_us);
        self.journal.set_full(env.disk_is_full[node]);
    }

    /// Hands the event loop a catalog; the first one starts it.
    fn read_catalog(
        &mut self,
        env: &mut Env,
        version: usize,
        catalog: Arc<felix_uring_catalog::Catalog>,
    ) {
        env.judge
            .on_view(&env.catalog, self.at.node, self.view, version);
        if self.running.is_some() {
            self.io
                .borrow_mut()
                .controls
                .push_back(MemberMsg(Some(version), Control::Catalog(catalog)));
            return;
        }
        let mut choices = Choices::new(env.random.schedule.number(), 0);
        let (node, metrics) = (env.catalog.nodes[self.at.node].clone(), Arc::default());
        let (agreement, epoch) = env.process_of(self.at);
        self.io.borrow_mut().wall_us = env.wall_us(self.at.node);
        let mut settings = settings::settings(node, self.cores, &mut choices);
        settings.retention.age_us = env.default_age_us(self.at.node);
        settings.replica_linger = env.replica_linger;
        settings.writers = env.writers_of(self.at.node);
        if let Some(choices) = &env.other_settings {
            // All brokers get the same.
            settings::draw_others(&mut settings, &mut choices.clone());
            env.judge.promises.defers_group_acks = settings.defers_group_acks;
            env.judge.count(
                "starts_with_deferred_acks",
                settings.defers_group_acks.into(),
            );
        }
        settings.retention_grace = env.guards.grace.unwrap_or(settings.retention_grace);
        if env.tenancy.has_wide_limits {
            settings::widen(&mut settings);
        }
        if env.tenancy.holds_writes {
            settings.bulk_queued_bytes = 1;
        }
        let mut limits = settings::limits(
            &mut choices,
            env.etcd.is_hurried,
            env.plan.legacy_nodes.contains(&true),
            env.has_checkpoints,
        );
        if env.tenancy.has_wide_limits {
            limits.bulk_piece_bytes = 1 << 20;
        }
        if env.has_small_slices {
            limits.slice_shards = 1;
        }
        if let Some(choices) = &mut env.shared_commits {
            settings::draw_shared_commits(&mut settings, &mut limits, choices);
        }
        crate::short_way::apply(&mut limits);
        if env.tenancy.has_narrow_windows {
            limits.first_window_bytes = 100;
        }
        if env.tenancy.has_scaled_limits {
            settings::scale(&mut settings, &mut limits);
        }
        if let Some(choices) = &mut env.extreme_settings {
            settings::draw_extremes(&mut settings, choices);
            if env.all_links().any(|link| link.bytes_per_s.is_some()) {
                // A timeout below the time that a link takes fails every write, and says so.
                settings.quorum_timeout = settings.quorum_timeout.max(Duration::from_secs(1));
            }
            let attempts = u32::from(settings.forward_limits.max_attempts);
            env.judge.most_attempts = env.judge.most_attempts.max(attempts);
            let timeout_us = settings.link_limits.request_timeout.as_micros() as u64;
            env.judge.longest_request_timeout_us =
                env.judge.longest_request_timeout_us.max(timeout_us);
            env.judge.count("starts_with_extreme_settings", 1);
            env.note(|| format!("{self:?} starts with {settings:?}"));
        }
        if let Some(requests) = env.tenancy.peer_inbound_in_flight {
            settings.peer_inbound_in_flight = requests;
        }
        if let Some(bytes) = env.tenancy.cache_index_bytes {
            limits.cache_index_bytes = bytes;
        }
        let setup = Setup {
            index: self.at.core as u16,
            settings: settings.into(),
            agreement,
            catalog,
            metrics: Arc::clone(&metrics),
            state: SharedState::new(NodeInfo::default(), MetricsHub::with_cores(self.cores)),
        };
        // A simulated broker saves each catalog as it gets it.
        setup.state.note_saved(u64::MAX);
        // A simulated disk holds the logs of one core, so no catalog may give a shard to another.
        for (index, shard) in self.shards.iter().enumerate() {
            setup
                .state
                .routing
                .pins
                .pin(shard, env.core_of(self.at.node, index) as u16);
        }
        for (key, log) in self.journal.logs_on_disk() {
            env.judge.on_disk(self.at.node, *key, log);
            setup
                .state
                .note_accepted(&self.shards[key.shard], Generation(log.accepted));
        }
        let storage = self.journal.storage(self.shards.clone());
        storage.count_work_in(self.io.borrow().steps.clone());
        self.note_catalog(env, &setup.catalog);
        let host = SimHost {
            io: Rc::clone(&self.io),
            storage: storage.clone(),
            shards: self.shards.clone(),
            epoch,
            limits,
            choices,
        };
        let mut event_loop = Box::new(EventLoop::new(
            setup,
            host.clone(),
            host.clone(),
            storage,
            host,
        ));
        event_loop.start();
        self.view = Some(version);
        self.running = Some(Running {
            event_loop,
            metrics,
            epoch,
        });
    }

    fn replay(&mut self, env: &mut Env) {
        let outputs = std::mem::take(&mut self.io.borrow_mut().outputs);
        let mut outputs = outputs.into_iter().peekable();
        for step in 0.. {
            while let Some((_, output)) = outputs.next_if(|(after, _)| *after <= step) {
                // `follower_work` marks the next log write as one that a follower makes for its leader. Clear it: if
                // storage refused that write, the checkers would apply the mark to an unrelated one.
                self.seen.follower_work = None;
                output(self, env);
            }
            let Some((key, change)) = self.journal.peek_submitted() else {
                break;
            };
            self.on_change(env, key, &change);
            self.journal.replay(true);
        }
        self.journal.replay(false);
        self.seen.follower_work = None;
        self.seen.copies.clear();
    }

    fn check_leaders(&mut self, env: &mut Env) {
        let now = self.running.as_ref().map(|it| it.event_loop.cx.mono);
        for shard in Vec::from_iter(self.seen.led.keys().copied()) {
            let leader = self.leader(shard).zip(now);
            if leader.is_some_and(|(leader, now)| !leader.short_paths_agree(now)) {
                let seen = format!("{self:?} leads shard {shard} by a wrong short path");
                env.judge.fail(92, seen);
            }
            let is_verified = self.leader(shard).is_some_and(|it| !it.is_verifying());
            self.note_verified(env, shard, is_verified);
        }
    }

    fn wake_in(&mut self, env: &mut Env, after_us: u64) {
        if env.now_us + after_us < self.wake_at_us {
            self.wake_at_us = env.now_us + after_us;
            env.schedule_input(after_us, self.at, CoreInput::Wake);
        }
    }

    fn send_to_core(&self, env: &mut Env, core: usize, message: CoreMessage) {
        let from = self.at.core;
        let queue = (self.at.node, from, core);
        *env.lane_load.entry(queue).or_default() += 1;
        let ready_us = env.lane_ready_us.entry(queue).or_default();
        *ready_us = (*ready_us).max(env.now_us + env.random.schedule.between(1, 20));
        let (after_us, to) = (*ready_us - env.now_us, CoreAt { core, ..self.at });
        env.schedule_input(after_us, to, CoreInput::Lane(InFlight { from, message }));
    }

    fn start_io(&mut self, env: &mut Env) {
        self.seen.applied.clear();
        let usual_us = env.plan.sync_us * env.disk_factor[self.at.node];
        if self.journal.start_group(usize::MAX) {
            let end = match env.draw_disk_fault(self.at.node) {
                true => GroupEnd::Failed,
                false => GroupEnd::Synced,
            };
            let transfer_us = env
                .tenancy
                .transfer_us(self.at.node, self.journal.bytes_in_flight());
            let takes_us = usual_us / 2 + env.random.disk.below(usual_us) + transfer_us;
            env.schedule_input(takes_us, self.at, CoreInput::GroupEnds(end));
        } else if let Some(after_us) = self.journal.paced_for_us() {
            env.judge.count("paced_commits", 1);
            self.wake_in(env, after_us);
        }
        while self.reads_in_flight < self.journal.pending_reads() {
            self.reads_in_flight += 1;
            let is_slow = env.may_inject && env.random.disk.chance(20);
            let takes_us = env
                .random
                .disk
                .below(if is_slow { 2_000_000 } else { 3_000 });
            env.schedule_input(
                takes_us + env.tenancy.read_delay_us,
                self.at,
                CoreInput::DiskRead,
            );
        }
    }

    /// Makes one turn at `at_us` take all inputs until then.
    pub(super) fn keep_busy_until(&mut self, at_us: u64) {
        self.busy_until_us = at_us;
    }

    pub(super) fn suspend_reads(&mut self) -> super::disk::Reads {
        self.reads_in_flight = 0;
        self.journal.suspend_reads()
    }

    fn finish_read(&mut self, env: &mut Env) {
        if self.reads_in_flight > 0 {
            self.journal
                .finish_read(env.random.disk.index(self.reads_in_flight));
            self.reads_in_flight -= 1;
        }
    }

    fn finish_write(&mut self, env: &mut Env, end: GroupEnd) {
        if env.take_disk_crash(self.at.node) == Some(DiskCrash::AtWrite) {
            return;
        }
        let is_full = env.disk_is_full[self.at.node] && env.injects(Fault::FullDisk, 500);
        let ended = match is_full {
            true => self.journal.finish_without_space(),
            false => self.journal.finish_group(end, &mut env.random.disk),
        };
        ended.iter().for_each(|done| self.on_done(env, done));
    }
}
