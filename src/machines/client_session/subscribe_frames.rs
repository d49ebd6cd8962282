//! The messages that tell a subscriber that its subscription began, was refused or ended.
//!
//! A client gets only messages that it announced support for. A client that does not support the message for an
//! `EndReason` gets an `error`, never a clean end of the QUIC stream, which would look like the end of the data.

use felix_uring_protocol::wire::client::answers::{
    CacheWatchLagged, CursorErrorReason, ErrorAnswer, ShardMoved, StreamDeleted,
    SubscribeCursorError, Subscribed, SubscriptionLagged,
};
use felix_uring_protocol::wire::client::{
    Answer, ClientOffer, ErrorCode, Features, Flags, Refusal, RetryClass, ShardOwner,
};

use crate::subscription::{EndReason, Ended, Opened, StartRefusal};

/// How to end a subscription's *event stream*, the QUIC stream that carries its events.
#[derive(Debug, Clone, PartialEq)]
pub enum EventStreamEnd {
    /// Write this, then finish the stream.
    Message(Answer),
    /// Leave the stream as it is: the connection is about to close, and the client resumes
    /// elsewhere.
    WithConnection,
    /// The client has stopped reading the stream: reset it.
    Reset,
}

/// The answer to a successful subscribe. Only a client that supports event offsets is told the first offset
/// (`start_offset`) and where the stored backlog ends (`live_offset`).
pub fn subscribed(subscription_id: u64, opened: Opened, offer: &ClientOffer) -> Answer {
    let reads_offsets = offer.may_send(Flags::EVENT_OFFSETS);
    Answer::Subscribed(Subscribed {
        subscription_id,
        start_offset: reads_offsets.then_some(opened.start.0),
        live_offset: reads_offsets.then_some(opened.live.0),
        queue_capacity: None,
    })
}

/// The error for a subscribe whose start offset is outside the log; it ends the request's QUIC stream. `None` if the
/// offset is merely not readable yet, so that the client should retry.
pub fn cursor_error(refusal: StartRefusal) -> Option<Answer> {
    let (reason, requested, available) = match refusal {
        StartRefusal::TooOld {
            requested,
            available,
        } => (CursorErrorReason::TooOld, requested, available),
        StartRefusal::InFuture {
            requested,
            available,
        } => (CursorErrorReason::InFuture, requested, available),
        StartRefusal::NotShownYet { .. } => return None,
    };
    Some(Answer::SubscribeCursorError(SubscribeCursorError {
        reason,
        requested: requested.0,
        available: available.0,
        trim_headers: None,
    }))
}

/// How a subscription's event stream ends. `owner` is the broker that leads the shard now, with its client address, if
/// the catalog knows; `generation` is the shard's newest known generation.
pub fn event_stream_end(
    subscription_id: u64,
    ended: &Ended,
    owner: Option<ShardOwner>,
    generation: u64,
    offer: &ClientOffer,
) -> EventStreamEnd {
    let reads = |feature| offer.features().contains(feature);
    let message = match &ended.reason {
        EndReason::StoppedByClient => return EventStreamEnd::Reset,
        EndReason::Draining => return EventStreamEnd::WithConnection,
        EndReason::ShardMoved { .. } if reads(Features::SHARD_MOVED) => {
            let (node_id, addr) = match owner {
                Some(owner) => (Some(owner.node_id), owner.addr),
                None => (None, None),
            };
            Answer::ShardMoved(ShardMoved {
                subscription_id,
                resume_from: Some(ended.resume_from.0),
                node_id,
                addr,
                generation,
            })
        }
        EndReason::ShardMoved { .. } => error(ErrorCode::NotLeader, "the shard has moved", offer),
        EndReason::StreamDeleted if reads(Features::STREAM_DELETED) => {
            Answer::StreamDeleted(StreamDeleted { subscription_id })
        }
        EndReason::StreamDeleted => error(ErrorCode::NotFound, "the stream was deleted", offer),
        EndReason::Lagged if reads(Features::SUBSCRIPTION_LAGGED) => {
            Answer::SubscriptionLagged(SubscriptionLagged {
                subscription_id,
                resume_from: ended.resume_from.0,
            })
        }
        EndReason::Lagged => error(
            ErrorCode::LimitExceeded,
            "records were trimmed before they were read",
            offer,
        ),
        EndReason::StorageFailed => {
            let refusal = Refusal::new(ErrorCode::Storage, "the log cannot be read")
                .with_class(RetryClass::Retry);
            ErrorAnswer::from(refusal.for_json(offer)).into()
        }
    };
    EventStreamEnd::Message(message)
}

/// [`event_stream_end`] for a watch, which is a subscription to changes of a cache's keys.
pub fn watch_end(
    subscription_id: u64,
    ended: &Ended,
    owner: Option<ShardOwner>,
    generation: u64,
    offer: &ClientOffer,
) -> EventStreamEnd {
    let resume_from = ended.resume_from.0;
    EventStreamEnd::Message(match ended.reason {
        EndReason::Lagged => CacheWatchLagged { resume_from }.into(),
        // Report a shutdown as a shard move. If the connection just closed, the published client libraries would
        // neither resume the watch nor report its end.
        EndReason::Draining => {
            let moved = Ended {
                reason: EndReason::ShardMoved { owner: None },
                resume_from: ended.resume_from,
            };
            return event_stream_end(subscription_id, &moved, None, generation, offer);
        }
        EndReason::StreamDeleted => error(ErrorCode::NotFound, "the cache was deleted", offer),
        _ => return event_stream_end(subscription_id, ended, owner, generation, offer),
    })
}

fn error(code: ErrorCode, message: &'static str, offer: &ClientOffer) -> Answer {
    ErrorAnswer::from(Refusal::new(code, message).for_json(offer)).into()
}
