//! Where the answers of the replicas go. The batches of a shared frame get one reply, once all are answered.

use felix_uring_machines::outcome::PeerCode;
use felix_uring_machines::replication::ReplicateAnswer;
use felix_uring_protocol::wire::internal::BatchAnswer;

use crate::event_loop::context::{Context, Response, Slots, Ticket};
use crate::event_loop::host::Host;
use crate::event_loop::internal_fault::internal_fault;

#[derive(Debug, Clone, Copy)]
pub(crate) enum ReplyTo {
    Request(Ticket),
    /// A batch of the frame that [`Replies::begin_frame`] has given this token.
    Batch {
        frame: u64,
        index: usize,
    },
}

impl From<Ticket> for ReplyTo {
    fn from(ticket: Ticket) -> Self {
        Self::Request(ticket)
    }
}

struct Frame {
    ticket: Ticket,
    answers: Vec<BatchAnswer>,
    unanswered: usize,
}

#[derive(Default)]
pub(super) struct Replies {
    /// By the number that the machines know a request by.
    pub requests: Slots<ReplyTo>,
    frames: Slots<Frame>,
}

const UNAVAILABLE: BatchAnswer = BatchAnswer {
    refusal: Some(PeerCode::Unavailable),
    offset: 0,
};

impl Replies {
    pub(super) fn begin_frame(&mut self, ticket: Ticket, batches: usize) -> u64 {
        self.frames.insert(Frame {
            ticket,
            answers: vec![UNAVAILABLE; batches],
            unanswered: batches,
        })
    }

    #[inline]
    pub(super) fn send(
        &mut self,
        cx: &mut Context<impl Host>,
        to: ReplyTo,
        answer: ReplicateAnswer,
    ) {
        let (token, index) = match to {
            ReplyTo::Request(ticket) => return cx.reply(ticket, Ok(Response::Replicated(answer))),
            ReplyTo::Batch { frame, index } => (frame, index),
        };
        let Some(frame) = self.frames.get_mut(token) else {
            return;
        };
        frame.answers[index] = match answer {
            ReplicateAnswer::Ok { durable_offset } => BatchAnswer {
                refusal: None,
                offset: durable_offset,
            },
            ReplicateAnswer::Refused {
                code,
                expected_offset,
                ..
            } => BatchAnswer {
                refusal: Some(code),
                offset: expected_offset,
            },
            ReplicateAnswer::Status(_) => {
                internal_fault(&cx.metrics, "a batch was answered with a status");
                UNAVAILABLE
            }
        };
        frame.unanswered -= 1;
        if frame.unanswered > 0 {
            return;
        }
        if let Some(Frame {
            ticket, answers, ..
        }) = self.frames.remove(token)
        {
            cx.reply(ticket, Ok(Response::ReplicatedAll(answers)));
        }
    }
}
