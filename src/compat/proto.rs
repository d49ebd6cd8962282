//! The protocol machines that 0.6.0 exported.

pub mod repair;

pub use felix_uring_protocol::machines::{MonoTime, prefetch};

pub mod admission {
    pub use felix_uring_protocol::machines::admission::{
        Admission, EXPIRY_PERIOD, MIN_WINDOW_DIVISOR, Path, Permit,
    };
}

pub mod agreement {
    pub use felix_uring_protocol::machines::agreement::{
        Agreement, Concern, LimitTable, Limits, OBEYS_TRIMS, Policy, Report, Survey, Time,
        stream_key,
    };
}

pub mod backoff {
    pub use felix_uring_protocol::machines::backoff::{Backoff, BackoffLimits, Severity};
}

pub mod cache {
    pub use felix_uring_protocol::machines::cache::{
        Applied, CacheFailure, CacheIndex, CacheLog, CacheReply, CacheRequest, Compaction,
        CompactionLimits, CompactionStep, Copy, CounterIndex, LogIndex, LogUse, Lookup, NO_OP_KEY,
        Operation, Overflow, OwnerClock, Prefixes, RecordFault, Served, Staged, StagedAdd,
        StagedWrite, Versioned, WatchOpened, WatchStart, Written,
    };

    pub mod record {
        pub use felix_uring_protocol::machines::cache::record::{
            CounterRecord, HEAD_BYTES, RecordFault, ValueRecord, copied_version, is_copy, is_delete,
        };
    }

    pub mod watch {
        pub use felix_uring_protocol::machines::cache::watch::{
            Held, WatchFilter, WatchOpened, WatchStart, changed_key, event_of,
        };
    }
}

pub mod client_code {
    pub use felix_uring_protocol::machines::client_code::{
        AppendFailure, draining, invalid, isolated, of_append_failure, of_indeterminate,
        of_refused, of_refused_batch, of_route_refusal, unacknowledged,
    };
}

pub mod client_session {
    pub use felix_uring_protocol::machines::client_session::{
        CacheRoutes, ConnectionClose, ConnectionSession, DeclaredWidths, EventStreamEnd, Incoming,
        Isolation, IsolationDetector, LargeAnswer, MAX_DECLARED_WIDTHS, OwedId, PublishReply,
        RefusedFrame, Reply, Requested, StreamAction, StreamDirection, StreamLimits, StreamSession,
        TooManyWidths, Verdict, WatchResumes, Width, Written, classify, classify_error,
        classify_inbound, classify_oversize, classify_publish, cursor_error, event_stream_end,
        subscribed, watch_end,
    };
}

pub mod convert {
    pub use felix_uring_protocol::machines::convert::{
        BadAnswer, PeerReply, answer_of, decode_answer, failure_of_entry, family_of, family_of_op,
        forward_op_of, greeting_of, refusal_of,
    };
}

pub mod correlation {
    pub use felix_uring_protocol::machines::correlation::{
        AnswerShape, Completion, Family, InFlightFull, MAX_SLOTS, Slots,
    };
}

pub mod debt {
    pub use felix_uring_protocol::machines::debt::DebtWatch;
}

pub mod digest {
    pub use felix_uring_protocol::machines::digest::{Digester, RangeDigest};
}

pub mod forward {
    pub use felix_uring_protocol::machines::forward::{Forward, ForwardLimits, ForwardOp, Step};
}

pub mod forward_order {
    pub use felix_uring_protocol::machines::forward_order::{OrderChain, Turn};
}

pub mod group {
    pub use felix_uring_protocol::machines::group::{
        DeadEntry, Delivered, EntryFault, Group, GroupAction, GroupInfo, GroupLimits, GroupOp,
        GroupRefusal, GroupReply, Member, Poll, Probe, Restored, SeekTo,
    };

    pub mod entry {
        pub use felix_uring_protocol::machines::group::entry::{
            DeadEntry, EntryFault, KnownEnds, dead_key, of_dead_key, of_position_value,
            position_value, restore,
        };
    }

    pub mod progress {
        pub use felix_uring_protocol::machines::group::progress::Progress;
    }
}

pub mod handshake {
    pub use felix_uring_protocol::machines::handshake::{
        CloseCause, CloseReason, DiallerHandshake, DiallerStep, HELLO_CORRELATION,
        HandshakeFailure, Incoming, ListenerAction, ListenerHandshake, PeerIdentity, StreamPlace,
    };
}

pub mod outcome {
    pub use felix_uring_protocol::machines::outcome::{
        Appended, ForwardKind, IndeterminateCause, NotLeader, NotSentCause, Outcome, PeerCode,
        PeerError, Refused, RetryClass, SendResult, Target, UnknownCause,
    };
}

pub mod ownership {
    pub use felix_uring_protocol::machines::ownership::{
        CredentialVerdict, ForwardAdmission, Load, LocalRoute, Owner, ReplicaSetView, RouteRefusal,
        SHUTTING_DOWN, Serving, ShardView, admit_forward, check_replication, names_are_complete,
        route_local,
    };
}

pub mod peer {
    pub use felix_uring_protocol::machines::peer::{
        ALL_STREAMS, Answer, ConnectionEpoch, Heartbeat, LinkAction, LinkClose, LinkCounters,
        LinkLimits, LinkPhase, LinkReport, MAX_STREAMS, PINGS_TO_SILENCE, PeerLink, Placed,
        REPLICATION_SLOT, Request, StreamSlot, Streams,
    };
}

pub mod quota {
    pub use felix_uring_protocol::machines::quota::{
        Allowance, CoreUse, Demand, Direction, Ledger, Limiter, Totals, Use, decode_report,
        encode_report,
    };
}

pub mod replication {
    pub use felix_uring_protocol::machines::replication::{
        FollowerAction, FollowerLog, FollowerState, History, HistoryEntry, LogState, ReplicaLog,
        ReplicaLogKey, ReplicaView, ReplicateAnswer, ReplicateBody, ReplicateRequest,
    };

    pub mod follower {
        pub use felix_uring_protocol::machines::replication::follower::{
            DiskError, DiskWork, FollowerAction, FollowerLog, FollowerNote, FollowerRequest,
            FollowerState, LogHealth, NextBatch, StoredReadError, answer_of_outsider,
        };

        pub mod position {
            pub use felix_uring_protocol::machines::replication::follower::position::{
                Positions, Undroppable, droppable, has_nothing_to_show, highest_start,
                is_below_the_unknown, mark_at_first_contact, overlap,
            };
        }
    }

    pub mod frames {
        pub use felix_uring_protocol::machines::replication::frames::RequestFrame;
    }

    pub mod history {
        pub use felix_uring_protocol::machines::replication::history::{
            History, HistoryEntry, MAX_HISTORY_ENTRIES, Newest, trusted_commit,
        };
    }

    pub mod leader {
        pub use felix_uring_protocol::machines::replication::leader::{
            Answered, Ask, AskId, Asked, Cursor, CursorPhase, Dispute, Fetched, FollowerFacts,
            FollowerIdx, FollowerPosition, HaltReason, HaltedReplica, HeldBackBy, InSyncSpec,
            LeadRefusal, LogStart, LogView, MajorityAlone, Opening, OpeningPhase, OwnRun,
            PauseCause, QuorumMark, QuorumWaits, Readable, RebuildSlots, Report, ReportGate,
            ReportId, ShardEvent, ShardLeader, ShardSpec, ShipLimits, ShownMark, Speeds, Stuck,
            Submitted, takeover_wait,
        };
    }

    pub mod types {
        pub use felix_uring_protocol::machines::replication::types::{
            LogState, ReplicaLog, ReplicaLogKey, ReplicaStatus, ReplicaView, ReplicateAnswer,
            ReplicateBody, ReplicateRequest, is_a_state, is_main, kind_of, log_word, logs_of,
        };
    }

    pub mod violation {
        pub use felix_uring_protocol::machines::replication::violation::Violation;
    }
}

pub mod scheduler {
    pub use felix_uring_protocol::machines::scheduler::{
        Activity, BACKGROUND, CATCH_UP, IN_FLIGHT_BYTES, Scheduler,
    };
}

pub mod shares {
    pub use felix_uring_protocol::machines::shares::{Cap, Pool, Queues, Tenant};
}

pub mod stop {
    pub use felix_uring_protocol::machines::stop::{Probe, Stop};
}

pub mod stream {
    pub use felix_uring_protocol::machines::stream::{
        COMMIT_VERSION, COPY_MARK, Carry, CarryStep, CarryView, CommitRecord, Floor, HeadTrim,
        IndexLimits, Label, Labels, MAX_TRIM_NOTE_BYTES, Obstacle, PLAIN_LABEL_BYTES,
        PlainTail as PlainRun, Produced, Sequenced, StateAt, StreamIndex, TimeSearch, TrimSearch,
        empty_copy, encode_record, into_events, is_valid_commit, marks_bytes, marks_in, marks_of,
        plain_label,
    };
}

pub mod subscription {
    pub use felix_uring_protocol::machines::subscription::{
        Delivery, EndReason, Ended, Opened, Readable, StartPosition, StartRefusal, Subscription,
        SubscriptionLimits, SubscriptionStep,
    };
}

pub mod window {
    pub use felix_uring_protocol::machines::window::{Start, Window};
}
