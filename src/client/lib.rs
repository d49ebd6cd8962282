//! A client of the client protocol, on quinn and tokio, for the shell commands, the gateway and the load tool.
//!
//! A [`Pool`] holds QUIC connections to brokers. A [`Client`] uses one for a stream or cache with one [`Login`], finds
//! each shard's leader, and repeats requests over a failover. [`Producer`], [`Reader`], [`Member`] and [`CacheKey`] work
//! on a client. All of them belong to one thread.
//!
//! This package is internal to `felix-uring`. It may change in any release.

#![warn(unreachable_pub)]

mod age;
mod cache;
mod client;
mod clock;
mod connection;
mod dial;
mod exit;
mod fault;
mod frames;
mod layout;
mod link;
mod login;
mod member;
mod offsets;
mod pipeline;
mod pool;
mod position;
mod producer;
mod reader;
mod record;
mod runtime;
mod socket;
#[cfg(test)]
mod tests;

pub use age::{Dated, PositionOrAge, SECOND_US};
pub use cache::{CacheKey, Entry, Written};
pub use client::{Client, Outage, each_shard, encode};
pub use clock::ClockStop;
pub use connection::{Connection, Stream, Subscription};
pub use dial::Dialler;
pub use fault::{Attempt, Fault};
pub use frames::Frames;
pub use layout::Layout;
pub use login::Login;
pub use member::{Claim, Claimed, Member, Verdict};
pub use offsets::Lookup;
pub use pool::Pool;
pub use position::Position;
pub use producer::{Parcel, Producer, Unstored};
pub use reader::{Cursor, Reader, Sink, Start};
pub use record::{Record, format_time_us};
pub use runtime::start_quic_thread;
pub use socket::{Sockets, any_local, endpoint_for, transport_config};
