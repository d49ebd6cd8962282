//! Ends a QUIC stream whose token is no longer valid: reading stops, accepted requests are answered, and only then is
//! the token error sent, so that the client cannot take it for the refusal of a publish that was written.

use felix_uring_protocol::wire::client::{Refusal, RetryClass};

use super::{State, StreamSession};
use crate::client_code;

impl StreamSession {
    pub fn withdraw(&mut self, why: Refusal) {
        if self.state == State::Open && self.withdrawn.is_none() {
            self.withdrawn = Some(Box::new(why));
            self.finish_if_done();
        }
    }

    pub fn is_withdrawn(&self) -> bool {
        self.withdrawn.is_some()
    }

    /// Drops a request that has had no effect, such as a waiting group poll. The token error that ends the stream
    /// serves as its answer.
    pub fn abandon_request(&mut self) {
        self.end_serving();
        self.finish_if_done();
    }

    /// After `withdraw`, ends the stream with the token error without waiting any longer. Publishes that are still
    /// pending are first answered with an unknown outcome.
    pub fn end_withdrawn(&mut self) {
        let Some(why) = self.withdrawn.clone().filter(|_| self.state == State::Open) else {
            return;
        };
        let unsettled: Vec<_> = self.owed.fail_all().map(|(_, reply)| reply).collect();
        for reply in unsettled {
            self.reply_to_publish(reply, Err(client_code::unacknowledged()));
        }
        self.refuse_and_end(match self.serving {
            0 => *why,
            _ => why.with_class(RetryClass::OutcomeUnknown),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Reply, StreamAction, StreamDirection, StreamLimits, Verdict, Written};
    use super::*;
    use crate::MonoTime;
    use crate::client_session::{Incoming, PublishReply};
    use felix_uring_protocol::wire::client::{Answer, ErrorCode, PublishOutcome};

    #[test]
    fn what_was_taken_is_answered_before_the_error() {
        for is_settled in [true, false] {
            let mut it =
                StreamSession::new(StreamDirection::Bidirectional, StreamLimits::default());
            it.state = State::Open;
            let publish = Incoming::Publish(PublishReply::Binary { request_id: 1 });
            let Verdict::Publish(owed) = it.on_frame(MonoTime::ZERO, publish) else {
                panic!("the publish was not taken");
            };
            it.withdraw(Refusal::new(ErrorCode::Revoked, "revoked"));
            assert!(!it.may_read() && it.poll_action().is_none());
            match is_settled {
                true => it.settle(owed, Ok(Written::default())),
                false => it.end_withdrawn(),
            }
            let actions = Vec::from_iter(std::iter::from_fn(|| it.poll_action()));
            let [
                StreamAction::Write(Reply::Ack(ack)),
                StreamAction::Write(Reply::Answer(Answer::ErrorAnswer(_))),
                StreamAction::Finish,
                StreamAction::StopReading,
            ] = &actions[..]
            else {
                panic!("{actions:?}");
            };
            assert_eq!(
                matches!(ack.outcome, PublishOutcome::Accepted { .. }),
                is_settled
            );
        }
    }
}
