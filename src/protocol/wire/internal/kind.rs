//! The frame kinds, who sends them and what may answer them.

use super::codes::{ReplicaLog, wire_codes};

wire_codes! {
    /// A frame kind this broker reads and writes. Those from 0x4601 on are its own.
    Kind: u16 {
        ForwardPublish = 1,
        ForwardPublishOk = 2,
        ForwardPublishError = 3,
        NotLeader = 4,
        Hello = 5,
        HelloOk = 6,
        ReplicateRecords = 7,
        ReplicateOk = 8,
        ReplicateError = 9,
        ReplicateBootstrap = 10,
        ForwardCacheOp = 11,
        ForwardCacheOk = 12,
        ForwardCacheError = 13,
        ReplicateCacheRecords = 14,
        ReplicateCacheBootstrap = 15,
        ReplicateGroupRecords = 16,
        ReplicateGroupBootstrap = 17,
        ReplicateDeadLetterRecords = 18,
        ReplicateDeadLetterBootstrap = 19,
        ReplicateCounterRecords = 20,
        ReplicateCounterBootstrap = 21,
        AuthorizedForwardPublish = 22,
        AuthorizedForwardCacheOp = 23,
        ReplicateRebuild = 24,
        MarkedRecords = 25,
        CommittedRecords = 26,
        LabelledRecords = 32,
        ConditionalOp = 34,
        ConditionalOk = 35,
        TimedRecords = 36,
        Status = 0x4601,
        StatusOk = 0x4602,
        Trim = 0x4603,
        Survey = 0x4604,
        SurveyOk = 0x4605,
        Fence = 0x4610,
        MultiRecords = 0x4612,
        MultiRecordsOk = 0x4613,
        RunAnswer = 0x4616,
        SharedRun = 0x4617,
        Backup = 0x4620,
        BackupOk = 0x4621,
        Fetch = 0x4622,
        FetchOk = 0x4623,
        GroupNames = 0x4630,
        Directory = 0x4631,
        // Retired, and never to be used again: 0x4611, 0x4614 and 0x4615.
    }
}

/// Which side of a connection sends a kind. The dialling side requests, the accepting side
/// answers; an answer is never answered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Request,
    Answer,
}

/// A request and the answers that belong to it share a family; so does a refusal's shape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Family {
    Handshake,
    Publish,
    Cache,
    Replication,
}

impl Kind {
    /// Whether the body ends with a credential.
    pub(super) fn is_authorized(self) -> bool {
        self == Self::AuthorizedForwardPublish || self == Self::AuthorizedForwardCacheOp
    }

    /// Whether it lies above 24. A foreign peer may lack such a kind, so each sender has a fallback.
    pub const fn is_optional(self) -> bool {
        self.code() > Self::ReplicateRebuild.code()
    }

    /// Whether this kind asks or answers.
    pub const fn role(self) -> Role {
        match self.request_family() {
            Some(_) => Role::Request,
            None => Role::Answer,
        }
    }

    /// The family of a request; `None` for an answer, which may serve several.
    pub const fn request_family(self) -> Option<Family> {
        match self {
            Self::Hello => Some(Family::Handshake),
            Self::ForwardPublish | Self::AuthorizedForwardPublish | Self::SharedRun => {
                Some(Family::Publish)
            }
            Self::ForwardCacheOp | Self::AuthorizedForwardCacheOp | Self::ConditionalOp => {
                Some(Family::Cache)
            }
            Self::ReplicateRecords
            | Self::ReplicateBootstrap
            | Self::ReplicateCacheRecords
            | Self::ReplicateCacheBootstrap
            | Self::ReplicateGroupRecords
            | Self::ReplicateGroupBootstrap
            | Self::ReplicateDeadLetterRecords
            | Self::ReplicateDeadLetterBootstrap
            | Self::ReplicateCounterRecords
            | Self::ReplicateCounterBootstrap
            | Self::ReplicateRebuild
            | Self::MarkedRecords
            | Self::CommittedRecords
            | Self::LabelledRecords
            | Self::TimedRecords
            | Self::Status
            | Self::Trim
            | Self::Survey
            | Self::Fence
            | Self::MultiRecords
            | Self::Backup
            | Self::Fetch
            | Self::GroupNames
            | Self::Directory => Some(Family::Replication),
            Self::ForwardPublishOk
            | Self::ForwardPublishError
            | Self::NotLeader
            | Self::HelloOk
            | Self::ReplicateOk
            | Self::ReplicateError
            | Self::ForwardCacheOk
            | Self::ForwardCacheError
            | Self::ConditionalOk
            | Self::StatusOk
            | Self::SurveyOk
            | Self::MultiRecordsOk
            | Self::RunAnswer
            | Self::BackupOk
            | Self::FetchOk => None,
        }
    }

    /// The kind that carries records of a log.
    pub const fn records(log: ReplicaLog) -> Self {
        match log {
            ReplicaLog::Stream => Self::ReplicateRecords,
            ReplicaLog::Cache => Self::ReplicateCacheRecords,
            ReplicaLog::GroupCursors => Self::ReplicateGroupRecords,
            ReplicaLog::GroupDeadLetters => Self::ReplicateDeadLetterRecords,
            ReplicaLog::Counters => Self::ReplicateCounterRecords,
        }
    }

    /// The kind that offers to start a log's copy.
    pub const fn bootstrap(log: ReplicaLog) -> Self {
        match log {
            ReplicaLog::Stream => Self::ReplicateBootstrap,
            ReplicaLog::Cache => Self::ReplicateCacheBootstrap,
            ReplicaLog::GroupCursors => Self::ReplicateGroupBootstrap,
            ReplicaLog::GroupDeadLetters => Self::ReplicateDeadLetterBootstrap,
            ReplicaLog::Counters => Self::ReplicateCounterBootstrap,
        }
    }
}
