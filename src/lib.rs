//! felix-uring: a thread-per-core io_uring broker that speaks Felix's broker-to-broker protocol.
//!
//! The crate is layered; each layer uses only those above it in this list:
//!
//! * [`ids`], [`limits`]: names and bounds shared by everything.
//! * [`wire`]: pure bytes to and from typed messages.
//! * [`catalog`], [`auth`], [`tls`]: what the broker is told, checked once.
//! * [`proto`]: decisions without I/O, clocks or randomness.
//! * [`config`]: a broker's settings.
//! * [`admin`]: health, status and metrics over HTTP.
//! * `driver`: the event loop of a core (glommio, QUIC, storage).
//! * [`sim`]: clusters of that event loop on virtual time, under faults, with checkers.
//! * `cluster`, `cli`: local clusters, commands.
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
