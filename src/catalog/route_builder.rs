//! Builds a broker's route table for each catalog.
//!
//! Invariant: a shard keeps its first core for the life of the process, since its logs are open there.

use std::collections::BTreeMap;
use std::sync::Arc;

use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{CoreId, NodeId, ShardId};
use felix_uring_protocol::limits::MAX_STREAM_SHARDS;
use parking_lot::Mutex;

use super::NameMap;
use super::etcd::key::Key;
use super::etcd::store::Revision;
use super::etcd::view::View;
use super::queue::queue_of;
use super::routes::{Entry, RouteTable, ShardRoute, StreamRoute};
use super::{Catalog, NodeIdx, ShardedSpec};

type Pins = BTreeMap<Name, Vec<Option<u16>>>;

/// The core of every shard that this process has routed or stored.
#[derive(Debug, Default)]
pub struct CorePins(Mutex<Pins>);

impl CorePins {
    pub fn get(&self, shard: &ShardId) -> Option<u16> {
        *self
            .0
            .lock()
            .get(&Name::of(shard))?
            .get(shard.shard as usize)?
    }

    /// Gives the shard to `core`, unless it has one. Returns the shard's core.
    pub fn pin(&self, shard: &ShardId, core: u16) -> u16 {
        let mut cores = [core];
        // No catalog has a shard with a higher number, so none can give it another core.
        if u64::from(shard.shard) < MAX_STREAM_SHARDS {
            self.pin_all(shard, &mut cores);
        }
        cores[0]
    }

    /// The numbers of the name's shards that belong to `core`.
    pub fn shards_on(&self, name: &Name, core: u16) -> Vec<u32> {
        let pins = self.0.lock();
        let shards = (0..).zip(pins.get(name).into_iter().flatten());
        shards
            .filter(|it| *it.1 == Some(core))
            .map(|it| it.0)
            .collect()
    }

    /// [`Self::pin`] for `first` and the shards that follow it.
    fn pin_all(&self, first: &ShardId, cores: &mut [u16]) {
        let (mut pins, from) = (self.0.lock(), first.shard as usize);
        let pins = pins.entry(Name::of(first)).or_default();
        pins.resize(pins.len().max(from + cores.len()), None);
        for (pin, core) in pins[from..].iter_mut().zip(cores) {
            *core = *pin.get_or_insert(*core);
        }
    }
}

/// Remembers the last table, from which the next one takes what has not changed.
#[derive(Debug, Default)]
pub struct RouteBuilder {
    last: Option<RouteTable>,
}

impl RouteBuilder {
    pub fn last_catalog(&self) -> Option<&Arc<Catalog>> {
        self.last.as_ref().map(RouteTable::catalog)
    }

    /// `me`, `cores` and `pins` must be the same in every call.
    pub fn build(
        &mut self,
        catalog: &Arc<Catalog>,
        me: &NodeId,
        cores: u16,
        pins: &CorePins,
    ) -> RouteTable {
        let last = self.last.take();
        let may_reuse = last
            .as_ref()
            .is_some_and(|it| has_same_brokers(it.catalog(), catalog));
        let index = catalog.node_by_id(me.as_str());
        let entry = |(spec, wanted): (&ShardedSpec, Vec<u16>)| {
            let first = spec.shard_id(0);
            let revision = catalog
                .view()
                .map_or(0, |it| last_write(it, &Name::of(&first)));
            // A lower retention and the removal of a kept group take effect after a grace period, without a write.
            let has_same_queue = last.as_ref().is_some_and(|table| {
                queue_of(table.catalog(), &first) == queue_of(catalog, &first)
            });
            let is_current = |entry: &&Arc<Entry>| {
                has_same_queue
                    && entry.revision == revision
                    && entry.route.retention == spec.retention
            };
            let earlier = last.as_ref().and_then(|it| it.entry(&first));
            if let Some(entry) = earlier.filter(|entry| may_reuse && is_current(entry)) {
                return Arc::clone(entry);
            }
            let mut cores = wanted.clone();
            pins.pin_all(&first, &mut cores);
            let earlier = earlier.map_or(&[][..], |entry| &entry.route.shards);
            Arc::new(Entry {
                route: route_of(catalog, spec, index, &cores, earlier),
                revision,
                has_outdated_cores: cores != wanted,
            })
        };
        let entries = catalog
            .sharded()
            .iter()
            .zip(catalog.cores_of_shards(cores))
            .map(entry);
        let mut table = RouteTable::of_entries(catalog, index, cores, entries);
        table.unsettled = Arc::new(unsettled(catalog, me));
        self.last.insert(table).clone()
    }
}

/// Whether two catalogs from etcd agree in all that concerns every shard. Two files never do: a reload also tells the
/// leaders that an operator may have repaired something.
fn has_same_brokers(a: &Catalog, b: &Catalog) -> bool {
    let is_same =
        |(a, b): (&View, &View)| a.cluster == b.cluster && a.nodes == b.nodes && a.live == b.live;
    a.withheld == b.withheld
        && a.is_stopping == b.is_stopping
        && a.is_store_away == b.is_store_away
        && a.view().zip(b.view()).is_some_and(is_same)
}

fn last_write(view: &View, name: &Name) -> Revision {
    let shards = view.shards_of(name).map(|it| it.1.revision);
    shards.fold(view.revision_of(&Key::Spec(name.clone())), Revision::max)
}

/// Shards keep the ids of their `earlier` routes, which the cores then recognise by their addresses.
fn route_of(
    catalog: &Catalog,
    spec: &ShardedSpec,
    me: Option<NodeIdx>,
    cores: &[u16],
    earlier: &[ShardRoute],
) -> StreamRoute {
    let shards = (0..)
        .zip(&spec.assignments)
        .zip(cores)
        .map(|((shard, assignment), core)| {
            let shard_id = match earlier.get(shard as usize) {
                Some(route) => Arc::clone(&route.shard_id),
                None => Arc::new(spec.shard_id(shard)),
            };
            let leads = Some(assignment.leader()) == me;
            ShardRoute {
                core: CoreId(*core),
                leader: assignment.leader(),
                is_local: leads && !catalog.withheld.contains(&shard_id),
                is_follower: !leads && me.is_some_and(|me| assignment.replicas.contains(&me)),
                generation: assignment.generation,
                replicas: Arc::clone(&assignment.replicas),
                shard_id,
            }
        });
    StreamRoute {
        routing: spec.routing,
        consistency: spec.consistency,
        retention: spec.retention,
        shards: shards.collect(),
    }
}

fn unsettled(catalog: &Catalog, me: &NodeId) -> NameMap<ShardId, bool> {
    let shards = catalog.view().into_iter().flat_map(|it| &it.shards);
    let led = shards.filter(|(_, state)| state.leader.node == *me);
    led.filter_map(|(id, state)| {
        let is_moving = state.goal.is_some() || state.successor.is_some();
        (is_moving || !state.is_open()).then(|| (id.clone(), is_moving))
    })
    .collect()
}
