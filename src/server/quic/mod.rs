//! All QUIC of one core: a [`Pump`] drives quinn-proto over UDP sockets.
//!
//! The pump owns sockets, connections, timers and send queues. It knows nothing of application frames, requests or
//! shards: it reports events and takes commands. It is single-threaded, takes time as an argument and does I/O only
//! through the [`DatagramIo`] trait, so that tests can run two pumps on virtual time.
//!
//! Invariants: a connection id names its core, and a datagram is processed only by the core that owns its connection;
//! every send error is counted; work per turn, connections and handshakes are bounded.

mod buffers;
mod commands;
mod congestion;
mod conn;
mod delayed_ack;
mod handshakes;
mod hello;
mod keys;
mod mmsg;
mod outbox;
mod pump;
mod receive;
mod report;
mod send_queue;
mod settings;
mod socket;
mod spread;
mod wait;

pub use felix_uring_engine::transport::{
    CloseReason, ConnId, ConnStats, EndpointId, MAX_HELLO_BYTES, PumpEvent, Read, ReadEnd, Refuser,
    SetupError, Side, StrayDatagram, StreamError, StreamId, StreamMap, TransportSettings,
};
pub use keys::SharedKeys;
pub(crate) use keys::initial_id_for;
pub use outbox::SendCounters;
pub use pump::{EndpointSpec, Pump, PumpCounters};
pub use settings::{PumpConfig, ServerSetup, ServerTls, client_config};
pub use socket::{DatagramIo, UdpIo, bind_reuseport, bind_udp};
pub(crate) use spread::Spread;
pub use wait::SPIN_BUDGET;

#[cfg(test)]
mod contention_tests;
#[cfg(test)]
pub(crate) mod test_tls;
