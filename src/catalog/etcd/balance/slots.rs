//! Gives shards other slots, so that each broker's cores are even once it has started again.
//!
//! A shard has one slot for all its replicas, so a slot that suits one broker may crowd another. Slots change one at a
//! time, while that lowers the sum of the costs on the shard's brokers.

use std::ops::Add;

use super::cores::Cost;
use super::{Balancer, Placed, Role, Stream, add_shard};
use crate::etcd::slots::MAX_SLOTS;

/// The most slots that are tried for a shard. It matters only if its brokers have unlike numbers of cores.
const MAX_TRIED: u32 = 1024;

/// What another slot costs; negative if it helps. The earlier field decides.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct SlotCost {
    overload: i64,
    unevenness: Cost,
}

impl Add for SlotCost {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            overload: self.overload + other.overload,
            unevenness: self.unevenness + other.unevenness,
        }
    }
}

impl Balancer<'_> {
    /// Changes slots until no change helps.
    pub(in crate::etcd) fn spread_slots(&mut self, streams: &mut [Stream]) {
        let mut before = None;
        while self.has_cores() && before.replace(self.moves) != Some(self.moves) {
            for stream in streams.iter_mut() {
                for shard in 0..stream.shards.len() {
                    if let Some(slot) = self.better_slot(stream, &stream.shards[shard]) {
                        self.set_slot(stream, shard, slot);
                    }
                }
            }
        }
    }

    /// The shard's new slot, unless that gives it the cores that it had.
    pub(in crate::etcd) fn changed_slot(&self, shard: &Placed) -> Option<u32> {
        let slot = shard.new_slot?;
        let before = self.cores_of(&shard.id);
        let has_moved = |broker: &usize| shard.cores[*broker] != before[*broker];
        shard.replicas.iter().any(has_moved).then_some(slot)
    }

    fn better_slot(&self, stream: &Stream, shard: &Placed) -> Option<u32> {
        if shard.id.shard >= MAX_SLOTS {
            return None;
        }
        let brokers = shard.replicas.iter();
        let costs = Vec::from_iter(brokers.map(|broker| self.slot_costs(stream, shard, *broker)));
        let is_period =
            |slots: &u32| (costs.iter()).all(|cores| slots.is_multiple_of(cores.len() as u32));
        let period = (1..MAX_TRIED).find(is_period).unwrap_or(MAX_TRIED);
        let cost = |slot: u32| {
            let parts = costs.iter().map(|cores| cores[slot as usize % cores.len()]);
            parts.fold(SlotCost::default(), Add::add)
        };
        let best = (0..period).min_by_key(|slot| cost(*slot))?;
        (cost(best) < SlotCost::default()).then_some(best)
    }

    /// For each of the broker's cores, the cost of moving the shard there.
    fn slot_costs(&self, stream: &Stream, shard: &Placed, broker: usize) -> Vec<SlotCost> {
        let cost_in_role = |role: Role, core, step| {
            let total = &self.totals[role as usize];
            SlotCost {
                overload: total.core_overload(broker, core, step),
                unevenness: Cost {
                    in_stream: stream.tallies[role as usize].core_cost(broker, core, step),
                    overall: total.core_cost(broker, core, step),
                },
            }
        };
        // Leading weighs about as much as all followers together.
        let leader_weight = if shard.replicas[0] == broker {
            shard.replicas.len()
        } else {
            0
        };
        let cost = |core, step| {
            let as_leader =
                std::iter::repeat_n(cost_in_role(Role::Leader, core, step), leader_weight);
            as_leader.fold(cost_in_role(Role::Replica, core, step), Add::add)
        };
        let current = shard.cores[broker];
        let of_leaving = cost(current, -1);
        let of_core = |core| {
            if core == current {
                SlotCost::default()
            } else {
                of_leaving + cost(core, 1)
            }
        };
        (0..self.empty.sizes[broker].cores).map(of_core).collect()
    }

    fn set_slot(&mut self, stream: &mut Stream, shard: usize, slot: u32) {
        let shard = &mut stream.shards[shard];
        add_shard(&mut stream.tallies, shard, -1);
        add_shard(&mut self.totals, shard, -1);
        let sizes = self.empty.sizes.iter();
        shard.cores = Vec::from_iter(sizes.map(|size| (slot % u32::from(size.cores)) as u16));
        shard.new_slot = Some(slot);
        add_shard(&mut stream.tallies, shard, 1);
        add_shard(&mut self.totals, shard, 1);
        self.moves += 1;
    }
}
