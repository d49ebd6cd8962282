//! One forward in flight, and how an attempt of it is handed to a link or to this broker.

use std::sync::Arc;

use felix_uring_machines::MonoTime;
use felix_uring_machines::admission::Permit;
use felix_uring_machines::convert::family_of_op;
use felix_uring_machines::forward::Forward;
use felix_uring_machines::outcome::{ForwardKind, NotSentCause, Target};
use felix_uring_machines::peer::{self, Placed, StreamSlot, Streams};

use super::admission::Unsent;
use super::order::{ChainId, ForwardOrders};
use super::{ForwardBody, ForwardWork};
use crate::event_loop::context::{Context, Publishers, Request, Waiter, Work};
use crate::event_loop::host::Host;
use crate::event_loop::links::{LinkId, LinkPlace, Links, Requester};
use crate::transport::{ConnId, StreamId};

/// A forward from its first attempt to its outcome.
pub(super) struct Pending {
    /// `None` until an attempt fails; see [`Self::machine`].
    pub machine: Option<Box<Forward>>,
    pub body: ForwardBody,
    /// Of the current attempt.
    pub target: Target,
    pub sent_at: MonoTime,
    pub begun_at: MonoTime,
    /// When the client's request was read.
    pub since: MonoTime,
    /// Small writes mostly have none.
    pub permit: Option<Box<Permit>>,
    /// The attempt waits for others of its chain.
    pub held: Option<ForwardKind>,
    /// Cache operations have none.
    pub chain: Option<ChainId>,
    /// What the current attempt takes of its link.
    pub place: Option<LinkPlace>,
}

/// The link's stream for requests of `bytes` from this client stream, whatever the load of the link's streams.
pub(super) fn stream_of_origin(
    cx: &Context<impl Host>,
    (conn, stream): (ConnId, StreamId),
    bytes: u32,
) -> StreamSlot {
    let limits = &cx.settings.link_limits;
    let streams = Streams::new(limits.streams, limits.large_request_bytes);
    streams.by_key(bytes, u64::from(conn.index) + stream.index())
}

impl Pending {
    /// A forward whose first attempt begins `now`.
    pub(super) fn new(
        forward: Unsent,
        now: MonoTime,
        permit: Option<Box<Permit>>,
        chain: Option<ChainId>,
    ) -> Self {
        Self {
            machine: None,
            body: forward.body,
            target: forward.target,
            sent_at: now,
            begun_at: now,
            since: forward.since,
            permit,
            held: None,
            chain,
            place: None,
        }
    }

    /// The machine, in the state in which it would be had it made the first attempt.
    pub(super) fn machine(&mut self, cx: &Context<impl Host>) -> &mut Forward {
        self.machine.get_or_insert_with(|| {
            let (target, limits) = (self.target.clone(), cx.settings.forward_limits);
            let (mut machine, _) =
                Forward::start::<()>(self.body.op(), target, self.begun_at, limits);
            machine.retry_only_before(self.since + cx.settings.max_client_wait());
            if cx.is_on_etcd() {
                machine.expect_failover();
            }
            Box::new(machine)
        })
    }

    /// Whether a redirect, or a wait for its chain, has left too little time for an answer to reach the client.
    pub(super) fn is_overdue(&self, cx: &Context<impl Host>) -> bool {
        self.since < cx.mono && cx.mono >= self.since + cx.settings.max_client_wait()
    }

    /// Gives the attempt to its link. If that has placed it already, the caller must write it.
    #[inline]
    pub(super) fn send(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        orders: &mut ForwardOrders,
        id: u64,
        kind: ForwardKind,
    ) -> Result<(LinkId, Option<Placed>), NotSentCause> {
        let link = links.open(cx, &self.target.node);
        let link = link.ok_or(NotSentCause::UnknownPeer)?;
        if !links.takes_forwards(link) {
            return Err(NotSentCause::Unreachable);
        }
        let bytes = self.body.frame_bytes().ok_or(NotSentCause::Unencodable)?;
        let place = links.take_place(cx, link, cx.tenant(&self.body.shard_id.tenant), bytes);
        self.place = Some(place.ok_or(NotSentCause::InFlightFull)?);
        let is_retry = self
            .machine
            .as_ref()
            .is_some_and(|machine| machine.attempts() > 1);
        if is_retry {
            cx.metrics.forwards_retried.add(self.body.requests());
        }
        self.sent_at = cx.mono;
        // The next of the chain may come before this one is written, and has to know its stream.
        let must_choose = is_retry || !links.is_up(link);
        let pin = self.chain.and_then(|chain| orders.pin(chain, id));
        let pin = pin.or_else(|| self.choose_stream(cx, bytes, must_choose));
        if let (Some(chain), Some(slot)) = (self.chain, pin) {
            orders.note_slot(chain, slot);
        }
        let request = peer::Request {
            token: if self.body.is_versioned() {
                Requester::VersionedForward(id)
            } else {
                Requester::Forward(id)
            },
            family: family_of_op(self.body.op()),
            kind,
            bytes,
            pin,
        };
        Ok((link, links.transmit(cx, link, request)))
    }

    /// The link's stream for an attempt of `bytes`; `None` leaves the choice to the link.
    #[inline]
    fn choose_stream(
        &self,
        cx: &Context<impl Host>,
        bytes: u32,
        must_choose: bool,
    ) -> Option<StreamSlot> {
        // A large answer must not hold up the answers on a stream for small requests.
        let answer_bytes = self.body.large_answer_bytes();
        if !must_choose && answer_bytes.is_none() {
            return None;
        }
        Some(stream_of_origin(
            cx,
            self.body.origin,
            answer_bytes.unwrap_or(bytes),
        ))
    }

    /// A redirect named this broker: the request goes through its own ownership check.
    pub(super) fn send_here(&self, cx: &mut Context<impl Host>, id: u64) {
        let work = match &self.body.work {
            ForwardWork::Publish(payloads, _) => {
                let publishers = Publishers::One(Arc::clone(&self.body.sender.grant));
                Work::Append(payloads.clone(), publishers)
            }
            ForwardWork::Cache(request, client) => Work::Cache(request.clone(), client.room.bytes),
        };
        let shard = Arc::clone(&self.body.shard_id);
        let core = cx.routes.shard(&shard).map_or(cx.index, |it| it.core.0);
        let request = Request::new(shard, self.target.generation, work);
        cx.request(core, request, Waiter::Forward { token: id });
    }
}
