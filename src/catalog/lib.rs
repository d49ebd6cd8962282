//! The catalog, without network I/O: parsing and reloading the file, refusing edits that endanger stored data (`guard`,
//! `transition`), the state machines for etcd (`etcd`), and the lookup of a shard's leader and core (`routes`).
//! `felix_uring::catalog` states the invariants. [`auth`] verifies tokens with the keys of the catalog's tenants.
//!
//! This package is internal to `felix-uring`, which exports what users need of it. It may change in any release.

#![warn(unreachable_pub)]

mod assignments;
#[warn(missing_docs)]
pub mod auth;
mod changes;
mod cores;
mod declared;
mod document;
mod draft;
pub mod etcd;
mod fault;
mod floor;
pub mod guard;
pub mod issuer_options;
pub(crate) mod jwk;
mod jwks;
pub mod layout;
mod model;
mod names;
mod parse;
pub mod pin;
mod placement;
pub mod policy;
pub mod queue;
mod route_builder;
mod routes;
mod section;
pub mod transition;
pub mod trust;
mod watch;

pub use changes::describe_changes;
pub use draft::{CatalogDraft, DraftAssignment, DraftKey, DraftNode, DraftSharded, DraftTenant};
pub use fault::{CatalogError, CatalogErrors, Faults, MAX_ERRORS, MORE_ERRORS, nearest};
pub use felix_uring_protocol::hash::{NameHasher, NameMap, NameSet};
pub use felix_uring_protocol::host_port::{HostPort, HostPortError};
pub use floor::check_accepted;
pub use jwks::{JwksError, parse_jwks};
pub use model::{
    Assignment, Catalog, Consistency, NodeIdx, NodeInfo, ShardedSpec, StreamRetention, Tenant,
    TenantKey,
};
pub use parse::parse_catalog;
pub use placement::{core_of, rank_nodes};
pub use policy::{Quotas, TenantPolicy};
pub use route_builder::{CorePins, RouteBuilder};
pub use routes::{RouteTable, ShardRoute, StreamRoute};
pub use section::{Located, Section};
pub use transition::check_transition;
pub use watch::{CatalogFile, CatalogWatch};
pub use {
    declared::MAX_REPLICAS,
    names::{is_plain, padding_warning},
    parse::MAX_KEYS_PER_TENANT,
};
