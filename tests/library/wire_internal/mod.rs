//! The codec of the broker-to-broker protocol against its golden vectors, its size limits and arbitrary input.

mod allocation;
mod bounds;
mod properties;
mod sides;
mod vectors;

#[path = "../../../fuzz/src/internal_wire.rs"]
mod fuzz_bodies;
