//! A leader's frame of several batches: each core gets one request with its batches, and one answer confirms them all.
//!
//! A frame counts as one request of its stream and of the core, with the bytes of all its batches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use felix_uring_catalog::{ShardRoute, StreamRoute};
use felix_uring_machines::MonoTime;
use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicaLogKey;
use felix_uring_machines::replication::types::kind_of;
use felix_uring_machines::shares::Tenant;
use felix_uring_protocol::ids::CorrelationId;
use felix_uring_protocol::wire::internal::{
    BatchAnswer, BatchInFrame, Kind, Message, ShardRef, Text,
};

use super::Peers;
use super::requests::{find_stream, is_foreign};
use super::stream::PeerStream;
use crate::event_loop::context::{
    Context, Failure, Request, SharedBatches, Waiter, Work, peer_code,
};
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
    /// How many cores have yet to reply.
    pending: usize,
    bytes: usize,
    first_reply_at: Option<MonoTime>,
}

impl SharedFrame {
    fn answer(&mut self, stream: &mut PeerStream<'_, impl Host>) {
        if let Some(id) = self.correlation.take() {
            let answers = std::mem::take(&mut self.answers);
            for code in answers.iter().filter_map(|it| it.refusal) {
                stream.cx.metrics.peer_requests_refused.inc(peer_code(code));
            }
            stream.answer_with_data(Kind::MultiRecords, &Message::MultiRecordsOk(id, answers));
        }
    }
}

/// The batches of a frame that go to one core.
struct Part {
    core: u16,
    /// Their indexes in the frame.
    indexes: Vec<usize>,
    batches: Vec<(ReplicaLogKey, BatchInFrame)>,
}

/// The part for `core`. A new one has room for `likely` batches.
fn part_for(parts: &mut Vec<Part>, core: u16, likely: usize) -> &mut Part {
    let known = parts.iter().position(|part| part.core == core);
    let at = known.unwrap_or_else(|| {
        parts.push(Part {
            core,
            indexes: Vec::with_capacity(likely),
            batches: Vec::with_capacity(likely),
        });
        parts.len() - 1
    });
    &mut parts[at]
}

impl<H: Host> PeerStream<'_, H> {
    pub(super) fn replicate_all(&mut self, correlation: CorrelationId, body: Bytes) {
        let batches = match BatchInFrame::read_all(body.clone()) {
            Ok(batches) => batches,
            Err(error) => {
                return self.refuse_unreadable(Kind::MultiRecords, correlation, error);
            }
        };
        let mut frame = SharedFrame {
            origin: self.id,
            correlation: Some(correlation),
            answers: vec![UNANSWERED; batches.len()],
            pending: 0,
            bytes: 0,
            first_reply_at: None,
        };
        let parts = self.admit_batches(&body, batches, &mut frame);
        if parts.is_empty() {
            return frame.answer(self);
        }
        frame.pending = parts.len();
        self.load.take(self.cx, self.state, Tenant::NONE);
        let frame = self.frames.insert(frame);
        for Part {
            core,
            indexes,
            batches,
        } in parts
        {
            let (key, first) = &batches[0];
            let shard = Arc::clone(&key.shard);
            let generation = first.head.generation;
            let work = Work::ReplicateAll(Box::new(SharedBatches {
                body: body.clone(),
                sender: self.conn.peer_name(),
                connection: self.conn.serial,
                batches,
            }));
            let waiter = Waiter::PeerBatches { frame, indexes };
            self.cx
                .request(core, Request::new(shard, generation, work), waiter);
        }
    }

    /// Sorts the batches by core, and enters those that go to none in the frame's answer.
    fn admit_batches(
        &mut self,
        body: &Bytes,
        batches: Vec<BatchInFrame>,
        frame: &mut SharedFrame,
    ) -> Vec<Part> {
        let routes = Arc::clone(&self.cx.routes);
        let count = batches.len();
        let mut names = <[Text; 3]>::default();
        let mut found = None;
        let mut parts = Vec::new();
        for (index, mut batch) in batches.into_iter().enumerate() {
            let log = batch.head.log;
            self.count_requests(Kind::records(log), 1);
            if let Some(others) = batch.names.take() {
                (names, found) = (*others, None);
            }
            let kind = kind_of(log);
            found.take_if(|(of, _)| *of != kind);
            let find = || {
                (
                    kind,
                    find_stream(&routes, kind, names.each_ref().map(Text::as_str)),
                )
            };
            let stream = found.get_or_insert_with(find).1.map_err(|(code, _)| code);
            match stream.and_then(|stream| self.route_batch(stream, &names, body, &batch)) {
                Ok(route) => {
                    frame.bytes += batch.wire_bytes();
                    self.conn.replication_bytes += batch.wire_bytes();
                    // A leader whose cores hold the same shards sends frames for one core only.
                    let likely = if parts.is_empty() {
                        count
                    } else {
                        count / usize::from(routes.cores())
                    };
                    let part = part_for(&mut parts, route.core.0, likely);
                    let shard = Arc::clone(&route.shard_id);
                    part.indexes.push(index);
                    part.batches.push((ReplicaLogKey { shard, log }, batch));
                }
                Err(code) => frame.answers[index].refusal = Some(code),
            }
        }
        parts
    }

    #[inline]
    fn route_batch<'r>(
        &mut self,
        stream: Option<&'r StreamRoute>,
        names: &[Text; 3],
        body: &Bytes,
        batch: &BatchInFrame,
    ) -> Result<&'r ShardRoute, PeerCode> {
        let head = &batch.head;
        if !batch.is_plain() && is_foreign(head.log, &batch.to_batch(body).payloads, head.checksum)
        {
            return Err(PeerCode::UnsupportedKind);
        }
        self.admit_to_log(batch.wire_bytes())
            .map_err(|(code, _)| code)?;
        let route = stream.and_then(|stream| stream.shards.get(head.shard as usize));
        route.ok_or_else(|| {
            let [tenant, namespace, stream] = names.clone();
            let unknown = ShardRef {
                tenant,
                namespace,
                stream,
                shard: head.shard,
                generation: head.generation,
            };
            self.refusal_of_unknown(&unknown, kind_of(head.log)).0
        })
    }
}

impl Peers {
    /// One core's answers to the batches at `indexes` of a frame.
    pub(crate) fn handle_batch_answers(
        &mut self,
        cx: &mut Context<impl Host>,
        token: u64,
        indexes: &[usize],
        answers: Result<Vec<BatchAnswer>, Failure>,
    ) {
        let Some(frame) = self.frames.get_mut(token) else {
            return;
        };
        let answers = answers.unwrap_or_else(|failure| {
            let refusal = Some(failure.to_peer().0);
            vec![BatchAnswer { refusal, offset: 0 }; indexes.len()]
        });
        if frame.correlation.is_some() {
            for (index, answer) in indexes.iter().zip(answers) {
                frame.answers[*index] = answer;
            }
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
                it.first_reply_at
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
