//! The items of the simulator that 0.6.0 exported.

pub use felix_uring_sim::{
    keep_panics_for_reports, profile_names, run_etcd_seed, run_profile, run_scenario, run_seed,
    run_seed_with_unsafe_promotion, scenario_aliases, scenario_names, search_successions, Fault,
    ReadingCounts, ReplicationCounts, SeedReport,
};

pub mod applications {
    pub use felix_uring_sim::applications::{Applications, Next};
}

pub mod catalog {
    pub use felix_uring_sim::catalog::{shard_id, Acknowledge, Assignment, Shard, SimCatalog};
}

pub mod check {
    pub use felix_uring_sim::check::{CacheEffect, Ended, Judge, Origin, Violation};

    pub mod groups {
        pub use felix_uring_sim::check::groups::GroupsWatch;
    }

    pub mod last {}

    pub mod readings {
        pub use felix_uring_sim::check::readings::{ReadingCounts, ReadingWatch};
    }

    pub mod refusals {
        pub use felix_uring_sim::check::refusals::{refused_for, RefusedFor};
    }

    pub mod replication {
        pub use felix_uring_sim::check::replication::{Committed, Counted, ReplicationWatch};
    }

    pub mod subscribers {
        pub use felix_uring_sim::check::subscribers::{Handed, Subscribed, SubscribersWatch};
    }
}

pub mod consumers {
    pub use felix_uring_sim::consumers::{group_name, Consumers, GroupAt};
}

pub mod core {
    pub use felix_uring_sim::core::{
        logs_of_shard, stream_of, Core, CoreInput, GroupLife, LaneMsg, MemberMsg, ReaderAnswer,
        ServeRefusal, Work, GROUP_LIMITS,
    };
}

pub mod disk {
    pub use felix_uring_sim::disk::{
        Began, Change, Done, GroupEnd, Journal, LogImage, LogImageRef, LogKey, Refusal, SimLog,
    };
}

pub mod env {
    pub use felix_uring_sim::env::{CoreAt, Env, Event, Fault, Plan};
}

pub mod faults {
    pub use felix_uring_sim::faults::DiskCrash;
}

pub mod figure_eight {
    pub use felix_uring_sim::figure_eight::{FigureEight, MEMBERS};
}

pub mod linearizability {
    pub use felix_uring_sim::linearizability::{search, Unordered, Verdict, NEVER};
}

pub mod log {
    pub use felix_uring_sim::log::{Began, Change, LogImage, LogKey, SimLog, HISTORY_BOUND};
}

pub mod mistakes {}

pub mod moves {
    pub use felix_uring_sim::moves::PlannedMove;
}

pub mod network {
    pub use felix_uring_sim::network::{
        Arrival, ConnId, Network, NetworkEvent, Side, IDLE_TIMEOUT_US,
    };
}

pub mod operator {
    pub use felix_uring_sim::operator::Replacement;
}

pub mod queue {
    pub use felix_uring_sim::queue::Queue;
}

pub mod random {
    pub use felix_uring_sim::random::{Choices, Random};
}

pub mod reports {
    pub use felix_uring_sim::reports::{Desk, Draft, Reports, SimGate};
}

pub mod seeds {
    pub use felix_uring_sim::seeds::{kept_seeds, KeptSeed};
}

pub mod storage {
    pub use felix_uring_sim::storage::run;
}

pub mod subscribers {
    pub use felix_uring_sim::subscribers::{SubscriberEvent, Subscribers};
}

pub mod trace {
    pub use felix_uring_sim::trace::Trace;
}

pub mod workload {
    pub use felix_uring_sim::workload::{delta_of, RecordMark, Request, GOOD_CREDENTIAL};
}

pub mod world {
    pub use felix_uring_sim::world::World;
}
