//! A record's way to a follower: queue, fetch, request, frame, response.
//!
//! Each broker has a [`ReplicationQueue`]. The shards in it get one request each in turn, so a
//! lagging shard never holds up the others. While the link is down nothing is fetched, and the queue
//! has one timer however many shards wait in it.
//!
//! Invariant INV-8: a request is sent only while the machine that made it lives and is not fenced.

use bytes::{Bytes, BytesMut};
use storage_uring::{LogRef, ReadBatch, ReadError};

use super::batch::{Batch, RecentBatches};
use super::queue::ReplicationQueue;
use super::report::outcome_label;
use super::Leader;
use crate::catalog::NameMap;
use crate::event_loop::context::{Context, ReadResult, Reader, Slots, Timer};
use crate::event_loop::host::{Decision, Host, Storage};
use crate::ids::{CorrelationId, NodeId, Offset};
use crate::limits::SHIP_LANE_DISK_READS;
use crate::proto::convert::PeerReply;
use crate::proto::correlation::Family;
use crate::proto::outcome::SendResult;
use crate::proto::replication::frames::RequestFrame;
use crate::proto::replication::leader::{Answered, Ask, AskId, Fetched, FollowerIdx, OpeningPhase};
use crate::proto::replication::types::is_main;
use crate::proto::replication::ReplicateBody;
use crate::proto::shares::Tenant;
use crate::proto::stream::marks_of;
use crate::proto::MonoTime;
use crate::wire::internal::{Payloads, ReplicaLog};

/// The fixed part of a request, and more than its names usually take.
const FRAME_HEAD_BYTES: usize = 256;
const SCRATCH_BYTES: usize = 16 << 10;

/// Whether the link to a follower takes requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkState {
    Up,
    /// The leader is told when that changes.
    Pending,
    RetryAt(MonoTime),
}

/// A request for a link, which calls [`Leader::encode`] when it can send it.
pub(crate) struct Outgoing {
    pub id: u64,
    pub tenant: Tenant,
    pub family: Family,
    pub bytes: u32,
}

#[derive(Default)]
pub(super) struct Shipping {
    brokers: NameMap<NodeId, Broker>,
    /// Brokers whose queue may be able to go on.
    woken: Vec<NodeId>,
    /// Fetches from the disk.
    fetches: Slots<Fetch>,
    in_flight: Slots<(Origin, ReplicateBody, u64)>,
    pub batches: RecentBatches,
    /// One allocation serves the heads and marks of many frames.
    scratch: BytesMut,
}

#[derive(Default)]
struct Broker {
    queue: ReplicationQueue<(u64, FollowerIdx)>,
    is_woken: bool,
    has_timer: bool,
    /// When it last accepted a request.
    heard_at: MonoTime,
}

/// Which machine made a request, and for whom.
struct Origin {
    led: u64,
    tenant: Tenant,
    epoch: u64,
    follower: FollowerIdx,
    log: ReplicaLog,
    id: AskId,
    node: NodeId,
    /// On the clock of leases.
    asked_at: MonoTime,
}

struct Fetch {
    origin: Origin,
    log: LogRef,
    from: u64,
    max_bytes: usize,
    max_records: usize,
}

impl Shipping {
    /// Queues a shard's follower at its broker, if there is something to send.
    pub(super) fn enqueue(
        &mut self,
        node: &NodeId,
        tenant: Tenant,
        entry: (u64, FollowerIdx),
        wants: impl Fn() -> bool,
    ) {
        let broker = match self.brokers.get_mut(node) {
            Some(broker) => broker,
            None => self.brokers.entry(node.clone()).or_default(),
        };
        if !broker.queue.contains(entry) && wants() {
            broker.queue.push(tenant, entry);
            if !std::mem::replace(&mut broker.is_woken, true) {
                self.woken.push(node.clone());
            }
        }
    }

    pub(super) fn heard_at(&self, node: &NodeId) -> MonoTime {
        self.brokers
            .get(node)
            .map_or(MonoTime::ZERO, |it| it.heard_at)
    }

    pub(super) fn retain(&mut self, is_led: impl Fn(u64) -> bool) {
        for broker in self.brokers.values_mut() {
            broker.queue.retain(|(id, _)| is_led(*id));
        }
    }

    fn wake(&mut self, node: &NodeId) -> Option<&mut Broker> {
        let broker = self.brokers.get_mut(node)?;
        if !std::mem::replace(&mut broker.is_woken, true) {
            self.woken.push(node.clone());
        }
        Some(broker)
    }

    fn queue(&mut self, node: &NodeId) -> Option<&mut ReplicationQueue<(u64, FollowerIdx)>> {
        Some(&mut self.brokers.get_mut(node)?.queue)
    }
}

impl Leader {
    /// The state of the link to a broker changed.
    pub(crate) fn wake_queue(&mut self, node: &NodeId) {
        self.shipping.wake(node);
    }

    pub(crate) fn handle_queue_timer(&mut self, node: &NodeId) {
        if let Some(broker) = self.shipping.wake(node) {
            broker.has_timer = false;
        }
    }

    pub(crate) fn has_woken_queue(&self) -> bool {
        !self.shipping.woken.is_empty()
    }

    /// The next broker there is something to send to.
    pub(crate) fn poll_queue(&mut self) -> Option<NodeId> {
        loop {
            let node = self.shipping.woken.pop()?;
            let broker = self.shipping.brokers.get_mut(&node)?;
            broker.is_woken = false;
            if broker.queue.has_work() {
                return Some(node);
            }
        }
    }

    /// The broker cannot be dialled before `at`.
    pub(crate) fn retry_queue<H: Host>(&mut self, cx: &mut Context<H>, node: NodeId, at: MonoTime) {
        let broker = self.shipping.brokers.get_mut(&node);
        if broker.is_some_and(|broker| !std::mem::replace(&mut broker.has_timer, true)) {
            cx.timers.push(at, Timer::ReplicationQueue { node });
        }
    }

    /// The next request to a broker whose link is up, as long as its queue has room.
    pub(crate) fn poll_request<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        node: &NodeId,
    ) -> Option<Outgoing> {
        loop {
            let queue = &mut self.shipping.brokers.get_mut(node)?.queue;
            // The other half is for other followers and for clients.
            let max_reads = SHIP_LANE_DISK_READS.max(cx.max_disk_reads() / 2);
            while let Some(id) = queue.pop_read(cx.has_several_tenants(), max_reads) {
                let fetch = self.shipping.fetches.get(id)?;
                if let Some(led) = self.shards.get(fetch.origin.led) {
                    cx.metrics.ship_disk_reads.inc();
                    let reader = Reader::Leader { fetch: id };
                    cx.read_disk(&led.shard, fetch.log, fetch.from, fetch.max_bytes, reader);
                } else {
                    self.shipping.fetches.remove(id);
                    queue.read_ended(0);
                }
            }
            let (id, follower) = queue.pop(cx.has_several_tenants())?;
            let Some(led) = self.shards.get_mut(id) else {
                continue;
            };
            // The shard may have other followers by now.
            if led.assignment.followers.get(usize::from(follower.0)) != Some(node) {
                continue;
            }
            let is_paced = cx.mono < led.paced_until;
            let machine = led
                .machine
                .as_mut()
                .filter(|it| !(is_paced && it.is_filling(follower)));
            let next =
                machine.and_then(|it| it.next_ask(follower, cx.mono, &*cx.settings.rebuilds));
            let Some((log, next)) = next else {
                led.arm_timer(cx, id);
                if led
                    .machine
                    .as_ref()
                    .is_some_and(|it| it.violation().is_some())
                {
                    self.run(cx, id);
                }
                continue;
            };
            // It may have more, after the others.
            queue.push(led.tenant, (id, follower));
            let origin = Origin {
                led: id,
                tenant: led.tenant,
                epoch: led.epoch,
                follower,
                log,
                id: next.id,
                node: node.clone(),
                asked_at: cx.lease_time(),
            };
            if let Some(request) = self.prepare(cx, origin, next.ask) {
                return Some(request);
            }
        }
    }

    fn prepare<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        origin: Origin,
        wanted: Ask,
    ) -> Option<Outgoing> {
        let body = match wanted {
            Ask::Fetch {
                from,
                max_bytes,
                max_records,
            } => {
                let fetch = Fetch {
                    log: self.shards.get(origin.led)?.log(origin.log)?,
                    origin,
                    from: from.0,
                    max_bytes: max_bytes as usize,
                    max_records: max_records as usize,
                };
                return self.fetch(cx, fetch);
            }
            Ask::Probe { at } => {
                let takes_marks = self
                    .machine(origin.led, origin.epoch)?
                    .takes_marks(origin.follower, origin.log);
                let marks = takes_marks.then(|| marks_of(&ReadBatch::default()));
                ReplicateBody::records(at.0, Payloads::empty().with_marks(marks))
            }
            Ask::Bootstrap { base: at } => ReplicateBody::Bootstrap { base_offset: at.0 },
            Ask::Rebuild { base: at } => ReplicateBody::Rebuild { base_offset: at.0 },
            Ask::Trim { base: at } => ReplicateBody::Trim { base_offset: at.0 },
            Ask::Status { confirm } => ReplicateBody::Status { confirm },
        };
        self.send(origin, body)
    }

    /// Takes the batch another follower got, or recent commits, or queues a read from the disk.
    fn fetch<H: Host>(&mut self, cx: &mut Context<H>, fetch: Fetch) -> Option<Outgoing> {
        let recent = self.shipping.batches.get(fetch.log, fetch.from);
        if let Some(batch) = recent.filter(|batch| batch.payloads.len() <= fetch.max_records) {
            return self.send_batch(cx, fetch, Ok(batch));
        }
        if let Some(read) = cx
            .storage
            .read_recent(fetch.log, fetch.from, fetch.max_bytes)
        {
            return self.send_read(cx, fetch, Ok(read));
        }
        let broker = self.shipping.brokers.get_mut(&fetch.origin.node)?;
        broker
            .queue
            .push_read(fetch.origin.tenant, self.shipping.fetches.insert(fetch));
        None
    }

    /// The disk answered a fetch. Returns the request that carries its records.
    pub(crate) fn handle_fetched<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        read: ReadResult,
    ) -> Option<(NodeId, Outgoing)> {
        let fetch = self.shipping.fetches.remove(id)?;
        let node = fetch.origin.node.clone();
        let bytes = read.iter().flat_map(|it| &it.records).map(|it| it.len());
        self.shipping.wake(&node)?.queue.read_ended(bytes.sum());
        // What an earlier machine read may have been replaced since: it must not be kept for others.
        self.machine(fetch.origin.led, fetch.origin.epoch)?;
        // It left the queue while it waited. Without this the next fetch would wait for an answer.
        let entry = (fetch.origin.led, fetch.origin.follower);
        self.shipping
            .enqueue(&node, fetch.origin.tenant, entry, || true);
        Some((node, self.send_read(cx, fetch, read)?))
    }

    fn send_read<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        of: Fetch,
        read: ReadResult,
    ) -> Option<Outgoing> {
        let batch = match read {
            Ok(mut read) if read.first_offset == of.from && !read.records.is_empty() => {
                read.records.truncate(of.max_records);
                Batch::of(of.origin.log, &read).map_err(|error| {
                    cx.metrics.internal_faults.inc();
                    tracing::error!(%error, "records of a log do not fit a batch");
                    Fetched::Failed
                })
            }
            Err(ReadError::Trimmed { .. }) => Err(Fetched::Trimmed),
            Ok(_) | Err(_) => Err(Fetched::Failed),
        };
        if let Ok(batch) = &batch {
            self.shipping.batches.keep(of.log, of.from, batch);
        }
        self.send_batch(cx, of, batch)
    }

    fn send_batch<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        Fetch { origin, from, .. }: Fetch,
        batch: Result<Batch, Fetched>,
    ) -> Option<Outgoing> {
        let fetched = match &batch {
            Ok(Batch { payloads, .. }) => Fetched::Records {
                end: Offset(from + payloads.len() as u64),
                bytes: payloads.as_wire().len() as u64,
            },
            Err(failed) => *failed,
        };
        let machine = self.machine(origin.led, origin.epoch)?;
        let is_filling = machine.is_filling(origin.follower);
        if !machine.on_fetched(origin.follower, origin.log, origin.id, fetched, cx.mono) {
            self.run(cx, origin.led);
            return None;
        }
        let Batch {
            payloads, checksum, ..
        } = match machine.takes_marks(origin.follower, origin.log) {
            true => batch.ok()?,
            false => batch.ok()?.for_older_follower(),
        };
        let bytes = payloads.total_payload_bytes();
        if is_filling {
            let cluster = cx
                .routes
                .catalog()
                .view()
                .and_then(|it| it.cluster.as_ref());
            let rate = cluster.map_or(0, |it| it.limits.move_bytes_per_second);
            let wait = cx.settings.rebuilds.pace(cx.now, bytes as u64, rate);
            self.shards.get_mut(origin.led)?.paced_until = cx.mono + wait;
        }
        cx.metrics.ship_records.add(payloads.len() as u64);
        cx.metrics.ship_bytes.add(bytes as u64);
        let body = ReplicateBody::Records {
            first_offset: from,
            checksum,
            payloads,
        };
        self.send(origin, body)
    }

    fn send(&mut self, origin: Origin, body: ReplicateBody) -> Option<Outgoing> {
        let machine = self.machine(origin.led, origin.epoch)?;
        let body = machine.with_generations(origin.follower, origin.log, body);
        let body = machine.with_commit(origin.follower, origin.log, body);
        let (family, bytes) = (body.family(), (FRAME_HEAD_BYTES + body.wire_bytes()) as u64);
        let tenant = origin.tenant;
        self.shipping.queue(&origin.node)?.sent(tenant, bytes);
        let id = self.shipping.in_flight.insert((origin, body, bytes));
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        Some(Outgoing {
            id,
            tenant,
            family,
            bytes,
        })
    }

    /// The frame of a request; `None` when it may not be sent any more (INV-8).
    pub(crate) fn encode<H: Host>(
        &mut self,
        cx: &Context<H>,
        id: u64,
        correlation: CorrelationId,
    ) -> Option<[Bytes; 3]> {
        let (origin, body, _) = self.shipping.in_flight.get(id)?;
        let led = self.shards.get(origin.led)?;
        if led.epoch != origin.epoch || led.machine.is_none() || led.is_in(OpeningPhase::Fenced) {
            return None;
        }
        let frame = RequestFrame {
            correlation,
            shard: led.shard_ref.clone(),
            log: origin.log,
            body: body.clone(),
        };
        let scratch = &mut self.shipping.scratch;
        if scratch.capacity() < FRAME_HEAD_BYTES {
            scratch.reserve(SCRATCH_BYTES);
        }
        let parts = frame.into_parts_in(scratch).inspect_err(|error| {
            cx.metrics.internal_faults.inc();
            tracing::error!(%error, "a request to a follower does not fit a frame");
        });
        parts.ok()
    }

    /// A follower's response, or the reason why there is none.
    pub(crate) fn handle_response<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        id: u64,
        result: SendResult<PeerReply>,
    ) {
        let Some((to, _, bytes)) = self.shipping.in_flight.remove(id) else {
            return;
        };
        if let Some(broker) = self.shipping.wake(&to.node) {
            broker.queue.ended(to.tenant, bytes);
            if matches!(result, SendResult::Ok(_)) {
                broker.heard_at = cx.mono;
            }
        }
        cx.metrics.ship_batches.inc(outcome_label(&result));
        let Some(led) = self.shards.get_mut(to.led) else {
            return;
        };
        if let Some(machine) = led.machine.as_mut().filter(|_| led.epoch == to.epoch) {
            let answer = Answered::of(&result);
            cx.host.observe(Decision::FollowerAnswered {
                shard: &led.shard,
                generation: led.assignment.generation,
                answer,
            });
            if is_main(to.log) && matches!(answer, Answered::Ok { .. } | Answered::Status(_)) {
                machine.on_granted(to.follower, to.asked_at);
            }
            let rebuilds = &*cx.settings.rebuilds;
            machine.on_answer(to.follower, to.log, to.id, answer, cx.mono, rebuilds);
            self.run(cx, to.led);
        }
    }
}
