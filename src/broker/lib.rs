//! The part of felix-uring that handles records and makes decisions: codec, state machines, catalog, the event loop of
//! a core, and the simulator that runs them.
//!
//! Depend on `felix-uring`, which exports what is public of this crate under the same paths. What its documentation does not
//! show may change in any release.
//!
//! This is a package of its own so that a release build need not optimise the commands, the configuration and the
//! clients of etcd and HTTP, through which no record passes.

// Hooks that only the simulator reads.
#![cfg_attr(
    all(feature = "broker-only", not(feature = "sim")),
    allow(dead_code, unused_imports)
)]

#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
pub mod admin;
pub mod auth;
pub mod catalog;
#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
pub mod driver;
pub mod dump;
pub mod home;
pub mod ids;
pub mod limits;
pub mod logging;
pub mod metrics;
pub mod proto;
#[cfg(any(feature = "sim", not(feature = "broker-only")))]
pub mod sim;
pub mod tls;
pub mod units;
pub mod version;
pub mod wire;
