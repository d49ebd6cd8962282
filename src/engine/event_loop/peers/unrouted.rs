//! Requests for shards that this broker's catalog may not have yet, or any more. The shard's core answers them.

use std::sync::Arc;

use felix_uring_machines::backup::BLOCK_BYTES;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::types::kind_of;
use felix_uring_protocol::ids::{Namespace, ShardId, ShardKind, StreamName, TenantId};
use felix_uring_protocol::wire::internal::{
    BackupOp, BackupRequest, FetchForm, FetchRequest, Kind, Message, ReplicaLog, ShardRef,
};

use super::requests::RequestId;
use super::stream::PeerStream;
use crate::event_loop::context::{Request, Work};
use crate::event_loop::host::{Host, Network};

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
        let id = RequestId::new(Kind::Backup, request.correlation);
        let shard = request.shard.clone();
        let log = request.log;
        let bytes = match request.op {
            BackupOp::Read => BLOCK_BYTES,
            _ => request.data.len(),
        };
        match self.admit_to_log(bytes) {
            Ok(()) => self.submit_unrouted(id, &shard, log, Work::Backup(Box::new(request)), bytes),
            Err(refusal) => self.refuse(id.kind, id.correlation, refusal),
        }
    }

    pub(super) fn fetch(&mut self, request: FetchRequest) {
        let id = RequestId::new(Kind::Fetch, request.correlation);
        let shard = request.shard.clone();
        let log = request.log;
        // A stop asks about hundreds of shards at once, and those answers have no records.
        let bytes = if request.form == FetchForm::Unloaded {
            0
        } else {
            BLOCK_BYTES
        };
        match self.admit_to_log(bytes) {
            Ok(()) => self.submit_unrouted(id, &shard, log, Work::Fetch(Box::new(request)), bytes),
            Err(refusal) => self.refuse(id.kind, id.correlation, refusal),
        }
    }

    pub(super) fn answer_with_data(&mut self, request: Kind, answer: &Message) {
        let Ok([head, data, _]) = answer.parts() else {
            return self.refuse(
                request,
                answer.correlation(),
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
        request_id: RequestId,
        shard: &ShardRef,
        log: ReplicaLog,
        work: Work,
        replication_bytes: usize,
    ) {
        let Some(id) = shard_id(shard, kind_of(log)) else {
            return self.refuse(
                request_id.kind,
                request_id.correlation,
                (PeerCode::Malformed, "not a name"),
            );
        };

        let core = match &work {
            // Only a restore creates logs of a shard without a route.
            Work::Backup(it) if matches!(it.op, BackupOp::Open | BackupOp::Append) => {
                self.cx.pin_core(&id)
            }
            _ => self.cx.core_of(&id),
        };
        let request = Request::new(Arc::new(id), shard.generation, work);
        self.submit(request_id, core, request, replication_bytes);
    }
}
