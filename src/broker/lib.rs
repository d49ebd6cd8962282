//! The paths of `felix-uring-broker` 0.2, for code that names that package. Depend on `felix-uring` instead.

// As in `compat.rs` of `felix-uring`, each item of an internal package is named, so that new ones are not exported.

#![allow(deprecated)]

#[doc(hidden)]
pub mod catalog;

#[doc(no_inline)]
pub use felix_uring::{auth, ids, limits, tls, units, version, wire};

#[doc(hidden)]
pub use {
    felix_uring::{metrics, proto, sim},
    shared as admin,
};

#[doc(hidden)]
pub mod backup {
    pub use felix_uring_protocol::backup::{
        BLOCK_BYTES, BLOCK_RECORDS, Block, BrokerFacts, CatalogDigests, DataFile, FileReader,
        FileWriter, Footprint, FootprintMeter, FormatError, Gap, Inquiry, Manifest, Notes, Pins,
        SavedLog, SavedShard, ShardRoom, TimeLimit, UNPINNED, access_digest, digest, encode_batch,
        full_access_digest, last_of_use, log_directory, rebase_groups, renumber, restore_name,
        start_of_next_use, start_of_use, totals,
    };
}

#[doc(hidden)]
pub mod driver {
    pub use felix_uring::driver::{core, quic};

    pub mod catalog_outbox {
        pub use felix_uring_server::host::catalog_outbox::{INBOX_CAPACITY, Outbox};
    }

    // 0.6.0 exported this module, though none of its items.
    pub mod dial_sockets {}
}

#[doc(hidden)]
pub mod dump {
    pub use felix_uring_server::dump::{Show, write_record};
}

#[doc(hidden)]
pub mod home {
    pub use felix_uring_protocol::home::{expand, expand_in, relative_data_dir};
}

#[doc(hidden)]
pub mod logging {
    pub use felix_uring_engine::throttle::Throttle;
    pub use felix_uring_server::logging::{
        Stderr, dropped_lines, flush, one_line, start_writer, write_line,
    };
}

#[doc(hidden)]
pub mod shared {
    pub use felix_uring_engine::shared::{
        AcceptedPeersSnapshot, BehindSnapshot, CatalogSnapshot, CertificateConnections, CorePace,
        CoreSnapshot, DiskLayout, HaltedSnapshot, HeldSnapshot, LIVE_SILENCE, MemberSnapshot,
        NodeInfo, PathSnapshot, PeerSnapshot, ProcessUsage, Readiness, ReplicationSnapshot,
        ShardFailure, ShardSnapshot, SharedAgreement, SharedState, StorageSnapshot, WriteCounts,
    };

    pub mod lag {
        pub use felix_uring_engine::shared::lag::{
            CoreLag, CoreSizes, FollowerLag, FollowerState, GroupLag, Inquiry, LagInquiry,
            SubscriberCursor, merge,
        };
    }
}
