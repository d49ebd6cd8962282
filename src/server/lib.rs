//! A broker on a real machine: QUIC and glommio under the event loop, etcd, configuration, the admin port, start and
//! stop.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(unreachable_pub)]

pub mod admin;
pub mod config;
pub mod deployment;
pub mod dump;
pub mod etcd;
pub mod host;
pub mod key_fetch;
pub mod lifecycle;
pub mod local_cluster;
pub mod logging;
pub mod preflight;
pub mod program;
pub mod quic;
pub mod race;
#[warn(missing_docs)]
pub mod tls;
