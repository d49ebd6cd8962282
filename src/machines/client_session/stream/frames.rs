//! Handles each frame of a client according to the state of its QUIC stream.

use std::borrow::Cow;

use felix_uring_protocol::wire::client::answers::Unsupported;
use felix_uring_protocol::wire::client::{ErrorCode, Features, Refusal, WireCode};

use super::{OwedId, RefusedFrame, State, StreamDirection, StreamSession, Verdict};
use crate::MonoTime;
use crate::client_code;
use crate::client_session::classify::frame_too_large;
use crate::client_session::{Incoming, PublishReply, Requested};
use crate::correlation::Family;

use super::Reply;

impl StreamSession {
    #[inline]
    pub fn on_frame(&mut self, now: MonoTime, frame: Incoming) -> Verdict {
        match self.state {
            State::Ended | State::Verifying => Verdict::Dropped,
            State::Anonymous => self.on_first_frame(frame),
            State::Open => self.on_open_frame(now, frame),
        }
    }

    fn on_first_frame(&mut self, frame: Incoming) -> Verdict {
        let (what, refusal) = match frame {
            Incoming::Auth(offer) => {
                // Store the protocol features that the client's `auth` offers first: they decide whether a refusal may
                // carry an error code.
                self.offer = offer;
                if !self.draining {
                    self.state = State::Verifying;
                    return Verdict::Authenticate;
                }
                (RefusedFrame::Request, client_code::draining())
            }
            Incoming::Publish(reply) | Incoming::BadPublish { reply, .. } => {
                (RefusedFrame::of(self.possible(reply)), before_auth())
            }
            Incoming::Request(_) | Incoming::Width | Incoming::Unserved { .. } => {
                (RefusedFrame::Request, before_auth())
            }
            Incoming::OversizePublish { .. } => {
                let message = "frame too large before auth";
                let refusal = Refusal::new(ErrorCode::LimitExceeded, message);
                (RefusedFrame::Request, refusal)
            }
            Incoming::Unreadable { why } => (RefusedFrame::Request, client_code::invalid(why)),
        };
        let verdict = refused(what, &refusal);
        self.refuse_and_end(refusal);
        verdict
    }

    #[inline]
    fn on_open_frame(&mut self, now: MonoTime, frame: Incoming) -> Verdict {
        match frame {
            Incoming::Publish(reply) => self.take_publish(now, self.possible(reply)),
            Incoming::BadPublish { reply, why } => {
                self.refuse_publish(reply, client_code::invalid(why))
            }
            Incoming::OversizePublish { request_id } => {
                let refusal = Refusal::new(
                    ErrorCode::LimitExceeded,
                    frame_too_large(self.frame_limit_bytes),
                );
                self.refuse_publish(PublishReply::Binary { request_id }, refusal)
            }
            _ if self.direction == StreamDirection::FromClient => {
                self.refuse_rest("only publishes are taken here")
            }
            Incoming::Request(class) => self.take_request(class),
            Incoming::Width => Verdict::Declare,
            Incoming::Unserved {
                request_type,
                extension,
                request_id,
            } => {
                self.answer_unsupported(Unsupported {
                    request_type,
                    extension,
                    request_id,
                });
                Verdict::Refused(RefusedFrame::Request, ErrorCode::InvalidRequest)
            }
            Incoming::Auth(_) => self.refuse_rest("the stream is authenticated already"),
            Incoming::Unreadable { why } => self.refuse_rest(why),
        }
    }

    fn take_publish(&mut self, now: MonoTime, reply: PublishReply) -> Verdict {
        if self.draining {
            return self.refuse_publish(reply, client_code::draining());
        }
        let deadline = now + self.limits.answer_timeout;
        let placed = self.next_place(reply);
        match self.owed.reserve(placed, Family::Publish, deadline) {
            Ok(id) => Verdict::Publish(OwedId(id)),
            Err(_) => {
                let message = "too many publishes are unanswered on this stream";
                self.refuse_placed(placed, Refusal::new(ErrorCode::Overloaded, message))
            }
        }
    }

    fn take_request(&mut self, class: Requested) -> Verdict {
        let refusal = if self.draining {
            client_code::draining()
        } else if self.serving >= self.limits.requests {
            let message = "too many requests are unanswered on this stream";
            Refusal::new(ErrorCode::Overloaded, message)
        } else {
            self.serving += 1;
            return Verdict::Serve;
        };
        let verdict = refused(RefusedFrame::Request, &refusal);
        self.refuse_request(class, refusal);
        verdict
    }

    /// Returns `reply`, or `Silent` on a unidirectional stream, which cannot carry an answer.
    fn possible(&self, reply: PublishReply) -> PublishReply {
        match self.direction {
            StreamDirection::Bidirectional => reply,
            StreamDirection::FromClient => PublishReply::Silent,
        }
    }

    fn refuse_publish(&mut self, reply: PublishReply, refusal: Refusal) -> Verdict {
        let placed = self.next_place(self.possible(reply));
        self.refuse_placed(placed, refusal)
    }

    fn refuse_placed(&mut self, placed: super::PlacedReply, refusal: Refusal) -> Verdict {
        let verdict = refused(RefusedFrame::of(placed.0), &refusal);
        self.reply_to_publish(placed, Err(refusal));
        verdict
    }

    /// Refuses the frame and ends the stream.
    fn refuse_rest(&mut self, why: impl Into<Cow<'static, str>>) -> Verdict {
        let refusal = client_code::invalid(why);
        let verdict = refused(RefusedFrame::Request, &refusal);
        self.refuse_and_end(refusal);
        verdict
    }

    fn answer_unsupported(&mut self, answer: Unsupported) {
        if self.offer.features().contains(Features::UNSUPPORTED) {
            self.write(Reply::Answer(answer.into()));
        } else {
            self.end();
        }
    }
}

fn before_auth() -> Refusal {
    Refusal::new(ErrorCode::Unauthenticated, "the first message must be auth")
}

fn refused(what: RefusedFrame, refusal: &Refusal) -> Verdict {
    let code = match refusal.code {
        Some(WireCode::Known(code)) => code,
        // Cannot happen: this broker refuses only with known codes.
        Some(WireCode::Other(_)) | None => ErrorCode::Internal,
    };
    Verdict::Refused(what, code)
}
