//! The state machine that registers a broker in the store (etcd) and watches the catalog.
//!
//! The driver, which does the I/O, calls [`Member::poll`] until it returns nothing, after every input and at
//! [`Member::wake_at`]. The driver reports exactly one result for each request to etcd, and never resends a write.

mod disown;
mod fences;
mod follow;
mod pacing;
mod proposals;
mod registration;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::ids::{NodeId, ShardId};
use felix_uring_protocol::stall::DiskPace;
use felix_uring_protocol::time::MonoTime;

use super::disks::{CoreDisk, Disks};
use super::notice::{Notice, ProposalId};
use super::planner::{HeldBack, Planner, Presence};
use super::shard::min_in_sync;
use super::store::{Body, Entry, Health, Request, Response, Revision, Step, StoreError};
use super::values::{Id, Node};
use super::view::{Effect, Snapshot, View};
use crate::Catalog;
use fences::Fences;
use follow::Following;
use pacing::Pacing;
use proposals::Proposals;
use registration::Registration;

/// The minimum interval at which new catalogs are sent to the cores, and at which the planner runs.
const GATHER: Duration = Duration::from_millis(50);
/// The delay before the cores get a catalog that differs only in leaders' reports of their in-sync replicas.
const GATHER_REPORTS: Duration = Duration::from_secs(2);
/// The pause after a failed request. It is constant for `QUICK_RETRIES` retries, long enough for an election in etcd to
/// finish, and then doubles with each failure, up to eight times this value.
const RETRY: Duration = Duration::from_millis(200);
const QUICK_RETRIES: u32 = 8;
/// How often the planner runs while the view is unchanged, so that its timeouts fire.
const PLAN_PERIOD: Duration = Duration::from_millis(500);
const HEALTH_PERIOD: Duration = Duration::from_secs(5);
/// How long a stop waits for an etcd that does not answer. That covers a request to a dead member, and an election.
const OUTAGE_PATIENCE: Duration = Duration::from_secs(4);

#[derive(Debug, Clone)]
pub struct MemberConfig {
    pub me: NodeId,
    pub storage: Id,
    /// A random id, new at each start of the process.
    pub process: Id,
    /// This broker's addresses, rack, zone and placement weight. The member fills in the other fields of the `Node`.
    pub node: Node,
    /// When the process started, in seconds since the Unix epoch; for display only.
    pub started_s: u64,
    pub lease: Duration,
    /// How long a broker that peers report as unreachable has to prove that it is alive, by rewriting its registration.
    pub confirm_after: Duration,
    /// How messages to operators refer to the catalog's location.
    pub source: PathBuf,
}

/// The member's independent activities. Each has at most one request to the store in flight.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Task {
    Read,
    Lease,
    Health,
    Register,
    Propose,
    Plan,
    Fence,
}

#[derive(Debug)]
pub enum Output {
    Request(Task, Request),
    /// Starts an etcd watch on the cluster's keys at revision `from`, replacing any earlier watch.
    Watch {
        id: u64,
        from: Revision,
    },
    /// Asks etcd which revision the watch has reached.
    Progress,
    /// A catalog to send to every core. It supersedes all earlier catalogs.
    Catalog(Arc<Catalog>),
    /// Tells the core that proposed a change to a shard's state, such as new in-sync replicas, that etcd has stored it.
    /// No earlier proposal for that shard can be applied any more.
    Stored(ProposalId),
    /// The broker must stop. The text gives cause and remedy.
    Fatal(String),
}

/// Why the member cannot watch or write the catalog. The broker keeps serving.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Trouble {
    #[error(transparent)]
    Store(StoreError),
    #[error(
        "the catalog went back: etcd has lost writes that this broker has seen; run `felix-uring cluster recover`"
    )]
    WentBack,
    #[error("the catalog is being rewritten; if the command was interrupted, run it again")]
    Recovering,
}

#[derive(Debug, Default)]
struct Call {
    /// While a request is in flight: the highest etcd revision that the member had seen when it sent the request.
    in_flight: Option<Revision>,
    failures: u32,
    not_before: MonoTime,
    /// The task may run before `not_before` once the view has reached this revision.
    awaited: Option<Revision>,
}

#[derive(Debug)]
pub struct Member {
    config: MemberConfig,
    view: View,
    following: Following,
    registration: Registration,
    proposals: Proposals,
    fences: Fences,
    presence: Presence,
    planner: Planner,
    planned: VecDeque<Step>,
    plan_at: MonoTime,
    planned_at: MonoTime,
    calls: BTreeMap<Task, Call>,
    trouble: Option<(Trouble, MonoTime)>,
    /// A trouble keeps the member from writing.
    is_store_away: bool,
    health: Option<Health>,
    core_disks: BTreeMap<u16, CoreDisk>,
    disks: Disks,
    paces: Vec<DiskPace>,
    has_outdated_cores: bool,
    /// Shards whose logs an operator deleted on this broker. Before it registers, the broker records in etcd that it
    /// can no longer be their leader or in-sync replica.
    disowned: BTreeSet<ShardId>,
    routes_changed: bool,
    /// When to send the cores a new catalog even if only the in-sync replicas have changed.
    reports_due: Option<MonoTime>,
    pacing: Pacing,
    has_failed: bool,
    outputs: VecDeque<Output>,
    now: MonoTime,
    wake_at: MonoTime,
}

impl Member {
    /// Creates the member. `remembered`, the catalog saved in the data directory, becomes its first view.
    pub fn new(config: MemberConfig, remembered: Option<&Snapshot>, now: MonoTime) -> Self {
        let view = remembered.map(View::of).unwrap_or_default();
        Self {
            following: Following::new(view.revision),
            registration: Registration::new(config.lease),
            config,
            view,
            proposals: Proposals::default(),
            fences: Fences::default(),
            presence: Presence::default(),
            planner: Planner::default(),
            planned: VecDeque::new(),
            plan_at: now,
            planned_at: now,
            calls: BTreeMap::new(),
            trouble: None,
            is_store_away: false,
            health: None,
            core_disks: BTreeMap::new(),
            disks: Disks::default(),
            paces: Vec::new(),
            has_outdated_cores: false,
            disowned: BTreeSet::new(),
            routes_changed: false,
            reports_due: None,
            pacing: Pacing::default(),
            has_failed: false,
            outputs: VecDeque::new(),
            now,
            wake_at: now,
        }
    }

    /// The current view. The driver saves a snapshot of it whenever its revision has changed.
    pub fn view(&self) -> &View {
        &self.view
    }

    /// Why the member cannot watch or write the catalog, and since when.
    pub fn trouble(&self) -> Option<&(Trouble, MonoTime)> {
        self.trouble.as_ref()
    }

    pub fn is_planner(&self) -> bool {
        self.view
            .planner()
            .is_some_and(|holder| holder.process == self.config.process)
    }

    /// Whether the view has a change, such as a new leader, broker or tenant, that is due to be sent to the cores.
    pub fn has_news(&self) -> bool {
        self.routes_changed
    }

    pub fn wake_at(&self) -> MonoTime {
        self.wake_at
    }

    /// The catalog for the cores. It lets this broker lead no shard until the broker has registered.
    pub fn catalog(&self) -> Arc<Catalog> {
        let mut catalog = self.view.catalog(self.config.source.clone());
        catalog.is_stopping = self.is_stopping();
        catalog.is_store_away = self.is_store_away;
        for (id, state) in &self.view.shards {
            if state.leader.node == self.config.me && !self.may_lead(state) {
                catalog.withheld.insert(id.clone());
            }
        }
        Arc::new(catalog)
    }

    /// After [`stop`](Self::stop): whether this broker is no longer leader or in-sync replica of any shard in which
    /// another broker could replace it, or etcd is unusable for longer than a stop can wait.
    pub fn is_drained(&self) -> bool {
        let (view, me) = (&self.view, &self.config.me);
        let is_needed = view.served_shards().any(|(id, state)| {
            let others = state.replicas.iter().filter(|node| *node != me);
            let active = others.filter(|node| view.takes(node, id) && !view.is_cut(me, node));
            let has_duty =
                (state.leader.node == *me && state.refused.is_none()) || state.is_in_sync(me);
            has_duty
                && view.is_present(&state.leader)
                && active.count() > min_in_sync(state.replicas.len())
        });
        let is_hopeless = |(trouble, since): &(Trouble, MonoTime)| match trouble {
            Trouble::Store(StoreError::Unavailable(_)) => self.now >= *since + OUTAGE_PATIENCE,
            _ => true,
        };
        !is_needed || !view.is_running() || self.trouble.as_ref().is_some_and(is_hopeless)
    }

    /// If this broker is the planner: the brokers that wait to lead their shards again, and why.
    pub fn held_back(&self) -> &[HeldBack] {
        if self.is_planner() {
            self.planner.held_back()
        } else {
            &[]
        }
    }

    /// Sets the pace of each core's disk. It does not come as a notice, because a stalled disk may block its core.
    pub fn set_paces(&mut self, paces: Vec<DiskPace>) {
        self.paces = paces;
    }

    /// Sets whether the other brokers have outvoted this one's wall clock.
    pub fn set_wrong_clock(&mut self, has_wrong_clock: bool) {
        self.disks.has_wrong_clock = has_wrong_clock;
    }

    /// Sets whether this process has some shard on another core than the catalog names, as it does after a rebalance.
    pub fn set_outdated_cores(&mut self, has_outdated_cores: bool) {
        self.has_outdated_cores = has_outdated_cores;
    }

    pub fn handle_notice(&mut self, notice: Notice, now: MonoTime) {
        self.now = now;
        match notice {
            Notice::Proposal(proposal) => self.proposals.insert(proposal),
            Notice::Fenced(fenced) => self.fences.insert(fenced),
            Notice::Disk(disk) => {
                self.core_disks.insert(disk.core, disk);
                self.disks.update(self.core_disks.values());
            }
            Notice::Peer { node, is_silent } => {
                match is_silent {
                    true => self.presence.silent.insert(node),
                    false => self.presence.silent.remove(&node),
                };
                self.plan_soon();
            }
        }
    }

    pub fn handle_response(
        &mut self,
        task: Task,
        result: Result<Response, StoreError>,
        now: MonoTime,
    ) {
        self.now = now;
        let call = self.calls.entry(task).or_default();
        let Some(seen) = call.in_flight.take() else {
            return;
        };
        let Response { revision, body } = match result {
            Ok(response) => response,
            Err(error) => return self.on_failure(task, error),
        };
        call.failures = 0;
        match body {
            Body::Entries { entries, has_more } => {
                self.on_entries(&entries, has_more, revision, seen)
            }
            Body::Lease { id, ttl } => {
                self.on_lease(id, ttl);
                self.expect_revision(revision);
            }
            Body::Revoked => self.on_lease_ended(),
            Body::Health(health) => self.on_health(health),
            Body::ClusterChanged => self.check_again(),
            Body::Written(_) if revision < seen => self.went_back(),
            Body::Written(results) => {
                self.on_written(revision);
                if task == Task::Propose {
                    self.on_proposals_written(results, revision);
                } else if task != Task::Plan || self.planned.is_empty() {
                    // Delay the task until the view shows this write, so that it does not decide on stale data.
                    self.pause(task, RETRY).awaited = Some(revision);
                }
            }
        }
    }

    fn on_failure(&mut self, task: Task, error: StoreError) {
        if task == Task::Health {
            // Reading etcd's status may need permissions that brokers lack, so a failure is not a `Trouble`.
            self.health = None;
            self.pause(task, HEALTH_PERIOD);
            return;
        }
        let call = self.calls.entry(task).or_default();
        let pause = match error {
            StoreError::Invalid(_) => Duration::from_secs(60),
            _ => RETRY * (1 << call.failures.saturating_sub(QUICK_RETRIES).min(3)),
        };
        call.failures = call.failures.saturating_add(1);
        self.pause(task, pause);
        match error {
            StoreError::LeaseExpired => self.on_lease_ended(),
            StoreError::Full | StoreError::Invalid(_) => self.report(Trouble::Store(error)),
            error => self.on_interrupted(error),
        }
    }

    fn on_health(&mut self, health: Health) {
        let is_filling = |health: &Health| health.used_bytes > health.quota_bytes / 5 * 3;
        if is_filling(&health) && !self.health.as_ref().is_some_and(is_filling) {
            tracing::warn!(
                health.used_bytes,
                health.quota_bytes,
                "etcd is over 60 % full; set its --auto-compaction-retention and run `etcdctl defrag`"
            );
        }
        if self.health.is_none() && health.version.starts_with("3.4.") {
            tracing::warn!(
                health.version,
                "etcd 3.4 is no longer maintained; use 3.5 or newer"
            );
        }
        if health.is_full {
            self.report(Trouble::Store(StoreError::Full));
        } else if matches!(self.trouble, Some((Trouble::Store(StoreError::Full), _))) {
            self.recovered();
        }
        self.health = Some(health);
        self.pause(Task::Health, HEALTH_PERIOD);
    }

    /// Records and logs `trouble`, unless the current trouble is of the same kind.
    fn report(&mut self, trouble: Trouble) {
        let is_known = self
            .trouble
            .as_ref()
            .is_some_and(|(known, _)| match (known, &trouble) {
                (Trouble::Store(a), Trouble::Store(b)) => {
                    std::mem::discriminant(a) == std::mem::discriminant(b)
                }
                _ => *known == trouble,
            });
        if !is_known {
            tracing::warn!("{trouble}");
            self.trouble = Some((trouble, self.now));
        }
    }

    fn recovered(&mut self) {
        if self.trouble.take().is_some() {
            tracing::info!(
                revision = self.view.revision,
                "the catalog is available again"
            );
            self.distrust_absences();
        }
    }

    /// Gives every broker time to register again before a missing registration counts as a failure.
    fn distrust_absences(&mut self) {
        self.presence.trusted_from = self.now + self.registration.ttl + Duration::from_secs(2);
    }

    fn fail(&mut self, why: String) {
        self.has_failed = true;
        self.outputs.push_back(Output::Fatal(why));
    }

    pub fn poll(&mut self, now: MonoTime) -> Option<Output> {
        self.now = now;
        if self.outputs.is_empty() {
            self.wake_at = now + HEALTH_PERIOD;
            if !self.has_failed {
                self.advance();
            }
        }
        self.outputs.pop_front()
    }

    fn advance(&mut self) {
        self.follow();
        self.check_floor();
        if self.has_failed {
            return;
        }
        self.keep_lease();
        if self.is_current() && self.is_ready(Task::Health) {
            self.send(Task::Health, Request::Health);
        }
        // Do not write to a full etcd: our writes are nested transactions, which some versions apply despite NOSPACE.
        let may_write =
            self.is_current() && !self.health.as_ref().is_some_and(|health| health.is_full);
        // Some troubles end only with a successful write, so a trouble alone must not keep leaders from proposing one.
        let is_store_away = !may_write && self.trouble.is_some() && self.has_registered();
        self.routes_changed |= self.is_store_away != is_store_away;
        self.is_store_away = is_store_away;
        if may_write {
            self.register();
            self.propose();
            self.advance_fences();
            self.plan();
        }
        self.routes_changed |= self.reports_due.is_some_and(|at| self.is_due(at));
        if self.routes_changed && self.is_due(self.pacing.due_at()) {
            self.reports_due = None;
            self.routes_changed = false;
            self.pacing.on_sent(self.now, self.view.scale());
            self.outputs.push_back(Output::Catalog(self.catalog()));
        }
    }

    /// Applies a change to the view, and notes whether and how soon the cores need it.
    fn apply(&mut self, entry: &Entry) {
        let effect = self.view.apply_with_effect(entry);
        self.routes_changed |= effect != Effect::None;
        if effect == Effect::NewLeader {
            self.pacing.on_promotion(self.now);
        }
    }

    fn on_view_changed(&mut self) {
        self.reports_due
            .get_or_insert(self.now + GATHER_REPORTS * self.view.scale());
        if self.presence.observe(&self.view, self.now) {
            self.planned.clear();
            self.plan_soon();
        }
        self.check_registration();
        self.plan_at = self
            .plan_at
            .min(self.planned_at + GATHER * self.view.scale());
    }

    fn plan_soon(&mut self) {
        self.plan_at = self.planned_at + GATHER;
    }

    fn plan(&mut self) {
        if !self.is_planner() || !self.view.is_running() {
            return self.planned.clear();
        }
        if !self.is_ready(Task::Plan) {
            return;
        }
        if self.planned.is_empty() && self.is_due(self.plan_at) {
            self.planned = self
                .planner
                .plan(&self.view, &self.presence, self.now)
                .into();
            (self.planned_at, self.plan_at) = (
                self.now,
                self.now + PLAN_PERIOD.max(2 * GATHER * self.view.scale()),
            );
            self.is_due(self.plan_at);
        }
        let steps = self.planned.drain(..Step::fitting(&self.planned)).collect();
        self.write(Task::Plan, steps);
    }

    /// Whether `at` has been reached. If not, schedules a wake-up for then.
    fn is_due(&mut self, at: MonoTime) -> bool {
        if at > self.now {
            self.wake_at = self.wake_at.min(at);
        }
        at <= self.now
    }

    fn is_ready(&mut self, task: Task) -> bool {
        let Some(call) = self.calls.get(&task) else {
            return true;
        };
        let has_arrived = call
            .awaited
            .is_some_and(|revision| self.view.revision >= revision);
        call.in_flight.is_none() && (has_arrived || self.is_due(call.not_before))
    }

    fn pause(&mut self, task: Task, time: Duration) -> &mut Call {
        let call = self.calls.entry(task).or_default();
        (call.not_before, call.awaited) = (self.now + time, None);
        call
    }

    fn send(&mut self, task: Task, request: Request) {
        self.pause(task, Duration::ZERO).in_flight = Some(self.following.highest);
        self.outputs.push_back(Output::Request(task, request));
    }

    /// Sends as many `steps` (conditional writes) as fit one transaction. The task later recomputes the rest.
    fn write(&mut self, task: Task, mut steps: Vec<Step>) {
        steps.truncate(Step::fitting(&steps));
        if let Some(cluster) = self.view.cluster.as_ref().filter(|_| !steps.is_empty()) {
            let cluster = Some(Arc::clone(&cluster.text));
            self.send(task, Request::Write { cluster, steps });
        }
    }
}
