//! Tests of the library's public API that need no broker process.

mod allocator;
mod auth_permission;
mod auth_token;
mod catalog_allocation;
mod catalog_file;
mod catalog_placement;
mod catalog_reload;
mod mutation_cases;
mod proto_cache;
mod proto_client_session;
mod proto_compaction;
mod proto_correlation;
mod proto_forward;
mod proto_group;
mod proto_handshake;
mod proto_peer;
mod proto_subscription;
mod quic_loopback;
mod quic_pump;
mod simulation;
mod structure;
mod tls_handshake;
mod tls_material;
mod wire_client;
mod wire_internal;
