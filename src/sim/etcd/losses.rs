//! `cluster promote --accept-loss` after a power cut. The replicas that hold the abandoned records come back later.

use felix_uring_catalog::etcd::shard::ShardState;

use super::Due;
use crate::catalog::node_index;
use crate::core::logs_of_shard;
use crate::world::World;

impl World {
    /// Sometimes makes a replica lag, and schedules its promotion. Returns whether it did.
    pub(super) fn maybe_plan_loss(&mut self, shard: usize) -> bool {
        let replicas = self.env.state(shard).replicas.clone();
        let Some(choices) = &mut self.env.etcd.losses else {
            return false;
        };
        if !choices.chance(400) {
            return false;
        }
        let node = node_index(choices.pick(&replicas));
        let after_us = choices.between(200_000, 5_000_000);
        self.env.cut_off(node, after_us);
        self.send_burst(shard, after_us);
        self.env.etcd_in(after_us, Due::AcceptLoss { shard, node });
        true
    }

    /// Whether the broker has followed no leader of the shard since its last accepted loss. Such a replica is kept even
    /// outside the replica set, as it may have the only copy of the records that were given up.
    pub(super) fn predates_loss(&self, shard: usize, node: usize) -> bool {
        self.env.state(shard).accepted_loss.is_some_and(|loss| {
            let images = self.images(shard, node);
            images.iter().all(|image| image.accepted < loss.0)
        })
    }

    /// A damaged replica that an accepted loss left behind, which `cluster status` tells the operator to delete.
    pub(crate) fn damaged_leftover(&self, shard: usize) -> Option<usize> {
        let catalog = &self.env.catalog;
        (0..self.nodes.len()).find(|node| {
            self.env
                .etcd
                .view
                .is_damaged(&catalog.nodes[*node], &catalog.shards[shard].id)
                && self.is_up(*node)
                && !catalog.current(shard).replicas.contains(node)
                && self.predates_loss(shard, *node)
        })
    }

    pub(super) fn accept_loss(&mut self, shard: usize, node: usize) {
        let leader = self.env.etcd.view.replica(&self.env.catalog.nodes[node]);
        let is_replica =
            self.env.state(shard).replicas.contains(&leader.node) && self.env.has_disk(&leader);
        if !self.env.may_inject || !is_replica || !self.mended(shard) {
            return;
        }
        // Without a running broker, no answer from before the loss can reach a client after it.
        (0..self.nodes.len()).for_each(|any| self.crash(any));
        self.promote_with_loss(shard, node);
    }

    /// All brokers must be down.
    pub(crate) fn promote_with_loss(&mut self, shard: usize, node: usize) {
        let leader = self.env.etcd.view.replica(&self.env.catalog.nodes[node]);
        let keys = logs_of_shard(&self.env, shard);
        let images = self.images(shard, node);
        // The checkers have no model of a cache that lacks a part of its compacted values.
        if self.env.judge.lacks_compacted_values(keys[0], &images[0]) {
            return;
        }
        let next = self.env.state(shard).next_generation();
        self.env
            .judge
            .on_accepted_loss(keys[0], next.generation.0, &images[0]);
        self.forget_resume_offsets(shard);
        let promoted = ShardState {
            leader,
            in_sync: Vec::new(),
            joining: Vec::new(),
            goal: None,
            min_offset: 0,
            clean_start: false,
            stepped_down: Default::default(),
            accepted_loss: Some(next.generation),
            ..next
        };
        self.env.edit_state(shard, |state| *state = promoted);
    }
}
