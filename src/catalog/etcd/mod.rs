//! A client for etcd's v3 API that executes the catalog's reads, writes and watches.
//!
//! Every call has a deadline, and a write is never repeated unless etcd has said that it was not applied.

#[cfg(feature = "runtime")]
mod blocking;
#[cfg(feature = "runtime")]
mod client;
#[cfg(feature = "runtime")]
mod connection;
#[cfg(feature = "runtime")]
mod liveness;
mod settings;

pub(crate) use settings::{Settings, Url};
#[cfg(feature = "runtime")]
pub(crate) use {blocking::BlockingClient, client::Client};

#[cfg(all(test, feature = "runtime"))]
pub(crate) mod tests;
