//! Runs one task for each shard or file on a few threads, with retries, a rate limit and a progress line.
//!
//! A *job* is one connection to each broker, and one thread that may move any amount of data. Tasks that move little
//! spend their time waiting for answers, so further threads of the job run those, each on its own QUIC streams.

use std::collections::btree_map::{BTreeMap, Entry};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use felix_uring_machines::backup::{Block, ShardRoom};
use felix_uring_protocol::ids::{NodeId, ShardId};
use parking_lot::Mutex;

use super::cluster::Cluster;
use super::link::{Greeted, Link};
use super::progress::ProgressLine;
use super::{CommandError, Exit, Result};

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A shard that fails for longer than a failover takes is reported while the command waits for it.
const WARN_AFTER: Duration = Duration::from_secs(8);
/// How long tasks that are retried take a broker for dead after a dial has timed out.
const REDIAL_AFTER: Duration = Duration::from_secs(3);
/// What the rate limit charges for a record beyond its bytes, because small records cost brokers more for each byte.
const RECORD_COST_BYTES: u64 = 256;
/// A task is *small* if it moves at most this much.
pub(crate) const SMALL_BYTES: u64 = 256 << 10;
/// The threads of a job that run only small tasks. A broker takes 64 reads of one connection at once.
const SMALL_THREADS_PER_JOB: usize = 15;
const MAX_SMALL_THREADS: usize = 240;
/// The size of a shard only decides which threads may take it, so it is not worth a long wait.
const SIZE_TIMEOUT: Duration = Duration::from_secs(5);

/// Why an attempt failed.
pub(crate) enum Fault {
    /// A later attempt may succeed, as after a failover.
    Transient(CommandError),
    Fatal(CommandError),
}

pub(crate) type Attempt<T> = std::result::Result<T, Fault>;

impl Fault {
    pub(crate) fn transient(message: impl std::fmt::Display) -> Self {
        Self::Transient(CommandError::failed(message))
    }
}

impl From<CommandError> for Fault {
    fn from(error: CommandError) -> Self {
        Self::Fatal(error)
    }
}

pub(crate) struct Pool {
    jobs: u8,
    /// Bytes a second; 0 is no limit.
    rate: u64,
    /// When the bytes so far will have been paid for: those of all tasks, and those of the urgent ones.
    paced_until: Mutex<[Instant; 2]>,
    bytes: AtomicU64,
    has_failed: AtomicBool,
    /// When a dial to each broker last failed, and why.
    unreachable: Mutex<BTreeMap<NodeId, (Instant, String)>>,
    /// By job and broker. Each is locked while it is dialled.
    connections: Mutex<BTreeMap<(usize, NodeId), SharedConnection>>,
}

type SharedConnection = Arc<Mutex<Option<Greeted>>>;

/// One thread of a pool, with its links.
pub(crate) struct Worker<'a> {
    pool: &'a Pool,
    job: usize,
    links: BTreeMap<NodeId, Link>,
    has_progressed: bool,
    /// The task is retried, so it need not wait for a broker that has just failed to answer another task.
    fails_fast: bool,
    /// The task may take the whole rate, and the others wait for that.
    pub is_urgent: bool,
}

/// A task that waits for a worker.
struct Queued {
    index: usize,
    is_small: bool,
    due: Instant,
    has_failed: bool,
    /// The time of the second failure without progress. After the first, the task has waited behind all others.
    stalled_since: Option<Instant>,
}

#[derive(Default)]
struct Queue {
    large: VecDeque<Queued>,
    small: VecDeque<Queued>,
}

impl Queue {
    fn push(&mut self, task: Queued) {
        if task.is_small {
            self.small.push_back(task);
        } else {
            self.large.push_back(task);
        }
    }

    fn pop(&mut self, takes_large: bool) -> Option<Queued> {
        let large = takes_large.then(|| self.large.pop_front()).flatten();
        large.or_else(|| self.small.pop_front())
    }
}

impl Pool {
    pub(crate) fn new(jobs: u8, rate: u64) -> Self {
        Self {
            jobs,
            rate,
            paced_until: Mutex::new([Instant::now(); 2]),
            bytes: 0.into(),
            has_failed: false.into(),
            unreachable: Mutex::default(),
            connections: Mutex::default(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Relaxed)
    }

    pub(crate) fn count(&self, bytes: u64) {
        self.bytes.fetch_add(bytes, Relaxed);
    }

    /// The results in the order of `tasks`, or the first error, which stops the other tasks. `done` names a finished
    /// task in the progress line, as in "shards saved".
    pub(crate) fn run<T: Sync, R: Send>(
        &self,
        done: &str,
        tasks: &[T],
        work: impl Fn(&mut Worker, &T) -> Result<R> + Sync,
    ) -> Result<Vec<R>> {
        self.run_by_size(done, tasks, |_| false, work)
    }

    /// [`Self::run`] for tasks of which some are small.
    pub(crate) fn run_by_size<T: Sync, R: Send>(
        &self,
        done: &str,
        tasks: &[T],
        is_small: impl Fn(&T) -> bool,
        work: impl Fn(&mut Worker, &T) -> Result<R> + Sync,
    ) -> Result<Vec<R>> {
        self.run_queue(done, tasks.iter().map(is_small), |worker, task| {
            Some(work(worker, &tasks[task.index]))
        })
    }

    /// Those of `shards` that hold at most [`SMALL_BYTES`]. A shard whose leader does not tell is not among them.
    pub(crate) fn small_shards(
        &self,
        cluster: &Cluster,
        shards: &[ShardId],
    ) -> Result<BTreeSet<ShardId>> {
        let view = cluster.view();
        let silent = Mutex::new(BTreeSet::new());
        let stored_bytes = |worker: &mut Worker, shard: &ShardId| {
            let leader = &view.shards.get(shard)?.leader.node;
            if silent.lock().contains(leader) {
                return None;
            }
            let room = worker
                .link(cluster, leader)
                .and_then(|link| link.inquire_within::<ShardRoom>(shard, SIZE_TIMEOUT));
            if room.is_err() {
                silent.lock().insert(leader.clone());
            }
            Some(room.ok()?.stored_bytes)
        };
        let ask = |worker: &mut Worker, shard: &ShardId| {
            let is_small = stored_bytes(worker, shard).is_some_and(|bytes| bytes <= SMALL_BYTES);
            Ok(is_small.then(|| shard.clone()))
        };
        let small = self.run_by_size("shards measured", shards, |_| true, ask)?;
        Ok(small.into_iter().flatten().collect())
    }

    /// The result of each task, of which none stops another. After a transient fault a task goes to the end of the
    /// queue, and is tried with a newer catalog until it has made no progress for `timeout_s`. So the tasks of a dead
    /// broker wait together, and behind those that can be done.
    pub(crate) fn run_shards<T: Sync, R: Send>(
        &self,
        (cluster, timeout_s): (&Cluster, u64),
        done: &str,
        tasks: &[T],
        shard: impl Fn(&T) -> &ShardId + Sync,
        is_small: impl Fn(&T) -> bool,
        attempt: impl Fn(&mut Worker, &T) -> Attempt<R> + Sync,
    ) -> Result<Vec<Result<R>>> {
        let has_warned = AtomicBool::new(false);
        self.run_queue(done, tasks.iter().map(is_small), |worker, queued| {
            let task = &tasks[queued.index];
            (worker.has_progressed, worker.fails_fast, worker.is_urgent) = (false, true, false);
            let fault = match attempt(worker, task) {
                Ok(result) => return Some(Ok(Ok(result))),
                Err(fault) => fault,
            };
            worker.links.retain(|_, link| link.is_idle());
            let stalled = queued.on_failure(worker.has_progressed);
            match fault {
                Fault::Transient(error) if stalled < Some(Duration::from_secs(timeout_s)) => {
                    if stalled > Some(WARN_AFTER) && !has_warned.swap(true, Relaxed) {
                        tracing::warn!("waiting for {}: {error}", shard(task));
                    }
                    cluster.refresh();
                    None
                }
                Fault::Transient(error) | Fault::Fatal(error) => Some(Ok(Err(error))),
            }
        })
    }

    /// A task is paced only after a read, so those that start together must stay within a second of the rate.
    fn small_threads(&self) -> usize {
        let most = MAX_SMALL_THREADS.min(usize::from(self.jobs) * SMALL_THREADS_PER_JOB);
        match self.rate {
            0 => most,
            rate => most.min((rate / SMALL_BYTES) as usize),
        }
    }

    /// Runs a task for each of `are_small`. One for which `work` returns `None` is queued again.
    fn run_queue<R: Send>(
        &self,
        done: &str,
        are_small: impl Iterator<Item = bool>,
        work: impl Fn(&mut Worker, &mut Queued) -> Option<Result<R>> + Sync,
    ) -> Result<Vec<R>> {
        let mut queue = Queue::default();
        for (index, is_small) in are_small.enumerate() {
            queue.push(Queued::new(index, is_small));
        }
        let count = queue.large.len() + queue.small.len();
        let jobs = usize::from(self.jobs);
        let threads = jobs + self.small_threads().min(queue.small.len());
        let (queue, work) = (&Mutex::new(queue), &work);
        let (sender, finished) = crossbeam_channel::bounded(0);
        std::thread::scope(|scope| {
            for (thread, sender) in std::iter::repeat_n(sender, threads).enumerate() {
                scope.spawn(move || -> Option<()> {
                    let mut worker = Worker {
                        pool: self,
                        job: thread % jobs,
                        links: BTreeMap::new(),
                        has_progressed: false,
                        fails_fast: false,
                        is_urgent: false,
                    };
                    loop {
                        let mut task = queue.lock().pop(thread < jobs)?;
                        std::thread::sleep(task.due.saturating_duration_since(Instant::now()));
                        match work(&mut worker, &mut task) {
                            Some(result) => sender.send((task.index, result)).ok()?,
                            None => queue.lock().push(task),
                        }
                    }
                });
            }
            // The receiver is dropped at the first error, which ends the threads.
            let (finished, mut results, mut line) =
                (finished, BTreeMap::new(), ProgressLine::new());
            let bytes_before = self.bytes();
            loop {
                match finished.recv_deadline(line.due) {
                    Ok((index, result)) => {
                        _ = results.insert(
                            index,
                            result.inspect_err(|_| self.has_failed.store(true, Relaxed))?,
                        )
                    }
                    Err(RecvTimeoutError::Timeout) => line.show(
                        &format!("{} of {count} {done}", results.len()),
                        self.bytes() - bytes_before,
                    ),
                    Err(RecvTimeoutError::Disconnected) => {
                        return Ok(results.into_values().collect());
                    }
                }
            }
        })
    }
}

impl Queued {
    fn new(index: usize, is_small: bool) -> Self {
        Self {
            index,
            is_small,
            due: Instant::now(),
            has_failed: false,
            stalled_since: None,
        }
    }

    /// Returns how long the task has been stalled, if it is.
    fn on_failure(&mut self, has_progressed: bool) -> Option<Duration> {
        let now = Instant::now();
        let is_stalled = std::mem::replace(&mut self.has_failed, true) && !has_progressed;
        self.stalled_since = is_stalled.then(|| self.stalled_since.unwrap_or(now));
        self.due = now + RETRY_PAUSE;
        self.stalled_since.map(|it| now - it)
    }
}

impl Worker<'_> {
    pub(crate) fn link(&mut self, cluster: &Cluster, node: &NodeId) -> Attempt<&mut Link> {
        let place = match self.links.entry(node.clone()) {
            Entry::Occupied(it) => return Ok(it.into_mut()),
            Entry::Vacant(place) => place,
        };
        let (pool, asked_at) = (self.pool, Instant::now());
        let key = (self.job, node.clone());
        let shared = Arc::clone(pool.connections.lock().entry(key).or_default());
        let mut connection = shared.lock();
        if let Some(open) = connection.as_ref().filter(|it| it.is_open()) {
            return Ok(place.insert(open.open_link()?));
        }
        // The threads that have waited for a dial share its failure.
        let is_recent = |failed_at: Instant| {
            failed_at >= asked_at || (self.fails_fast && failed_at.elapsed() < REDIAL_AFTER)
        };
        let failure = pool.unreachable.lock().get(node).cloned();
        if let Some((_, why)) = failure.filter(|(failed_at, _)| is_recent(*failed_at)) {
            return Err(Fault::Transient(CommandError::new(Exit::Unreachable, why)));
        }
        let view = cluster.view();
        let Some(known) = view.nodes.get(node) else {
            return Err(Fault::transient(format!("{node} is not in the catalog")));
        };
        let dialled = cluster.dialler.dial(node, &known.internal);
        if let Err(Fault::Transient(why)) = &dialled {
            pool.unreachable
                .lock()
                .insert(node.clone(), (Instant::now(), why.to_string()));
        }
        Ok(place.insert(connection.insert(dialled?).open_link()?))
    }

    pub(crate) fn drop_link(&mut self, node: &NodeId) {
        self.links.remove(node);
    }

    /// Notes that the task has advanced durably, so that its timeout starts again.
    pub(crate) fn note_progress(&mut self) {
        self.has_progressed = true;
    }

    /// Counts a block that is transferred, and sleeps as the rate limit requires.
    pub(crate) fn pace(&self, block: &Block) -> Result<()> {
        self.pace_records(block.count(), block.bytes().len() as u64)
    }

    /// The same for records that a broker has read without sending them.
    pub(crate) fn pace_records(&self, records: u64, bytes: u64) -> Result<()> {
        let (pool, now) = (self.pool, Instant::now());
        pool.count(bytes);
        if pool.rate > 0 {
            let cost = Duration::from_secs_f64(
                (bytes + RECORD_COST_BYTES * records) as f64 / pool.rate as f64,
            );
            let mut paced_until = pool.paced_until.lock();
            let class = usize::from(self.is_urgent);
            let start = now.max(paced_until[class]);
            for until in &mut paced_until[..=class] {
                *until = now.max(*until) + cost;
            }
            drop(paced_until);
            std::thread::sleep(start - now);
        }
        match pool.has_failed.load(Relaxed) {
            true => Err(CommandError::failed("another shard has failed")),
            false => Ok(()),
        }
    }

    /// Repeats one step of a task with new links and a newer catalog, for at most `timeout_s`.
    pub(crate) fn retry<R>(
        &mut self,
        cluster: &Cluster,
        shard: &ShardId,
        timeout_s: u64,
        mut attempt: impl FnMut(&mut Self) -> Attempt<R>,
    ) -> Result<R> {
        let began = Instant::now();
        loop {
            match attempt(self) {
                Ok(result) => return Ok(result),
                Err(Fault::Transient(_))
                    if began.elapsed().as_secs() < timeout_s
                        && !self.pool.has_failed.load(Relaxed) => {}
                Err(Fault::Transient(error) | Fault::Fatal(error)) => {
                    return Err(CommandError::new(error.exit, format!("{shard}: {error}")));
                }
            }
            self.links.clear();
            std::thread::sleep(RETRY_PAUSE);
            cluster.refresh();
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Condvar;

    use super::*;

    #[test]
    fn large_tasks_run_only_on_one_thread_of_each_job() {
        let tasks = Vec::from_iter((0..2048).map(|task| task % 2 == 0));
        // No task ends before every thread has begun one.
        let (begun, changed) = (Mutex::new(0), Condvar::new());
        let work = |worker: &mut Worker, is_small: &bool| {
            *begun.lock() += 1;
            changed.notify_all();
            let patience = Duration::from_secs(60);
            let waited = changed.wait_while_for(&mut begun.lock(), |begun| *begun < 64, patience);
            assert!(!waited.timed_out());
            Ok((*is_small, worker.job, std::thread::current().id()))
        };
        let ran = Pool::new(4, 0).run_by_size("", &tasks, |is_small| *is_small, work);
        let ran = std::collections::HashSet::<_>::from_iter(ran.unwrap());
        let large = ran.iter().filter(|(is_small, ..)| !is_small);
        let mut jobs = Vec::from_iter(large.map(|(_, job, _)| *job));
        jobs.sort_unstable();
        assert_eq!(jobs, [0, 1, 2, 3]);
    }

    #[test]
    fn a_low_rate_limits_the_small_tasks_that_run_at_once() {
        let threads = [0, 20_000, 1 << 20].map(|rate| Pool::new(4, rate).small_threads());
        assert_eq!(threads, [60, 0, 4]);
    }
}
