//! The broker's protocol logic, as state machines and pure functions without I/O.
//!
//! A machine takes typed inputs and the time ([`MonoTime`]), and returns actions; a driver carries them
//! out and reports back. Nothing here reads a clock or touches a socket or a file, and jitter comes
//! from seeds that are passed in, so tests and the simulator run the same code as the broker. Network
//! frames are encoded by `wire`, which some modules here call. The formats of the records in cache,
//! group and stream logs are defined here. Some input types come from `catalog` and the storage crate.
//!
//! * [`outcome`], [`correlation`]: the outcomes of peer requests, and matching answers to requests.
//! * [`handshake`], [`backoff`], [`peer`]: the connection to a peer, from Hello to redial.
//! * [`forward`], [`forward_order`]: retries and ordering of forwarded requests.
//! * [`ownership`]: whether this broker may serve a request for a shard.
//! * [`replication`]: leaders, followers, commit offsets, in-sync replicas and leases.
//! * [`Failure`], [`client_code`], [`client_session`]: why work has failed, client errors, connections and streams.
//! * [`subscription`]: a subscriber's position.
//! * [`cache`], [`group`], `stream`: the state of caches, consumer groups, producers and commits.
//! * `keep`: what a work queue keeps for its groups, and when its backlog is full.
//! * `agreement`: the time and retention limits that brokers agree on.
//! * `quota`, `shares`, `scheduler`: tenants' quotas, and their shares of a core's limits and of its time.
//! * `stop`: how long a stopping core goes on answering.
//! * [`digest`]: digests of records, by which replicas are compared.
//! * [`convert`]: converts wire messages to these machines' inputs.
//! * [`backup`]: the format of backups.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(unreachable_pub)]
#![allow(
    rustdoc::private_intra_doc_links,
    reason = "read with `--document-private-items`"
)]

pub mod admission;
pub mod agreement;
pub mod backoff;
pub mod backup;
pub mod cache;
pub mod client_code;
pub mod client_session;
pub mod convert;
pub mod correlation;
pub mod debt;
pub mod digest;
mod failure;
pub mod forward;
pub mod forward_order;
pub mod group;
pub mod handshake;
pub mod keep;
pub mod outcome;
pub mod ownership;
pub mod peer;
mod prefetch;
pub mod quota;
pub mod repair;
pub mod replication;
mod rewind;
pub mod scheduler;
pub mod shares;
pub mod stop;
pub mod stream;
pub mod subscription;
pub mod window;

pub use failure::Failure;
pub use felix_uring_protocol::time::MonoTime;
pub use prefetch::prefetch;
