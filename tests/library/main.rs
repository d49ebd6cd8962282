//! Tests of the library's public API that need no broker process.

mod documented;
mod mutation_cases;
mod quic_loopback;
mod quic_pump;
mod structure;
mod tls_handshake;
mod tls_material;
