//! Connections between brokers: handshakes, certificates, limits and failures.

mod certificates;
mod connection_ends;
mod dead_peer;
mod dialler_matrix;
mod fairness;
mod handshake_matrix;
mod input;
mod limits;
mod link_cut;
mod stream_resets;
mod uncertified;
