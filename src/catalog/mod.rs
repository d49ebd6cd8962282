//! Nodes, tenants, streams, caches and who owns each shard.
//!
//! Duty: turn one TOML file into a [`Catalog`] that cannot be wrong, notice when the file
//! changes, and build the [`RouteTable`] the data path looks names up in. Every mistake of a
//! file is reported in one run, with its line and what to do.
//!
//! Not its duty: fetching anything over a network, moving data when an assignment changes, or
//! deciding that a leader is alive.
//!
//! Invariants:
//! * A `Catalog` never changes; a new file makes a new one.
//! * The file and the node ids alone decide every placement: two brokers that read the same
//!   file agree on every leader without talking to each other.
//! * From one accepted file to the next a shard's generation never goes down, its leader and
//!   replicas change only with a higher generation, and a stream keeps its shards and routing.
//! * No accepted file goes below a generation at which this broker has accepted a leader.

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
// The rest is for this crate alone.
pub(crate) use felix_uring_broker::catalog::*;
