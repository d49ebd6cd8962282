//! The slots of shards in etcd, which decide their cores (see `catalog::cores`).
//!
//! Invariant: a shard's slot never changes, because running brokers have its logs open on that core. A removal
//! therefore copies the slots into the name's tombstone, where they hold for every later use of the name.

use std::collections::BTreeMap;

use serde_json::Value;

use super::key::Name;
use super::shard::ShardState;
use super::values::{Gone, Node};
use super::view::View;
use crate::catalog::cores::{default_core, CoreLoads};
use crate::catalog::{NodeIdx, ShardedSpec};
use crate::ids::{NodeId, ShardId};

/// Feature flag: the broker gives shards to cores by their slots.
pub const CORE_SLOTS: &str = "core-slots";

/// Further shards of a name get no slot, which bounds its tombstone. So many are even without one.
const MAX_SLOTS: u32 = 2048;

// JSON fields that are kept in `unknown`, so that older releases preserve them.
const CORES: &str = "cores";
const SLOT: &str = "core_slot";
const SLOTS: &str = "core_slots";

impl Node {
    pub fn with_cores(mut self, cores: usize) -> Self {
        self.unknown.insert(CORES.into(), cores.into());
        self
    }

    pub(super) fn cores(&self) -> Option<u16> {
        let cores = self.unknown.get(CORES)?.as_u64()?;
        (1..=256).contains(&cores).then_some(cores as u16)
    }
}

impl ShardState {
    pub(super) fn set_slot(&mut self, id: &ShardId, slot: u32) {
        if id.shard < MAX_SLOTS {
            self.unknown.insert(SLOT.into(), slot.into());
        }
    }
}

fn slot_of(shard: &ShardId, gone: Option<&Gone>, state: Option<&ShardState>) -> Option<u32> {
    let kept = gone.and_then(|it| it.unknown.get(SLOTS)?.get(shard.shard as usize));
    kept.or_else(|| state?.unknown.get(SLOT))?
        .as_u64()?
        .try_into()
        .ok()
}

fn core_at(shard: &ShardId, slot: Option<u32>, cores: u16) -> u16 {
    match slot {
        Some(slot) => (slot % u32::from(cores.max(1))) as u16,
        None => default_core(shard, cores),
    }
}

impl View {
    /// The shard's core on a broker of this release with that many cores.
    pub(crate) fn core_of(&self, shard: &ShardId, cores: u16) -> u16 {
        let gone = self.gone.get(&Name::of(shard)).map(|it| &**it);
        let state = self.shards.get(shard).map(|it| &**it);
        core_at(shard, slot_of(shard, gone, state), cores)
    }

    /// The same for all shards of a stream or cache of this view's catalog.
    pub(crate) fn cores_of(&self, spec: &ShardedSpec, cores: u16) -> Vec<u16> {
        let name = Name::of(&spec.shard_id(0));
        let slots = self.slots_of(&name).take(spec.assignments.len());
        slots
            .map(|(id, _, slot)| core_at(id, slot, cores))
            .collect()
    }

    fn slots_of<'a>(
        &'a self,
        name: &'a Name,
    ) -> impl Iterator<Item = (&'a ShardId, &'a ShardState, Option<u32>)> {
        let gone = self.gone.get(name).map(|it| &**it);
        self.shards_of(name)
            .map(move |(id, state)| (id, &**state, slot_of(id, gone, Some(state))))
    }

    /// Adds to a name's next tombstone the slots that its last one lacks. A shard without a slot gets a null.
    pub(super) fn keep_slots(&self, name: &Name, gone: &mut Gone) {
        let kept = gone.unknown.get(SLOTS).and_then(Value::as_array);
        let mut slots = kept.cloned().unwrap_or_default();
        for (id, _, slot) in self.slots_of(name) {
            if slot.is_some() && (slots.len() as u32..MAX_SLOTS).contains(&id.shard) {
                slots.resize(id.shard as usize, Value::Null);
                slots.push(slot.into());
            }
        }
        if !slots.is_empty() {
            gone.unknown.insert(SLOTS.into(), slots.into());
        }
    }
}

/// Gives slots to the shards that one round of the planner creates.
pub(super) struct NewSlots<'a> {
    view: &'a View,
    /// The brokers that have registered their number of cores.
    brokers: BTreeMap<&'a NodeId, NodeIdx>,
    loads: CoreLoads,
}

impl<'a> NewSlots<'a> {
    pub(super) fn new(view: &'a View) -> Self {
        let known = || {
            view.nodes
                .iter()
                .filter_map(|(id, node)| Some((id, node.cores()?)))
        };
        let mut slots = Self {
            view,
            brokers: known()
                .map(|it| it.0)
                .zip((0..=u16::MAX).map(NodeIdx))
                .collect(),
            loads: CoreLoads::new(known().map(|it| it.1)),
        };
        for (name, spec) in &view.specs {
            if view.shards_of(name).count() >= spec.shards as usize {
                slots.begin(name);
            }
        }
        slots
    }

    /// Counts the shards that a name has already. Call it before [`Self::assign`] for its other shards.
    pub(super) fn begin(&mut self, name: &Name) {
        self.loads.begin_name();
        for (id, state, slot) in self.view.slots_of(name) {
            self.count(id, state, slot);
        }
    }

    pub(super) fn assign(&mut self, id: &ShardId, state: &mut ShardState) {
        let gone = self.view.gone.get(&Name::of(id)).map(|it| &**it);
        let replicas = self.indexes(state);
        let has_existed = gone.is_some_and(|it| id.shard < it.shards);
        if has_existed || id.shard >= MAX_SLOTS || replicas.is_empty() {
            return self.count(id, state, slot_of(id, gone, None));
        }
        state.set_slot(id, self.loads.choose(id, &replicas));
    }

    fn count(&mut self, id: &ShardId, state: &ShardState, slot: Option<u32>) {
        let replicas = self.indexes(state);
        if let Some(first) = replicas.first() {
            let slot = slot.unwrap_or_else(|| default_core(id, self.loads.cores(*first)).into());
            self.loads.add(&replicas, slot);
        }
    }

    fn indexes(&self, state: &ShardState) -> Vec<NodeIdx> {
        state
            .target()
            .iter()
            .filter_map(|it| self.brokers.get(it).copied())
            .collect()
    }
}
