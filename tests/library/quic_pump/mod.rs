//! Tests `Pump`, the QUIC driver, with a simulated clock.

mod faults;
mod handshake;
mod lifecycle;
mod paths;
pub mod support;
mod transfer;
