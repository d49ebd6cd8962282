//! The cluster's metadata: nodes, tenants, streams, caches, and each shard's leader and replicas.
//!
//! The catalog is a TOML file or a set of keys in etcd. This module parses and reloads the file,
//! reports all its mistakes at once, and builds the [`RouteTable`] in which the data path looks up
//! names. With etcd it also has the client, and the engine that registers brokers, detects failed
//! leaders, and plans promotions and moves.
//!
//! It decides where replicas belong; replication copies their records.
//!
//! Invariants:
//! * A `Catalog` is immutable; a new file or etcd revision makes a new one.
//! * With a file, its text alone decides every placement: two brokers that read the same file agree
//!   on every leader without talking to each other.
//! * From one accepted file to the next a shard's generation never goes down, its leader and replicas change only with
//!   a higher generation, and a stream keeps its shard count and its mapping of keys to shards.
//! * A file is refused if it gives a shard a generation below this broker's accepted generation for that shard.

#[cfg_attr(not(feature = "runtime"), allow(dead_code))]
pub(crate) mod etcd;

#[doc(inline)]
pub use felix_uring_broker::catalog::{
    check_accepted, check_transition, core_of, nearest, parse_catalog, parse_jwks, rank_nodes,
    Assignment, Catalog, CatalogDraft, CatalogError, CatalogErrors, CatalogFile, CatalogWatch,
    Consistency, DraftAssignment, DraftKey, DraftNode, DraftSharded, DraftTenant, Faults, HostPort,
    HostPortError, JwksError, Located, NameMap, NodeIdx, NodeInfo, RouteTable, Section, ShardRoute,
    ShardedSpec, StreamRetention, StreamRoute, Tenant, TenantKey,
};
// The other items of the broker's catalog module are visible only within this crate.
pub(crate) use felix_uring_broker::catalog::*;
