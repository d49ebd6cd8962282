//! A client's head trim: its checks and its answers, and the note for readers that come too late.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::catalog::RouteTable;
use felix_uring_protocol::machines::client_code::{invalid, of_route_refusal};
use felix_uring_protocol::machines::client_session::Requested;
use felix_uring_protocol::machines::ownership::RouteRefusal;
use felix_uring_protocol::machines::stream::MAX_TRIM_NOTE_BYTES;
use felix_uring_protocol::wire::client::later::{NotedCursorError, TrimBefore, TrimOk};
use felix_uring_protocol::wire::client::messages::{CursorErrorReason, PublishErrorAnswer};
use felix_uring_protocol::wire::client::{Answer, Blob, ErrorCode, Features, Refusal, WireCode};

use super::auth::Identity;
use super::requests::{found, shard_at};
use super::stream::{client_code, Stream};
use crate::event_loop::context::{
    Failure, Query, Reply, Response, StreamOp, StreamReply, TrimOp, TrimReply, Work,
};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;

impl<H: Host> Stream<'_, H> {
    pub(super) fn trim(&mut self, routes: &RouteTable, identity: &Identity, request: &TrimBefore) {
        if let Err(refusal) = self.submit_trim(routes, identity, request) {
            self.refuse_trim(request.request_id, refusal);
        }
    }

    fn submit_trim(
        &mut self,
        routes: &RouteTable,
        identity: &Identity,
        m: &TrimBefore,
    ) -> Result<(), Refusal> {
        if !identity
            .issue
            .allows_trim(&identity.grant, &m.tenant_id, &m.namespace, &m.stream)
        {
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

    pub(super) fn answer_trim(&mut self, request_id: u64, reply: Reply) {
        let refusal = match reply {
            Ok(Response::Stream(StreamReply::Trim(TrimReply::Done { offset, oldest }))) => {
                return self.answer_later(&TrimOk {
                    request_id,
                    offset,
                    oldest,
                })
            }
            Ok(Response::Stream(StreamReply::Mismatch { tail })) => {
                return self.answer(super::at_leader::mismatch(request_id, tail))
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

    /// Unlike other refusals of a leader, this leaves the QUIC stream open.
    fn refuse_trim(&mut self, request_id: u64, refusal: Refusal) {
        if let Some(code) = client_code(&refusal) {
            self.cx.metrics.requests_refused.inc(code);
        }
        let refusal = refusal.for_json(self.state.session.offer());
        self.answer(PublishErrorAnswer::new(request_id, refusal));
    }

    /// Answers a reader, with the trim's note if its offset is too old and it reads notes.
    pub(super) fn answer_noted(&mut self, answer: Answer, note: Option<Bytes>) {
        let reads_notes = self
            .state
            .session
            .offer()
            .features()
            .contains(Features::HEAD_TRIM);
        match (answer, note) {
            (Answer::SubscribeCursorError(it), Some(note))
                if reads_notes && it.reason == CursorErrorReason::TooOld =>
            {
                self.answer_later(&NotedCursorError {
                    reason: it.reason,
                    requested: it.requested,
                    available: it.available,
                    trim_headers: Blob(note),
                })
            }
            (answer, _) => self.answer(answer),
        }
    }
}
