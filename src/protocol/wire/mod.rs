//! Pure bytes: both protocols and the shard routing hash. No I/O, no clock, no panic on any input.

#[allow(missing_docs, reason = "fields have the protocol's names")]
pub mod client;
#[allow(missing_docs, reason = "fields have the protocol's names")]
pub mod internal;
mod pieces;
pub mod routing;
