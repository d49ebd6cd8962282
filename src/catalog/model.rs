//! The validated catalog as plain values.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use felix_uring_protocol::host_port::HostPort;
use felix_uring_protocol::ids::{
    Generation, Name, Namespace, NodeId, ShardId, ShardKind, StreamName, TenantId,
};
use felix_uring_protocol::wire::routing::Routing;

use super::NameMap;
use super::assignments::ByHandMap;
use super::etcd::view::View;
use super::fault::CatalogError;
use super::policy::TenantPolicy;
use super::queue::QueueSettings;
use super::queue::index_queues;

/// A node's index in [`Catalog::nodes`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeIdx(pub u16);

/// One broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeInfo {
    /// Its id, also the DNS name its certificate carries.
    pub node_id: NodeId,
    /// The address for clients, exactly as advertised to them.
    pub client_addr: Arc<str>,
    /// Where other brokers reach it.
    pub internal_addr: HostPort,
}

/// A public key that verifies a tenant's tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TenantKey {
    /// The id by which a token's header may select this key.
    pub kid: String,
    /// The Ed25519 public key.
    pub x: [u8; 32],
}

/// One tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tenant {
    /// Its id.
    pub id: TenantId,
    /// The keys that verify its tokens. Empty only if all its keys are fetched.
    pub keys: Vec<TenantKey>,
}

felix_uring_protocol::named_enum! {
    /// Which replicas must have a write on disk before it is acknowledged.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum Consistency {
        /// The leader alone.
        Leader = "leader",
        /// A majority of the replicas.
        Quorum = "quorum",
    }
    /// The name used in the catalog file.
    pub const fn as_str;
}

impl Consistency {
    /// The level of a new stream or cache whose user names none. From three replicas on, a majority outlives the loss
    /// of one, so waiting for it costs no availability.
    pub const fn default_for(replicas: u16) -> Self {
        if replicas >= 3 {
            Self::Quorum
        } else {
            Self::Leader
        }
    }

    /// The level of a stream or cache that had this one with `before` replicas, and gets `after` replicas from a user
    /// who names none. Only reaching three replicas changes it.
    pub fn after_resize(self, before: u16, after: u16) -> Self {
        match (Self::default_for(before), Self::default_for(after)) {
            (Self::Leader, Self::Quorum) => Self::Quorum,
            _ => self,
        }
    }
}

/// How long the shards of a stream keep records. A shard may exceed both limits, as it trims many records at a time.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct StreamRetention {
    /// The size in bytes down to which a shard may be trimmed. 0 is no limit; `None` uses the broker's setting.
    pub bytes: Option<u64>,
    /// The age from which records may be trimmed. Zero is no limit; `None` uses the broker's setting.
    pub age: Option<Duration>,
}

/// The replica set and generation of one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    /// Every node that holds the shard; the leader comes first.
    pub replicas: Arc<[NodeIdx]>,
    /// The generation of this assignment.
    pub generation: Generation,
}

impl Assignment {
    /// The node that takes writes.
    pub fn leader(&self) -> NodeIdx {
        self.replicas[0]
    }
}

/// One stream or one cache and the placement of its shards.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShardedSpec {
    /// Stream or cache; the two may share a name.
    pub kind: ShardKind,
    /// The tenant that owns the stream or cache.
    pub tenant: TenantId,
    /// The namespace inside the tenant.
    pub namespace: Namespace,
    /// The name inside the namespace.
    pub name: StreamName,
    /// How a key's hash selects its shard. Caches always take the hash modulo the shard count.
    pub routing: Routing,
    /// The number of replicas of each shard, unless the shard's `[[assignment]]` lists its replicas.
    pub replicas: u16,
    /// When a write is acknowledged.
    pub consistency: Consistency,
    /// How long a stream keeps its records. It does not apply to caches.
    pub retention: StreamRetention,
    /// What makes a stream a work queue. In the catalog of a running broker, `keep_for` includes `removed_groups`.
    #[doc(hidden)]
    pub queue: QueueSettings,
    /// The groups that were taken out of `keep_for`, and whose grace period has not ended.
    #[doc(hidden)]
    pub removed_groups: BTreeSet<String>,
    /// The assignment of each shard, indexed by shard number.
    pub assignments: Box<[Assignment]>,
    /// The line of the catalog file that declares the stream or cache; 0 with etcd.
    pub line: u32,
}

impl ShardedSpec {
    /// How many shards there are.
    pub fn shards(&self) -> u32 {
        self.assignments.len() as u32
    }

    /// The full name of one of its shards.
    #[doc(hidden)]
    pub fn shard_id(&self, shard: u32) -> ShardId {
        ShardId {
            kind: self.kind,
            tenant: self.tenant.clone(),
            namespace: self.namespace.clone(),
            name: self.name.clone(),
            shard,
        }
    }

    /// The kind and full name for use in messages, such as `stream t1/ns/orders`.
    pub fn title(&self) -> String {
        let kind = self.kind.word();
        format!("{kind} {}/{}/{}", self.tenant, self.namespace, self.name)
    }
}

/// An immutable snapshot of the cluster's nodes, tenants, streams, caches and shard assignments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Catalog {
    pub(super) generation: Generation,
    pub(super) source: PathBuf,
    pub(super) nodes: Vec<NodeInfo>,
    pub(super) node_index: NameMap<NodeId, NodeIdx>,
    pub(super) tenants: Vec<Tenant>,
    pub(super) tenant_index: HashMap<TenantId, usize>,
    /// Each tenant's policy (such as quotas, suspension and revoked tokens), unless it is the default.
    pub(super) policies: NameMap<TenantId, TenantPolicy>,
    pub(super) sharded: Vec<ShardedSpec>,
    /// The places in `sharded` of the streams with queue settings, by [`ShardId::stream_digest`].
    pub(super) queue_index: NameMap<u64, usize>,
    pub(super) cluster: Option<String>,
    pub(super) by_hand: ByHandMap,
    /// Shards that their leader must not serve yet. The broker's own safety checks set this, never a catalog file.
    pub(super) withheld: HashSet<ShardId>,
    /// The broker for which this catalog was made is handing its shards over before a stop.
    pub(super) is_stopping: bool,
    /// The broker for which this catalog was made cannot write to etcd.
    pub(super) is_store_away: bool,
    pub(super) view: Option<Arc<View>>,
}

impl Catalog {
    /// With etcd: whether the broker that uses this catalog has been told to stop. It knows that before etcd does.
    #[doc(hidden)]
    pub fn is_stopping(&self) -> bool {
        self.is_stopping
    }

    /// Whether etcd does not answer the broker that uses this catalog, or takes no writes.
    #[doc(hidden)]
    pub fn is_store_away(&self) -> bool {
        self.is_store_away
    }

    /// The view of etcd that this catalog was built from. Its in-sync replicas may have changed since.
    #[doc(hidden)]
    pub fn view(&self) -> Option<&View> {
        self.view.as_deref()
    }

    #[doc(hidden)]
    pub fn shared_view(&self) -> Option<Arc<View>> {
        self.view.clone()
    }

    /// The name of the cluster, if the file gives one.
    pub fn cluster(&self) -> Option<&str> {
        self.cluster.as_deref()
    }

    /// Builds an error that points into this catalog's file.
    #[doc(hidden)]
    pub fn error(&self, line: Option<u32>, cause: String, remedy: String) -> CatalogError {
        CatalogError {
            file: self.source.clone(),
            line,
            cause,
            remedy,
        }
    }

    /// The path of the catalog file; with etcd, the catalog's location as messages show it.
    pub fn source(&self) -> &std::path::Path {
        &self.source
    }

    /// The default generation that the catalog file sets for its shards; 0 with etcd.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// All nodes, in the order of the file; [`NodeIdx`] points into this.
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// One node. `index` must come from this catalog.
    pub fn node(&self, index: NodeIdx) -> &NodeInfo {
        &self.nodes[usize::from(index.0)]
    }

    /// The index of a node id.
    pub fn node_by_id(&self, id: &str) -> Option<NodeIdx> {
        self.node_index.get(id).copied()
    }

    /// All tenants, in the order of the file.
    pub fn tenants(&self) -> &[Tenant] {
        &self.tenants
    }

    /// One tenant.
    pub fn tenant(&self, id: &str) -> Option<&Tenant> {
        self.tenant_index.get(id).map(|at| &self.tenants[*at])
    }

    /// Streams and caches, in the order of the file (streams first).
    pub fn sharded(&self) -> &[ShardedSpec] {
        &self.sharded
    }

    /// The streams.
    pub fn streams(&self) -> impl Iterator<Item = &ShardedSpec> {
        self.sharded.iter().filter(|s| s.kind == ShardKind::Stream)
    }

    /// The caches.
    pub fn caches(&self) -> impl Iterator<Item = &ShardedSpec> {
        self.sharded.iter().filter(|s| s.kind == ShardKind::Cache)
    }

    /// The largest replica count of any shard; 1 when there are none.
    pub fn max_replicas(&self) -> u16 {
        let shards = self.sharded.iter().flat_map(|s| s.assignments.iter());
        shards.map(|a| a.replicas.len() as u16).max().unwrap_or(1)
    }

    /// Keeps this broker from leading these shards.
    pub fn withhold<'a>(&mut self, shards: impl Iterator<Item = &'a ShardId>) {
        self.withheld.extend(shards.cloned());
    }

    /// A copy of this catalog without routes to these streams and caches.
    pub fn without(&self, names: &BTreeSet<&Name>) -> Self {
        let mut catalog = self.clone();
        catalog
            .sharded
            .retain(|spec| !names.contains(&Name::of(&spec.shard_id(0))));
        catalog.queue_index = index_queues(&catalog.sharded);
        catalog
    }
}
