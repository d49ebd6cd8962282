//! Requests for shards that this broker's catalog may not have yet, or any more. The shard's core answers them.

use std::sync::Arc;

use super::stream::PeerStream;
use crate::backup::BLOCK_BYTES;
use crate::catalog::core_of;
use crate::driver::core::context::{Request, Work};
use crate::driver::core::host::{Host, Network};
use crate::ids::{CorrelationId, Namespace, ShardId, ShardKind, StreamName, TenantId};
use crate::proto::outcome::PeerCode;
use crate::proto::replication::types::kind_of;
use crate::wire::internal::{
    BackupAnswer, BackupOp, BackupRequest, Extension, Kind, ReplicaLog, ShardRef,
};

/// The kind in whose shape these requests are refused.
const KIND: Kind = Kind::ReplicateRecords;

/// `None` if no catalog could have such a name.
pub(super) fn shard_id(shard: &ShardRef, kind: ShardKind) -> Option<ShardId> {
    Some(ShardId {
        kind,
        tenant: TenantId::new(shard.tenant.as_str()).ok()?,
        namespace: Namespace::new(shard.namespace.as_str()).ok()?,
        name: StreamName::new(shard.stream.as_str()).ok()?,
        shard: shard.shard,
    })
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn backup(&mut self, request: BackupRequest) {
        let (id, shard, log) = (request.correlation, request.shard.clone(), request.log);
        // These requests carry no token, and reach the records of every tenant.
        if self.conn.holder.is_none() {
            let detail = "backups need peer certificates; set internal-tls-cert on the brokers";
            return self.refuse(KIND, id, (PeerCode::Unauthorized, detail));
        }
        let bytes = match request.op {
            BackupOp::Read => BLOCK_BYTES,
            _ => request.data.len(),
        };
        match self.check_replication_room(bytes) {
            Ok(()) => self.submit_unrouted(id, &shard, log, Work::Backup(Box::new(request)), bytes),
            Err(refusal) => self.refuse(KIND, id, refusal),
        }
    }

    pub(super) fn answer_backup(&mut self, correlation: CorrelationId, answer: BackupAnswer) {
        let Ok([head, data, _]) = Extension::BackupOk(correlation, answer).parts() else {
            return self.refuse(
                KIND,
                correlation,
                (PeerCode::Malformed, "a record does not fit a frame"),
            );
        };
        self.cx
            .metrics
            .peer_bytes_out
            .add((head.len() + data.len()) as u64);
        if self
            .cx
            .pump
            .send_parts(self.id.0, self.id.1, [head, data])
            .is_err()
        {
            self.cx.metrics.peer_answers_dropped.inc();
        }
    }

    pub(super) fn submit_unrouted(
        &mut self,
        correlation: CorrelationId,
        shard: &ShardRef,
        log: ReplicaLog,
        work: Work,
        replication_bytes: usize,
    ) {
        let Some(id) = shard_id(shard, kind_of(log)) else {
            return self.refuse(KIND, correlation, (PeerCode::Malformed, "not a name"));
        };

        let core = core_of(&id, self.cx.settings.cores).0;
        let request = Request::new(Arc::new(id), shard.generation, work);
        self.submit((KIND, correlation, false), core, request, replication_bytes);
    }
}
