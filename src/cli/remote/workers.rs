//! Runs one task for each shard or file on a few threads, with retries, a rate limit and a progress line.

use std::collections::btree_map::{BTreeMap, Entry};
use std::collections::VecDeque;
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crossbeam_channel::RecvTimeoutError;
use felix_uring_protocol::backup::Block;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::cluster::{locked, Cluster};
use super::link::Link;
use super::{size, CommandError, Exit, Result};

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A shard that fails for longer than a failover takes is reported while the command waits for it.
const WARN_AFTER: Duration = Duration::from_secs(8);
/// How long tasks that are retried take a broker for dead after a dial has timed out.
const REDIAL_AFTER: Duration = Duration::from_secs(3);
/// What the rate limit charges for a record beyond its bytes, because small records cost brokers more for each byte.
const RECORD_COST_BYTES: u64 = 256;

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
}

/// One thread of a pool, with its connections.
pub(crate) struct Worker<'a> {
    pool: &'a Pool,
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
    due: Instant,
    has_failed: bool,
    /// The time of the second failure without progress. After the first, the task has waited behind all others.
    stalled_since: Option<Instant>,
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
        self.run_queue(done, tasks.len(), |worker, task| {
            Some(work(worker, &tasks[task.index]))
        })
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
        attempt: impl Fn(&mut Worker, &T) -> Attempt<R> + Sync,
    ) -> Result<Vec<Result<R>>> {
        let has_warned = AtomicBool::new(false);
        self.run_queue(done, tasks.len(), |worker, queued| {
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

    /// Runs `count` tasks. One for which `work` returns `None` is queued again.
    fn run_queue<R: Send>(
        &self,
        done: &str,
        count: usize,
        work: impl Fn(&mut Worker, &mut Queued) -> Option<Result<R>> + Sync,
    ) -> Result<Vec<R>> {
        let queue = Mutex::new(VecDeque::from_iter((0..count).map(Queued::new)));
        let (queue, work) = (&queue, &work);
        let (sender, finished) = crossbeam_channel::bounded(0);
        std::thread::scope(|scope| {
            for sender in std::iter::repeat_n(sender, self.jobs.into()) {
                scope.spawn(move || -> Option<()> {
                    let mut worker = Worker {
                        pool: self,
                        links: BTreeMap::new(),
                        has_progressed: false,
                        fails_fast: false,
                        is_urgent: false,
                    };
                    loop {
                        let mut task = locked(queue).pop_front()?;
                        std::thread::sleep(task.due.saturating_duration_since(Instant::now()));
                        match work(&mut worker, &mut task) {
                            Some(result) => sender.send((task.index, result)).ok()?,
                            None => locked(queue).push_back(task),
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
                        return Ok(results.into_values().collect())
                    }
                }
            }
        })
    }
}

impl Queued {
    fn new(index: usize) -> Self {
        Self {
            index,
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
        let failure = locked(&self.pool.unreachable).get(node).cloned();
        if let Some((_, why)) =
            failure.filter(|it| self.fails_fast && it.0.elapsed() < REDIAL_AFTER)
        {
            return Err(Fault::Transient(CommandError::new(Exit::Unreachable, why)));
        }
        let view = cluster.view();
        let Some(known) = view.nodes.get(node) else {
            return Err(Fault::transient(format!("{node} is not in the catalog")));
        };
        let link = cluster.dialler.dial(node, &known.internal);
        if let Err(Fault::Transient(why)) = &link {
            locked(&self.pool.unreachable).insert(node.clone(), (Instant::now(), why.to_string()));
        }
        Ok(place.insert(link?))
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
            let mut paced_until = locked(&pool.paced_until);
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

    /// Repeats one step of a task with new connections and a newer catalog, for at most `timeout_s`.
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
                    return Err(CommandError::new(error.exit, format!("{shard}: {error}")))
                }
            }
            self.links.clear();
            std::thread::sleep(RETRY_PAUSE);
            cluster.refresh();
        }
    }
}

/// Redrawn each second on a terminal, and otherwise logged twice a minute.
struct ProgressLine {
    is_terminal: bool,
    began: Instant,
    due: Instant,
}

impl ProgressLine {
    const CLEAR: &str = "\r\x1b[K";

    fn new() -> Self {
        let began = Instant::now();
        Self {
            is_terminal: std::io::stderr().is_terminal(),
            began,
            due: began + Duration::from_secs(1),
        }
    }

    fn show(&mut self, tasks: &str, bytes: u64) {
        let rate = (bytes as f64 / self.began.elapsed().as_secs_f64()) as u64;
        let amount = (bytes > 0).then(|| format!(", {} at {}/s", size(bytes), size(rate)));
        let (start, end, interval_s) = if self.is_terminal {
            (Self::CLEAR, "", 1)
        } else {
            ("", "\n", 30)
        };
        let _ = write!(
            std::io::stderr(),
            "{start}{tasks}{}{end}",
            amount.unwrap_or_default()
        );
        self.due = Instant::now() + Duration::from_secs(interval_s);
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "{}", Self::CLEAR);
        }
    }
}
