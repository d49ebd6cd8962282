//! The items of the simulator that 0.6.0 exported.

pub use felix_uring_sim::{
    Fault, ReadingCounts, ReplicationCounts, SeedReport, keep_panics_for_reports, profile_names,
    run_etcd_seed, run_profile, run_scenario, run_seed, run_seed_with_unsafe_promotion,
    scenario_aliases, scenario_names, search_successions,
};

pub mod applications {
    pub use felix_uring_sim::applications::{Applications, Next};
}

pub mod catalog {
    pub use felix_uring_sim::catalog::{Acknowledge, Assignment, Shard, SimCatalog, shard_id};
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
        pub use felix_uring_sim::check::refusals::{RefusedFor, refused_for};
    }

    pub mod replication {
        pub use felix_uring_sim::check::replication::{Committed, Counted, ReplicationWatch};
    }

    pub mod subscribers {
        pub use felix_uring_sim::check::subscribers::{Handed, Subscribed, SubscribersWatch};
    }
}

pub mod consumers {
    pub use felix_uring_sim::consumers::{Consumers, GroupAt, group_name};
}

pub mod core {
    pub use felix_uring_sim::core::{
        Core, CoreInput, GROUP_LIMITS, GroupLife, LaneMsg, MemberMsg, ReaderAnswer, ServeRefusal,
        Work, logs_of_shard, stream_of,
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
    pub use felix_uring_sim::linearizability::{NEVER, Unordered, Verdict, search};
}

pub mod log {
    pub use felix_uring_sim::log::{Began, Change, HISTORY_BOUND, LogImage, LogKey, SimLog};
}

pub mod mistakes {}

pub mod moves {
    pub use felix_uring_sim::moves::PlannedMove;
}

pub mod network {
    pub use felix_uring_sim::network::{
        Arrival, ConnId, IDLE_TIMEOUT_US, Network, NetworkEvent, Side,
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
    pub use felix_uring_sim::seeds::{KeptSeed, kept_seeds};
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
    pub use felix_uring_sim::workload::{GOOD_CREDENTIAL, RecordMark, Request, delta_of};
}

pub mod world {
    pub use felix_uring_sim::world::World;
}
