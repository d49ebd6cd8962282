//! Running subscriptions: a cursor each, reading the log at the subscriber's own pace.
//!
//! A slow subscriber costs a bounded buffer, holds up nobody and loses nothing. Three bounds are checked
//! before each read: the bytes queued on its stream, on its connection, and for its tenant ([`EventMemory`]).

mod reclaim;

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::auth::{Denial, Grant};
use felix_uring_catalog::{NameMap, NameSet};
use felix_uring_machines::MonoTime;
use felix_uring_machines::cache::watch::{Held, WatchFilter};
use felix_uring_machines::client_session::{
    EventStreamEnd, event_stream_end, resume_allowance, watch_end,
};
use felix_uring_machines::quota::Direction;
use felix_uring_machines::scheduler::Activity;
use felix_uring_machines::shares::{Pool, Queues, Tenant};
use felix_uring_machines::subscription::{
    Delivery, EndReason, Ended, Subscription, SubscriptionLimits, SubscriptionStep,
};
use felix_uring_protocol::ids::{Generation, Offset, ShardId};
use felix_uring_protocol::limits::SNAPSHOT_KEYS_PER_CORE;
use felix_uring_protocol::wire::client::answers::{ErrorAnswer, SubscriptionLagged};
use felix_uring_protocol::wire::client::messages::SubscriptionEnded;
use felix_uring_protocol::wire::client::{Answer, ClientOffer, Features, Flags, encode_message};

use super::access::refusal_of;
use super::auth::Identity;
use super::events::{EventMemory, Share};
use super::requests::owner_of;
use super::stream::send;
use crate::event_loop::context::{
    ClientSubscribe, Context, EventChunk, EventFields, Failure, Listing, Read, ReadRequest,
    Request, Slots, Throttled, Waiter, WatchRead, Work,
};
use crate::event_loop::host::{Host, Network};
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::SubscriberEnd;
use crate::shared::lag::SubscriberCursor;
use crate::transport::{ConnId, StreamId, StreamMap};
pub(super) use reclaim::Among;

/// Subscribers without room that are looked at again in one turn.
const RECHECKS_PER_TURN: usize = 256;
/// Encoding this many changes for a watcher takes about the scheduler's latency goal.
const MANY_CHANGES: u64 = 1024;
const FEW_CHANGES: u64 = MANY_CHANGES / 2;

pub(super) struct Subscriber {
    /// As the client knows it.
    pub id: u64,
    pub events: (ConnId, StreamId),
    pub offer: ClientOffer,
    pub shard: Arc<ShardId>,
    pub core: u16,
    pub grant: Option<Arc<Grant>>,
    pub identity: Option<Rc<Identity>>,
    pub remote: std::net::SocketAddr,
    pub cursor: Subscription,
    pub watch: Option<Box<Watch>>,
    /// Unique on this broker, like that of its connection.
    pub serial: u64,
    pub connection: u64,
    pub since: MonoTime,
    /// When it started or was last sent an event.
    pub active_at: MonoTime,
    /// Its client would close it in silence, and resumes it after a move.
    pub is_reclaimable: bool,
    /// The request id of the read in flight.
    pub read: Option<u64>,
    pub waits_for_room: bool,
    pub share: Share,
}

/// What makes a subscription the watch of a cache.
pub(super) struct Watch {
    filter: WatchFilter,
    /// Current values that precede the changes, and how many of them have been sent.
    snapshot: Option<(Arc<[Held]>, usize)>,
    /// The most bytes of changes to read at once.
    step_bytes: usize,
}

impl Watch {
    pub(super) fn new(filter: WatchFilter, snapshot: Option<Arc<[Held]>>) -> Self {
        let snapshot = snapshot.filter(|it| !it.is_empty()).map(|it| (it, 0));
        Self {
            filter,
            snapshot,
            step_bytes: 0,
        }
    }

    /// Each change becomes a JSON event, so the size of a read follows the number of changes that the last one brought.
    fn adapt_step(&mut self, changes: u64, limits: SubscriptionLimits) {
        let last = self.step_bytes.max(limits.held_back_batch_bytes);
        self.step_bytes = match changes {
            0..FEW_CHANGES => limits.batch_bytes.min(2 * last),
            FEW_CHANGES..MANY_CHANGES => last,
            MANY_CHANGES.. => 0,
        };
    }

    fn read(&self, from: u64, max_bytes: usize, limits: SubscriptionLimits) -> WatchRead {
        match self.snapshot.clone() {
            Some((snapshot, at)) => WatchRead::Values { snapshot, at },
            None => WatchRead::Changes {
                filter: self.filter.clone(),
                from,
                max_bytes: max_bytes.min(self.step_bytes.max(limits.held_back_batch_bytes)),
            },
        }
    }
}

#[derive(Default)]
pub(crate) struct Subscriptions {
    /// Subscribe requests that wait for the bounds of their log.
    starting: usize,
    /// Starting and running ones, by their weight.
    counted: Pool,
    memory: EventMemory,
    /// Those that were sent something in this turn.
    sent: Vec<u64>,
    running: Slots<Subscriber>,
    by_stream: NameMap<ConnId, StreamMap<u64>>,
    reads: Queues<(u64, Result<Read, Failure>)>,
    /// Those with something to read and no room for it.
    waiting: VecDeque<u64>,
    /// How many of them have not been looked at since there last may have been room.
    unchecked: usize,
    may_have_room: bool,
    /// Those that wait for their tenant's rate.
    throttled: NameSet<u64>,
    /// How many of `reads` are of subscribers that lag.
    replays: u64,
    opened: u64,
    /// Of the snapshots that are still being sent.
    snapshot_keys: Pool,
    reclaims: reclaim::Reclaims,
}

impl Subscriptions {
    pub(crate) fn len(&self) -> usize {
        self.starting + self.running.len()
    }

    pub(crate) fn waiting_for_room(&self) -> usize {
        self.waiting.len()
    }

    pub(crate) fn cursors(&self, cx: &Context<impl Host>) -> Vec<SubscriberCursor> {
        let cursor = |it: &Subscriber| SubscriberCursor {
            shard: Arc::clone(&it.shard),
            grant: it.grant.clone(),
            address: it.remote,
            offset: it.cursor.next_offset().0,
            queued_bytes: cx.pump.queued_bytes(it.events.0, it.events.1),
        };
        self.of_streams().map(cursor).collect()
    }

    fn of_streams(&self) -> impl Iterator<Item = &Subscriber> {
        self.running.values().filter(|it| it.watch.is_none())
    }

    /// Adds this core's subscribers to a list for an operator.
    pub(crate) fn list(&self, cx: &Context<impl Host>, listing: &mut Listing) {
        let mut found: Vec<_> = self
            .of_streams()
            .filter(|it| it.is_wanted(listing))
            .collect();
        if found.len() > listing.limit {
            found.select_nth_unstable_by(listing.limit, |a, b| a.place().cmp(&b.place()));
            found.truncate(listing.limit + 1);
        }
        listing.rows.extend(
            found
                .into_iter()
                .map(|it| (Arc::clone(&it.shard), it.inspected(cx))),
        );
        listing.rows.sort_by(|a, b| a.1.place.cmp(&b.1.place));
        listing.rows.truncate(listing.limit + 1);
    }

    /// Counts a subscription that starts, unless its tenant holds its share.
    pub(super) fn try_start(
        &mut self,
        cx: &Context<impl Host>,
        request: &ClientSubscribe,
        may_resume: bool,
    ) -> bool {
        let mut limit = cx.settings.max_subscriptions;
        if may_resume && self.reclaims.disturbed.contains(&request.origin.0) {
            limit += resume_allowance(limit);
        }
        let has_room = self.counted.has_room(request.tenant, cx.cap(limit));
        if has_room {
            self.starting += 1;
            self.counted.take(request.tenant, request.weight);
        }
        has_room
    }

    pub(super) fn end_starting(&mut self, request: &ClientSubscribe) {
        self.starting -= 1;
        self.counted.release(request.tenant, request.weight);
    }

    pub(super) fn has_room_for_snapshot(
        &self,
        cx: &Context<impl Host>,
        tenant: Tenant,
        keys: usize,
    ) -> bool {
        self.snapshot_keys
            .fits(tenant, keys, cx.cap(SNAPSHOT_KEYS_PER_CORE))
    }

    pub(crate) fn has_work(&self, cx: &Context<impl Host>) -> bool {
        cx.has_runnable(&self.reads)
            || self.unchecked > 0
            || self.may_have_room && !self.waiting.is_empty()
    }

    pub(super) fn insert(&mut self, cx: &mut Context<impl Host>, mut subscriber: Subscriber) {
        self.opened += 1;
        subscriber.serial = self.opened * u64::from(cx.settings.cores) + u64::from(cx.index);
        let tenant = subscriber.share.tenant;
        self.counted.take(tenant, subscriber.share.weight);
        self.snapshot_keys.take(tenant, subscriber.snapshot_keys());
        let (conn, stream) = subscriber.events;
        let token = self.running.insert(subscriber);
        let streams = self.by_stream.entry(conn).or_default();
        streams.insert(stream, token);
        cx.metrics.subscriptions_opened.inc();
        cx.metrics.subscriptions.add(1);
        self.step(cx, token);
    }

    pub(crate) fn handle_read(
        &mut self,
        cx: &mut Context<impl Host>,
        token: u64,
        read: Result<Read, Failure>,
    ) {
        let Some(subscriber) = self.running.get_mut(token) else {
            return;
        };
        let (conn, share) = (subscriber.events.0, &mut subscriber.share);
        if let Ok(Read::Events { chunk, .. }) = &read {
            share.needed = chunk.payload_bytes();
            if !self.memory.try_reserve(cx, conn, share, share.needed) {
                subscriber.read = None;
                subscriber.cursor.cancel_fetch();
                return self.step(cx, token);
            }
        }
        share.needed = 0;
        self.replays += u64::from(is_replay(&read));
        self.reads.push(share.tenant, (token, read));
    }

    /// Call after the flush: what has left is no longer counted.
    pub(super) fn recount_sent(&mut self, cx: &Context<impl Host>) {
        for token in self.sent.drain(..) {
            if let Some(it) = self.running.get_mut(token) {
                self.memory.recount(cx, it.events, &mut it.share);
            }
        }
    }

    /// What was queued on a stream of any kind has left.
    pub(crate) fn handle_drained(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
        stream: StreamId,
    ) {
        self.may_have_room = true;
        if let Some(&token) = self.by_stream.get(&conn).and_then(|it| it.get(&stream)) {
            self.step(cx, token);
        }
    }

    pub(super) fn handle_stream_stopped(
        &mut self,
        cx: &mut Context<impl Host>,
        id: (ConnId, StreamId),
    ) {
        if let Some(&token) = self.by_stream.get(&id.0).and_then(|it| it.get(&id.1)) {
            self.remove(cx, token, SubscriberEnd::StoppedByClient);
        }
    }

    pub(super) fn handle_closed(&mut self, cx: &mut Context<impl Host>, conn: ConnId) {
        self.reclaims.disturbed.remove(&conn);
        self.reclaims.further.remove(&conn);
        for (_, token) in self.by_stream.remove(&conn).unwrap_or_default() {
            self.remove(cx, token, SubscriberEnd::ConnectionLost);
        }
    }

    /// Tells the watchers where to resume, before their connections are closed.
    pub(super) fn end_watches(&mut self, cx: &mut Context<impl Host>) {
        let tokens = self.by_stream.values().flat_map(|it| it.values());
        for token in tokens.copied().collect::<Vec<_>>() {
            if let Some(it) = self.running.get_mut(token).filter(|it| it.watch.is_some()) {
                it.cursor.end(EndReason::Draining);
                self.step(cx, token);
            }
        }
    }

    pub(super) fn is_throttled(&self, token: u64) -> bool {
        self.throttled.contains(&token)
    }

    pub(super) fn release(&mut self, cx: &mut Context<impl Host>, token: u64) {
        self.throttled.remove(&token);
        if self
            .running
            .get_mut(token)
            .is_some_and(|it| it.read.is_none())
        {
            self.step(cx, token);
        }
    }

    /// Those of a connection, each with the token that opened it.
    pub(super) fn identities(
        &self,
        conn: ConnId,
    ) -> impl Iterator<Item = (u64, Rc<Identity>)> + '_ {
        let tokens = self
            .by_stream
            .get(&conn)
            .into_iter()
            .flat_map(|it| it.values());
        tokens.filter_map(|&token| Some((token, self.running.get(token)?.identity.clone()?)))
    }

    /// Ends one whose token has lapsed. A client that can follow a move is told where to resume before it is told
    /// why: the published clients then subscribe again with a new token, but give up after an error.
    pub(super) fn withdraw(&mut self, cx: &mut Context<impl Host>, token: u64, why: Denial) {
        let Some(it) = self.running.get(token) else {
            return;
        };
        if it.offer.features().contains(Features::SHARD_MOVED) {
            let moved = Ended {
                reason: EndReason::ShardMoved { owner: None },
                resume_from: it.cursor.next_offset(),
            };
            if let EventStreamEnd::Message(moved) = it.last_words(cx, &moved) {
                send(cx, it.events, moved.encode());
            }
        }
        let refusal = refusal_of(why, &it.offer);
        let error = Answer::from(ErrorAnswer::from(refusal.for_json(&it.offer)));
        send(cx, it.events, error.encode());
        // An error means that the stream is gone already.
        let _ = cx.pump.finish(it.events.0, it.events.1);
        self.remove(cx, token, SubscriberEnd::AccessEnded);
    }

    /// Room can appear without an event, as when a connection closes.
    pub(crate) fn housekeep(&mut self, cx: &mut Context<impl Host>) {
        self.memory.housekeep(cx);
        self.housekeep_reclaims(cx);
        self.may_have_room = true;
    }

    /// Once a turn: sends what was read and starts the next reads.
    pub(crate) fn advance(&mut self, cx: &mut Context<impl Host>) {
        self.recheck_waiting(cx);
        while let Some((token, read)) = self
            .reads
            .pop(|it| cx.start_slice(it, Activity::Delivering))
        {
            self.replays -= u64::from(is_replay(&read));
            self.send_read(cx, token, read);
        }
        cx.end_slice();
        cx.metrics.replays_waiting.set(self.replays);
    }

    fn recheck_waiting(&mut self, cx: &mut Context<impl Host>) {
        let begins = self.unchecked == 0 && self.may_have_room;
        if begins {
            self.unchecked = self.waiting.len();
        }
        // Those that go back to waiting now have queued nothing that could leave.
        let may_have_room = self.may_have_room && !begins;
        for _ in 0..self.unchecked.min(RECHECKS_PER_TURN) {
            self.unchecked -= 1;
            let Some(token) = self.waiting.pop_front() else {
                continue;
            };
            if let Some(subscriber) = self.running.get_mut(token) {
                subscriber.waits_for_room = false;
                self.step(cx, token);
            }
        }
        self.may_have_room = may_have_room;
    }

    fn send_read(&mut self, cx: &mut Context<impl Host>, token: u64, read: Result<Read, Failure>) {
        let Some(subscriber) = self.running.get_mut(token) else {
            return;
        };
        let (tenant, keys) = (subscriber.share.tenant, subscriber.snapshot_keys());
        subscriber.handle_read(cx, read);
        self.snapshot_keys
            .replace(tenant, keys, subscriber.snapshot_keys());
        self.memory.reserve(&mut subscriber.share, 0);
        self.sent.push(token);
        self.step(cx, token);
    }

    fn step(&mut self, cx: &mut Context<impl Host>, token: u64) {
        let Some(subscriber) = self.running.get_mut(token) else {
            return;
        };
        if let Some(end) = subscriber.cursor.completed_range_end() {
            subscriber.complete(cx, end);
            // The client has asked for this end.
            return self.remove(cx, token, SubscriberEnd::StoppedByClient);
        }
        let (conn, share) = (subscriber.events.0, &mut subscriber.share);
        let queued = self.memory.recount(cx, subscriber.events, share);
        let cursor = &mut subscriber.cursor;
        let meter = cx.meters.by_tenant.get(&subscriber.shard.tenant);
        let limited = meter.filter(|it| it.is_limited()).cloned();
        if let Some(meter) = limited.as_ref().filter(|_| subscriber.read.is_none())
            && !cursor.is_ending()
            && !meter.has_credit(Direction::Out, cx.mono)
        {
            if self.throttled.insert(token) {
                cx.throttle(meter, Direction::Out, Throttled::Subscription(token));
            }
            return;
        }
        // Small batches keep the waits of a throttled tenant short.
        let limits = cx.limits.subscriptions;
        let is_full = limited
            .is_some_and(|it| !it.covers_output(limits.batch_bytes as u64, cx.mono))
            || self.memory.is_held_back(cx, conn, share);
        cursor.set_held_back(is_full);
        cursor.on_untaken(queued);
        let mut next = cursor.poll_step();
        let reads = matches!(
            next,
            SubscriptionStep::Fetch { .. } | SubscriptionStep::AwaitRecords
        );
        if reads
            && subscriber.read.is_none()
            && !self.memory.try_reserve(cx, conn, share, share.needed)
        {
            cursor.cancel_fetch();
            next = SubscriptionStep::AwaitRoom;
        }
        let (Offset(from), max_bytes) = match next {
            SubscriptionStep::Fetch {
                from, max_bytes, ..
            } => (from, max_bytes),
            // The read waits at the log until there is something to bring.
            SubscriptionStep::AwaitRecords if is_full => {
                (cursor.next_offset(), limits.held_back_batch_bytes)
            }
            SubscriptionStep::AwaitRecords => (cursor.next_offset(), limits.batch_bytes),
            SubscriptionStep::AwaitRoom => {
                if !std::mem::replace(&mut subscriber.waits_for_room, true) {
                    self.waiting.push_back(token);
                    // What this turn queued leaves at its end, without an event if nothing holds it back.
                    self.may_have_room = true;
                }
                return;
            }
            SubscriptionStep::AwaitFetch | SubscriptionStep::Done => return,
            SubscriptionStep::Ended(ended) => {
                subscriber.finish(cx, &ended);
                return self.remove(cx, token, counted_as(&ended.reason));
            }
        };
        subscriber.read.get_or_insert_with(|| {
            let work = match &subscriber.watch {
                Some(watch) => Work::Watch(watch.read(from, max_bytes, limits)),
                None => Work::Read(ReadRequest::Records { from, max_bytes }),
            };
            let request = Request::new(Arc::clone(&subscriber.shard), Generation(0), work);
            cx.request(subscriber.core, request, Waiter::Subscription { token })
        });
    }

    fn remove(&mut self, cx: &mut Context<impl Host>, token: u64, why: SubscriberEnd) {
        let Some(subscriber) = self.running.remove(token) else {
            return;
        };
        if let Some(streams) = self.by_stream.get_mut(&subscriber.events.0) {
            streams.remove(&subscriber.events.1);
        }
        if let Some(id) = subscriber.read {
            cx.cancel(subscriber.core, &subscriber.shard, id);
        }
        self.throttled.remove(&token);
        let (keys, share) = (subscriber.snapshot_keys(), subscriber.share);
        self.snapshot_keys.release(share.tenant, keys);
        self.counted.release(share.tenant, share.weight);
        self.memory.end(cx, subscriber.events, share);
        cx.metrics.subscriptions.sub(1);
        cx.metrics.subscriptions_ended.inc(why);
    }
}

impl Subscriber {
    fn snapshot(&self) -> Option<&(Arc<[Held]>, usize)> {
        self.watch.as_ref()?.snapshot.as_ref()
    }

    fn snapshot_keys(&self) -> usize {
        self.snapshot().map_or(0, |(all, _)| all.len())
    }

    fn handle_read(&mut self, cx: &mut Context<impl Host>, read: Result<Read, Failure>) {
        self.read = None;
        let snapshot = self
            .watch
            .as_mut()
            .map(|it| &mut it.snapshot)
            .filter(|it| it.is_some());
        if let (Some(snapshot), Ok(Read::Events { chunk, .. })) = (snapshot, &read) {
            let sent = chunk.next_offset() as usize;
            *snapshot = snapshot
                .take()
                .map(|(all, _)| (all, sent))
                .filter(|(all, _)| sent < all.len());
            self.cursor.on_sent(chunk.payload_bytes());
            return self.deliver(cx, chunk, 0);
        }
        match read {
            // It resumes with what it has missed, and is then told that it gets the current values instead.
            Ok(Read::Trimmed { .. }) if self.watch.is_some() => self.cursor.end(EndReason::Lagged),
            Ok(Read::Events {
                chunk,
                readable_end,
            }) => {
                let chunk = match self.cursor.range_end() {
                    Some(Offset(end)) if end < chunk.next_offset() => Arc::new(chunk.below(end)),
                    _ => chunk,
                };
                self.cursor.on_readable(Offset(readable_end));
                if let Some(watch) = &mut self.watch {
                    watch.adapt_step(chunk.records(), cx.limits.subscriptions);
                }
                // A read that had waited was not a fetch yet.
                let _ = self.cursor.poll_step();
                let range = Offset(chunk.first_offset())..Offset(chunk.next_offset());
                match self.cursor.on_records(range, chunk.payload_bytes()) {
                    Delivery::Send { skipped_before } if chunk.records() == 0 => {
                        let offsets = chunk.next_offset() - chunk.first_offset();
                        self.cursor.on_no_events(skipped_before + offsets)
                    }
                    Delivery::Send { skipped_before } => self.deliver(cx, &chunk, skipped_before),
                    Delivery::Discard => internal_fault(
                        &cx.metrics,
                        "a subscription has read records that it did not ask for",
                    ),
                }
            }
            Ok(Read::Trimmed { base, .. }) => self.cursor.on_trimmed(Offset(base)),
            Err(Failure::Moved) => self.cursor.end(match cx.routes.shard(&self.shard) {
                Some(_) => EndReason::ShardMoved { owner: None },
                None => EndReason::StreamDeleted,
            }),
            Ok(Read::Bounds { .. } | Read::Batch(_)) => self.cursor.end(EndReason::StorageFailed),
            Err(why) => {
                tracing::warn!(shard = %self.shard, ?why, "a subscription ends: its log cannot be read");
                self.cursor.end(EndReason::StorageFailed);
            }
        }
    }

    fn deliver(&mut self, cx: &mut Context<impl Host>, chunk: &EventChunk, skipped_before: u64) {
        let ((conn, events), offer) = (self.events, self.offer);
        self.active_at = cx.mono;
        cx.metrics.delivered_records.add(chunk.records());
        cx.metrics.delivered_bytes.add(chunk.payload_bytes() as u64);
        let reads = |flag| self.watch.is_none() && offer.may_send(flag);
        let fields = EventFields {
            offsets: reads(Flags::EVENT_OFFSETS),
            times: reads(Flags::EVENT_TIMES),
            publishers: reads(Flags::EVENT_PUBLISHER),
        };
        let tells_gap = skipped_before != 0 && fields.offsets && reads(Flags::EVENT_SKIPPED);
        let frame = match tells_gap {
            true => chunk.frame_after_gap(fields, skipped_before),
            false => chunk.frame(fields),
        };
        let parts = match frame {
            Ok(parts) if parts.is_empty() => return,
            Ok(parts) => parts,
            Err(error) => {
                internal_fault(
                    &cx.metrics,
                    format_args!("an event batch cannot be encoded: {error}"),
                );
                return self.cursor.end(EndReason::StorageFailed);
            }
        };
        let frame_bytes: usize = parts.iter().map(bytes::Bytes::len).sum();
        cx.metrics.client_frames_out.inc();
        cx.metrics.client_bytes_out.add(frame_bytes as u64);
        cx.charge_events(&self.shard, self.connection, frame_bytes as u64);
        // Fails when the stream or the connection has ended, which follows as an event of its own.
        let _ = cx.pump.send_parts(conn, events, parts.iter().cloned());
    }

    fn last_words(&self, cx: &Context<impl Host>, ended: &Ended) -> EventStreamEnd {
        let route = cx.routes.shard(&self.shard);
        let generation = route.map_or(0, |route| route.generation.0);
        let owner = route.map(|route| owner_of(&cx.routes, route));
        // Values go by ascending version, so the changes from the next one on include all that is missing.
        let resume_from = self
            .snapshot()
            .map_or(ended.resume_from, |(all, at)| Offset(all[*at].0));
        let ended = Ended {
            resume_from,
            ..ended.clone()
        };
        // A client that names an end reads this message, whatever features it has offered.
        if ended.reason == EndReason::Lagged && self.cursor.range_end().is_some() {
            return EventStreamEnd::Message(Answer::from(SubscriptionLagged {
                subscription_id: self.id,
                resume_from: resume_from.0,
            }));
        }
        match self.watch {
            Some(_) => watch_end(self.id, &ended, owner, generation, &self.offer),
            None => event_stream_end(self.id, &ended, owner, generation, &self.offer),
        }
    }

    /// Tells the client that it has every event below `end`, and ends its stream.
    fn complete(&self, cx: &mut Context<impl Host>, end: Offset) {
        send(
            cx,
            self.events,
            encode_message(&SubscriptionEnded {
                subscription_id: self.id,
                end: end.0,
            }),
        );
        // An error means that the stream is gone already.
        let _ = cx.pump.finish(self.events.0, self.events.1);
    }

    /// Tells the client why the subscription ends, and ends its stream.
    fn finish(&self, cx: &mut Context<impl Host>, ended: &Ended) {
        let (conn, stream) = self.events;
        // An error means that the stream or its connection is gone, which ends it as well.
        match self.last_words(cx, ended) {
            EventStreamEnd::Message(message) => {
                send(cx, self.events, message.encode());
                let _ = cx.pump.finish(conn, stream);
            }
            EventStreamEnd::Reset => drop(cx.pump.reset(conn, stream, 0)),
            EventStreamEnd::WithConnection => {}
        }
    }
}

/// Whether the log has more for the subscriber than this read has brought.
fn is_replay(read: &Result<Read, Failure>) -> bool {
    matches!(read, Ok(Read::Events { chunk, readable_end }) if chunk.next_offset() < *readable_end)
}

fn counted_as(reason: &EndReason) -> SubscriberEnd {
    match reason {
        EndReason::ShardMoved { .. } => SubscriberEnd::ShardMoved,
        EndReason::StreamDeleted => SubscriberEnd::StreamDeleted,
        EndReason::Lagged => SubscriberEnd::TooSlow,
        EndReason::Draining => SubscriberEnd::Draining,
        EndReason::StoppedByClient => SubscriberEnd::StoppedByClient,
        EndReason::StorageFailed => SubscriberEnd::Storage,
    }
}
