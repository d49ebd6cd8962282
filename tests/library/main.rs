//! Tests of the library's public API that need no broker process.

mod allocator;
mod auth_permission;
mod auth_token;
mod catalog_allocation;
mod catalog_file;
mod catalog_placement;
mod catalog_reload;
mod documented;
mod machine_cache;
mod machine_client_session;
mod machine_compaction;
mod machine_correlation;
mod machine_forward;
mod machine_group;
mod machine_handshake;
mod machine_peer;
mod machine_subscription;
mod mutation_cases;
mod quic_loopback;
mod quic_pump;
mod simulation;
mod structure;
mod tls_handshake;
mod tls_material;
mod wire_client;
mod wire_internal;
