//! One link: its address, its connection, and the bytes on its streams.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use felix_uring_machines::convert::{PeerReply, answer_of};
use felix_uring_machines::handshake::CloseCause;
use felix_uring_machines::outcome::{Appended, SendResult};
use felix_uring_machines::peer::{
    ALL_STREAMS, Answer, ConnectionEpoch, LinkClose, LinkPhase, PeerLink, StreamSlot,
};
use felix_uring_protocol::ids::{CorrelationId, NodeId};
use felix_uring_protocol::wire::internal::{
    AnswerFault, CredentialHandles, FrameReader, Hello, Message, RunAnswer, Text, encode,
    on_answer_event,
};

use super::Requester;
use super::liveness::Liveness;
use super::places::{Places, with_own_requests};
use super::report::{LinkErrors, close_cause, closed_by_us};
use crate::event_loop::context::{Alarm, Context, Timer};
use crate::event_loop::host::{Host, Network};
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::{ConnectionRole, FrameFault};
use crate::transport::{CloseReason, ConnId, ReadEnd, StreamId};

/// About the size of a probe, for the link's bound on bytes.
pub(super) const PROBE_BYTES: u32 = 32;

/// Whether the peer of a connection reads one of this broker's own kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Support {
    Unknown,
    /// The probe is in flight, or was refused.
    Asked,
    Confirmed,
}

impl Support {
    /// A probe without an answer is sent again when the kind is next wanted.
    pub(super) fn after_probe(result: &SendResult<PeerReply>, is_understood: bool) -> Self {
        match result {
            SendResult::NotSent(_) | SendResult::Unknown(_) => Self::Unknown,
            _ if is_understood => Self::Confirmed,
            _ => Self::Asked,
        }
    }
}

pub(super) struct Link {
    pub machine: PeerLink<Requester, PeerReply>,
    pub addr: Option<SocketAddr>,
    /// The version of the routes with which `addr` agrees; `None` once the peer's name has been resolved again.
    pub addressed_by: Option<u64>,
    pub errors: LinkErrors,
    pub alarm: Alarm,
    pub liveness: Liveness,
    pub places: Places,
    pub conn: Option<Connection>,
    /// Dials since the peer last answered one.
    unanswered_dials: u32,
}

pub(super) struct Connection {
    id: ConnId,
    pub epoch: ConnectionEpoch,
    /// The handshake is complete.
    is_open: bool,
    streams: [Option<(StreamId, FrameReader)>; ALL_STREAMS],
    pub runs: Support,
    pub multi_records: Support,
    /// The peer is about to close the connection, so it gets no further forwards.
    pub is_peer_stopping: bool,
    /// The credentials that each stream has carried.
    pub handles: [CredentialHandles; ALL_STREAMS],
}

impl Link {
    pub(super) fn new(
        cx: &mut Context<impl Host>,
        node: &NodeId,
        addr: Option<SocketAddr>,
    ) -> Self {
        let mut limits = with_own_requests(&cx.settings);
        if cx.is_on_etcd() {
            // Each ping keeps the link up. If it closed between two of them, its peer would seem to answer none.
            limits.idle_close = limits.idle_close.max(cx.settings.suspect_after);
        }
        Self {
            machine: PeerLink::new(node.clone(), limits, cx.host.random_u64())
                .with_markers(Requester::Marker)
                .with_optional_kinds(Requester::optional_kind),
            addr,
            addressed_by: None,
            errors: LinkErrors::default(),
            alarm: Alarm::default(),
            liveness: Liveness::default(),
            places: Places::default(),
            conn: None,
            unanswered_dials: 0,
        }
    }

    pub(super) fn conn_id(&self) -> Option<ConnId> {
        self.conn.as_ref().map(|conn| conn.id)
    }

    pub(super) fn streams(&self) -> usize {
        self.conn
            .iter()
            .flat_map(|it| &it.streams)
            .flatten()
            .count()
    }

    /// Keeps the address in use if it is still one of these.
    pub(super) fn set_addresses(&mut self, addrs: &[SocketAddr]) {
        let first = addrs.first().copied();
        if self.addr != first && !self.addr.is_some_and(|in_use| addrs.contains(&in_use)) {
            self.addr = first;
            self.machine.on_address_changed();
        }
    }

    /// After a failed dial of a peer given by name: its next address, and a new lookup.
    pub(super) fn try_next_address(&mut self, cx: &Context<impl Host>, addrs: &[SocketAddr]) {
        let node = cx.routes.node_by_id(self.machine.peer().as_str());
        if node.is_some_and(|it| cx.routes.node(it).internal_addr.as_socket_addr().is_none()) {
            cx.state.request_lookup();
            if let Some(at) = addrs.iter().position(|addr| Some(*addr) == self.addr) {
                self.addr = Some(addrs[(at + 1) % addrs.len()]);
            }
        }
    }

    pub(super) fn dial(
        &mut self,
        cx: &mut Context<impl Host>,
        epoch: ConnectionEpoch,
    ) -> Option<ConnId> {
        let node = self.machine.peer();
        let dialled = match (self.addr, self.unanswered_dials) {
            (Some(addr), 0) => cx.pump.dial(addr, node, cx.now),
            (Some(addr), unanswered) => cx.pump.redial(addr, node, unanswered, cx.now),
            (None, _) => Err("its address has not been resolved yet".to_owned()),
        };
        self.errors.of_transport = dialled.as_ref().err().cloned();
        let Ok(id) = dialled else {
            self.machine
                .on_closed(epoch, cx.mono, CloseCause::Transport);
            return None;
        };
        self.unanswered_dials = self.unanswered_dials.wrapping_add(1);
        self.conn = Some(Connection {
            id,
            epoch,
            is_open: false,
            streams: Default::default(),
            runs: Support::Unknown,
            multi_records: Support::Unknown,
            is_peer_stopping: false,
            handles: Default::default(),
        });
        Some(id)
    }

    pub(super) fn handle_connected(&mut self, cx: &Context<impl Host>) {
        if let Some(conn) = &mut self.conn {
            cx.metrics
                .connections_opened
                .inc(ConnectionRole::PeerDialler);
            conn.is_open = true;
            self.unanswered_dials = 0;
            self.machine.on_connected(conn.epoch, cx.mono);
        }
    }

    pub(super) fn greet(&mut self, cx: &mut Context<impl Host>, correlation: CorrelationId) {
        let hello = Hello {
            correlation,
            node_id: Text::shortened(cx.me.as_str()),
        };
        match encode(&Message::Hello(hello)) {
            Ok(frame) => self.write(cx, StreamSlot(0), [frame]),
            Err(_) => internal_fault(&cx.metrics, "a greeting cannot be encoded"),
        }
    }

    pub(super) fn write(
        &mut self,
        cx: &mut Context<impl Host>,
        slot: StreamSlot,
        parts: impl IntoIterator<Item = Bytes>,
    ) {
        let Some(conn) = &mut self.conn else {
            return;
        };
        let stream = match &mut conn.streams[usize::from(slot.0)] {
            Some((id, _)) => *id,
            unopened => match cx.pump.open_bi(conn.id) {
                Ok(id) => unopened.insert((id, FrameReader::new())).0,
                Err(error) => {
                    // The request times out; peers grant far more streams than a link uses.
                    return tracing::warn!(peer = %self.machine.peer(), %error, "cannot open a stream to a peer");
                }
            },
        };
        let mut bytes = 0;
        let parts = parts.into_iter().inspect(|part| bytes += part.len() as u64);
        let _ = cx.pump.send_parts(conn.id, stream, parts);
        cx.metrics.peer_bytes_out.add(bytes);
    }

    pub(super) fn handle_unwritten(&mut self, cx: &Context<impl Host>, correlation: CorrelationId) {
        if let Some(conn) = &self.conn {
            self.machine.on_unwritten(conn.epoch, cx.mono, correlation);
        }
    }

    /// Answers become actions of the machine. Those to runs are also added to `run_answers`.
    pub(super) fn read(
        &mut self,
        cx: &mut Context<impl Host>,
        stream: StreamId,
        run_answers: &mut VecDeque<(u64, RunAnswer)>,
    ) {
        let Some(conn) = &mut self.conn else {
            return;
        };
        let Some((_, reader)) = conn.streams.iter_mut().flatten().find(|it| it.0 == stream) else {
            return;
        };
        let (bytes, end) = cx.read_stream(conn.id, stream, |chunk| reader.push(chunk));
        cx.metrics.peer_bytes_in.add(bytes);
        // A peer never ends a stream of a link in use; what it answered before that counts.
        let mut is_broken = !matches!(end, ReadEnd::Limit | ReadEnd::Blocked);
        let (machine, refused) = (&mut self.machine, &cx.metrics.frames_refused);
        let late = machine.late_answers();
        for event in reader {
            let answer = match on_answer_event(event) {
                Ok(Message::RunAnswer(answer)) => take_run_answer(machine, answer, run_answers),
                message => message
                    .and_then(answer_of)
                    .map(Some)
                    .map_err(BadAnswer::from),
            };
            match answer {
                Ok(Some((id, answer))) => machine.on_answer(conn.epoch, cx.mono, id, answer),
                Ok(None) => {}
                Err(fault) => {
                    tracing::warn!(peer = %machine.peer(), %fault, "unreadable answer");
                    refused.inc(FrameFault::PeerBody);
                    is_broken = true;
                    break;
                }
            }
        }
        refused.add(FrameFault::PeerLateAnswer, machine.late_answers() - late);
        if is_broken {
            self.handle_broken(cx);
        }
    }

    pub(super) fn handle_broken(&mut self, cx: &Context<impl Host>) {
        if let Some(conn) = &self.conn {
            self.machine.on_unreadable(conn.epoch, cx.mono);
        }
    }

    pub(super) fn close(
        &mut self,
        cx: &mut Context<impl Host>,
        epoch: ConnectionEpoch,
        reason: LinkClose,
    ) -> Option<ConnId> {
        let conn = self.conn.take_if(|conn| conn.epoch == epoch)?;
        cx.pump.close(conn.id, 0, reason.name().as_bytes(), cx.now);
        if conn.is_open {
            cx.metrics.connections_closed.inc(closed_by_us(reason));
        }
        Some(conn.id)
    }

    /// Returns whether the connection had been established.
    pub(super) fn handle_closed(&mut self, cx: &Context<impl Host>, reason: &CloseReason) -> bool {
        let Some(conn) = self.conn.take() else {
            return false;
        };
        if *reason != CloseReason::TimedOut {
            // A refusal is an answer too.
            self.unanswered_dials = 0;
        }
        let was_up = matches!(self.machine.phase(), LinkPhase::Up | LinkPhase::Draining);
        self.errors.lost_at = was_up.then(|| cx.host.now());
        self.errors.of_transport = Some(reason.to_string());
        self.machine
            .on_closed(conn.epoch, cx.mono, close_cause(reason));
        conn.is_open
    }

    pub(super) fn arm_timer(&mut self, cx: &mut Context<impl Host>) {
        let timer = || Timer::Link {
            node: self.machine.peer().clone(),
        };
        cx.timers
            .arm(&mut self.alarm, self.machine.next_deadline(), timer);
    }
}

/// Why a frame closes its link.
#[derive(Debug, thiserror::Error)]
enum BadAnswer {
    #[error(transparent)]
    Unreadable(#[from] AnswerFault),
    #[error("a request that is no run got the answer of a run")]
    NoRun,
}

/// Queues the answer for its run. Returns what ends the run at the machine, which knows only of last answers.
fn take_run_answer(
    machine: &PeerLink<Requester, PeerReply>,
    answer: RunAnswer,
    run_answers: &mut VecDeque<(u64, RunAnswer)>,
) -> Result<Option<(CorrelationId, Answer<PeerReply>)>, BadAnswer> {
    let end = Answer::PublishOk(PeerReply::Appended(Appended::NOTHING));
    let end = answer.is_last.then_some((answer.correlation, end));
    match machine.token_of(answer.correlation) {
        Some(Requester::Run(run)) => run_answers.push_back((run, answer)),
        // The machine counts the late answer to a run that has timed out.
        Some(Requester::RunProbe(_)) | None => {}
        Some(_) => return Err(BadAnswer::NoRun),
    }
    Ok(end)
}
