//! Requests of leaders to their followers: from the wire to the core that owns the shard, and the answer
//! back on the stream the request came on.
//!
//! Only names are looked at here; generation, membership and everything else are judged by the follower's
//! log ([`replication`](super::replication)), on its core, in the order of arrival.
//!
//! A broker that is stopping takes no more of them: a leader that ships without end would keep it forever.
//!
//! Bounds: batches of one connection read and not answered (`PEER_REPLICATION_BYTES`); one more is
//! refused as overload. Requests are counted with all others of the peer.

use std::sync::Arc;

use crate::driver::core::context::{Failure, ReplicateWaiter, Request, Waiter, Work};
use crate::driver::core::host::Host;
use crate::ids::{CorrelationId, Namespace, ShardId, ShardKind, StreamName, TenantId};
use crate::metrics::{FrameFault, InternalKind};
use crate::proto::outcome::PeerCode;
use crate::proto::ownership::names_are_complete;
use crate::proto::replication::frames::RequestFrame;
use crate::proto::replication::types::kind_of;
use crate::proto::replication::{ReplicaLogKey, ReplicateAnswer};
use crate::wire::internal::{BodyError, Extension, Kind, ReplicaLog, ShardRef};

use super::EventLoop;
use crate::driver::quic::{ConnId, StreamId};

impl<H: Host> EventLoop<H> {
    /// A request of a kind beyond 24.
    pub(super) fn on_extension(
        &mut self,
        (conn, stream): (ConnId, StreamId),
        correlation: CorrelationId,
        extension: Result<Extension, BodyError>,
    ) {
        let detail = match extension.map(RequestFrame::of_extension) {
            Ok(Some(asked)) => {
                let kind = Kind::records(asked.log).code();
                self.cx
                    .metrics
                    .peer_requests
                    .inc(InternalKind::from_number(kind));
                return self.on_replication(conn, stream, asked);
            }
            Ok(None) => "an answer where requests belong".to_owned(),
            Err(error) => error.to_string(),
        };
        self.cx.metrics.frames_refused.inc(FrameFault::PeerBody);
        let (kind, code) = (Kind::ReplicateRecords, PeerCode::Malformed);
        self.refuse_peer(conn, stream, kind, correlation, code, &detail);
    }

    pub(super) fn on_replication(&mut self, conn: ConnId, stream: StreamId, asked: RequestFrame) {
        let (shard, bytes) = (&asked.shard, asked.body.wire_bytes());
        let waiter = ReplicateWaiter {
            conn,
            stream,
            correlation: asked.correlation,
            bytes,
        };
        if self.cx.is_draining {
            let answer = ReplicateAnswer::refused(PeerCode::Unavailable, "this broker is stopping");
            let waiter = ReplicateWaiter { bytes: 0, ..waiter };
            return self.answer_replicate(waiter, answer);
        }
        let Some(sender) = self.take_replication_bytes(conn, bytes) else {
            let detail = "too many batches of this connection wait";
            let answer = ReplicateAnswer::refused(PeerCode::Overload, detail);
            let waiter = ReplicateWaiter { bytes: 0, ..waiter };
            return self.answer_replicate(waiter, answer);
        };
        let (key, core) = match self.find_replica_log(shard, asked.log) {
            Ok(found) => found,
            Err((code, detail)) => {
                return self.answer_replicate(waiter, ReplicateAnswer::refused(code, detail));
            }
        };
        let work = Work::Replicate {
            log: key.log,
            sender,
            connection: self.peer_serial(conn),
            body: asked.body,
        };
        let request = Request {
            shard: key.shard,
            generation: shard.generation,
            work,
        };
        self.cx.request(core, request, Waiter::Replicate(waiter));
    }

    /// The log a request names, and the core that owns its shard.
    fn find_replica_log(
        &self,
        shard: &ShardRef,
        log: ReplicaLog,
    ) -> Result<(ReplicaLogKey, u16), (PeerCode, &'static str)> {
        let names = (
            shard.tenant.as_str(),
            shard.namespace.as_str(),
            shard.stream.as_str(),
        );
        names_are_complete(names.0, names.1, names.2)
            .map_err(|detail| (PeerCode::Malformed, detail))?;
        let sharded = match kind_of(log) {
            ShardKind::Stream => self.cx.routes.stream(names.0, names.1, names.2),
            ShardKind::Cache => self.cx.routes.cache(names.0, names.1, names.2),
        };
        let route = sharded.and_then(|sharded| sharded.shards.get(shard.shard as usize));
        let Some(route) = route else {
            return Err(self.refusal_of_unknown(shard, kind_of(log)));
        };
        let unknown = (PeerCode::StaleRoute, "that log is not known here");
        let key = ReplicaLogKey::new(Arc::clone(&route.shard_id), log).ok_or(unknown)?;
        Ok((key, route.core.0))
    }

    /// A shard the catalog does not name may have been here once: its former leader is told to stop.
    fn refusal_of_unknown(&self, shard: &ShardRef, kind: ShardKind) -> (PeerCode, &'static str) {
        let named = || {
            Some(ShardId {
                kind,
                tenant: TenantId::new(shard.tenant.as_str()).ok()?,
                namespace: Namespace::new(shard.namespace.as_str()).ok()?,
                name: StreamName::new(shard.stream.as_str()).ok()?,
                shard: shard.shard,
            })
        };
        match named().and_then(|shard| self.cx.state.accepted(&shard)) {
            Some(accepted) if shard.generation < accepted => {
                (PeerCode::FencedEpoch, "a newer generation is known here")
            }
            Some(_) | None => (PeerCode::StaleRoute, "that shard is not known here"),
        }
    }

    /// A replica answers everything itself; only the queue to its core can fail a request.
    pub(super) fn finish_replicate(
        &mut self,
        waiter: ReplicateWaiter,
        reply: Result<ReplicateAnswer, Failure>,
    ) {
        let full = |_| ReplicateAnswer::refused(PeerCode::Overload, "queue full");
        self.answer_replicate(waiter, reply.unwrap_or_else(full));
    }

    fn answer_replicate(&mut self, waiter: ReplicateWaiter, answer: ReplicateAnswer) {
        let ReplicateWaiter {
            conn,
            stream,
            correlation,
            bytes,
        } = waiter;
        self.give_back_replication_bytes(conn, bytes);
        if let Some(code) = answer.code() {
            self.count_peer_refusal(code);
        }
        self.send_to_peer(conn, stream, answer.frame(correlation));
    }
}
