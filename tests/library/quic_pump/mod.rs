//! `Pump`, the QUIC driver, on virtual time.

mod faults;
mod handshake;
mod lifecycle;
mod support;
mod transfer;
