//! Publishes: from a batch on a client's stream to the shard's log, here or on another broker.

use std::sync::Arc;

use super::auth::Identity;
use super::requests::{forwarded, found, shard_at};
use super::stream::{client_code, Stream};
use super::{Clients, Router};
use crate::auth::{Action, Resource};
use crate::catalog::{RouteTable, ShardRoute};
use crate::driver::core::context::{ClientPublish, Context, Failure, Waiter, Work};
use crate::driver::core::forwarding::ForwardWork;
use crate::driver::core::host::Host;
use crate::limits::MAX_RECORD_BYTES;
use crate::metrics::{AckOutcome, ClientCode, CoreMetrics, UnackedDrop};
use crate::proto::client_code::invalid;
use crate::proto::client_session::{DeclaredWidths, OwedId, RefusedFrame, Width, Written};
use crate::proto::convert::PeerReply;
use crate::proto::forward::ForwardOp;
use crate::proto::outcome::{Appended, Outcome};
use crate::wire::client::{Blob, ErrorCode, Refusal, Request, RetryClass, ShardOwner, ToBroker};
use crate::wire::internal::Payloads;
use crate::wire::routing::shard_for_key;

/// A publish, whichever form it came in.
struct Publish<'a> {
    tenant: &'a str,
    namespace: &'a str,
    stream: &'a str,
    key: Option<&'a [u8]>,
    shard: Option<u32>,
    payloads: Payloads,
}

impl<'a> Publish<'a> {
    /// The JSON forms are copied once into the form the log and the wire use.
    fn of(message: &'a ToBroker) -> Result<Self, Refusal> {
        match message {
            ToBroker::Publish(m) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_deref(),
                shard: None,
                payloads: m.payloads.clone(),
            }),
            ToBroker::Request(Request::Publish(m)) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_ref().map(|key| key.0.as_ref()),
                shard: m.shard,
                payloads: section(std::slice::from_ref(&m.payload))?,
            }),
            ToBroker::Request(Request::PublishJsonBatch(m)) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_ref().map(|key| key.0.as_ref()),
                shard: m.shard,
                payloads: section(&m.payloads)?,
            }),
            ToBroker::Request(_) => Err(invalid("not a publish")),
        }
    }
}

fn section(payloads: &[Blob]) -> Result<Payloads, Refusal> {
    Payloads::from_slices(payloads.iter().map(|blob| blob.0.as_ref()))
        .map_err(|error| Refusal::new(ErrorCode::LimitExceeded, error.to_string()))
}

impl<H: Host> Stream<'_, H> {
    pub fn publish(
        &mut self,
        router: &mut Router<'_, H>,
        identity: &Identity,
        owed: OwedId,
        message: &ToBroker,
    ) {
        let mut taken = ClientPublish {
            origin: self.id,
            owed,
            is_acked: is_acked(message),
            records: 0,
            bytes: 0,
            taken_at: self.cx.now,
        };
        let (routes, m) = (Arc::clone(&self.cx.routes), &self.cx.metrics);
        if !taken.is_acked {
            m.publishes_unacked.inc();
        }
        let routed = Publish::of(message).and_then(|publish| {
            let shard = check_publish(&routes, identity, self.state.widths.as_deref(), &publish)?;
            taken.records = publish.payloads.len() as u32;
            taken.bytes = publish.payloads.as_wire().len() as u32;
            Ok((shard, self.remote_owner(router, shard)?, publish.payloads))
        });
        let (shard, owner, payloads) = match routed {
            Ok(routed) if routed.1.is_none() || taken.records > 0 => routed,
            // An empty batch is never forwarded: there is nothing to write anywhere.
            empty_or_refused => {
                let result = empty_or_refused.map(|_| Written::default());
                count_result(self.cx, &taken, &result);
                return self.state.session.settle(owed, result);
            }
        };
        m.publishes_in_flight.add(1);
        m.publish_in_flight_bytes.add(taken.bytes.into());
        self.conn.in_flight_bytes += taken.bytes as usize;
        let behind_forwards = || router.forwards.local_target(&self.cx.me, self.id, shard);
        if let Some(owner) = owner.or_else(behind_forwards) {
            let work = ForwardWork::Publish(payloads, taken);
            self.forward(router, identity, shard, owner, work);
        } else {
            self.submit(shard, Work::Append(payloads), Waiter::Publish(taken));
        }
    }
}

impl Clients {
    /// The reply of this broker's own log.
    pub fn handle_appended(
        &mut self,
        cx: &mut Context<impl Host>,
        publish: ClientPublish,
        result: Result<Appended, Failure>,
    ) {
        let result = result.map_err(|failure| failure.to_client(true)).map(|at| {
            cx.metrics.publishes_acked.inc(AckOutcome::Local);
            Written {
                first_offset: at.first_written(),
                owner: None,
            }
        });
        self.settle_publish(cx, publish, result);
    }

    pub(super) fn publish_forwarded(
        &mut self,
        cx: &mut Context<impl Host>,
        publish: ClientPublish,
        outcome: Outcome<PeerReply>,
    ) {
        let result = forwarded(ForwardOp::Publish, outcome, |reply, owner| {
            let PeerReply::Appended(at) = reply else {
                return None;
            };
            cx.metrics.publishes_acked.inc(AckOutcome::Forwarded);
            let node = cx.routes.node_by_id(owner.node.as_str());
            Some(Written {
                first_offset: at.first_written(),
                owner: Some(ShardOwner {
                    node_id: owner.node.to_string(),
                    addr: node.map(|node| cx.routes.node(node).client_addr.to_string()),
                    generation: owner.generation.0,
                }),
            })
        });
        self.settle_publish(cx, publish, result);
    }

    fn settle_publish(
        &mut self,
        cx: &mut Context<impl Host>,
        publish: ClientPublish,
        result: Result<Written, Refusal>,
    ) {
        cx.metrics.publishes_in_flight.sub(1);
        cx.metrics.publish_in_flight_bytes.sub(publish.bytes.into());
        count_result(cx, &publish, &result);
        self.respond(cx, publish.origin, publish.bytes as usize, |stream| {
            stream.state.session.settle(publish.owed, result);
        });
    }
}

fn count_result(
    cx: &Context<impl Host>,
    publish: &ClientPublish,
    result: &Result<Written, Refusal>,
) {
    let m = &cx.metrics;
    m.publish_ack_us.record_us(cx.elapsed_us(publish.taken_at));
    let Err(refusal) = result else {
        m.published_records.add(publish.records.into());
        return m.published_bytes.add(publish.bytes.into());
    };
    let is_unknown = refusal.class() == Some(RetryClass::OutcomeUnknown);
    match (publish.is_acked, is_unknown, client_code(refusal)) {
        (false, true, _) => m.publishes_dropped.inc(UnackedDrop::OutcomeUnknown),
        (false, false, code) => m.publishes_dropped.inc(drop_reason_of(code)),
        (true, true, _) => m.publishes_unknown.inc(),
        (true, false, Some(code)) => m.publishes_refused.inc(code),
        (true, false, None) => {}
    }
}

/// Counts what a stream's machine refused by itself.
pub(super) fn count_refused_frame(m: &CoreMetrics, what: RefusedFrame, code: ErrorCode) {
    let code = ClientCode::from_number(code.number());
    match (what, code) {
        (RefusedFrame::SilentPublish, code) => {
            m.publishes_unacked.inc();
            m.publishes_dropped.inc(drop_reason_of(code));
        }
        (RefusedFrame::Publish, Some(code)) => m.publishes_refused.inc(code),
        (RefusedFrame::Request, Some(code)) => m.requests_refused.inc(code),
        (RefusedFrame::Publish | RefusedFrame::Request, None) => {
            m.internal_faults.inc();
        }
    }
}

/// Permission, existence, shard, sizes: in that order, so that nothing is told to a token that may
/// not know it.
fn check_publish<'r>(
    routes: &'r RouteTable,
    identity: &Identity,
    widths: Option<&DeclaredWidths>,
    publish: &Publish<'_>,
) -> Result<&'r ShardRoute, Refusal> {
    let resource = Resource::Stream {
        tenant: publish.tenant,
        namespace: publish.namespace,
        stream: publish.stream,
    };
    identity.authorize(Action::StreamPublish, resource)?;
    let route = found(routes.stream(publish.tenant, publish.namespace, publish.stream))?;
    let width = Width {
        shards: route.shards.len() as u32,
        routing: route.routing,
    };
    let is_routed_by_key = publish.key.is_some() && publish.shard.is_none();
    let agrees = widths.is_none_or(|w| w.agrees(publish.namespace, publish.stream, width));
    if is_routed_by_key && !agrees {
        let why = "the stream does not have the width the key was routed by";
        return Err(Refusal::new(ErrorCode::StaleWidth, why));
    }
    let shard = match publish.shard {
        Some(shard) => shard,
        None => shard_for_key(publish.key, route.shards.len() as u32, route.routing),
    };
    let shard = shard_at(route, shard)?;
    let (payloads, largest) = (&publish.payloads, MAX_RECORD_BYTES as usize);
    if payloads.as_wire().len() > largest && payloads.iter().any(|it| it.len() > largest) {
        let why = format!("a record may have at most {MAX_RECORD_BYTES} bytes");
        return Err(Refusal::new(ErrorCode::LimitExceeded, why));
    }
    Ok(shard)
}

fn is_acked(message: &ToBroker) -> bool {
    let acked_id = match message {
        ToBroker::Publish(m) => return m.ack.is_some(),
        ToBroker::Request(Request::Publish(m)) => m.acked_id(),
        ToBroker::Request(Request::PublishJsonBatch(m)) => m.acked_id(),
        ToBroker::Request(_) => return true,
    };
    acked_id.is_ok_and(|id| id.is_some())
}

/// Why a publish that wanted no answer came to nothing.
fn drop_reason_of(code: Option<ClientCode>) -> UnackedDrop {
    match code {
        Some(ClientCode::NotFound) => UnackedDrop::NotFound,
        Some(ClientCode::Forbidden | ClientCode::Unauthenticated) => UnackedDrop::Forbidden,
        Some(ClientCode::InvalidRequest) => UnackedDrop::Malformed,
        Some(ClientCode::LimitExceeded) => UnackedDrop::TooLarge,
        Some(ClientCode::Overloaded) => UnackedDrop::Overloaded,
        Some(ClientCode::Draining) => UnackedDrop::Draining,
        Some(ClientCode::Storage) => UnackedDrop::Storage,
        Some(_) | None => UnackedDrop::ShardUnavailable,
    }
}
