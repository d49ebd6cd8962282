//! Requests of peers: admitted, sent to the core that owns the shard, and answered.
//!
//! Forwards are admitted in [`super::forwards`]. Of a leader's request only the names are checked here; the replica judges
//! the rest in order of arrival.

use std::sync::Arc;

use felix_uring_catalog::etcd::values::Id;
use felix_uring_catalog::{RouteTable, ShardRoute, StreamRoute};
use felix_uring_machines::cache::{CacheReply, CacheRequest};
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::ownership::names_are_complete;
use felix_uring_machines::replication::ReplicateAnswer;
use felix_uring_machines::replication::frames::RequestFrame;
use felix_uring_machines::replication::types::kind_of;
use felix_uring_machines::shares::Tenant;
use felix_uring_machines::stream::is_valid_commit;
use felix_uring_protocol::ids::{CorrelationId, Offset, ShardKind};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::internal::{
    BodyError, CacheOk, ConditionalOk, Family, Kind, Message, Payloads, RecordRole, ReplicaLog,
    ShardRef, Text, publish_ok_frame, refusal, replicate_ok_frame,
};

use super::receive_runs::Answered;
use super::stream::{PeerRefusal, PeerStream};
use super::unrouted::shard_id;
use crate::event_loop::context::{Failure, PeerRequest, Reply, Request, Response, Waiter, Work};
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leader;
use crate::metrics::{FrameFault, InternalKind};

/// What an answer has to know of its request.
#[derive(Clone, Copy)]
pub(super) struct RequestId {
    pub kind: Kind,
    pub correlation: CorrelationId,
}

impl RequestId {
    pub(super) fn new(kind: Kind, correlation: CorrelationId) -> Self {
        Self { kind, correlation }
    }
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn handle_request(&mut self, leader: &Leader, message: Message) {
        let kind = message.kind();
        let id = message.correlation();
        match message {
            Message::ForwardPublish(m) => {
                self.count_requests(kind, 1);
                self.serve_publish(leader, RequestId::new(kind, id), m)
            }
            Message::CacheOp(m) => {
                self.count_requests(kind, 1);
                let request = CacheRequest::of_forward(&m);
                self.serve_cache_op(leader, RequestId::new(kind, id), request, &m)
            }
            Message::ConditionalOp(m, condition) => {
                self.count_requests(Kind::AuthorizedForwardCacheOp, 1);
                let request = CacheRequest::of_conditional(&m, condition);
                self.serve_cache_op(leader, RequestId::new(kind, id), request, &m)
            }
            Message::SharedRun(run) => self.serve_run(leader, run),
            Message::SharedRunProbe(_) => self.answer_run(id, Vec::new(), Answered::Wholly),
            Message::Survey { known, .. } => self.answer_survey(id, known),
            Message::GroupNames { names, .. } => self.take_group_names(id, &names),
            Message::Directory {
                storage,
                is_accepted,
                ..
            } => self.take_directory(id, Id(storage), is_accepted),
            Message::Fence { shard, log, .. } => match self.check_certified() {
                Ok(()) => {
                    self.submit_unrouted(RequestId::new(kind, id), &shard, log, Work::Fence, 0)
                }
                Err(refusal) => self.refuse(kind, id, refusal),
            },
            Message::Backup(request) => self.backup(request),
            Message::Fetch(request) => self.fetch(request),
            Message::MarkedRecords(m)
                if is_foreign(m.records.log, &m.records.payloads, m.records.checksum) =>
            {
                self.cx
                    .metrics
                    .frames_refused
                    .inc(FrameFault::PeerUnknownKind);
                let detail = "records of this kind cannot be stored here";
                self.refuse_any_kind(id, (PeerCode::UnsupportedKind, detail))
            }
            message => match RequestFrame::of(message) {
                Some(frame) => self.replicate(kind, frame),
                // The handshake delivers neither greetings nor answers.
                None => self.close_for_fault("a greeting or an answer was taken for a request"),
            },
        }
    }

    fn answer_survey(&mut self, correlation: CorrelationId, known: u64) {
        let agreed = &self.cx.agreed;
        let report = agreed.latest.report(agreed.now, self.cx.wall_us);
        let mut report = Vec::from(report.encode(known));
        let usage = self.cx.state.usage.ledger().report();
        felix_uring_machines::quota::encode_report(&usage, &mut report);
        self.answer(&Message::SurveyOk {
            correlation,
            report: report.into(),
        });
    }

    fn take_group_names(&mut self, id: CorrelationId, names: &[u8]) {
        // A trim stores a position for each group that is named here.
        if let Err(refusal) = self.check_certified() {
            return self.refuse(Kind::GroupNames, id, refusal);
        }
        let Some(names) = felix_uring_machines::group::names::decode(names) else {
            let refusal = (PeerCode::Malformed, "the names of the groups do not decode");
            return self.refuse(Kind::GroupNames, id, refusal);
        };
        if self.cx.routes.node_by_id(&self.conn.peer_name()).is_some() {
            self.cx.state.groups.note_names(&names, self.cx.now);
        }
        self.send(&replicate_ok_frame(id, Offset(0)));
    }

    fn take_directory(&mut self, id: CorrelationId, storage: Id, is_accepted: bool) {
        let peer = self.conn.peer_name();
        if self.cx.routes.node_by_id(&peer).is_none() {
            let refusal = (
                PeerCode::Unauthorized,
                "the sender is not in this broker's catalog",
            );
            return self.refuse(Kind::Directory, id, refusal);
        }
        let is_known = self
            .cx
            .state
            .peer_directories()
            .on_announced(&peer, storage, is_accepted);
        if is_known {
            self.send(&replicate_ok_frame(id, Offset(0)));
        } else {
            let refusal = (
                PeerCode::LogConflict,
                "the sender had another data directory",
            );
            self.refuse(Kind::Directory, id, refusal);
        }
    }

    pub(super) fn refuse_unreadable(&mut self, kind: Kind, id: CorrelationId, error: BodyError) {
        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
        self.refuse(kind, id, (PeerCode::Malformed, &error.to_string()));
    }

    /// A leader that keeps shipping would keep a stopping broker alive, so that follows only for a moment. But brokers
    /// that stop together need each other for the writes that they have accepted.
    #[cold]
    fn follows_while_draining(&mut self) -> bool {
        let cx = &mut *self.cx;
        if cx.stop.is_starting_to_drain(cx.mono) {
            let mut registered = cx
                .routes
                .catalog()
                .view()
                .into_iter()
                .flat_map(|view| &view.live);
            let peer = self.conn.handshake.peer();
            if registered.any(|(node, live)| live.stopping && Some(node.as_str()) == peer) {
                cx.stop.on_request(cx.mono);
            }
            // Once all cores have finished, the shard's core may end at any moment and leave the request unanswered.
            if cx.state.stopping_cores.finished() < usize::from(cx.settings.cores) {
                return true;
            }
        }
        cx.state.stopping_cores.is_any_awaiting_peers()
    }

    /// Only forwards carry a token. Every other request that reads or changes a log reaches the records of all tenants.
    fn check_certified(&self) -> Result<(), PeerRefusal<'static>> {
        let detail =
            "logs are served only to peers with certificates; set internal-tls-cert on the brokers";
        match self.conn.holder {
            Some(_) => Ok(()),
            None => Err((PeerCode::Unauthorized, detail)),
        }
    }

    /// Whether a request of replication, of a backup or of a fetch may go on to its log.
    pub(super) fn admit_to_log(&mut self, bytes: usize) -> Result<(), PeerRefusal<'static>> {
        self.check_certified()?;
        if self.cx.is_draining && !self.follows_while_draining() {
            return Err((PeerCode::Unavailable, "this broker is stopping"));
        }
        // One batch is taken whatever its size.
        let held = self.conn.replication_bytes;
        if held > 0 && held + bytes > self.cx.limits.peer_replication_bytes {
            return Err((
                PeerCode::Overload,
                "too many batches of this connection wait",
            ));
        }
        Ok(())
    }

    fn replicate(&mut self, kind: Kind, frame: RequestFrame) {
        // The metric has no labels for the optional kinds, so they count as records of their log.
        let counted = if kind.is_optional() {
            Kind::records(frame.log)
        } else {
            kind
        };
        self.count_requests(counted, 1);
        let id = frame.correlation;
        let bytes = frame.body.wire_bytes();
        if let Err(refusal) = self.admit_to_log(bytes) {
            return self.refuse(kind, id, refusal);
        }
        let (routes, shard_kind) = (Arc::clone(&self.cx.routes), kind_of(frame.log));
        let work = Work::Replicate {
            log: frame.log,
            sender: self.conn.peer_name(),
            connection: self.conn.serial,
            body: frame.body,
        };
        match find_route(&routes, shard_kind, &frame.shard) {
            Ok(Some(route)) => {
                let asked = Request::new(Arc::clone(&route.shard_id), frame.shard.generation, work);
                self.submit(RequestId::new(kind, id), route.core.0, asked, bytes)
            }
            Ok(None) => self.refuse(kind, id, self.refusal_of_unknown(&frame.shard, shard_kind)),
            Err(refusal) => self.refuse(kind, id, refusal),
        }
    }

    /// A shard the catalog does not name may have been here once: its former leader is told to stop.
    pub(super) fn refusal_of_unknown(
        &self,
        shard: &ShardRef,
        kind: ShardKind,
    ) -> PeerRefusal<'static> {
        match shard_id(shard, kind).and_then(|shard| self.cx.state.accepted(&shard)) {
            Some(accepted) if shard.generation < accepted => {
                (PeerCode::FencedEpoch, "a newer generation is known here")
            }
            Some(_) | None => (PeerCode::StaleRoute, "that shard is not known here"),
        }
    }

    pub(super) fn submit(
        &mut self,
        id: RequestId,
        core: u16,
        request: Request,
        replication_bytes: usize,
    ) {
        let RequestId { kind, correlation } = id;
        let tenant = match request.work {
            Work::Replicate { .. } | Work::Fence | Work::Backup(_) | Work::Fetch(_) => Tenant::NONE,
            _ => self.cx.tenant(&request.shard.tenant),
        };
        if !self.load.take(self.cx, self.state, tenant) {
            return self.refuse(
                kind,
                correlation,
                Failure::Full(Limit::PeerRequests).to_peer(),
            );
        }
        self.conn.replication_bytes += replication_bytes;
        let waiter = PeerRequest {
            origin: self.id,
            kind,
            correlation,
            replication_bytes,
            tenant,
            read_at: self.cx.mono,
        };
        self.cx.request(core, request, Waiter::Peer(waiter));
    }

    pub(super) fn handle_reply(&mut self, request: &PeerRequest, reply: Reply) {
        self.state.in_flight -= 1;
        self.conn.replication_bytes -= request.replication_bytes;
        let (kind, correlation) = (request.kind, request.correlation);
        let is_publish = kind == Kind::AuthorizedForwardPublish;
        if is_publish {
            let took_us = self.cx.micros_since(request.read_at);
            self.cx.metrics.peer_publish_us.record_us(took_us);
        }
        match reply {
            Ok(Response::Appended(at)) => {
                self.send(&publish_ok_frame(correlation, at.first, at.last));
            }
            Ok(Response::Cache(reply)) if kind == Kind::ConditionalOp => {
                let (applied, version) = match &reply {
                    CacheReply::Versioned(it) => (it.applied, it.version),
                    _ => (true, None),
                };
                let ok = ConditionalOk {
                    correlation,
                    applied,
                    version,
                    value: reply.to_wire(),
                };
                self.answer(&Message::ConditionalOk(ok));
            }
            Ok(Response::Cache(reply)) => {
                let value = reply.to_wire();
                self.answer(&Message::CacheOk(CacheOk { correlation, value }));
            }
            Ok(Response::Replicated(ReplicateAnswer::Ok { durable_offset })) => {
                self.send(&replicate_ok_frame(correlation, Offset(durable_offset)));
            }
            Ok(Response::Backup(answer)) => {
                self.answer_with_data(kind, &Message::BackupOk(correlation, answer))
            }
            Ok(Response::Fetched(answer)) => {
                self.answer_with_data(kind, &Message::FetchOk(correlation, *answer))
            }
            Ok(Response::Replicated(answer)) => {
                if let Some(code) = answer.code() {
                    self.count_refusal(code);
                }
                self.send(&answer.frame(correlation));
            }
            Ok(
                Response::Run(_)
                | Response::Read(_)
                | Response::ReplicatedAll(_)
                | Response::Group(_)
                | Response::Groups(..)
                | Response::Stream(_)
                | Response::Inspected(_),
            ) => self.close_for_fault("a peer's request got a reply of another kind"),
            Err(Failure::NeedsRoom(bytes)) => {
                let detail = Failure::room_detail(bytes);
                self.answer(&refusal(
                    kind,
                    correlation,
                    PeerCode::Overload,
                    Offset(0),
                    &detail,
                ));
            }
            Err(Failure::Backlog(full)) => {
                self.refuse(kind, correlation, (PeerCode::Overload, &full.to_string()))
            }
            Err(failure) if is_publish || kind.request_family() == Some(Family::Replication) => {
                self.refuse(kind, correlation, refusal_of_write(failure))
            }
            Err(failure) => self.refuse(kind, correlation, failure.to_peer()),
        }
    }

    pub(super) fn count_requests(&self, kind: Kind, count: u64) {
        let kind = InternalKind::from_number(kind.code());
        self.cx.metrics.peer_requests.add(kind, count);
    }
}

/// What a peer is told of a publish, or of a leader's batch, that has failed.
pub(super) fn refusal_of_write(failure: Failure) -> PeerRefusal<'static> {
    match failure {
        Failure::NotReady => (PeerCode::Unavailable, "shard is opening"),
        failure => failure.to_peer(),
    }
}

/// Another implementation may have records that take an offset without being an event, or commits in a
/// layout of its own. A batch that was damaged on its way only looks so, and is refused for its checksum.
pub(super) fn is_foreign(log: ReplicaLog, payloads: &Payloads, checksum: u64) -> bool {
    !can_store(log, payloads) && payloads.batch_checksum() == checksum
}

fn can_store(log: ReplicaLog, payloads: &Payloads) -> bool {
    let Some(marks) = payloads.marks() else {
        return true;
    };
    marks
        .iter()
        .zip(payloads)
        .all(|((mark, _), payload)| match mark.role {
            RecordRole::Plain => true,
            _ if log != ReplicaLog::Stream => false,
            RecordRole::Opens { .. } | RecordRole::Continues => true,
            RecordRole::Commit => is_valid_commit(mark, payload),
            RecordRole::GenerationStart => false,
        })
}

pub(super) fn names(shard: &ShardRef) -> [&str; 3] {
    [&shard.tenant, &shard.namespace, &shard.stream].map(Text::as_str)
}

pub(super) fn find_route<'r>(
    routes: &'r RouteTable,
    kind: ShardKind,
    shard: &ShardRef,
) -> Result<Option<&'r ShardRoute>, PeerRefusal<'static>> {
    let stream = find_stream(routes, kind, names(shard))?;
    Ok(stream.and_then(|stream| stream.shards.get(shard.shard as usize)))
}

pub(super) fn find_stream<'r>(
    routes: &'r RouteTable,
    kind: ShardKind,
    [tenant, namespace, name]: [&str; 3],
) -> Result<Option<&'r StreamRoute>, PeerRefusal<'static>> {
    names_are_complete(tenant, namespace, name).map_err(|detail| (PeerCode::Malformed, detail))?;
    Ok(routes.find(kind, [tenant, namespace, name]))
}
