//! Forwards of peers: checked for ownership first and for their credential last ([`admit_forward`]).
//!
//! [`PeerStream::judge`] makes that check for every kind of forward, and for each entry of a [run](super::receive_runs).

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use felix_uring_catalog::ShardRoute;
use felix_uring_catalog::auth::{Action, Grant, Refused, Resource, Verifier};
use felix_uring_machines::cache::CacheRequest;
use felix_uring_machines::convert::forward_op_of;
use felix_uring_machines::outcome::{PeerCode, Target};
use felix_uring_machines::ownership::{CredentialVerdict, ForwardAdmission, Load, admit_forward};
use felix_uring_protocol::ids::{CorrelationId, Generation, ShardKind};
use felix_uring_protocol::wire::internal::{
    CacheOp, Credential, ForwardPublish, Message, NotLeader, Text,
};

use super::requests::{RequestId, find_route, names};
use super::stream::{PeerRefusal, PeerStream};
use crate::event_loop::context::{Failure, Publishers, Request, Work};
use crate::event_loop::host::Host;
use crate::event_loop::replication::Leader;

/// Why a forward is not served here.
pub(super) enum Denial {
    Redirect(Target),
    Refuse(PeerRefusal<'static>),
}

/// The credential that forwards have come with. It is verified once, and only if one of them would be served.
pub(super) struct Presented<'a> {
    credential: Option<&'a Credential>,
    tenant: &'a str,
    verified: Option<Result<Arc<Grant>, CredentialVerdict>>,
}

#[derive(Clone, Copy)]
struct Arrival {
    from: SocketAddr,
    now: Instant,
    civil_s: u64,
}

impl<'a> Presented<'a> {
    pub(super) fn new(credential: Option<&'a Credential>, tenant: &'a str) -> Self {
        Self {
            credential,
            tenant,
            verified: None,
        }
    }

    /// A credential that needs no verification, because it has this grant.
    pub(super) fn verified(grant: Arc<Grant>, tenant: &'a str) -> Self {
        Self {
            credential: None,
            tenant,
            verified: Some(Ok(grant)),
        }
    }

    /// What the credential stands for, once a forward has been admitted with it.
    pub(super) fn grant(&self) -> Option<&Arc<Grant>> {
        self.verified.as_ref()?.as_ref().ok()
    }

    #[inline]
    fn check(
        &mut self,
        verifier: &mut Verifier,
        arrival: Arrival,
        allows: impl FnOnce(&Grant) -> bool,
    ) -> CredentialVerdict {
        let verify = || verify(verifier, arrival, self.credential, self.tenant);
        match self.verified.get_or_insert_with(verify) {
            Ok(grant) if allows(grant) => CredentialVerdict::Allowed,
            Ok(_) => CredentialVerdict::NotAllowed,
            Err(verdict) => *verdict,
        }
    }
}

fn verify(
    verifier: &mut Verifier,
    arrival: Arrival,
    credential: Option<&Credential>,
    tenant: &str,
) -> Result<Arc<Grant>, CredentialVerdict> {
    let token = credential.ok_or(CredentialVerdict::Missing)?;
    let verified = verifier.verify_forward(token.as_str(), tenant, arrival.civil_s);
    verified.map_err(|denial| {
        let who = Refused {
            remote: arrival.from,
            tenant,
            subject: None,
        };
        let event = "the token of a forwarded request was refused";
        verifier.refusals.log(arrival.now, event, who, denial);
        CredentialVerdict::Invalid
    })
}

/// Tells whether a grant allows publishes to the stream. It remembers its first answer, so it serves one grant only.
pub(super) fn may_publish(
    [tenant, namespace, stream]: [&str; 3],
) -> impl FnMut(&Grant) -> bool + '_ {
    let mut answer = None;
    move |grant| {
        *answer.get_or_insert_with(|| {
            grant.allows(
                Action::StreamPublish,
                &Resource::stream(tenant, namespace, stream),
            )
        })
    }
}

impl<H: Host> PeerStream<'_, H> {
    /// Returns the route if this broker serves a forward for it at that generation. `allows` tells what a grant permits.
    #[inline(always)]
    pub(super) fn judge<'r>(
        &mut self,
        leader: &Leader,
        route: Result<Option<&'r ShardRoute>, PeerRefusal<'static>>,
        generation: Generation,
        presented: &mut Presented<'_>,
        allows: impl FnOnce(&Grant) -> bool,
    ) -> Result<&'r ShardRoute, Denial> {
        let route = route.map_err(Denial::Refuse)?;
        let cx = &mut *self.cx;
        let load = if cx.is_draining {
            cx.stop.on_request(cx.mono);
            self.conn.next_write.on_refused();
            Load::Shedding
        } else {
            self.conn.next_write.on_write(cx.mono);
            Load::Normal
        };
        let node_ids = &cx.node_ids;
        let view = route.map(|route| leader.view(cx, node_ids, route));
        let arrival = Arrival {
            from: self.conn.remote,
            now: cx.now,
            civil_s: cx.agreed.civil_s(),
        };
        let mut lacks_key = false;
        let admission = admit_forward(&cx.me, view, generation, load, || {
            let verdict = presented.check(&mut cx.verifier, arrival, allows);
            lacks_key = verdict == CredentialVerdict::Invalid && cx.verifier.lacked_key();
            verdict
        });
        match admission {
            ForwardAdmission::Serve => Ok(route.expect("OWN-1: only the owner serves a forward")),
            ForwardAdmission::NotLeader(owner) => Err(Denial::Redirect(owner)),
            // The forwarder has the token's key, so this broker is about to have it too.
            ForwardAdmission::Refuse { .. } if lacks_key => Err(Denial::Refuse((
                PeerCode::Unavailable,
                "the owner has yet to fetch the token's key",
            ))),
            ForwardAdmission::Refuse { code, detail } => Err(Denial::Refuse((code, detail))),
        }
    }

    pub(super) fn serve_publish(
        &mut self,
        leader: &Leader,
        id: RequestId,
        publish: ForwardPublish,
    ) {
        let routes = Arc::clone(&self.cx.routes);
        let shard = &publish.shard;
        let route = find_route(&routes, ShardKind::Stream, shard);
        let mut presented = Presented::new(publish.credential.as_ref(), shard.tenant.as_str());
        let allows = may_publish(names(shard));
        let judged = self.judge(leader, route, shard.generation, &mut presented, allows);
        let work = |grant| Ok(Work::Append(publish.payloads, Publishers::One(grant)));
        self.submit_forward(id, judged, &presented, work);
    }

    pub(super) fn serve_cache_op(
        &mut self,
        leader: &Leader,
        id: RequestId,
        request: Result<CacheRequest, Failure>,
        op: &CacheOp,
    ) {
        let routes = Arc::clone(&self.cx.routes);
        let route = find_route(&routes, ShardKind::Cache, &op.shard);
        let mut presented = Presented::new(op.credential.as_ref(), op.shard.tenant.as_str());
        let action = if forward_op_of(op.op).is_write() {
            Action::CacheWrite
        } else {
            Action::CacheRead
        };
        let allows =
            |grant: &Grant| grant.allows_key(action, names(&op.shard), op.key.as_str(), false);
        let judged = self.judge(leader, route, op.shard.generation, &mut presented, allows);
        // Of a get or a delete, `ttl_ms` is the room that the sender has reserved for the answer, if any.
        let room = usize::try_from(op.ttl_ms).ok().filter(|bytes| *bytes > 0);
        let work = |_| Ok(Work::Cache(request?, room.unwrap_or(usize::MAX)));
        self.submit_forward(id, judged, &presented, work);
    }

    /// Sends a forward to its shard's core, or answers why not.
    fn submit_forward(
        &mut self,
        id: RequestId,
        judged: Result<&ShardRoute, Denial>,
        presented: &Presented<'_>,
        work: impl FnOnce(Arc<Grant>) -> Result<Work, Failure>,
    ) {
        let route = match judged {
            Ok(route) => route,
            Err(Denial::Redirect(owner)) => return self.redirect(id.correlation, &owner),
            Err(Denial::Refuse(refusal)) => return self.refuse(id.kind, id.correlation, refusal),
        };
        match presented.grant().cloned().map(work) {
            Some(Ok(work)) => {
                let mut forward = Request::new(Arc::clone(&route.shard_id), route.generation, work);
                forward.is_forwarded = true;
                self.submit(id, route.core.0, forward, 0)
            }
            Some(Err(failure)) => self.refuse(id.kind, id.correlation, failure.to_peer()),
            None => self.close_for_fault("a forward was admitted without a grant"),
        }
    }

    fn redirect(&mut self, correlation: CorrelationId, owner: &Target) {
        let routes = &self.cx.routes;
        let node = routes.node_by_id(owner.node.as_str());
        let addr = node.map(|node| routes.node(node).internal_addr.to_string());
        self.count_redirect();
        self.answer(&Message::NotLeader(NotLeader {
            correlation,
            node_id: Text::shortened(owner.node.as_str()),
            advertise_addr: Text::shortened(&addr.unwrap_or_default()),
            generation: owner.generation,
        }));
    }
}
