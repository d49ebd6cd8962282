//! A record's way to a follower: queue, fetch, request. [`frames`](super::frames) sends it.
//!
//! Each broker has a [`ReplicationQueue`]. The shards in it get one request each in turn, so a
//! lagging shard never holds up the others. While the link is down nothing is fetched, and the queue
//! has one timer however many shards wait in it.

use bytes::BytesMut;
use felix_uring_catalog::NameMap;
use felix_uring_machines::MonoTime;
use felix_uring_machines::admission::MIN_WINDOW_DIVISOR;
use felix_uring_machines::replication::ReplicateBody;
use felix_uring_machines::replication::leader::{Fetched, FollowerIdx, Request, RequestId};
use felix_uring_machines::shares::{Cap, Tenant};
use felix_uring_machines::stream::marks_of;
use felix_uring_machines::window::{Start, Window};
use felix_uring_protocol::ids::{NodeId, Offset};
use felix_uring_protocol::limits::SHIP_LANE_DISK_READS;
use felix_uring_protocol::wire::internal::{Payloads, ReplicaLog};
use storage_uring::{LogRef, ReadBatch, ReadError};

use super::Leader;
use super::batch::{Batch, RecentBatches};
use super::catch_up::{CatchUpWindow, HeldBatch, Pace};
use super::frames::{MAX_SHARED_BATCH_BYTES, Outgoing};
use super::queue::{Entry, ReplicationQueue};
use super::shard_state::move_rate;
use super::stream::TurnBatches;
use crate::event_loop::context::{Context, ReadResult, Reader, Slots, Timer, slot_of};
use crate::event_loop::host::{Host, Storage};
use crate::event_loop::internal_fault::internal_fault;

/// The fixed part of a request, and more than its names usually take.
pub(super) const FRAME_HEAD_BYTES: usize = 256;

/// Whether the link to a follower takes requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LinkState {
    Up,
    /// The leader is told when that changes.
    Pending,
    RetryAt(MonoTime),
}

/// A request that counts as in flight.
pub(super) struct Prepared {
    pub origin: Origin,
    pub body: ReplicateBody,
    pub bytes: u64,
}

#[derive(Default)]
pub(super) struct Shipping {
    /// Every broker that has followed a shard of this core. Requests and shards name it by its index.
    pub brokers: Vec<Broker>,
    by_node: NameMap<NodeId, usize>,
    /// Brokers whose queue may be able to go on.
    woken: Vec<usize>,
    /// Fetches from the disk.
    pub fetches: Slots<Fetch>,
    /// Batches of catch-up that have been read, oldest first.
    pub held: Vec<HeldBatch>,
    pub batches: RecentBatches,
    pub streamed: TurnBatches,
    /// Where the next small batch is encoded.
    buffer: BytesMut,
}

pub(super) struct Broker {
    pub node: NodeId,
    pub queue: ReplicationQueue<(u64, FollowerIdx)>,
    is_woken: bool,
    has_timer: bool,
    /// When it last accepted a request.
    pub heard_at: MonoTime,
    /// Created at first use.
    window: Option<Window>,
    /// Created at the first catch-up.
    pub catch_up: Option<CatchUpWindow>,
}

impl Broker {
    /// Keeps the requests in flight to what the broker answers well within their timeout and the leader's lease.
    #[inline]
    pub(super) fn window(&mut self, cx: &Context<impl Host>) -> &mut Window {
        self.window.get_or_insert_with(|| {
            let max_bytes = cx.settings.replication_window_bytes() as usize;
            let min_bytes = cx.limits.first_window_bytes / MIN_WINDOW_DIVISOR;
            Window::new(max_bytes, min_bytes, cx.settings.replication_goal())
        })
    }
}

/// A follower of one shard.
pub(super) struct Follower {
    pub broker: usize,
    /// Its last answer was no refusal.
    pub has_accepted: bool,
    pub pace: Pace,
}

/// Which machine made a request, and for whom.
pub(super) struct Origin {
    pub led: u64,
    pub tenant: Tenant,
    pub epoch: u64,
    pub follower: FollowerIdx,
    pub log: ReplicaLog,
    pub id: RequestId,
    pub broker: usize,
    /// On the clock of leases.
    pub asked_at: MonoTime,
    pub start: Start,
}

pub(super) struct Fetch {
    pub origin: Origin,
    pub log: LogRef,
    pub from: u64,
    max_bytes: usize,
    pub max_records: usize,
}

impl Entry for (u64, FollowerIdx) {
    fn index(self) -> usize {
        slot_of(self.0)
    }
}

impl Shipping {
    pub(super) fn broker(&mut self, node: &NodeId) -> usize {
        if let Some(&index) = self.by_node.get(node) {
            return index;
        }
        self.by_node.insert(node.clone(), self.brokers.len());
        self.brokers.push(Broker {
            node: node.clone(),
            queue: ReplicationQueue::default(),
            is_woken: false,
            has_timer: false,
            heard_at: MonoTime::ZERO,
            window: None,
            catch_up: None,
        });
        self.brokers.len() - 1
    }

    /// Queues a shard's follower at its broker, if there is something to send.
    pub(super) fn enqueue(
        &mut self,
        broker: usize,
        tenant: Tenant,
        entry: (u64, FollowerIdx),
        wants: impl Fn() -> bool,
    ) {
        if !self.brokers[broker].queue.contains(entry) && wants() {
            self.wake(broker).queue.push(tenant, entry);
        }
    }

    pub(super) fn heard_at(&self, node: &NodeId) -> MonoTime {
        self.by_node
            .get(node)
            .map_or(MonoTime::ZERO, |it| self.brokers[*it].heard_at)
    }

    pub(super) fn retain(&mut self, is_led: impl Fn(u64) -> bool) {
        for broker in &mut self.brokers {
            broker.queue.retain(|(id, _)| is_led(*id));
        }
    }

    pub(super) fn wake(&mut self, index: usize) -> &mut Broker {
        let broker = &mut self.brokers[index];
        if !std::mem::replace(&mut broker.is_woken, true) {
            self.woken.push(index);
        }
        broker
    }
}

impl Leader {
    /// The state of the link to a broker changed.
    pub(crate) fn wake_queue(&mut self, node: &NodeId) {
        if let Some(&broker) = self.shipping.by_node.get(node) {
            self.shipping.wake(broker);
        }
    }

    pub(crate) fn handle_queue_timer(&mut self, node: &NodeId) {
        let broker = self.shipping.broker(node);
        self.shipping.wake(broker).has_timer = false;
    }

    pub(crate) fn has_woken_queue(&self) -> bool {
        !self.shipping.woken.is_empty()
    }

    /// The next broker there is something to send to.
    pub(crate) fn poll_queue(&mut self) -> Option<NodeId> {
        while let Some(index) = self.shipping.woken.pop() {
            let broker = &mut self.shipping.brokers[index];
            broker.is_woken = false;
            if broker.queue.has_work() {
                return Some(broker.node.clone());
            }
        }
        self.shipping.batches.end_turn();
        self.shipping.streamed.end_turn();
        None
    }

    /// The broker cannot be dialled before `at`.
    pub(crate) fn retry_queue<H: Host>(&mut self, cx: &mut Context<H>, node: NodeId, at: MonoTime) {
        let broker = self.shipping.broker(&node);
        if !std::mem::replace(&mut self.shipping.brokers[broker].has_timer, true) {
            cx.timers.push(at, Timer::ReplicationQueue { node });
        }
    }

    /// The next shard and follower in the queue of a broker whose link is up, as long as that has room.
    #[inline]
    pub(super) fn poll_ready<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        broker: usize,
    ) -> Option<(u64, FollowerIdx)> {
        let timely_bytes = self.shipping.brokers[broker].window(cx).bytes();
        let window = cx.cap(timely_bytes.min(cx.settings.replication_window_bytes() as usize));
        if self.shipping.brokers[broker].queue.has_reads() {
            self.start_reads(cx, broker, window);
        }
        loop {
            let (id, follower) = self.shipping.brokers[broker].queue.pop(window)?;
            // The shard may have other followers by now.
            let followers = self.shards.get(id).map(|led| &led.followers);
            let at = followers.and_then(|all| all.get(usize::from(follower.0)));
            if at.is_some_and(|follower| follower.broker == broker) {
                return Some((id, follower));
            }
        }
    }

    fn start_reads<H: Host>(&mut self, cx: &mut Context<H>, broker: usize, window: Cap) {
        let queue = &mut self.shipping.brokers[broker].queue;
        // The other half is for other followers and for clients.
        let max_reads = SHIP_LANE_DISK_READS.max(cx.max_disk_reads() / 2);
        while let Some(id) = queue.pop_read(window, max_reads) {
            let Some(fetch) = self.shipping.fetches.get(id) else {
                return;
            };
            if let Some(led) = self.shards.get(fetch.origin.led) {
                cx.metrics.ship_disk_reads.inc();
                let reader = Reader::Leader { fetch: id };
                cx.read_disk(&led.shard, fetch.log, fetch.from, fetch.max_bytes, reader);
            } else {
                self.shipping.fetches.remove(id);
                queue.read_ended(0);
            }
        }
    }

    /// The request that a shard's machine wants to send to a follower, unless it has none or must read the disk first.
    pub(super) fn next_request<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        broker: usize,
        (id, follower): (u64, FollowerIdx),
    ) -> Option<Prepared> {
        let led = self.shards.get_mut(id)?;
        let is_paced = cx.mono < led.paced_until;
        let machine = led
            .machine
            .as_mut()
            .filter(|it| !(is_paced && it.is_filling(follower)));
        let next =
            machine.and_then(|it| it.next_request(follower, cx.mono, &*cx.settings.rebuilds));
        let Some((log, next)) = next else {
            led.arm_timer(cx, id);
            if led
                .machine
                .as_ref()
                .is_some_and(|it| it.violation().is_some())
            {
                self.carry_out(cx, id);
            }
            return None;
        };
        let origin = Origin {
            led: id,
            tenant: led.tenant,
            epoch: led.epoch,
            follower,
            log,
            id: next.id,
            broker,
            asked_at: cx.lease_time(),
            start: self.shipping.brokers[broker].window(cx).start(cx.mono),
        };
        let request = self.prepare(cx, origin, next.request);
        if let Some(led) = self.shards.get_mut(id) {
            if led
                .machine
                .as_ref()
                .is_some_and(|it| it.wants(follower, cx.mono))
            {
                // It has more, after the others.
                self.shipping.brokers[broker]
                    .queue
                    .push(led.tenant, (id, follower));
            } else if request.is_none() {
                // Otherwise the answer sets the timer.
                led.arm_timer(cx, id);
            }
        }
        request
    }

    fn prepare<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        origin: Origin,
        wanted: Request,
    ) -> Option<Prepared> {
        let body = match wanted {
            Request::Fetch {
                from,
                max_bytes,
                max_records,
            } => {
                let broker = &mut self.shipping.brokers[origin.broker];
                let capacity = broker.window(cx).capacity();
                let fetch = Fetch {
                    log: self.shards.get(origin.led)?.log(origin.log)?,
                    origin,
                    from: from.0,
                    max_bytes: broker.queue.share_of(capacity).min(max_bytes as usize),
                    max_records: max_records as usize,
                };
                return self.fetch(cx, fetch);
            }
            Request::Probe { at } => {
                let takes_marks = self
                    .machine(origin.led, origin.epoch)?
                    .takes_marks(origin.follower, origin.log);
                let marks = takes_marks.then(|| marks_of(&ReadBatch::default()));
                ReplicateBody::records(at.0, Payloads::empty().with_marks(marks))
            }
            Request::Bootstrap { base: at } => ReplicateBody::Bootstrap { base_offset: at.0 },
            Request::Rebuild { base: at } => ReplicateBody::Rebuild { base_offset: at.0 },
            Request::Trim { base: at } => ReplicateBody::Trim { base_offset: at.0 },
            Request::Status { confirm } => ReplicateBody::Status { confirm },
        };
        self.send(origin, body)
    }

    /// Takes the batch another follower got, or recent commits, or queues a read from the disk.
    fn fetch<H: Host>(&mut self, cx: &mut Context<H>, fetch: Fetch) -> Option<Prepared> {
        let recent = self.shipping.batches.get(fetch.log, fetch.from);
        // A read may end a record beyond its limit.
        let fits = |batch: &Batch| {
            let records = batch.payloads.len();
            records <= fetch.max_records
                && (records == 1 || batch.payloads.total_payload_bytes() <= 2 * fetch.max_bytes)
        };
        // Records that have lingered went to the in-sync replica one commit at a time. One small batch of them all costs
        // less than a request for each.
        let is_fragment = |batch: &Batch| {
            let end = fetch.from + batch.payloads.len() as u64;
            let max_bytes = MAX_SHARED_BATCH_BYTES as usize;
            end < cx.storage.durable_tail(fetch.log)
                && cx
                    .storage
                    .is_newest_within(fetch.log, fetch.from, max_bytes)
        };
        if let Some(batch) = recent.filter(|batch| fits(batch) && !is_fragment(batch)) {
            return self.send_batch(cx, fetch, Ok(batch));
        }
        if let Some(read) = cx
            .storage
            .read_recent(fetch.log, fetch.from, fetch.max_bytes)
        {
            return self.send_read(cx, fetch, Ok(read));
        }
        self.shipping.brokers[fetch.origin.broker]
            .queue
            .push_read(fetch.origin.tenant, self.shipping.fetches.insert(fetch));
        None
    }

    /// Ends a fetch from the disk. Returns the request that carries its records.
    pub(super) fn send_fetched<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        mut fetch: Fetch,
        read: ReadResult,
    ) -> Option<(NodeId, Outgoing)> {
        let broker = fetch.origin.broker;
        // The request is sent only now. The wait for the read shortens no lease, and says nothing about the follower.
        fetch.origin.asked_at = cx.lease_time();
        fetch.origin.start = self.shipping.brokers[broker].window(cx).start(cx.mono);
        let bytes = read.iter().flat_map(|it| &it.records).map(|it| it.len());
        self.shipping.wake(broker).queue.read_ended(bytes.sum());
        // What an earlier machine read may have been replaced since: it must not be kept for others.
        self.machine(fetch.origin.led, fetch.origin.epoch)?;
        // It left the queue while it waited. Without this the next fetch would wait for an answer.
        let entry = (fetch.origin.led, fetch.origin.follower);
        self.shipping
            .enqueue(broker, fetch.origin.tenant, entry, || true);
        let request = self.send_read(cx, fetch, read)?;
        Some((
            self.shipping.brokers[broker].node.clone(),
            self.frame_alone(request),
        ))
    }

    fn send_read<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        of: Fetch,
        read: ReadResult,
    ) -> Option<Prepared> {
        let batch = match read {
            Ok(mut read) if read.first_offset == of.from && !read.records.is_empty() => {
                read.records.truncate(of.max_records);
                Batch::of(of.origin.log, &read, &mut self.shipping.buffer).map_err(|error| {
                    internal_fault(
                        &cx.metrics,
                        format_args!("records of a log do not fit a batch: {error}"),
                    );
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
    ) -> Option<Prepared> {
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
            self.carry_out(cx, origin.led);
            return None;
        }
        let Batch { payloads, checksum } = match machine.takes_marks(origin.follower, origin.log) {
            true => batch.ok()?,
            false => batch.ok()?.for_older_follower(origin.log),
        };
        let bytes = payloads.total_payload_bytes();
        if is_filling {
            let rate = move_rate(&cx.routes);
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

    fn send(&mut self, origin: Origin, body: ReplicateBody) -> Option<Prepared> {
        let machine = self.machine(origin.led, origin.epoch)?;
        let body = machine.with_generations(origin.follower, origin.log, body);
        let body = machine.with_commit(origin.follower, origin.log, body);
        let bytes = (FRAME_HEAD_BYTES + body.wire_bytes()) as u64;
        self.shipping.brokers[origin.broker]
            .queue
            .sent(origin.tenant, bytes);
        Some(Prepared {
            origin,
            body,
            bytes,
        })
    }
}
