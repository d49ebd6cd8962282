//! Control-thread HTTP: `/live`, `/ready`, `/caught-up`, `/status`, `/lag`, `/catalog`, `/replication/halted` and `/metrics`.
//!
//! The admin listener runs on threads of its own and never touches a data core: cores publish a
//! [`CoreSnapshot`] about once a second into [`SharedState`], control threads publish the
//! catalog, and a request only reads what is there.
//!
//! A broker protects it with TLS and a bearer token if it is set to; otherwise bind it to loopback or
//! to an operator network. It does not change anything: every endpoint is a read.
//!
//! Invariants: not ready before every hold is released; never ready again once draining; a slow
//! or hostile client costs at most one connection for `REQUEST_DEADLINE` and `MAX_HEAD_BYTES`.

mod client;
mod guard;
pub mod health;
mod metrics;
mod routes;
mod server;

pub use client::AdminClient;
pub use client::{HttpError, HttpResponse, get};
pub(crate) use guard::Guard;
pub use server::AdminServer;

pub use felix_uring_engine::shared::status::CoreReport;
pub use felix_uring_engine::shared::{
    AcceptedPeersSnapshot, BehindSnapshot, BrokerStatus, CatalogSnapshot, CertificateConnections,
    CoreSnapshot, HaltedSnapshot, HeldSnapshot, NodeInfo, PathSnapshot, PeerSnapshot, ProcessUsage,
    Readiness, ReplicationSnapshot, ShardFailure, ShardSnapshot, SharedState, StorageSnapshot,
};
// The rest is for this crate alone.
pub(crate) use felix_uring_engine::shared::*;
