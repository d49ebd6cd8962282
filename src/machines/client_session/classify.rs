//! Classifies decoded client frames for the state machine of their QUIC stream.
//!
//! Every request type of the client protocol is listed here.

use felix_uring_protocol::wire::client::{
    AckRequest, ClientOffer, FrameError, Oversize, ProducerSequence, Request, ToBroker,
};

/// The form in which a publish is answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum PublishReply {
    /// The client wants no answer, not even to a failure.
    Silent,
    Binary {
        request_id: u64,
    },
    /// A JSON message: `publish_ok` or `publish_error`.
    Json {
        request_id: u64,
    },
}

/// Whether a request shares its QUIC stream with others, and so whether a refusal ends that stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Requested {
    /// The request shares a long-lived stream with others, so a refusal leaves the stream open.
    Repeated,
    /// The request has a stream to itself, which a refusal ends.
    OneShot,
    /// Like `OneShot`, but only the shard's leader serves it. Other brokers answer `not_leader`.
    OneShotAtLeader,
}

/// A client's frame, classified for the state machine of its QUIC stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Incoming {
    /// An `auth` request, with the flags and features that the client supports.
    Auth(ClientOffer),
    Publish(PublishReply),
    Request(Requested),
    /// Declares how many shards the client assumes a stream has when it routes publishes by key. It gets no answer.
    Width,
    /// A well-formed request of a type that this broker does not serve.
    Unserved {
        request_type: String,
        extension: Option<String>,
        request_id: Option<u64>,
    },
    /// A malformed publish. The frames after it can still be read.
    BadPublish {
        reply: PublishReply,
        why: String,
    },
    /// A publish over the size limit, read to its end and thrown away.
    OversizePublish {
        request_id: u64,
    },
    /// A frame that cannot be decoded, although its end is known.
    Unreadable {
        why: String,
    },
}

/// Classifies a decoded frame.
#[inline]
pub fn classify(frame: &ToBroker) -> Incoming {
    match frame {
        ToBroker::Publish(batch) => classify_publish(batch.producer, batch.ack),
        ToBroker::Request(request) => classify_request(request),
    }
}

/// Classifies a binary publish.
#[inline]
pub fn classify_publish(producer: Option<ProducerSequence>, ack: Option<AckRequest>) -> Incoming {
    match (producer, ack) {
        (None, None) => Incoming::Publish(PublishReply::Silent),
        (None, Some(ack)) => Incoming::Publish(PublishReply::Binary {
            request_id: ack.request_id,
        }),
        (Some(_), None) => Incoming::BadPublish {
            reply: PublishReply::Silent,
            why: "an idempotent publish must be acked".into(),
        },
        // Every idempotent publish is answered in JSON.
        (Some(_), Some(ack)) => Incoming::Publish(PublishReply::Json {
            request_id: ack.request_id,
        }),
    }
}

fn classify_request(request: &Request) -> Incoming {
    match request {
        Request::Auth(auth) => Incoming::Auth(ClientOffer::from_auth(auth)),
        Request::Publish(publish) => json_publish(publish.acked_id()),
        Request::PublishJsonBatch(batch) => json_publish(batch.acked_id()),
        Request::PublishIdempotent(batch) => Incoming::Publish(PublishReply::Json {
            request_id: batch.request_id,
        }),
        Request::CachePut(_)
        | Request::CachePutIf(_)
        | Request::CacheDeleteIf(_)
        | Request::CacheGet(_)
        | Request::CacheDelete(_)
        | Request::CounterAdd(_)
        | Request::CounterGet(_)
        | Request::StreamShards(_) => Incoming::Request(Requested::Repeated),
        Request::ProducerInit(_)
        | Request::ShardInspect(_)
        | Request::SubscriptionsList(_)
        | Request::Topology(_)
        | Request::CacheShards(_)
        | Request::ShardOwners(_) => Incoming::Request(Requested::OneShot),
        Request::Subscribe(_)
        | Request::CacheWatch(_)
        | Request::PublishIf(_)
        | Request::Commit(_)
        | Request::StateGet(_)
        | Request::StreamRead(_)
        | Request::OffsetForTime(_)
        | Request::GroupPoll(_)
        | Request::GroupAck(_)
        | Request::GroupNack(_)
        | Request::GroupExtend(_)
        | Request::GroupDeadLetter(_)
        | Request::GroupDeadLetters(_)
        | Request::GroupDiscard(_)
        | Request::GroupRedrive(_)
        | Request::GroupSeek(_)
        | Request::GroupDescribe(_)
        | Request::GroupDelete(_)
        | Request::TrimBefore(_)
        | Request::Trim(_)
        | Request::GroupList(_)
        | Request::GroupRelease(_)
        | Request::GroupSkip(_)
        | Request::GroupAckAll(_)
        | Request::GroupProbe(_)
        | Request::GroupDefaults(_)
        | Request::GroupStatus(_)
        | Request::LogStart(_)
        | Request::ClockRequest(_) => Incoming::Request(Requested::OneShotAtLeader),
        Request::PublishWidth(_) => Incoming::Width,
        Request::Extension(extension) => Incoming::Unserved {
            request_type: request.type_name().to_owned(),
            extension: Some(extension.name.clone()),
            request_id: extension.request_id,
        },
        Request::Unknown {
            type_name,
            request_id,
        } => Incoming::Unserved {
            request_type: type_name.clone(),
            extension: None,
            request_id: *request_id,
        },
    }
}

fn json_publish<E: std::fmt::Display>(acked_id: Result<Option<u64>, E>) -> Incoming {
    match acked_id {
        Ok(None) => Incoming::Publish(PublishReply::Silent),
        Ok(Some(request_id)) => Incoming::Publish(PublishReply::Json { request_id }),
        Err(error) => Incoming::Unreadable {
            why: error.to_string(),
        },
    }
}

/// Classifies a complete frame that failed to decode.
pub fn classify_error(error: &FrameError) -> Incoming {
    let why = error.to_string();
    match error {
        FrameError::Publish(publish) => Incoming::BadPublish {
            reply: match publish.request_id {
                Some(request_id) => PublishReply::Binary { request_id },
                None => PublishReply::Silent,
            },
            why,
        },
        FrameError::Json(malformed) => match (malformed.type_name.as_deref(), malformed.request_id)
        {
            (Some("publish" | "publish_batch" | "publish_idempotent"), Some(request_id)) => {
                Incoming::BadPublish {
                    reply: PublishReply::Json { request_id },
                    why,
                }
            }
            (Some(_) | None, _) => Incoming::Unreadable { why },
        },
        FrameError::Flags(_) | FrameError::Direction(_) | FrameError::Body(_) => {
            Incoming::Unreadable { why }
        }
    }
}

/// [`classify_oversize`], with an error that names the limit.
pub fn classify_oversize_beyond(oversize: &Oversize, limit_bytes: u32) -> Incoming {
    match oversize.request_id() {
        Some(_) => classify_oversize(oversize),
        None => Incoming::Unreadable {
            why: frame_too_large(limit_bytes),
        },
    }
}

pub(super) fn frame_too_large(limit_bytes: u32) -> String {
    format!(
        "frame too large: the limit is {limit_bytes} bytes (max-client-frame-bytes); send smaller batches or values"
    )
}

/// Classifies a frame that was discarded for exceeding the size limit.
pub(crate) fn classify_oversize(oversize: &Oversize) -> Incoming {
    match oversize.request_id() {
        Some(request_id) => Incoming::OversizePublish { request_id },
        None => Incoming::Unreadable {
            why: format!("a frame of {} bytes is too large", oversize.declared_bytes),
        },
    }
}
