//! Tests `Pump`, the QUIC driver, with a simulated clock.

mod faults;
mod handshake;
mod lifecycle;
mod paths;
mod support;
mod transfer;
