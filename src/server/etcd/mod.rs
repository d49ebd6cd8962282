//! A client for etcd's v3 API that executes the catalog's reads, writes and watches.
//!
//! Every call has a deadline, and a write is never repeated unless etcd has said that it was not applied.

mod blocking;
mod client;
mod connection;
pub mod grpc;
mod liveness;
mod open;
mod settings;

pub use blocking::BlockingClient;
pub(crate) use client::Client;
pub use open::OpenEtcd;
pub use settings::{Settings, Url};

#[cfg(test)]
mod tests;
