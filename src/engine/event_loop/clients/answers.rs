//! Requests whose answers carry stored data: each reserves room, waits if there is none, and is answered in a slice.
//!
//! A request first goes to its shard with the usual room. If its answer is larger, the shard changes nothing and names
//! the size. The request is then parked at its connection until that much can be reserved, and sent again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use felix_uring_machines::client_session::{LargeAnswer, Requested};
use felix_uring_machines::quota::Direction;
use felix_uring_machines::scheduler::Activity;
use felix_uring_machines::shares::{Queues, Tenant};
use felix_uring_protocol::limits::{Limit, MAX_CLIENT_FRAME_BYTES, USUAL_ANSWER_BYTES};
use felix_uring_protocol::wire::client::{Answer, EncodeError, ErrorCode, Refusal};

use super::cache::FoundValue;
use super::stream::{Stream, send};
use super::{Clients, Router};
use crate::event_loop::context::{
    ClientCache, ClientGroup, ClientQuery, Context, Failure, Query, Room, Throttled,
};
use crate::event_loop::host::Host;
use crate::transport::{ConnId, StreamId};

/// Parked requests are refused when none of their connection has found room for this long.
const MAX_WAIT: Duration = Duration::from_secs(10);
/// Of one connection. Streams that are reset leave theirs behind, so the limits of streams do not bound them.
const MAX_PARKED: usize = 16_384;

pub(super) enum Parked {
    Cache(Box<ClientCache>),
    Query(Box<ClientQuery>),
    Group(Box<ClientGroup>),
}

/// The end of a request: its stream, its class, the bytes it has in flight, and its reservation.
pub(super) struct Ending {
    pub origin: (ConnId, StreamId),
    pub class: Requested,
    pub bytes: usize,
    pub room: Room,
    /// Whether the request had to pass the tenant's rate out, so that its answer is charged to that rate.
    pub is_paced: bool,
}

impl ClientCache {
    pub(super) fn take_ending(&mut self) -> Ending {
        // A delete returns the old value, and passes the rate only to get room for a large one.
        let is_paced = !self.op.is_write() || self.room.is_large();
        Ending {
            origin: self.origin,
            class: self.class,
            bytes: self.bytes,
            room: std::mem::take(&mut self.room),
            is_paced,
        }
    }
}

impl Parked {
    fn origin(&self) -> (ConnId, StreamId) {
        match self {
            Self::Cache(it) => it.origin,
            Self::Query(it) => it.origin,
            Self::Group(it) => it.origin,
        }
    }

    fn room(&mut self) -> &mut Room {
        match self {
            Self::Cache(it) => &mut it.room,
            Self::Query(it) => &mut it.room,
            Self::Group(it) => &mut it.room,
        }
    }

    pub(super) fn ending(self) -> Ending {
        match self {
            Self::Cache(mut request) => request.take_ending(),
            Self::Query(request) => Ending {
                origin: request.origin,
                class: Requested::OneShotAtLeader,
                bytes: request.bytes,
                is_paced: matches!(request.query, Query::State(..) | Query::Read(_)),
                room: request.room,
            },
            Self::Group(request) => Ending {
                origin: request.origin,
                class: request.class,
                bytes: 0,
                is_paced: request.op.task.is_poll() || request.room.is_large(),
                room: request.room,
            },
        }
    }
}

/// What of one connection waits for room.
#[derive(Default)]
pub(super) struct Waiting {
    /// With the bytes that each needs.
    parked: VecDeque<(Parked, usize)>,
    moved_at: Option<Instant>,
    credit: Credit,
    /// Streams that are not read meanwhile.
    streams: Vec<StreamId>,
}

/// Where the first parked request of a connection stands with its tenant's rate out.
#[derive(Default, Clone, Copy, PartialEq, Eq)]
enum Credit {
    #[default]
    NotRequested,
    Awaited,
    Granted,
}

impl Waiting {
    /// The rate allows the first parked request.
    pub(super) fn release(&mut self, now: Instant) {
        (self.credit, self.moved_at) = (Credit::Granted, Some(now));
    }

    fn is_empty(&self) -> bool {
        self.parked.is_empty() && self.streams.is_empty()
    }
}

#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each answer an allocation"
)]
pub(super) enum Unsent {
    Whole(Result<Answer, Refusal>),
    Value(FoundValue),
    Begun(LargeAnswer),
}

#[derive(Default)]
pub(super) struct Answers {
    /// The connections of which something waits.
    waiting: VecDeque<ConnId>,
    unsent: Queues<(Tenant, Ending, Unsent)>,
}

impl<H: Host> Stream<'_, H> {
    /// Reserves `likely` bytes if there is room for them now, and the usual room otherwise.
    pub(super) fn reserve(&mut self, likely: usize) -> Room {
        let (conn, tenant) = (self.id.0, self.conn.usage.tenant);
        let meter = self.state.quota.meter.as_ref();
        let is_granted = likely > USUAL_ANSWER_BYTES
            && self.conn.waiting.parked.is_empty()
            && self.cx.has_room_for_large_answer(conn, tenant)
            && meter.is_none_or(|it| self.cx.is_within_rate(it, tenant, likely));
        let bytes = if is_granted {
            likely
        } else {
            USUAL_ANSWER_BYTES
        };
        self.cx.reserve_room(conn, tenant, bytes)
    }

    /// Sends an answer without queueing it in the session, which would allocate for an idle stream.
    fn answer_with(&mut self, frame: Result<Bytes, EncodeError>) {
        if self.state.session.can_answer() {
            let bytes = frame.as_ref().map_or(0, Bytes::len);
            self.cx.count_unread(self.id, self.conn.usage.tenant, bytes);
            send(self.cx, self.id, frame);
        }
        self.state.session.on_answered();
    }

    /// The stream is read again when its connection has room.
    pub(super) fn wait_for_room(&mut self) {
        let stream = self.id.1;
        if !self.conn.waiting.streams.contains(&stream) {
            self.list_waiting().streams.push(stream);
        }
    }

    fn list_waiting(&mut self) -> &mut Waiting {
        if self.conn.waiting.is_empty() {
            self.shared.answers.waiting.push_back(self.id.0);
        }
        &mut self.conn.waiting
    }

    pub(super) fn park(&mut self, mut request: Parked, bytes: usize) {
        self.cx.release_room(std::mem::take(request.room()));
        let (now, bytes) = (self.cx.now, bytes.min(MAX_CLIENT_FRAME_BYTES as usize));
        let waiting = self.list_waiting();
        if waiting.parked.is_empty() {
            waiting.moved_at = Some(now);
        }
        waiting.parked.push_back((request, bytes));
    }

    /// Returns the request if it cannot be sent.
    fn send_again(
        &mut self,
        router: &mut Router<'_>,
        request: Parked,
    ) -> Option<(Parked, Refusal)> {
        let routes = Arc::clone(&self.cx.routes);
        match request {
            Parked::Cache(it) => return self.send_cache_again(router, &routes, it),
            Parked::Query(it) => super::at_leader::ask_again(self.cx, it),
            Parked::Group(it) => self.send_group(it),
        }
        None
    }
}

impl Clients {
    /// The answer of a request needs `bytes`, which is more than it has reserved.
    pub(super) fn park(&mut self, cx: &mut Context<impl Host>, request: Parked, bytes: usize) {
        let origin = request.origin();
        let conn = self.conns.get(&origin.0);
        if conn.is_some_and(|(it, streams)| {
            it.waiting.parked.len() < MAX_PARKED && streams.contains_key(&origin.1)
        }) {
            self.with_stream(cx, origin, |stream| stream.park(request, bytes));
        } else {
            self.refuse_parked(cx, request);
        }
    }

    fn refuse_parked(&mut self, cx: &mut Context<impl Host>, request: Parked) {
        let refusal = Failure::Full(Limit::QueuedBytes).to_client(false);
        self.end_request(cx, request.ending(), Err(refusal));
    }

    pub(super) fn end_request(
        &mut self,
        cx: &mut Context<impl Host>,
        ending: Ending,
        result: Result<Answer, Refusal>,
    ) {
        self.end_request_with(cx, ending, Unsent::Whole(result));
    }

    /// Answers now if the tenant has time left, and in a later turn otherwise.
    pub(super) fn end_request_with(
        &mut self,
        cx: &mut Context<impl Host>,
        ending: Ending,
        answer: Unsent,
    ) {
        let Some(tenant) = self.conns.get(&ending.origin.0).map(|it| it.0.usage.tenant) else {
            return cx.release_room(ending.room);
        };
        let unsent = &mut self.shared.answers.unsent;
        match !unsent.holds(tenant) && cx.continue_slice(tenant, Activity::Answering, 0) {
            true => self.send_answer(cx, tenant, ending, answer),
            false => unsent.push(tenant, (tenant, ending, answer)),
        }
    }

    /// Sends an answer, or takes one step in encoding a large one.
    fn send_answer(
        &mut self,
        cx: &mut Context<impl Host>,
        tenant: Tenant,
        ending: Ending,
        mut unsent: Unsent,
    ) {
        if let Unsent::Value(found) = unsent {
            let value_bytes = found.value_bytes();
            if !LargeAnswer::takes_steps(value_bytes) {
                self.respond_to(cx, &ending, |stream| {
                    stream.state.usage.value_bytes = value_bytes;
                    stream.answer_with(found.encode());
                });
                return cx.release_room(ending.room);
            }
            self.with_stream(cx, ending.origin, |stream| {
                stream.state.usage.value_bytes = value_bytes
            });
            unsent = Unsent::Whole(Ok(found.into_answer()));
        }
        if let Unsent::Whole(Ok(answer)) = &mut unsent {
            match LargeAnswer::take_from(answer) {
                Some(Ok(large)) => unsent = Unsent::Begun(large),
                Some(Err(error)) => {
                    unsent = Unsent::Whole(Err(Refusal::new(
                        ErrorCode::LimitExceeded,
                        error.to_string(),
                    )))
                }
                None => {}
            }
        }
        match unsent {
            Unsent::Whole(Ok(answer)) => {
                let frame = match answer {
                    Answer::CacheOk(stored) => stored.encode(),
                    other => other.encode(),
                };
                self.respond_to(cx, &ending, |stream| stream.answer_with(frame))
            }
            Unsent::Value(_) => unreachable!("it is sent or converted above"),
            Unsent::Whole(Err(refusal)) => {
                self.respond_to(cx, &ending, |stream| stream.refuse(ending.class, refusal))
            }
            Unsent::Begun(mut large) => match large.step() {
                Some(frame) => self.respond_to(cx, &ending, |stream| stream.answer_with(Ok(frame))),
                // It keeps its place, so that the answers of a stream keep their order.
                None => {
                    return self
                        .shared
                        .answers
                        .unsent
                        .push_front(tenant, (tenant, ending, Unsent::Begun(large)));
                }
            },
        }
        cx.release_room(ending.room);
    }

    /// Answers on the request's stream, and charges the answer to the tenant's rate if the request is paced by it.
    fn respond_to<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        ending: &Ending,
        answer: impl FnOnce(&mut Stream<'_, H>),
    ) {
        self.respond(cx, ending.origin, ending.bytes, |stream| {
            let sent_before = stream.cx.metrics.client_bytes_out.get();
            answer(stream);
            stream.run_actions();
            if ending.is_paced {
                let sent = stream.cx.metrics.client_bytes_out.get() - sent_before;
                stream.charge(Direction::Out, sent);
            }
        });
    }

    /// Once a turn: sends the answers that have waited for a slice.
    pub(crate) fn send_answers(&mut self, cx: &mut Context<impl Host>) {
        while let Some((tenant, ending, unsent)) = self
            .shared
            .answers
            .unsent
            .pop(|it| cx.start_slice(it, Activity::Answering))
        {
            self.send_answer(cx, tenant, ending, unsent);
        }
        cx.end_slice();
    }

    pub(super) fn has_answers_to_send(&self, cx: &Context<impl Host>) -> bool {
        cx.has_runnable(&self.shared.answers.unsent)
    }

    pub(crate) fn unsent_answers(&self) -> usize {
        self.shared.answers.unsent.len()
    }

    /// Call after the flush: what has waited for room goes on, a request of each connection in turn. True if one did.
    pub(crate) fn use_room<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        mut router: Router<'_>,
    ) -> bool {
        let mut served = Vec::new();
        for _ in 0..self.shared.answers.waiting.len() {
            let conn = self.shared.answers.waiting.pop_front();
            let Some((conn, (client, streams))) =
                conn.and_then(|it| Some((it, self.conns.get_mut(&it)?)))
            else {
                continue;
            };
            let (tenant, waiting) = (client.usage.tenant, &mut client.waiting);
            if !waiting.streams.is_empty() && self.shared.usage.has_room(cx, conn, tenant) {
                cx.read_again
                    .extend(waiting.streams.drain(..).map(|it| (conn, it)));
            }
            let has_room = !waiting.parked.is_empty() && cx.has_room_for_large_answer(conn, tenant);
            if let (true, Credit::NotRequested, Some((request, bytes))) =
                (has_room, waiting.credit, waiting.parked.front())
            {
                let stream = streams.get(&request.origin().1);
                let meter = stream.and_then(|it| it.quota.meter.as_ref());
                if let Some(meter) = meter.filter(|it| !cx.is_within_rate(it, tenant, *bytes)) {
                    waiting.credit = Credit::Awaited;
                    let waiter = Throttled::Answer(conn, *bytes as u64);
                    cx.throttle(meter, Direction::Out, waiter);
                }
            }
            let is_late = waiting.moved_at.is_some_and(|at| cx.now >= at + MAX_WAIT);
            if has_room {
                waiting.moved_at = Some(cx.now);
            }
            // A rate only slows requests down, so none is refused for the time that it waits for credit.
            let next = ((has_room || is_late) && waiting.credit != Credit::Awaited)
                .then(|| waiting.parked.pop_front())
                .flatten();
            if next.is_some() {
                waiting.credit = Credit::NotRequested;
            }
            let stays = !waiting.is_empty();
            match next {
                Some((request, bytes)) => served.push((
                    request,
                    has_room.then(|| cx.reserve_room(conn, tenant, bytes)),
                    stays,
                )),
                None if stays => self.shared.answers.waiting.push_back(conn),
                None => {}
            }
        }
        let has_served = !served.is_empty();
        for (request, room, stays) in served {
            // Behind those that got nothing.
            self.shared
                .answers
                .waiting
                .extend(stays.then_some(request.origin().0));
            match room {
                Some(room) => self.send_parked(cx, &mut router, request, room),
                None => self.refuse_parked(cx, request),
            }
        }
        has_served
    }

    fn send_parked<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        router: &mut Router<'_>,
        mut request: Parked,
        room: Room,
    ) {
        *request.room() = room;
        let (origin, mut refused) = (request.origin(), None);
        let mut request = Some(request);
        self.with_stream(cx, origin, |stream| {
            // A poll must not claim records for a client that no longer listens.
            let is_poll = |it: &mut Parked| matches!(it, Parked::Group(_));
            if let Some(request) =
                request.take_if(|it| stream.state.session.can_answer() || !is_poll(it))
            {
                refused = stream.send_again(router, request);
            }
        });
        if let Some((request, refusal)) = refused {
            self.end_request(cx, request.ending(), Err(refusal));
        } else if let Some(request) = request {
            self.refuse_parked(cx, request);
        }
    }
}
