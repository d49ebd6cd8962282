//! Spreads shards over the cores of their brokers.
//!
//! A shard has one *slot*, and belongs to core `slot % cores` on each of its brokers. So between brokers with equally
//! many cores, replication arrives on the core that stores it. With etcd the planner chooses the slot when it creates
//! the shard, and a rebalance may change it (`etcd::slots`). With a file, every broker computes the same slots from the file.

use felix_uring_protocol::hash::mix;
use felix_uring_protocol::ids::ShardId;

use super::etcd::view::View;
use super::model::{Catalog, NodeIdx, ShardedSpec};
use super::placement::{core_of, hash_of, weighted_score};

/// The core of a shard without a slot. Each block of `cores` consecutive shards takes every core once. The blocks start
/// on unrelated cores, so that a broker which holds every nth shard does not get only every nth core.
pub(super) fn default_core(shard: &ShardId, cores: u16) -> u16 {
    let cores = cores.max(1);
    let place = shard.shard % u32::from(cores);
    let first = ShardId {
        shard: shard.shard - place,
        ..shard.clone()
    };
    (core_of(&first, cores).0 + place as u16) % cores
}

#[derive(Debug, Clone, Copy, Default)]
struct Load {
    replicas: u32,
    leaders: u32,
}

#[derive(Debug, Clone, Copy, Default)]
struct CoreLoad {
    total: Load,
    /// The part of `total` that belongs to the stream or cache with the serial number `name`.
    of_name: Load,
    name: u32,
}

impl CoreLoad {
    fn of(&self, name: u32) -> Load {
        match self.name == name {
            true => self.of_name,
            false => Load::default(),
        }
    }
}

/// The replicas and leaders on each core of each broker. Brokers are named by their index.
#[derive(Debug)]
pub(super) struct CoreLoads {
    brokers: Vec<Vec<CoreLoad>>,
    name: u32,
}

impl CoreLoads {
    /// Takes each broker's number of cores.
    pub(super) fn new(cores: impl Iterator<Item = u16>) -> Self {
        let idle = |cores: u16| vec![CoreLoad::default(); cores.max(1).into()];
        Self {
            brokers: cores.map(idle).collect(),
            name: 0,
        }
    }

    pub(super) fn cores(&self, broker: NodeIdx) -> u16 {
        self.brokers[usize::from(broker.0)].len() as u16
    }

    /// The shards that follow belong to another stream or cache.
    pub(super) fn begin_name(&mut self) {
        self.name += 1;
    }

    /// Counts a shard. `replicas` begins with its leader.
    pub(super) fn add(&mut self, replicas: &[NodeIdx], slot: u32) {
        for (at, broker) in replicas.iter().enumerate() {
            let core = slot as usize % usize::from(self.cores(*broker));
            let core = &mut self.brokers[usize::from(broker.0)][core];
            (core.of_name, core.name) = (core.of(self.name), self.name);
            for load in [&mut core.total, &mut core.of_name] {
                load.replicas += 1;
                load.leaders += u32::from(at == 0);
            }
        }
    }

    /// Chooses and counts the slot whose cores have least of this stream or cache, and then least of all.
    pub(super) fn choose(&mut self, shard: &ShardId, replicas: &[NodeIdx]) -> u32 {
        let leader = &self.brokers[usize::from(replicas[0].0)];
        let cores = leader.len() as u32;
        let first = u32::from(default_core(shard, cores as u16));
        // A leader's slots are nearly consecutive, so they stay even if it gets another number of cores.
        let start = (mix(u64::from(replicas[0].0) + 1) % 256) as u32;
        let slot_on = |core: u32| core + cores * (start + leader[core as usize].total.leaders);
        let slots = (first..first + cores).map(|core| slot_on(core % cores));
        let slot = slots
            .min_by_key(|slot| self.cost(replicas, *slot))
            .unwrap_or(0);
        self.add(replicas, slot);
        slot
    }

    fn cost(&self, replicas: &[NodeIdx], slot: u32) -> (u32, u32) {
        let mut cost = (0, 0);
        for (at, broker) in replicas.iter().enumerate() {
            let cores = &self.brokers[usize::from(broker.0)];
            let core = &cores[slot as usize % cores.len()];
            // Leading weighs about as much as all followers together.
            let weight = if at == 0 {
                replicas.len() as u32 - 1
            } else {
                0
            };
            let of = |load: Load| load.replicas + weight * load.leaders;
            cost = (cost.0 + of(core.of(self.name)), cost.1 + of(core.total));
        }
        cost
    }
}

#[doc(hidden)]
impl Catalog {
    /// The core of every shard, in the order of [`Self::sharded`].
    pub(super) fn cores_of_shards(&self, cores: u16) -> Vec<Vec<u16>> {
        if let Some(view) = self.view() {
            let of_spec = |spec: &ShardedSpec| view.cores_of(spec, cores);
            return self.sharded.iter().map(of_spec).collect();
        }
        let core = |slot: u32| (slot % u32::from(cores.max(1))) as u16;
        let slots = self.slots_of_file(cores).into_iter();
        slots.map(|it| it.into_iter().map(core).collect()).collect()
    }

    /// The slot of every shard of a catalog file, for brokers with that many cores.
    pub(super) fn slots_of_file(&self, cores: u16) -> Vec<Vec<u32>> {
        // Caches follow all streams, so they are counted apart: a stream at the end of the file then moves no shard.
        let mut loads = [(); 2].map(|()| CoreLoads::new(self.nodes.iter().map(|_| cores)));
        let of_spec = |(at, spec): (usize, &ShardedSpec)| {
            let loads = &mut loads[spec.kind as usize];
            loads.begin_name();
            let slots = (0..spec.shards()).map(|shard| {
                let id = spec.shard_id(shard);
                loads.choose(&id, &self.replicas_before_failover(at, &id))
            });
            slots.collect()
        };
        self.sharded.iter().enumerate().map(of_spec).collect()
    }

    /// Each choice of a slot affects all later ones, so an operator's promotion of a follower is left out.
    fn replicas_before_failover(&self, at: usize, shard: &ShardId) -> Vec<NodeIdx> {
        let mut replicas = self.sharded[at].assignments[shard.shard as usize]
            .replicas
            .to_vec();
        if self
            .by_hand
            .get(&(at, shard.shard))
            .is_some_and(|it| it.generation.is_some())
        {
            replicas.sort_by_key(|it| !weighted_score(shard, &self.node(*it).node_id, 1));
        }
        replicas
    }

    /// The core of a shard that has no route, such as one that is removed or being restored.
    pub fn core_of_unrouted(&self, shard: &ShardId, cores: u16) -> u16 {
        match self.view() {
            Some(view) => view.core_of(shard, cores),
            None => default_core(shard, cores),
        }
    }

    /// A hash that differs between two catalogs if they may give a shard to different cores.
    pub fn digest_of_cores(&self, cores: u16) -> u64 {
        let mut digest = mix(cores.into());
        // The slots in etcd change only when the cluster's keys are written again, or a rebalance moves some.
        if let Some(cluster) = self.view().and_then(|it| it.cluster.as_ref()) {
            digest = mix(mix(digest ^ cluster.id.0) ^ cluster.epoch);
            if let Some(moved) = self.view().and_then(View::digest_of_moved_slots) {
                digest = mix(digest ^ moved);
            }
        } else {
            for (spec, cores) in self.sharded.iter().zip(self.cores_of_shards(cores)) {
                digest ^= hash_of(&spec.shard_id(0));
                digest = cores
                    .iter()
                    .fold(digest, |digest, core| mix(digest ^ u64::from(*core)));
            }
        }
        digest
    }
}
