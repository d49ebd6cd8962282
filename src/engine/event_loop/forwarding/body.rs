//! What a forward sends, whichever broker it is tried at.

use std::rc::Rc;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use felix_uring_catalog::auth::Grant;
use felix_uring_machines::cache::{CacheRequest, Operation};
use felix_uring_machines::forward::ForwardOp;
use felix_uring_machines::outcome::{ForwardKind, Target};
use felix_uring_protocol::ids::{CorrelationId, ShardId};
use felix_uring_protocol::limits::MAX_STR_BYTES;
use felix_uring_protocol::wire::internal::{
    AckMode, CacheOp, Credential, EncodeError, Message, Payloads, ShardRef, Text, encode_into,
    forward_publish_parts_in,
};

use crate::event_loop::context::{ClientBatch, ClientCache};
use crate::transport::{ConnId, StreamId};

/// The fixed part of a frame, and more than its names usually take.
const FRAME_HEAD_BYTES: usize = 256;

/// The client in whose name requests are forwarded.
pub(crate) struct Sender {
    pub credential: Credential,
    /// What the credential stands for, should this broker turn out to be the owner.
    pub grant: Arc<Grant>,
}

pub(crate) struct ForwardBody {
    pub shard_id: Arc<ShardId>,
    pub sender: Rc<Sender>,
    /// The client stream it came on.
    pub origin: (ConnId, StreamId),
    pub work: ForwardWork,
}

/// What the owner is to do, and the client's request that waits for it.
pub(crate) enum ForwardWork {
    Publish(Payloads, ClientBatch),
    Cache(CacheRequest, Box<ClientCache>),
}

impl ForwardBody {
    pub(super) fn op(&self) -> ForwardOp {
        match &self.work {
            ForwardWork::Publish(..) => ForwardOp::Publish,
            ForwardWork::Cache(request, _) => request.forward_op(),
        }
    }

    /// The bytes of the answer, if they are many.
    pub(super) fn large_answer_bytes(&self) -> Option<u32> {
        match &self.work {
            ForwardWork::Cache(_, client) if client.room.is_large() => {
                client.room.bytes.try_into().ok()
            }
            ForwardWork::Cache(..) | ForwardWork::Publish(..) => None,
        }
    }

    /// Whether it travels as kind 34, which has no form without a credential.
    pub(super) fn is_versioned(&self) -> bool {
        matches!(&self.work, ForwardWork::Cache(request, _) if request.is_versioned())
    }

    /// Makes a get do without the version, for an owner that cannot tell it. False for anything else.
    pub(super) fn drop_version(&mut self) -> bool {
        match &mut self.work {
            ForwardWork::Cache(request, _) if request.operation == Operation::GetVersioned => {
                request.operation = Operation::Get;
                true
            }
            _ => false,
        }
    }

    /// The requests of its client that it carries, which is what the metrics count.
    pub(super) fn requests(&self) -> u64 {
        match &self.work {
            ForwardWork::Publish(_, batch) => batch.count(),
            ForwardWork::Cache(..) => 1,
        }
    }

    /// About the size of the frame; `None` if its key is too long for the wire.
    #[inline]
    pub(super) fn frame_bytes(&self) -> Option<u32> {
        let (key, bytes) = match &self.work {
            ForwardWork::Publish(payloads, _) => ("", payloads.as_wire().len()),
            ForwardWork::Cache(request, _) => (&*request.key, request.held_bytes()),
        };
        (key.len() <= MAX_STR_BYTES)
            .then(|| u32::try_from(FRAME_HEAD_BYTES + bytes).unwrap_or(u32::MAX))
    }

    /// The frame for `target`, in pieces that are sent one behind the other.
    pub(super) fn frame(
        &self,
        scratch: &mut BytesMut,
        correlation: CorrelationId,
        target: &Target,
        kind: ForwardKind,
    ) -> Result<[Bytes; 3], EncodeError> {
        let shard = ShardRef::of(&self.shard_id, target.generation)?;
        let credential = match kind {
            ForwardKind::Authorized => Some(&self.sender.credential),
            ForwardKind::Legacy => None,
        };
        match &self.work {
            ForwardWork::Publish(payloads, _) => {
                let ack = AckMode::OnCommit;
                forward_publish_parts_in(scratch, correlation, &shard, ack, payloads, credential)
            }
            ForwardWork::Cache(request, client) => {
                let (op, mut ttl_ms, value) = request.wire_parts();
                if request.returns_value() {
                    // Other brokers read this field only for a put; ours take it as the room for the answer.
                    ttl_ms = client.room.bytes as u64;
                }
                let mut op = CacheOp {
                    correlation,
                    shard,
                    op,
                    key: Text::new(&request.key)?,
                    ttl_ms,
                    value,
                    credential: credential.cloned(),
                };
                if request.is_versioned() {
                    op.credential = Some(self.sender.credential.clone());
                    return Message::ConditionalOp(Box::new(op), request.condition())
                        .parts_in(scratch);
                }
                encode_into(&Message::CacheOp(op), scratch)?;
                Ok([scratch.split().freeze(), Bytes::new(), Bytes::new()])
            }
        }
    }
}
