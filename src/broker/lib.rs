//! The paths of `felix-uring-broker` 0.2, for code that names that package. Depend on `felix-uring` instead.

#[doc(no_inline)]
pub use felix_uring::{auth, ids, limits, tls, units, version, wire};

#[doc(hidden)]
pub use {
    felix_uring::{metrics, proto, sim},
    felix_uring_engine::{shared, shared as admin},
    felix_uring_protocol::{backup, home},
    felix_uring_server::dump,
};

#[doc(hidden)]
pub mod catalog {
    #[allow(deprecated)]
    pub use felix_uring::catalog::core_of;
    pub use felix_uring_protocol::catalog::*;

    pub mod engine {
        pub use felix_uring_protocol::catalog::etcd::*;
        pub use felix_uring_protocol::stall;
        pub use felix_uring_server::etcd::grpc as etcd;
    }
}

#[doc(hidden)]
pub mod driver {
    pub use felix_uring::driver::{core, quic};
    pub use felix_uring_server::host::{catalog_outbox, dial_sockets};
}

#[doc(hidden)]
pub mod logging {
    pub use felix_uring_engine::throttle::Throttle;
    pub use felix_uring_server::logging::*;
}
