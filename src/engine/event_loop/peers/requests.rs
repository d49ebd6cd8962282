//! Requests of peers: admitted, sent to the core that owns the shard, and answered.
//!
//! A forward is checked for ownership first and for its credential last ([`admit_forward`]). Of a
//! leader's request only the names are checked here; the replica judges the rest in order of arrival.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use felix_uring_protocol::auth::{Action, Grant, Refused, Resource, Verifier};
use felix_uring_protocol::catalog::{RouteTable, ShardRoute, StreamRoute};
use felix_uring_protocol::ids::{CorrelationId, Generation, Offset, ShardKind};
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::machines::cache::{CacheReply, CacheRequest};
use felix_uring_protocol::machines::convert::forward_op_of;
use felix_uring_protocol::machines::outcome::{PeerCode, Target};
use felix_uring_protocol::machines::ownership::{
    admit_forward, names_are_complete, CredentialVerdict, ForwardAdmission, Load,
};
use felix_uring_protocol::machines::prefetch;
use felix_uring_protocol::machines::replication::frames::RequestFrame;
use felix_uring_protocol::machines::replication::types::kind_of;
use felix_uring_protocol::machines::replication::ReplicateAnswer;
use felix_uring_protocol::machines::shares::Tenant;
use felix_uring_protocol::machines::stream::is_valid_commit;
use felix_uring_protocol::wire::internal::{
    correlation_of, publish_ok_frame, refusal, replicate_ok_frame, BodyError, CacheOk, CacheOp,
    ConditionalOk, Credential, Extension, ExtensionKind, Kind, Message, MultiPublish, NotLeader,
    Payloads, RecordRole, ReplicaLog, ShardRef, Text,
};

use super::stream::{PeerRefusal, PeerStream};
use super::unrouted::shard_id;
use crate::event_loop::context::{Failure, PeerRequest, Reply, Request, Response, Waiter, Work};
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leader;
use crate::metrics::{self, FrameFault, InternalKind};

/// What a credential stands for, if it allows the request.
type Verified = Result<Arc<Grant>, CredentialVerdict>;
/// What an answer has to know of its request.
#[derive(Clone, Copy)]
pub(super) struct RequestId {
    /// The kind that it is refused like.
    kind: Kind,
    correlation: CorrelationId,
    /// It is a conditional cache operation, which is answered with a version.
    is_conditional: bool,
}

impl RequestId {
    pub(super) fn new(kind: Kind, correlation: CorrelationId) -> Self {
        Self {
            kind,
            correlation,
            is_conditional: false,
        }
    }
}

/// What a forward's credential must allow.
#[derive(Clone, Copy)]
enum Needed<'a> {
    Publish,
    Key(Action, &'a str),
}

#[derive(Clone, Copy)]
struct Arrival {
    from: SocketAddr,
    now: Instant,
    civil_s: u64,
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn handle_request(&mut self, leader: &Leader, message: Message) {
        let kind = message.kind();
        self.count_request(kind);
        match message {
            Message::ForwardPublish(m) => {
                let work = |grant| Ok(Work::Append(m.payloads, grant));
                let id = RequestId::new(kind, m.correlation);
                self.serve_forward(leader, id, &m.shard, m.credential, Needed::Publish, work)
            }
            Message::CacheOp(m) => {
                let id = RequestId::new(kind, m.correlation);
                self.serve_cache_op(leader, id, CacheRequest::of_forward(&m), m)
            }
            Message::Records(m) => self.replicate(RequestFrame::of_records(m, None)),
            Message::Bootstrap(m) => self.replicate(RequestFrame::of_bootstrap(m)),
            Message::Rebuild(m) => self.replicate(RequestFrame::of_rebuild(m)),
            // The handshake delivers neither greetings nor answers.
            _ => self.close_for_fault("a greeting or an answer was taken for a request"),
        }
    }

    fn serve_cache_op(
        &mut self,
        leader: &Leader,
        id: RequestId,
        request: Result<CacheRequest, Failure>,
        m: CacheOp,
    ) {
        let action = if forward_op_of(m.op).is_write() {
            Action::CacheWrite
        } else {
            Action::CacheRead
        };
        // Of a get or a delete, `ttl_ms` is the room that the sender has reserved for the answer, if any.
        let room = usize::try_from(m.ttl_ms)
            .ok()
            .filter(|it| *it > 0)
            .unwrap_or(usize::MAX);
        let work = |_| request.map(|request| Work::Cache(request, room));
        let needed = Needed::Key(action, m.key.as_str());
        self.serve_forward(leader, id, &m.shard, m.credential, needed, work);
    }

    fn serve_forward(
        &mut self,
        leader: &Leader,
        request: RequestId,
        shard: &ShardRef,
        credential: Option<Credential>,
        needed: Needed<'_>,
        work: impl FnOnce(Arc<Grant>) -> Result<Work, Failure>,
    ) {
        let routes = Arc::clone(&self.cx.routes);
        let shard_kind = match needed {
            Needed::Publish => ShardKind::Stream,
            Needed::Key(..) => ShardKind::Cache,
        };
        let route = match find_route(&routes, shard_kind, shard) {
            Ok(route) => route,
            Err(refusal) => return self.refuse(request.kind, request.correlation, refusal),
        };
        let verify = |verifier: &mut Verifier, arrival| {
            verify(verifier, arrival, credential.as_ref(), names(shard), needed)
        };
        self.admit(leader, request, route, shard.generation, verify, work);
    }

    /// Serves the publishes of a shared frame as long as the stream may be read.
    pub(super) fn serve_multi_publish(&mut self, leader: &Leader, frame: &mut MultiPublish) {
        let kind = Kind::AuthorizedForwardPublish;
        let routes = Arc::clone(&self.cx.routes);
        let names = frame.names.each_ref().map(Text::as_str);
        let stream = find_stream(&routes, ShardKind::Stream, names);
        if let Ok(Some(stream)) = stream {
            for publish in &frame.publishes {
                if let Some(route) = stream.shards.get(publish.shard as usize) {
                    prefetch(&*route.shard_id);
                }
            }
        }
        // The publishes of a frame have one credential and one stream, so the first check stands for all.
        let mut verdict = None;
        while !self.is_full() {
            let Some(publish) = frame.publishes.pop_front() else {
                return;
            };
            self.count_request(kind);
            let route = match stream {
                Ok(stream) => stream.and_then(|stream| stream.shards.get(publish.shard as usize)),
                Err(refusal) => {
                    self.refuse(kind, publish.correlation, refusal);
                    continue;
                }
            };
            let verify = |verifier: &mut Verifier, arrival| {
                let check = || {
                    verify(
                        verifier,
                        arrival,
                        Some(&frame.credential),
                        names,
                        Needed::Publish,
                    )
                };
                verdict.get_or_insert_with(check).clone()
            };
            let work = |grant| Ok(Work::Append(publish.payloads, grant));
            let request = RequestId::new(kind, publish.correlation);
            self.admit(leader, request, route, publish.generation, verify, work);
        }
    }

    /// Submits a forward, or answers why not.
    fn admit(
        &mut self,
        leader: &Leader,
        request: RequestId,
        route: Option<&ShardRoute>,
        generation: Generation,
        verify: impl FnOnce(&mut Verifier, Arrival) -> Verified,
        work: impl FnOnce(Arc<Grant>) -> Result<Work, Failure>,
    ) {
        let cx = &mut *self.cx;
        let load = if cx.is_draining {
            Load::Shedding
        } else {
            Load::Normal
        };
        let node_ids = &cx.node_ids;
        let view = route.map(|route| leader.view(cx, node_ids, route));
        let arrival = Arrival {
            from: self.conn.remote,
            now: cx.now,
            civil_s: cx.agreed.civil_s(),
        };
        let mut grant = None;
        let mut lacks_key = false;
        // The credential is checked last, and only if this broker would serve the request.
        let admission = admit_forward(&cx.me, view, generation, load, || {
            match verify(&mut cx.verifier, arrival) {
                Ok(verified) => {
                    grant = Some(verified);
                    CredentialVerdict::Allowed
                }
                Err(verdict) => {
                    lacks_key = verdict == CredentialVerdict::Invalid && cx.verifier.lacked_key();
                    verdict
                }
            }
        });
        let RequestId {
            kind,
            correlation: id,
            ..
        } = request;
        match admission {
            ForwardAdmission::NotLeader(owner) => self.redirect(id, &owner),
            // The forwarder has the token's key, so this broker is about to have it too.
            ForwardAdmission::Refuse { .. } if lacks_key => self.refuse(
                kind,
                id,
                (
                    PeerCode::Unavailable,
                    "the owner has yet to fetch the token's key",
                ),
            ),
            ForwardAdmission::Refuse { code, detail } => self.refuse(kind, id, (code, detail)),
            ForwardAdmission::Serve => match route.zip(grant.map(work)) {
                Some((route, Ok(work))) => {
                    let mut forward = Request::new(Arc::clone(&route.shard_id), generation, work);
                    forward.is_forwarded = true;
                    self.submit(request, route.core.0, forward, 0)
                }
                Some((_, Err(failure))) => self.refuse(kind, id, failure.to_peer()),
                None => self.close_for_fault("a forward was admitted without a route or a grant"),
            },
        }
    }

    fn redirect(&mut self, correlation: CorrelationId, owner: &Target) {
        let (routes, m) = (&self.cx.routes, &self.cx.metrics);
        let node = routes.node_by_id(owner.node.as_str());
        let addr = node.map(|node| routes.node(node).internal_addr.to_string());
        m.peer_requests_refused.inc(metrics::PeerCode::NotLeader);
        self.answer(&Message::NotLeader(NotLeader {
            correlation,
            node_id: Text::shortened(owner.node.as_str()),
            advertise_addr: Text::shortened(&addr.unwrap_or_default()),
            generation: owner.generation,
        }));
    }

    /// A request of a kind above 24.
    pub(super) fn handle_extension(
        &mut self,
        leader: &Leader,
        kind: ExtensionKind,
        body: bytes::Bytes,
    ) {
        let id = correlation_of(&body).unwrap_or_default();
        if kind == ExtensionKind::MultiRecords {
            return self.replicate_all(id, body);
        }
        let extension = Extension::decode(kind, body);
        let kind = kind.base();
        let error = match extension {
            Ok(Extension::ConditionalOp(m, condition)) => {
                self.count_request(kind);
                let request = CacheRequest::of_conditional(&m, condition);
                let id = RequestId {
                    is_conditional: true,
                    ..RequestId::new(kind, m.correlation)
                };
                return self.serve_cache_op(leader, id, request, m);
            }
            Ok(Extension::Survey { correlation, known }) => {
                let agreed = &self.cx.agreed;
                let report = agreed.latest.report(agreed.now, self.cx.wall_us);
                let mut report = Vec::from(report.encode(known));
                let usage = self.cx.state.usage.ledger().report();
                felix_uring_protocol::machines::quota::encode_report(&usage, &mut report);
                let report = report.into();
                let answer = Extension::SurveyOk {
                    correlation,
                    report,
                };
                return match answer.parts() {
                    Ok([frame, ..]) => self.send(&frame),
                    Err(error) => self.close_for_fault(format_args!(
                        "a survey's answer cannot be encoded: {error}"
                    )),
                };
            }
            Ok(Extension::MultiPublishProbe(id) | Extension::HandlePublishProbe(id)) => {
                return self.send(&publish_ok_frame(id, Offset(1), Offset(0)));
            }
            Ok(Extension::MultiPublish(frame)) => return self.state.unserved.push_back(frame),
            Ok(Extension::HandlePublish(frame)) => {
                return match self.state.credentials.resolve(frame) {
                    Ok(runs) => self.state.unserved = runs,
                    Err(fault) => {
                        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
                        self.conn.fault = Some(fault.reason());
                    }
                }
            }
            Err(_) if kind == Kind::AuthorizedForwardPublish => {
                // A refusal would answer only the first of its publishes.
                self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
                return self.conn.fault = Some("a frame of several publishes cannot be read");
            }
            Ok(Extension::Fence { shard, log, .. }) => {
                return self.submit_unrouted(id, &shard, log, Work::Fence, 0)
            }
            Ok(Extension::Backup(request)) => return self.backup(request),
            Ok(Extension::Fetch(request)) => return self.fetch(request),
            Ok(Extension::Records(m))
                if is_foreign(m.records.log, &m.records.payloads, m.records.checksum) =>
            {
                self.cx
                    .metrics
                    .frames_refused
                    .inc(FrameFault::PeerUnknownKind);
                let detail = "records of this kind cannot be stored here";
                return self.refuse_any_kind(id, (PeerCode::UnsupportedKind, detail));
            }
            Ok(extension) => match RequestFrame::of_extension(extension) {
                Some(frame) => {
                    self.count_request(Kind::records(frame.log));
                    return self.replicate(frame);
                }
                // The handshake delivers no answers.
                None => return self.close_for_fault("an answer was taken for a request"),
            },
            Err(error) => error,
        };
        self.refuse_unreadable(kind, id, error);
    }

    pub(super) fn refuse_unreadable(&mut self, kind: Kind, id: CorrelationId, error: BodyError) {
        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
        self.refuse(kind, id, (PeerCode::Malformed, &error.to_string()));
    }

    pub(super) fn check_replication_room(&self, bytes: usize) -> Result<(), PeerRefusal<'static>> {
        // A leader that keeps shipping would keep a stopping broker alive.
        if self.cx.is_draining {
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

    fn replicate(&mut self, frame: RequestFrame) {
        let (kind, id) = (Kind::ReplicateRecords, frame.correlation);
        let bytes = frame.body.wire_bytes();
        if let Err(refusal) = self.check_replication_room(bytes) {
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
        let RequestId {
            kind,
            correlation,
            is_conditional,
        } = id;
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
            is_conditional,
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
            Ok(Response::Cache(reply)) if request.is_conditional => {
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
                match Extension::ConditionalOk(ok).parts() {
                    Ok([frame, ..]) => self.send(&frame),
                    Err(error) => {
                        self.close_for_fault(format_args!("an answer cannot be encoded: {error}"))
                    }
                }
            }
            Ok(Response::Cache(reply)) => {
                let value = reply.to_wire();
                self.answer(&Message::CacheOk(CacheOk { correlation, value }));
            }
            Ok(Response::Replicated(ReplicateAnswer::Ok { durable_offset })) => {
                self.send(&replicate_ok_frame(correlation, Offset(durable_offset)));
            }
            Ok(Response::Backup(answer)) => {
                self.answer_with_data(correlation, &Extension::BackupOk(correlation, answer))
            }
            Ok(Response::Fetched(answer)) => {
                self.answer_with_data(correlation, &Extension::FetchOk(correlation, *answer))
            }
            Ok(Response::Replicated(answer)) => {
                if let Some(code) = answer.code() {
                    self.count_refusal(code);
                }
                self.send(&answer.frame(correlation));
            }
            Ok(
                Response::Read(_)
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
            Err(Failure::NotReady) if is_publish || kind == Kind::ReplicateRecords => self.refuse(
                kind,
                correlation,
                (PeerCode::Unavailable, "shard is opening"),
            ),
            Err(failure) => self.refuse(kind, correlation, failure.to_peer()),
        }
    }

    pub(super) fn count_request(&self, kind: Kind) {
        let kind = InternalKind::from_number(kind.code());
        self.cx.metrics.peer_requests.inc(kind);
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

fn names(shard: &ShardRef) -> [&str; 3] {
    [&shard.tenant, &shard.namespace, &shard.stream].map(Text::as_str)
}

fn find_route<'r>(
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

fn verify(
    verifier: &mut Verifier,
    arrival: Arrival,
    credential: Option<&Credential>,
    names @ [tenant, namespace, stream]: [&str; 3],
    needed: Needed<'_>,
) -> Verified {
    let token = credential.ok_or(CredentialVerdict::Missing)?;
    let verified = verifier.verify_forward(token.as_str(), tenant, arrival.civil_s);
    let grant = verified.map_err(|denial| {
        let (remote, subject) = (arrival.from, None);
        let who = Refused {
            remote,
            tenant,
            subject,
        };
        let event = "the token of a forwarded request was refused";
        verifier.refusals.log(arrival.now, event, who, denial);
        CredentialVerdict::Invalid
    })?;
    let is_allowed = match needed {
        Needed::Publish => grant.allows(
            Action::StreamPublish,
            &Resource::stream(tenant, namespace, stream),
        ),
        Needed::Key(action, key) => grant.allows_key(action, names, key, false),
    };
    is_allowed
        .then_some(grant)
        .ok_or(CredentialVerdict::NotAllowed)
}
