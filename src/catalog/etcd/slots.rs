//! The slots of shards in etcd, which decide their cores (see `catalog::cores`).
//!
//! A shard's *first slot* never changes. A removal copies the first slots into the name's tombstone, where they
//! hold for every later use of the name.
//!
//! A rebalance overrides it with a *moved slot*, in the name's spec and later in its tombstone. Running brokers have the
//! shard's logs open on its old core, so each follows a moved slot only from its next start.

use std::collections::{BTreeMap, BTreeSet};

use felix_uring_protocol::hash::mix;
use felix_uring_protocol::ids::Name;
use felix_uring_protocol::ids::{NodeId, ShardId};

use super::key::Key;
use super::shard::ShardState;
use super::store::Step;
use super::values::{Gone, Node, Spec};
use super::view::View;
use crate::cores::{CoreLoads, default_core};
use crate::placement::hash_of;
use crate::{NodeIdx, ShardedSpec};

/// Further shards of a name get no slot, which bounds its tombstone. So many are even without one.
pub(super) const MAX_SLOTS: u32 = 2048;

impl Node {
    fn valid_cores(&self) -> Option<u16> {
        self.cores.filter(|cores| (1..=256).contains(cores))
    }
}

impl ShardState {
    pub(super) fn set_slot(&mut self, id: &ShardId, slot: u32) {
        if id.shard < MAX_SLOTS {
            self.core_slot = Some(slot);
        }
    }
}

fn first_slot(shard: &ShardId, gone: Option<&Gone>, state: Option<&ShardState>) -> Option<u32> {
    match gone.and_then(|gone| gone.core_slots.get(shard.shard as usize)) {
        Some(kept) => *kept,
        None => state?.core_slot,
    }
}

fn moved_slot(shard: &ShardId, moved: &[Option<u32>]) -> Option<u32> {
    *moved.get(shard.shard as usize)?
}

fn core_at(shard: &ShardId, slot: Option<u32>, cores: u16) -> u16 {
    match slot {
        Some(slot) => (slot % u32::from(cores.max(1))) as u16,
        None => default_core(shard, cores),
    }
}

impl View {
    /// The broker's number of cores; 1 if it has registered none.
    pub(super) fn core_count(&self, node: &NodeId) -> u16 {
        let node = self.nodes.get(node);
        node.and_then(|node| node.valid_cores()).unwrap_or(1)
    }

    /// The shard's core on a broker that starts with that many cores.
    pub(crate) fn core_of(&self, shard: &ShardId, cores: u16) -> u16 {
        let name = Name::of(shard);
        let gone = self.gone.get(&name).map(|it| &**it);
        let state = self.shards.get(shard).map(|it| &**it);
        let moved = moved_slot(shard, self.moved_slots(&name));
        core_at(
            shard,
            moved.or_else(|| first_slot(shard, gone, state)),
            cores,
        )
    }

    /// [`Self::core_of`] for all shards of a stream or cache of this view's catalog.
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
        let moved = self.moved_slots(name);
        self.shards_of(name).map(move |(id, state)| {
            let slot = moved_slot(id, moved).or_else(|| first_slot(id, gone, Some(state)));
            (id, &**state, slot)
        })
    }

    /// By shard number, with `None` for a shard that has its first slot.
    fn moved_slots(&self, name: &Name) -> &[Option<u32>] {
        match (self.specs.get(name), self.gone.get(name)) {
            (Some(spec), _) if !spec.moved_core_slots.is_empty() => &spec.moved_core_slots,
            (_, Some(gone)) => &gone.moved_core_slots,
            (_, None) => &[],
        }
    }

    /// The write that gives these shards, named by their numbers, these slots.
    pub(super) fn move_slots(&self, name: &Name, slots: &[(u32, u32)]) -> Option<Step> {
        let old = self.specs.get(name)?;
        let mut moved = self.moved_slots(name).to_vec();
        for &(shard, slot) in slots {
            moved.resize(moved.len().max(shard as usize + 1), None);
            moved[shard as usize] = Some(slot);
        }
        let mut spec = Spec::clone(old);
        spec.moved_core_slots = moved;
        Some(Step::put(&Key::Spec(name.clone()), old.revision, &spec))
    }

    /// A hash of all moved slots; `None` if there is none.
    pub(crate) fn digest_of_moved_slots(&self) -> Option<u64> {
        let mut digest = None;
        for name in BTreeSet::from_iter(self.specs.keys().chain(self.gone.keys())) {
            for (shard, slot) in (0..).zip(self.moved_slots(name)) {
                if let Some(slot) = slot.map(u64::from) {
                    let earlier = digest.unwrap_or(0);
                    digest = Some(mix(mix(earlier ^ hash_of(&name.shard(shard))) ^ slot));
                }
            }
        }
        digest
    }

    /// Adds to a name's next tombstone its moved slots, and the first slots that its last one lacks. A shard without a
    /// slot gets `None`.
    pub(super) fn keep_slots(&self, name: &Name, gone: &mut Gone) {
        gone.moved_core_slots = self.moved_slots(name).to_vec();
        let mut slots = gone.core_slots.clone();
        for (id, state) in self.shards_of(name) {
            let slot = first_slot(id, Some(gone), Some(state));
            if slot.is_some() && (slots.len() as u32..MAX_SLOTS).contains(&id.shard) {
                slots.resize(id.shard as usize, None);
                slots.push(slot);
            }
        }
        gone.core_slots = slots;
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
                .filter_map(|(id, node)| Some((id, node.valid_cores()?)))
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
            let moved = moved_slot(id, self.view.moved_slots(&Name::of(id)));
            return self.count(id, state, moved.or_else(|| first_slot(id, gone, None)));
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
