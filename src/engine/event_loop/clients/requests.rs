//! Which request goes where, questions about the cluster, and the way to a shard's owner.

use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::{Consistency, RouteTable, ShardRoute, StreamRoute};
use felix_uring_machines::client_code::{invalid, of_indeterminate, of_route_refusal};
use felix_uring_machines::client_session::{Requested, Width};
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::outcome::{IndeterminateCause, Target, UnknownCause};
use felix_uring_machines::ownership::{Load, LocalRoute, RouteRefusal, route_local};
use felix_uring_protocol::wire::client::messages::{
    BrokerAddress, CacheShardsView, ClockReading, OwnedKind, ProducerInitOk, RoutingMode,
    ShardOwnerView, ShardOwnersView, StreamShards, StreamShardsView, TopologyView,
};
use felix_uring_protocol::wire::client::{ErrorCode, Features, Refusal, Request, ShardOwner};
use felix_uring_protocol::wire::routing::Routing;
use serde_json::json;

use super::Router;
use super::auth::Identity;
use super::stream::Stream;
use crate::event_loop::context::{self, Waiter, Work};
use crate::event_loop::forwarding::{Done, ForwardBody, ForwardEnd, ForwardWork};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;

impl<H: Host> Stream<'_, H> {
    /// Any request but a publish.
    pub(super) fn serve(
        &mut self,
        router: &mut Router<'_>,
        identity: &Identity,
        class: Requested,
        request: Request,
    ) -> Result<(), Refusal> {
        let tenant = identity.grant.tenant.as_str();
        // A trim checks its own permission, because its refusals leave the QUIC stream open.
        let is_trim = matches!(request, Request::Trim(_) | Request::TrimBefore(_));
        if !is_trim && request.scope_tenant().is_some_and(|it| it != tenant) {
            return Err(of_route_refusal(RouteRefusal::Forbidden));
        }
        let routes = &*Arc::clone(&self.cx.routes);
        match request {
            Request::Topology(_) => {
                if self.is_stopping() {
                    self.conn.cache_routes.on_topology_during_stop();
                } else {
                    self.conn.cache_routes.on_topology();
                }
                let (view, nodes) = (routes.catalog().view(), routes.catalog().nodes().iter());
                // Clients take seconds to give up on a dead address.
                let present = nodes.filter(|node| {
                    node.node_id == self.cx.me
                        || view.is_none_or(|view| !view.is_absent(&node.node_id))
                });
                let brokers = present.map(|node| BrokerAddress {
                    node_id: node.node_id.to_string(),
                    addr: node.client_addr.to_string(),
                });
                let brokers = brokers.collect();
                self.answer(TopologyView { brokers });
            }
            Request::StreamShards(m) => self.describe_stream(routes, &m),
            Request::CacheShards(m) => {
                let route = routes.cache(&m.tenant_id, &m.namespace, &m.cache);
                self.answer(CacheShardsView {
                    shards: route.map_or(0, |route| route.shards.len() as u32),
                    request_id: m.request_id,
                });
            }
            Request::ShardOwners(m) => {
                let route = match m.kind {
                    OwnedKind::Stream => routes.stream(&m.tenant_id, &m.namespace, &m.name),
                    OwnedKind::Cache => routes.cache(&m.tenant_id, &m.namespace, &m.name),
                };
                let shards = route.map_or(&[][..], |route| &route.shards);
                if let (OwnedKind::Cache, Some(first)) = (m.kind, shards.first()) {
                    let has_left = self.is_stopping() && !shards.iter().any(|it| it.is_local);
                    self.conn.cache_routes.on_owners(&first.shard_id, has_left);
                }
                self.answer(ShardOwnersView {
                    owners: shards.iter().map(|it| owner_view(routes, it)).collect(),
                    request_id: m.request_id,
                });
            }
            Request::Subscribe(m) => self.subscribe(routes, identity, class, &m)?,
            Request::CacheWatch(m) => self.watch(routes, identity, class, &m)?,
            Request::ProducerInit(m) => {
                let (request_id, producer_id) = (m.request_id, self.cx.host.random_u64());
                self.answer(ProducerInitOk {
                    request_id,
                    producer_id,
                });
            }
            Request::ShardInspect(m) => self.inspect_shard(routes, identity, &m)?,
            Request::SubscriptionsList(m) => self.list_subscriptions(routes, identity, m)?,
            Request::ClockRequest(m) => self.answer(ClockReading {
                now_micros: self.cx.agreed.steady_us(),
                request_id: m.request_id,
            }),
            Request::TrimBefore(m) if m.expected_offset.is_none() => {
                return Err(invalid("a trim needs expected_offset"));
            }
            Request::TrimBefore(m) => self.trim(routes, identity, &m.into()),
            Request::Trim(m) => self.trim(routes, identity, &m),
            Request::LogStart(m) => self.ask_log_start(routes, identity, &m)?,
            Request::GroupList(m) => self.list_groups(routes, identity, m)?,
            Request::GroupStatus(m) => self.ask_group_status(routes, identity, &m)?,
            Request::GroupDefaults(m) => self.answer_group_defaults(routes, identity, &m)?,
            Request::PublishIf(_)
            | Request::Commit(_)
            | Request::StateGet(_)
            | Request::StreamRead(_)
            | Request::OffsetForTime(_) => self.at_leader(routes, identity, &request)?,
            m if class == Requested::OneShotAtLeader => self.group(routes, identity, class, m)?,
            m => self.cache(router, routes, identity, class, m)?,
        }
        Ok(())
    }

    fn describe_stream(&mut self, routes: &RouteTable, request: &StreamShards) {
        let route = routes.stream(&request.tenant_id, &request.namespace, &request.stream);
        let offered = self.state.session.offer().features();
        // This broker acknowledges only what is written and synced, so streams differ only in their copies.
        let durability = |route| {
            let copies = if acks_from_quorum(routes, route) {
                "quorum"
            } else {
                "leader"
            };
            json!({"ack_at": "write", "copies": copies, "fsync": "on_commit"})
        };
        self.answer(StreamShardsView {
            shards: route.map_or(0, |route| route.shards.len() as u32),
            request_id: request.request_id,
            routing: route.and_then(route_mode),
            ack_durability: route
                .filter(|_| offered.contains(Features::ACK_DURABILITY))
                .map(durability),
        });
    }

    /// Notes the shard count a client routes keys by. There is no answer; a wrong one fails its publishes.
    pub(super) fn declare(&mut self, identity: &Identity, request: Request) {
        let Request::PublishWidth(m) = request else {
            return internal_fault(
                &self.cx.metrics,
                "another request was taken for a declaration of width",
            );
        };
        if m.tenant_id != identity.grant.tenant.as_str() {
            return;
        }
        let width = Width {
            shards: m.shards,
            routing: m.routing.map_or(Routing::Modulo, Routing::from),
        };
        let widths = self.state.widths.get_or_insert_with(Box::default);
        if let Err(error) = widths.declare(&m.namespace, &m.stream, width) {
            let refusal = Refusal::new(ErrorCode::LimitExceeded, error.to_string());
            self.state.session.give_up(refusal);
        }
    }

    /// Whether the catalog shows that this broker hands its shards over in order to stop.
    pub(super) fn is_stopping(&self) -> bool {
        let view = self.cx.routes.catalog().view();
        view.and_then(|view| view.live.get(&self.cx.me))
            .is_some_and(|live| live.stopping)
    }

    /// Whether a request for the shard is a forward. One to this broker itself is tried again if the shard moves.
    #[inline(always)]
    pub(super) fn must_forward(
        &self,
        router: &Router<'_>,
        shard: &ShardRoute,
    ) -> Result<bool, Refusal> {
        self.check_reachable(shard)?;
        if !shard.is_local
            || router
                .forwards
                .is_unsettled(&self.cx.routes, &shard.shard_id)
        {
            return Ok(true);
        }
        let view = router.leader.view(self.cx, &self.cx.node_ids, shard);
        match route_local(Some(view), Load::Normal, true) {
            LocalRoute::Serve { .. } => Ok(false),
            LocalRoute::Remote(_) => Ok(true),
            LocalRoute::Refuse(refusal) => Err(of_route_refusal(refusal)),
        }
    }

    /// The broker to forward to; `None` if this one serves the shard.
    pub(super) fn remote_owner(
        &self,
        router: &Router<'_>,
        shard: &ShardRoute,
    ) -> Result<Option<Target>, Refusal> {
        Ok(self.must_forward(router, shard)?.then(|| Target {
            node: self.cx.node_id(shard.leader).clone(),
            generation: shard.generation,
        }))
    }

    /// Sends work to the core of this broker that owns the shard.
    pub(super) fn submit(&mut self, shard: &ShardRoute, work: Work, waiter: Waiter) -> u64 {
        let request = context::Request::new(Arc::clone(&shard.shard_id), shard.generation, work);
        self.cx.request(shard.core.0, request, waiter)
    }

    #[inline]
    pub(super) fn forward(
        &mut self,
        router: &mut Router<'_>,
        identity: &Identity,
        shard: &ShardRoute,
        owner: Target,
        work: ForwardWork,
    ) {
        let body = ForwardBody {
            shard_id: Arc::clone(&shard.shard_id),
            sender: Rc::clone(&identity.sender),
            origin: self.id,
            work,
        };
        router
            .forwards
            .start(self.cx, router.links, router.leader, owner, body);
    }

    /// Names the owner, for requests that are never forwarded. False if the request is to be served here.
    pub(super) fn redirect(&mut self, class: Requested, shard: &ShardRoute) -> bool {
        let owner = match self.replica_beyond(shard) {
            Some(replica) => replica,
            None if shard.is_local => return false,
            None => owner_of(&self.cx.routes, shard),
        };
        self.state.session.redirect(class, owner);
        true
    }
}

pub(super) fn found(route: Option<&StreamRoute>) -> Result<&StreamRoute, Refusal> {
    route.ok_or_else(|| of_route_refusal(RouteRefusal::NotFound))
}

pub(super) fn shard_at(route: &StreamRoute, shard: u32) -> Result<&ShardRoute, Refusal> {
    let shard = route.shards.get(shard as usize);
    shard.ok_or_else(|| invalid("the shard is out of range"))
}

/// A forward's outcome as its client is told. A reply that `read` rejects proves nothing.
pub(super) fn forwarded<R>(
    op: ForwardOp,
    end: ForwardEnd,
    read: impl FnOnce(PeerReply, Target) -> Option<R>,
) -> Result<R, Refusal> {
    let Done { reply, owner } = end.map_err(|failure| failure.to_client(op))?;
    let nonsense = IndeterminateCause::Unknown(UnknownCause::ProtocolViolation);
    read(reply, owner).ok_or_else(|| of_indeterminate(op, nonsense))
}

pub(super) fn owner_of(routes: &RouteTable, shard: &ShardRoute) -> ShardOwner {
    let node = routes.node(shard.leader);
    ShardOwner {
        node_id: node.node_id.to_string(),
        addr: Some(node.client_addr.to_string()),
        generation: shard.generation.0,
    }
}

fn owner_view(routes: &RouteTable, shard: &ShardRoute) -> ShardOwnerView {
    let owner = owner_of(routes, shard);
    ShardOwnerView {
        shard: shard.shard_id.shard,
        node_id: Some(owner.node_id),
        addr: owner.addr,
        generation: owner.generation,
        unavailable: None,
    }
}

/// Whether every shard waits for a majority of two replicas or more. Replicas that are still joining do not count.
fn acks_from_quorum(routes: &RouteTable, route: &StreamRoute) -> bool {
    let view = routes.catalog().view();
    let is_replicated = |shard: &ShardRoute| {
        let state = view.and_then(|view| view.shards.get(&*shard.shard_id));
        state.map_or(shard.replicas.len(), |state| state.replicas.len()) >= 2
    };
    route.consistency == Consistency::Quorum && route.shards.iter().all(is_replicated)
}

fn route_mode(route: &StreamRoute) -> Option<RoutingMode> {
    match route.routing {
        Routing::Modulo => None,
        Routing::JumpHash => Some(RoutingMode::JumpHash),
    }
}
