//! A subscriber of many shards that checks each record as it arrives, so that a run may outlast its retention.
//!
//! It runs on a thread of its own and connects to the shards' leaders. If retention overtakes
//! it, it goes on from the oldest record and counts those that it skipped.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{anyhow, Context, Result};
use felix_uring_client::{Attempt, Client, Connection, Fault, Outage};
use felix_uring_protocol::wire::client::messages::StartAt;
use felix_uring_protocol::wire::client::ToClient;
use futures_util::stream::{FuturesUnordered, TryStreamExt};

use super::reader::ReadPlan;
use super::tap::StreamShard;
use crate::quic::tokio_side::block_on;
use crate::verify::LiveCheck;

/// Few enough subscriptions for the lowest `client-streams` of a broker.
const SHARDS_OF_A_CONNECTION: usize = 64;
/// How often the thread looks whether it is to end.
const TICK: Duration = Duration::from_millis(100);
/// A shard that is not served for this long fails the run.
const PATIENCE: Duration = Duration::from_secs(30);

/// One shard to read.
pub(crate) struct Subscription {
    pub shard: StreamShard,
    pub leader: SocketAddr,
    pub check: LiveCheck,
}

/// The handle of a running subscriber. Dropping it ends the thread.
pub(crate) struct Consumer {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<Result<Vec<LiveCheck>>>>,
}

struct Shared {
    /// The load's number of each shard, and the next offset to be read from it.
    positions: Vec<(usize, AtomicU64)>,
    is_over: AtomicBool,
}

impl Consumer {
    pub(crate) fn start(plan: ReadPlan, subscriptions: Vec<Subscription>) -> Result<Self> {
        let position = |it: &Subscription| (it.check.shard() as usize, it.check.next().into());
        let shared = Arc::new(Shared {
            positions: subscriptions.iter().map(position).collect(),
            is_over: AtomicBool::new(false),
        });
        let theirs = Arc::clone(&shared);
        let thread = std::thread::Builder::new()
            .name("consumer".into())
            .spawn(move || block_on(read_all(&plan, subscriptions, &theirs)))?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    /// The records below `tails` that have not been read yet, over all shards of this subscriber.
    pub(crate) fn lag(&self, tails: &[u64]) -> u64 {
        let positions = self.shared.positions.iter();
        positions
            .map(|(shard, next)| tails[*shard].saturating_sub(next.load(Ordering::Relaxed)))
            .sum()
    }

    /// Returns the error with which the thread has ended, if it has.
    pub(crate) fn check_alive(&mut self) -> Result<()> {
        match self.thread.as_ref().is_some_and(JoinHandle::is_finished) {
            true => self.finish().map(drop),
            false => Ok(()),
        }
    }

    /// Stops reading, and returns what was seen of each shard.
    pub(crate) fn finish(&mut self) -> Result<Vec<LiveCheck>> {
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
    plan: &ReadPlan,
    mut subscriptions: Vec<Subscription>,
    shared: &Shared,
) -> Result<Vec<LiveCheck>> {
    let mut by_source: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (subscription, (_, position)) in subscriptions.iter_mut().zip(&shared.positions) {
        let source = (subscription.leader, subscription.shard.stream.clone());
        by_source
            .entry(source)
            .or_default()
            .push((subscription, position));
    }
    let mut groups = Vec::new();
    for ((leader, stream), shards) in &mut by_source {
        let mut plan = plan.clone();
        plan.addr = *leader;
        plan.names.stream.clone_from(stream);
        for shards in shards.chunks_mut(SHARDS_OF_A_CONNECTION) {
            groups.push((plan.client(PATIENCE)?, shards));
        }
    }
    let mut readers = FuturesUnordered::new();
    for (client, shards) in &mut groups {
        for (subscription, position) in shards.iter_mut() {
            readers.push(follow(client, subscription, position));
        }
    }
    while !readers.is_empty() && !shared.is_over.load(Ordering::Relaxed) {
        if let Ok(ended) = tokio::time::timeout(TICK, readers.try_next()).await {
            ended?;
        }
    }
    drop(readers);
    for (client, _) in groups {
        client.close().await;
    }
    Ok(subscriptions
        .into_iter()
        .map(|subscription| subscription.check)
        .collect())
}

/// Reads one shard until that fails, and keeps `position` at the next offset.
async fn follow(
    client: &Client,
    subscription: &mut Subscription,
    position: &AtomicU64,
) -> Attempt<()> {
    let Subscription { shard, check, .. } = subscription;
    let read = async |broker: &Connection, outage: &Outage| {
        let next = StartAt::Offset(check.next());
        let mut subscribed = match client.subscribe(broker, shard.index, next).await {
            Err(Fault::OutOfRange(error)) if error.available > error.requested => {
                client
                    .subscribe(broker, shard.index, StartAt::Earliest)
                    .await?
            }
            other => other?,
        };
        outage.end();
        loop {
            let batch = match subscribed.events.next().await? {
                ToClient::Events(batch) => batch,
                other => return Err(Fault::of(other)),
            };
            let base = batch
                .base_offset
                .ok_or_else(|| Fault::failed("events without offsets"))?;
            check.on_batch(base, batch.skipped_before, &batch.payloads);
            position.store(check.next(), Ordering::Relaxed);
        }
    };
    client.at_leader(shard.index, read).await
}
