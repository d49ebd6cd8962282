//! Meters the requests of a stream for its tenant, and holds them to the tenant's quotas.
//!
//! A write waits for the rate in, and a request for data for the rate out. Other requests never wait, so that a consumer
//! that is slowed can still acknowledge. Only what waits for a rate is charged to it, so acknowledgements in either
//! direction hold up neither publishers nor consumers.

use std::rc::Rc;
use std::sync::Arc;

use felix_uring_catalog::RouteTable;
use felix_uring_machines::quota::Direction;
use felix_uring_protocol::ids::{ShardId, ShardKind, TenantId};
use felix_uring_protocol::wire::client::{ErrorCode, Refusal, Request, ToBroker};

use super::Clients;
use super::held::HoldCause;
use super::stream::Stream;
use crate::event_loop::context::{Context, Meter, Throttled};
use crate::event_loop::host::Host;

/// Quotas are looked at again once a second.
const RETRY_MS: u64 = 1000;

#[derive(Default)]
pub(super) struct StreamQuota {
    pub meter: Option<Rc<Meter>>,
    /// The stream or cache of the last request in a sample, which the answers are counted for.
    sampled: Option<Arc<ShardId>>,
}

impl<H: Host> Stream<'_, H> {
    /// Call it when a token is good. A connection counts once for each tenant that uses it.
    pub(super) fn join_tenant(&mut self, tenant: &TenantId) -> Result<(), Refusal> {
        let meter = self.cx.meter(tenant);
        let admissions = &mut self.conn.admissions;
        if !admissions.iter().any(|it| Rc::ptr_eq(&it.0, &meter)) {
            admissions.push(meter.admit().ok_or_else(|| {
                let quota = self.cx.quotas(tenant).connections.unwrap_or_default();
                over_quota(format!(
                    "the tenant has reached its quota of {quota} connections; close one, or have the quota raised"
                ))
            })?);
        }
        self.state.quota.meter = Some(meter);
        Ok(())
    }

    /// Whether [`Self::pass_quota`] has anything to do but [`Self::count_bytes`].
    #[inline]
    pub(super) fn is_metered_closely(&self) -> bool {
        let meter = self.state.quota.meter.as_ref();
        meter.is_some_and(|it| it.is_limited() || self.cx.meters.sample.is_some())
    }

    /// Returns the request, unless it has to wait for a rate.
    #[cold]
    pub(super) fn pass_quota(&mut self, message: ToBroker, frame_bytes: usize) -> Option<ToBroker> {
        let meter = self.state.quota.meter.clone();
        let waits_for = limited_by(&message).zip(meter);
        let waits_for =
            waits_for.filter(|(direction, it)| !it.has_credit(*direction, self.cx.mono));
        let Some((direction, meter)) = waits_for else {
            self.charge_request(&message, frame_bytes);
            return Some(message);
        };
        self.hold(message, frame_bytes, HoldCause::Quota { frame_bytes });
        self.cx
            .throttle(&meter, direction, Throttled::Stream(self.id));
        None
    }

    pub(super) fn charge_request(&mut self, message: &ToBroker, frame_bytes: usize) {
        let meter = self.state.quota.meter.as_ref();
        let meter = meter.filter(|_| self.cx.meters.sample.is_some());
        self.state.quota.sampled =
            meter.and_then(|it| subject_of(message, &it.tenant, &self.cx.routes));
        self.count_bytes(Direction::In, frame_bytes as u64);
        if limited_by(message) == Some(Direction::In) {
            self.charge(Direction::In, frame_bytes as u64);
        }
    }

    pub(super) fn charge(&self, direction: Direction, bytes: u64) {
        if let Some(meter) = &self.state.quota.meter {
            meter.charge(direction, bytes, self.cx.mono);
        }
    }

    #[inline]
    pub(super) fn count_bytes(&mut self, direction: Direction, bytes: u64) {
        let quota = &self.state.quota;
        if let Some(meter) = quota.meter.as_ref().filter(|_| bytes > 0) {
            meter.count(direction, bytes);
            if let (Some(sample), Some(subject)) = (&mut self.cx.meters.sample, &quota.sampled) {
                sample.add(subject, self.conn.serial, direction, bytes);
            }
        }
    }

    /// Refuses a request that would store more for a tenant that has reached its quota.
    #[inline]
    pub(super) fn check_room(&self, stores_more: impl FnOnce() -> bool) -> Result<(), Refusal> {
        let meter = self.state.quota.meter.as_ref();
        let meter = meter.filter(|it| it.is_limited() && stores_more());
        meter.map_or(Ok(()), |it| it.check_room().map_err(is_full))
    }
}

impl Clients {
    pub(crate) fn is_throttled(&self, waiter: Throttled) -> bool {
        match waiter {
            Throttled::Stream((conn, stream)) => {
                let streams = self.conns.get(&conn).map(|(_, streams)| streams);
                streams.is_some_and(|it| it.contains_key(&stream))
            }
            Throttled::Subscription(token) => self.shared.subscriptions.is_throttled(token),
            Throttled::Answer(conn, _) => self.conns.contains_key(&conn),
        }
    }

    pub(crate) fn release(&mut self, cx: &mut Context<impl Host>, waiter: Throttled) {
        match waiter {
            Throttled::Stream((conn, stream)) => {
                let state = self.conns.get_mut(&conn);
                let state = state.and_then(|(_, streams)| streams.get_mut(&stream));
                if let Some(held) = state.and_then(|it| it.held.as_mut()) {
                    held.is_released = true;
                    cx.read_again.push((conn, stream));
                }
            }
            Throttled::Subscription(token) => self.shared.subscriptions.release(cx, token),
            Throttled::Answer(conn, _) => {
                if let Some((client, _)) = self.conns.get_mut(&conn) {
                    client.waiting.release(cx.now);
                }
            }
        }
    }
}

#[cold]
fn is_full(quota: u64) -> Refusal {
    over_quota(format!(
        "the tenant has reached its quota of {quota} stored bytes; delete data, lower retention, or have the quota raised"
    ))
}

fn over_quota(message: String) -> Refusal {
    Refusal::new(ErrorCode::Overloaded, message).with_retry_after_ms(RETRY_MS)
}

pub(super) fn stores_more(request: &Request) -> bool {
    matches!(
        request,
        Request::Publish(_)
            | Request::PublishJsonBatch(_)
            | Request::PublishIdempotent(_)
            | Request::PublishIf(_)
            | Request::Commit(_)
            | Request::CachePut(_)
            | Request::CachePutIf(_)
            | Request::CounterAdd(_)
    )
}

fn limited_by(message: &ToBroker) -> Option<Direction> {
    match message {
        ToBroker::Publish(_) => Some(Direction::In),
        ToBroker::Request(
            Request::CacheGet(_)
            | Request::CounterGet(_)
            | Request::StateGet(_)
            | Request::StreamRead(_)
            | Request::GroupPoll(_)
            | Request::GroupProbe(_),
        ) => Some(Direction::Out),
        ToBroker::Request(request) => stores_more(request).then_some(Direction::In),
    }
}

/// The first shard of the stream or cache whose data a request carries or asks for.
fn subject_of(message: &ToBroker, tenant: &TenantId, routes: &RouteTable) -> Option<Arc<ShardId>> {
    use ShardKind::{Cache, Stream};
    let (kind, namespace, name): (_, &str, &str) = match message {
        ToBroker::Publish(m) => (Stream, &m.namespace, &m.stream),
        ToBroker::Request(request) => match request {
            Request::Publish(m) => (Stream, &m.namespace, &m.stream),
            Request::PublishJsonBatch(m) => (Stream, &m.namespace, &m.stream),
            Request::PublishIdempotent(m) => (Stream, &m.namespace, &m.stream),
            Request::PublishIf(m) => (Stream, &m.namespace, &m.stream),
            Request::Commit(m) => (Stream, &m.namespace, &m.stream),
            Request::StateGet(m) => (Stream, &m.namespace, &m.stream),
            Request::StreamRead(m) => (Stream, &m.namespace, &m.stream),
            Request::GroupPoll(m) => (Stream, &m.namespace, &m.stream),
            Request::CachePut(m) => (Cache, &m.namespace, &m.cache),
            Request::CachePutIf(m) => (Cache, &m.namespace, &m.cache),
            Request::CacheGet(m) => (Cache, &m.namespace, &m.cache),
            Request::CacheDelete(m) => (Cache, &m.namespace, &m.cache),
            Request::CacheDeleteIf(m) => (Cache, &m.namespace, &m.cache),
            Request::CounterAdd(m) => (Cache, &m.namespace, &m.cache),
            Request::CounterGet(m) => (Cache, &m.namespace, &m.cache),
            _ => return None,
        },
    };
    let route = match kind {
        Stream => routes.stream(tenant.as_str(), namespace, name),
        Cache => routes.cache(tenant.as_str(), namespace, name),
    };
    Some(Arc::clone(&route?.shards[0].shard_id))
}
