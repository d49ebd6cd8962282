//! The subscribe request: checked, placed within the bounds of the log, and given an event stream.

use std::sync::Arc;

use super::auth::Identity;
use super::requests::{found, shard_at};
use super::stream::{send, Stream};
use super::subscriptions::Subscriber;
use super::Clients;
use crate::auth::{Action, Resource};
use crate::catalog::RouteTable;
use crate::driver::core::context::{
    ClientSubscribe, Context, Failure, Read, ReadRequest, Waiter, Work,
};
use crate::driver::core::host::{Host, Network};
use crate::ids::Offset;
use crate::proto::client_session::{cursor_error, subscribed, Requested};
use crate::proto::subscription::{Readable, StartPosition, Subscription};
use crate::wire::client::messages::{EventStreamHello, StartAt, Subscribe};
use crate::wire::client::{encode_message, ErrorCode, Refusal, RetryClass};

impl Clients {
    pub fn handle_bounds(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientSubscribe,
        bounds: Result<Read, Failure>,
    ) {
        self.shared.subscriptions.starting -= 1;
        cx.metrics.subscriptions.sub(1);
        self.respond(cx, request.origin, 0, |stream| {
            if let Err(refusal) = stream.open_subscription(&request, bounds) {
                stream.refuse(request.class, refusal);
            }
        });
    }
}

impl<H: Host> Stream<'_, H> {
    pub fn subscribe(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        class: Requested,
        m: &Subscribe,
    ) -> Result<(), Refusal> {
        let resource = Resource::Stream {
            tenant: &m.tenant_id,
            namespace: &m.namespace,
            stream: &m.stream,
        };
        identity.authorize(Action::StreamSubscribe, resource)?;
        let route = found(routes.stream(&m.tenant_id, &m.namespace, &m.stream))?;
        let shard = shard_at(route, m.shard.unwrap_or(0))?;
        if !shard.is_local {
            self.redirect(class, shard);
            return Ok(());
        }
        if self.shared.subscriptions.len() >= self.cx.settings.max_subscriptions {
            let why = "too many subscriptions on this core";
            return Err(Refusal::new(ErrorCode::LimitExceeded, why));
        }
        self.shared.subscriptions.starting += 1;
        self.cx.metrics.subscriptions.add(1);
        let waiter = Waiter::Subscribe(ClientSubscribe {
            origin: self.id,
            class,
            core: shard.core.0,
            shard: Arc::clone(&shard.shard_id),
            start: match m.start {
                None | Some(StartAt::Latest) => StartPosition::Latest,
                Some(StartAt::Earliest) => StartPosition::Earliest,
                Some(StartAt::Offset(at)) => StartPosition::At(Offset(at)),
            },
        });
        let read = match m.start {
            None | Some(StartAt::Latest) => ReadRequest::Latest,
            Some(StartAt::Earliest | StartAt::Offset(_)) => ReadRequest::Bounds,
        };
        self.submit(shard, Work::Read(read), waiter);
        Ok(())
    }

    fn open_subscription(
        &mut self,
        request: &ClientSubscribe,
        bounds: Result<Read, Failure>,
    ) -> Result<(), Refusal> {
        let log = match bounds {
            Ok(Read::Bounds {
                base,
                readable_end,
                durable_tail,
            }) => Readable {
                oldest: Offset(base),
                end: Offset(readable_end),
                held_end: Offset(durable_tail),
            },
            Err(why @ (Failure::Moved | Failure::NotReady)) => return Err(why.to_client(false)),
            Ok(_) | Err(_) => {
                let refusal = Refusal::new(ErrorCode::Storage, "the log cannot be read");
                return Err(refusal.with_class(RetryClass::Retry));
            }
        };
        let opened = Subscription::open(request.start, log, self.cx.limits.subscriptions);
        let (cursor, opened) = match opened.map_err(cursor_error) {
            Ok(opened) => opened,
            Err(None) => return Err(Failure::NotReady.to_client(false)),
            Err(Some(answer)) => {
                self.answer(answer);
                return Ok(());
            }
        };
        let Ok(events) = self.cx.pump.open_uni(self.id.0).map(|it| (self.id.0, it)) else {
            let why = "the client grants no more event streams";
            return Err(Refusal::new(ErrorCode::LimitExceeded, why));
        };
        self.conn.last_subscription_id += 1;
        let (id, offer) = (self.conn.last_subscription_id, *self.state.session.offer());
        // The hello goes first: a client that has read the answer waits for it without a limit.
        let hello = EventStreamHello {
            subscription_id: id,
        };
        send(self.cx, events, encode_message(&hello));
        self.answer(subscribed(id, opened, &offer));
        let subscriber = Subscriber {
            id,
            events,
            offer,
            shard: Arc::clone(&request.shard),
            core: request.core,
            grant: self.state.identity.as_ref().map(|it| Arc::clone(&it.grant)),
            remote: self.conn.remote,
            cursor,
            read: None,
            waits_for_room: false,
        };
        self.shared.subscriptions.insert(self.cx, subscriber);
        Ok(())
    }
}
