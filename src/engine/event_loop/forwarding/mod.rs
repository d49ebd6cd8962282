//! Requests for shards of other brokers, from start to outcome.
//!
//! A forward passes [`admission`] and joins the [`order`] of its client stream and shard. Small publishes then travel in
//! [`runs`]. Any other forward, and an entry of a run that was not stored, is a [`Pending`] one with a frame of its own. Only
//! after a failed attempt does it get a machine, which picks the next target and decides about retries.
//!
//! Invariant INV-4: a forwarded request is answered from the owner's answer and from nothing else. So a forward never ends while
//! a link or a core has its attempt. Links count and drop late answers, and pass on exactly one result for each attempt.

mod admission;
mod body;
mod counts;
mod end;
mod order;
mod pending;
mod send_runs;
mod stop;

use std::collections::VecDeque;

use bytes::BytesMut;
use felix_uring_catalog::{NameSet, RouteTable};
use felix_uring_machines::admission::{Admission, Permit};
use felix_uring_machines::cache::CacheReply;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::forward::Step;
use felix_uring_machines::forward_order::Turn;
use felix_uring_machines::outcome::{
    ForwardKind, PeerCode, PeerError, Refused, SendResult, Target, UnknownCause,
};
use felix_uring_machines::ownership::SHUTTING_DOWN;
use felix_uring_machines::peer::Placed;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::context::{Alarm, Context, Failure, Reply, Response, Slots, Timer};
use super::host::Host;
use super::internal_fault::internal_fault;
use super::links::{ForwardEvent, LinkId, Links};
use super::replication::Leader;
use crate::transport::{ConnId, StreamId};
use admission::Unsent;
use order::{ForwardOrders, OrderKey};
use pending::Pending;

pub(super) use body::{ForwardBody, ForwardWork, Sender};
pub(super) use end::{Done, ForwardEnd, ForwardFailure};
pub(super) use send_runs::{ForwardedBatch, RunRound};

/// Rounds of housekeeping, so two to three seconds: longer than a new leader waits for its predecessor's lease to end.
const OPENING_ROUNDS: u8 = 3;

pub(super) struct Forwards {
    admission: Admission<Unsent>,
    alarm: Alarm,
    pending: Slots<Pending>,
    open: send_runs::OpenRuns,
    runs: Slots<send_runs::SentRun>,
    orders: ForwardOrders,
    finished: VecDeque<(ForwardWork, ForwardEnd)>,
    /// Rounds of housekeeping until the shards that were opening at the last catalog count as open.
    opening_rounds: u8,
    /// Owners that have refused kind 34 since the last housekeeping.
    unversioned: NameSet<NodeId>,
    /// Owners to which this stopping broker sends nothing more.
    late_owners: NameSet<NodeId>,
    /// One allocation serves the frame heads of many forwards.
    scratch: BytesMut,
}

impl Forwards {
    pub(super) fn new(cx: &Context<impl Host>) -> Self {
        Self {
            admission: Admission::new(cx.limits.first_window_bytes),
            alarm: Alarm::default(),
            pending: Slots::default(),
            open: send_runs::OpenRuns::default(),
            runs: Slots::default(),
            orders: ForwardOrders::default(),
            finished: VecDeque::new(),
            opening_rounds: 0,
            unversioned: NameSet::default(),
            late_owners: NameSet::default(),
            scratch: BytesMut::with_capacity(64 << 10),
        }
    }

    /// Forwards whose outcome has not been polled.
    pub(super) fn len(&self) -> usize {
        let in_runs: usize = self.runs.values().map(send_runs::SentRun::unanswered).sum();
        let in_runs = in_runs + self.open.entries();
        self.admission.waiting() + in_runs + self.pending.len() + self.finished.len()
    }

    #[inline]
    pub(super) fn start<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        target: Target,
        body: ForwardBody,
    ) {
        cx.metrics.forwards_in_flight.add(body.requests());
        let since = cx.mono;
        self.offer(
            cx,
            links,
            leader,
            Unsent {
                target,
                body,
                since,
            },
        );
    }

    /// Makes the first attempt.
    fn begin<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
        forward: Unsent,
        permit: Option<Permit>,
    ) {
        let id = self.pending.next_token();
        let (chain, turn) = match forward.body.work {
            ForwardWork::Publish(..) => {
                let key = OrderKey::new(forward.body.origin, &forward.body.shard_id);
                let (chain, turn) = self.orders.begin(key, id, &forward.target.node);
                (Some(chain), turn)
            }
            ForwardWork::Cache(..) => (None, Turn::Send),
        };
        self.pending
            .insert(Pending::new(forward, cx.mono, permit.map(Box::new), chain));
        self.attempt(cx, links, id, ForwardKind::Authorized, turn);
        // At once: the next publish of the chain must see which stream this one took.
        if links.has_work() || self.orders.has_changed() {
            self.serve_links(cx, links, leader);
        }
    }

    /// Whether a publish to this broker's own shard must queue behind forwards from before the shard moved here.
    #[inline]
    pub(super) fn must_queue(
        &mut self,
        me: &NodeId,
        origin: (ConnId, StreamId),
        shard: &ShardId,
    ) -> bool {
        self.admission.holds(shard)
            || (!self.orders.is_empty()
                && !self.orders.try_bypass(&OrderKey::new(origin, shard), me))
    }

    /// Whether requests for this broker's own shard should be forwards too, which are tried again.
    pub(super) fn is_unsettled(&self, routes: &RouteTable, shard: &ShardId) -> bool {
        routes
            .unsettled(shard)
            .is_some_and(|is_moving| is_moving || self.opening_rounds > 0)
    }

    /// Serves the links, and sends or ends the forwards that need not be held any longer.
    pub(super) fn serve_links<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        links: &mut Links,
        leader: &mut Leader,
    ) {
        loop {
            while let Some((id, event)) = links.poll_forward(cx, leader) {
                self.handle_link_event(cx, links, id, event);
            }
            let Some((id, turn)) = self.orders.next_release() else {
                return;
            };
            if let Some(kind) = self.pending.get_mut(id).and_then(|it| it.held.take()) {
                self.attempt(cx, links, id, kind, turn);
            }
        }
    }

    #[inline]
    pub(super) fn poll_outcome(&mut self) -> Option<(ForwardWork, ForwardEnd)> {
        self.finished.pop_front()
    }

    fn step(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        step: Step<PeerReply>,
    ) {
        match (step, self.pending.get_mut(id)) {
            (Step::Nothing, _) => {}
            (_, None) => internal_fault(&cx.metrics, "a forward that has ended takes a step"),
            (Step::WaitUntil(_), _) if cx.is_draining => {
                self.finish(cx, id, Err(ForwardFailure::Stopping))
            }
            (Step::WaitUntil(at), _) => cx.timers.push(at, Timer::Forward { token: id }),
            (Step::Finish(outcome), _) => self.finish(cx, id, end::of_outcome(outcome)),
            (Step::Send { target, kind }, Some(pending)) => {
                let turn = match pending.chain {
                    Some(chain) => self.orders.on_retry(chain, id, &target.node),
                    None => Turn::Send,
                };
                pending.target = target;
                self.attempt(cx, links, id, kind, turn);
            }
        }
    }

    fn attempt(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        kind: ForwardKind,
        turn: Turn,
    ) {
        let is_too_late = |pending: &Pending| self.is_too_late(cx, &pending.target.node);
        if cx.stop.has_begun() && self.pending.get(id).is_some_and(is_too_late) {
            return self.finish(cx, id, Err(ForwardFailure::Stopping));
        }
        let Some(pending) = self.pending.get_mut(id) else {
            return internal_fault(&cx.metrics, "a forward that has ended is attempted");
        };
        if !self.unversioned.is_empty() && self.unversioned.contains(&pending.target.node) {
            pending.body.drop_version();
        }
        match turn {
            Turn::Send if pending.target.node == cx.me => pending.send_here(cx, id),
            Turn::Send if pending.is_overdue(cx) => {
                self.finish(cx, id, Err(ForwardFailure::Overdue))
            }
            Turn::Send => match pending.send(cx, links, &mut self.orders, id, kind) {
                Ok((link, Some(placed))) => self.write(cx, links, id, link, placed),
                Ok((_, None)) => {}
                Err(cause) => self.handle_result(cx, links, id, kind, SendResult::NotSent(cause)),
            },
            Turn::Hold => {
                cx.metrics.forwards_held.add(pending.body.requests());
                pending.held = Some(kind);
            }
            Turn::GiveUp => {
                let step = pending.machine(cx).on_overtaken();
                self.step(cx, links, id, step);
            }
        }
    }

    fn handle_link_event(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        event: ForwardEvent,
    ) {
        match event {
            ForwardEvent::Done(kind, result) => self.handle_result(cx, links, id, kind, result),
            ForwardEvent::RunEnded(result) => self.end_run(cx, links, id, result),
            ForwardEvent::Transmit(link, placed) => self.write(cx, links, id, link, placed),
        }
    }

    fn write(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        link: LinkId,
        placed: Placed,
    ) {
        let Some(Pending {
            body,
            target,
            chain,
            ..
        }) = self.pending.get(id)
        else {
            return internal_fault(&cx.metrics, "a forward has ended while its link had it");
        };
        let Placed {
            stream,
            correlation,
            kind,
        } = placed;
        if let Some(chain) = *chain {
            self.orders.note_slot(chain, stream);
        }
        let frame = body.frame(&mut self.scratch, correlation, target, kind);
        match &frame {
            Ok(_) => cx.metrics.forwards_sent.add(body.requests()),
            Err(error) => {
                tracing::warn!(peer = %target.node, %error, "a forward does not fit a frame")
            }
        }
        links.write(cx, link, stream, correlation, frame.ok());
        if let (ForwardWork::Publish(payloads, _), ForwardKind::Authorized) = (&body.work, kind)
            && payloads.as_wire().len() <= send_runs::MAX_ENTRY_BYTES
        {
            links.ask_about_runs(cx, link, stream, &body.sender.credential);
        }
    }

    /// The reply to an attempt at this broker, which is treated like a peer's.
    pub(super) fn handle_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        reply: Reply,
    ) {
        let result = match reply {
            Ok(Response::Appended(at)) => SendResult::Ok(PeerReply::Appended(at)),
            Ok(Response::Cache(CacheReply::Versioned(it))) => {
                SendResult::Ok(PeerReply::Versioned(it))
            }
            Ok(Response::Cache(reply)) => SendResult::Ok(PeerReply::Cached(reply.to_wire())),
            Ok(_) => SendResult::Unknown(UnknownCause::ProtocolViolation),
            Err(Failure::QuorumTimeout) => SendResult::Unknown(UnknownCause::Timeout),
            Err(Failure::LeadershipLost) => SendResult::Unknown(UnknownCause::Disconnect),
            // The route is looked up again.
            Err(Failure::Moved) => SendResult::Error(PeerError::bare(PeerCode::StaleRoute)),
            Err(failure @ (Failure::NeedsRoom(_) | Failure::Backlog(_) | Failure::Overflow)) => {
                return self.finish(cx, id, Err(ForwardFailure::Declined(failure)));
            }
            Err(failure) => {
                let (code, detail) = failure.to_peer();
                SendResult::Error(PeerError {
                    detail: detail.into(),
                    ..PeerError::bare(code)
                })
            }
        };
        self.handle_result(cx, links, id, ForwardKind::Authorized, result);
    }

    fn handle_result(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        sent_as: ForwardKind,
        result: SendResult<PeerReply>,
    ) {
        let Some(pending) = self.pending.get_mut(id) else {
            return internal_fault(&cx.metrics, "a forward has ended before its attempt");
        };
        if let Some(place) = pending.place.take() {
            links.release_place(place);
        }
        if let SendResult::Error(error) = &result {
            if error.code == PeerCode::Overload && &*error.detail == SHUTTING_DOWN {
                links.note_stopping(&pending.target.node);
            }
            if let Some(failure) = end::declined_by(pending.body.op(), error) {
                return self.finish(cx, id, Err(ForwardFailure::Declined(failure)));
            }
            if let Some(failure) = end::uncommitted_by(error) {
                return self.finish(cx, id, Err(ForwardFailure::Uncommitted(failure)));
            }
            if error.code == PeerCode::UnsupportedKind && pending.body.is_versioned() {
                return self.handle_unversioned_owner(cx, links, id, error.clone());
            }
        }
        let may_be_applied = matches!(result, SendResult::Ok(_) | SendResult::Unknown(_));
        if let Some(chain) = pending.chain.filter(|_| !may_be_applied) {
            self.orders.on_refused(chain, id);
        }
        counts::count_attempt(cx, pending, &result);
        match result {
            SendResult::Ok(reply) => {
                let owner = pending.target.clone();
                self.finish(cx, id, Ok(Done { reply, owner }));
            }
            failure => {
                let step = pending.machine(cx).on_result(cx.mono, sent_as, failure);
                self.step(cx, links, id, step);
            }
        }
    }

    /// The owner does not know kind 34. A get does without the version; a conditional write has no other form.
    fn handle_unversioned_owner(
        &mut self,
        cx: &mut Context<impl Host>,
        links: &mut Links,
        id: u64,
        error: PeerError,
    ) {
        let pending = self.pending.get_mut(id);
        let pending = pending.expect("the caller has found it");
        if pending.body.drop_version() {
            self.unversioned.insert(pending.target.node.clone());
            self.attempt(cx, links, id, ForwardKind::Authorized, Turn::Send);
        } else {
            self.finish(cx, id, Err(ForwardFailure::Refused(Refused::Peer(error))));
        }
    }

    /// Takes a forward out of its window and its chain, and queues its end for its client.
    fn finish(&mut self, cx: &Context<impl Host>, id: u64, end: ForwardEnd) {
        let Some(pending) = self.pending.remove(id) else {
            return internal_fault(&cx.metrics, "a forward ends twice");
        };
        if let Some(permit) = pending.permit {
            self.admission.release(*permit, end.is_ok(), cx.mono);
        }
        if let Some(chain) = pending.chain {
            let may_be_applied = matches!(
                end,
                Ok(_) | Err(ForwardFailure::Indeterminate(_) | ForwardFailure::Uncommitted(_))
            );
            self.orders.on_finished(chain, id, may_be_applied);
        }
        counts::count_end(&cx.metrics, &pending.body, &end);
        self.finished.push_back((pending.body.work, end));
    }

    pub(super) fn handle_timer(&mut self, cx: &mut Context<impl Host>, links: &mut Links, id: u64) {
        // Timers are not cancelled, so the forward may have ended.
        if let Some(pending) = self.pending.get_mut(id) {
            let owner = current_owner(cx, &pending.body.shard_id);
            let step = pending.machine(cx).on_time(cx.mono, owner.as_ref());
            self.step(cx, links, id, step);
        }
    }

    /// Forwards that wait learn of a newer owner at once.
    pub(super) fn handle_catalog(&mut self, cx: &mut Context<impl Host>, links: &mut Links) {
        self.opening_rounds = OPENING_ROUNDS;
        for id in self.pending.tokens() {
            let step = self.pending.get_mut(id).and_then(|pending| {
                let owner = current_owner(cx, &pending.body.shard_id)?;
                Some(pending.machine.as_mut()?.on_route_changed(cx.mono, &owner))
            });
            self.step(cx, links, id, step.unwrap_or(Step::Nothing));
        }
    }

    pub(super) fn housekeep(&mut self) {
        self.admission.housekeep();
        self.unversioned.clear();
        self.opening_rounds = self.opening_rounds.saturating_sub(1);
    }
}

fn current_owner(cx: &Context<impl Host>, shard: &ShardId) -> Option<Target> {
    let route = cx.routes.shard(shard)?;
    Some(Target {
        node: cx.routes.node(route.leader).node_id.clone(),
        generation: route.generation,
    })
}
