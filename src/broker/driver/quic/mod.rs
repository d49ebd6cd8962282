//! All QUIC of one core: a [`Pump`] drives quinn-proto over UDP sockets.
//!
//! The pump owns sockets, connections, timers and send queues. It knows nothing of application frames, requests or
//! shards: it reports events and takes commands. It is single-threaded, takes time as an argument and does I/O only
//! through the [`DatagramIo`] trait, so that tests can run two pumps on virtual time.
//!
//! Invariants: a connection id names its core, and a datagram is processed only by the core that owns its connection;
//! every send error is counted; work per turn, connections and handshakes are bounded.

#[cfg(feature = "runtime")]
mod buffers;
mod close_gate;
#[cfg(feature = "runtime")]
mod commands;
#[cfg(feature = "runtime")]
mod conn;
#[cfg(feature = "runtime")]
mod handshakes;
mod hello;
mod keys;
#[cfg(feature = "runtime")]
mod outbox;
#[cfg(feature = "runtime")]
pub mod probe;
#[cfg(feature = "runtime")]
mod pump;
#[cfg(feature = "runtime")]
mod receive;
#[cfg(feature = "runtime")]
mod report;
#[cfg(feature = "runtime")]
mod send_queue;
mod settings;
#[cfg(feature = "runtime")]
mod socket;
#[cfg(feature = "runtime")]
mod wait;

pub use super::transport::{
    CloseReason, ConnId, ConnStats, EndpointId, PumpEvent, Read, ReadEnd, Refuser, Side,
    StrayDatagram, StreamError, StreamId, StreamMap, TransportSettings,
};
pub use hello::MAX_HELLO_BYTES;
pub use keys::{SharedKeys, CID_BYTES};
#[cfg(feature = "runtime")]
pub use outbox::SendCounters;
#[cfg(feature = "runtime")]
pub use pump::{EndpointSpec, Pump, PumpCounters};
pub use settings::{
    client_config, PumpConfig, ServerSetup, ServerTls, SetupError, ETHERNET_UDP_PAYLOAD_BYTES,
    LARGEST_PROBED_UDP_PAYLOAD_BYTES, MAX_UDP_PAYLOAD_BYTES,
};
#[cfg(feature = "runtime")]
pub use socket::{bind_reuseport, bind_udp, DatagramIo, UdpIo};
#[cfg(feature = "runtime")]
pub use wait::SPIN_BUDGET;

#[cfg(all(test, feature = "runtime"))]
mod contention_tests;
