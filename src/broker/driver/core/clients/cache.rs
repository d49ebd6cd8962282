//! Cache and counter requests of clients: checked, done here or at the owner, answered.
//!
//! Permission before existence, as for everything else. The answer repeats the request's id and
//! scope, and a miss is told apart from an empty value.

use std::num::NonZeroU64;
use std::sync::Arc;

use super::auth::Identity;
use super::requests::{forwarded, found, shard_at};
use super::stream::Stream;
use super::{Clients, Router};
use crate::auth::{Action, Resource};
use crate::catalog::RouteTable;
use crate::driver::core::context::{ClientCache, Context, Failure, Waiter, Work};
use crate::driver::core::forwarding::ForwardWork;
use crate::driver::core::host::Host;
use crate::limits::{MAX_CACHE_KEY_BYTES, MAX_RECORD_BYTES};
use crate::proto::cache::{CacheReply, CacheRequest, Operation};
use crate::proto::client_code::invalid;
use crate::proto::client_session::Requested;
use crate::proto::convert::PeerReply;
use crate::proto::forward::ForwardOp;
use crate::proto::outcome::{Outcome, PeerCode, Refused};
use crate::wire::client::messages::{
    CacheConditionResult, CacheOk, CacheValue, CounterValue, PlainOk,
};
use crate::wire::client::{Answer, Blob, ErrorCode, Features, Refusal, Request};
use crate::wire::routing::{shard_for_key, Routing};

const TTL_OF_ZERO: &str = "ttl_ms 0 would expire at once; leave it out for no expiry";

impl<H: Host> Stream<'_, H> {
    pub fn cache(
        &mut self,
        router: &mut Router<'_, H>,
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
        let resource = Resource::Cache {
            tenant: &tenant_id,
            namespace: &namespace,
            cache: &cache,
        };
        identity.authorize(action, resource)?;
        let route = found(routes.cache(&tenant_id, &namespace, &cache))?;
        check_sizes(request.key.len(), bytes)?;
        let (key, shards) = (request.key.as_bytes(), route.shards.len() as u32);
        let shard = shard_at(route, shard_for_key(Some(key), shards, Routing::Modulo))?;
        let owner = self.remote_owner(router, shard)?;
        if !shard.is_local && self.is_stopping() {
            let cache = &route.shards[0].shard_id;
            self.conn.cache_routes.on_misrouted(cache)?;
        }
        self.conn.in_flight_bytes += bytes;
        let taken = Box::new(ClientCache {
            origin: self.id,
            class,
            op,
            tenant_id,
            namespace,
            cache,
            key: Arc::clone(&request.key),
            request_id,
            bytes,
        });
        if let Some(owner) = owner {
            let work = ForwardWork::Cache(request, taken);
            self.forward(router, identity, shard, owner, work);
        } else {
            self.submit(shard, Work::Cache(request), Waiter::Cache(taken));
        }
        Ok(())
    }
}

impl Clients {
    /// The reply of a cache of this broker.
    pub fn handle_cache_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientCache,
        result: Result<CacheReply, Failure>,
    ) {
        let result = result.map_err(|failure| failure.to_client(request.op.is_write()));
        self.settle_cache(cx, request, result);
    }

    pub(super) fn cache_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientCache,
        outcome: Outcome<PeerReply>,
    ) {
        let result = match outcome {
            // The delta was well formed: what is left is its sum.
            Outcome::Refused(Refused::Peer(error))
                if error.code == PeerCode::Malformed && request.op == ForwardOp::CounterAdd =>
            {
                Err(Failure::Overflow.to_client(true))
            }
            outcome => forwarded(request.op, outcome, |reply, _| match reply {
                PeerReply::Versioned(it) => Some(CacheReply::Versioned(it)),
                PeerReply::Cached(value) => CacheReply::of_wire(request.op, value),
                _ => None,
            }),
        };
        self.settle_cache(cx, request, result);
    }

    fn settle_cache(
        &mut self,
        cx: &mut Context<impl Host>,
        request: ClientCache,
        result: Result<CacheReply, Refusal>,
    ) {
        cx.metrics.cache_requests.add(result.is_ok().into());
        self.respond(cx, request.origin, request.bytes, |stream| match result {
            Ok(reply) => stream.answer(answer_of(request, reply)),
            Err(refusal) => stream.refuse(request.class, refusal),
        });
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

fn answer_of(client: ClientCache, reply: CacheReply) -> Answer {
    let (reply, version) = match reply {
        CacheReply::Versioned(it) if !client.op.is_write() => {
            (CacheReply::Value(it.value), it.version)
        }
        reply => (reply, None),
    };
    match (reply, client.request_id) {
        (CacheReply::Versioned(it), request_id) => CacheConditionResult {
            applied: it.applied,
            version: it.version,
            request_id: request_id.unwrap_or_default(),
        }
        .into(),
        (CacheReply::Stored, Some(request_id)) => CacheOk { request_id }.into(),
        (CacheReply::Stored, None) | (CacheReply::Watch(_), _) => PlainOk {}.into(),
        (CacheReply::Value(value), request_id) => CacheValue {
            tenant_id: client.tenant_id,
            namespace: client.namespace,
            cache: client.cache,
            key: client.key.as_ref().to_owned(),
            value: value.map(Blob),
            request_id,
            version,
        }
        .into(),
        (CacheReply::Sum(value), request_id) => CounterValue {
            value,
            // Always there on a counter request.
            request_id: request_id.unwrap_or_default(),
        }
        .into(),
    }
}
