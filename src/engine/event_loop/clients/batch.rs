//! Joins the small publishes that one read of a client stream holds for one shard, so that they share
//! a forward, a message to another core and an append. Nothing waits for more to arrive.
//!
//! Invariant: the publishes of a stream to a shard leave in the order they came.

use std::sync::Arc;

use felix_uring_protocol::catalog::{RouteTable, ShardRoute, StreamRoute};
use felix_uring_protocol::machines::client_session::Written;
use felix_uring_protocol::machines::outcome::Target;
use felix_uring_protocol::machines::prefetch;
use felix_uring_protocol::machines::stream::Sequenced;
use felix_uring_protocol::wire::client::{ProducerSequence, Refusal};
use felix_uring_protocol::wire::internal::Payloads;

use super::stream::Stream;
use super::Router;
use crate::event_loop::context::{ClientBatch, ClientPublish, StreamOp, Waiter, Work};
use crate::event_loop::forwarding::ForwardWork;
use crate::event_loop::host::Host;

/// Past this size, copying the records costs more than the requests that it saves.
const MAX_JOINED_BYTES: usize = 32 << 10;
/// Shards with an open batch; they are searched one by one.
const MAX_OPEN: usize = 32;

/// The batches of one read that can still grow.
pub(super) struct OpenBatches<'r> {
    pub routes: &'r RouteTable,
    /// The stream of the last publish, which its client is allowed to publish to.
    pub allowed: Option<&'r StreamRoute>,
    open: Vec<Batch<'r>>,
    /// Has the [`filter_bit`] of each open batch. Over many shards it spares most publishes the search.
    filter: u128,
}

/// The routes of a stream lie side by side, so its shards take the bits in turn.
#[inline]
fn filter_bit(shard: &ShardRoute) -> u128 {
    let index = std::ptr::from_ref(shard).addr() / size_of::<ShardRoute>();
    1 << (index % u128::BITS as usize)
}

/// A publish that has passed its checks, with the shard that it goes to.
pub(super) struct Routed<'r> {
    pub shard: &'r ShardRoute,
    pub payloads: Payloads,
    pub producer: Option<ProducerSequence>,
}

/// Publishes to one shard that are joined so far.
struct Batch<'r> {
    shard: &'r ShardRoute,
    /// `None` if this broker serves the shard.
    owner: Option<Target>,
    /// Of its first publish; the others follow in sequence.
    producer: Option<ProducerSequence>,
    first: Payloads,
    rest: Vec<Payloads>,
    waiter: ClientBatch,
}

impl Batch<'_> {
    fn next_producer(&self) -> Option<ProducerSequence> {
        self.producer.map(|first| ProducerSequence {
            sequence: first.sequence.saturating_add(1 + self.rest.len() as u64),
            ..first
        })
    }
}

impl<'r> OpenBatches<'r> {
    pub(super) fn new(routes: &'r RouteTable) -> Self {
        Self {
            routes,
            allowed: None,
            open: Vec::new(),
            filter: 0,
        }
    }
}

impl<H: Host> Stream<'_, H> {
    /// Takes a publish that has passed its checks. Returns its result if that is known at once.
    pub(super) fn add_to_batch<'r>(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'r>,
        routed: Routed<'r>,
        publish: ClientPublish,
    ) -> Option<Result<Written, Refusal>> {
        let Routed {
            shard,
            payloads,
            producer,
        } = routed;
        let bytes = payloads.as_wire().len();
        let open = &mut batches.open;
        let bit = filter_bit(shard);
        let found = if batches.filter & bit == 0 {
            None
        } else {
            open.iter().position(|it| std::ptr::eq(it.shard, shard))
        };
        match found {
            Some(at)
                if open[at].waiter.bytes + bytes <= MAX_JOINED_BYTES
                    && open[at].next_producer() == producer =>
            {
                let batch = &mut open[at];
                if batch.rest.is_empty() {
                    let likely = (MAX_JOINED_BYTES / bytes).min(64);
                    batch.rest.reserve(likely);
                    batch.waiter.rest.reserve(likely);
                }
                batch.rest.push(payloads);
                batch.waiter.rest.push(publish);
                batch.waiter.bytes += bytes;
                self.conn.in_flight_bytes += bytes;
                return None;
            }
            Some(at) => self.submit_batch(router, open.swap_remove(at)),
            None if open.len() == MAX_OPEN => self.submit_batches(router, batches),
            None => {}
        }
        let owner = match self.remote_owner(router, shard) {
            // A producer's batch is never forwarded: only the leader takes it, and the client was told which that is.
            Ok(_) if producer.is_some() => None,
            // An empty batch is never forwarded: there is nothing to write anywhere.
            Ok(Some(_)) if payloads.is_empty() => return Some(Ok(Written::default())),
            Ok(owner) => owner,
            Err(refusal) => return Some(Err(refusal)),
        };
        self.conn.in_flight_bytes += bytes;
        // The id is cloned and hashed when the batch is submitted.
        prefetch(&*shard.shard_id);
        batches.filter |= bit;
        // A second shard is seldom the last, and growing step by step would move the batches each time.
        if batches.open.len() == 1 {
            batches.open.reserve(MAX_OPEN - 1);
        }
        batches.open.push(Batch {
            shard,
            owner,
            producer,
            first: payloads,
            rest: Vec::new(),
            waiter: ClientBatch {
                origin: self.id,
                taken_at: self.cx.mono,
                bytes,
                first: publish,
                rest: Vec::new(),
            },
        });
        None
    }

    pub(super) fn submit_batches(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
    ) {
        batches.filter = 0;
        for batch in batches.open.drain(..) {
            self.submit_batch(router, batch);
        }
    }

    fn submit_batch(&mut self, router: &mut Router<'_>, batch: Batch<'_>) {
        let Batch { shard, waiter, .. } = batch;
        let metrics = &self.cx.metrics;
        let joined = waiter.rest.len() as u64;
        metrics.publishes_in_flight.add(1 + joined);
        metrics.publish_in_flight_bytes.add(waiter.bytes as u64);
        metrics.publishes_joined.add(joined);
        let identity = self.state.identity.clone();
        let identity = identity.expect("only an authenticated stream publishes");
        let grant = || Arc::clone(&identity.grant);
        if let Some(first) = batch.producer {
            let batches = Sequenced {
                producer: first.producer_id,
                first_sequence: first.sequence,
                batches: std::iter::once(batch.first).chain(batch.rest).collect(),
            };
            self.submit(
                shard,
                Work::Stream(StreamOp::Produce(batches), grant()),
                Waiter::Produce(waiter),
            );
            return;
        }
        let payloads = batch.first.followed_by(&batch.rest);
        let behind_forwards = || router.forwards.local_target(&self.cx.me, self.id, shard);
        match batch.owner.or_else(behind_forwards) {
            Some(owner) => {
                let work = ForwardWork::Publish(payloads, waiter);
                self.forward(router, &identity, shard, owner, work);
            }
            None => {
                _ = self.submit(
                    shard,
                    Work::Append(payloads, grant()),
                    Waiter::Publish(waiter),
                )
            }
        }
    }
}
