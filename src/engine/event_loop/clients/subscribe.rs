//! The subscribe request: checked, placed within the bounds of the log, and given an event stream.

use std::sync::Arc;

use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_catalog::{RouteTable, ShardRoute};
use felix_uring_machines::client_code::invalid;
use felix_uring_machines::client_session::{Requested, cursor_error, subscribed};
use felix_uring_machines::subscription::{Opened, Readable, StartPosition, Subscription};
use felix_uring_protocol::ids::Offset;
use felix_uring_protocol::wire::client::messages::{EventStreamHello, StartAt, Subscribe};
use felix_uring_protocol::wire::client::{
    Answer, ErrorCode, Features, Flags, Refusal, RetryClass, encode_message,
};

use super::Clients;
use super::auth::Identity;
use super::events::Share;
use super::requests::{found, shard_at};
use super::room::Opening;
use super::stream::{Stream, send};
use super::subscriptions::{Subscriber, Watch};
use super::watch::watch_work;
use crate::event_loop::context::{
    ClientSubscribe, Context, Failure, Read, ReadRequest, Waiter, Work,
};
use crate::event_loop::host::{Host, Network};

/// Why a subscription or a watch has not started.
pub(super) enum NotStarted {
    Refused(Refusal),
    NoEventStream,
}

impl From<Refusal> for NotStarted {
    fn from(refusal: Refusal) -> Self {
        Self::Refused(refusal)
    }
}

impl Clients {
    pub(crate) fn handle_bounds(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientSubscribe,
        bounds: Result<Read, Failure>,
    ) {
        let filter = None;
        self.end_starting(cx, Opening { request, filter }, |stream, request| {
            stream.open_subscription(request, bounds)
        });
    }

    /// The shard's core has replied about a subscription or a watch.
    pub(super) fn end_starting<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        opening: Opening,
        open: impl FnOnce(&mut Stream<'_, H>, &ClientSubscribe) -> Result<(), NotStarted>,
    ) {
        self.shared.subscriptions.end_starting(&opening.request);
        cx.metrics.subscriptions.sub(1);
        self.respond(cx, opening.request.origin, 0, |stream| {
            let class = opening.request.class;
            let result = open(stream, &opening.request).or_else(|cause| match cause {
                NotStarted::Refused(refusal) => Err(refusal),
                NotStarted::NoEventStream => stream.await_event_stream(opening),
            });
            if let Err(refusal) = result {
                stream.refuse(class, refusal);
            }
        });
    }
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn subscribe(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        class: Requested,
        m: &Subscribe,
    ) -> Result<(), Refusal> {
        let end = m.end.map(Offset);
        if end.is_some() && !self.state.session.offer().may_send(Flags::EVENT_OFFSETS) {
            return Err(invalid(
                "a subscription with an end needs event offsets; offer the flag 0x0020",
            ));
        }
        let resource = Resource::stream(&m.tenant_id, &m.namespace, &m.stream);
        identity.authorize(Action::StreamSubscribe, resource)?;
        let route = found(routes.stream(&m.tenant_id, &m.namespace, &m.stream))?;
        let shard = shard_at(route, m.shard.unwrap_or(0))?;
        let start = match m.start {
            None | Some(StartAt::Latest) => StartPosition::Latest,
            Some(StartAt::Earliest) => StartPosition::Earliest,
            Some(StartAt::Offset(at)) => StartPosition::At(Offset(at)),
        };
        let request = ClientSubscribe {
            end,
            capacity: m.queue_capacity,
            ..self.plain_subscription(class, shard, start)
        };
        let filter = None;
        self.begin_subscription(Opening { request, filter })
    }

    pub(super) fn plain_subscription(
        &mut self,
        class: Requested,
        shard: &ShardRoute,
        start: StartPosition,
    ) -> ClientSubscribe {
        ClientSubscribe {
            origin: self.id,
            class,
            core: shard.core.0,
            shard: Arc::clone(&shard.shard_id),
            start,
            end: None,
            capacity: None,
            tenant: self.cx.tenant(&shard.shard_id.tenant),
            weight: 1,
        }
    }

    /// Asks the shard's core where a subscription or a watch starts, unless it is redirected or has to wait for room.
    pub(super) fn begin_subscription(&mut self, mut opening: Opening) -> Result<(), Refusal> {
        // The catalog may have changed while the request has waited.
        let routes = Arc::clone(&self.cx.routes);
        let shard = routes.shard(&opening.request.shard);
        let shard = shard.ok_or_else(|| Failure::Moved.to_client(false))?;
        opening.request.core = shard.core.0;
        if self.redirect(opening.request.class, shard) {
            return Ok(());
        }
        let Some(Opening { request, filter }) = self.find_room(opening)? else {
            return Ok(());
        };
        let work = match (&filter, request.start) {
            (Some(filter), start) => watch_work(filter, start),
            (None, StartPosition::Latest) => Work::Read(ReadRequest::Latest),
            (None, _) => Work::Read(ReadRequest::Bounds),
        };
        let waiter = match filter {
            Some(filter) => Waiter::Watch(Box::new((request, filter))),
            None => Waiter::Subscribe(request),
        };
        self.submit(shard, work, waiter);
        Ok(())
    }

    fn open_subscription(
        &mut self,
        request: &ClientSubscribe,
        bounds: Result<Read, Failure>,
    ) -> Result<(), NotStarted> {
        let (log, note) = match bounds {
            Ok(Read::Bounds {
                base,
                readable_end,
                durable_tail,
                note,
                ..
            }) => (
                Readable {
                    oldest: Offset(base),
                    end: Offset(readable_end),
                    held_end: Offset(durable_tail),
                },
                note,
            ),
            Err(why @ (Failure::Moved | Failure::NotReady)) => {
                return Err(why.to_client(false).into());
            }
            Ok(_) | Err(_) => {
                let refusal = Refusal::new(ErrorCode::Storage, "the log cannot be read");
                return Err(refusal.with_class(RetryClass::Retry).into());
            }
        };
        if note.is_some() {
            let opened = Subscription::open(request.start, log, self.cx.limits.subscriptions);
            if let Some(answer) = opened.err().and_then(cursor_error) {
                self.answer_noted(answer, note);
                return Ok(());
            }
        }
        let offer = *self.state.session.offer();
        self.start_subscriber(request, (request.start, log), None, |id, opened| {
            subscribed(id, opened, &offer)
        })
    }

    /// Opens the event stream, and answers with what `started` makes of the subscription's id.
    pub(super) fn start_subscriber(
        &mut self,
        request: &ClientSubscribe,
        (start, log): (StartPosition, Readable),
        watch: Option<Watch>,
        started: impl FnOnce(u64, Opened) -> Answer,
    ) -> Result<(), NotStarted> {
        let limits = self.cx.limits.subscriptions;
        let limits = request
            .capacity
            .map_or(limits, |asked| limits.with_capacity(asked));
        let opened = Subscription::open(start, log, limits);
        let (cursor, opened) = match opened.map_err(cursor_error) {
            Ok(opened) => opened,
            Err(None) => return Err(Failure::NotReady.to_client(false).into()),
            Err(Some(answer)) => {
                self.answer(answer);
                return Ok(());
            }
        };
        let Ok(events) = self.cx.pump.open_uni(self.id.0).map(|it| (self.id.0, it)) else {
            return Err(NotStarted::NoEventStream);
        };
        self.end_room_wait();
        self.note_subscribed();
        self.conn.last_subscription_id += 1;
        let (id, offer) = (self.conn.last_subscription_id, *self.state.session.offer());
        // The hello goes first: a client that has read the answer waits for it without a limit.
        let hello = EventStreamHello {
            subscription_id: id,
        };
        send(self.cx, events, encode_message(&hello));
        let mut answer = started(id, opened);
        if let Answer::Subscribed(it) = &mut answer {
            it.queue_capacity = request.capacity.map(|_| limits.capacity() as u32);
        }
        self.answer(answer);
        // A move leaves a range incomplete.
        let is_reclaimable = watch.is_none()
            && request.end.is_none()
            && offer.features().contains(Features::SHARD_MOVED)
            && self.conn.habits.resumes_subscriptions();
        let subscriber = Subscriber {
            id,
            events,
            offer,
            shard: Arc::clone(&request.shard),
            core: request.core,
            grant: self.state.identity.as_ref().map(|it| Arc::clone(&it.grant)),
            identity: self.state.identity.clone(),
            remote: self.conn.remote,
            cursor: cursor.until(request.end),
            watch: watch.map(Box::new),
            serial: 0,
            connection: self.conn.serial,
            since: self.cx.mono,
            active_at: self.cx.mono,
            is_reclaimable,
            read: None,
            waits_for_room: false,
            share: Share::new(request.tenant, request.weight),
        };
        self.shared.subscriptions.insert(self.cx, subscriber);
        Ok(())
    }
}
