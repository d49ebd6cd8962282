//! Converts between broker-to-broker wire messages and the state machines' inputs and outputs.
//!
//! The functions only map one type to another; the state machines decide how to react.

use std::sync::Arc;

use bytes::Bytes;
use felix_uring_protocol::ids::{CorrelationId, NodeId, Offset};
use felix_uring_protocol::wire::internal::{
    self, AnswerFault, BatchAnswer, CacheOpKind, DecodeError, EntryOutcome, FetchAnswer, Inbound,
    Kind, Message, Text,
};

use super::cache::Versioned;
use super::correlation::Family;
use super::forward::ForwardOp;
use super::handshake::Incoming;
use super::outcome::{Appended, NotLeader, PeerError, SendResult, Target};
use super::peer::Answer;

/// The payload of a peer's successful answer, for any kind of request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PeerReply {
    Appended(Appended),
    /// The value of a cache operation (`None` for a miss or a put), or a peer's encoded answer to a survey.
    Cached(Option<Bytes>),
    /// One past the follower's last durable record.
    Durable(Offset),
    /// A follower's answer to a status request: its offsets and generation for one log.
    Status(Box<internal::ReplicaStatus>),
    /// The answer to a conditional cache operation.
    Versioned(Versioned),
    Fetched(Box<FetchAnswer>),
    /// The answer to a frame of several batches.
    Batches(Vec<BatchAnswer>),
}

/// Converts a peer's message to the answer that ends a request. Fails for a message that a link cannot have asked for.
pub fn answer_of(message: Message) -> Result<(CorrelationId, Answer<PeerReply>), AnswerFault> {
    let correlation = message.correlation();
    let answer = match message {
        Message::HelloOk(hello) => Answer::HelloOk {
            node_id: Box::from(hello.node_id.as_str()),
        },
        Message::ForwardPublishOk {
            first_offset,
            last_offset,
            ..
        } => Answer::PublishOk(PeerReply::Appended(Appended {
            first: first_offset,
            last: last_offset,
        })),
        Message::CacheOk(ok) => Answer::CacheOk(PeerReply::Cached(ok.value)),
        Message::ReplicateOk { durable_offset, .. } => {
            Answer::ReplicateOk(PeerReply::Durable(durable_offset))
        }
        Message::NotLeader(redirect) => redirect_of(&redirect),
        Message::ForwardPublishError(it) => {
            Answer::PublishError(error_of(it.code, &it.detail, Offset(0)))
        }
        Message::CacheError(it) => Answer::CacheError(error_of(it.code, &it.detail, Offset(0))),
        Message::ReplicateError(it) => {
            Answer::ReplicateError(error_of(it.code, &it.detail, it.expected_offset))
        }
        Message::ConditionalOk(ok) => Answer::CacheOk(PeerReply::Versioned(Versioned {
            applied: ok.applied,
            version: ok.version,
            value: ok.value,
        })),
        Message::StatusOk { status, .. } => {
            Answer::ReplicateOk(PeerReply::Status(Box::new(status)))
        }
        Message::SurveyOk { report, .. } => Answer::ReplicateOk(PeerReply::Cached(Some(report))),
        Message::FetchOk(_, answer) => Answer::ReplicateOk(PeerReply::Fetched(Box::new(answer))),
        Message::MultiRecordsOk(_, answers) => Answer::ReplicateOk(PeerReply::Batches(answers)),
        other => return Err(AnswerFault::Request { kind: other.kind() }),
    };
    Ok((correlation, answer))
}

/// The result that a lone publish would have had in place of a run's entry; `None` if the entry is stored.
pub fn failure_of_entry(outcome: &EntryOutcome) -> Option<SendResult<PeerReply>> {
    Some(match outcome {
        EntryOutcome::Stored { .. } => return None,
        EntryOutcome::Refused { code, detail } => {
            SendResult::Error(error_of(*code, detail, Offset(0)))
        }
        EntryOutcome::Redirected {
            node_id,
            generation,
        } => match NodeId::new(node_id.as_str()) {
            Ok(node) => SendResult::NotLeader(NotLeader {
                owner: Target {
                    node,
                    generation: *generation,
                },
                internal_addr: Arc::from(""),
            }),
            Err(_) => SendResult::Error(PeerError::bare(internal::ErrorCode::Unavailable)),
        },
    })
}

fn redirect_of(redirect: &internal::NotLeader) -> Answer<PeerReply> {
    match NodeId::new(redirect.node_id.as_str()) {
        Ok(node) => Answer::NotLeader(NotLeader {
            owner: Target {
                node,
                generation: redirect.generation,
            },
            internal_addr: Arc::from(redirect.advertise_addr.as_str()),
        }),
        Err(_) => Answer::NotLeaderUnnamed,
    }
}

fn error_of(code: internal::ErrorCode, detail: &Text, expected_offset: Offset) -> PeerError {
    PeerError {
        code,
        detail: Box::from(detail.as_str()),
        expected_offset,
    }
}

/// Converts a peer's frame to an input of the listener's `Hello` handshake; `None` if the frame is so malformed that
/// the connection must close.
pub fn greeting_of(inbound: &Inbound) -> Option<Incoming<'_>> {
    match inbound {
        Inbound::Request(Message::Hello(hello)) => Some(Incoming::Hello {
            correlation: hello.correlation,
            node_id: hello.node_id.as_str(),
        }),
        Inbound::Request(_) => Some(Incoming::Request),
        Inbound::Refuse { error, .. } => match error {
            DecodeError::UnknownKind { correlation, .. } => Some(Incoming::UnknownKind {
                correlation: *correlation,
            }),
            DecodeError::Body {
                kind: Kind::Hello,
                correlation,
                ..
            } => Some(Incoming::UndecodableHello {
                correlation: *correlation,
            }),
            DecodeError::Body { .. } => Some(Incoming::Request),
            DecodeError::Fatal(_)
            | DecodeError::Truncated { .. }
            | DecodeError::BytesAfterFrame { .. } => None,
        },
        Inbound::StrayAnswer { .. } => Some(Incoming::Answer),
        Inbound::Close(_) => None,
    }
}

/// The family (requests that allow the same kinds of answer) of the request that forwards `op`.
pub fn family_of_op(op: ForwardOp) -> Family {
    match op {
        ForwardOp::Publish => Family::Publish,
        ForwardOp::CachePut | ForwardOp::CounterAdd => Family::Cache,
        ForwardOp::CacheGet | ForwardOp::CacheDelete | ForwardOp::CounterGet => Family::CacheKey,
    }
}

/// The operation a forwarded cache request asks for.
pub fn forward_op_of(op: CacheOpKind) -> ForwardOp {
    match op {
        CacheOpKind::Put => ForwardOp::CachePut,
        CacheOpKind::Get => ForwardOp::CacheGet,
        CacheOpKind::Delete => ForwardOp::CacheDelete,
        CacheOpKind::CounterAdd => ForwardOp::CounterAdd,
        CacheOpKind::CounterGet => ForwardOp::CounterGet,
    }
}

#[cfg(test)]
mod tests {
    use super::super::outcome::PeerCode;
    use super::*;
    use felix_uring_protocol::ids::Generation;

    fn not_leader(node: &str) -> Message {
        Message::NotLeader(internal::NotLeader {
            correlation: CorrelationId(4),
            node_id: Text::new(node).unwrap(),
            advertise_addr: Text::new("192.0.2.1:7000").unwrap(),
            generation: Generation(3),
        })
    }

    #[test]
    fn a_redirect_without_a_usable_name_leads_nowhere() {
        let (_, answer) = answer_of(not_leader("b")).unwrap();
        assert!(matches!(answer, Answer::NotLeader(r) if r.owner.node.as_str() == "b"));
        for name in ["", "not_dns"] {
            let (_, answer) = answer_of(not_leader(name)).unwrap();
            assert_eq!(answer, Answer::NotLeaderUnnamed);
        }
    }

    #[test]
    fn requests_are_not_answers() {
        let hello = Message::Hello(internal::Hello {
            correlation: CorrelationId(1),
            node_id: Text::new("a").unwrap(),
        });
        assert_eq!(
            answer_of(hello),
            Err(AnswerFault::Request { kind: Kind::Hello })
        );
    }

    /// `Family::allows` and the codec agree on which answers each request may get.
    #[test]
    fn both_answer_tables_agree() {
        let mut answers = vec![
            not_leader("b"),
            Message::ForwardPublishOk {
                correlation: CorrelationId(1),
                first_offset: Offset(1),
                last_offset: Offset(0),
            },
            Message::ReplicateOk {
                correlation: CorrelationId(1),
                durable_offset: Offset(0),
            },
            Message::HelloOk(internal::Hello {
                correlation: CorrelationId(1),
                node_id: Text::new("b").unwrap(),
            }),
            Message::CacheOk(internal::CacheOk {
                correlation: CorrelationId(1),
                value: None,
            }),
        ];
        for &code in PeerCode::ALL {
            for kind in [
                Kind::ForwardPublish,
                Kind::ForwardCacheOp,
                Kind::ReplicateRecords,
            ] {
                answers.push(internal::refusal(
                    kind,
                    CorrelationId(1),
                    code,
                    Offset(0),
                    "",
                ));
            }
        }
        for (family, kind) in [
            (Family::Hello, Kind::Hello),
            (Family::Publish, Kind::AuthorizedForwardPublish),
            (Family::Cache, Kind::AuthorizedForwardCacheOp),
            (Family::ReplicateRecords, Kind::ReplicateRecords),
            (Family::ReplicateControl, Kind::ReplicateBootstrap),
        ] {
            for message in &answers {
                let (_, answer) = answer_of(message.clone()).unwrap();
                let allowed = family.allows(answer.shape());
                assert_eq!(allowed, message.may_answer(kind), "{kind:?} {message:?}");
            }
        }
    }
}
