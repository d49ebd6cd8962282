//! One QUIC stream of a client: its authentication, its outstanding answers and how it ends. A *one-shot* request has a
//! stream to itself.
//!
//! ```text
//! Anonymous --auth ok--> Open --client finished--> Finishing --all answered--> Ended
//!     |                    |
//!     +--refused-----------+--unreadable, one-shot refused-----------------> Ended
//! ```
//!
//! Invariants:
//! * SES-1: every publish that requests an ack gets exactly one answer, or the stream ends.
//! * SES-2: a publish that requests no ack gets no answer, and after `auth`, a frame that is recognisable as a publish
//!   never causes a generic `error` message.
//! * SES-3: the client is sent only messages that it announced support for in `auth`.
//! * SES-4: the broker finishes its side only after all answers are written, and always does so then if the client has
//!   finished.
//! * SES-5: the number of unanswered requests is bounded; at the bound the stream is not read.
//! * SES-6: if `auth` was answered with a `publish_window`, publishes are answered in arrival order.

mod frames;
#[cfg(test)]
mod tests;
mod window;
mod withdraw;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use felix_uring_protocol::ids::{CorrelationId, Offset};
use felix_uring_protocol::limits::MAX_CLIENT_FRAME_BYTES;
use felix_uring_protocol::wire::client::ack::{put_accepted, put_publish_ok};
use felix_uring_protocol::wire::client::answers::{
    ErrorAnswer, NotLeader, PublishErrorAnswer, PublishOk, PublishRefused, RefusedReason,
};
use felix_uring_protocol::wire::client::{
    Answer, ClientOffer, ErrorCode, Features, Flags, PublishAck, PublishOutcome, Refusal,
    RetryClass, ServerOffer, ShardOwner,
};

use super::classify::{PublishReply, Requested};
use crate::MonoTime;
use crate::client_code;
use crate::correlation::Slots;
use window::{Held, Window};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StreamLimits {
    /// The most publishes in flight.
    pub publishes: usize,
    /// The most requests in flight, not counting publishes.
    pub requests: usize,
    /// A publish without an outcome is answered `unacknowledged` after this long. This is shorter than the client's own
    /// timeout of 30 s, and longer than the timeout of a forwarded request.
    pub answer_timeout: Duration,
}

impl Default for StreamLimits {
    fn default() -> Self {
        Self {
            publishes: 4096,
            requests: 64,
            answer_timeout: Duration::from_secs(8),
        }
    }
}

/// Which way a stream carries data.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StreamDirection {
    Bidirectional,
    /// From the client only: nothing is ever answered.
    FromClient,
}

/// Identifies an accepted publish until its outcome is passed to [`StreamSession::settle`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct OwedId(CorrelationId);

/// The format of a publish's answer, and its sequence number in the order of answers (SES-6).
type PlacedReply = (PublishReply, u64);

/// What the driver does with a frame after the machine has seen it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    /// Verify the token and call [`StreamSession::on_verified`].
    Authenticate,
    /// Route the publish, then pass its outcome to `StreamSession::settle` with this id.
    Publish(OwedId),
    /// Serve the request, then call [`StreamSession::answer`], `refuse` or `redirect`.
    Serve,
    /// Record the shard count that the client assumes for a stream; if it is wrong, the client's keyed publishes fail.
    /// The frame gets no answer.
    Declare,
    /// The session refused the frame and has queued any reply; the driver only counts the refusal.
    Refused(RefusedFrame, ErrorCode),
    /// Ignore the frame: its stream has ended or is not ready for it, or the framing is broken.
    Dropped,
}

/// The kind of frame that the session itself refused, for metrics.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RefusedFrame {
    /// A publish whose client is told of the refusal.
    Publish,
    /// A publish whose client asked for no answer, or cannot be given one.
    SilentPublish,
    Request,
}

impl RefusedFrame {
    fn of(reply: PublishReply) -> Self {
        match reply {
            PublishReply::Silent => Self::SilentPublish,
            PublishReply::Binary { .. } | PublishReply::Json { .. } => Self::Publish,
        }
    }
}

/// What is written to the client.
#[derive(Debug, Clone, PartialEq)]
pub enum Reply {
    Answer(Answer),
    Ack(PublishAck),
}

/// What the driver must do with the stream.
#[derive(Debug, Clone, PartialEq)]
pub enum StreamAction {
    Write(Reply),
    /// From now on, apply the larger frame size limit for authenticated clients.
    RaiseFrameLimit,
    /// Finish the sending side of the QUIC stream.
    Finish,
    /// Tell the client to stop sending; read nothing more.
    StopReading,
}

/// A publish that is durable.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Written {
    /// The offset of the batch's first record; `None` if the publish stored no record, as for an empty batch.
    pub first_offset: Option<Offset>,
    /// The shard's owner, if that is another broker.
    pub owner: Option<ShardOwner>,
}

/// A durable publish, and the form of its answer.
#[derive(Debug)]
struct Stored {
    reply: PublishReply,
    first_offset: Option<Offset>,
    owner: Option<Arc<ShardOwner>>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum State {
    Anonymous,
    /// The token is being checked.
    Verifying,
    Open,
    Ended,
}

/// The state machine of one QUIC stream of a client.
#[derive(Debug)]
pub struct StreamSession {
    direction: StreamDirection,
    limits: StreamLimits,
    /// Only named in refusals: the driver's reader enforces it.
    frame_limit_bytes: u32,
    state: State,
    offer: ClientOffer,
    /// Publishes that await their outcome, each with its sequence number in the order of answers.
    owed: Slots<PlacedReply>,
    window: Option<Window>,
    serving: usize,
    client_finished: bool,
    /// The client reads nothing more of this stream.
    client_deaf: bool,
    draining: bool,
    /// Set when the client's token is no longer valid: the error that ends the stream after its last answer.
    withdrawn: Option<Box<Refusal>>,
    actions: VecDeque<StreamAction>,
}

/// [`StreamSession::new`] for a broker whose frames may have `frame_limit_bytes`. It is no method, because that type is
/// released.
pub fn session_with_frame_limit(
    direction: StreamDirection,
    limits: StreamLimits,
    frame_limit_bytes: u32,
) -> StreamSession {
    StreamSession {
        frame_limit_bytes,
        ..StreamSession::new(direction, limits)
    }
}

impl StreamSession {
    /// A stream the client has just opened.
    pub fn new(direction: StreamDirection, limits: StreamLimits) -> Self {
        Self {
            direction,
            limits,
            frame_limit_bytes: MAX_CLIENT_FRAME_BYTES,
            state: State::Anonymous,
            offer: ClientOffer::default(),
            owed: Slots::new(limits.publishes),
            window: None,
            serving: 0,
            client_finished: false,
            client_deaf: false,
            draining: false,
            withdrawn: None,
            actions: VecDeque::new(),
        }
    }

    /// The flags and features that the client announced in `auth`.
    pub fn offer(&self) -> &ClientOffer {
        &self.offer
    }

    /// Whether the stream's token was good and the stream has not ended.
    pub fn is_open(&self) -> bool {
        self.state == State::Open
    }

    /// Whether the stream has ended.
    pub fn is_ended(&self) -> bool {
        self.state == State::Ended
    }

    /// Whether the next frame may be read.
    pub fn may_read(&self) -> bool {
        match self.state {
            State::Anonymous => true,
            State::Open if self.withdrawn.is_some() => false,
            State::Open => {
                let is_window_full = self
                    .window
                    .as_ref()
                    .is_some_and(|it| it.len() >= self.limits.publishes);
                !self.owed.is_full() && !is_window_full && self.serving < self.limits.requests
            }
            State::Verifying | State::Ended => false,
        }
    }

    /// The number of publishes that await their outcome, plus other requests that await their answer.
    pub fn owed(&self) -> usize {
        self.owed.len() + self.serving
    }

    /// When the oldest unanswered publish times out, and [`Self::on_time`] must be called.
    pub fn next_deadline(&self) -> Option<MonoTime> {
        self.owed.next_deadline()
    }

    /// The driver's next action. Call until `None` after every input.
    #[inline]
    pub fn poll_action(&mut self) -> Option<StreamAction> {
        let next = self.actions.pop_front();
        if next.is_none() && self.owed() == 0 {
            // Free the queue's buffer, because a client keeps dozens of idle streams.
            self.actions = VecDeque::new();
        }
        next
    }

    /// The broker is stopping: requests in flight are still answered, and new ones are refused.
    pub fn begin_drain(&mut self) {
        self.draining = true;
    }

    /// Takes the result of the token check. `server` has the features that this broker announces.
    pub fn on_verified(&mut self, server: &ServerOffer, verdict: Result<(), Refusal>) {
        if self.state != State::Verifying {
            return;
        }
        match verdict {
            Err(refusal) => self.refuse_and_end(refusal),
            Ok(()) => {
                self.state = State::Open;
                self.actions.push_back(StreamAction::RaiseFrameLimit);
                let answer = server.answer(&self.offer);
                if matches!(&answer, Answer::AuthOk(ok) if ok.publish_window.is_some()) {
                    self.window = Some(Window::default());
                }
                self.write(Reply::Answer(answer));
                self.finish_if_done();
            }
        }
    }

    /// Takes a publish's outcome and queues its answer. Does nothing if the publish was already answered, as after a
    /// timeout.
    pub fn settle(&mut self, id: OwedId, result: Result<Written, Refusal>) {
        if let Some(reply) = self.owed.take(id.0) {
            self.reply_to_publish(reply, result);
            self.finish_if_done();
        }
    }

    /// [`Self::settle`] for a durable publish, without allocating. Appends the acks that may be sent now to `acks` instead
    /// of queuing actions, and returns their number. The driver must write `acks` before it calls `poll_action`.
    pub fn settle_stored(
        &mut self,
        id: OwedId,
        first_offset: Option<Offset>,
        owner: Option<&Arc<ShardOwner>>,
        acks: &mut BytesMut,
    ) -> u64 {
        let Some((reply, place)) = self.owed.take(id.0) else {
            return 0;
        };
        let may_append = self.can_answer() && (self.window.is_none() || self.actions.is_empty());
        let stored = || Stored {
            reply,
            first_offset,
            owner: owner.cloned(),
        };
        let mut count = 0;
        if reply == PublishReply::Silent {
            // It has no place in the order of answers.
        } else if !may_append {
            self.write_at(place, Held::Stored(stored()));
        } else if self.window.as_mut().is_none_or(|window| window.pass(place)) {
            self.put_ack(reply, first_offset, owner.map(Arc::as_ref), acks);
            count = 1 + self.put_held(acks);
        } else if let Some(window) = &mut self.window {
            window.hold(place, Held::Stored(stored()));
        }
        self.finish_if_done();
        count
    }

    fn put_ack(
        &self,
        reply: PublishReply,
        first_offset: Option<Offset>,
        owner: Option<&ShardOwner>,
        acks: &mut BytesMut,
    ) {
        let offset = first_offset.map(|offset| offset.0);
        match reply {
            PublishReply::Binary { request_id } => {
                put_accepted(acks, &self.offer, request_id, offset, owner)
            }
            PublishReply::Json { request_id } => {
                put_publish_ok(acks, &self.offer, request_id, offset)
            }
            PublishReply::Silent => {}
        }
    }

    /// Appends the acks that need not wait any longer, and returns their number. From the first answer of another kind
    /// on, answers are queued as actions.
    fn put_held(&mut self, acks: &mut BytesMut) -> u64 {
        let mut count = 0;
        while let Some(answer) = self.window.as_mut().and_then(Window::pop) {
            let Held::Stored(stored) = &answer else {
                self.write_answer(answer);
                self.write_held();
                break;
            };
            self.put_ack(
                stored.reply,
                stored.first_offset,
                stored.owner.as_deref(),
                acks,
            );
            count += 1;
        }
        count
    }

    /// Queues the answer to an idempotent producer's publish that was refused for `reason`.
    pub fn settle_refused(&mut self, id: OwedId, reason: RefusedReason) {
        let refusal = client_code::of_refused_batch(&reason);
        let needs = match reason {
            RefusedReason::SequenceReused => {
                Features::IDEMPOTENT_PRODUCER | Features::SEQUENCE_REUSED
            }
            _ => Features::IDEMPOTENT_PRODUCER,
        };
        match self.owed.take(id.0) {
            Some((PublishReply::Json { request_id }, place))
                if self.offer.features().contains(needs) =>
            {
                let message = refusal.message.into_owned();
                let answer = PublishRefused {
                    request_id,
                    reason,
                    message,
                };
                self.write_at(place, Held::Other(Box::new(Reply::Answer(answer.into()))));
            }
            Some(reply) => self.reply_to_publish(reply, Err(refusal)),
            None => {}
        }
        self.finish_if_done();
    }

    /// Queues the answer to a request that got `Verdict::Serve`.
    pub fn answer(&mut self, answer: Answer) {
        if self.end_serving() {
            self.write(Reply::Answer(answer));
            self.finish_if_done();
        }
    }

    /// Counts a request as answered without queuing anything. The driver writes the answer itself, but only if
    /// [`Self::can_answer`].
    pub fn on_answered(&mut self) {
        if self.end_serving() {
            self.finish_if_done();
        }
    }

    /// Queues `refusal` as the answer to a request that got `Verdict::Serve`. A one-shot request's stream then ends.
    pub fn refuse(&mut self, class: Requested, refusal: Refusal) {
        if self.end_serving() {
            self.refuse_request(class, refusal);
        }
    }

    /// Tells the client that `owner` leads the shard of its request.
    pub fn redirect(&mut self, class: Requested, owner: ShardOwner) {
        if !self.end_serving() {
            return;
        }
        if self.offer.features().contains(Features::REDIRECT) {
            self.write(Reply::Answer(Answer::NotLeader(NotLeader {
                node_id: owner.node_id,
                addr: owner.addr,
                generation: owner.generation,
            })));
            self.after_refusal(class);
        } else {
            let message = "another broker leads the shard";
            self.refuse_request(class, Refusal::new(ErrorCode::NotLeader, message));
        }
    }

    /// Sends `refusal` and ends the stream.
    pub fn give_up(&mut self, refusal: Refusal) {
        if self.state != State::Ended {
            self.refuse_and_end(refusal);
        }
    }

    /// The client finished its side of the QUIC stream. Its subscriptions go on, and pending answers are still sent.
    pub fn on_client_finished(&mut self) {
        self.client_finished = true;
        match self.state {
            State::Anonymous => self.end(),
            State::Verifying | State::Open | State::Ended => self.finish_if_done(),
        }
    }

    /// The client has stopped reading answers. Its further requests are still served.
    pub fn on_client_deaf(&mut self) {
        self.client_deaf = true;
    }

    /// The stream was reset, or its connection is gone, so the outstanding answers are discarded.
    pub fn on_lost(&mut self) {
        self.state = State::Ended;
        self.actions.clear();
        for _ in self.owed.fail_all() {}
        self.serving = 0;
    }

    /// Answers `unacknowledged` to each publish that has had no outcome within `answer_timeout`.
    pub fn on_time(&mut self, now: MonoTime) {
        let late: Vec<_> = self.owed.expire(now).map(|(_, reply)| reply).collect();
        for reply in late {
            self.reply_to_publish(reply, Err(client_code::unacknowledged()));
        }
        self.finish_if_done();
    }

    fn reply_to_publish(&mut self, (reply, place): PlacedReply, result: Result<Written, Refusal>) {
        if let Some(reply) = self.reply_of(reply, result) {
            self.write_at(place, Held::Other(Box::new(reply)));
        }
    }

    /// `None` if the client wants no answer.
    fn reply_of(&self, reply: PublishReply, result: Result<Written, Refusal>) -> Option<Reply> {
        Some(match (reply, result) {
            (PublishReply::Silent, _) => return None,
            (PublishReply::Binary { request_id }, result) => {
                let (outcome, owner) = match result {
                    Ok(written) => {
                        let offset = written.first_offset.map(|offset| offset.0);
                        (PublishOutcome::Accepted { offset }, written.owner)
                    }
                    Err(refusal) => (PublishOutcome::Failed(refusal), None),
                };
                let ack = PublishAck {
                    request_id,
                    outcome,
                    owner,
                };
                Reply::Ack(ack.for_client(&self.offer))
            }
            (PublishReply::Json { request_id }, Ok(written)) => {
                let reads_offsets = self.offer.may_send(Flags::ACK_OFFSET);
                let offset = written.first_offset.filter(|_| reads_offsets);
                Reply::Answer(Answer::PublishOk(PublishOk {
                    request_id,
                    offset: offset.map(|offset| offset.0),
                }))
            }
            (PublishReply::Json { request_id }, Err(refusal)) => {
                let refusal = refusal.for_json(&self.offer);
                Reply::Answer(PublishErrorAnswer::new(request_id, refusal).into())
            }
        })
    }

    /// Gives a new publish its sequence number in the order of answers; 0 if its answer is not ordered.
    fn next_place(&mut self, reply: PublishReply) -> PlacedReply {
        let window = self
            .window
            .as_mut()
            .filter(|_| reply != PublishReply::Silent);
        (reply, window.map_or(0, Window::reserve))
    }

    fn write_at(&mut self, place: u64, answer: Held) {
        if self.window.as_mut().is_none_or(|window| window.pass(place)) {
            self.write_answer(answer);
        } else if let Some(window) = &mut self.window {
            window.hold(place, answer);
        }
        self.write_held();
    }

    fn write_held(&mut self) {
        while let Some(answer) = self.window.as_mut().and_then(Window::pop) {
            self.write_answer(answer);
        }
    }

    fn write_answer(&mut self, answer: Held) {
        let reply = match answer {
            Held::Other(reply) => Some(*reply),
            Held::Stored(stored) => {
                let written = Written {
                    first_offset: stored.first_offset,
                    owner: stored.owner.map(Arc::unwrap_or_clone),
                };
                self.reply_of(stored.reply, Ok(written))
            }
        };
        if let Some(reply) = reply {
            self.write(reply);
        }
    }

    fn refuse_request(&mut self, class: Requested, refusal: Refusal) {
        self.write_error(refusal);
        self.after_refusal(class);
    }

    fn after_refusal(&mut self, class: Requested) {
        match class {
            Requested::Repeated => self.finish_if_done(),
            Requested::OneShot | Requested::OneShotAtLeader => self.end(),
        }
    }

    fn refuse_and_end(&mut self, refusal: Refusal) {
        self.write_error(refusal);
        self.end();
    }

    fn write_error(&mut self, refusal: Refusal) {
        let error = ErrorAnswer::from(refusal.for_json(&self.offer));
        self.write(Reply::Answer(error.into()));
    }

    fn write(&mut self, reply: Reply) {
        if self.can_answer() {
            self.actions.push_back(StreamAction::Write(reply));
        }
    }

    /// Whether an answer can reach the client: the stream is bidirectional, has not ended, and is still being read.
    pub fn can_answer(&self) -> bool {
        let has_way_back = self.direction == StreamDirection::Bidirectional;
        has_way_back && !self.client_deaf && self.state != State::Ended
    }

    /// Counts one request as finished. Returns false if none was being served (a repeated answer) or the stream has
    /// ended.
    fn end_serving(&mut self) -> bool {
        let was_serving = self.serving > 0;
        self.serving = self.serving.saturating_sub(1);
        was_serving && self.state == State::Open
    }

    fn finish_if_done(&mut self) {
        let all_out = self.owed.is_empty() && self.serving == 0;
        if all_out && self.withdrawn.is_some() {
            self.end_withdrawn();
        } else if self.state == State::Open && self.client_finished && all_out {
            self.end();
        }
    }

    /// Ends the stream and discards the outstanding answers.
    fn end(&mut self) {
        if self.state == State::Ended {
            return;
        }
        self.state = State::Ended;
        if self.direction == StreamDirection::Bidirectional {
            self.actions.push_back(StreamAction::Finish);
        }
        if !self.client_finished {
            self.actions.push_back(StreamAction::StopReading);
        }
    }
}

/// `redirect` sends a plain `NotLeader` error to clients without `Features::REDIRECT`. That error's retry class must
/// tell them to try another broker.
const _: () = assert!(matches!(
    ErrorCode::NotLeader.usual_class(),
    RetryClass::Redirect
));
