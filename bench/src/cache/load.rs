//! The cache load: workers that each keep one request in flight and check every answer.

use std::cell::RefCell;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use rand::RngExt;
use rand::distr::weighted::WeightedIndex;
use tokio::task::spawn_local;

use super::RunOutcome;
use super::args::CacheArgs;
use super::check::value_of;
use crate::cache_client::{CachePlan, Reply, Session, connect};
use crate::cpu::{process_cpu_seconds_of, thread_cpu_seconds};
use crate::interrupt;
use crate::meter::Latency;

/// `first_answers` reads this many keys per shard, so that very likely some key hashes to every shard.
const KEYS_TO_MEET_A_SHARD: u64 = 16;
/// How many QUIC streams read back or delete the keys in parallel after the load.
const READERS: usize = 32;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CacheOp {
    Get,
    Put,
    Delete,
    Add,
}

/// Latencies by operation, and the count of refusals.
#[derive(Debug, Default)]
pub(crate) struct Measured {
    pub get: Latency,
    pub put: Latency,
    pub delete: Latency,
    pub add: Latency,
    pub operations: u64,
    /// CPU seconds in the measured time.
    pub brokers_cpu_s: f64,
    pub load_cpu_s: f64,
    /// Requests that were answered with an error.
    pub refused: u64,
    /// When each operation ended, and its latency. Kept only with `--compaction`.
    pub timed: Vec<(Instant, u64)>,
}

impl Measured {
    fn of(&mut self, op: CacheOp) -> &mut Latency {
        match op {
            CacheOp::Get => &mut self.get,
            CacheOp::Put => &mut self.put,
            CacheOp::Delete => &mut self.delete,
            CacheOp::Add => &mut self.add,
        }
    }
}

/// A failed request or an interrupt has ended the load.
pub(crate) struct EarlyEnd {
    pub measured: Duration,
    pub why: String,
}

/// One worker of the load. It writes the keys whose number modulo the worker count is `index`.
pub(super) struct Worker {
    pub index: usize,
    pub workers: usize,
    pub value_bytes: usize,
    /// The weights of get, put, delete and add.
    pub mix: WeightedIndex<u64>,
    pub zipf: Rc<WeightedIndex<f64>>,
    pub shared: Rc<RefCell<RunOutcome>>,
    pub keeps_times: bool,
}

impl Worker {
    fn choose(&mut self) -> (CacheOp, usize) {
        let op = [CacheOp::Get, CacheOp::Put, CacheOp::Delete, CacheOp::Add]
            [rand::rng().sample(&self.mix)];
        let count = self.shared.borrow().keys.len();
        let key = rand::rng().sample(&*self.zipf).min(count - 1);
        let own = key - key % self.workers + self.index;
        match op {
            CacheOp::Get => (op, key),
            CacheOp::Put | CacheOp::Delete | CacheOp::Add if own < count => (op, own),
            CacheOp::Put | CacheOp::Delete | CacheOp::Add => (op, self.index),
        }
    }

    /// Puts a first value into each of this worker's keys.
    pub(super) async fn fill(&mut self, session: &mut Session) -> Result<()> {
        let count = self.shared.borrow().keys.len();
        for key in (self.index..count).step_by(self.workers) {
            if interrupt::signal().is_some() {
                break;
            }
            self.operate(session, CacheOp::Put, key).await?;
        }
        Ok(())
    }

    /// Sends requests until `end` or an early end of the run, and measures those sent from `measure_from` on.
    pub(super) async fn run(&mut self, session: &mut Session, measure_from: Instant, end: Instant) {
        loop {
            let started = Instant::now();
            if started >= end || self.shared.borrow().early_end.is_some() {
                return;
            }
            if interrupt::signal().is_some() {
                return self.end_early(measure_from, end, interrupt::INTERRUPTED.into());
            }
            let (op, key) = self.choose();
            let was_done = match self.operate(session, op, key).await {
                Ok(was_done) => was_done,
                Err(error) => return self.end_early(measure_from, end, format!("{error:#}")),
            };
            let ended = Instant::now();
            if started >= measure_from && ended <= end && was_done {
                let mut shared = self.shared.borrow_mut();
                shared.measured.operations += 1;
                let took_ns = (ended - started).as_nanos() as u64;
                shared.measured.of(op).record(took_ns);
                if self.keeps_times {
                    shared.measured.timed.push((ended, took_ns));
                }
            }
        }
    }

    fn end_early(&self, measure_from: Instant, end: Instant, why: String) {
        let measured = Instant::now()
            .min(end)
            .saturating_duration_since(measure_from);
        let early_end = &mut self.shared.borrow_mut().early_end;
        early_end.get_or_insert(EarlyEnd { measured, why });
    }

    /// Performs one operation and checks its answer. Returns whether it succeeded.
    async fn operate(&mut self, session: &mut Session, op: CacheOp, at: usize) -> Result<bool> {
        let key = at as u64;
        let low = self.shared.borrow().keys[at].low();
        let mut delta = 0;
        let reply = match op {
            CacheOp::Get => session.get(key).await,
            CacheOp::Put => {
                let number = self.shared.borrow_mut().keys[at].issue(false);
                session
                    .put(key, value_of(key, number, self.value_bytes))
                    .await
            }
            CacheOp::Delete => {
                self.shared.borrow_mut().keys[at].issue(true);
                session.delete(key).await
            }
            CacheOp::Add => {
                delta = rand::random_range(-1000..=1000);
                session.add(key, delta).await
            }
        };
        let shared = &mut *self.shared.borrow_mut();
        let state = &mut shared.keys[at];
        match reply {
            Ok(Reply::Value(value)) if op == CacheOp::Get => {
                state.judge(key, low, value.as_deref(), &mut shared.verify);
            }
            Ok(Reply::Done) if op == CacheOp::Put => {
                state.answer();
            }
            Ok(Reply::Value(removed)) if op == CacheOp::Delete => {
                // A delete returns the value that a read just before it would have seen.
                let before = state.before_newest();
                before.judge(key, low, removed.as_deref(), &mut shared.verify);
                state.answer();
            }
            Ok(Reply::Sum(Some(sum))) if op == CacheOp::Add => {
                state.sum += delta;
                state.has_sum = true;
                if !state.is_tainted {
                    shared.verify.checked += 1;
                    shared.verify.wrong += u64::from(sum != state.sum);
                }
            }
            Ok(Reply::Refused(why)) => {
                // Treat every failed write as of unknown outcome, and stop checking its key.
                state.is_tainted |= op != CacheOp::Get;
                shared.measured.refused += 1;
                shared.first_refusal.get_or_insert(why);
                return Ok(false);
            }
            Ok(Reply::Done | Reply::Value(_) | Reply::Sum(_)) => {
                bail!("the answer does not match the request")
            }
            Err(error) => {
                state.is_tainted |= op != CacheOp::Get;
                return Err(error);
            }
        }
        Ok(true)
    }
}

/// Reads and checks every key, or about `most` evenly spread ones, once no write is in flight.
pub(super) async fn read_back(
    plan: &CachePlan,
    connection: &felix_uring_client::Connection,
    shared: &Rc<RefCell<RunOutcome>>,
    most: Option<usize>,
) -> Result<()> {
    let every = most.map_or(1, |most| shared.borrow().keys.len().div_ceil(most.max(1)));
    let mut readers = Vec::new();
    for reader in 0..READERS {
        let mut session = Session::open(plan, connection).await?;
        let shared = Rc::clone(shared);
        readers.push(spawn_local(async move {
            let count = shared.borrow().keys.len();
            for at in (reader * every..count).step_by(READERS * every) {
                let value = session.get(at as u64).await?;
                let sum = session.sum(at as u64).await?;
                let shared = &mut *shared.borrow_mut();
                let state = shared.keys[at];
                match (value, sum) {
                    (Reply::Value(value), Reply::Sum(sum)) => {
                        let low = state.low();
                        state.judge(at as u64, low, value.as_deref(), &mut shared.verify);
                        if !state.is_tainted {
                            let expected = state.has_sum.then_some(state.sum);
                            shared.verify.checked += 1;
                            shared.verify.wrong += u64::from(sum != expected);
                        }
                    }
                    (Reply::Refused(why), _) | (_, Reply::Refused(why)) => {
                        bail!("a key cannot be read back: {why}")
                    }
                    _ => bail!("the answer does not match the request"),
                }
            }
            Ok(())
        }));
    }
    for reader in readers {
        reader.await??;
    }
    Ok(())
}

/// Fills the cache, runs the load, and leaves the results in `shared`.
pub(super) async fn run(
    args: &CacheArgs,
    plans: &[CachePlan],
    shared: &Rc<RefCell<RunOutcome>>,
    pids: &[u32],
) -> Result<()> {
    let mut connections = Vec::new();
    for plan in plans.iter().cycle().take(args.connections) {
        connections.push(connect(plan).await?);
    }
    let shares = [args.mix.get, args.mix.put, args.mix.delete, args.mix.add];
    let weights = (1..=args.keys).map(|rank| (rank as f64).powf(-args.theta));
    let zipf = Rc::new(WeightedIndex::new(weights)?);
    let mut sessions = Vec::new();
    for index in 0..args.in_flight {
        let connection = &connections[index % args.connections];
        sessions.push(Session::open(&plans[0], connection).await?);
    }
    let barrier = Rc::new(tokio::sync::Barrier::new(args.in_flight + 1));
    let begun = Rc::new(std::cell::OnceCell::new());
    let (warmup, duration) = (args.warmup, args.duration);
    let mut workers = Vec::new();
    for (index, mut session) in sessions.into_iter().enumerate() {
        let mut worker = Worker {
            index,
            workers: args.in_flight,
            value_bytes: args.value_bytes as usize,
            mix: WeightedIndex::new(shares.map(u64::from))?,
            zipf: Rc::clone(&zipf),
            shared: Rc::clone(shared),
            keeps_times: args.compaction,
        };
        let (barrier, begun) = (Rc::clone(&barrier), Rc::clone(&begun));
        workers.push(spawn_local(async move {
            // A worker that has failed must reach the barrier too, or the others would wait forever.
            let filled = worker.fill(&mut session).await;
            barrier.wait().await;
            filled?;
            let measure_from = *begun.get_or_init(Instant::now) + warmup;
            worker
                .run(&mut session, measure_from, measure_from + duration)
                .await;
            anyhow::Ok(())
        }));
    }
    barrier.wait().await;
    let measure_from = *begun.get_or_init(Instant::now) + warmup;
    let pids = pids.to_vec();
    let shared = Rc::clone(shared);
    let sampler = spawn_local(async move {
        let brokers_cpu_s = || {
            pids.iter()
                .filter_map(|pid| process_cpu_seconds_of(*pid))
                .sum::<f64>()
        };
        tokio::time::sleep_until(measure_from.into()).await;
        let brokers_s = brokers_cpu_s();
        let load_s = thread_cpu_seconds();
        tokio::time::sleep_until((measure_from + duration).into()).await;
        let measured = &mut shared.borrow_mut().measured;
        measured.brokers_cpu_s = brokers_cpu_s() - brokers_s;
        measured.load_cpu_s = thread_cpu_seconds() - load_s;
    });
    for worker in workers {
        worker.await??;
    }
    // After an early end, the measured time is still running.
    if Instant::now() < measure_from + duration {
        sampler.abort();
    } else {
        sampler.await?;
    }
    Ok(())
}

pub(super) async fn delete_keys(plan: &CachePlan, keys: usize) -> Result<()> {
    let connection = connect(plan).await?;
    let mut workers = tokio::task::JoinSet::new();
    for first in 0..READERS {
        let mut session = Session::open(plan, &connection).await?;
        workers.spawn_local(async move {
            for key in (first..keys).step_by(READERS) {
                if let Reply::Refused(why) = session.delete(key as u64).await? {
                    bail!(why);
                }
            }
            Ok(())
        });
    }
    workers.join_all().await.into_iter().collect()
}

/// Measures gets one at a time, without other load.
pub(super) async fn lone_gets(
    args: &CacheArgs,
    plan: &CachePlan,
    latency: &mut Latency,
) -> Result<()> {
    let connection = connect(plan).await?;
    let mut session = Session::open(plan, &connection).await?;
    let end = Instant::now() + args.probe_duration;
    while Instant::now() < end {
        let key = rand::random_range(0..args.keys as u64);
        let started = Instant::now();
        match session.get(key).await? {
            Reply::Value(_) => latency.record(started.elapsed().as_nanos() as u64),
            Reply::Refused(why) => bail!("a get was refused: {why}"),
            Reply::Done | Reply::Sum(_) => bail!("the answer does not match the request"),
        }
    }
    Ok(())
}

/// Waits until a restarted broker serves every shard, by retrying gets for as long as they are refused.
pub(super) async fn first_answers(plan: CachePlan, shards: u32) -> Result<()> {
    let connection = connect(&plan).await?;
    let mut session = Session::open(&plan, &connection).await?;
    for key in 0..KEYS_TO_MEET_A_SHARD * u64::from(shards) {
        loop {
            match session.get(key).await? {
                Reply::Value(_) => break,
                Reply::Refused(_) => tokio::time::sleep(Duration::from_millis(5)).await,
                Reply::Done | Reply::Sum(_) => bail!("the answer does not match the request"),
            }
        }
    }
    Ok(())
}
