//! A peer says that a stream or cache was removed. The core of the shard that it names answers.

use std::sync::Arc;

use super::stream::Stream;
use crate::catalog::core_of;
use crate::driver::core::context::{PeerRequest, Request, Waiter, Work};
use crate::driver::core::host::Host;
use crate::ids::{CorrelationId, Namespace, ShardId, StreamName, TenantId};
use crate::proto::outcome::PeerCode;
use crate::proto::replication::types::kind_of;
use crate::proto::shares::Tenant;
use crate::wire::internal::{Kind, ReplicaLog, ShardRef};

impl<H: Host> Stream<'_, H> {
    /// The catalog here may not have the shard yet, or any more.
    pub fn fence(&mut self, correlation: CorrelationId, shard: &ShardRef, log: ReplicaLog) {
        let kind = Kind::ReplicateRecords;
        let named = || {
            Some(ShardId {
                kind: kind_of(log),
                tenant: TenantId::new(shard.tenant.as_str()).ok()?,
                namespace: Namespace::new(shard.namespace.as_str()).ok()?,
                name: StreamName::new(shard.stream.as_str()).ok()?,
                shard: shard.shard,
            })
        };
        let Some(id) = named() else {
            return self.refuse(kind, correlation, (PeerCode::Malformed, "not a name"));
        };
        self.load.take(self.cx, self.state, Tenant::NONE);
        let waiter = Waiter::Peer(PeerRequest {
            origin: self.id,
            kind,
            correlation,
            is_conditional: false,
            replication_bytes: 0,
            tenant: Tenant::NONE,
            read_at: self.cx.now,
        });
        let core = core_of(&id, self.cx.settings.cores).0;
        let request = Request {
            shard: Arc::new(id),
            generation: shard.generation,
            work: Work::Fence,
        };
        self.cx.request(core, request, waiter);
    }
}
