//! The paths under which earlier releases exported the broker's internals.

pub use felix_uring_cli as cli;
pub use felix_uring_engine::metrics;
pub use felix_uring_server::{admin, cluster, config, preflight};
pub use felix_uring_sim as sim;

#[doc(hidden)]
pub mod proto {
    pub use felix_uring_protocol::machines::*;

    pub mod repair;
}

#[doc(hidden)]
pub mod driver {
    pub use felix_uring_server::lifecycle::{serve, ServeError, ServeSummary};
    pub use felix_uring_server::quic;

    pub mod core {
        pub use felix_uring_engine::event_loop::{
            bulk_queued_bytes, log_kind, shard_of, Control, LaneMsg, RebuildBudget,
        };
        pub use felix_uring_server::host::{
            read_clock, wall_us, Core, CoreEnd, CoreParts, Launch, Settings,
        };
    }
}
