//! One client stream: frames in, answers out. [`StreamSession`] decides what it is owed and how it ends.

use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use felix_uring_machines::client_session::{
    DeclaredWidths, Incoming, RefusedFrame, Reply, Requested, StreamAction, StreamDirection,
    StreamSession, Verdict, classify, classify_error, classify_oversize_beyond, classify_publish,
    session_with_frame_limit,
};
use felix_uring_machines::quota::Direction;
use felix_uring_machines::scheduler::Activity;
use felix_uring_protocol::limits::Limit;
use felix_uring_protocol::wire::client::publish::PublishView;
use felix_uring_protocol::wire::client::{
    Answer, EncodeError, ErrorCode, FatalReason, FrameError, FrameReader, HEADER_BYTES,
    HeaderError, Layout, ReadEvent, ReadLimits, Refusal, ToBroker, WireCode,
};

use super::acks::count_refused_frame;
use super::auth::{AwaitingKey, Identity};
use super::batch::OpenBatches;
use super::held::Held;
use super::publish::{Publish, is_acked};
use super::quota::{StreamQuota, stores_more};
use super::room::RoomWait;
use super::usage::StreamUsage;
use super::{Connection, Router, Shared};
use crate::event_loop::context::Context;
use crate::event_loop::forwarding::RunRound;
use crate::event_loop::host::{Host, Network};
use crate::event_loop::internal_fault::internal_fault;
use crate::metrics::{ClientCode, FrameFault};
use crate::transport::{ConnId, ReadEnd, StreamId};

/// Bytes of incomplete frames that a connection may hold whatever others hold.
const ALWAYS_HELD_BYTES: usize = 128 << 10;
/// Bytes of incomplete frames that a connection may hold before it has authenticated.
const STRANGER_HELD_BYTES: usize = 1 << 20;
/// Binary publishes taken between two looks at the clock.
const PUBLISHES_PER_CHECK: u32 = 64;

pub(super) struct StreamState {
    pub session: StreamSession,
    pub identity: Option<Rc<Identity>>,
    /// The shard counts that the client routes its keys by.
    pub widths: Option<Box<DeclaredWidths>>,
    /// The request id of a group poll that may be waiting.
    pub poll: Option<u64>,
    pub awaiting_key: Option<Box<AwaitingKey>>,
    pub room_wait: Option<Box<RoomWait>>,
    pub held: Option<Box<Held>>,
    pub has_timer: bool,
    pub usage: StreamUsage,
    pub quota: StreamQuota,
    pub reader: FrameReader,
    pub last_forwarded: RunRound,
    /// Bytes of an incomplete frame, as last counted.
    buffered_bytes: usize,
    /// Bytes reserved for the rest of that frame, as last counted.
    pub reserved_bytes: usize,
    /// The client's end was read; frames before it may still wait.
    end_seen: bool,
}

impl StreamState {
    pub(super) fn new(cx: &Context<impl Host>, bi: bool) -> Self {
        let direction = match bi {
            true => StreamDirection::Bidirectional,
            false => StreamDirection::FromClient,
        };
        let mut session = session_with_frame_limit(
            direction,
            cx.settings.stream_limits,
            cx.settings.max_client_frame_bytes,
        );
        if cx.is_draining {
            session.begin_drain();
        }
        Self {
            session,
            identity: None,
            widths: None,
            poll: None,
            awaiting_key: None,
            room_wait: None,
            held: None,
            has_timer: false,
            usage: StreamUsage::default(),
            quota: StreamQuota::default(),
            last_forwarded: RunRound::default(),
            reader: FrameReader::new(ReadLimits::UNAUTHENTICATED),
            buffered_bytes: 0,
            reserved_bytes: 0,
            end_seen: false,
        }
    }

    /// Bytes that were read from the transport and not yet taken as frames.
    pub(super) fn unread_bytes(&self) -> usize {
        self.reader.buffered_bytes()
    }
}

/// A stream with everything around it, looked up once for each input.
pub(super) struct Stream<'a, H: Host> {
    pub cx: &'a mut Context<H>,
    pub id: (ConnId, StreamId),
    pub conn: &'a mut Connection,
    pub state: &'a mut StreamState,
    pub shared: &'a mut Shared,
}

impl<H: Host> Stream<'_, H> {
    pub(super) fn read(&mut self, router: &mut Router<'_>) {
        if self.conn.access.is_closing() || self.state.session.is_withdrawn() {
            return;
        }
        if !self.may_start_reading() {
            return;
        }
        // Buffered frames first, or more would be read than is worked on.
        if !self.take_frames(router) {
            return;
        }
        if !self.state.end_seen {
            let (quantum, reader) = (self.quantum_bytes(), &mut self.state.reader);
            let (bytes, end) = self
                .cx
                .read_stream_up_to(self.id, quantum, |it| reader.push(it));
            self.cx.metrics.client_bytes_in.add(bytes);
            // A client that dials again and again is refused at `auth`, and has nothing in transit.
            if self.cx.is_draining && bytes > 0 && self.state.session.is_open() {
                self.cx.stop.on_request(self.cx.mono);
            }
            let tenant = self.conn.usage.tenant;
            self.cx.charge_bytes(tenant, Activity::Receiving, bytes);
            match end {
                ReadEnd::Blocked | ReadEnd::Limit => {}
                ReadEnd::Finished => self.state.end_seen = true,
                ReadEnd::Reset(_) | ReadEnd::Closed => self.state.session.on_lost(),
            }
            if !self.take_frames(router) {
                return;
            }
        }
        if self.state.end_seen {
            if self.state.reader.finish().is_err() {
                self.count_fault(FrameFault::ClientTruncated);
            }
            self.state.session.on_client_finished();
        }
        self.limit_buffered();
    }

    /// True when no whole frame is left and there is room for more.
    fn take_frames(&mut self, router: &mut Router<'_>) -> bool {
        let limit = self.cx.settings.client_in_flight_bytes;
        let routes = Arc::clone(&self.cx.routes);
        let mut batches = OpenBatches::new(&routes);
        if self.is_held() {
            let Some(message) = self.take_released() else {
                return false;
            };
            self.handle_message(router, &mut batches, classify(&message), Some(message));
            self.run_actions();
        }
        let mut frames = 0;
        while self.conn.in_flight_bytes < limit && self.state.session.may_read() {
            let Some(event) = self.state.reader.next() else {
                self.submit_batches(router, &mut batches);
                self.count_unserved(0);
                return true;
            };
            let is_json = matches!(&event, ReadEvent::Frame(it) if it.flags.bits() == 0);
            if self.try_publish(router, &mut batches, &event).is_none() {
                self.handle_frame(router, &mut batches, event);
            }
            self.run_actions();
            frames += 1;
            let must_check = is_json || frames % PUBLISHES_PER_CHECK == 0;
            if self.is_held() || must_check && !self.may_read_on() {
                self.submit_batches(router, &mut batches);
                self.count_unserved(self.state.reader.buffered_bytes());
                return false;
            }
        }
        self.submit_batches(router, &mut batches);
        self.count_unserved(self.state.reader.buffered_bytes());
        if !self.state.session.is_ended() && !self.conn.paused.contains(&self.id.1) {
            self.conn.paused.push(self.id.1);
        }
        false
    }

    /// Takes a binary publish that no rate can hold back, and reads it in place. `None` for any other frame.
    #[inline(always)]
    fn try_publish(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
        event: &ReadEvent,
    ) -> Option<()> {
        let ReadEvent::Frame(frame) = event else {
            return None;
        };
        let publish = match frame.flags.layout() {
            Ok(Layout::Publish(shape)) if !self.is_metered_closely() => {
                PublishView::read(shape, &frame.body).ok()?
            }
            _ => return None,
        };
        self.cx.metrics.client_frames_in.inc();
        self.count_bytes(Direction::In, (HEADER_BYTES + frame.body.len()) as u64);
        let incoming = classify_publish(publish.producer, publish.ack);
        let verdict = self.state.session.on_frame(self.cx.mono, incoming);
        match (verdict, self.state.identity.clone()) {
            (Verdict::Publish(owed), Some(who)) => {
                let is_acked = publish.ack.is_some();
                self.publish(router, batches, &who, owed, is_acked, Ok(publish.into()))
            }
            (Verdict::Dropped, _) => {}
            (Verdict::Refused(what, code), _) => self.note_refused(what, code),
            _ => self.end_for_fault("a publish was judged as something else"),
        }
        Some(())
    }

    fn handle_frame(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
        event: ReadEvent,
    ) {
        let mut frame_bytes = HEADER_BYTES;
        let decoded = match event {
            ReadEvent::Frame(frame) => {
                frame_bytes += frame.body.len();
                self.cx.metrics.client_frames_in.inc();
                ToBroker::decode(frame).map_err(|it| (frame_fault(&it), classify_error(&it)))
            }
            ReadEvent::Oversize(oversize) => {
                let limit = self.cx.settings.max_client_frame_bytes;
                let incoming = classify_oversize_beyond(&oversize, limit);
                Err((FrameFault::ClientTooLarge, incoming))
            }
            ReadEvent::Fatal(reason) => {
                let why = reason.to_string();
                Err((fatal_fault(&reason), Incoming::Unreadable { why }))
            }
        };
        let decoded = match decoded {
            Ok(message) if self.is_metered_closely() => match self.pass_quota(message, frame_bytes)
            {
                Some(message) => Ok(message),
                None => return,
            },
            decoded => {
                self.count_bytes(Direction::In, frame_bytes as u64);
                decoded
            }
        };
        let (incoming, message) = match decoded {
            Ok(message) => match self.pass_hand_over(message, frame_bytes) {
                Some(message) => (classify(&message), Some(message)),
                None => return,
            },
            Err((fault, incoming)) => {
                self.count_fault(fault);
                (incoming, None)
            }
        };
        self.handle_message(router, batches, incoming, message);
    }

    fn handle_message(
        &mut self,
        router: &mut Router<'_>,
        batches: &mut OpenBatches<'_>,
        incoming: Incoming,
        message: Option<ToBroker>,
    ) {
        let class = match incoming {
            Incoming::Request(class) => class,
            _ => Requested::Repeated,
        };
        let verdict = self.state.session.on_frame(self.cx.mono, incoming);
        match (verdict, message, self.state.identity.clone()) {
            (Verdict::Dropped, ..) => {}
            (Verdict::Refused(what, code), ..) => self.note_refused(what, code),
            (Verdict::Authenticate, Some(ToBroker::Request(it)), _) => self.authenticate(&it),
            (Verdict::Publish(owed), Some(mut message), Some(who)) => {
                let is_acked = is_acked(&message);
                self.publish(
                    router,
                    batches,
                    &who,
                    owed,
                    is_acked,
                    Publish::of(&mut message),
                )
            }
            (Verdict::Serve, Some(ToBroker::Request(it)), Some(who)) => {
                // A request must not overtake the publishes before it.
                self.submit_batches(router, batches);
                let is_write = stores_more(&it);
                if is_write {
                    self.note_write();
                }
                let room = self.check_room(|| is_write);
                if let Err(refusal) = room.and_then(|()| self.serve(router, &who, class, it)) {
                    self.refuse(class, refusal);
                }
            }
            (Verdict::Declare, Some(ToBroker::Request(it)), Some(who)) => self.declare(&who, it),
            _ => self.end_for_fault("a frame was judged as one of another kind"),
        }
    }

    #[inline]
    pub(super) fn note_write(&mut self) {
        self.cx.count_writer(&mut self.conn.last_write);
        self.conn.next_write.on_write(self.cx.mono);
    }

    fn note_refused(&mut self, what: RefusedFrame, code: ErrorCode) {
        count_refused_frame(&self.cx.metrics, what, code);
        if what == RefusedFrame::Publish && code == ErrorCode::Draining {
            self.conn.next_write.on_refused();
        }
    }

    /// For a request that a bug leaves without an answer, for which its client would wait in vain.
    #[track_caller]
    pub(super) fn end_for_fault(&mut self, what: &str) {
        internal_fault(&self.cx.metrics, what);
        let refusal = Refusal::new(ErrorCode::Internal, "the broker cannot serve this request");
        self.state.session.give_up(refusal);
    }

    /// Ends a stream whose incomplete frame takes its connection or the core past a bound. Waiting
    /// would make no room: the others may be waiting too.
    fn limit_buffered(&mut self) {
        let has_grown = self.state.reader.buffered_bytes() > self.state.buffered_bytes;
        self.count_buffered(self.state.reader.buffered_bytes());
        let limit = self.max_buffered_bytes();
        let is_core_full = self.has_filled_buffers(self.state.buffered_bytes);
        let held = self.conn.buffered_bytes;
        if has_grown && (held > limit || is_core_full && held > ALWAYS_HELD_BYTES) {
            self.cx.metrics.requests_refused.inc(ClientCode::Overloaded);
            let refusal = Refusal::new(ErrorCode::Overloaded, Limit::BufferedBytes.text());
            self.state.session.give_up(refusal);
        }
    }

    /// The connection's bound on the bytes of incomplete frames.
    pub(super) fn max_buffered_bytes(&self) -> usize {
        if self.conn.session.is_stranger() {
            STRANGER_HELD_BYTES
        } else {
            self.cx.settings.client_in_flight_bytes
        }
    }

    pub(super) fn count_buffered(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.state.buffered_bytes, bytes);
        self.conn.buffered_bytes = self.conn.buffered_bytes - before + bytes;
        self.shared.usage.recount(self.conn);
    }

    fn count_fault(&self, fault: FrameFault) {
        self.cx.metrics.frames_refused.inc(fault);
    }

    pub(super) fn run_actions(&mut self) {
        let (cx, (conn, stream)) = (&mut *self.cx, self.id);
        while let Some(action) = self.state.session.poll_action() {
            match action {
                StreamAction::Write(Reply::Answer(answer)) => {
                    let frame = answer.encode();
                    let bytes = frame.as_ref().map_or(0, Bytes::len);
                    cx.count_unread(self.id, self.conn.usage.tenant, bytes);
                    send(cx, self.id, frame)
                }
                StreamAction::Write(Reply::Ack(ack)) => send(cx, self.id, ack.encode()),
                StreamAction::RaiseFrameLimit => self.state.reader.set_limits(ReadLimits {
                    frame_bytes: cx.settings.max_client_frame_bytes,
                    ..ReadLimits::AUTHENTICATED
                }),
                // An error means the stream or its connection is gone, which ends it as well.
                StreamAction::Finish => drop(cx.pump.finish(conn, stream)),
                StreamAction::StopReading => drop(cx.pump.stop_sending(conn, stream, 0)),
            }
        }
    }

    pub(super) fn answer(&mut self, answer: impl Into<Answer>) {
        self.state.session.answer(answer.into());
    }

    pub(super) fn refuse(&mut self, class: Requested, refusal: Refusal) {
        if let Some(code) = client_code(&refusal) {
            self.cx.metrics.requests_refused.inc(code);
        }
        self.state.session.refuse(class, refusal);
    }
}

pub(super) fn send(
    cx: &mut Context<impl Host>,
    id: (ConnId, StreamId),
    frame: Result<Bytes, EncodeError>,
) {
    match frame {
        Ok(frame) => send_frames(cx, id, frame, 1),
        Err(error) => {
            internal_fault(
                &cx.metrics,
                format_args!("an answer to a client cannot be encoded: {error}"),
            );
            // The client would wait forever. An error means that the stream is gone already.
            let _ = cx.pump.finish(id.0, id.1);
        }
    }
}

pub(super) fn send_frames(
    cx: &mut Context<impl Host>,
    (conn, stream): (ConnId, StreamId),
    frames: Bytes,
    count: u64,
) {
    cx.metrics.client_frames_out.add(count);
    cx.metrics.client_bytes_out.add(frames.len() as u64);
    // A stream or connection that is gone takes its answers with it.
    let _ = cx.pump.send(conn, stream, frames);
}

/// The label a refusal is counted under.
pub(super) fn client_code(refusal: &Refusal) -> Option<ClientCode> {
    match refusal.code.as_ref()? {
        WireCode::Known(code) => ClientCode::from_number(code.number()),
        WireCode::Other(_) => None,
    }
}

fn frame_fault(error: &FrameError) -> FrameFault {
    match error {
        FrameError::Flags(_) | FrameError::Direction(_) => FrameFault::ClientFlags,
        FrameError::Publish(_) | FrameError::Body(_) => FrameFault::ClientBody,
        FrameError::Json(_) => FrameFault::ClientJson,
    }
}

fn fatal_fault(reason: &FatalReason) -> FrameFault {
    match reason {
        FatalReason::Header(HeaderError::Magic { .. }) => FrameFault::ClientMagic,
        FatalReason::Header(HeaderError::Version { .. }) => FrameFault::ClientVersion,
        FatalReason::Header(HeaderError::Flags(_)) => FrameFault::ClientFlags,
        FatalReason::TooLarge { .. } => FrameFault::ClientTooLarge,
    }
}
