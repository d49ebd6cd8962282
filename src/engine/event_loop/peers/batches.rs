//! A leader's frame of several batches: each goes to its replica, and one answer confirms them all.
//!
//! A frame counts as one request of its stream and of the core, with the bytes of all its batches.

use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::catalog::StreamRoute;
use felix_uring_protocol::ids::CorrelationId;
use felix_uring_protocol::machines::outcome::PeerCode;
use felix_uring_protocol::machines::replication::types::kind_of;
use felix_uring_protocol::machines::replication::{ReplicateAnswer, ReplicateBody};
use felix_uring_protocol::machines::shares::Tenant;
use felix_uring_protocol::machines::MonoTime;
use felix_uring_protocol::wire::internal::{
    BatchAnswer, Extension, Kind, LogBatch, ShardRef, Text,
};

use super::requests::{find_stream, is_foreign};
use super::stream::PeerStream;
use super::Peers;
use crate::event_loop::context::{peer_code, Context, Reply, Request, Response, Waiter, Work};
use crate::event_loop::host::Host;
use crate::transport::{ConnId, StreamId};

/// How long the batches of one core wait for those of another, whose disk may hang.
const OTHER_CORES_WAIT: Duration = Duration::from_millis(500);

/// What the leader is told of a batch that has no answer yet. It then sends that shard's batches alone.
const UNANSWERED: BatchAnswer = BatchAnswer {
    refusal: Some(PeerCode::Unavailable),
    offset: 0,
};

pub(super) struct SharedFrame {
    origin: (ConnId, StreamId),
    /// `None` once the frame is answered.
    correlation: Option<CorrelationId>,
    answers: Vec<BatchAnswer>,
    pending: usize,
    bytes: usize,
    spans_cores: bool,
    first_reply_at: Option<MonoTime>,
}

impl SharedFrame {
    fn answer(&mut self, stream: &mut PeerStream<'_, impl Host>) {
        if let Some(id) = self.correlation.take() {
            let answers = std::mem::take(&mut self.answers);
            for code in answers.iter().filter_map(|it| it.refusal) {
                stream.cx.metrics.peer_requests_refused.inc(peer_code(code));
            }
            stream.answer_with_data(id, &Extension::MultiRecordsOk(id, answers));
        }
    }
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn replicate_all(&mut self, correlation: CorrelationId, batches: Vec<LogBatch>) {
        let mut frame = SharedFrame {
            origin: self.id,
            correlation: Some(correlation),
            answers: vec![UNANSWERED; batches.len()],
            pending: 0,
            bytes: 0,
            spans_cores: false,
            first_reply_at: None,
        };
        let (token, routes) = (self.frames.next_token(), Arc::clone(&self.cx.routes));
        let mut names = [""; 3].map(Text::shortened);
        let (mut found, mut first_core) = (None, None);
        for (index, mut batch) in batches.into_iter().enumerate() {
            self.count_request(Kind::records(batch.log));
            if let Some(others) = batch.names.take() {
                (names, found) = (*others, None);
            }
            let kind = kind_of(batch.log);
            found.take_if(|(of, _)| *of != kind);
            let find = || {
                (
                    kind,
                    find_stream(&routes, kind, names.each_ref().map(Text::as_str)),
                )
            };
            let stream = found.get_or_insert_with(find).1.map_err(|it| it.0);
            match stream.and_then(|stream| self.admit_batch(stream, &names, batch)) {
                Ok((core, request, bytes)) => {
                    frame.spans_cores |= *first_core.get_or_insert(core) != core;
                    frame.pending += 1;
                    frame.bytes += bytes;
                    self.conn.replication_bytes += bytes;
                    self.cx.request(
                        core,
                        request,
                        Waiter::PeerBatch {
                            frame: token,
                            index,
                        },
                    );
                }
                Err(code) => frame.answers[index].refusal = Some(code),
            }
        }
        if frame.pending == 0 {
            return frame.answer(self);
        }
        self.load.take(self.cx, self.state, Tenant::NONE);
        self.frames.insert(frame);
    }

    /// The core of a batch, the request for that core, and its size.
    fn admit_batch(
        &mut self,
        stream: Option<&StreamRoute>,
        names: &[Text; 3],
        batch: LogBatch,
    ) -> Result<(u16, Request, usize), PeerCode> {
        let LogBatch {
            log,
            shard,
            generation,
            ..
        } = batch;
        if is_foreign(log, &batch.payloads, batch.checksum) {
            return Err(PeerCode::UnsupportedKind);
        }
        let body = ReplicateBody::of_shared(batch);
        let bytes = body.wire_bytes();
        self.check_replication_room(bytes).map_err(|it| it.0)?;
        let Some(route) = stream.and_then(|it| it.shards.get(shard as usize)) else {
            let [tenant, namespace, stream] = names.clone();
            let unknown = ShardRef {
                tenant,
                namespace,
                stream,
                shard,
                generation,
            };
            return Err(self.refusal_of_unknown(&unknown, kind_of(log)).0);
        };
        let work = Work::Replicate {
            log,
            sender: self.conn.peer_name(),
            connection: self.conn.serial,
            body,
        };
        Ok((
            route.core.0,
            Request::new(Arc::clone(&route.shard_id), generation, work),
            bytes,
        ))
    }
}

impl Peers {
    pub(crate) fn handle_batch_reply(
        &mut self,
        cx: &mut Context<impl Host>,
        token: u64,
        index: usize,
        reply: Reply,
    ) {
        let Some(frame) = self.frames.get_mut(token) else {
            return;
        };
        if let Some(answer) = frame.answers.get_mut(index) {
            (answer.refusal, answer.offset) = match reply {
                Ok(Response::Replicated(ReplicateAnswer::Ok { durable_offset })) => {
                    (None, durable_offset)
                }
                Ok(Response::Replicated(ReplicateAnswer::Refused {
                    code,
                    expected_offset,
                    ..
                })) => (Some(code), expected_offset),
                Ok(_) => {
                    cx.metrics.internal_faults.inc();
                    (UNANSWERED.refusal, 0)
                }
                Err(failure) => (Some(failure.to_peer().0), 0),
            };
        }
        frame.first_reply_at.get_or_insert(cx.mono);
        frame.pending -= 1;
        if frame.pending > 0 {
            return;
        }
        let Some(mut frame) = self.frames.remove(token) else {
            return;
        };
        self.load.release(Tenant::NONE);
        let answered = self.with_stream(cx, frame.origin, |stream| {
            stream.state.in_flight -= 1;
            stream.conn.replication_bytes -= frame.bytes;
            frame.answer(stream);
        });
        if answered.is_none() {
            cx.metrics.peer_answers_dropped.inc();
        }
    }

    /// Answers the frames in which one core has held up another for too long.
    pub(super) fn answer_overdue_frames(&mut self, cx: &mut Context<impl Host>) {
        for token in self.frames.tokens() {
            let is_overdue = |it: &&mut SharedFrame| {
                it.spans_cores
                    && it
                        .first_reply_at
                        .is_some_and(|at| cx.mono >= at + OTHER_CORES_WAIT)
            };
            if let Some(frame) = self.frames.get_mut(token).filter(is_overdue) {
                let mut so_far = SharedFrame {
                    correlation: frame.correlation.take(),
                    answers: std::mem::take(&mut frame.answers),
                    ..*frame
                };
                self.with_stream(cx, so_far.origin, |stream| so_far.answer(stream));
            }
        }
    }
}
