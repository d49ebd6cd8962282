//! Requests of peers: admitted, sent to the core that owns the shard, and answered.
//!
//! A forward is checked for ownership first and for its credential last ([`admit_forward`]). Of a
//! leader's request only the names are checked here; the replica judges the rest in order of arrival.

use std::sync::Arc;

use bytes::Bytes;

use super::stream::Stream;
use crate::auth::{Action, Resource};
use crate::catalog::{RouteTable, ShardRoute};
use crate::driver::core::context::{Failure, PeerRequest, Reply, Request, Response, Waiter, Work};
use crate::driver::core::host::Host;
use crate::driver::core::replication::Leader;
use crate::ids::{CorrelationId, Namespace, ShardId, ShardKind, StreamName, TenantId};
use crate::metrics::{self, FrameFault, InternalKind};
use crate::proto::cache::CacheRequest;
use crate::proto::convert::forward_op_of;
use crate::proto::outcome::{PeerCode, Target};
use crate::proto::ownership::{
    admit_forward, names_are_complete, CredentialVerdict, ForwardAdmission, Load,
};
use crate::proto::replication::frames::RequestFrame;
use crate::proto::replication::types::kind_of;
use crate::wire::internal::{
    publish_ok_frame, BodyError, CacheOk, Credential, Extension, Kind, Message, NotLeader,
    ShardRef, Text,
};

type Refusal = (PeerCode, &'static str);

impl<H: Host> Stream<'_, H> {
    pub fn handle_request(&mut self, leader: &Leader<H>, message: Message) {
        let kind = message.kind();
        self.count_request(kind);
        let (id, shard, credential, action, work) = match message {
            Message::ForwardPublish(m) => {
                let (action, work) = (Action::StreamPublish, Ok(Work::Append(m.payloads)));
                (m.correlation, m.shard, m.credential, action, work)
            }
            Message::CacheOp(m) => {
                let action = match forward_op_of(m.op).is_write() {
                    true => Action::CacheWrite,
                    false => Action::CacheRead,
                };
                let work = CacheRequest::of_forward(&m).map(Work::Cache);
                (m.correlation, m.shard, m.credential, action, work)
            }
            Message::Records(m) => return self.replicate(RequestFrame::of_records(m, None)),
            Message::Bootstrap(m) => return self.replicate(RequestFrame::of_bootstrap(m)),
            Message::Rebuild(m) => return self.replicate(RequestFrame::of_rebuild(m)),
            // The handshake delivers neither greetings nor answers.
            _ => return self.cx.metrics.internal_faults.inc(),
        };
        let routes = Arc::clone(&self.cx.routes);
        let shard_kind = match action {
            Action::StreamPublish => ShardKind::Stream,
            _ => ShardKind::Cache,
        };
        let route = match find_route(&routes, shard_kind, &shard) {
            Ok(route) => route,
            Err(refusal) => return self.refuse(kind, id, refusal),
        };
        match self.admit(leader, route, &shard, credential, action) {
            ForwardAdmission::NotLeader(owner) => self.redirect(id, &owner),
            ForwardAdmission::Refuse { code, detail } => self.refuse(kind, id, (code, detail)),
            ForwardAdmission::Serve => match (route, work) {
                (Some(route), Ok(work)) => self.submit((kind, id), route, &shard, work, 0),
                (_, Err(failure)) => self.refuse(kind, id, failure.to_peer()),
                (None, _) => self.cx.metrics.internal_faults.inc(),
            },
        }
    }

    fn admit(
        &mut self,
        leader: &Leader<H>,
        route: Option<&ShardRoute>,
        shard: &ShardRef,
        credential: Option<Credential>,
        action: Action,
    ) -> ForwardAdmission {
        let cx = &mut *self.cx;
        let routes = &cx.routes;
        let view = route.map(|route| leader.view(cx, routes, route));
        let load = match cx.is_draining {
            true => Load::Shedding,
            false => Load::Normal,
        };
        admit_forward(&cx.me, view, shard.generation, load, || {
            let Some(token) = credential else {
                return CredentialVerdict::Missing;
            };
            let [tenant, namespace, name] = names(shard);
            let resource = match action {
                Action::StreamPublish => Resource::Stream {
                    tenant,
                    namespace,
                    stream: name,
                },
                _ => Resource::Cache {
                    tenant,
                    namespace,
                    cache: name,
                },
            };
            let now_s = cx.wall_us / 1_000_000;
            match cx.verifier.verify(token.as_str(), tenant, now_s) {
                Err(_) => CredentialVerdict::Invalid,
                Ok(grant) if grant.allows(action, &resource) => CredentialVerdict::Allowed,
                Ok(_) => CredentialVerdict::NotAllowed,
            }
        })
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

    /// A request of a kind beyond 24.
    pub fn handle_extension(&mut self, id: CorrelationId, extension: Result<Extension, BodyError>) {
        let detail = match extension.map(RequestFrame::of_extension) {
            Ok(Some(frame)) => {
                self.count_request(Kind::records(frame.log));
                return self.replicate(frame);
            }
            Ok(None) => "an answer where requests belong".to_owned(),
            Err(error) => error.to_string(),
        };
        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
        self.refuse(Kind::ReplicateRecords, id, (PeerCode::Malformed, &detail));
    }

    fn replicate(&mut self, frame: RequestFrame) {
        let (kind, id) = (Kind::ReplicateRecords, frame.correlation);
        // A leader that keeps shipping would keep a stopping broker alive.
        if self.cx.is_draining {
            return self.refuse(kind, id, (PeerCode::Unavailable, "this broker is stopping"));
        }
        // One batch is taken whatever its size.
        let (held, bytes) = (self.conn.replication_bytes, frame.body.wire_bytes());
        if held > 0 && held + bytes > self.cx.limits.peer_replication_bytes {
            let detail = "too many batches of this connection wait";
            return self.refuse(kind, id, (PeerCode::Overload, detail));
        }
        let (routes, shard_kind) = (Arc::clone(&self.cx.routes), kind_of(frame.log));
        let work = Work::Replicate {
            log: frame.log,
            sender: Arc::from(self.conn.handshake.peer().unwrap_or("")),
            connection: self.conn.serial,
            body: frame.body,
        };
        match find_route(&routes, shard_kind, &frame.shard) {
            Ok(Some(route)) => self.submit((kind, id), route, &frame.shard, work, bytes),
            Ok(None) => self.refuse(kind, id, self.refusal_of_unknown(&frame.shard, shard_kind)),
            Err(refusal) => self.refuse(kind, id, refusal),
        }
    }

    /// A shard the catalog does not name may have been here once: its former leader is told to stop.
    fn refusal_of_unknown(&self, shard: &ShardRef, kind: ShardKind) -> Refusal {
        let named = || {
            Some(ShardId {
                kind,
                tenant: TenantId::new(shard.tenant.as_str()).ok()?,
                namespace: Namespace::new(shard.namespace.as_str()).ok()?,
                name: StreamName::new(shard.stream.as_str()).ok()?,
                shard: shard.shard,
            })
        };
        match named().and_then(|shard| self.cx.state.accepted(&shard)) {
            Some(accepted) if shard.generation < accepted => {
                (PeerCode::FencedEpoch, "a newer generation is known here")
            }
            Some(_) | None => (PeerCode::StaleRoute, "that shard is not known here"),
        }
    }

    fn submit(
        &mut self,
        (kind, correlation): (Kind, CorrelationId),
        route: &ShardRoute,
        shard: &ShardRef,
        work: Work,
        replication_bytes: usize,
    ) {
        self.state.in_flight += 1;
        self.load.in_flight += 1;
        self.conn.replication_bytes += replication_bytes;
        let waiter = PeerRequest {
            origin: self.id,
            kind,
            correlation,
            replication_bytes,
            read_at: self.cx.now,
        };
        let request = Request {
            shard: Arc::clone(&route.shard_id),
            generation: shard.generation,
            work,
        };
        self.cx.request(route.core.0, request, Waiter::Peer(waiter));
    }

    pub fn handle_reply(&mut self, request: &PeerRequest, reply: Reply) {
        self.state.in_flight -= 1;
        self.load.in_flight -= 1;
        self.conn.replication_bytes -= request.replication_bytes;
        let (kind, correlation) = (request.kind, request.correlation);
        let is_publish = kind == Kind::AuthorizedForwardPublish;
        if is_publish {
            let took_us = self.cx.elapsed_us(request.read_at);
            self.cx.metrics.peer_publish_us.record_us(took_us);
        }
        match reply {
            Ok(Response::Appended(at)) => {
                let frame = publish_ok_frame(correlation, at.first, at.last);
                self.send(Bytes::copy_from_slice(&frame));
            }
            Ok(Response::Cache(reply)) => {
                let value = reply.to_wire();
                self.answer(&Message::CacheOk(CacheOk { correlation, value }));
            }
            Ok(Response::Replicated(answer)) => {
                if let Some(code) = answer.code() {
                    self.count_refusal(code);
                }
                self.send(answer.frame(correlation));
            }
            Ok(Response::Read(_) | Response::Group(_)) => self.cx.metrics.internal_faults.inc(),
            Err(Failure::NotReady) if is_publish => self.refuse(
                kind,
                correlation,
                (PeerCode::Unavailable, "shard is opening"),
            ),
            Err(failure) => self.refuse(kind, correlation, failure.to_peer()),
        }
    }

    fn count_request(&self, kind: Kind) {
        let kind = InternalKind::from_number(kind.code());
        self.cx.metrics.peer_requests.inc(kind);
    }
}

fn names(shard: &ShardRef) -> [&str; 3] {
    [&shard.tenant, &shard.namespace, &shard.stream].map(Text::as_str)
}

fn find_route<'r>(
    routes: &'r RouteTable,
    kind: ShardKind,
    shard: &ShardRef,
) -> Result<Option<&'r ShardRoute>, Refusal> {
    let [tenant, namespace, name] = names(shard);
    names_are_complete(tenant, namespace, name).map_err(|detail| (PeerCode::Malformed, detail))?;
    let sharded = match kind {
        ShardKind::Stream => routes.stream(tenant, namespace, name),
        ShardKind::Cache => routes.cache(tenant, namespace, name),
    };
    Ok(sharded.and_then(|sharded| sharded.shards.get(shard.shard as usize)))
}
