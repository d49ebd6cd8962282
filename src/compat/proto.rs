//! The protocol machines that 0.6.0 exported.

pub mod repair;

pub use felix_uring_protocol::machines::{prefetch, MonoTime};

pub mod admission {
    pub use felix_uring_protocol::machines::admission::{
        Admission, Path, Permit, EXPIRY_PERIOD, MIN_WINDOW_DIVISOR,
    };
}

pub mod agreement {
    pub use felix_uring_protocol::machines::agreement::{
        stream_key, Agreement, Concern, LimitTable, Limits, Policy, Report, Survey, Time,
        OBEYS_TRIMS,
    };
}

pub mod backoff {
    pub use felix_uring_protocol::machines::backoff::{Backoff, BackoffLimits, Severity};
}

pub mod cache {
    pub use felix_uring_protocol::machines::cache::{
        Applied, CacheFailure, CacheIndex, CacheLog, CacheReply, CacheRequest, Compaction,
        CompactionLimits, CompactionStep, Copy, CounterIndex, LogIndex, LogUse, Lookup, Operation,
        Overflow, OwnerClock, Prefixes, RecordFault, Served, Staged, StagedAdd, StagedWrite,
        Versioned, WatchOpened, WatchStart, Written, NO_OP_KEY,
    };

    pub mod record {
        pub use felix_uring_protocol::machines::cache::record::{
            copied_version, is_copy, is_delete, CounterRecord, RecordFault, ValueRecord, HEAD_BYTES,
        };
    }

    pub mod watch {
        pub use felix_uring_protocol::machines::cache::watch::{
            changed_key, event_of, Held, WatchFilter, WatchOpened, WatchStart,
        };
    }
}

pub mod client_code {
    pub use felix_uring_protocol::machines::client_code::{
        draining, invalid, isolated, of_append_failure, of_indeterminate, of_refused,
        of_refused_batch, of_route_refusal, unacknowledged, AppendFailure,
    };
}

pub mod client_session {
    pub use felix_uring_protocol::machines::client_session::{
        classify, classify_error, classify_inbound, classify_oversize, classify_publish,
        cursor_error, event_stream_end, subscribed, watch_end, CacheRoutes, ConnectionClose,
        ConnectionSession, DeclaredWidths, EventStreamEnd, Incoming, Isolation, IsolationDetector,
        LargeAnswer, OwedId, PublishReply, RefusedFrame, Reply, Requested, StreamAction,
        StreamDirection, StreamLimits, StreamSession, TooManyWidths, Verdict, WatchResumes, Width,
        Written, MAX_DECLARED_WIDTHS,
    };
}

pub mod convert {
    pub use felix_uring_protocol::machines::convert::{
        answer_of, decode_answer, failure_of_entry, family_of, family_of_op, forward_op_of,
        greeting_of, refusal_of, BadAnswer, PeerReply,
    };
}

pub mod correlation {
    pub use felix_uring_protocol::machines::correlation::{
        AnswerShape, Completion, Family, InFlightFull, Slots, MAX_SLOTS,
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
            dead_key, of_dead_key, of_position_value, position_value, restore, DeadEntry,
            EntryFault, KnownEnds,
        };
    }

    pub mod progress {
        pub use felix_uring_protocol::machines::group::progress::Progress;
    }
}

pub mod handshake {
    pub use felix_uring_protocol::machines::handshake::{
        CloseCause, CloseReason, DiallerHandshake, DiallerStep, HandshakeFailure, Incoming,
        ListenerAction, ListenerHandshake, PeerIdentity, StreamPlace, HELLO_CORRELATION,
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
        admit_forward, check_replication, names_are_complete, route_local, CredentialVerdict,
        ForwardAdmission, Load, LocalRoute, Owner, ReplicaSetView, RouteRefusal, Serving,
        ShardView, SHUTTING_DOWN,
    };
}

pub mod peer {
    pub use felix_uring_protocol::machines::peer::{
        Answer, ConnectionEpoch, Heartbeat, LinkAction, LinkClose, LinkCounters, LinkLimits,
        LinkPhase, LinkReport, PeerLink, Placed, Request, StreamSlot, Streams, ALL_STREAMS,
        MAX_STREAMS, PINGS_TO_SILENCE, REPLICATION_SLOT,
    };
}

pub mod quota {
    pub use felix_uring_protocol::machines::quota::{
        decode_report, encode_report, Allowance, CoreUse, Demand, Direction, Ledger, Limiter,
        Totals, Use,
    };
}

pub mod replication {
    pub use felix_uring_protocol::machines::replication::{
        FollowerAction, FollowerLog, FollowerState, History, HistoryEntry, LogState, ReplicaLog,
        ReplicaLogKey, ReplicaView, ReplicateAnswer, ReplicateBody, ReplicateRequest,
    };

    pub mod follower {
        pub use felix_uring_protocol::machines::replication::follower::{
            answer_of_outsider, DiskError, DiskWork, FollowerAction, FollowerLog, FollowerNote,
            FollowerRequest, FollowerState, LogHealth, NextBatch, StoredReadError,
        };

        pub mod position {
            pub use felix_uring_protocol::machines::replication::follower::position::{
                droppable, has_nothing_to_show, highest_start, is_below_the_unknown,
                mark_at_first_contact, overlap, Positions, Undroppable,
            };
        }
    }

    pub mod frames {
        pub use felix_uring_protocol::machines::replication::frames::RequestFrame;
    }

    pub mod history {
        pub use felix_uring_protocol::machines::replication::history::{
            trusted_commit, History, HistoryEntry, Newest, MAX_HISTORY_ENTRIES,
        };
    }

    pub mod leader {
        pub use felix_uring_protocol::machines::replication::leader::{
            takeover_wait, Answered, Ask, AskId, Asked, Cursor, CursorPhase, Dispute, Fetched,
            FollowerFacts, FollowerIdx, FollowerPosition, HaltReason, HaltedReplica, HeldBackBy,
            InSyncSpec, LeadRefusal, LogStart, LogView, MajorityAlone, Opening, OpeningPhase,
            OwnRun, PauseCause, QuorumMark, QuorumWaits, Readable, RebuildSlots, Report,
            ReportGate, ReportId, ShardEvent, ShardLeader, ShardSpec, ShipLimits, ShownMark,
            Speeds, Stuck, Submitted,
        };
    }

    pub mod types {
        pub use felix_uring_protocol::machines::replication::types::{
            is_a_state, is_main, kind_of, log_word, logs_of, LogState, ReplicaLog, ReplicaLogKey,
            ReplicaStatus, ReplicaView, ReplicateAnswer, ReplicateBody, ReplicateRequest,
        };
    }

    pub mod violation {
        pub use felix_uring_protocol::machines::replication::violation::Violation;
    }
}

pub mod scheduler {
    pub use felix_uring_protocol::machines::scheduler::{
        Activity, Scheduler, BACKGROUND, CATCH_UP, IN_FLIGHT_BYTES,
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
        empty_copy, encode_record, into_events, is_valid_commit, marks_bytes, marks_in, marks_of,
        plain_label, Carry, CarryStep, CarryView, CommitRecord, Floor, HeadTrim, IndexLimits,
        Label, Labels, Obstacle, PlainTail as PlainRun, Produced, Sequenced, StateAt, StreamIndex,
        TimeSearch, TrimSearch, COMMIT_VERSION, COPY_MARK, MAX_TRIM_NOTE_BYTES, PLAIN_LABEL_BYTES,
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
