//! Cache and counter requests of clients: checked, done here or at the owner, answered.
//!
//! Permission before existence, as for everything else. The answer repeats the request's id and
//! scope, and a miss is told apart from an empty value.

use std::num::NonZeroU64;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::auth::Action;
use felix_uring_catalog::{RouteTable, ShardRoute};
use felix_uring_machines::cache::{CacheReply, CacheRequest, Operation};
use felix_uring_machines::client_code::invalid;
use felix_uring_machines::client_session::Requested;
use felix_uring_machines::convert::PeerReply;
use felix_uring_machines::outcome::Target;
use felix_uring_protocol::ids::ShardId;
use felix_uring_protocol::limits::{MAX_CACHE_KEY_BYTES, MAX_RECORD_BYTES, MAX_STR_BYTES};
use felix_uring_protocol::wire::client::cache_json::ValueView;
use felix_uring_protocol::wire::client::messages::{
    CacheConditionResult, CacheOk, CacheValue, CounterValue, PlainOk,
};
use felix_uring_protocol::wire::client::{
    Answer, Blob, EncodeError, ErrorCode, Features, Refusal, Request,
};
use felix_uring_protocol::wire::routing::{Routing, shard_for_key};

use super::answers::{Parked, Unsent};
use super::auth::Identity;
use super::requests::{forwarded, found, owner_of, shard_at};
use super::stream::Stream;
use super::{Clients, Router};
use crate::event_loop::context::{ClientCache, Context, Failure, Room, Waiter, Work};
use crate::event_loop::forwarding::{ForwardEnd, ForwardFailure, ForwardWork};
use crate::event_loop::host::Host;

const TTL_OF_ZERO: &str = "ttl_ms 0 would expire at once; leave it out for no expiry";

impl<H: Host> Stream<'_, H> {
    pub(super) fn cache(
        &mut self,
        router: &mut Router<'_>,
        routes: &RouteTable,
        identity: &Identity,
        class: Requested,
        request: Request,
    ) -> Result<(), Refusal> {
        let ((tenant_id, namespace, cache), request_id, request) =
            parse(request, self.state.session.offer().features())?;
        let (op, bytes) = (request.forward_op(), request.held_bytes());
        let action = match op.is_write() {
            true => Action::CacheWrite,
            false => Action::CacheRead,
        };
        identity.authorize_key(
            action,
            [&tenant_id, &namespace, &cache],
            &request.key,
            false,
        )?;
        let route = found(routes.cache(&tenant_id, &namespace, &cache))?;
        check_sizes(request.key.len(), bytes)?;
        let (key, shards) = (request.key.as_bytes(), route.shards.len() as u32);
        let shard = shard_at(route, shard_for_key(Some(key), shards, Routing::Modulo))?;
        let owner = self.cache_owner(router, shard, &request)?;
        if !shard.is_local && self.is_stopping() {
            let cache = &route.shards[0].shard_id;
            self.conn.cache_routes.on_misrouted(cache)?;
        }
        self.conn.in_flight_bytes += bytes;
        let (room, again) = match request.returns_value() {
            true => {
                let last = self.state.usage.value_bytes;
                (
                    self.reserve(last + last / 4),
                    Some(request.operation.clone()),
                )
            }
            false => (Room::default(), None),
        };
        let taken = Box::new(ClientCache {
            origin: self.id,
            class,
            op,
            shard: Arc::clone(&shard.shard_id),
            key: Arc::clone(&request.key),
            request_id,
            bytes,
            room,
            again,
        });
        self.send_cache(router, (shard, owner), request, taken);
        Ok(())
    }

    /// The broker to forward to. A long key cannot travel between brokers, so only the leader serves it.
    fn cache_owner(
        &self,
        router: &Router<'_>,
        shard: &ShardRoute,
        request: &CacheRequest,
    ) -> Result<Option<Target>, Refusal> {
        let owner = self.remote_owner(router, shard)?;
        if request.key.len() <= MAX_STR_BYTES {
            return Ok(owner);
        }
        if shard.is_local {
            return Ok(None);
        }
        // An error with this code makes the published clients look the leader up again. The answer `not_leader` is
        // unexpected on a cache's stream, and would make them drop the connection.
        let leader = owner_of(&self.cx.routes, shard);
        let (node, addr) = (leader.node_id, leader.addr.unwrap_or_default());
        let why = format!(
            "a key of more than {MAX_STR_BYTES} bytes is not forwarded; send the request to {node} at {addr}, which leads its shard"
        );
        Err(Refusal::new(ErrorCode::NotLeader, why))
    }

    fn send_cache(
        &mut self,
        router: &mut Router<'_>,
        (shard, owner): (&ShardRoute, Option<Target>),
        request: CacheRequest,
        taken: Box<ClientCache>,
    ) {
        if let Some((owner, identity)) = owner.zip(self.state.identity.clone()) {
            let work = ForwardWork::Cache(request, taken);
            self.forward(router, &identity, shard, owner, work);
        } else {
            self.submit(
                shard,
                Work::Cache(request, taken.room.bytes),
                Waiter::Cache(taken),
            );
        }
    }

    /// Sends a get or a delete that has more room now. Returns it if that is not possible.
    pub(super) fn send_cache_again(
        &mut self,
        router: &mut Router<'_>,
        routes: &RouteTable,
        taken: Box<ClientCache>,
    ) -> Option<(Parked, Refusal)> {
        let again = taken.again.clone().map(|operation| CacheRequest {
            key: Arc::clone(&taken.key),
            operation,
        });
        let found = routes.shard(&taken.shard).zip(again);
        let routed = found
            .ok_or_else(|| Failure::Moved.to_client(false))
            .and_then(|(shard, request)| {
                Ok(((shard, self.cache_owner(router, shard, &request)?), request))
            });
        match routed {
            Ok((to, request)) => self.send_cache(router, to, request, taken),
            Err(refusal) => return Some((Parked::Cache(taken), refusal)),
        }
        None
    }
}

impl Clients {
    pub(crate) fn handle_cache_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientCache,
        result: Result<CacheReply, Failure>,
    ) {
        if let Err(Failure::NeedsRoom(bytes)) = result {
            return self.park(cx, Parked::Cache(Box::new(request)), bytes as usize);
        }
        let result = result.map_err(|failure| failure.to_client(request.op.is_write()));
        self.settle_cache(cx, request, result);
    }

    pub(super) fn cache_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientCache,
        end: ForwardEnd,
    ) {
        if let Err(ForwardFailure::Declined(failure)) = end {
            return self.handle_cache_reply(cx, request, Err(failure));
        }
        let result = forwarded(request.op, end, |reply, _| match reply {
            PeerReply::Versioned(it) => Some(CacheReply::Versioned(it)),
            PeerReply::Cached(value) => CacheReply::of_wire(request.op, value),
            _ => None,
        });
        self.settle_cache(cx, request, result);
    }

    fn settle_cache(
        &mut self,
        cx: &mut Context<impl Host>,
        mut request: ClientCache,
        result: Result<CacheReply, Refusal>,
    ) {
        cx.metrics.cache_requests.add(result.is_ok().into());
        let ending = request.take_ending();
        let unsent = match result {
            Ok(reply) => answer_of(request, reply),
            Err(refusal) => Unsent::Whole(Err(refusal)),
        };
        self.end_request_with(cx, ending, unsent);
    }
}

/// Tenant, namespace and cache.
type Scope = (String, String, String);

fn parse(
    request: Request,
    features: Features,
) -> Result<(Scope, Option<u64>, CacheRequest), Refusal> {
    let (scope, key, request_id, operation) = match request {
        Request::CachePut(m) => {
            let (value, ttl_ms) = (m.value.0, time_to_live(m.ttl_ms)?);
            let operation = Operation::Put { value, ttl_ms };
            let scope = (m.tenant_id, m.namespace, m.cache);
            (scope, m.key, m.request_id, operation)
        }
        Request::CacheGet(m) => {
            let scope = (m.tenant_id, m.namespace, m.cache);
            let operation = match features.contains(Features::CACHE_CONDITIONAL) {
                true => Operation::GetVersioned,
                false => Operation::Get,
            };
            (scope, m.key, m.request_id, operation)
        }
        Request::CachePutIf(m) => {
            let (value, ttl_ms, condition) = (m.value.0, time_to_live(m.ttl_ms)?, m.condition);
            let scope = (m.tenant_id, m.namespace, m.cache);
            (
                scope,
                m.key,
                Some(m.request_id),
                Operation::PutIf {
                    value,
                    ttl_ms,
                    condition,
                },
            )
        }
        Request::CacheDeleteIf(m) => {
            let (scope, version) = ((m.tenant_id, m.namespace, m.cache), m.version);
            (
                scope,
                m.key,
                Some(m.request_id),
                Operation::DeleteIf { version },
            )
        }
        Request::CacheDelete(m) => {
            let scope = (m.tenant_id, m.namespace, m.cache);
            (scope, m.key, m.request_id, Operation::Delete)
        }
        Request::CounterAdd(m) => {
            let scope = (m.tenant_id, m.namespace, m.cache);
            let operation = Operation::CounterAdd { delta: m.delta };
            (scope, m.key, Some(m.request_id), operation)
        }
        Request::CounterGet(m) => {
            let scope = (m.tenant_id, m.namespace, m.cache);
            (scope, m.key, Some(m.request_id), Operation::CounterGet)
        }
        _ => return Err(invalid("not a cache request")),
    };
    let key = Arc::from(key);
    Ok((scope, request_id, CacheRequest { key, operation }))
}

/// The internal wire has no "expired at once": its zero is "never".
fn time_to_live(ttl_ms: Option<u64>) -> Result<Option<NonZeroU64>, Refusal> {
    ttl_ms
        .map(|it| NonZeroU64::new(it).ok_or_else(|| invalid(TTL_OF_ZERO)))
        .transpose()
}

pub(super) fn check_sizes(key: usize, held: usize) -> Result<(), Refusal> {
    if key > MAX_CACHE_KEY_BYTES {
        let why = format!("a key may have at most {MAX_CACHE_KEY_BYTES} bytes");
        return Err(Refusal::new(ErrorCode::LimitExceeded, why));
    }
    if held > MAX_RECORD_BYTES as usize {
        let why = format!("key and value may have at most {MAX_RECORD_BYTES} bytes");
        return Err(Refusal::new(ErrorCode::LimitExceeded, why));
    }
    Ok(())
}

fn answer_of(client: ClientCache, reply: CacheReply) -> Unsent {
    let (reply, version) = match reply {
        CacheReply::Versioned(it) if !client.op.is_write() => {
            (CacheReply::Value(it.value), it.version)
        }
        reply => (reply, None),
    };
    let answer = match (reply, client.request_id) {
        (CacheReply::Versioned(it), request_id) => CacheConditionResult {
            applied: it.applied,
            version: it.version,
            request_id: request_id.unwrap_or_default(),
        }
        .into(),
        (CacheReply::Stored, Some(request_id)) => CacheOk { request_id }.into(),
        (CacheReply::Stored, None) | (CacheReply::Watch(_), _) => PlainOk {}.into(),
        (CacheReply::Value(value), request_id) => {
            return Unsent::Value(FoundValue {
                shard: client.shard,
                key: client.key,
                value,
                request_id,
                version,
            });
        }
        (CacheReply::Sum(value), request_id) => CounterValue {
            value,
            // Always there on a counter request.
            request_id: request_id.unwrap_or_default(),
        }
        .into(),
    };
    Unsent::Whole(Ok(answer))
}

/// The answer to a get or a delete. It shares its names with the request, where an [`Answer`] would copy them.
pub(super) struct FoundValue {
    shard: Arc<ShardId>,
    key: Arc<str>,
    value: Option<Bytes>,
    request_id: Option<u64>,
    version: Option<u64>,
}

impl FoundValue {
    pub(super) fn value_bytes(&self) -> usize {
        self.value.as_ref().map_or(0, Bytes::len)
    }

    pub(super) fn encode(&self) -> Result<Bytes, EncodeError> {
        let view = ValueView {
            scope: self.shard.names(),
            key: &self.key,
            value: self.value.as_deref(),
            request_id: self.request_id,
            version: self.version,
        };
        view.encode()
    }

    pub(super) fn into_answer(self) -> Answer {
        let [tenant_id, namespace, cache] = self.shard.names().map(str::to_owned);
        Answer::from(CacheValue {
            tenant_id,
            namespace,
            cache,
            key: self.key.as_ref().to_owned(),
            value: self.value.map(Blob),
            request_id: self.request_id,
            version: self.version,
        })
    }
}
