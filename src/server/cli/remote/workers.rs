//! Runs one task for each shard or file on a few threads, with retries, a rate limit and a progress line.

use std::collections::btree_map::{BTreeMap, Entry};
use std::io::{IsTerminal, Write};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::backup::Block;
use crossbeam_channel::RecvTimeoutError;

use super::cluster::{locked, Cluster};
use super::link::Link;
use super::{size, CommandError, Result};
use crate::ids::{NodeId, ShardId};

pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// A shard that fails for longer than a failover takes is reported while the command waits for it.
const WARN_AFTER: Duration = Duration::from_secs(8);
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
    /// When the bytes so far will have been paid for.
    paced_until: Mutex<Instant>,
    bytes: AtomicU64,
    has_failed: AtomicBool,
}

/// One thread of a pool, with its connections.
pub(crate) struct Worker<'a> {
    pool: &'a Pool,
    links: BTreeMap<NodeId, Link>,
    progress_at: Instant,
}

impl Pool {
    pub(crate) fn new(jobs: u8, rate: u64) -> Self {
        Self {
            jobs,
            rate,
            paced_until: Mutex::new(Instant::now()),
            bytes: 0.into(),
            has_failed: false.into(),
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
        let (next, work) = (&AtomicUsize::new(0), &work);
        let (sender, finished) = crossbeam_channel::bounded(0);
        std::thread::scope(|scope| {
            for sender in std::iter::repeat_n(sender, self.jobs.into()) {
                scope.spawn(move || -> Option<()> {
                    let mut worker = Worker {
                        pool: self,
                        links: BTreeMap::new(),
                        progress_at: Instant::now(),
                    };
                    loop {
                        let index = next.fetch_add(1, Relaxed);
                        sender
                            .send((index, work(&mut worker, tasks.get(index)?)))
                            .ok()?;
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
                        &format!("{} of {} {done}", results.len(), tasks.len()),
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

impl Worker<'_> {
    pub(crate) fn link(&mut self, cluster: &Cluster, node: &NodeId) -> Attempt<&mut Link> {
        match self.links.entry(node.clone()) {
            Entry::Occupied(it) => Ok(it.into_mut()),
            Entry::Vacant(place) => match cluster.view().nodes.get(node) {
                Some(known) => Ok(place.insert(cluster.dialler.dial(node, &known.internal)?)),
                None => Err(Fault::transient(format!("{node} is not in the catalog"))),
            },
        }
    }

    pub(crate) fn drop_link(&mut self, node: &NodeId) {
        self.links.remove(node);
    }

    /// Notes that the task has advanced durably, so that its timeout starts again.
    pub(crate) fn note_progress(&mut self) {
        self.progress_at = Instant::now();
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
            let start = now.max(*paced_until);
            *paced_until = start + cost;
            drop(paced_until);
            std::thread::sleep(start - now);
        }
        match pool.has_failed.load(Relaxed) {
            true => Err(CommandError::failed("another shard has failed")),
            false => Ok(()),
        }
    }

    /// Repeats `attempt` with new connections and a newer catalog, until it has made no progress for `timeout_s`.
    pub(crate) fn retry<R>(
        &mut self,
        cluster: &Cluster,
        shard: &ShardId,
        timeout_s: u64,
        mut attempt: impl FnMut(&mut Self) -> Attempt<R>,
    ) -> Result<R> {
        self.note_progress();
        let mut has_warned = false;
        loop {
            let result = attempt(self);
            let stalled = self.progress_at.elapsed();
            match result {
                Ok(result) => return Ok(result),
                Err(Fault::Transient(error))
                    if stalled.as_secs() < timeout_s && !self.pool.has_failed.load(Relaxed) =>
                {
                    if stalled > WARN_AFTER && !std::mem::replace(&mut has_warned, true) {
                        tracing::warn!("waiting for {shard}: {error}");
                    }
                }
                Err(Fault::Transient(error)) => {
                    let text = format!(
                        "{shard}: {error}\nrun the command again to go on where it stopped"
                    );
                    return Err(CommandError::new(error.exit, text));
                }
                Err(Fault::Fatal(error)) => {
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
