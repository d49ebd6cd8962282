//! felix-uring: a thread-per-core io_uring broker that speaks Felix's broker-to-broker protocol.
//!
//! Most users want the `felix-uring` program. The library serves tools that work with a cluster:
//!
//! * [`wire`] encodes and decodes the frames of both protocols.
//! * [`catalog`] parses a catalog and finds the brokers of a shard.
//! * [`auth`] and [`tls`] create and verify tokens and certificates.
//! * [`ids`] and [`limits`] have the validated names and the bounds that those modules share.
//!
//! The broker's internals are public only for its own programs and tests, and are hidden here.
//! `docs/architecture.md` describes them.
//!
//! Whatever needs glommio or a socket is behind the default feature `runtime`; the event loop is not.
//! The feature `broker-only`, in place of the default ones, leaves the simulator out.
//!
//! # Example
//!
//! Encode a broker-to-broker message, and decode it as its receiver does.
//!
//! ```
//! use felix_uring::ids::CorrelationId;
//! use felix_uring::wire::internal::{decode_body, encode, FrameReader, Hello, Message, ReadEvent, Text};
//!
//! let hello = Message::Hello(Hello {
//!     correlation: CorrelationId(0),
//!     node_id: Text::shortened("broker-1"),
//! });
//! let mut reader = FrameReader::new();
//! reader.push(encode(&hello).unwrap());
//!
//! let Some(ReadEvent::Frame { kind, body }) = reader.next() else {
//!     panic!("a whole frame was pushed");
//! };
//! assert_eq!(decode_body(kind, body).unwrap(), hello);
//! ```

#![warn(missing_docs, unreachable_pub)]

#[cfg(any(feature = "sim", not(feature = "broker-only")))]
#[doc(hidden)]
pub use felix_uring_broker::sim;
#[doc(inline)]
pub use felix_uring_broker::{auth, ids, limits, tls, units, version, wire};
#[doc(hidden)]
pub use felix_uring_broker::{metrics, proto};

#[doc(hidden)]
pub mod admin;
pub mod catalog;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub mod cli;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub mod cluster;
#[doc(hidden)]
pub mod config;
#[doc(hidden)]
pub mod driver;
#[cfg(feature = "runtime")]
#[doc(hidden)]
pub mod preflight;

#[cfg(feature = "runtime")]
use felix_uring_broker::logging;
