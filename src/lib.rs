//! felix-uring: a thread-per-core io_uring broker that speaks Felix's broker-to-broker protocol.
//!
//! The crate is layered; each layer uses only those above it in this list:
//!
//! * [`ids`], [`limits`]: names and bounds shared by everything.
//! * [`wire`]: pure bytes to and from typed messages.
//! * [`proto`]: decisions without I/O, clocks or randomness.
//! * [`catalog`], [`auth`], [`config`], [`tls`]: what the broker is told, checked once.
//! * `driver`: the event loop of a core (glommio, QUIC, storage).
//! * [`sim`]: clusters of that event loop on virtual time, under faults, with checkers.
//! * `admin`, `cluster`, `cli`: control thread, local clusters, commands.
//!
//! Whatever needs glommio or a socket is behind the default feature `runtime`; the event loop is not.
//! The feature `broker-only`, in place of the default ones, leaves the simulator out.

// Hooks that only the simulator reads.
#![cfg_attr(
    all(feature = "broker-only", not(feature = "sim")),
    allow(dead_code, unused_imports)
)]

pub mod auth;
pub mod catalog;
pub mod config;
pub mod ids;
pub mod limits;
pub mod metrics;
pub mod proto;
#[cfg(any(feature = "sim", not(feature = "broker-only")))]
pub mod sim;
pub mod tls;
pub mod units;
pub mod version;
pub mod wire;

#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
pub mod admin;
#[cfg(feature = "runtime")]
pub mod cli;
#[cfg(feature = "runtime")]
pub mod cluster;
#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
pub mod driver;
mod logging;
#[cfg(feature = "runtime")]
pub mod preflight;
