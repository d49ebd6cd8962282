//! A client's head trim: its checks and its answers, and the note for readers that come too late.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_catalog::RouteTable;
use felix_uring_catalog::auth::{Action, Resource};
use felix_uring_machines::client_code::{invalid, of_route_refusal};
use felix_uring_machines::client_session::Requested;
use felix_uring_machines::ownership::RouteRefusal;
use felix_uring_machines::stream::MAX_TRIM_NOTE_BYTES;
use felix_uring_protocol::ids::{ShardId, ShardKind};
use felix_uring_protocol::wire::client::messages::{
    CursorErrorReason, DiskHolder, PublishErrorAnswer, Trim, TrimOk,
};
use felix_uring_protocol::wire::client::{Answer, Blob, ErrorCode, Features, Refusal, WireCode};

use super::auth::Identity;
use super::requests::{found, shard_at};
use super::stream::{Stream, client_code};
use crate::event_loop::context::{
    ClientQuery, Failure, Query, Reply, Response, StreamOp, StreamReply, TrimOp, TrimReply, Work,
};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;
use crate::shared::space::LISTED_HOLDERS;

impl<H: Host> Stream<'_, H> {
    pub(super) fn trim(&mut self, routes: &RouteTable, identity: &Identity, request: &Trim) {
        if let Err(refusal) = self.submit_trim(routes, identity, request) {
            self.refuse_trim(request.request_id, refusal);
        }
    }

    fn submit_trim(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        m: &Trim,
    ) -> Result<(), Refusal> {
        let stream = Resource::stream(&m.tenant_id, &m.namespace, &m.stream);
        if !identity.grant.allows(Action::StreamTrim, &stream) {
            return Err(of_route_refusal(RouteRefusal::Forbidden));
        }
        let shard = shard_at(
            found(routes.stream(&m.tenant_id, &m.namespace, &m.stream))?,
            m.shard,
        )?;
        let note = m.headers.clone().unwrap_or_default().0;
        if note.len() > MAX_TRIM_NOTE_BYTES {
            let why = format!("the headers of a trim may have at most {MAX_TRIM_NOTE_BYTES} bytes");
            return Err(Refusal::new(ErrorCode::LimitExceeded, why));
        }
        if !self.redirect(Requested::OneShotAtLeader, shard) {
            let op = TrimOp {
                before: m.before,
                expected: m.expected_offset,
                note,
            };
            let work = Work::Stream(StreamOp::Trim(Box::new(op)), Arc::clone(&identity.grant));
            self.ask(shard, m.request_id, work, Query::Trim);
        }
        Ok(())
    }

    pub(super) fn answer_trim(&mut self, request: &ClientQuery, reply: Reply) {
        let request_id = request.request_id;
        let refusal = match reply {
            Ok(Response::Stream(StreamReply::Trim(TrimReply::Done { offset, oldest }))) => {
                return self.answer(TrimOk {
                    request_id,
                    offset,
                    oldest,
                    full_disk_held_by: self.holders_of_full_disk(request),
                });
            }
            Ok(Response::Stream(StreamReply::Mismatch { tail })) => {
                return self.answer(super::at_leader::mismatch(request_id, tail));
            }
            Ok(Response::Stream(StreamReply::Trim(TrimReply::PastTail))) => {
                invalid("the offset lies beyond the end of the shard").with_reason("trim_past_tail")
            }
            Ok(_) => {
                internal_fault(&self.cx.metrics, "a trim got a reply of another kind");
                Failure::StorageFailed.to_client(true)
            }
            Err(why @ Failure::OldFollower) => Refusal {
                code: Some(WireCode::from_name("feature_not_enabled")),
                ..why.to_client(true).with_reason("head_trim")
            },
            Err(why @ Failure::QuorumTimeout) => {
                Refusal::new(ErrorCode::Unacknowledged, why.to_client(true).message)
                    .with_reason("trim_timed_out")
            }
            Err(why) => why.to_client(true),
        };
        self.refuse_trim(request_id, refusal);
    }

    /// What else the segments of the trimmed shard's core hold, if that core can create no segment. Streams that the
    /// token may not read are added up without a name.
    fn holders_of_full_disk(&self, request: &ClientQuery) -> Vec<DiskHolder> {
        let disk = self.cx.state.short_disk(request.core.into());
        let Some((disk, identity)) = disk.zip(self.state.identity.as_ref()) else {
            return Vec::new();
        };
        let may_read = |shard: &ShardId| {
            let [tenant, namespace, name] = shard.names();
            let (action, resource) = match shard.kind {
                ShardKind::Stream => (
                    Action::StreamSubscribe,
                    Resource::stream(tenant, namespace, name),
                ),
                ShardKind::Cache => (
                    Action::CacheRead,
                    Resource::Cache {
                        tenant,
                        namespace,
                        cache: name,
                    },
                ),
            };
            identity.grant.allows(action, &resource)
        };
        let mut listed = Vec::new();
        let mut unnamed_bytes = 0;
        for holder in &disk.holders {
            if holder.shard.stream_digest() == request.shard.stream_digest() {
                continue;
            }
            if listed.len() < LISTED_HOLDERS && may_read(&holder.shard) {
                listed.push(DiskHolder {
                    name: Some(holder.name()),
                    bytes: holder.bytes,
                });
            } else {
                unnamed_bytes += holder.bytes;
            }
        }
        if unnamed_bytes > 0 {
            listed.push(DiskHolder {
                name: None,
                bytes: unnamed_bytes,
            });
        }
        listed
    }

    /// Unlike other refusals of a leader, this leaves the QUIC stream open.
    fn refuse_trim(&mut self, request_id: u64, refusal: Refusal) {
        if let Some(code) = client_code(&refusal) {
            self.cx.metrics.requests_refused.inc(code);
        }
        let refusal = refusal.for_json(self.state.session.offer());
        self.answer(PublishErrorAnswer::new(request_id, refusal));
    }

    /// Answers a reader, with the trim's note if its offset is too old and it reads notes.
    pub(super) fn answer_noted(&mut self, mut answer: Answer, note: Option<Bytes>) {
        let reads_notes = self
            .state
            .session
            .offer()
            .features()
            .contains(Features::HEAD_TRIM);
        if let Answer::SubscribeCursorError(error) = &mut answer
            && reads_notes
            && error.reason == CursorErrorReason::TooOld
        {
            error.trim_headers = note.map(Blob);
        }
        self.answer(answer);
    }
}
