//! A broker on a real machine: QUIC and glommio under the event loop, etcd, configuration, the admin port, start and
//! stop.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(missing_docs, unreachable_pub)]

#[doc(hidden)]
pub mod admin;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod deployment;
#[doc(hidden)]
pub mod dump;
#[doc(hidden)]
pub mod etcd;
#[doc(hidden)]
pub mod host;
#[doc(hidden)]
pub mod key_fetch;
#[doc(hidden)]
pub mod lifecycle;
#[doc(hidden)]
pub mod local_cluster;
#[doc(hidden)]
pub mod logging;
#[doc(hidden)]
pub mod preflight;
#[doc(hidden)]
pub mod quic;
#[doc(hidden)]
pub mod race;
pub mod tls;
