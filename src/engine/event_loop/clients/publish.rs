//! The checks of a publish, and the shard it goes to.

use felix_uring_catalog::auth::Resource;
use felix_uring_catalog::{ShardRoute, StreamRoute};
use felix_uring_machines::client_code::invalid;
use felix_uring_machines::client_session::{DeclaredWidths, OwedId, Width};
use felix_uring_protocol::limits::MAX_RECORD_BYTES;
use felix_uring_protocol::wire::client::messages::RefusedReason;
use felix_uring_protocol::wire::client::publish::PublishView;
use felix_uring_protocol::wire::client::{
    Blob, ErrorCode, ProducerSequence, Refusal, Request, ToBroker,
};
use felix_uring_protocol::wire::internal::Payloads;
use felix_uring_protocol::wire::routing::shard_for_key;

use super::Router;
use super::acks::count_failed;
use super::auth::Identity;
use super::batch::{OpenBatches, Routed};
use super::requests::{found, owner_of, shard_at};
use super::stream::Stream;
use crate::event_loop::context::ClientPublish;
use crate::event_loop::host::Host;

/// A publish, whichever form it came in.
pub(super) struct Publish<'a> {
    tenant: &'a str,
    namespace: &'a str,
    stream: &'a str,
    key: Option<&'a [u8]>,
    shard: Option<u32>,
    producer: Option<ProducerSequence>,
    payloads: Payloads,
}

impl<'a> From<PublishView<'a>> for Publish<'a> {
    #[inline]
    fn from(view: PublishView<'a>) -> Self {
        Self {
            tenant: view.tenant_id,
            namespace: view.namespace,
            stream: view.stream,
            key: view.key,
            shard: None,
            producer: view.producer,
            payloads: view.payloads,
        }
    }
}

impl<'a> Publish<'a> {
    fn is_to(&self, route: &StreamRoute) -> bool {
        let id = &route.shards[0].shard_id;
        let names = (id.name.as_str(), id.namespace.as_str(), id.tenant.as_str());
        names == (self.stream, self.namespace, self.tenant)
    }

    /// The JSON forms are copied once into the form the log and the wire use.
    pub(super) fn of(message: &'a mut ToBroker) -> Result<Self, Refusal> {
        match message {
            ToBroker::Publish(m) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_deref(),
                shard: None,
                producer: m.producer,
                payloads: std::mem::replace(&mut m.payloads, Payloads::empty()),
            }),
            ToBroker::Request(Request::Publish(m)) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_ref().map(|key| key.0.as_ref()),
                shard: m.shard,
                producer: None,
                payloads: section(std::slice::from_ref(&m.payload))?,
            }),
            ToBroker::Request(Request::PublishJsonBatch(m)) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_ref().map(|key| key.0.as_ref()),
                shard: m.shard,
                producer: None,
                payloads: section(&m.payloads)?,
            }),
            ToBroker::Request(Request::PublishIdempotent(m)) => Ok(Self {
                tenant: &m.tenant_id,
                namespace: &m.namespace,
                stream: &m.stream,
                key: m.key.as_ref().map(|key| key.0.as_ref()),
                shard: m.shard,
                producer: Some(ProducerSequence {
                    producer_id: m.producer_id,
                    sequence: m.sequence,
                }),
                payloads: section(&m.payloads)?,
            }),
            ToBroker::Request(_) => Err(invalid("not a publish")),
        }
    }
}

pub(super) fn section(payloads: &[Blob]) -> Result<Payloads, Refusal> {
    Payloads::from_slices(payloads.iter().map(|blob| blob.0.as_ref()))
        .map_err(|error| Refusal::new(ErrorCode::LimitExceeded, error.to_string()))
}

impl<H: Host> Stream<'_, H> {
    #[inline(always)]
    pub(super) fn publish(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
        identity: &Identity,
        owed: OwedId,
        is_acked: bool,
        publish: Result<Publish<'_>, Refusal>,
    ) {
        if !is_acked {
            self.cx.metrics.publishes_unacked.inc();
        }
        let widths = self.state.widths.as_deref();
        let checked = publish.and_then(|publish| {
            let shard = check_publish(batches, identity, widths, &publish)?;
            self.check_room(|| true)?;
            Ok(Routed {
                shard,
                payloads: publish.payloads,
                producer: publish.producer,
            })
        });
        let result = match checked {
            Ok(routed) if routed.producer.is_some() && !routed.shard.is_local => {
                let owner = owner_of(batches.routes, routed.shard);
                let (node_id, addr) = (owner.node_id, owner.addr);
                return self.refuse_batch(owed, RefusedReason::NotLeader { node_id, addr });
            }
            Ok(routed) => {
                let publish = ClientPublish {
                    owed,
                    is_acked,
                    records: routed.payloads.len() as u32,
                };
                self.add_to_batch(router, batches, routed, publish)
            }
            Err(refusal) => Some(Err(refusal)),
        };
        if let Some(result) = result {
            let metrics = &self.cx.metrics;
            metrics
                .publish_ack_us
                .record_us(self.cx.elapsed_us(self.cx.now));
            if let Err(refusal) = &result {
                count_failed(metrics, is_acked, refusal);
            }
            self.state.session.settle(owed, result);
        }
    }
}

/// Permission, existence, shard, sizes: in that order, so that nothing is told to a token that may
/// not know it.
fn check_publish<'r>(
    batches: &mut OpenBatches<'r>,
    identity: &Identity,
    widths: Option<&DeclaredWidths>,
    publish: &Publish<'_>,
) -> Result<&'r ShardRoute, Refusal> {
    let route = match batches.allowed.filter(|it| publish.is_to(it)) {
        Some(route) => route,
        None => {
            let Publish {
                tenant,
                namespace,
                stream,
                ..
            } = *publish;
            let resource = Resource::stream(tenant, namespace, stream);
            let route = batches.routes.stream(tenant, namespace, stream);
            identity.authorize_publish(resource, route)?;
            found(route)?
        }
    };
    batches.allowed = Some(route);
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
    // Its sequence would be in no record, and so unknown to the next leader.
    if publish.producer.is_some() && publish.payloads.is_empty() {
        return Err(invalid("a producer's batch must have a record"));
    }
    check_record_sizes(&publish.payloads).map(|()| shard)
}

pub(super) fn check_record_sizes(payloads: &Payloads) -> Result<(), Refusal> {
    let largest = MAX_RECORD_BYTES as usize;
    if payloads.as_wire().len() > largest && payloads.iter().any(|it| it.len() > largest) {
        let why = format!("a record may have at most {MAX_RECORD_BYTES} bytes");
        return Err(Refusal::new(ErrorCode::LimitExceeded, why));
    }
    Ok(())
}

pub(super) fn is_acked(message: &ToBroker) -> bool {
    let acked_id = match message {
        ToBroker::Publish(m) => return m.ack.is_some(),
        ToBroker::Request(Request::Publish(m)) => m.acked_id(),
        ToBroker::Request(Request::PublishJsonBatch(m)) => m.acked_id(),
        ToBroker::Request(_) => return true,
    };
    acked_id.is_ok_and(|id| id.is_some())
}
