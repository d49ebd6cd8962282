//! Connections this core dials to other brokers: one link for each, with several streams.
//!
//! [`PeerLink`] decides. Requests of the leader are served here; those of forwards come out of
//! [`Links::poll_forward`]. A frame is encoded only when its link can send it.

mod fences;
mod fetches;
mod group_names;
mod link;
mod liveness;
mod places;
mod report;
mod run_frames;
mod survey;
mod usage;

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::NameMap;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::correlation::Family;
use felix_uring_machines::outcome::{ForwardKind, NotSentCause, SendResult};
use felix_uring_machines::peer::{
    ConnectionEpoch, LinkAction, LinkPhase, LinkReport, Placed, Request, StreamSlot,
};
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::{Kind, Message, RunAnswer};

use super::context::{Context, Slots};
use super::host::Host;
use super::replication::{Leader, LinkState, Outgoing};
use crate::shared::PeerSnapshot;
use crate::transport::{CloseReason, ConnId, StreamId};
use link::{Link, PROBE_BYTES, Support};

pub(super) use fetches::{FetchResult, Fetcher, NoAnswer};
pub(super) use places::LinkPlace;
pub(super) use run_frames::OutgoingRun;

/// How long replication leaves a link alone that is being closed.
const DRAINING_RETRY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requester {
    Forward(u64),
    /// A cache operation that travels as kind 34.
    VersionedForward(u64),
    Run(u64),
    Leader(u64),
    Survey,
    Usage,
    GroupNames,
    Fence(u64),
    Fetch(u64),
    RunProbe(ConnectionEpoch),
    MultiRecordsProbe(ConnectionEpoch),
    /// Sent by the link itself, behind overdue requests. Any answer serves, so the peer need not know its kind.
    Marker,
}

impl Requester {
    /// The kind that the link stops sending once its peer has refused it.
    fn optional_kind(self) -> Option<Kind> {
        match self {
            Self::VersionedForward(_) => Some(Kind::ConditionalOp),
            Self::Run(_) | Self::RunProbe(_) => Some(Kind::SharedRun),
            Self::Survey | Self::Usage => Some(Kind::Survey),
            Self::GroupNames => Some(Kind::GroupNames),
            Self::Fence(_) => Some(Kind::Fence),
            Self::Fetch(_) => Some(Kind::Fetch),
            Self::MultiRecordsProbe(_) => Some(Kind::MultiRecords),
            // A follower may refuse a batch for its records, so the leader chooses the fallback. A marker wants any answer.
            Self::Forward(_) | Self::Leader(_) | Self::Marker => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct LinkId(u64);

/// What a link has for a forward or a run.
pub(super) enum ForwardEvent {
    /// Pass the frame to [`Links::write`] before polling again.
    Transmit(LinkId, Placed),
    Done(ForwardKind, SendResult<PeerReply>),
    /// The run gets no further answer. The result concerns the entries that have had none.
    RunEnded(SendResult<PeerReply>),
}

#[derive(Default)]
pub(super) struct Links {
    links: Slots<Link>,
    by_node: NameMap<NodeId, LinkId>,
    /// The links that were opened, by [`NodeId::digest`], so that a forward finds its link without hashing a name.
    by_digest: NameMap<u64, LinkId>,
    by_conn: NameMap<ConnId, LinkId>,
    /// The addresses of peers that the catalog gives by name.
    resolved: NameMap<NodeId, Vec<SocketAddr>>,
    /// Links that had input since they were last polled.
    woken: Vec<LinkId>,
    /// By the token of their run. Empty between reads.
    run_answers: VecDeque<(u64, RunAnswer)>,
    /// On core 0.
    surveyor: Option<survey::Surveyor>,
    usage: usage::UsageQuestions,
    group_names: group_names::Sender,
    fences: fences::Fences,
    fetches: fetches::Fetches,
}

/// A request that is not a forward.
fn own_request(token: Requester, bytes: u32, slot: StreamSlot) -> Request<Requester> {
    Request {
        token,
        // `Malformed`, which some peers say of every unknown kind, leaves the link open in this family.
        family: Family::ReplicateRecords,
        kind: ForwardKind::Authorized,
        bytes,
        pin: Some(slot),
    }
}

/// A frame of no batches, which a peer answers without its disk.
fn no_batches(correlation: CorrelationId) -> Option<[Bytes; 3]> {
    let frame = Message::MultiRecords(correlation, Vec::new());
    frame.parts().ok()
}

impl Links {
    /// The link to a broker of the catalog, at its current address.
    #[inline]
    pub(super) fn open(&mut self, cx: &mut Context<impl Host>, node: &NodeId) -> Option<LinkId> {
        let is_current = |id: &LinkId| {
            let link = self.links.get(id.0);
            link.is_some_and(|link| {
                link.addressed_by == Some(cx.routes_version) && link.machine.peer() == node
            })
        };
        let known = self
            .by_digest
            .get(&node.digest())
            .copied()
            .filter(is_current);
        known.or_else(|| self.open_by_routes(cx, node))
    }

    fn open_by_routes(&mut self, cx: &mut Context<impl Host>, node: &NodeId) -> Option<LinkId> {
        let literal = cx
            .routes
            .node(cx.routes.node_by_id(node.as_str())?)
            .internal_addr
            .as_socket_addr();
        let addrs = match literal {
            Some(_) => literal.as_slice(),
            None => self.resolved.get(node).map_or(&[][..], Vec::as_slice),
        };
        if let Some(&id) = self.by_node.get(node) {
            let link = self.links.get_mut(id.0)?;
            link.set_addresses(addrs);
            link.addressed_by = Some(cx.routes_version);
            self.by_digest.insert(node.digest(), id);
            return Some(id);
        }
        let id = LinkId(
            self.links
                .insert(Link::new(cx, node, addrs.first().copied())),
        );
        self.by_node.insert(node.clone(), id);
        Some(id)
    }

    pub(super) fn is_up(&self, id: LinkId) -> bool {
        self.links
            .get(id.0)
            .is_some_and(|link| link.machine.phase() == LinkPhase::Up)
    }

    pub(super) fn is_up_to(&self, node: &NodeId) -> bool {
        self.by_node.get(node).is_some_and(|id| self.is_up(*id))
    }

    /// The broker has refused a forward because it is stopping. It closes the connection once no more of them come.
    pub(super) fn note_stopping(&mut self, node: &NodeId) {
        let link = self
            .by_node
            .get(node)
            .and_then(|id| self.links.get_mut(id.0));
        if let Some(conn) = link.and_then(|link| link.conn.as_mut()) {
            conn.is_peer_stopping = true;
        }
    }

    /// Queues a request. A refusal comes back as its result.
    pub(super) fn request(
        &mut self,
        cx: &Context<impl Host>,
        id: LinkId,
        request: Request<Requester>,
    ) {
        if let Some(link) = self.wake(id) {
            link.machine.request(cx.mono, request);
        }
    }

    /// Puts a request in flight, which the caller must write at once, or else queues it as [`Self::request`] does.
    #[inline]
    pub(super) fn transmit(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        request: Request<Requester>,
    ) -> Option<Placed> {
        let placed = self.try_transmit(cx, id, &request);
        if placed.is_none() {
            self.request(cx, id, request);
        }
        placed
    }

    #[inline]
    fn try_transmit(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        request: &Request<Requester>,
    ) -> Option<Placed> {
        let link = self.links.get_mut(id.0)?;
        let placed = link.machine.try_transmit(cx.mono, request)?;
        // Otherwise an older request times out first.
        if link.machine.in_flight() == 1 {
            link.arm_timer(cx);
        }
        Some(placed)
    }

    /// The state of the link to a follower, which is dialled if that is due.
    pub(super) fn connect(&mut self, cx: &mut Context<impl Host>, node: &NodeId) -> LinkState {
        let Some(Link { machine, .. }) = self.open(cx, node).and_then(|id| self.wake(id)) else {
            return LinkState::Pending;
        };
        match (machine.phase(), machine.retry_at()) {
            (LinkPhase::Up, _) => return LinkState::Up,
            (LinkPhase::Draining, _) => return LinkState::RetryAt(cx.mono + DRAINING_RETRY),
            (LinkPhase::Backoff, Some(at)) if at > cx.mono => return LinkState::RetryAt(at),
            (LinkPhase::Idle | LinkPhase::Backoff, _) => machine.connect(cx.mono),
            (LinkPhase::Connecting | LinkPhase::Greeting | LinkPhase::Retired, _) => {}
        }
        LinkState::Pending
    }

    /// Replication has streams of its own, so that neither forwards nor other tenants' batches delay it.
    pub(super) fn replicate<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        leader: &mut Leader,
        node: &NodeId,
        request: Outgoing,
    ) {
        let Some(&id) = self.by_node.get(node) else {
            // The broker left the catalog during a read.
            let never = SendResult::NotSent(NotSentCause::UnknownPeer);
            return leader.handle_response(cx, request.id, never);
        };
        let slot = StreamSlot::of_replication(request.tenant);
        let mut sent = own_request(Requester::Leader(request.id), request.bytes, slot);
        sent.family = request.family;
        self.request(cx, id, sent);
        let Some(Link {
            machine,
            conn: Some(conn),
            ..
        }) = self.links.get_mut(id.0)
        else {
            return;
        };
        if conn.multi_records == Support::Unknown && machine.in_flight() > cx.limits.probe_from {
            conn.multi_records = Support::Asked;
            let probe = Requester::MultiRecordsProbe(conn.epoch);
            self.request(cx, id, own_request(probe, PROBE_BYTES, slot));
        }
    }

    /// Whether the broker has said that it reads frames of several batches. It is asked once its link is busy.
    pub(super) fn takes_shared_batches(&self, node: &NodeId) -> bool {
        let link = self.by_node.get(node).and_then(|id| self.links.get(id.0));
        link.and_then(|it| it.conn.as_ref())
            .is_some_and(|it| it.multi_records == Support::Confirmed)
    }

    /// Writes the frame of a request; `None` says that there is none.
    pub(super) fn write(
        &mut self,
        cx: &mut Context<impl Host>,
        id: LinkId,
        stream: StreamSlot,
        correlation: CorrelationId,
        frame: Option<[Bytes; 3]>,
    ) {
        if let Some(frame) = frame {
            if let Some(link) = self.links.get_mut(id.0) {
                link.write(cx, stream, frame);
            }
        } else if let Some(link) = self.wake(id) {
            link.handle_unwritten(cx, correlation);
        }
    }

    /// Carries out what the links have decided, up to the next event for a forward.
    pub(super) fn poll_forward<H: Host>(
        &mut self,
        cx: &mut Context<H>,
        leader: &mut Leader,
    ) -> Option<(u64, ForwardEvent)> {
        loop {
            let id = *self.woken.last()?;
            let Some(link) = self.links.get_mut(id.0) else {
                self.woken.pop();
                continue;
            };
            match link.machine.poll_action() {
                Some(LinkAction::Transmit {
                    token,
                    stream,
                    correlation,
                    kind,
                }) => {
                    let survey = |known| Message::Survey { correlation, known }.parts().ok();
                    let frame = match token {
                        Requester::Forward(token) | Requester::VersionedForward(token) => {
                            let placed = Placed {
                                stream,
                                correlation,
                                kind,
                            };
                            return Some((token, ForwardEvent::Transmit(id, placed)));
                        }
                        Requester::Leader(token) => leader.encode(cx, token, correlation),
                        Requester::Survey => self.surveyor.as_mut().and_then(|it| {
                            survey(it.machine.on_sent(link.machine.peer(), cx.agreed.now))
                        }),
                        // A peer with the same retention limits leaves them out of its answer.
                        Requester::Usage => survey(cx.agreed.latest.policy.own.digest),
                        Requester::GroupNames => self.group_names.encode(correlation),
                        // A run is never queued; see `send_run`.
                        Requester::Run(_) => None,
                        Requester::RunProbe(_) => Message::SharedRunProbe(correlation).parts().ok(),
                        Requester::MultiRecordsProbe(_) => no_batches(correlation),
                        Requester::Marker => {
                            link.report_overdue(cx);
                            no_batches(correlation)
                        }
                        Requester::Fetch(token) => self.fetches.encode(token, correlation),
                        Requester::Fence(token) => self.fences.encode(token, correlation),
                    };
                    self.write(cx, id, stream, correlation, frame);
                }
                Some(LinkAction::Done {
                    token,
                    sent_as,
                    result,
                }) => match token {
                    Requester::Forward(token) | Requester::VersionedForward(token) => {
                        return Some((token, ForwardEvent::Done(sent_as, result)));
                    }
                    Requester::Leader(token) => leader.handle_response(cx, token, result),
                    Requester::Survey => {
                        if let Some(surveyor) = &mut self.surveyor {
                            surveyor.handle_answer(cx, link.machine.peer(), result);
                        }
                    }
                    Requester::Usage => self.usage.handle_answer(cx, link.machine.peer(), result),
                    Requester::GroupNames => self.group_names.handle_answer(link.machine.peer()),
                    Requester::Run(token) => return Some((token, ForwardEvent::RunEnded(result))),
                    Requester::RunProbe(epoch) => {
                        if let Some(conn) = link.conn.as_mut().filter(|conn| conn.epoch == epoch) {
                            let is_understood = matches!(result, SendResult::Ok(_));
                            conn.runs = Support::after_probe(&result, is_understood);
                        }
                    }
                    Requester::MultiRecordsProbe(epoch) => {
                        if let Some(conn) = link.conn.as_mut().filter(|conn| conn.epoch == epoch) {
                            let is_understood =
                                matches!(result, SendResult::Ok(PeerReply::Batches(_)));
                            conn.multi_records = Support::after_probe(&result, is_understood);
                        }
                    }
                    Requester::Marker => {}
                    Requester::Fetch(token) => self.fetches.handle_answer(token, result),
                    Requester::Fence(token) => self.handle_fenced(cx, token, &result),
                },
                Some(LinkAction::Dial { epoch }) => self
                    .by_conn
                    .extend(link.dial(cx, epoch).map(|conn| (conn, id))),
                Some(LinkAction::SendHello { correlation }) => link.greet(cx, correlation),
                Some(LinkAction::Close { epoch, reason }) => {
                    if let Some(conn) = link.close(cx, epoch, reason) {
                        self.by_conn.remove(&conn);
                    }
                }
                Some(LinkAction::Report(report)) => {
                    link.report(cx, &report);
                    let node = link.machine.peer();
                    match report {
                        LinkReport::Up => leader.handle_link_up(cx, node),
                        LinkReport::Lost { .. } => {
                            leader.wake_queue(node);
                            if let Some(surveyor) = &mut self.surveyor {
                                surveyor.machine.on_disconnected(node, cx.agreed.now);
                            }
                        }
                        LinkReport::NeverUp(_) => {
                            leader.wake_queue(node);
                            let addrs = self.resolved.get(node).map_or(&[][..], Vec::as_slice);
                            link.try_next_address(cx, addrs);
                        }
                    }
                }
                None if link.machine.phase() == LinkPhase::Retired => {
                    self.by_node.remove(link.machine.peer());
                    self.by_digest.remove(&link.machine.peer().digest());
                    self.links.remove(id.0);
                }
                None => {
                    link.arm_timer(cx);
                    self.woken.pop();
                }
            }
        }
    }

    pub(super) fn handle_connected(&mut self, cx: &Context<impl Host>, conn: ConnId) {
        if let Some(link) = self.wake_conn(conn) {
            link.handle_connected(cx);
        }
    }

    /// Call [`Self::poll_run_answer`] afterwards, until it has none.
    pub(super) fn handle_readable(
        &mut self,
        cx: &mut Context<impl Host>,
        conn: ConnId,
        stream: StreamId,
    ) {
        let mut run_answers = std::mem::take(&mut self.run_answers);
        if let Some(link) = self.wake_conn(conn) {
            link.read(cx, stream, &mut run_answers);
        }
        self.run_answers = run_answers;
    }

    /// The peer refuses to read a request stream.
    pub(super) fn handle_stream_stopped(&mut self, cx: &Context<impl Host>, conn: ConnId) {
        if let Some(link) = self.wake_conn(conn) {
            link.handle_broken(cx);
        }
    }

    /// A connection or a dial has ended. Returns whether it had been established.
    pub(super) fn handle_closed(
        &mut self,
        cx: &Context<impl Host>,
        conn: ConnId,
        reason: &CloseReason,
    ) -> bool {
        let link = self.wake_conn(conn);
        let was_open = link.is_some_and(|link| link.handle_closed(cx, reason));
        self.by_conn.remove(&conn);
        was_open
    }

    pub(super) fn handle_timer(&mut self, cx: &Context<impl Host>, node: &NodeId) {
        if let Some(link) = self.by_node.get(node).copied().and_then(|id| self.wake(id))
            && link.alarm.take_due(cx.mono)
        {
            link.machine.on_time(cx.mono);
        }
    }

    pub(super) fn handle_resolved(&mut self, node: NodeId, addrs: Vec<SocketAddr>) {
        if let Some(link) = self
            .by_node
            .get(&node)
            .and_then(|id| self.links.get_mut(id.0))
        {
            link.addressed_by = None;
        }
        self.resolved.insert(node, addrs);
    }

    /// Links to brokers that left the catalog close once their requests in flight have ended.
    pub(super) fn handle_catalog(&mut self, cx: &mut Context<impl Host>) {
        for (node, &id) in &self.by_node {
            let Some(link) = self.links.get_mut(id.0) else {
                continue;
            };
            match (
                cx.routes.node_by_id(node.as_str()),
                cx.routes.catalog().view(),
            ) {
                (None, _) => link.machine.shut_down(cx.mono),
                (Some(_), Some(view)) => link.follow_registration(cx, view),
                (Some(_), None) => continue,
            }
            self.woken.push(id);
        }
        self.survey(cx);
    }

    pub(super) fn has_work(&self) -> bool {
        !self.woken.is_empty()
    }

    pub(super) fn connections(&self) -> usize {
        self.by_conn.len()
    }

    pub(super) fn streams(&self) -> usize {
        self.iter().map(Link::streams).sum()
    }

    pub(super) fn snapshot(&self, cx: &Context<impl Host>) -> Vec<PeerSnapshot> {
        self.iter().map(|link| link.snapshot(cx)).collect()
    }

    fn iter(&self) -> impl Iterator<Item = &Link> {
        self.by_node.values().filter_map(|id| self.links.get(id.0))
    }

    fn wake(&mut self, id: LinkId) -> Option<&mut Link> {
        if self.woken.last() != Some(&id) {
            self.woken.push(id);
        }
        self.links.get_mut(id.0)
    }

    fn wake_conn(&mut self, conn: ConnId) -> Option<&mut Link> {
        self.wake(*self.by_conn.get(&conn)?)
            .filter(|link| link.conn_id() == Some(conn))
    }
}
