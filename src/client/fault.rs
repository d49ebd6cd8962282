//! What can go wrong with a request.

use std::fmt::Display;
use std::sync::Arc;

use felix_uring_protocol::wire::client::messages::{RefusedReason, SubscribeCursorError};
use felix_uring_protocol::wire::client::{
    Answer, ErrorCode, PublishAck, PublishOutcome, Refusal, RetryClass, ToClient, WireCode,
};

/// Why a request did not get the answer that it asked for.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Fault {
    /// There is no connection, or no answer on it.
    #[error("no answer: {0}")]
    Lost(String),
    /// Another broker leads the shard, at this address if it is known.
    #[error("the shard has no leader, or waits for a repair; see `felix-uring cluster status`")]
    Moved(Option<String>),
    #[error("{}", .0.message)]
    Refused(Refusal),
    #[error("offset {} is not in the shard; the nearest is {}", .0.requested, .0.available)]
    OutOfRange(SubscribeCursorError),
    /// The shard has forgotten an idle producer, or has lost all of its batches.
    #[error("the shard no longer knows this publisher")]
    UnknownProducer,
    #[error("the broker runs a release without this command; upgrade it")]
    Unsupported,
    /// The TLS handshake was refused.
    #[error("{0}; check --ca and --server-name")]
    Untrusted(String),
    /// The stream, cache or shard does not exist.
    #[error("{0}")]
    Missing(String),
    /// The caller has asked for something that cannot be, such as an offset beyond the end.
    #[error("{0}")]
    Invalid(String),
    /// Records that the caller has asked for are gone.
    #[error("{0}")]
    Deleted(String),
    /// A write may have been applied, and is not repeated.
    #[error("{0}")]
    Unknown(Box<Fault>),
    /// Any other error that a further attempt cannot mend, also one of the caller's own.
    #[error("{0}")]
    Fatal(Arc<dyn std::error::Error + Send + Sync>),
}

pub type Attempt<T> = Result<T, Fault>;

impl Fault {
    pub fn failed(why: impl Display) -> Self {
        Self::Fatal(Arc::new(std::io::Error::other(why.to_string())))
    }

    pub(crate) fn lost(why: impl Display) -> Self {
        Self::Lost(why.to_string())
    }

    pub(crate) fn lost_batches() -> Self {
        Self::failed(
            "the shard no longer knows of records that it had acknowledged; a failover can lose them unless the stream's consistency is quorum",
        )
    }

    /// Whether the broker no longer accepts the token at all.
    pub(crate) fn is_about_token(&self) -> bool {
        self.has_code(ErrorCode::Unauthenticated) || self.has_code(ErrorCode::Revoked)
    }

    /// Whether the same request can succeed later, or at another broker.
    pub fn is_transient(&self) -> bool {
        match self {
            Self::Lost(_) | Self::Moved(_) => true,
            Self::Refused(refusal) => {
                refusal.class() != Some(RetryClass::Fatal)
                    && !self.has_code(ErrorCode::NotFound)
                    && !self.has_code(ErrorCode::StaleClaim)
                    && !self.has_code(ErrorCode::StaleWidth)
            }
            Self::OutOfRange(_)
            | Self::Unknown(_)
            | Self::UnknownProducer
            | Self::Unsupported
            | Self::Untrusted(_)
            | Self::Missing(_)
            | Self::Invalid(_)
            | Self::Deleted(_)
            | Self::Fatal(_) => false,
        }
    }

    pub fn has_code(&self, code: ErrorCode) -> bool {
        matches!(self, Self::Refused(it) if it.code == Some(WireCode::Known(code)))
    }

    /// What a frame means that is not the expected one.
    pub fn of(frame: ToClient) -> Self {
        let answer = match frame {
            ToClient::Answer(answer) => answer,
            ToClient::Ack(PublishAck {
                outcome: PublishOutcome::Failed(refusal),
                ..
            }) => return Self::Refused(refusal),
            ToClient::Ack(_) | ToClient::Events(_) => {
                return Self::lost("an unexpected binary frame");
            }
        };
        match answer {
            Answer::ErrorAnswer(it) => Self::Refused(it.into()),
            Answer::PublishErrorAnswer(it) => Self::Refused(it.refusal()),
            Answer::NotLeader(it) => Self::Moved(it.addr),
            Answer::ShardMoved(it) => Self::Moved(it.addr),
            Answer::SubscriptionLagged(_) => Self::Moved(None),
            Answer::SubscribeCursorError(it) => Self::OutOfRange(it),
            Answer::PublishRefused(it) => match it.reason {
                RefusedReason::NotLeader { addr, .. } => Self::Moved(addr),
                RefusedReason::SequenceGap { .. } => Self::lost_batches(),
                RefusedReason::UnknownProducer => Self::UnknownProducer,
                _ => Self::failed(it.message),
            },
            Answer::StreamDeleted(_) => {
                Self::Refused(Refusal::new(ErrorCode::NotFound, "the stream was removed"))
            }
            Answer::Unsupported(_) => Self::Unsupported,
            other => Self::lost(format!("the unexpected answer {}", other.type_name())),
        }
    }

    /// Whether a write that ended so may have been applied.
    pub fn is_unknown(&self) -> bool {
        match self {
            Self::Lost(_) | Self::Unknown(_) => true,
            Self::Refused(it) => it.class().is_none_or(|it| it == RetryClass::OutcomeUnknown),
            Self::Moved(_)
            | Self::OutOfRange(_)
            | Self::UnknownProducer
            | Self::Unsupported
            | Self::Untrusted(_)
            | Self::Missing(_)
            | Self::Invalid(_)
            | Self::Deleted(_)
            | Self::Fatal(_) => false,
        }
    }
}
