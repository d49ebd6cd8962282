//! Tests the codec of the broker-to-broker protocol with golden vectors, at its size limits and with arbitrary input.

mod allocation;
mod bounds;
mod properties;
mod sides;
mod vectors;

#[path = "../../../../../fuzz/src/internal_wire.rs"]
mod fuzz_bodies;
