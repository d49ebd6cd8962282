//! Joins the small publishes that one read of a client stream holds for one shard into a *batch*, which has one outcome, and
//! hands the batches to the runs of the turn.
//!
//! Invariant: at most one batch of a shard is open, so the order of the open batches does not matter. The publishes of a
//! stream to a shard leave in the order they came.

use std::sync::Arc;

use felix_uring_catalog::{RouteTable, ShardRoute, StreamRoute};
use felix_uring_machines::client_session::Written;
use felix_uring_machines::prefetch;
use felix_uring_machines::stream::Sequenced;
use felix_uring_protocol::wire::client::{ProducerSequence, Refusal};
use felix_uring_protocol::wire::internal::Payloads;

use super::Router;
use super::auth::Identity;
use super::stream::Stream;
use crate::event_loop::context::{BatchWaiter, ClientBatch, ClientPublish, StreamOp, Waiter, Work};
use crate::event_loop::forwarding::ForwardedBatch;
use crate::event_loop::host::Host;

/// Past this size, copying the records costs more than the requests that it saves.
const MAX_JOINED_BYTES: usize = 32 << 10;
/// Shards with an open batch. One byte holds the index of any.
const MAX_OPEN: usize = 128;
/// How many publishes a pipelining client is likely to have in one read.
const LIKELY_PUBLISHES: usize = 64;
const BUCKETS: usize = 256;

/// The batches of one read that can still grow.
pub(super) struct OpenBatches<'r> {
    pub routes: &'r RouteTable,
    /// The stream of the last publish, which its client is allowed to publish to.
    pub allowed: Option<&'r StreamRoute>,
    open: Vec<Batch<'r>>,
    /// For each [`bucket_of`] a shard, one more than the index of the newest open batch in it; 0 if there is none.
    newest: [u8; BUCKETS],
}

/// The routes of a stream lie side by side, so its shards take the buckets in turn.
#[inline]
fn bucket_of(shard: &ShardRoute) -> usize {
    std::ptr::from_ref(shard).addr() / size_of::<ShardRoute>() % BUCKETS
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
    is_forwarded: bool,
    /// Of its first publish; the others follow in sequence.
    producer: Option<ProducerSequence>,
    first: Payloads,
    rest: Vec<Payloads>,
    waiter: ClientBatch,
}

impl Batch<'_> {
    fn takes(&self, routed: &Routed<'_>) -> bool {
        let next_producer = self.producer.map(|first| ProducerSequence {
            sequence: first.sequence.saturating_add(self.waiter.count()),
            ..first
        });
        self.waiter.bytes + routed.payloads.as_wire().len() <= MAX_JOINED_BYTES
            && next_producer == routed.producer
    }

    fn join(&mut self, payloads: Payloads, publish: ClientPublish) {
        self.waiter.bytes += payloads.as_wire().len();
        // A third publish shows a client that sends much to this shard.
        if self.rest.len() == 1 {
            self.rest.reserve(LIKELY_PUBLISHES);
            self.waiter.rest.reserve(LIKELY_PUBLISHES);
        }
        self.rest.push(payloads);
        self.waiter.rest.push(publish);
    }
}

impl<'r> OpenBatches<'r> {
    pub(super) fn new(routes: &'r RouteTable) -> Self {
        Self {
            routes,
            allowed: None,
            open: Vec::new(),
            newest: [0; BUCKETS],
        }
    }

    #[inline]
    fn find(&mut self, shard: &ShardRoute) -> Option<&mut Batch<'r>> {
        let candidates = usize::from(self.newest[bucket_of(shard)]);
        let mut newest_first = self.open[..candidates].iter_mut().rev();
        newest_first.find(|batch| std::ptr::eq(batch.shard, shard))
    }

    #[inline]
    fn push(&mut self, batch: Batch<'r>) {
        // A second shard is seldom the last, and growing step by step would move the batches each time.
        if self.open.len() == 1 {
            self.open.reserve(LIKELY_PUBLISHES);
        }
        let bucket = bucket_of(batch.shard);
        self.open.push(batch);
        self.newest[bucket] = self.open.len() as u8;
    }
}

impl<H: Host> Stream<'_, H> {
    /// Takes a publish that has passed its checks. Returns its result if that is known at once.
    #[inline]
    pub(super) fn add_to_batch<'r>(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'r>,
        routed: Routed<'r>,
        publish: ClientPublish,
    ) -> Option<Result<Written, Refusal>> {
        let shard = routed.shard;
        let bytes = routed.payloads.as_wire().len();
        let is_full = batches.open.len() == MAX_OPEN;
        match batches.find(shard) {
            Some(batch) if batch.takes(&routed) => {
                batch.join(routed.payloads, publish);
                self.conn.in_flight_bytes += bytes;
                return None;
            }
            Some(_) => self.submit_batches(router, batches),
            None if is_full => self.submit_batches(router, batches),
            None => {}
        }
        let is_forwarded = match self.must_forward(router, shard) {
            // A producer's batch is never forwarded: only the leader takes it, and the client was told which that is.
            Ok(must_forward) => must_forward && routed.producer.is_none(),
            Err(refusal) => return Some(Err(refusal)),
        };
        // An empty batch is never forwarded: there is nothing to write anywhere.
        if is_forwarded && routed.payloads.is_empty() {
            return Some(Ok(Written::default()));
        }
        self.conn.in_flight_bytes += bytes;
        // The id is cloned and hashed when the batch is submitted.
        prefetch(&*shard.shard_id);
        batches.push(Batch {
            shard,
            is_forwarded,
            producer: routed.producer,
            first: routed.payloads,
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

    /// Adds the open batches to the runs for their cores, or for the brokers that own their shards.
    pub(super) fn submit_batches(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
    ) {
        if batches.open.is_empty() {
            return;
        }
        let identity = self.state.identity.clone();
        let identity = identity.expect("only an authenticated stream publishes");
        let Router {
            leader,
            links,
            forwards,
        } = router;
        let tenant = self.cx.tenant(&identity.grant.tenant);
        forwards.begin_read(self.cx, links, leader, &mut self.state.last_forwarded);
        self.count_submitted(&batches.open);
        self.note_write();
        batches.newest.fill(0);
        for batch in batches.open.drain(..) {
            if let Some(first) = batch.producer {
                self.submit_sequenced(&identity, first, batch);
                continue;
            }
            let route = batch.shard;
            let payloads = batch.first.followed_by(&batch.rest);
            if batch.is_forwarded || forwards.must_queue(&self.cx.me, self.id, &route.shard_id) {
                let forwarded = ForwardedBatch {
                    route,
                    tenant,
                    sender: &identity.sender,
                    payloads,
                    batch: batch.waiter,
                };
                forwards.publish(self.cx, links, leader, forwarded);
            } else {
                let waiter = BatchWaiter::Client(batch.waiter, route.generation);
                self.cx
                    .gather(tenant, route, payloads, &identity.grant, waiter);
            }
        }
    }

    fn count_submitted(&self, batches: &[Batch<'_>]) {
        let publishes: u64 = batches.iter().map(|batch| batch.waiter.count()).sum();
        let bytes: usize = batches.iter().map(|batch| batch.waiter.bytes).sum();
        let metrics = &self.cx.metrics;
        metrics.publishes_in_flight.add(publishes);
        metrics.publish_in_flight_bytes.add(bytes as u64);
        metrics
            .publishes_joined
            .add(publishes - batches.len() as u64);
    }

    /// The publishes of an idempotent producer stay apart, since each has its own outcome.
    fn submit_sequenced(&mut self, identity: &Identity, first: ProducerSequence, batch: Batch<'_>) {
        let sequenced = Sequenced {
            producer: first.producer_id,
            first_sequence: first.sequence,
            batches: std::iter::once(batch.first).chain(batch.rest).collect(),
        };
        let work = Work::Stream(StreamOp::Produce(sequenced), Arc::clone(&identity.grant));
        self.submit(batch.shard, work, Waiter::Produce(batch.waiter));
    }
}
