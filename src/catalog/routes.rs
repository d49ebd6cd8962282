//! The route table, in which a request looks up a stream's or cache's shards, and each shard's leader and core.
//!
//! Lookups do not allocate and hash each name once. The cores of a broker share the routes, and a new table
//! shares with the previous one the streams and caches that have not changed.

use std::borrow::Borrow;
use std::collections::BTreeSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use felix_uring_protocol::hash::NameMap;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{CoreId, Generation, NodeId, ShardId, ShardKind};
use felix_uring_protocol::wire::routing::Routing;

use super::etcd::store::Revision;
use super::model::{Catalog, Consistency, NodeIdx, NodeInfo, StreamRetention};
use super::route_builder::{CorePins, RouteBuilder};

/// One shard as this broker sees it.
#[derive(Debug, Clone)]
pub struct ShardRoute {
    /// The shard's full name.
    pub shard_id: Arc<ShardId>,
    /// The node that takes writes.
    pub leader: NodeIdx,
    /// Whether this node is the leader and may serve the shard, that is, the shard is not withheld.
    pub is_local: bool,
    /// Whether this node holds the shard without leading it.
    pub is_follower: bool,
    /// The generation of the assignment.
    pub generation: Generation,
    /// The core of this broker that owns the shard if this broker holds it.
    pub core: CoreId,
    /// Every node that holds the shard, leader first.
    pub replicas: Arc<[NodeIdx]>,
}

/// The settings and the shards of one stream or cache.
#[derive(Debug, Clone)]
pub struct StreamRoute {
    /// How a key finds its shard.
    pub routing: Routing,
    /// Whether a write is acknowledged from the leader's disk or from a majority's.
    pub consistency: Consistency,
    /// How long records are kept.
    pub retention: StreamRetention,
    /// The shards, in order; never empty.
    pub shards: Box<[ShardRoute]>,
}

/// The tenant, namespace and name that identify a stream or cache.
trait FullName {
    fn parts(&self) -> (ShardKind, [&str; 3]);
}

#[derive(Debug, Clone)]
struct StoredName {
    /// Shard 0 of the stream. Its tenant, namespace and name serve as the lookup key, so no text is stored twice.
    first: Arc<ShardId>,
}

impl FullName for StoredName {
    fn parts(&self) -> (ShardKind, [&str; 3]) {
        (self.first.kind, self.first.names())
    }
}

impl FullName for (ShardKind, [&str; 3]) {
    fn parts(&self) -> (ShardKind, [&str; 3]) {
        *self
    }
}

impl Hash for dyn FullName + '_ {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let (kind, names) = self.parts();
        state.write_u8(kind as u8);
        for name in names {
            // The length keeps ("ab", "c") and ("a", "bc") apart.
            state.write_usize(name.len());
            state.write(name.as_bytes());
        }
    }
}

impl PartialEq for dyn FullName + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for dyn FullName + '_ {}

impl Hash for StoredName {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (self as &dyn FullName).hash(state);
    }
}

impl PartialEq for StoredName {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for StoredName {}

impl<'a> Borrow<dyn FullName + 'a> for StoredName {
    fn borrow(&self) -> &(dyn FullName + 'a) {
        self
    }
}

/// The routes of one stream or cache.
#[derive(Debug, Clone)]
pub(super) struct Entry {
    pub route: StreamRoute,
    /// With etcd: the revision of the last write to its keys.
    pub revision: Revision,
    /// Some shard keeps a core that the catalog no longer gives it.
    pub has_outdated_cores: bool,
}

#[derive(Debug, Default)]
struct Index {
    by_name: NameMap<StoredName, Arc<Entry>>,
    /// By [`ShardId::stream_digest`], so that a look-up by id reads no names. Of two that collide, it has one.
    by_digest: NameMap<u64, Arc<Entry>>,
    /// For each core, the numbers of the shards of which it holds a replica.
    by_core: Vec<Vec<(Arc<Entry>, Vec<u32>)>>,
}

/// A [`Catalog`] indexed for one broker's lookups. A clone shares the index.
#[derive(Debug, Clone)]
pub struct RouteTable {
    catalog: Arc<Catalog>,
    me: Option<NodeIdx>,
    cores: u16,
    index: Arc<Index>,
    /// With etcd: the shards that this broker leads and that are opening or moving, and whether they are moving.
    pub(super) unsettled: Arc<NameMap<ShardId, bool>>,
}

impl RouteTable {
    /// Builds the table of the broker `me` with `cores` data cores. A broker the catalog does
    /// not name gets a table in which nothing is local.
    pub fn build(catalog: &Arc<Catalog>, me: &NodeId, cores: u16) -> Self {
        RouteBuilder::default().build(catalog, me, cores, &CorePins::default())
    }

    pub(super) fn of_entries(
        catalog: &Arc<Catalog>,
        me: Option<NodeIdx>,
        cores: u16,
        entries: impl Iterator<Item = Arc<Entry>>,
    ) -> Self {
        let mut index = Index::default();
        index.by_core.resize(cores.max(1).into(), Vec::new());
        for entry in entries {
            let is_held = |it: &&ShardRoute| me.is_some_and(|me| it.replicas.contains(&me));
            for shard in entry.route.shards.iter().filter(is_held) {
                let (held, number) = (
                    &mut index.by_core[usize::from(shard.core.0)],
                    shard.shard_id.shard,
                );
                match held.last_mut().filter(|it| Arc::ptr_eq(&it.0, &entry)) {
                    Some((_, numbers)) => numbers.push(number),
                    None => held.push((Arc::clone(&entry), vec![number])),
                }
            }
            if let Some(first) = entry.route.shards.first() {
                let first = Arc::clone(&first.shard_id);
                index
                    .by_digest
                    .insert(first.stream_digest(), Arc::clone(&entry));
                index.by_name.insert(StoredName { first }, entry);
            }
        }
        Self {
            catalog: Arc::clone(catalog),
            me,
            cores,
            index: Arc::new(index),
            unsettled: Arc::default(),
        }
    }

    /// This table without the names in `hidden`, and with the shards in `withheld` not led.
    #[doc(hidden)]
    pub fn without(&self, hidden: &BTreeSet<&Name>, withheld: &[&ShardId]) -> Self {
        if withheld.is_empty() && hidden.iter().all(|it| self.entry(&it.shard(0)).is_none()) {
            return self.clone();
        }
        let mut by_name = self.index.by_name.clone();
        for id in hidden.iter().map(|it| it.shard(0)) {
            by_name.remove(&(id.kind, id.names()) as &dyn FullName);
        }
        for id in withheld {
            let entry = by_name.get_mut(&(id.kind, id.names()) as &dyn FullName);
            if let Some(route) =
                entry.and_then(|it| Arc::make_mut(it).route.shards.get_mut(id.shard as usize))
            {
                route.is_local = false;
            }
        }
        Self {
            unsettled: Arc::clone(&self.unsettled),
            ..Self::of_entries(&self.catalog, self.me, self.cores, by_name.into_values())
        }
    }

    /// A table of the same catalog without any route.
    #[doc(hidden)]
    pub fn emptied(&self) -> Self {
        Self::of_entries(&self.catalog, self.me, self.cores, std::iter::empty())
    }

    pub(super) fn entry(&self, id: &ShardId) -> Option<&Arc<Entry>> {
        self.index
            .by_name
            .get(&(id.kind, id.names()) as &dyn FullName)
    }

    /// Whether it is known that nothing about the shard or its brokers differs from `earlier`. With a file it never is.
    #[doc(hidden)]
    pub fn is_unchanged(&self, earlier: &Self, id: &ShardId) -> bool {
        self.catalog.view().is_some()
            && self
                .entry(id)
                .zip(earlier.entry(id))
                .is_some_and(|(a, b)| Arc::ptr_eq(a, b))
    }

    /// Whether some shard would get another core if the broker started now.
    #[doc(hidden)]
    pub fn has_outdated_cores(&self) -> bool {
        let mut entries = self.index.by_name.values();
        entries.any(|entry| entry.has_outdated_cores)
    }

    /// The shards of which `core` holds a replica.
    #[doc(hidden)]
    pub fn shards_on(&self, core: u16) -> impl Iterator<Item = &ShardRoute> {
        self.changed_on(core, None)
    }

    /// The same, without those that are unchanged since `earlier`.
    #[doc(hidden)]
    pub fn changed_on<'a>(
        &'a self,
        core: u16,
        earlier: Option<&'a Self>,
    ) -> impl Iterator<Item = &'a ShardRoute> {
        let names = self.index.by_core[usize::from(core)].iter();
        names
            .map(|(entry, numbers)| (&entry.route.shards, numbers))
            .filter(move |(shards, _)| {
                !earlier.is_some_and(|it| self.is_unchanged(it, &shards[0].shard_id))
            })
            .flat_map(|(shards, numbers)| numbers.iter().map(|it| &shards[*it as usize]))
    }

    /// For a shard that this broker leads: `Some(true)` while it moves, and `Some(false)` if it had yet to open.
    #[doc(hidden)]
    pub fn unsettled(&self, id: &ShardId) -> Option<bool> {
        self.unsettled.get(id).copied()
    }

    #[doc(hidden)]
    pub fn find(&self, kind: ShardKind, names: [&str; 3]) -> Option<&StreamRoute> {
        Some(
            &self
                .index
                .by_name
                .get(&(kind, names) as &dyn FullName)?
                .route,
        )
    }

    /// The stream of that name.
    pub fn stream(&self, tenant: &str, namespace: &str, name: &str) -> Option<&StreamRoute> {
        self.find(ShardKind::Stream, [tenant, namespace, name])
    }

    /// The cache of that name.
    pub fn cache(&self, tenant: &str, namespace: &str, name: &str) -> Option<&StreamRoute> {
        self.find(ShardKind::Cache, [tenant, namespace, name])
    }

    /// One shard by its full name.
    pub fn shard(&self, id: &ShardId) -> Option<&ShardRoute> {
        let number = usize::try_from(id.shard).ok()?;
        let likely = self.index.by_digest.get(&id.stream_digest())?;
        match likely.route.shards.get(number) {
            Some(route) if *route.shard_id == *id => Some(route),
            Some(_) | None => self.stream_of(id)?.shards.get(number),
        }
    }

    /// The consistency setting of the stream or cache that a shard belongs to.
    pub fn consistency(&self, id: &ShardId) -> Option<Consistency> {
        Some(self.stream_of(id)?.consistency)
    }

    /// Every shard with the stream or cache it belongs to, in no particular order.
    pub fn sharded_routes(&self) -> impl Iterator<Item = (&StreamRoute, &ShardRoute)> {
        let routes = self.index.by_name.values().map(|it| &it.route);
        routes.flat_map(|stream| stream.shards.iter().map(move |shard| (stream, shard)))
    }

    /// The stream or cache a shard belongs to.
    pub fn stream_of(&self, id: &ShardId) -> Option<&StreamRoute> {
        self.find(id.kind, id.names())
    }

    /// Every shard of every stream and cache, in no particular order.
    pub fn shards(&self) -> impl Iterator<Item = &ShardRoute> {
        self.sharded_routes().map(|(_, shard)| shard)
    }

    /// The id and addresses of the node at `index`, which must come from this table.
    pub fn node(&self, index: NodeIdx) -> &NodeInfo {
        self.catalog.node(index)
    }

    /// The index of a node id.
    pub fn node_by_id(&self, id: &str) -> Option<NodeIdx> {
        self.catalog.node_by_id(id)
    }

    /// Whether there is such a tenant.
    pub fn tenant_exists(&self, id: &str) -> bool {
        self.catalog.tenant(id).is_some()
    }

    /// This broker, when the catalog names it.
    pub fn me(&self) -> Option<NodeIdx> {
        self.me
    }

    /// The number of data cores the table was built for.
    pub fn cores(&self) -> u16 {
        self.cores
    }

    /// The catalog behind the table.
    pub fn catalog(&self) -> &Arc<Catalog> {
        &self.catalog
    }
}
