//! A client of the client protocol, on quinn and tokio, for the shell commands and the load tool.
//!
//! A [`Dialler`] makes a [`Connection`] to one broker. A [`Client`] keeps such connections for one stream or cache, finds
//! each shard's leader, and repeats requests over a failover. Both belong to one thread.
//!
//! This package is internal to `felix-uring`. It may change in any release.

#![warn(unreachable_pub)]

mod client;
mod clock;
mod connection;
mod fault;
mod login;
mod offsets;
mod pipeline;
mod socket;

pub use client::{Client, Outage, encode};
pub use connection::{Connection, Dialler, Frames, Stream, Subscription};
pub use fault::{Attempt, Fault};
pub use offsets::Lookup;
pub use socket::{any_local, endpoint_for, transport_config};
