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

#[cfg(any(feature = "sim", not(feature = "broker-only")))]
#[doc(inline)]
pub use felix_uring_broker::sim;
#[doc(inline)]
pub use felix_uring_broker::{auth, ids, limits, metrics, proto, tls, units, version, wire};

pub mod admin;
pub mod catalog;
#[cfg(feature = "runtime")]
pub mod cli;
#[cfg(feature = "runtime")]
pub mod cluster;
pub mod config;
pub mod driver;
#[cfg(feature = "runtime")]
pub mod preflight;

#[cfg(feature = "runtime")]
use felix_uring_broker::logging;
