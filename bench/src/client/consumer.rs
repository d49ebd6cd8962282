//! A subscriber of many shards that checks each record as it arrives, so that a run may outlast its retention.
//!
//! It runs on a thread of its own and follows the shards' leaders. If retention overtakes it, it goes on from the oldest
//! record and counts those that it skipped. A shard that cannot be read is tried again, and holds up no other.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::Receiver;
use std::sync::{Arc, OnceLock};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, bail};
use felix_uring_client::{Attempt, Client, Connection, Fault, Frames, Outage};
use felix_uring_protocol::wire::client::messages::StartAt;
use felix_uring_protocol::wire::client::{ErrorCode, ToClient};
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};

use super::reader::ReadPlan;
use super::tap::Tap;
use super::token_file::TokenFile;
use crate::interrupt;
use crate::runtime::block_on;
use crate::verify::{Checkpoint, LiveCheck};

/// Few enough subscriptions for the lowest `client-streams` of a broker.
const SHARDS_OF_A_CONNECTION: usize = 64;
/// How often the thread looks for checkpoints, and whether it is to end.
const TICK: Duration = Duration::from_millis(100);
/// A shard that is not served for this long has a fault. After the load, the subscriber waits this long for a record.
const PATIENCE: Duration = Duration::from_secs(30);
/// How long the subscriber may go on reading after an interrupt, and how long a load waits for it to subscribe.
const SHORT_PATIENCE: Duration = Duration::from_secs(5);
/// The pause before a shard with a fault is tried again.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
const POLL: Duration = Duration::from_millis(20);

/// One shard to read.
pub(crate) struct Subscription {
    /// The brokers to begin at.
    pub seeds: Vec<SocketAddr>,
    pub check: LiveCheck,
}

/// Where the records of a run are read.
pub(crate) struct Source {
    pub plan: ReadPlan,
    pub token_file: Option<TokenFile>,
    pub tap: Arc<Tap>,
    /// Where the subscriber's thread may run; anywhere if empty. Left to itself, the kernel wakes it on the CPU of the
    /// broker that sent to it, and that broker then pauses for whole time slices.
    pub cpus: Vec<usize>,
}

/// What was read of one shard.
pub(crate) struct ShardRead {
    pub check: LiveCheck,
    /// Why the shard is not being read, if it is not.
    pub fault: Option<String>,
}

/// The handle of a running subscriber. Dropping it ends the thread.
pub(crate) struct Consumer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<Vec<ShardRead>>>>,
}

struct Shared {
    positions: Vec<Position>,
    first_fault: OnceLock<String>,
    is_over: AtomicBool,
}

struct Position {
    /// The load's number of the shard.
    shard: usize,
    /// The next offset to be read.
    next: AtomicU64,
    has_subscribed: AtomicBool,
    /// The token may not read the shard.
    is_abandoned: AtomicBool,
}

impl Consumer {
    /// Starts a subscriber that only checks what arrives.
    pub(crate) fn start(source: Source, subscriptions: Vec<Subscription>) -> Result<Self> {
        Self::spawn(source, subscriptions, None)
    }

    /// Starts the subscriber whose checks are compared with the ledger. It needs a subscription for every shard, in order.
    pub(crate) fn start_verifier(source: Source, subscriptions: Vec<Subscription>) -> Result<Self> {
        let checkpoints = source.tap.checkpoints();
        Self::spawn(source, subscriptions, Some(checkpoints))
    }

    fn spawn(
        source: Source,
        subscriptions: Vec<Subscription>,
        checkpoints: Option<Receiver<Vec<Checkpoint>>>,
    ) -> Result<Self> {
        let position = |subscription: &Subscription| Position {
            shard: subscription.check.shard() as usize,
            next: subscription.check.next().unwrap_or(0).into(),
            has_subscribed: false.into(),
            is_abandoned: false.into(),
        };
        let shared = Arc::new(Shared {
            positions: subscriptions.iter().map(position).collect(),
            first_fault: OnceLock::new(),
            is_over: AtomicBool::new(false),
        });
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("consumer".into())
            .spawn(move || {
                if !source.cpus.is_empty() {
                    shard_executor::topology::pin_current_thread(&source.cpus)?;
                }
                block_on(read_all(&source, subscriptions, checkpoints, &theirs))
            })?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    fn live_positions(&self) -> impl Iterator<Item = &Position> {
        let positions = self.shared.positions.iter();
        positions.filter(|position| !position.is_abandoned.load(Ordering::Relaxed))
    }

    /// The records below `tails` that are still to be read, over all shards of this subscriber.
    pub(crate) fn lag(&self, tails: &[u64]) -> u64 {
        let lag = |position: &Position| {
            tails[position.shard].saturating_sub(position.next.load(Ordering::Relaxed))
        };
        self.live_positions().map(lag).sum()
    }

    /// Waits a short time for every shard to be subscribed to.
    pub(crate) fn await_subscribed(&self) {
        let deadline = Instant::now() + SHORT_PATIENCE;
        let is_pending = |position: &Position| !position.has_subscribed.load(Ordering::Relaxed);
        while self.live_positions().any(is_pending) && Instant::now() < deadline {
            std::thread::sleep(POLL);
        }
    }

    /// Waits until the subscriber has reached `tails`, or has stopped advancing.
    pub(crate) fn drain(&self, tails: &[u64]) {
        let mut lag = self.lag(tails);
        let mut moved_at = Instant::now();
        let mut interrupted_at = None;
        while lag > 0 && moved_at.elapsed() < PATIENCE {
            if interrupt::signal().is_some()
                && interrupted_at.get_or_insert_with(Instant::now).elapsed() > SHORT_PATIENCE
            {
                return;
            }
            std::thread::sleep(POLL);
            let now = self.lag(tails);
            if std::mem::replace(&mut lag, now) > now {
                moved_at = Instant::now();
            }
        }
    }

    /// Fails if the thread has ended, or a shard has had a fault.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        if let Some(fault) = self.shared.first_fault.get() {
            bail!("a subscriber failed: {fault}");
        }
        if self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            self.finish()?;
        }
        Ok(())
    }

    /// Stops reading, and returns what was seen of each shard.
    pub(crate) fn finish(&mut self) -> Result<Vec<ShardRead>> {
        self.shared.is_over.store(true, Ordering::Relaxed);
        let thread = self.thread.take().context("the subscriber has ended")?;
        let read = thread.join().map_err(|_| anyhow!("it panicked"));
        read.and_then(|it| it).context("a subscriber failed")
    }
}

impl Drop for Consumer {
    fn drop(&mut self) {
        self.shared.is_over.store(true, Ordering::Relaxed);
    }
}

async fn read_all(
    source: &Source,
    subscriptions: Vec<Subscription>,
    checkpoints: Option<Receiver<Vec<Checkpoint>>>,
    shared: &Shared,
) -> Result<Vec<ShardRead>> {
    let mut reads = Vec::new();
    let mut by_origin: BTreeMap<_, Vec<usize>> = BTreeMap::new();
    for Subscription { seeds, check } in subscriptions {
        let stream = &source.tap.shards[check.shard() as usize].stream;
        let places = by_origin.entry((seeds, stream)).or_default();
        places.push(reads.len());
        reads.push(RefCell::new(ShardRead { check, fault: None }));
    }
    let mut groups = Vec::new();
    for ((seeds, stream), places) in &by_origin {
        let mut plan = source.plan.clone();
        plan.names.stream.clone_from(stream);
        for places in places.chunks(SHARDS_OF_A_CONNECTION) {
            let client = plan.client_at(seeds, source.token_file.clone(), PATIENCE)?;
            groups.push((client, places));
        }
    }
    let read_group = async |(client, places): &(Client, &[usize])| {
        // Without the leaders, each shard begins at a seed, and meets whatever has failed here.
        let _ = client.discover().await;
        let followers = places.iter().map(|&place| Follower {
            client,
            tap: &source.tap,
            read: &reads[place],
            position: &shared.positions[place],
        });
        let followers = followers.map(|follower| follower.run(&shared.first_fault));
        FuturesUnordered::from_iter(followers).count().await;
        std::future::pending::<()>().await;
    };
    let mut readers = FuturesUnordered::from_iter(groups.iter().map(&read_group));
    let mut is_over = false;
    while !is_over {
        let _ = tokio::time::timeout(TICK, readers.next()).await;
        // Read the flag first, so that the load's last checkpoints are taken.
        is_over = shared.is_over.load(Ordering::Relaxed);
        for of_all_shards in checkpoints.iter().flat_map(Receiver::try_iter) {
            for (read, checkpoint) in reads.iter().zip(of_all_shards) {
                read.borrow_mut().check.on_checkpoint(checkpoint);
            }
        }
    }
    drop(readers);
    join_all(groups.iter().map(|(client, _)| client.close())).await;
    Ok(reads.into_iter().map(RefCell::into_inner).collect())
}

/// The reader of one shard.
struct Follower<'a> {
    client: &'a Client,
    tap: &'a Tap,
    read: &'a RefCell<ShardRead>,
    position: &'a Position,
}

impl Follower<'_> {
    fn index(&self) -> u32 {
        self.tap.shards[self.position.shard].index
    }

    /// Ends only if the token may not read the shard.
    async fn run(self, first_fault: &OnceLock<String>) {
        loop {
            let attempt = async |broker: &Connection, outage: &Outage| {
                let fault = self.read_at(broker, outage).await;
                self.read.borrow_mut().fault = Some(fault.to_string());
                Attempt::<()>::Err(fault)
            };
            if let Err(fault) = self.client.at_leader(self.index(), attempt).await {
                first_fault.get_or_init(|| fault.to_string());
                self.read.borrow_mut().fault = Some(fault.to_string());
                if fault.has_code(ErrorCode::Forbidden) {
                    return self.position.is_abandoned.store(true, Ordering::Relaxed);
                }
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads at one broker until that fails.
    async fn read_at(&self, broker: &Connection, outage: &Outage) -> Fault {
        let mut events = match self.subscribe(broker).await {
            Ok(events) => events,
            Err(fault) => return fault,
        };
        outage.end();
        self.read.borrow_mut().fault = None;
        self.position.has_subscribed.store(true, Ordering::Relaxed);
        loop {
            let next = self.read.borrow().check.next().unwrap_or(0);
            self.position.next.store(next, Ordering::Relaxed);
            let batch = match events.next().await {
                Ok(ToClient::Events(batch)) => batch,
                Ok(other) => return Fault::of(other),
                Err(fault) => return fault,
            };
            let Some(base) = batch.base_offset else {
                return Fault::failed("events without offsets");
            };
            let check = &mut self.read.borrow_mut().check;
            check.on_batch(base, batch.skipped_before, &batch.payloads);
        }
    }

    /// Subscribes at the next offset, or at the nearest one that the shard has.
    async fn subscribe(&self, broker: &Connection) -> Attempt<Frames> {
        let subscribe = |start| self.client.subscribe(broker, self.index(), start);
        let begun = self.read.borrow().check.next();
        let next = match begun {
            Some(next) => next,
            None => {
                let latest = subscribe(StartAt::Latest).await?;
                let end = latest.live_offset;
                let end = end
                    .ok_or_else(|| Fault::failed("the broker did not report the log end offset"))?;
                // The load does not wait for a shard that is slow to answer.
                let first = self.tap.first_offset(self.position.shard as u32);
                let from = first.map_or(end, |first| first.min(end));
                self.read.borrow_mut().check.begin_at(from);
                if from == end {
                    return Ok(latest.events);
                }
                from
            }
        };
        let subscription = match subscribe(StartAt::Offset(next)).await {
            Err(Fault::OutOfRange(range)) if range.available > next => {
                self.read.borrow_mut().check.on_trimmed(range.available);
                subscribe(StartAt::Earliest).await
            }
            Err(Fault::OutOfRange(range)) if range.available < next => {
                self.read.borrow_mut().check.on_truncated(range.available);
                subscribe(StartAt::Offset(range.available)).await
            }
            other => other,
        };
        Ok(subscription?.events)
    }
}
