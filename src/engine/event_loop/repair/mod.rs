//! Repairs this core's damaged logs from other replicas. [`felix_uring_machines::repair`] decides.
//!
//! * this file: which logs need a job, and the inputs of jobs;
//! * [`records`]: fetches unreadable records;
//! * [`reopen`]: opens the logs that recovery refused;
//! * [`followers`]: what a leader does before a replica is discarded;
//! * [`losses`]: names the records of which no copy is left, and accepts their loss.
//!
//! Bounds: one job for each log and purpose, `MAX_RUNNING` of a purpose at once, each with one operation in flight.

mod followers;
mod losses;
mod records;
mod reopen;

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_machines::MonoTime;
use felix_uring_machines::repair::Pass;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::leader::{ShardLeader, Stuck};
use felix_uring_machines::replication::types::logs_of;
use felix_uring_protocol::ids::{CorrelationId, Generation, NodeId, ShardId};
use felix_uring_protocol::wire::internal::{FetchForm, FetchRequest, ShardRef};
use storage_uring::offsets::Offsets;
use storage_uring::{Completion, LogRef, Loss};

use super::EventLoop;
use super::context::{ReadResult, Reader, shard_of};
use super::host::{Host, Storage};
use super::links::{FetchResult, Fetcher, NoAnswer};
use super::replication::{held_log, log_kind};

const MAX_RUNNING: usize = 8;
/// After a job that has left something undone, its log rests for this long.
const REST: Duration = Duration::from_millis(500);
/// Failed reads cause a look at all logs at most this often.
const LOOK_GAP: Duration = Duration::from_millis(50);

#[derive(Default)]
pub(super) struct Repairs {
    logs: BTreeMap<(LogRef, Purpose), LogRepair>,
    /// By purpose, so that the reading of whole logs holds up no repair.
    waiting: [VecDeque<(Job, Task)>; 2],
    running: BTreeMap<u64, (Job, Task)>,
    last_id: u64,
    /// The number of records repaired since the start.
    repaired: u64,
    look_from: MonoTime,
    /// A log was reopened since the catalog was last applied.
    has_reopened: bool,
}

/// What outlasts a log's job.
#[derive(Default)]
struct LogRepair {
    has_job: bool,
    rests_until: MonoTime,
    /// The records of which the last pass found no copy.
    lost: Offsets,
    /// The records that the last pass could not read. They are not tried again before `reread_at`.
    confirmed: Offsets,
    reread_at: MonoTime,
    reread_gap: Duration,
}

/// A job ends when its shard changes generation, since the log may then be truncated.
struct Job {
    id: u64,
    key: ReplicaLogKey,
    log: LogRef,
    generation: Generation,
    /// The other replicas.
    others: Vec<NodeId>,
}

enum Task {
    /// Becomes `Records` when the job starts.
    NewPass,
    /// The number is that of the records repaired so far.
    Records(Box<Pass>, u64),
    /// Collects the offsets of the other replicas.
    End(Vec<FetchResult>),
    /// Goes through the replicas that wait for their leader.
    Followers(Vec<Stuck>),
    /// Reads the log up to this offset.
    Proof(u64),
}

/// Whose replica a job is for. A leader's own repair may have to wait for a follower's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Own,
    Followers,
}

impl Task {
    fn purpose(&self) -> Purpose {
        match self {
            Self::NewPass | Self::Records(..) | Self::End(_) => Purpose::Own,
            Self::Followers(_) | Self::Proof(_) => Purpose::Followers,
        }
    }
}

impl Repairs {
    fn next_job(&mut self) -> Option<(Job, Task)> {
        [Purpose::Own, Purpose::Followers]
            .into_iter()
            .find_map(|purpose| {
                let running = self.running.values().filter(|it| it.1.purpose() == purpose);
                (running.count() < MAX_RUNNING)
                    .then(|| self.waiting[purpose as usize].pop_front())?
            })
    }
}

pub(super) enum Input {
    Start,
    Read(ReadResult),
    Fetched(FetchResult),
    Written(Completion),
}

impl<H: Host> EventLoop<H> {
    /// Call it in each round of housekeeping.
    pub(super) fn housekeep_repairs(&mut self) {
        let storage = &self.cx.storage;
        self.repairs
            .logs
            .retain(|(log, _), it| it.has_job || !storage.unreadable(*log).is_empty());
        storage.verify_damaged_segments();
        self.lead_reopened();
        self.find_repairs();
    }

    /// Starts jobs for the replicas of these shards that replication alone cannot bring back.
    pub(super) fn repair_stuck_replicas(&mut self, shards: &[Arc<ShardId>]) {
        let mut stuck: BTreeMap<LogRef, (ReplicaLogKey, Vec<Stuck>)> = BTreeMap::new();
        for (shard, replica) in self.leader.stuck_replicas(shards, self.cx.mono) {
            let key = ReplicaLogKey {
                shard,
                log: replica.log,
            };
            if let Some(log) = held_log(&self.cx, &key) {
                stuck
                    .entry(log)
                    .or_insert((key, Vec::new()))
                    .1
                    .push(replica);
            }
        }
        for (log, (key, replicas)) in stuck {
            self.queue_job(key, log, Task::Followers(replicas));
        }
        self.start_jobs();
    }

    /// A reader waits, so its repair does not wait for the next round of housekeeping.
    pub(super) fn handle_failed_read(&mut self) {
        if self.cx.mono >= self.repairs.look_from {
            self.repairs.look_from = self.cx.mono + LOOK_GAP;
            self.find_repairs();
        }
    }

    /// Starts jobs for the logs that the storage knows to be damaged.
    fn find_repairs(&mut self) {
        for (key, log) in self.damaged_logs() {
            match self.cx.storage.loss(log) {
                None => {
                    self.leader
                        .drive_shard(&mut self.cx, &key.shard, ShardLeader::guard_discards);
                    self.queue_job(key, log, Task::NewPass);
                }
                Some(Loss::End) if self.may_reopen(&key, log) => {
                    self.queue_job(key, log, Task::End(Vec::new()))
                }
                Some(_)
                    if self.cx.is_on_etcd()
                        && self
                            .cx
                            .routes
                            .shard(&key.shard)
                            .is_some_and(|it| it.replicas.len() > 1) =>
                {
                    self.leader.give_up(&mut self.cx, &key.shard)
                }
                Some(_) => {}
            }
        }
        self.start_jobs();
    }

    fn damaged_logs(&self) -> Vec<(ReplicaLogKey, LogRef)> {
        let named = self
            .cx
            .storage
            .damaged_logs()
            .into_iter()
            .filter_map(|(name, _)| {
                let shard = Arc::new(shard_of(&name)?);
                let log = *logs_of(shard.kind)
                    .iter()
                    .find(|it| log_kind(**it) == name.kind)?;
                Some((
                    ReplicaLogKey { shard, log },
                    self.cx.storage.open_log(&name).ok()?,
                ))
            });
        named.collect()
    }

    fn queue_job(&mut self, key: ReplicaLogKey, log: LogRef, task: Task) {
        let routes = &self.cx.routes;
        let Some(route) = routes
            .shard(&key.shard)
            .filter(|it| it.is_local || it.is_follower)
        else {
            return;
        };
        let others = route.replicas.iter().filter(|it| Some(**it) != routes.me());
        let job = Job {
            id: 0,
            key,
            log,
            generation: route.generation,
            others: others.map(|it| routes.node(*it).node_id.clone()).collect(),
        };
        let state = self.repairs.logs.entry((log, task.purpose())).or_default();
        if self.cx.mono >= state.rests_until && !std::mem::replace(&mut state.has_job, true) {
            self.repairs.waiting[task.purpose() as usize].push_back((job, task));
        }
    }

    fn start_jobs(&mut self) {
        while let Some((mut job, task)) = self.repairs.next_job() {
            self.repairs.last_id += 1;
            job.id = self.repairs.last_id;
            self.run_job(job, task, Input::Start);
        }
    }

    pub(super) fn handle_repair(&mut self, id: u64, input: Input) {
        if let Some((job, task)) = self.repairs.running.remove(&id) {
            self.run_job(job, task, input);
            self.start_jobs();
        }
    }

    fn run_job(&mut self, job: Job, task: Task, mut input: Input) {
        if matches!(&input, Input::Fetched(Ok(answer)) if answer.generation != job.generation) {
            input = Input::Fetched(Err(NoAnswer::Failed));
        }
        let (route, purpose) = (self.cx.routes.shard(&job.key.shard), task.purpose());
        let next = match task {
            _ if route.is_none_or(|it| it.generation != job.generation) => None,
            Task::NewPass => self.start_pass(&job),
            Task::Records(pass, repaired) => self.repair_records(&job, pass, repaired, input),
            Task::End(answers) => self.compare_end(&job, answers, input),
            Task::Followers(stuck) => self.attend_followers(&job, stuck, input),
            Task::Proof(end) => self.prove_readable(&job, end, input),
        };
        if let Some(task) = next {
            self.repairs.running.insert(job.id, (job, task));
        } else if let Some(state) = self.repairs.logs.get_mut(&(job.log, purpose)) {
            state.has_job = false;
            if !self.cx.storage.unreadable(job.log).is_empty() {
                state.rests_until = self.cx.mono + REST;
            }
        }
    }

    pub(super) fn unreadable(&self, log: LogRef) -> Offsets {
        self.cx.storage.unreadable(log).into_iter().collect()
    }

    fn read_for(&mut self, job: &Job, from: u64, max_bytes: usize) {
        self.cx.read_disk(
            &job.key.shard,
            job.log,
            from,
            max_bytes,
            Reader::Repair(job.id),
        );
    }

    fn fetch_for(
        &mut self,
        job: &Job,
        node: &NodeId,
        form: FetchForm,
        offsets: Range<u64>,
    ) -> Option<()> {
        let shard = ShardRef::of(&job.key.shard, job.generation).ok()?;
        let request = FetchRequest::new(CorrelationId(0), shard, job.key.log, form, offsets);
        self.links
            .fetch(&mut self.cx, node, Fetcher::Repair(job.id), request);
        Some(())
    }
}
